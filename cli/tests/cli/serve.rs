//! `longboat serve` and `longboat kv`, as processes.

use crate::{expect, json_of, said};
use serde_json::json;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::UNIX_EPOCH;
use tempfile::TempDir;
use testkit::process::{Process, free_addresses, tied};
use testkit::{assert_has, temp_dir, until, wait_for};

const LONGBOAT: &str = env!("CARGO_BIN_EXE_longboat");

fn command(dir: &Path, words: &str) -> Command {
    let mut command = tied(LONGBOAT);
    command.args(words.split(' ')).current_dir(dir).stdin(Stdio::null());
    command
}

fn run(dir: &Path, words: &str) -> Output {
    command(dir, words).output().unwrap()
}

/// A host of `serve --dev`, which is ready.
struct Dev {
    process: Process,
    endpoint: String,
}

impl Dev {
    fn start(dir: &TempDir) -> Self {
        Self::start_with(command(dir.path(), "serve --dev --listen 127.0.0.1:0").stderr(Stdio::null()))
    }

    fn start_plain(dir: &TempDir) -> Self {
        let words = "serve --dev --listen 127.0.0.1:0 --plain-space default";
        Self::start_with(command(dir.path(), words).stderr(Stdio::null()))
    }

    fn start_with(command: &mut Command) -> Self {
        let mut process = Process::spawn(command.stdout(Stdio::piped()));
        let endpoint =
            process.take_lines().find_map(|line| Some(line.strip_prefix("  export LONGBOAT_ENDPOINT=")?.to_owned()));
        Self { process, endpoint: endpoint.expect("the host prints its endpoint") }
    }

    fn command(&self, words: &str) -> Command {
        let mut command = command(Path::new("/"), &format!("kv {words} --timeout 100s"));
        command.env("LONGBOAT_ENDPOINT", &self.endpoint);
        command
    }

    /// Returns the standard output of a `kv` command that succeeds.
    #[track_caller]
    fn kv(&self, words: &str) -> String {
        let output = self.command(words).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn a_development_host_serves_at_once_stops_cleanly_and_keeps_its_keys() {
    let dir = temp_dir();
    let dev = Dev::start(&dir);
    assert_eq!(dev.kv("put boat long"), "stored\n");
    assert_eq!(dev.kv("put debt -5 --json"), "{\"key\":\"debt\"}\n");
    expect(&run(dir.path(), "serve --dev --listen 127.0.0.1:0"), false, "longboat-data");
    assert!(dev.process.terminate().unwrap().success());

    let dev = Dev::start(&dir);
    assert!(!said(&run(dir.path(), "cluster health --data-dir longboat-data")).contains("no_leader"));
    assert_eq!(dev.kv("get boat"), "long");
    assert_eq!(dev.kv("delete boat"), "deleted\n");
    assert_eq!(dev.kv("delete boat --json"), "{\"existed\":false,\"key\":\"boat\"}\n");
    let absent = dev.command("get boat --json").output().unwrap();
    assert_eq!((absent.status.code(), json_of(&absent)), (Some(3), json!({ "key": "boat", "value": null })));
    assert_eq!(dev.kv("scan"), "debt\t-5\n");

    // A failure never says that the key does not exist.
    let Dev { process, endpoint } = dev;
    process.kill().unwrap();
    let unreachable = run(dir.path(), &format!("kv get boat --json --timeout 100ms --endpoint {endpoint}"));
    assert_eq!((unreachable.status.code(), unreachable.stdout.len()), (Some(1), 0));
    expect(
        &run(dir.path(), &format!("kv put a b --timeout 100ms --endpoint {endpoint}")),
        false,
        "nothing was changed",
    );
    expect(&run(dir.path(), "serve --dev --listen 127.0.0.1:0 --space other"), false, "has the key space \"default\"");
}

#[test]
fn keys_have_versions_and_expire() {
    let dir = temp_dir();
    let dev = Dev::start(&dir);
    let try_kv = |words: &str| dev.command(words).output().unwrap();
    expect(&try_kv("put boat long --if-version 7"), false, "the key does not exist; nothing was changed");
    dev.kv("put boat long --if-version 0");
    let first = json_of(&try_kv("get boat --json"));
    let version = first["version"].as_str().unwrap();
    assert_eq!((&first["created"], &first["expires_at_ms"]), (&json!(version), &json!(null)));
    expect(&try_kv("put boat short --if-version 0"), false, &format!("the key has the version {version}, not 0"));

    let now_ms = || UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let before_ms = now_ms();
    dev.kv(&format!("put boat longer --ttl 1h --if-version {version}"));
    let second = json_of(&try_kv("scan --json"));
    assert_eq!((&second["value"], &second["created"]), (&json!("longer"), &json!(version)));
    assert!((before_ms..=now_ms()).contains(&(second["expires_at_ms"].as_u64().unwrap() - 3_600_000)), "{second}");
    expect(&try_kv(&format!("delete boat --if-version {version}")), false, "the key has the version");
    assert_eq!(dev.kv(&format!("delete boat --if-version {}", second["version"].as_str().unwrap())), "deleted\n");

    dev.kv("put boat brief --ttl 1ms");
    wait_for("the expiry", || try_kv("get boat").status.code() == Some(3));
}

#[test]
fn a_plain_key_space_has_no_versions_and_never_changes_its_kind() {
    let dir = temp_dir();
    let dev = Dev::start_plain(&dir);
    dev.kv("put boat long");
    for words in ["put boat short --ttl 1h", "put boat short --if-version 0", "delete boat --if-version 1"] {
        expect(&dev.command(words).output().unwrap(), false, "needs transactions");
    }
    assert_eq!(dev.kv("get boat --json"), "{\"key\":\"boat\",\"value\":\"long\"}\n");
    assert_eq!(dev.kv("delete boat") + &dev.kv("delete boat"), "deleted\nthe key did not exist\n");
    assert_eq!(dev.command("get boat").output().unwrap().status.code(), Some(3));
    drop(dev);
    expect(&run(dir.path(), "serve --dev --listen 127.0.0.1:0"), false, "--plain-space");
}

#[test]
fn any_bytes_are_stored_and_printed_without_ambiguity() {
    let dir = temp_dir();
    assert_any_bytes(&dir, &Dev::start(&dir), longboat_txn::limits::VALUE_BYTES_MAX);
}

#[test]
fn any_bytes_are_stored_in_a_plain_key_space() {
    let dir = temp_dir();
    assert_any_bytes(&dir, &Dev::start_plain(&dir), longboat_ranges::VALUE_BYTES_MAX - 64);
}

fn assert_any_bytes(dir: &TempDir, dev: &Dev, value_bytes_max: usize) {
    let file = dir.path().join("value");
    let put_file = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        dev.command("put file").stdin(File::open(&file).unwrap()).output().unwrap()
    };
    let largest = Vec::from_iter((0..value_bytes_max).map(|at| (at % 251) as u8));
    expect(&put_file(&largest), true, "stored");
    expect(&put_file(&[&largest[..], &[0; 65]].concat()), false, " of a value");
    expect(&put_file(b""), false, "standard input is empty");
    assert!(dev.command("get file").output().unwrap().stdout == largest);

    let row = [&b"k\xff\t"[..], "é\\xff\n\x1b ".as_bytes()].map(OsStr::from_bytes);
    expect(&dev.command("put").args(row).output().unwrap(), true, "stored");
    assert_eq!(dev.kv("scan --prefix k"), "k\\xff\\t\té\\\\xff\\n\\u{1b} \n");
    let line: serde_json::Value = serde_json::from_str(&dev.kv("scan --prefix k --json")).unwrap();
    assert_eq!([&line["key"], &line["key_hex"]], [&json!(null), &json!("6bff09")]);
    assert_eq!(line["value"], "é\\xff\n\x1b ");
    dev.kv("put --hex 00 ff00");
    assert_eq!(dev.kv("get --hex 00"), "ff00\n");
    expect(&dev.command("get --hex 0").output().unwrap(), false, "hexadecimal");

    for key in ["a1", "a2", "a3", "b1"] {
        dev.kv(&format!("put {key} v"));
    }
    assert_eq!(dev.kv("scan --from a2 --to b1"), "a2\tv\na3\tv\n");
    assert_eq!(dev.kv("scan --prefix a --reverse --limit 2"), "a3\tv\na2\tv\n");
    assert_eq!(dev.kv("scan --from b --to a") + &dev.kv("scan --limit 0"), "");
}

#[test]
fn a_host_whose_disk_fails_exits_with_the_reason() {
    let dir = temp_dir();
    // With this signal ignored, a write beyond the limit on file sizes fails like a write to a broken disk.
    let mut shell = tied("sh");
    shell.args(["-c", "trap '' XFSZ; exec \"$0\" serve --dev --listen 127.0.0.1:0", LONGBOAT]).current_dir(&dir);
    let mut dev = Dev::start_with(shell.env("RUST_LOG", "off").stderr(Stdio::piped()));
    let pid = dev.process.0.id().to_string();
    assert!(Command::new("prlimit").args(["--fsize=1", "--pid", &pid]).status().unwrap().success());
    let _put = Process::spawn(dev.command("put boat long").stderr(Stdio::null()));
    assert_eq!(until("the exit", || dev.process.exit_status().unwrap()).code(), Some(1));
    assert_has(&std::io::read_to_string(dev.process.0.stderr.take().unwrap()).unwrap(), "has stopped serving");
}

#[test]
fn a_host_that_would_be_useless_or_exposed_is_refused() {
    let dir = temp_dir();
    for (tables, remedy) in [
        ("[admin]\nenabled = true", "key_spaces = "),
        ("[ranges]\nplain_key_spaces = ['a']", "[admin]"),
        ("[admin]\nenabled = true\n[ranges]\nkey_spaces = ['a b']", "\"a b\""),
        ("[admin]\nenabled = true\n[ranges]\nkey_spaces = ['a']\nplain_key_spaces = ['a']", "\"a\" twice"),
    ] {
        fs::write(dir.path().join("host.toml"), format!("[host]\nhost_id = 1\ndata_dir = 'data'\n{tables}")).unwrap();
        expect(&run(dir.path(), "serve --config host.toml"), false, remedy);
    }
    expect(&run(dir.path(), "config check host.toml"), false, "\"a\" twice");
    expect(&run(dir.path(), "serve --dev --listen 127.0.0.1:0 --space a --plain-space a"), false, "only once");
    expect(&run(dir.path(), "serve --dev --listen 0.0.0.0:0"), false, "must be on loopback");
    assert_eq!(run(dir.path(), "serve --config host.toml --data-dir data").status.code(), Some(2));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "no data directory is made");
}

#[test]
fn key_spaces_wait_for_three_hosts_and_get_three_replicas() {
    let (dir, addresses) = (temp_dir(), free_addresses(6).unwrap());
    let (dir, (raft, endpoints)) = (dir.path(), addresses.split_at(3));
    expect(&run(dir, "cert init --dir tls --hosts 1,2,3"), true, "");
    expect(&run(dir, "cert issue --dir tls --role client --name web --deployment-id 0"), true, "");
    let start = |id: usize| {
        let (seed, raft, endpoint) = (raft[0], raft[id - 1], endpoints[id - 1]);
        let file = format!(
            "host = {{ host_id = {id}, data_dir = 'data-{id}', listen_address = '{raft}' }}
            discovery = {{ gossip = true, seeds = ['{seed}'] }}
            tls = {{ ca_file = 'tls/ca.pem', certificate_file = 'tls/host-{id}.pem', key_file = 'tls/host-{id}.key' }}
            admin.enabled = true
            endpoint.listen_address = '{endpoint}'
            ranges = {{ key_spaces = ['users'], plain_key_spaces = ['orders'] }}"
        );
        fs::write(dir.join(format!("{id}.toml")), file).unwrap();
        let log = File::create(dir.join(format!("{id}.log"))).unwrap();
        Process::spawn(command(dir, &format!("serve --config {id}.toml")).stderr(log))
    };
    let succeeds = |words: &str| run(dir, words).status.success();

    // A cluster that is founded too early must not get key spaces with a single replica.
    let first = start(1);
    wait_for("the founding", || succeeds("cluster init --new --data-dir data-1"));
    wait_for("the finding", || said(&run(dir, "cluster health --data-dir data-1")).contains("key_space_missing"));
    // A rolling restart that adds a key space is in this state too, and must not count as unhealthy.
    wait_for("health", || succeeds("cluster health --data-dir data-1"));
    let others = [2, 3].map(start);
    let tls = "--tls-ca tls/ca.pem --tls-cert tls/client-web.pem --tls-key tls/client-web.key";
    for space in ["users", "orders"] {
        wait_for(space, || succeeds(&format!("kv put boat {space} --space {space} --endpoint {} {tls}", endpoints[0])));
    }

    wait_for("three replicas of the catalog and of each key space", || {
        let listed = json_of(&run(dir, "cluster groups --json --data-dir data-1"));
        let groups = listed["groups"].as_array().unwrap();
        Vec::from_iter(groups.iter().map(|group| group["members"].as_array().unwrap().len())) == [3; 3]
    });
    wait_for("the finding to end", || !said(&run(dir, "cluster health --data-dir data-1")).contains("key_space"));
    expect(&run(dir, &format!("cluster health --endpoint {} {tls}", endpoints[0])), false, "--role admin");
    let get = format!("kv get boat --space users --timeout 100s --endpoint {}", endpoints[1]);
    assert_eq!(run(dir, &format!("{get} {tls}")).stdout, b"users");
    assert_eq!(run(dir, &get).status.code(), Some(1), "a certificate is required");
    for host in others.into_iter().chain([first]) {
        assert!(host.terminate().unwrap().success());
    }
}

/// A lone host with a configuration file, the key space `a`, the plain key space `b`, and the data directory `data`.
struct Lone {
    process: Process,
    endpoint: SocketAddr,
}

impl Lone {
    fn start(dir: &Path) -> Self {
        let endpoint = free_addresses(1).unwrap()[0];
        let file = format!(
            "host = {{ host_id = 1, data_dir = 'data' }}
            admin.enabled = true
            endpoint = {{ listen_address = '{endpoint}', insecure = true }}
            ranges = {{ key_spaces = ['a'], plain_key_spaces = ['b'] }}"
        );
        fs::write(dir.join("host.toml"), file).unwrap();
        let process = Process::spawn(command(dir, "serve --config host.toml").stderr(Stdio::null()));
        wait_for("the host", || said(&run(dir, "status --data-dir data")).starts_with("host 1"));
        Self { process, endpoint }
    }

    fn founded(dir: &Path) -> Self {
        let host = Self::start(dir);
        expect(&run(dir, "cluster init --new --data-dir data"), true, "");
        for space in ["a", "b"] {
            wait_for(space, || host.kv(&format!("put boat {space} --space {space}")).status.success());
        }
        host
    }

    fn kv(&self, words: &str) -> Output {
        run(Path::new("/"), &format!("kv {words} --timeout 100s --endpoint {}", self.endpoint))
    }
}

#[test]
fn a_lone_host_waits_for_its_backup_and_is_never_taken_for_a_development_host() {
    let dir = temp_dir();
    let (dir, host) = (dir.path(), Lone::founded(dir.path()));
    expect(&run(dir, "cluster backup --to backup --data-dir data"), true, "");
    assert!(host.process.terminate().unwrap().success());
    expect(&run(dir, "serve --dev --listen 127.0.0.1:0 --data-dir data"), false, "belongs to host 1");

    fs::remove_dir_all(dir.join("data")).unwrap();
    let host = Lone::start(dir);
    expect(&run(dir, "cluster init --new --from backup --data-dir data"), true, "");
    assert_eq!(["a", "b"].map(|space| host.kv(&format!("get boat --space {space}")).stdout), [b"a", b"b"]);
}

#[test]
fn exports_that_lack_a_key_space_found_no_cluster() {
    let dir = temp_dir();
    let (dir, host) = (dir.path(), Lone::founded(dir.path()));
    let group = range_of(dir, "a");
    expect(&run(dir, &format!("cluster backup --to backup --groups {group} --data-dir data")), true, "");
    drop(host);

    fs::remove_dir_all(dir.join("data")).unwrap();
    let host = Lone::start(dir);
    let init = "cluster init --new --from backup/groups --data-dir data";
    expect(&run(dir, init), false, "no range of the key space \"b\"");
    expect(&run(dir, &format!("{init} --allow-partial")), true, "");
    assert_eq!(host.kv("get boat --space a").stdout, b"a", "the hosts' factory of the key space manages the range");
}

fn range_of(dir: &Path, space: &str) -> serde_json::Value {
    let listed = json_of(&run(dir, "cluster ranges --json --data-dir data"));
    listed["ranges"].as_array().unwrap().iter().find(|range| range["space"] == space).unwrap()["group"].clone()
}

#[test]
fn the_keys_of_a_deleted_range_are_written_again_once_its_gap_is_filled() {
    let dir = temp_dir();
    let (dir, host) = (dir.path(), Lone::founded(dir.path()));
    let cluster = |words: &str| run(dir, &format!("cluster {words} --data-dir data"));
    expect(&cluster(&format!("delete-group {} --if-version any --yes", range_of(dir, "a"))), true, "");
    wait_for("the remedy", || said(&cluster("health")).contains("longboat cluster fill-gaps"));
    let lost = run(dir, &format!("kv get boat --space a --timeout 200ms --endpoint {}", host.endpoint));
    assert_eq!(lost.status.code(), Some(1), "a key without a range is not known to be missing");
    expect(&cluster("fill-gaps c --onto 1 --yes"), false, "no key space \"c\"");
    expect(&cluster("fill-gaps a --onto 1 --yes"), true, "every key of a has a range");
    assert_eq!(host.kv("get boat --space a").status.code(), Some(3));
    expect(&host.kv("put boat new --space a"), true, "stored");
    assert_eq!(host.kv("get boat --space b").stdout, b"b");
}

#[test]
fn a_development_host_starts_after_its_only_range_is_deleted() {
    let dir = temp_dir();
    let start = |spaces: &str| {
        let words = format!("serve --dev --listen 127.0.0.1:0 --data-dir data --space {spaces}");
        Dev::start_with(command(dir.path(), &words).stderr(Stdio::null()))
    };
    let dev = start("default,usres");
    let delete =
        format!("cluster delete-group {} --if-version any --yes --data-dir data", range_of(dir.path(), "usres"));
    expect(&run(dir.path(), &delete), true, "");
    dev.kv("put boat long");
    drop(dev);
    // The second start removes the key space.
    for spaces in ["default,usres", "default"] {
        assert_eq!(start(spaces).kv("get boat"), "long");
    }
}

#[test]
fn hosts_that_advertise_one_address_are_named() {
    let (dir, addresses) = (temp_dir(), free_addresses(2).unwrap());
    let _hosts = [1, 2].map(|id| {
        let (first, own) = (addresses[0], addresses[id - 1]);
        let file = format!(
            "host = {{ host_id = {id}, data_dir = 'data-{id}', listen_address = '{own}' }}
            discovery = {{ gossip = true, insecure = true, seeds = ['{first}'], advertised_address = '{first}' }}
            admin.enabled = true
            ranges.key_spaces = ['a']"
        );
        fs::write(dir.path().join(format!("{id}.toml")), file).unwrap();
        Process::spawn(command(dir.path(), &format!("serve --config {id}.toml")).stderr(Stdio::null()))
    });
    let listed = || said(&run(dir.path(), "cluster hosts --data-dir data-1"));
    wait_for("the warning", || listed().contains("hosts 1 and 2 have the same address"));
}
