//! `range_redis` without file descriptors, and with a standard output and a standard error that take nothing.

use longboat_drivers::client::{Client, Reply};
use std::io::Write;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use testkit::process::{Process, free_addresses};
use testkit::{TIMEOUT, temp_dir, wait_for};

/// Starts a host that prints to `output`, and waits for a write.
fn start(dir: &Path, output: OwnedFd) -> (Process, SocketAddr) {
    let address = free_addresses(1).unwrap()[0];
    std::fs::write(dir.join("host.toml"), "[host]\nhost_id = 1\ndata_dir = 'data'\n").unwrap();
    let flags = format!("--config host.toml --listen {address} --create 1 --die-with-parent");
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    command.current_dir(dir).args(flags.split(' ')).env("RUST_LOG", "debug");
    let mut host = Process::spawn(command.stdout(output.try_clone().unwrap()).stderr(output));
    wait_for("a write", || {
        assert_eq!(host.exit_status().unwrap(), None);
        let reply = Client::connect(address, TIMEOUT).and_then(|mut client| client.ask(&[b"SET", b"key", b"value"]));
        reply.is_ok_and(|reply| reply == Reply::Simple("OK".into()))
    });
    (host, address)
}

fn serves_and_ends_on_sigterm(output: OwnedFd) {
    let dir = temp_dir();
    let (host, _) = start(dir.path(), output);
    assert!(host.terminate().unwrap().success());
}

#[test]
fn a_closed_pipe_stops_nothing() {
    let (_, writer) = std::io::pipe().unwrap();
    serves_and_ends_on_sigterm(writer.into());
}

#[test]
fn a_reader_that_never_reads_stops_nothing() {
    let (_reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[0; 512]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    serves_and_ends_on_sigterm(writer.into());
}

#[cfg(target_os = "linux")]
#[test]
fn a_connection_waits_for_a_descriptor_and_clients_leave_some_for_the_host() {
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
    let dir = temp_dir();
    let log = dir.path().join("log");
    let (host, address) = start(dir.path(), std::fs::File::create(&log).unwrap().into());
    let connect = || Client::connect(address, TIMEOUT).unwrap();
    let ping = |client: &mut Client| assert_eq!(client.ask(&[b"PING"]).unwrap(), Reply::Simple("PONG".into()));
    let failures = || std::fs::read_to_string(&log).unwrap().matches("cannot accept a connection").count();
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = |current| prlimit(Some(host.pid()), Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let mut first = connect();
    ping(&mut first);
    limit(Some(3));
    let mut second = connect();
    wait_for("a failed accept", || failures() > 0);
    ping(&mut first);
    limit(maximum);
    ping(&mut second);

    limit(Some(160));
    let mut clients = Vec::from_iter((0..160).map(|_| connect()));
    let reply = clients[159].ask(&[b"PING"]);
    assert!(!matches!(reply, Ok(Reply::Simple(_))), "the last client got one of the host's descriptors");
}
