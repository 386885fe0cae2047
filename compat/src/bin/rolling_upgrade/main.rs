//! `rolling_upgrade OLD NEW [LEVEL]` upgrades three `sharded_kv` processes from one binary to the other under load.
//! `LEVEL` is the old binary's feature level, by default 0.
//!
//! Each step kills a host, keeps it down until it needs snapshots, restarts it with the other binary and makes it the
//! leader of every group. So votes, appends, forwarded requests and snapshots cross versions in both directions. After
//! each step, every acknowledged write is read through every host. From level 1 on, the old cluster is finalized
//! and has a cursor, and the restarted host splits a group in each step. From level 2 on, it has a catalog. In the end the
//! upgrade is finalized, and the catalog must have every group. Each binary needs its `longboat` beside it.
//!
//! `rolling_upgrade --rollback OLD NEW LEVEL` instead restores a backup in mid-upgrade. It needs level 2.
//! `rolling_upgrade --ranges OLD NEW LEVEL` upgrades three `range_redis` processes. It needs level 3.
#![forbid(unsafe_code)]

mod cluster;
mod finalization;
mod ranges;
mod rollback;

use longboat::FEATURE_LEVEL;
use longboat_examples::client::{Client, Reply};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::SetOnDrop;
use testkit::process::{DEADLINE, Result, Servers, free_addresses, retry};

const HOSTS: usize = 3;
const GROUPS: usize = 4;
const CLIENTS_PER_HOST: usize = 4;
/// Writes per host and phase: many times the snapshot interval of all groups.
const WRITES: usize = 1_000;
/// The feature level of the catalog.
const CATALOG_LEVEL: u32 = 2;
const FINALIZE: [&str; 2] = ["LONGBOAT", "FINALIZE"];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    let check = |old, new, level| run(old, new, level).and_then(|()| finalization::run(old, new, level));
    let outcome = match &args[1..] {
        [mode, old, new, level] if mode == "--rollback" => {
            level.parse().map_err(Into::into).and_then(|level| rollback::run(old, new, level))
        }
        [mode, old, new, level] if mode == "--ranges" => {
            level.parse().map_err(Into::into).and_then(|level| ranges::run(old, new, level))
        }
        [old, new] => check(old, new, 0),
        [old, new, level] => level.parse().map_err(Into::into).and_then(|level| check(old, new, level)),
        _ => Err("usage: rolling_upgrade [--rollback|--ranges] OLD_SERVER NEW_SERVER [OLD_FEATURE_LEVEL]".into()),
    };
    outcome.inspect_err(|error| eprintln!("rolling_upgrade: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run(old: &str, new: &str, old_level: u32) -> Result {
    let read = |path| std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"));
    if read(old)? == read(new)? {
        return Err(format!("{old} and {new} are the same binary").into());
    }
    let dir = tempfile::tempdir()?;
    let addresses = free_addresses(2 * HOSTS)?;
    let (raft, resp) = addresses.split_at(HOSTS);
    let command = |host: usize, binary: &str| server(binary, dir.path(), host, raft, resp[host]);
    let load = Load::default();
    let expect_levels = |level| (0..HOSTS).try_for_each(|host| expect_level(dir.path(), host, level));
    let verify_all = || -> Result<usize> {
        let writes = load.verify(resp)?;
        resp.iter().copied().try_for_each(expect_no_refused_frames).map(|()| writes)
    };
    let roll = || -> Result {
        let mut processes = Servers::default();
        (0..HOSTS).try_for_each(|host| processes.start(host, &mut command(host, old), None))?;
        load.wait_for_writes(None)?;
        expect_levels(old_level)?;
        if old_level >= 1 {
            retry("a cursor", || ask(resp[0], &["LONGBOAT", "CURSOR", "CREATE", "1", "feed"]))?;
        }
        let has_catalog = old_level >= CATALOG_LEVEL;
        if has_catalog {
            retry("the catalog", || longboat(old, dir.path(), "cluster init"))?;
        }
        for (step, (host, binary)) in [(0, new), (1, new), (0, old), (2, new), (0, new)].into_iter().enumerate() {
            processes.kill([host]);
            load.wait_for_writes(Some(host))?;
            processes.start(host, &mut command(host, binary), None)?;
            let id = (host + 1).to_string();
            retry(&format!("host {id} to install a snapshot"), || match counter(resp[host], "snapshots_installed")? {
                0 => Err("none installed".into()),
                _ => Ok(()),
            })?;
            for group in 1..=GROUPS {
                let transfer = ["LONGBOAT", "TRANSFER", &group.to_string(), &id];
                retry(&format!("host {id} to lead group {group}"), || ask(resp[host], &transfer))?;
            }
            if old_level >= 1 {
                let slot = (3_500 - 500 * step).to_string();
                retry("a split", || ask(resp[host], &["LONGBOAT", "SPLIT", &slot]))?;
            }
            let (writes, version) = (verify_all()?, if binary == old { "old" } else { "new" });
            expect_levels(old_level)?;
            println!("host {id} runs the {version} binary: all {writes} acknowledged writes are on every host");
        }
        match longboat(new, dir.path(), "cluster init") {
            Ok(_) if has_catalog => {}
            Err(error) if !has_catalog && error.to_string().contains("not finalized") => {}
            other => return Err(format!("`cluster init` before finalization: {other:?}").into()),
        }
        expect_levels(old_level)?;
        retry("finalization", || ask(resp[0], &FINALIZE))?;
        expect_levels(FEATURE_LEVEL)?;
        println!("the upgrade is finalized: all {} acknowledged writes are on every host", verify_all()?);
        let groups = initialize(new, dir.path(), resp[1], has_catalog)?;
        println!("the catalog has {groups} groups: all {} acknowledged writes are on every host", verify_all()?);
        Ok(())
    };
    load.run_during(resp, roll)
}

/// Creates the catalog if there is none, checks that it has every group, and uses it. Returns the number of groups.
fn initialize(new: &str, dir: &Path, resp: SocketAddr, has_catalog: bool) -> Result<usize> {
    let Reply::Array(ranges) = retry("the slots", || ask(resp, &["LONGBOAT", "SLOTS"]))? else {
        return Err("SLOTS is not an array".into());
    };
    // The first split has created the slot map's group.
    let groups = ranges.len() + usize::from(ranges.len() > GROUPS);
    for created in [!has_catalog, false] {
        let report = longboat(new, dir, "cluster init --json")?;
        let has = |field: String| [',', '}'].iter().any(|end| report.contains(&format!("{field}{end}")));
        if !has(format!("\"created\":{created}")) || !has(format!("\"groups\":{groups}")) {
            return Err(format!("expected a catalog with {groups} groups: {report}").into());
        }
    }
    for (command, slot) in [("SPLIT", "10000"), ("MERGE", "12288")] {
        retry(command, || ask(resp, &["LONGBOAT", command, slot]))?;
    }
    retry("a healthy cluster", || longboat(new, dir, "cluster health"))?;
    retry("a complete backup", || longboat(new, dir, "cluster backup --to backup"))?;
    Ok(groups)
}

/// Runs the `longboat` that is beside `server` at host 1, and returns its output.
fn longboat(server: &str, dir: &Path, arguments: &str) -> Result<String> {
    longboat_at(server, dir, 0, arguments)
}

fn longboat_at(server: &str, dir: &Path, host: usize, arguments: &str) -> Result<String> {
    let mut command = Command::new(std::path::absolute(server)?.with_file_name("longboat"));
    let output =
        command.args(arguments.split(' ')).args(["--data-dir", &(host + 1).to_string()]).current_dir(dir).output()?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(said) } else { Err(format!("`longboat {arguments}` failed: {said}").into()) }
}

/// The command that runs a host with the peers in `raft`.
fn server(binary: &str, dir: &Path, host: usize, raft: &[SocketAddr], resp: SocketAddr) -> Command {
    let peers: Vec<_> = raft.iter().zip(1..).map(|(address, id)| format!("{id}={address}")).collect();
    let (id, mut command) = ((host + 1).to_string(), Command::new(binary));
    command.args(["--host-id", &id, "--peers", &peers.join(","), "--resp", &resp.to_string()]);
    command.args(["--groups", &GROUPS.to_string(), "--snapshot-entries", "100", "--compaction-overhead", "20"]);
    command.arg("--data").arg(dir.join(id));
    command
}

/// Clients that write unique keys, each with itself as the value.
#[derive(Default)]
struct Load {
    /// Keys, by the host that acknowledged them.
    acknowledged: Mutex<[Vec<String>; HOSTS]>,
    stop: AtomicBool,
    /// The time between the writes of a client.
    pause: Duration,
}

impl Load {
    /// Runs clients at each host's address until `work` returns.
    fn run_during(&self, resp: &[SocketAddr], work: impl FnOnce() -> Result) -> Result {
        std::thread::scope(|scope| {
            for client in 0..HOSTS * CLIENTS_PER_HOST {
                scope.spawn(move || self.run_client(client, resp[client % HOSTS]));
            }
            let _stop = SetOnDrop(&self.stop);
            work()
        })
    }

    /// Waits for more writes, and reads every acknowledged one through every host. Returns their number.
    fn verify(&self, resp: &[SocketAddr]) -> Result<usize> {
        self.wait_for_writes(None)?;
        let keys = self.acknowledged.lock().expect("not poisoned").concat();
        resp.iter().try_for_each(|&address| expect_keys(address, &keys)).map(|()| keys.len())
    }

    fn run_client(&self, client: usize, address: SocketAddr) {
        let mut connection = None;
        for n in (0u64..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let key = format!("{client}:{n}");
            connection = connection.or_else(|| Client::connect(address, DEADLINE).ok());
            let reply = connection.as_mut().map(|c: &mut Client| c.ask(&[b"SET", key.as_bytes(), key.as_bytes()]));
            if matches!(reply, Some(Ok(Reply::Simple(ok))) if ok == "OK") {
                self.acknowledged.lock().expect("not poisoned")[client % HOSTS].push(key);
                std::thread::sleep(self.pause);
            } else {
                connection = None;
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }

    /// Waits until every host except `down` has acknowledged [`WRITES`] more writes.
    fn wait_for_writes(&self, down: Option<usize>) -> Result {
        let counts = || self.acknowledged.lock().expect("not poisoned").each_ref().map(Vec::len);
        let before = counts();
        (0..HOSTS).filter(|&host| Some(host) != down).try_for_each(|host| {
            retry(&format!("host {} to serve writes", host + 1), || match counts()[host] - before[host] {
                WRITES.. => Ok(()),
                count => Err(format!("{count} of {WRITES} acknowledged").into()),
            })
        })
    }
}

fn expect_keys(address: SocketAddr, keys: &[String]) -> Result {
    for keys in keys.chunks(500) {
        let command: Vec<_> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let values = retry(&format!("a read at {address}"), || match ask(address, &command)? {
            Reply::Array(values) if values.len() == keys.len() => Ok(values),
            other => Err(format!("unexpected reply {other:?}").into()),
        })?;
        for (key, value) in keys.iter().zip(values) {
            if value != Reply::Bulk(Some(key.clone().into_bytes())) {
                return Err(format!("acknowledged write {key} is lost: {address} returned {value:?}").into());
            }
        }
    }
    Ok(())
}

fn expect_no_refused_frames(address: SocketAddr) -> Result {
    match counter(address, "frames_refused")? {
        0 => Ok(()),
        count => Err(format!("{address} refused {count} frames from its peers").into()),
    }
}

/// Waits until a host's store has finalized exactly `level`, which adds to store version 3.
fn expect_level(dir: &Path, host: usize, level: u32) -> Result {
    let store = dir.join((host + 1).to_string()).join("store");
    retry(&format!("host {} to be at level {level}", host + 1), || match u32::from(std::fs::read(&store)?[8]) {
        version if version == 3 + level => Ok(()),
        version => Err(format!("its store has version {version}").into()),
    })
}

fn counter(address: SocketAddr, name: &str) -> Result<u64> {
    let Reply::Bulk(Some(text)) = ask(address, &["INFO", "longboat"])? else { return Err("INFO is not text".into()) };
    let text = String::from_utf8(text)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(value.ok_or_else(|| format!("INFO has no field {name}"))?.parse()?)
}

fn ask(address: SocketAddr, command: &[&str]) -> Result<Reply> {
    let args: Vec<_> = command.iter().map(|word| word.as_bytes()).collect();
    match Client::connect(address, DEADLINE)?.ask(&args)? {
        Reply::Error(error) => Err(error.into()),
        reply => Ok(reply),
    }
}
