//! Host networking: shared loopback, or one network namespace per host behind a veth link that can be taken down.
//!
//! A proxy that holds data back still acknowledges it. A downed link sends neither ACK nor FIN, so connections hang
//! until they time out.

use std::ffi::OsStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use testkit::process::{Process, free_addresses};

/// The flag that marks a process re-executed by [`enter`].
pub(crate) const INSIDE: &str = "--inside";
/// The `unshare` flags for privileged and for unprivileged users.
const APART: [&[&str]; 2] = [&["--net", "--mount"], &["--map-root-user", "--net", "--mount"]];
/// Commands that must succeed in the new namespace.
const PROBE: &str = "ip link set lo up && ip link add probe type veth peer name other && ip link del probe";
/// Fixed ports, which are always free in a private namespace.
const RAFT_PORT: u16 = 7000;
const RESP_PORT: u16 = 6379;

/// Re-executes this program in new network and mount namespaces, which isolate the run and vanish when it exits.
/// Returns only if that is not possible.
pub(crate) fn enter() {
    let works = |flags: &&&[&str]| sh(&[&["unshare"][..], **flags].concat(), PROBE).is_ok();
    let (Some(flags), Ok(program)) = (APART.iter().find(works), std::env::current_exe()) else { return };
    let error = Command::new("unshare").args(*flags).arg(program).args(std::env::args_os().skip(1)).arg(INSIDE).exec();
    eprintln!("cannot re-execute under unshare: {error}");
}

/// Brings up the loopback interface of the namespace made by [`enter`].
pub(crate) fn raise_loopback() -> io::Result<()> {
    sh(&[], "ip link set lo up")
}

/// Runs a shell script behind a command prefix such as `nsenter`.
fn sh(prefix: &[&str], script: &str) -> io::Result<()> {
    let words = [prefix, &["sh", "-c", script]].concat();
    let done = Command::new(words[0]).args(&words[1..]).stdin(Stdio::null()).output()?;
    let why = || io::Error::other(format!("{script}: {}", String::from_utf8_lossy(&done.stderr).trim()));
    if done.status.success() { Ok(()) } else { Err(why()) }
}

/// A host's addresses and network link.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// The address at which the host reaches its proxies.
    pub(crate) proxies: IpAddr,
    /// The listen addresses for peers and for clients.
    pub(crate) raft: SocketAddr,
    pub(crate) resp: SocketAddr,
    cable: Option<Cable>,
}

/// A veth link to one host's namespace.
#[derive(Debug)]
struct Cable {
    /// The interface at the driver's end.
    name: String,
    /// A process that keeps the namespace alive. The process ends when its stdin closes, at the latest when this
    /// program exits.
    holder: Process,
}

impl Endpoint {
    /// Allocates addresses on the shared loopback interface.
    pub(crate) fn near(count: usize) -> io::Result<Vec<Self>> {
        let near = |pair: &[SocketAddr]| Self {
            proxies: Ipv4Addr::LOCALHOST.into(),
            raft: pair[0],
            resp: pair[1],
            cable: None,
        };
        Ok(free_addresses(2 * count)?.chunks(2).map(near).collect())
    }

    /// Creates one namespace per host. Requires [`enter`].
    pub(crate) fn apart(count: usize) -> io::Result<Vec<Self>> {
        raise_loopback()?;
        (1..=count as u8).map(Self::behind_a_cable).collect()
    }

    fn behind_a_cable(n: u8) -> io::Result<Self> {
        let (ours, theirs) = (Ipv4Addr::new(10, 0, n, 1), Ipv4Addr::new(10, 0, n, 2));
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "ip link set lo up && echo up && exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Process)?;
        // The holder is in its new namespace only once it has printed this line.
        let said = holder.read_line();
        let cable = Cable { name: format!("cable{n}"), holder };
        if said.as_deref() != Some("up") {
            return Err(io::Error::other("cannot bring up loopback in a new network namespace"));
        }
        let (name, pid) = (&cable.name, cable.holder.0.id());
        let plug =
            format!("ip link add {name} type veth peer name eth0 netns {pid} && ip addr add {ours}/24 dev {name}");
        sh(&[], &format!("{plug} && ip link set {name} up"))?;
        sh(&["nsenter", &cable.inside()], &format!("ip addr add {theirs}/24 dev eth0 && ip link set eth0 up"))?;
        let (raft, resp) = ((theirs, RAFT_PORT).into(), (theirs, RESP_PORT).into());
        Ok(Self { proxies: ours.into(), raft, resp, cable: Some(cable) })
    }

    /// Returns a command that execs `program` in the host's namespace, keeping the child's PID.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let Some(cable) = &self.cable else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command.arg(cable.inside()).arg(program);
        command
    }

    pub(crate) fn has_cable(&self) -> bool {
        self.cable.is_some()
    }

    /// Sets the link up or down, if there is one.
    pub(crate) fn set_plugged(&self, plugged: bool) -> io::Result<()> {
        let Some(cable) = &self.cable else { return Ok(()) };
        let state = if plugged { "up" } else { "down" };
        sh(&[], &format!("ip link set {} {state}", cable.name))
    }
}

impl Cable {
    /// Returns the `nsenter` flag for this namespace.
    fn inside(&self) -> String {
        format!("--net=/proc/{}/ns/net", self.holder.0.id())
    }
}
