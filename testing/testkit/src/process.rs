//! Child processes, their ports and their logs. No process outlives its handle.
//!
//! The demos, the chaos run and the benchmarks also use this module, so it returns the errors that they report.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The result of a driver's step. An error is only ever printed.
pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// How long to wait for something that must happen. It only turns a hang into a failure.
pub const DEADLINE: Duration = Duration::from_secs(120);
/// The delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Below the ephemeral ports, so that no outgoing connection takes the port of a host that is down.
const PORTS: Range<u16> = 12_000..28_384;
/// How many ports a process claims at a time.
const BLOCK_PORTS: u16 = 64;
/// The most blocks of ports that a process holds. Beyond this limit it gives up its oldest block, so that a long series
/// of runs does not use up the ports.
const BLOCKS_MAX: usize = 64;
/// The signals of a crash, which may leave nothing in the log.
const CRASHES: [Signal; 5] = [Signal::ABORT, Signal::BUS, Signal::FPE, Signal::ILL, Signal::SEGV];
/// The exit code of a program whose main thread has panicked.
const PANICKED: i32 = 101;

/// Returns a command for `program`, whose process is killed when the calling thread ends. Unlike [`Process::server`],
/// this needs no flag of the program.
pub fn tied(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// A child process. Dropping it kills the process and waits for it.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    /// Starts `command`, or panics.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("cannot start {command:?}: {error}")))
    }

    /// Starts a server, which is also killed when the calling thread ends. Its errors are appended to `log`, or else
    /// go to this process's standard error.
    pub fn server(command: &mut Command, log: Option<&Path>) -> io::Result<Self> {
        if let Some(log) = log {
            command.stderr(File::options().create(true).append(true).open(log)?).env("NO_COLOR", "1");
        }
        command.arg("--die-with-parent").stdin(Stdio::null()).stdout(Stdio::null()).spawn().map(Self)
    }

    /// Reads a line from the piped standard output, or returns `None` at its end.
    pub fn read_line(&mut self) -> Option<String> {
        // Unbuffered, so that the next call finds the next line.
        BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap()).lines().next().map(io::Result::unwrap)
    }

    /// Takes the piped standard output as lines. It omits a last line that a kill has cut off.
    pub fn take_lines(&mut self) -> impl Iterator<Item = String> + use<> {
        let mut output = BufReader::new(self.0.stdout.take().expect("the output is piped"));
        std::iter::from_fn(move || {
            let mut line = String::new();
            output.read_line(&mut line).expect("the output is text");
            (line.pop() == Some('\n')).then_some(line)
        })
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

    /// Sends SIGKILL and waits for the process to exit. Fails if it had ended by itself.
    pub fn kill(mut self) -> Result {
        self.0.kill()?;
        match self.0.wait()? {
            status if status.signal() == Some(Signal::KILL.as_raw()) => Ok(()),
            status => Err(format!("ended before it was killed: {status}").into()),
        }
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

/// The processes of a cluster's running hosts, by host ID or by another key.
///
/// Killing, restarting or dropping a host panics if it has ended with a fatal signal or a panic.
#[derive(Debug, Default)]
pub struct Servers<K = u64>(BTreeMap<K, Process>);

impl<K: Copy + Ord> Servers<K> {
    /// Kills the host if it runs, and starts it with [`Process::server`].
    pub fn start(&mut self, host: K, command: &mut Command, log: Option<&Path>) -> io::Result<()> {
        self.kill([host]);
        self.0.insert(host, Process::server(command, log)?);
        Ok(())
    }

    /// Sends SIGKILL to all running hosts among `hosts`, and only then waits for them to exit.
    pub fn kill(&mut self, hosts: impl IntoIterator<Item = K>) {
        kill_servers(hosts.into_iter().filter_map(|host| self.0.remove(&host)).collect());
    }

    /// Sends SIGTERM to a running host, and waits for it to exit.
    pub fn terminate(&mut self, host: K) -> Result<ExitStatus> {
        self.0.remove(&host).ok_or("the host is not running")?.terminate()
    }

    /// Sends a signal to a running host.
    pub fn signal(&mut self, host: K, signal: Signal) -> io::Result<()> {
        self.0.get_mut(&host).ok_or_else(|| io::Error::other("the host is not running"))?.signal(signal)
    }

    /// Removes a host that has exited by itself, and returns its status. Panics if it has crashed.
    pub fn take_exited(&mut self, host: K) -> io::Result<Option<ExitStatus>> {
        let status = self.0.get_mut(&host).map_or(Ok(None), Process::exit_status)?;
        Ok(status.inspect(|_| self.kill([host])))
    }

    /// Returns the process ID of a running host.
    pub fn pid(&self, host: K) -> Option<Pid> {
        self.0.get(&host).map(Process::pid)
    }

    /// Returns whether the host was started, and neither killed nor terminated since.
    pub fn runs(&self, host: K) -> bool {
        self.0.contains_key(&host)
    }
}

impl Servers {
    /// Fails if a host has exited by itself.
    pub fn check_running(&mut self) -> Result {
        self.0.iter_mut().try_for_each(|(id, process)| match process.exit_status()? {
            Some(status) => Err(format!("host {id} exited unexpectedly: {status}").into()),
            None => Ok(()),
        })
    }
}

impl<K> Drop for Servers<K> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            kill_servers(std::mem::take(&mut self.0).into_values().collect());
        }
    }
}

fn kill_servers(mut processes: Vec<Process>) {
    processes.iter_mut().for_each(|process| process.0.kill().expect("a child can be killed"));
    for Process(child) in &mut processes {
        let status = child.wait().expect("a child can be waited for");
        let has_crashed =
            status.code() == Some(PANICKED) || CRASHES.iter().any(|signal| status.signal() == Some(signal.as_raw()));
        assert!(!has_crashed, "the host in process {} has crashed: {status}", child.id());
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
            // Start at a block that depends on the process, to avoid the hosts of a process that has just exited.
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
    let mut blocks = BLOCKS.lock().expect("not poisoned");
    let addresses = std::iter::from_fn(|| blocks.next_port()).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<_> = addresses.filter(|address| TcpListener::bind(address).is_ok()).take(count).collect();
    if free.len() < count {
        return Err(io::Error::other(format!("cannot find {count} free loopback ports in {PORTS:?}")));
    }
    Ok(free)
}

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

/// Returns whether a log line reports an error or a panic.
pub fn is_serious(line: &str) -> bool {
    line.contains(" ERROR ") || line.contains("panicked at")
}

/// Fails if a log reports an error or a panic, other than the retirement of a host that was decommissioned while it
/// ran.
pub fn check_log(log: &Path) -> Result {
    let is_unexpected = |line: &&str| is_serious(line) && !line.contains("this host is retired;");
    match String::from_utf8_lossy(&std::fs::read(log)?).lines().find(is_unexpected) {
        Some(line) => Err(format!("{} reports: {line}", log.display()).into()),
        None => Ok(()),
    }
}
