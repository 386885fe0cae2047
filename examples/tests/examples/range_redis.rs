//! The `range_redis` server, as a Redis client sees it.

use longboat_drivers::client::{Client, Reply};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use testkit::process::{Process, check_log, free_addresses};
use testkit::{TIMEOUT, temp_dir, until, wait_for};

pub const CONFIG: &str =
    "[host]\nhost_id = 1\ndata_dir = 'data'\njournal_segment_bytes = '16MiB'\npayload_bytes_max = '1MiB'\n";

pub fn ask(client: &mut Client, command: &str) -> Reply {
    client.ask(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
}

pub fn bulk(text: &str) -> Reply {
    Reply::Bulk(Some(text.into()))
}

/// Starts a server in `dir`, and waits for its store.
pub fn start(dir: &Path, address: SocketAddr, flags: &str) -> (Process, Client) {
    std::fs::write(dir.join("host.toml"), format!("{CONFIG}[admin]\nenabled = true\n")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    let arguments = format!("--config host.toml --listen {address} --create 1 --timeout-ms 3600000 {flags}");
    let process = Process::server(command.args(arguments.split_whitespace()).current_dir(dir), Some(&dir.join("log")));
    let mut client = until("the server", || Client::connect(address, TIMEOUT).ok());
    wait_for("the store", || ask(&mut client, "GET missing") == Reply::Bulk(None));
    (process.unwrap(), client)
}

pub fn ok() -> Reply {
    Reply::Simple("OK".into())
}

#[test]
fn it_serves_redis_commands_across_ranges_and_a_restart() {
    let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
    let start = || start(dir.path(), address, "--split-bytes 2000");

    let (process, mut client) = start();
    for (command, reply) in [
        ("set boat long", Reply::Simple("OK".into())),
        ("SETNX boat short", Reply::Integer(0)),
        ("MGET boat missing", Reply::Array(vec![bulk("long"), Reply::Bulk(None)])),
        ("INCR count", Reply::Integer(1)),
        ("INCR count", Reply::Integer(2)),
        ("INCR boat", Reply::Error("ERR value is not an integer or out of range".into())),
        ("SPLIT c", Reply::Simple("OK".into())),
        ("DEL count", Reply::Integer(1)),
        ("DEL count", Reply::Integer(0)),
        ("KEYS ?o*t", Reply::Array(vec![bulk("boat")])),
        ("KEYS b?t", Reply::Array(Vec::new())),
        ("SET boat short nx", Reply::Bulk(None)),
        ("DECRBY count -9223372036854775808", Reply::Error("ERR decrement would overflow".into())),
        ("SCAN 7", Reply::Error("ERR invalid cursor".into())),
        ("ROW", Reply::Error("ERR unknown command 'ROW', or wrong number of arguments".into())),
    ] {
        assert_eq!(ask(&mut client, command), reply, "{command}");
    }
    (1..=3).for_each(|key| drop(ask(&mut client, &format!("SET k{key} {}", "v".repeat(1_500)))));
    wait_for("splits", || matches!(ask(&mut client, "RANGES"), Reply::Array(ranges) if ranges.len() >= 4));
    assert!(process.terminate().unwrap().success());

    let (_process, mut client) = start();
    assert_eq!(ask(&mut client, "GET boat"), bulk("long"));
    assert_eq!(ask(&mut client, "KEYS k*"), Reply::Array(["k1", "k2", "k3"].map(bulk).into()));
    assert_eq!(ask(&mut client, "DBSIZE"), Reply::Integer(4));
    check_log(&dir.path().join("log")).unwrap();
}

#[test]
fn a_pipeline_of_inline_commands_is_answered_in_order_until_quit() {
    let dir = temp_dir();
    let address = free_addresses(1).unwrap()[0];
    let (_process, mut client) = start(dir.path(), address, "");
    let not_an_integer = || Reply::Error("ERR value is not an integer or out of range".into());
    let script = [
        (r#"SET "a b" 'c d'"#, ok()),
        ("SET n 007", ok()),
        ("INCR n", not_an_integer()),
        ("SET n +7", ok()),
        ("INCR n", not_an_integer()),
        ("SET n -7", ok()),
        ("INCRBY n +1", not_an_integer()),
        ("DECRBY n -0", not_an_integer()),
        ("INCR n", Reply::Integer(-6)),
        ("MGET 'a b' n", Reply::Array(vec![bulk("c d"), bulk("-6")])),
        ("DEL missing n", Reply::Integer(1)),
        ("GET n", Reply::Bulk(None)),
        (
            "INFO cluster missing PERSISTENCE",
            bulk("# Persistence\r\nloading:0\r\n\r\n# Cluster\r\ncluster_enabled:0\r\n"),
        ),
        ("AUTH default unneeded", ok()),
        ("AUTH admin unneeded", Reply::Error("WRONGPASS invalid username-password pair".into())),
        ("MULTI", ok()),
        ("SET n 1", Reply::Simple("QUEUED".into())),
        ("DISCARD", ok()),
        ("QUIT", ok()),
    ];
    let lines = script.each_ref().map(|(command, _)| *command).join("\r\n");
    client.send(format!("{lines}\r\nSET n 2\r\nSET m 2\r\n").as_bytes()).unwrap();
    for (command, reply) in script {
        assert_eq!(client.reply().unwrap(), reply, "{command}");
    }
    let end = client.reply().unwrap_err().kind();
    assert!(matches!(end, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{end}");
    assert_eq!(ask(&mut Client::connect(address, TIMEOUT).unwrap(), "EXISTS n m"), Reply::Integer(0));
}

/// Starts a server whose range of the keys before `m` does not answer.
fn start_with_a_stopped_range(dir: &Path, address: SocketAddr) -> (Process, Client) {
    let (process, mut client) = start(dir, address, "--merge-delay-ms 86400000");
    assert_eq!(ask(&mut client, "SPLIT m"), ok());
    let Reply::Array(ranges) = ask(&mut client, "RANGES") else { panic!("no ranges") };
    let Reply::Simple(first) = &ranges[0] else { panic!("{ranges:?}") };
    let group: u64 = first.split(' ').next().unwrap().parse().unwrap();
    let stop =
        serde_json::json!({ "command": "stop_replica", "group": group, "timeout_ms": TIMEOUT.as_secs() * 1_000 });
    longboat::AdminClient::new(dir.join("data")).request(&stop, TIMEOUT, drop).unwrap();
    (process, client)
}

#[test]
fn a_command_does_not_wait_for_an_earlier_command_on_another_key() {
    let dir = temp_dir();
    let address = free_addresses(1).unwrap()[0];
    let (_process, mut client) = start_with_a_stopped_range(dir.path(), address);

    client.send(b"SET a stuck\r\nSET z done\r\n").unwrap();
    let mut observer = Client::connect(address, TIMEOUT).unwrap();
    wait_for("the second write", || ask(&mut observer, "GET z") == bulk("done"));
}

#[test]
fn reads_that_wait_for_a_range_do_not_block_other_connections() {
    let mget = |key: &str| format!("MGET{}", format!(" {key}").repeat(32));
    // Each kind could need more than all memory.
    for (count, read) in [(9, &*mget("a")), (400, "GET a"), (80, "KEYS a*")] {
        let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
        let (_process, mut client) = start_with_a_stopped_range(dir.path(), address);
        let mut readers = Vec::from_iter((0..count).map(|_| Client::connect(address, TIMEOUT).unwrap()));
        for reader in &mut readers {
            // The reply shows that the server has the read too.
            reader.send(format!("SELECT 0\r\n{read}\r\n").as_bytes()).unwrap();
            assert_eq!(reader.reply().unwrap(), ok());
        }
        assert_eq!(ask(&mut client, "PING"), Reply::Simple("PONG".into()));
        assert_eq!(ask(&mut client, "INCR z"), Reply::Integer(1));
        assert_eq!(ask(&mut client, "GET z"), bulk("1"));
        assert_eq!(ask(&mut client, &mget("z")), Reply::Array(vec![bulk("1"); 32]));
        assert_eq!(ask(&mut client, "KEYS z*"), Reply::Array(vec![bulk("z")]));
    }
}

#[test]
fn the_default_timeout_ends_before_clients_send_a_command_again() {
    let help = Command::new(env!("CARGO_BIN_EXE_range_redis")).arg("-h").output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    let (_, flag) = help.split_once("--timeout-ms").unwrap();
    assert!(flag.split_once("[default: ").unwrap().1.starts_with("4000]"), "{help}");
}

#[test]
fn a_read_that_times_out_gets_one_error_that_asks_for_a_retry() {
    let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
    std::fs::write(dir.path().join("host.toml"), CONFIG).unwrap();
    // The store is never created.
    let arguments = format!("--config host.toml --listen {address} --timeout-ms 10");
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    command.args(arguments.split(' ')).current_dir(&dir);
    let _process = Process::server(&mut command, Some(&dir.path().join("log"))).unwrap();
    let mut client = until("the server", || Client::connect(address, TIMEOUT).ok());
    let reply = ask(&mut client, "MGET a b");
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with("TRYAGAIN timed out")), "{reply:?}");
    assert_eq!(ask(&mut client, "PING"), Reply::Simple("PONG".into()));
    let reply = ask(&mut client, "INCR a");
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with("TRYAGAIN")), "{reply:?}");
}

#[test]
fn the_host_logs_who_changes_what_at_its_endpoint() {
    let (dir, addresses) = (temp_dir(), free_addresses(2).unwrap());
    let tables = format!("[admin]\nenabled = true\n[endpoint]\ninsecure = true\nlisten_address = '{}'", addresses[1]);
    std::fs::write(dir.path().join("host.toml"), format!("{CONFIG}{tables}")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    command.args(["--config", "host.toml", "--listen", &addresses[0].to_string()]).env("RUST_LOG", "info");
    let process = Process::server(command.current_dir(&dir), Some(&dir.path().join("log"))).unwrap();
    let admin = longboat::AdminClient::at_endpoint(addresses[1].to_string(), None).unwrap();
    until("the host", || admin.request(&serde_json::json!({ "command": "status" }), TIMEOUT, drop).ok());
    admin.request(&serde_json::json!({ "command": "undrain" }), TIMEOUT, drop).unwrap();
    assert!(process.terminate().unwrap().success());

    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("admin request")).collect();
    let is_complete = |line: &&str| line.contains("a caller without a certificate at 127.") && line.contains("undrain");
    assert!(lines.len() == 2 && lines.iter().all(is_complete), "{log}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_front_end_serves_and_clients_take_at_most_a_quarter_of_the_hosts_files() {
    use longboat::{ConnectError, ConnectOptions, Connection};
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

    let (dir, addresses) = (temp_dir(), free_addresses(3).unwrap());
    let [resp, endpoint, front] = addresses[..] else { panic!("there are three") };
    let tables = format!("[admin]\nenabled = true\n[endpoint]\nlisten_address = '{endpoint}'\ninsecure = true\n");
    std::fs::write(dir.path().join("host.toml"), format!("{CONFIG}{tables}")).unwrap();
    let start = |flags: String| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
        command.args(flags.split(' ')).args(["--timeout-ms", "3600000"]).current_dir(&dir);
        Process::server(&mut command, Some(&dir.path().join("log"))).unwrap()
    };
    // The front end starts first, and creates the store.
    let front_end = start(format!("--endpoints {endpoint} --listen {front} --create 1"));
    let host = start(format!("--config host.toml --listen {resp}"));
    let found = || crate::longboat(dir.path(), "cluster init --new --data-dir data").status.success();
    wait_for("the founding", found);
    let mut client = until("the front end", || Client::connect(front, TIMEOUT).ok());
    assert_eq!(ask(&mut client, "SET boat long"), ok());

    let limit = Rlimit { current: Some(256), maximum: getrlimit(Resource::Nofile).maximum };
    prlimit(Some(host.pid()), Resource::Nofile, limit).unwrap();
    let open = || Connection::open(ConnectOptions::new([endpoint]).timeout(TIMEOUT));
    let mut connections = Vec::new();
    let error = until("a refusal", || open().map(|connection| connections.push(connection)).err());
    assert!(matches!(&error, ConnectError::Refused(reason) if reason.contains("limit on open files")), "{error}");
    assert!(connections.len() <= 64);
    assert_eq!(ask(&mut client, "SPLIT c"), ok());
    assert_eq!(ask(&mut client, "GET boat"), bulk("long"));
    assert!(front_end.terminate().unwrap().success());
    check_log(&dir.path().join("log")).unwrap();
}

fn is_error(reply: &Reply, code: &str) -> bool {
    matches!(reply, Reply::Error(error) if error.starts_with(code))
}

#[test]
fn it_refuses_to_listen_beyond_loopback_without_a_usable_password() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("empty"), "\n").unwrap();
    std::fs::write(dir.path().join("long"), "x".repeat(1025)).unwrap();
    for (flags, expected) in [
        ("", "add --password-file, or --insecure"),
        ("--password-file absent", "password in absent"),
        ("--password-file empty", "one line"),
        ("--password-file long", "larger than 1024 bytes"),
        // With this flag the program fails later, but still before it listens.
        ("--insecure", "absent.toml"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
        command.args("--config absent.toml --listen 0.0.0.0:0".split(' ')).args(flags.split_whitespace());
        let output = command.current_dir(&dir).output().unwrap();
        assert!(!output.status.success());
        testkit::assert_has(&String::from_utf8_lossy(&output.stderr), expected);
    }
}

#[test]
fn no_command_runs_before_the_password() {
    let dir = temp_dir();
    let address = free_addresses(1).unwrap()[0];
    std::fs::write(dir.path().join("host.toml"), CONFIG).unwrap();
    std::fs::write(dir.path().join("password"), "\u{feff}oars\r\n").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_range_redis"));
    command.args(format!("--config host.toml --listen {address} --create 1 --password-file password").split(' '));
    let _process = Process::server(command.current_dir(&dir), Some(&dir.path().join("log"))).unwrap();
    let connect = || until("the server", || Client::connect(address, TIMEOUT).ok());
    let mut owner = connect();
    assert!(matches!(ask(&mut owner, "HELLO 2 auth default oars SETNAME owner"), Reply::Array(_)));
    wait_for("the store", || ask(&mut owner, "SET boat long") == ok());

    let mut client = connect();
    let attempts = [
        ("SET boat short", "NOAUTH"),
        ("GET boat", "NOAUTH"),
        ("HELLO 3", "NOAUTH"),
        ("INFO", "NOAUTH"),
        ("MULTI", "NOAUTH"),
        ("AUTH oar", "WRONGPASS"),
        ("AUTH admin oars", "WRONGPASS"),
        ("HELLO 3 AUTH default oarsman", "WRONGPASS"),
        ("DEL boat", "NOAUTH"),
        ("SPLIT b", "NOAUTH"),
    ];
    let pipeline = String::from_iter(attempts.map(|(command, _)| format!("{command}\r\n")));
    client.send(format!("{pipeline}AUTH oars\r\nGET boat\r\nGET boat\r\n").as_bytes()).unwrap();
    for (command, code) in attempts {
        let reply = client.reply().unwrap();
        assert!(is_error(&reply, code), "{command}: {reply:?}");
    }
    assert_eq!([(); 3].map(|()| client.reply().unwrap()), [ok(), bulk("long"), bulk("long")]);
}

/// The most memory that the process has had, in MiB.
#[cfg(target_os = "linux")]
fn peak_mib(process: &Process) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid().as_raw_nonzero())).unwrap();
    status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse::<usize>().unwrap() >> 10
}

#[cfg(target_os = "linux")]
#[test]
fn slow_clients_with_pipelines_of_large_reads_take_little_memory() {
    let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
    let (process, mut client) = start(dir.path(), address, "");
    let value = "v".repeat(1_000_000);
    (0..8).for_each(|key| assert_eq!(ask(&mut client, &format!("SET {key} {value}")), ok()));
    let (before, pipeline) = (peak_mib(&process), String::from_iter((0..64).map(|n| format!("GET {}\r\n", n % 8))));
    let mut clients = Vec::from_iter((0..32).map(|_| Client::connect(address, TIMEOUT).unwrap()));
    for client in &mut clients {
        // The server now expects small values.
        assert_eq!(ask(client, "GET missing"), Reply::Bulk(None));
        client.send(pipeline.as_bytes()).unwrap();
    }
    for turn in (0..32).cycle().take(8 * 32).chain([0; 56]) {
        assert!(clients[turn].reply().unwrap() == bulk(&value));
    }
    let growth = peak_mib(&process) - before;
    assert!(growth < 384, "{growth} MiB");
}

#[cfg(target_os = "linux")]
#[test]
fn unfinished_commands_share_the_memory_and_lose_it_to_other_clients() {
    let (dir, address) = (temp_dir(), free_addresses(1).unwrap()[0]);
    let (process, mut client) = start(dir.path(), address, "");
    let (before, mut command) = (peak_mib(&process), Vec::new());
    Client::write_command(&mut command, &[&vec![b'x'; 1 << 20][..]; 7]);
    let (unfinished, end) = command.split_at(command.len() - 1);
    // Together they have 672 MiB, so they are sent only if some of their connections are closed.
    let mut clients = Vec::from_iter((0..96).map(|_| Client::connect(address, TIMEOUT).unwrap()));
    clients.iter_mut().for_each(|client| drop(client.send(unfinished)));
    assert_eq!(ask(&mut client, "SET boat long"), ok());
    let mut finish = |client: &mut Client| client.send(end).and_then(|()| client.reply()).is_ok();
    let answered = clients.iter_mut().map(&mut finish).filter(|is_answered| *is_answered).count();
    let growth = peak_mib(&process) - before;
    assert!(answered < 96 && growth < 512, "{answered} were answered, with {growth} MiB");
}
