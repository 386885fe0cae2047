//! The `range_redis` server, as a Redis client sees it.

use longboat_examples::client::{Client, Reply};
use longboat_examples::drivers::process::{Process, check_log, free_addresses};
use std::process::Command;
use testkit::{TIMEOUT, temp_dir, until, wait_for};

fn ask(client: &mut Client, command: &str) -> Reply {
    client.ask(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
}

fn bulk(text: &str) -> Reply {
    Reply::Bulk(Some(text.into()))
}

#[test]
fn it_serves_redis_commands_across_ranges_and_a_restart() {
    let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
    let config =
        "[host]\nhost_id = 1\ndata_dir = 'data'\njournal_segment_bytes = '16MiB'\npayload_bytes_max = '1MiB'\n";
    std::fs::write(dir.path().join("host.toml"), config).unwrap();
    let start = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
        let arguments = format!("--config host.toml --listen {address} --create 1 --split-bytes 2000");
        let process =
            Process::spawn(command.args(arguments.split(' ')).current_dir(&dir), Some(&dir.path().join("log")));
        let mut client = until("the server", || Client::connect(address, TIMEOUT).ok());
        wait_for("the store", || ask(&mut client, "GET missing") == Reply::Bulk(None));
        (process.unwrap(), client)
    };

    let (process, mut client) = start();
    for (command, reply) in [
        ("set boat long", Reply::Simple("OK".into())),
        ("SETNX boat short", Reply::Integer(0)),
        ("INCR count", Reply::Integer(1)),
        ("INCR count", Reply::Integer(2)),
        ("INCR boat", Reply::Error("ERR value is not an integer or out of range".into())),
        ("DEL count", Reply::Integer(1)),
        ("DEL count", Reply::Integer(0)),
        ("KEYS b?*", Reply::Error("ERR the pattern must be a prefix and a star".into())),
        ("GET", Reply::Error("ERR unknown command, or wrong number of arguments".into())),
    ] {
        assert_eq!(ask(&mut client, command), reply, "{command}");
    }
    (1..=3).for_each(|key| drop(ask(&mut client, &format!("SET k{key} {}", "v".repeat(1_500)))));
    wait_for("splits", || matches!(ask(&mut client, "RANGES"), Reply::Array(ranges) if ranges.len() >= 3));
    assert!(process.terminate().unwrap().success());

    let (_process, mut client) = start();
    assert_eq!(ask(&mut client, "GET boat"), bulk("long"));
    assert_eq!(ask(&mut client, "KEYS k*"), Reply::Array(["k1", "k2", "k3"].map(bulk).into()));
    assert_eq!(ask(&mut client, "DBSIZE"), Reply::Integer(4));
    check_log(&dir.path().join("log")).unwrap();
}
