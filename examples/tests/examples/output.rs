//! `sharded_kv` with a standard output and a standard error that take nothing.

use crate::cluster::{TIMEOUT, free_addresses, until};
use longboat_examples::client::{Client, Reply};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use testkit::{Process, temp_dir};

fn serves_and_ends_on_sigterm(output: OwnedFd) {
    let (dir, addresses) = (temp_dir(), free_addresses(2));
    let flags = format!("--host-id 1 --data data --groups 2 --peers 1={} --resp {}", addresses[&1], addresses[&2]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_sharded_kv"));
    command.current_dir(&dir).args(flags.split(' ')).arg("--die-with-parent").env("RUST_LOG", "debug");
    let mut host = Process::spawn(command.stdout(output.try_clone().unwrap()).stderr(output));
    let write = || {
        assert_eq!(host.0.try_wait().unwrap(), None);
        Client::connect(addresses[&2], TIMEOUT).ok()?.ask(&[b"SET", b"key", b"value"]).ok()
    };
    until("a write", write, |reply| *reply == Some(Reply::Simple("OK".into())));
    assert_eq!(host.exit_status().unwrap(), None);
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
