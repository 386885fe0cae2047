//! Code that the test programs in `drivers/` share: server processes, client loads and their checks.

pub mod history;
pub mod process;
pub mod programs;
pub mod progress;
pub mod registers;
pub mod writes;

use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The result of a driver's step. An error is only ever printed.
pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// How long to wait for something that must happen. It only turns a hang into a failure.
pub const DEADLINE: Duration = Duration::from_secs(120);
/// The delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` until it succeeds, for up to [`DEADLINE`].
pub fn retry<T>(goal: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > DEADLINE => {
                return Err(format!("timed out waiting for {goal}: {error}").into());
            }
            Err(_) => std::thread::sleep(RETRY_INTERVAL),
        }
    }
}

/// Creates the directory of a run in `parent`, or else in the temporary directory.
pub fn run_directory(program: &str, parent: Option<&Path>) -> Result<TempDir> {
    let parent = parent.map_or_else(|| Ok(std::env::temp_dir()), std::path::absolute)?;
    let create = || tempfile::Builder::new().prefix(&format!("longboat-{program}-")).tempdir_in(&parent);
    let created = std::fs::create_dir_all(&parent).and_then(|()| create());
    Ok(created.map_err(|error| format!("cannot create a directory in {}: {error}", parent.display()))?)
}
