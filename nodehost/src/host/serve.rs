//! `serve`: runs a host's process, from setting up logging to returning the exit code.

mod log;

pub use log::log_to_stderr;

use super::NodeHost;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use std::error::Error;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing::Printable;

/// The time between two checks for a signal or a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the host may take to close after a signal.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a failed host may take to close. Its disk may never answer.
const FAILED_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The exit code of a process that SIGINT has ended, as shells report it.
const INTERRUPTED: i32 = 128 + SIGINT;

/// Runs a host as the rest of `main`, and returns the exit code of the process.
///
/// The call first turns on [the log](log_to_stderr), and then calls `start`, which opens the host and starts your own
/// threads or tasks. It then blocks until one of these events:
///
/// | Event | The call | Exit code |
/// | --- | --- | --- |
/// | SIGTERM or SIGINT | [Closes](NodeHost::close) the host, which first transfers its leaders. That may take 25 s | 0 |
/// | Your program closes the host | Waits for the close | 0 |
/// | The host [stops serving](crate::HostEvent::LogFailed), or `start` or the close fails | Prints the reason | 1 |
///
/// A signal takes effect once `start` has returned, so do not wait for the cluster there. A SIGINT after an earlier
/// signal ends the process at once. Like any crash, that loses no acknowledged write.
///
/// # Examples
/// ```no_run
/// use longboat::{ConfigFile, NodeHost};
///
/// fn main() -> std::process::ExitCode {
///     longboat::serve(|| {
///         let file = ConfigFile::load("host.toml")?;
///         Ok(NodeHost::builder(file.host).options(file.options).open()?)
///     })
/// }
/// ```
pub fn serve(start: impl FnOnce() -> Result<NodeHost, Box<dyn Error>>) -> ExitCode {
    log_to_stderr();
    let Err(error) = run(start) else { return ExitCode::SUCCESS };
    log::print_last(format_args!("error: {}", Printable(error)));
    ExitCode::FAILURE
}

fn run(start: impl FnOnce() -> Result<NodeHost, Box<dyn Error>>) -> Result<(), Box<dyn Error>> {
    let is_signalled = Arc::new(AtomicBool::new(false));
    // Handlers run in the order of their registration, so this handler ends the process only if an earlier signal has
    // already set the flag.
    flag::register_conditional_shutdown(SIGINT, INTERRUPTED, Arc::clone(&is_signalled))?;
    for signal in [SIGINT, SIGTERM] {
        flag::register(signal, Arc::clone(&is_signalled))?;
    }
    let host = start()?;
    let lifecycle = &host.inner.shared.lifecycle;
    loop {
        if let Some(reason) = lifecycle.failure() {
            // Ignore an error from the close, because the host's failure is the cause to report.
            let _ = host.close(FAILED_CLOSE_TIMEOUT);
            return Err(format!("the host has stopped serving: {reason}").into());
        }
        if is_signalled.load(Ordering::SeqCst) || lifecycle.is_closing() {
            tracing::info!("closing the host");
            host.close(CLOSE_TIMEOUT)?;
            tracing::info!("the host is closed");
            return Ok(());
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}
