//! Server processes, their ports and their logs.

use super::{Result, retry};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

/// Below the ephemeral ports, so that no outgoing connection takes the port of a host that is down.
const PORTS: Range<u16> = 12_000..28_384;
/// How many ports a process claims at a time.
const BLOCK_PORTS: u16 = 64;
/// A process gives up its oldest block beyond this many, so that a long series of runs does not use up the ports.
const BLOCKS_MAX: usize = 64;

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

/// The blocks of [`PORTS`] that this process has claimed.
///
/// A port is unbound until its host starts and while that host is down, so binding it does not show that it is free.
/// A process therefore claims a block by keeping a UDP socket bound to the block's first port.
struct Blocks {
    claims: Vec<UdpSocket>,
    /// The rest of the latest block.
    unused: Range<u16>,
}

impl Blocks {
    fn next_port(&mut self) -> Option<u16> {
        if self.unused.is_empty() {
            let starts = PORTS.step_by(BLOCK_PORTS.into());
            // Start at a block that depends on the process, to avoid the hosts of one that has just exited.
            let count = starts.len();
            let mut starts = starts.cycle().skip(std::process::id() as usize % count).take(count);
            let (start, claim) =
                starts.find_map(|start| Some((start, UdpSocket::bind((Ipv4Addr::LOCALHOST, start)).ok()?)))?;
            if self.claims.len() == BLOCKS_MAX {
                self.claims.remove(0);
            }
            self.claims.push(claim);
            self.unused = start..start + BLOCK_PORTS;
        }
        self.unused.next()
    }
}

/// Returns unused loopback addresses, which differ from those of recent calls in any running process.
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks { claims: Vec::new(), unused: 0..0 });
    let mut blocks = BLOCKS.lock();
    let addresses = std::iter::from_fn(|| blocks.next_port()).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<_> = addresses.filter(|address| TcpListener::bind(address).is_ok()).take(count).collect();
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
