//! Delays the system calls of a server that this run started, with `strace`. That needs no change to the server, and
//! covers RocksDB's syncs too.

use longboat::driven::Rng;
use longboat_drivers::{DEADLINE, Result};
use rustix::process::Pid;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use testkit::Process;

/// Parts of the names of the engine's worker threads.
const WORKERS: [&str; 5] = ["-core", "-poll", "-step", "-apply", "-log"];
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running `strace`. Dropping the tracer ends all delays, including the delays in progress.
#[derive(Debug)]
pub(super) struct Tracer(Process);

impl Tracer {
    /// Delays every sync of a process.
    pub(super) fn delay_syncs(pid: Pid, delay: Duration) -> Result<Self> {
        Self::attach(&pid.as_raw_nonzero().to_string(), &["-f"], "fsync,fdatasync", delay)
    }

    /// Stops a random worker thread at its next system call.
    pub(super) fn stop_worker(pid: Pid, rng: &mut Rng) -> Result<Self> {
        let mut workers = Vec::new();
        for thread in std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()))? {
            let thread = thread?;
            // The thread may have ended.
            let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
            if WORKERS.iter().any(|part| name.contains(part)) {
                workers.push((name, thread.file_name().to_string_lossy().into_owned()));
            }
        }
        if workers.is_empty() {
            return Err("the server has no worker thread with a known name".into());
        }
        workers.sort();
        let (name, thread) = rng.pick(&workers);
        println!("stopping thread {}", name.trim_end());
        Self::attach(thread, &[], "all", DEADLINE)
    }

    fn attach(thread: &str, flags: &[&str], calls: &str, delay: Duration) -> Result<Self> {
        let mut command = Command::new("strace");
        command.args(["-qq", "-o", "/dev/null", "-p", thread]).args(flags);
        command.args([
            "-e",
            &format!("trace={calls}"),
            "-e",
            &format!("inject={calls}:delay_enter={}", delay.as_micros()),
        ]);
        let child = command.stdin(Stdio::null()).spawn().map_err(|error| format!("cannot run strace: {error}"))?;
        let (mut tracer, began) = (Self(Process(child)), Instant::now());
        while std::fs::read_to_string(format!("/proc/{thread}/status"))?.contains("TracerPid:\t0\n") {
            if tracer.0.exit_status()?.is_some() || began.elapsed() > DEADLINE {
                return Err("strace cannot attach to the server".into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(tracer)
    }
}
