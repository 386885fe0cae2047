//! The transactions of `range_redis`, and its plain key spaces, which have none.

use crate::range_redis::{CONFIG, ask, bulk, ok, start};
use longboat_drivers::client::{Client, Reply};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::process::{Process, free_addresses};
use testkit::{SetOnDrop, TIMEOUT, assert_has, temp_dir, until, wait_for};

const COPY_COMMAND: &str = "`longboat kv copy --from redis --to NEW`";

fn shown(reply: Reply) -> String {
    match reply {
        Reply::Simple(text) => text,
        Reply::Error(text) => format!("-{text}"),
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => bytes.map_or("nil".to_owned(), |bytes| String::from_utf8(bytes).unwrap()),
        Reply::Array(replies) => format!("[{}]", Vec::from_iter(replies.into_iter().map(shown)).join(" ")),
    }
}

#[track_caller]
fn expect(client: &mut Client, script: &str) {
    for line in script.lines().filter(|line| !line.starts_with('#')) {
        let (command, reply) = line.split_once(" => ").unwrap();
        assert_eq!(shown(ask(client, command)), reply, "{command}");
    }
}

/// Starts a server with a boundary at `m`.
fn start_split(dir: &Path) -> (Process, Client, SocketAddr) {
    let address = free_addresses(1).unwrap()[0];
    let (process, mut client) = start(dir, address, "--merge-delay-ms 86400000");
    assert_eq!(ask(&mut client, "SPLIT m"), ok());
    (process, client, address)
}

#[test]
fn commands_across_ranges_have_the_replies_of_redis() {
    let dir = temp_dir();
    let (_process, mut client, _) = start_split(dir.path());
    expect(&mut client, include_str!("redis_transactions.txt"));

    expect(&mut client, "SETEX long 100000 1 => OK\nSET short 1 PX 1 => OK");
    assert!(matches!(ask(&mut client, "TTL long"), Reply::Integer(90_000..=100_000)));
    wait_for("the expiry", || ask(&mut client, "GET short") == Reply::Bulk(None));
}

#[test]
fn a_command_past_a_limit_is_refused_without_effect() {
    let dir = temp_dir();
    let (_process, mut client, _) = start_split(dir.path());
    let value = "v".repeat(1_000_000);
    assert_has(&shown(ask(&mut client, &format!("MSET a {value} b {value} z {value}"))), "-ERR too large");
    expect(&mut client, &format!("EXISTS a b z => 0\nSET a {value} => OK"));
    assert_has(&shown(ask(&mut client, &format!("MGET{}", " a".repeat(2_000)))), "ask for fewer keys");

    expect(&mut client, "MULTI => OK");
    expect(&mut client, &format!("SET b {value} => QUEUED\n").repeat(4));
    assert_has(&shown(ask(&mut client, &format!("SET b {value}"))), "-ERR the queued commands");
    assert_has(&shown(ask(&mut client, "EXEC")), "-EXECABORT");

    // A client sends its transaction without waiting for the reply to `WATCH`.
    assert_has(&shown(ask(&mut client, &format!("WATCH {}", "k".repeat(9_000)))), "-ERR too large");
    expect(&mut client, "MULTI => OK\nSET b 1 => QUEUED\nEXEC => []\nEXISTS b => 0");

    for batch in 0..11 {
        let rows = String::from_iter((0..1_000).map(|row| format!(" k{batch}:{row} 1")));
        assert_eq!(ask(&mut client, &format!("MSET{rows}")), ok());
    }
    assert_has(&shown(ask(&mut client, "KEYS k*")), "SCAN in place of KEYS");
    expect(&mut client, "DBSIZE => 11001\nKEYS k7:999 => [k7:999]");
}

/// Repeats `read` while another client sends each of `writes`, and splits at `t` and `g` between them.
fn read_during(address: SocketAddr, writes: impl Iterator<Item = String>, read: impl Fn(&mut Client) + Sync) {
    let connect = || Client::connect(address, TIMEOUT).unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        for _ in 0..2 {
            scope.spawn(|| {
                let mut reader = connect();
                while !stop.load(Ordering::Relaxed) {
                    read(&mut reader);
                }
            });
        }
        let mut writer = connect();
        for (number, write) in writes.enumerate() {
            assert_eq!(ask(&mut writer, &write), ok());
            match number {
                20 => assert_eq!(ask(&mut writer, "SPLIT t"), ok()),
                40 => assert_eq!(ask(&mut writer, "SPLIT g"), ok()),
                _ => {}
            }
        }
    });
}

#[test]
fn mget_never_shows_half_an_mset() {
    let dir = temp_dir();
    let (_process, _, address) = start_split(dir.path());
    read_during(address, (0..60).map(|n| format!("MSET a {n} h {n} n {n} z {n}")), |client| {
        let reply = ask(client, "MGET z a n h");
        assert!(matches!(&reply, Reply::Array(values) if values.iter().all(|it| *it == values[0])), "{reply:?}");
    });
}

#[test]
fn keys_never_misses_a_renamed_key() {
    let dir = temp_dir();
    let (_process, mut client, address) = start_split(dir.path());
    assert_eq!(ask(&mut client, "SET a boat"), ok());
    let renames = ["a z", "z h", "h n", "n a"].into_iter().cycle().take(60);
    read_during(address, renames.map(|keys| format!("RENAME {keys}")), |client| {
        let reply = ask(client, "KEYS *");
        assert!(matches!(&reply, Reply::Array(keys) if keys.len() == 1), "{reply:?}");
    });
}

fn server(dir: &Path, listen: SocketAddr, flags: &str) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    command.args(format!("--listen {listen} --timeout-ms 3600000 {flags}").split(' ')).current_dir(dir);
    Process::server(&mut command, Some(&dir.join("log"))).unwrap()
}

/// Waits until the server answers `GET a` with `expected`. A host drops its connections if it opens again.
fn reach(address: SocketAddr, expected: &Reply) -> Client {
    until("the server", || {
        let mut client = Client::connect(address, TIMEOUT).ok()?;
        (client.ask(&[b"GET", b"a"]).ok()? == *expected).then_some(client)
    })
}

#[test]
fn a_plain_key_space_is_served_until_it_is_copied() {
    let dir = temp_dir();
    let dir = dir.path();
    let [resp, endpoint, front] = free_addresses(3).unwrap()[..] else { panic!("there are three") };
    let host = |ranges: &str, flags: &str| {
        let tables = format!("[admin]\nenabled = true\n[endpoint]\nlisten_address = '{endpoint}'\ninsecure = true\n");
        std::fs::write(dir.join("host.toml"), format!("{CONFIG}{tables}[ranges]\n{ranges}")).unwrap();
        server(dir, resp, &format!("--config host.toml --create 1 --merge-delay-ms 86400000{flags}"))
    };
    let process = host("plain_key_spaces = ['redis']", "");
    expect(&mut reach(resp, &Reply::Bulk(None)), "MSET a 1 b 2 z 3 => OK\nSPLIT m => OK");
    assert!(process.terminate().unwrap().success());

    // Now the settings are those of 0.1.4.
    let process = host("", "");
    let front_end = server(dir, front, &format!("--endpoints {endpoint} --create 1"));
    for address in [resp, front] {
        let client = &mut reach(address, &bulk("1"));
        expect(client, "MGET a b c => [1 2 nil]\nSET c 4 NX GET => nil\nINCR c => 5\nTTL c => -1\nDEL c d => 1");
        expect(client, "KEYS a* => [a]\nDBSIZE => 3\nMULTI => OK\nDEL a => QUEUED");
        let spanning = ["MGET a z", "MSET a 0 z 0", "DEL a z", "EXISTS a z", "KEYS *"];
        for command in ["EXEC", "WATCH a", "RENAME a b", "SET a 0 EX 9", "EXPIRE a 0"].into_iter().chain(spanning) {
            assert_has(&shown(ask(client, command)), COPY_COMMAND);
        }
    }
    drop(front_end);
    assert!(process.terminate().unwrap().success());

    let both = "plain_key_spaces = ['redis']\nkey_spaces = ['redis2']";
    let process = host(both, "");
    reach(resp, &bulk("1"));
    let copy = format!("kv copy --from redis --to redis2 --endpoint {endpoint}");
    wait_for("the copy", || crate::longboat(dir, &copy).status.success());
    assert!(process.terminate().unwrap().success());

    let _process = host(both, " --space redis2");
    let _front_end = server(dir, front, &format!("--endpoints {endpoint} --space redis2"));
    for address in [resp, front] {
        expect(&mut reach(address, &bulk("1")), "MGET a b z => [1 2 3]\nRENAME z c => OK\nRENAME c z => OK");
    }
}

#[test]
fn an_empty_host_takes_the_kind_of_its_clusters_key_space() {
    let dir = temp_dir();
    let dir = dir.path();
    let addresses = free_addresses(4).unwrap();
    let (raft, resp) = addresses.split_at(2);
    let host = |id: usize, ranges: &str| {
        let config = CONFIG.replace("host_id = 1", &format!("host_id = {id}")).replace("'data'", &format!("'{id}'"));
        let peers = format!("listen_address = '{}'\n[host.peers]\n{} = '{}'\n", raft[id - 1], 3 - id, raft[2 - id]);
        let file = format!("{config}{peers}[admin]\nenabled = true\n[ranges]\n{ranges}");
        std::fs::write(dir.join(format!("{id}.toml")), file).unwrap();
        server(dir, resp[id - 1], &format!("--config {id}.toml{}", if id == 1 { " --create 1,2" } else { "" }))
    };
    let _hosts = [host(1, "plain_key_spaces = ['redis']"), host(2, "")];
    wait_for("the founding", || crate::longboat(dir, "cluster init --new --data-dir 1").status.success());
    // The key space has a replica on each host, so it works only once host 2 has the plain kind.
    expect(&mut reach(resp[0], &Reply::Bulk(None)), "SET a 1 => OK");
    assert_has(&shown(ask(&mut reach(resp[1], &bulk("1")), "WATCH a")), COPY_COMMAND);
}
