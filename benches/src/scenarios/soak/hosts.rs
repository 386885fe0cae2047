//! The processes of the soak, and the planned operations on them.

use crate::BoxError;
use crate::harness::process::{disk_bytes, memory_of};
use longboat::{HostId, HostOptions, NodeHost, NodeHostConfig, RebalanceOptions, VerifyOptions, VerifyOutcome};
use longboat_ranges::{Kv, RangeStore, Ranges};
use longboat_txn::Transactional;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use testkit::process::{Process, free_addresses};

const SPACE: &str = "soak";
/// The ID of the host that sends the requests.
const CLIENT: u64 = 1_000_000;
/// This timeout only turns a hang into a failure.
const TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// With transactions, the journal has four segments of this size, so that it is full within the first minute.
const SMALL_SEGMENT_BYTES: u64 = 16 << 20;

/// What a host uses at one moment.
#[derive(Clone, Debug, Serialize)]
pub struct Usage {
    /// The host.
    pub id: u64,
    /// The host's resident memory.
    pub memory_mib: u64,
    /// The size of the host's data directory.
    pub disk_mib: u64,
}

pub(super) struct Hosts {
    running: Mutex<BTreeMap<u64, (Process, SocketAddr)>>,
    client: NodeHost,
    dir: PathBuf,
    memory_mib: u64,
    pub(super) has_transactions: bool,
    /// The peak memory of the host processes that have ended.
    peak_memory_kb: AtomicU64,
}

fn data_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("host-{id}"))
}

fn config(id: u64, dir: &Path, listen_address: SocketAddr) -> NodeHostConfig {
    NodeHostConfig { data_dir: data_dir(dir, id), host_id: HostId(id), listen_address, ..Default::default() }
}

fn builder(config: NodeHostConfig, seed: Option<SocketAddr>) -> longboat::NodeHostBuilder {
    let mut options = HostOptions::default();
    options.admin.enabled = true;
    (options.discovery.gossip, options.discovery.insecure) = (true, true);
    options.discovery.seeds.extend(seed.map(Into::into));
    NodeHost::builder(config).options(options)
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T, BoxError>) -> Result<T, BoxError> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(RETRY_PAUSE),
            outcome => return outcome,
        }
    }
}

/// Runs a host. It prints a line once it has caught up, and closes when its standard input ends. The line `drain`
/// has it drain first.
pub(super) fn serve(
    id: u64,
    dir: &Path,
    listen: SocketAddr,
    seed: SocketAddr,
    has_transactions: bool,
) -> Result<(), BoxError> {
    let mut config = config(id, dir, listen);
    let store = if has_transactions {
        config.journal_segment_bytes = SMALL_SEGMENT_BYTES;
        config.journal_bytes_max = 4 * SMALL_SEGMENT_BYTES;
        RangeStore::new().transactional(SPACE)
    } else {
        RangeStore::new().space::<Kv>(SPACE)
    };
    let host = builder(config, Some(seed)).extension(store).open()?;
    host.wait_caught_up(TIMEOUT).map_err(|behind| format!("{} groups have not caught up", behind.len()))?;
    println!("ready");
    let mut lines = std::io::stdin().lines().map_while(Result::ok);
    if lines.any(|line| line == "drain") {
        retry(|| {
            host.drain(TIMEOUT)
                .map(|report| report.is_safe().then_some(()).ok_or(format!("{report:?}")))?
                .map_err(Into::into)
        })?;
    }
    Ok(host.close(TIMEOUT)?)
}

impl Hosts {
    /// Starts hosts 1 to 3.
    pub(super) fn start(dir: &Path, memory_mib: u64, has_transactions: bool) -> Result<Self, BoxError> {
        if data_dir(dir, CLIENT).exists() {
            return Err(format!("{} has the data of an earlier run", dir.display()).into());
        }
        let client = builder(config(CLIENT, dir, free_addresses(1)?[0]), None).open()?;
        client.cluster().init(longboat::InitOptions::default().new_cluster()).wait()?;
        let (running, peak_memory_kb) = Default::default();
        let hosts = Self { running, client, dir: dir.to_owned(), memory_mib, has_transactions, peak_memory_kb };
        (1..=3).try_for_each(|id| hosts.spawn(id, free_addresses(1)?[0]))?;
        Ok(hosts)
    }

    fn spawn(&self, id: u64, listen: SocketAddr) -> Result<(), BoxError> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["soak", "--host", &id.to_string(), "--listen", &listen.to_string()]);
        command.args(["--seed", &self.client.local_address().to_string(), "--dir"]).arg(&self.dir);
        command.args(self.has_transactions.then_some("--transactions"));
        command.env("LONGBOAT_MEMORY_LIMIT", format!("{}MiB", self.memory_mib));
        let mut process = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        process.read_line().ok_or_else(|| format!("host {id} has not started"))?;
        self.running.lock().insert(id, (process, listen));
        Ok(())
    }

    /// Sends the host its last input, and waits until it has closed. Returns its address.
    fn close(&self, id: u64, input: &str) -> Result<SocketAddr, BoxError> {
        let (mut process, address) = self.running.lock().remove(&id).ok_or("it is not running")?;
        self.peak_memory_kb.fetch_max(memory_of(process.0.id()).peak_kb, Ordering::Relaxed);
        let mut stdin = process.0.stdin.take().ok_or("it has no input")?;
        std::io::Write::write_all(&mut stdin, input.as_bytes())?;
        drop(stdin);
        let status = process.0.wait()?;
        if status.success() { Ok(address) } else { Err(format!("host {id} has ended with {status}").into()) }
    }

    pub(super) fn create_key_space(&self) -> Result<Ranges<Kv>, BoxError> {
        let kv = Ranges::<Kv>::new(&self.client, SPACE)?;
        retry(|| Ok(kv.create([1, 2, 3].map(HostId)).wait()?))?;
        Ok(kv)
    }

    #[cfg(feature = "steps")]
    pub(super) fn create_db(&self) -> Result<longboat_txn::Db, BoxError> {
        let db = longboat_txn::Db::new(&self.client, SPACE)?;
        retry(|| Ok(db.create([1, 2, 3].map(HostId)).wait()?))?;
        Ok(db)
    }

    pub(super) fn restart(&self, id: u64) -> Result<(), BoxError> {
        self.spawn(id, self.close(id, "drain\n")?)
    }

    /// Adds a host, and returns once the new host has received its share of the replicas.
    pub(super) fn add(&self, id: u64) -> Result<(), BoxError> {
        self.spawn(id, free_addresses(1)?[0])?;
        let cluster = self.client.cluster();
        retry(|| {
            cluster
                .layout()
                .wait()?
                .hosts
                .get(&HostId(id))
                .filter(|host| host.up)
                .map(drop)
                .ok_or("it is unknown".into())
        })?;
        cluster.rebalance(&RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait()?;
        Ok(())
    }

    pub(super) fn retire(&self, id: u64) -> Result<(), BoxError> {
        self.client
            .cluster()
            .decommission(HostId(id), &RebalanceOptions::default(), |_| ControlFlow::Continue(()))
            .wait()?;
        self.close(id, "")?;
        Ok(std::fs::remove_dir_all(data_dir(&self.dir, id))?)
    }

    pub(super) fn usage(&self) -> Vec<Usage> {
        let processes = Vec::from_iter(self.running.lock().iter().map(|(id, (process, _))| (*id, process.0.id())));
        let usage = |(id, process)| Usage {
            id,
            memory_mib: memory_of(process).resident_kb >> 10,
            disk_mib: disk_bytes(&data_dir(&self.dir, id)) >> 20,
        };
        processes.into_iter().map(usage).collect()
    }

    /// Checks that the replicas of each range are equal.
    pub(super) fn verify(&self) -> Result<(), BoxError> {
        let mut options = VerifyOptions::default();
        let unverified = retry(|| {
            let report = self.client.cluster().verify(options.clone()).wait()?;
            if report.verified || report.groups.iter().any(|it| it.outcome != VerifyOutcome::Incomplete) {
                return Ok(report.groups);
            }
            // A move makes the comparison of its range incomplete.
            options = options.clone().groups(report.groups.iter().map(|it| it.group));
            Err(format!("not all replicas were compared: {:?}", report.groups).into())
        })?;
        if unverified.is_empty() { Ok(()) } else { Err(format!("replicas differ: {unverified:?}").into()) }
    }

    /// Closes and deletes all hosts, and returns the most memory that any has had, in MiB.
    pub(super) fn stop(&self) -> Result<u64, BoxError> {
        let ids = Vec::from_iter(self.running.lock().keys().copied());
        ids.iter().try_for_each(|id| self.close(*id, "").map(drop))?;
        self.client.close(TIMEOUT)?;
        ids.into_iter().chain([CLIENT]).try_for_each(|id| std::fs::remove_dir_all(data_dir(&self.dir, id)))?;
        Ok(self.peak_memory_kb.load(Ordering::Relaxed) >> 10)
    }
}
