//! Server processes, their ports and their logs.

use super::{Result, retry};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ephemeral ports, so that no outgoing connection takes the port of a host that is down.
const PORTS: Range<u16> = 12_000..28_384;
/// The distance between the first ports of processes with consecutive IDs.
const PORTS_PER_PROCESS: usize = 64;

/// A `sharded_kv` process. Dropping it kills the process and waits for it.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts a server, which is also killed when the calling thread ends. Its errors are appended to `log`, or else
    /// go to this process's standard error.
    pub fn spawn(command: &mut Command, log: Option<&Path>) -> io::Result<Self> {
        if let Some(log) = log {
            command.stderr(File::options().create(true).append(true).open(log)?).env("NO_COLOR", "1");
        }
        command.arg("--die-with-parent").stdin(Stdio::null()).stdout(Stdio::null()).spawn().map(Self)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.exit_status()?.is_none() {
            kill_process(self.pid(), signal)?;
        }
        Ok(())
    }

    /// Returns the status of a process that has exited.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        retry("the process to exit", || Ok(self.exit_status()?.ok_or("it still runs")?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("cannot kill process {}: {error}", self.0.id());
        }
    }
}

/// Returns unused loopback addresses, which differ from those of earlier calls.
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    let first = std::process::id() as usize * PORTS_PER_PROCESS;
    let next = |_| {
        let offset = (first + TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len();
        SocketAddr::from((Ipv4Addr::LOCALHOST, PORTS.start + offset as u16))
    };
    let free: Vec<_> = PORTS.map(next).filter(|address| TcpListener::bind(address).is_ok()).take(count).collect();
    if free.len() < count {
        return Err(io::Error::other(format!("cannot find {count} free loopback ports in {PORTS:?}")));
    }
    Ok(free)
}

/// Returns whether a log line reports an error or a panic.
pub fn is_serious(line: &str) -> bool {
    line.contains(" ERROR ") || line.contains("panicked at")
}

/// Fails if a log reports an error or a panic, other than the retirement of a host that was decommissioned while it ran.
pub fn check_log(log: &Path) -> Result {
    let is_unexpected = |line: &&str| is_serious(line) && !line.contains("this host is retired;");
    match String::from_utf8_lossy(&std::fs::read(log)?).lines().find(is_unexpected) {
        Some(line) => Err(format!("{} reports: {line}", log.display()).into()),
        None => Ok(()),
    }
}
