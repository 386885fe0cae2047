//! Code that the test programs share: a Redis client, client loads and their checks.

#![forbid(unsafe_code)]

pub mod client;
pub mod history;
pub mod programs;
pub mod progress;
pub mod registers;
pub mod writes;

use std::path::Path;
use tempfile::TempDir;
pub use testkit::process::{DEADLINE, Result, retry};

/// Creates the directory of a run in `parent`, or else in the temporary directory.
pub fn run_directory(program: &str, parent: Option<&Path>) -> Result<TempDir> {
    let parent = parent.map_or_else(|| Ok(std::env::temp_dir()), std::path::absolute)?;
    let create = || tempfile::Builder::new().prefix(&format!("longboat-{program}-")).tempdir_in(&parent);
    let created = std::fs::create_dir_all(&parent).and_then(|()| create());
    Ok(created.map_err(|error| format!("cannot create a directory in {}: {error}", parent.display()))?)
}
