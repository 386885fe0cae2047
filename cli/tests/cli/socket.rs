//! The admin socket: its file, its lifetime and its limits.

use crate::cluster::{config, json, on, open, open_with, refusal};
use longboat::{ConfigFile, NodeHost, OpenError};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use testkit::*;

fn connect(dir: &Path) -> UnixStream {
    let stream = UnixStream::connect(dir.join("admin.sock")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// The line that ends a response.
fn outcome(stream: &UnixStream) -> Value {
    let mut lines = BufReader::new(stream).lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    lines.find(|line| line.get("progress").is_none()).unwrap()
}

fn exchange(dir: &Path, request: &[u8]) -> Value {
    let mut stream = connect(dir);
    // The host may close the connection before it has read an oversized request.
    let _ = stream.write_all(request);
    outcome(&stream)
}

#[test]
fn the_socket_is_opt_in_private_and_removed_on_close() {
    let dir = temp_dir();
    let socket = dir.path().join("admin.sock");
    let host = NodeHost::open(config(dir.path(), 1)).unwrap();
    assert!(!socket.exists());
    assert_has(&refusal(dir.path(), "status"), "admin.enabled");
    host.close(TIMEOUT).unwrap();

    let file = dir.path().join("host.toml");
    fs::write(&file, "[host]\nhost_id = 1\ndata_dir = '.'\n[admin]\nenabled = true\nio_timeout_ms = '1m'").unwrap();
    let options = ConfigFile::load(file).unwrap().options;
    let host = NodeHost::builder(config(dir.path(), 1)).options(options).open().unwrap();
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(matches!(open_with(dir.path(), 1, |_| {}), Err(OpenError::Log(_))));
    assert_eq!(json(dir.path(), "status")["host"], 1, "a refused second host leaves the socket alone");
    host.close(TIMEOUT).unwrap();
    assert!(!socket.exists());
}

#[test]
fn a_stale_socket_is_replaced_and_another_file_is_not() {
    let dir = temp_dir();
    let socket = dir.path().join("admin.sock");
    drop(open(dir.path(), 1));
    drop(UnixListener::bind(&socket).unwrap());
    assert_has(&refusal(dir.path(), "status"), "no host listens");
    let host = open(dir.path(), 1);
    assert_eq!(json(dir.path(), "status")["host"], 1);
    drop(host);

    fs::write(&socket, "notes").unwrap();
    assert_has(&open_with(dir.path(), 1, |_| {}).unwrap_err().to_string(), "admin.sock: it exists and is not a socket");
    assert_eq!(fs::read(&socket).unwrap(), b"notes");
}

#[test]
fn a_data_directory_may_be_longer_than_a_socket_address() {
    let root = temp_dir();
    let dir = root.path().join("d".repeat(200));
    let host = open(&dir, 4);
    assert_eq!(json(&dir, "status")["host"], 4);
    drop(host);
    assert_has(&refusal(&dir, "status"), "no host listens");
}

#[test]
fn bad_requests_get_an_error_and_the_fuzz_corpus_gets_an_answer() {
    let dir = temp_dir();
    let _host = open(dir.path(), 1);
    for (request, expected) in [
        (&b"\xff\n"[..], "invalid request"),
        (b"{\"command\":\"reboot\"}\n", "unknown variant `reboot`"),
        (b"{\"command\":\"status\",\"group\":1}\n", "unknown field `group`"),
        (b"{\"command\":\"transfer\",\"group\":1,\"to\":{\"host\":1},\"timeout_ms\":0}\n", "from 1 to 3600000"),
        (&vec![b' '; 1 << 20], "longer than 65536 bytes"),
    ] {
        assert_has(exchange(dir.path(), request)["error"].as_str().unwrap(), expected);
    }
    for file in
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/fuzz/corpus/admin_request")).unwrap()
    {
        let answer = exchange(dir.path(), &[fs::read(file.unwrap().path()).unwrap(), vec![b'\n']].concat());
        assert!(answer["result"].is_object() || answer["error"].is_string(), "{answer}");
    }
}

#[test]
fn connections_are_limited_and_do_not_keep_the_host_open() {
    let dir = temp_dir();
    let host = open_with(dir.path(), 1, |admin| (admin.connections_max, admin.io_timeout_ms) = (2, 600_000)).unwrap();
    let (mut first, second) = (connect(dir.path()), connect(dir.path()));
    assert_has(&refusal(dir.path(), "status"), "has 2 connections");
    drop(second);
    wait_for("free connection", || on(dir.path(), "status").status.success());

    drop(host);
    let _reopened = open(dir.path(), 1);
    first.write_all(b"{\"command\":\"status\"}\n").unwrap();
    assert_eq!(outcome(&first)["error"], "the host is closing");
}

#[test]
fn a_request_that_never_ends_times_out_although_bytes_arrive() {
    let dir = temp_dir();
    let _host = open_with(dir.path(), 1, |admin| admin.io_timeout_ms = 500).unwrap();
    let mut stream = connect(dir.path());
    wait_for("disconnection", || stream.write_all(b" ").is_err());
    assert_has(outcome(&stream)["error"].as_str().unwrap(), "timed out");
}

#[test]
fn the_command_gives_up_on_a_host_that_does_not_answer() {
    let dir = temp_dir();
    let _mute = UnixListener::bind(dir.path().join("admin.sock")).unwrap();
    assert_has(&refusal(dir.path(), "status --timeout 50ms"), "timed out");
    // Even a working host may send nothing for up to an hour during these commands.
    let start = std::time::Instant::now();
    std::thread::scope(|scope| {
        let timed =
            ["cluster health", "cluster recover --yes", "drain", "group 1", "rebalance", "cluster backup --to x"];
        for command in timed.into_iter().chain(["status --check", "groups", "decommission 2 --undo"]) {
            let dir = dir.path();
            scope.spawn(move || assert_has(&refusal(dir, &format!("{command} --timeout 2s")), "timed out"));
        }
    });
    assert!(start.elapsed() < TIMEOUT);
    assert_has(&refusal(dir.path(), "status --timeout 2h"), "from 1ms to 1h");
}
