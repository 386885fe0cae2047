//! Scans, verifies, splits and moves one large range of `RangeKv`, and measures the writes to it and to another group.

use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::report::rows;
use longboat::{Client, Factory, GroupConfig, GroupId, HostId, NewGroup, OnDisk, Postcard, ReplicaId};
use longboat_examples::range::{Command, Query, RangeKv, Reply, Store};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use testkit::Hosts;

const TIMEOUT: Duration = Duration::from_secs(120);
const MACHINE: &str = "range";
/// The large range has the keys from "a", and the other group those from "x".
const LARGE: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
const CHILD: GroupId = GroupId(3);
const SECOND_CHILD: GroupId = GroupId(4);
const VALUE_BYTES: usize = 1 << 10;
/// The time for RocksDB's compactions and the log's checkpoints after the load.
const SETTLE: Duration = Duration::from_secs(10);

/// The size of the range.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// MiB in the range, in values of 1 KiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub mib: u32,
}

/// The results of one operation. Meanwhile, clients write to both halves of the range and to another group.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// The operation.
    pub name: &'static str,
    /// The operation's duration.
    pub took_ms: f64,
    /// The slowest write to the other group.
    pub other_ms: f64,
    /// The slowest write to either half of the range.
    pub own_ms: f64,
    /// What all hosts wrote to storage, in MiB, including the writers' commands.
    pub written_mib: f64,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct RangesReport {
    /// The size of the range.
    pub mib: u32,
    /// The operations, in order.
    pub steps: Vec<Step>,
    /// What all hosts wrote to storage for a split of the lower half, without writers, in MiB.
    pub split_written_mib: f64,
    /// The snapshot files that all hosts have at the end, in MiB.
    pub snapshots_mib: f64,
}

impl RangesReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let text = |Step { took_ms, other_ms, own_ms, written_mib, .. }: &Step| {
            format!(
                "{took_ms:.0} ms; slowest write {own_ms:.0} ms here, {other_ms:.0} ms elsewhere; {written_mib:.1} MiB written"
            )
        };
        let mut table: Vec<_> = self.steps.iter().map(|step| (step.name, text(step))).collect();
        table.push(("split without writers", format!("{:.2} MiB written", self.split_written_mib)));
        table.push(("snapshot files left", format!("{:.1} MiB", self.snapshots_mib)));
        format!("ranges: {} MiB in one range, four hosts in this process, fsync on\n", self.mib) + &rows(&table)
    }
}

type Kv = Client<OnDisk<RangeKv>>;

/// Writes `key` every 5 ms until `stop`, and returns the longest that a write took.
fn write(client: &Kv, mut group: GroupId, key: &str, stop: &AtomicBool) -> Result<Duration, BoxError> {
    let (put, mut slowest) = (Postcard(Command::Put(key.to_owned(), "v".to_owned())), Duration::ZERO);
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        while let Reply::Moved(child) = client.propose(group, &put, TIMEOUT).wait()?.0 {
            group = child.ok_or("the key has no group")?.1;
        }
        slowest = slowest.max(begun.elapsed());
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(slowest)
}

fn measure(
    client: &Kv,
    name: &'static str,
    operation: impl FnOnce() -> Result<(), BoxError>,
) -> Result<Step, BoxError> {
    let (stop, millis) = (&AtomicBool::new(false), |time: Duration| time.as_secs_f64() * 1e3);
    std::thread::scope(|scope| {
        let writers = [(OTHER, "x"), (LARGE, "a"), (LARGE, "b")]
            .map(|(group, key)| scope.spawn(move || write(client, group, key, stop)));
        let (begun, written) = (Instant::now(), process::written_bytes());
        let outcome = operation();
        let (took_ms, written_mib) =
            (millis(begun.elapsed()), (process::written_bytes() - written) as f64 / f64::from(1 << 20));
        // The writer of the upper half may have yet to reach a new child.
        std::thread::sleep(Duration::from_millis(50));
        stop.store(true, Ordering::Relaxed);
        let [other, lower, upper] = writers.map(|writer| writer.join().expect("a writer does not panic"));
        outcome?;
        Ok(Step { name, took_ms, other_ms: millis(other?), own_ms: millis(lower?.max(upper?)), written_mib })
    })
}

/// Runs the hosts in directories under `dir`.
///
/// # Errors
/// When an operation fails, or a count is wrong.
pub fn run(options: &Options, dir: &Path) -> Result<RangesReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let stores =
        (0..4).map(|host| Store::open(&dir.path().join(format!("store-{host}")))).collect::<Result<Vec<_>, _>>()?;
    let root = dir.path().to_owned();
    let hosts = Hosts::start(4, move |setup| {
        let (data_dir, host_id) = (root.join(format!("host-{}", setup.id)), HostId(setup.id));
        setup.config = longboat::NodeHostConfig {
            data_dir,
            host_id,
            listen_address: setup.config.listen_address,
            ..Default::default()
        };
        let [to_build, to_delete] = [(); 2].map(|()| Arc::clone(&stores[setup.id as usize - 1]));
        let factory = Factory::new(MACHINE, move |group, _| Ok(OnDisk(RangeKv::new(&to_build, group))))
            .config(|_| GroupConfig { snapshot_entries: 10_000, ..GroupConfig::default() });
        setup.factories.push(factory.on_delete(move |group, _| to_delete.delete(group)));
    });
    let clients = hosts.iter().map(|host| host.client(MACHINE)).collect::<Result<Vec<Kv>, _>>()?;
    let (host, client) = (&hosts[1], &clients[0]);
    for (group, keys) in [(LARGE, "a".."x"), (OTHER, "x".."y")] {
        let own = Postcard(Command::Own(keys.start.to_owned()..keys.end.to_owned()));
        let new = NewGroup::new(group, MACHINE, [1, 2, 3].map(HostId)).first_command::<OnDisk<RangeKv>>(&own);
        host.cluster().create_group(new, TIMEOUT).wait()?;
    }
    let key = |mib: u32, n: usize| format!("a{mib:05}{n:04}");
    for mib in 0..options.mib {
        let value = || std::iter::repeat_with(fastrand::alphanumeric).take(VALUE_BYTES).collect();
        let puts: Vec<_> = (0..(1 << 20) / VALUE_BYTES).map(|n| Postcard(Command::Put(key(mib, n), value()))).collect();
        client.propose_batch(LARGE, &puts, TIMEOUT).wait().into_iter().try_for_each(|put| put.map(drop))?;
    }
    // The first release of a RocksDB snapshot makes RocksDB compact the loaded files. Each lookup takes and releases
    // such a snapshot, so these reads trigger that compaction now.
    for client in &clients[..3] {
        client.read(LARGE, &Postcard(Query::Get(key(0, 0))), TIMEOUT).wait()?;
    }
    std::thread::sleep(SETTLE.min(Duration::from_millis(40) * options.mib));
    let count = |client: &Kv, group, from: String, mib: u32| match client
        .read(group, &Postcard(Query::Count(from)), TIMEOUT)
        .wait()?
        .0
    {
        Reply::Count(count, _) if count >= u64::from(mib) << 10 => Ok(()),
        reply => Err(BoxError::from(format!("{mib} MiB were counted as {reply:?}"))),
    };
    let (lower, middle) = (options.mib / 2, key(options.mib / 2, 0));
    let steps = vec![
        measure(client, "nothing", || {
            std::thread::sleep(Duration::from_millis(500));
            Ok(())
        })?,
        measure(client, "linearizable scan", || count(client, LARGE, "a".to_owned(), options.mib))?,
        measure(client, "verify", || {
            let is_equal = host.replica(LARGE)?.verify(TIMEOUT)?.wait()?.is_equal();
            is_equal.then_some(()).ok_or("the replicas differ".into())
        })?,
        measure(client, "split", || {
            Ok(host.cluster().split_group(LARGE, CHILD, MACHINE, middle.as_bytes(), TIMEOUT).wait().map(drop)?)
        })?,
        measure(client, "move of a half", || {
            Ok(host.cluster().move_replica(CHILD, ReplicaId(3), HostId(4), None, TIMEOUT).wait().map(drop)?)
        })?,
    ];
    count(&clients[3], CHILD, middle, options.mib - lower)?;
    std::thread::sleep(Duration::from_millis(500));
    let (quarter, written) = (format!("a{:05}", lower / 2), process::written_bytes());
    host.cluster().split_group(LARGE, SECOND_CHILD, MACHINE, quarter.as_bytes(), TIMEOUT).wait()?;
    let split_written_mib = (process::written_bytes() - written) as f64 / f64::from(1 << 20);
    let snapshots: u64 = (1..=4).map(|id| process::disk_bytes(&dir.path().join(format!("host-{id}/snapshots")))).sum();
    Ok(RangesReport {
        mib: options.mib,
        steps,
        split_written_mib,
        snapshots_mib: snapshots as f64 / f64::from(1 << 20),
    })
}
