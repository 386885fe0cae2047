//! The loads of `longboat-ranges`: writes to many ranges, reads through new handles, the move and split of a large one,
//! many snapshots, a backup, a restore, merges, and subscriptions.

mod backup;
mod merges;
mod queue;
mod restore;
mod snapshots;
mod subscriptions;

use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::report::{Latencies, rows};
use crate::scenarios::throughput::seconds;
use clap::value_parser;
use longboat::{HostId, NodeHostConfig, PolicyChange, ReplicaId};
use longboat_ranges::{Call, Kv, RangeStore, Ranges};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use testkit::Hosts;

const SPACE: &str = "bench";
const TIMEOUT: Duration = Duration::from_secs(600);
/// The calls in flight while ranges are split or filled.
const SETUP_CALLS: usize = 64;
const LOOKUPS: usize = 200;
/// The values of the large range.
const LARGE_VALUE_BYTES: usize = 16 << 10;

/// The load and its size.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// What to measure.
    #[arg(long, value_enum, default_value_t = Load::Writes)]
    pub load: Load,
    /// Ranges, each with three replicas.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(2..=1_000_000))]
    pub ranges: u32,
    /// Clients, each with one put at a time.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=100_000))]
    pub clients: u32,
    /// Size of a value, in bytes.
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(0..=1 << 20))]
    pub payload: u32,
    /// Rows in each call of `put_many`, in place of single puts. They count as that many puts.
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000))]
    pub batch: Option<u32>,
    /// Send each put from the host that leads its range, instead of a random one.
    #[arg(long)]
    pub at_leader: bool,
    /// Seconds of load before the measurement starts.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    pub warmup: f64,
    /// Duration of the measurement, in seconds. For a move, that of the measurement before it.
    #[arg(long, value_name = "S", default_value_t = 60.0, value_parser = seconds)]
    pub duration: f64,
    /// MiB in the range that moves and splits.
    #[arg(long, default_value_t = 1_024, value_parser = value_parser!(u32).range(1..=65_536))]
    pub mib: u32,
    /// The splits and merges that the queue goes through.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(2..=100_000_000))]
    pub merges: u32,
    /// The store's merge delay, in seconds.
    #[arg(long, value_name = "S", default_value_t = 30.0, value_parser = seconds)]
    pub merge_delay: f64,
    /// The subscriptions of one front end.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=100_000))]
    pub subscriptions: u32,
    /// Front ends with one subscription each. Each takes eight open files.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=4_000))]
    pub front_ends: u32,
    /// RocksDB's options, as an option string.
    #[arg(long, default_value = "")]
    pub rocksdb_options: String,
}

/// What to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Load {
    /// Puts to random keys.
    Writes,
    /// Reads through new handles, on a host without replicas.
    Lookup,
    /// The move of a large range under puts to the others, and then its split.
    Move,
    /// The split of a large range, --warmup seconds after it was filled.
    Split,
    /// The move of every range, each with a small snapshot.
    Snapshots,
    /// A backup under puts to random keys, and the pause that it causes.
    Backup,
    /// The backup of small ranges, and a new cluster from that backup.
    Restore,
    /// Merges on request, of ranges with 256 KiB, under puts to each of them.
    Merge,
    /// The deletion of all keys, after which the ranges merge.
    Shrink,
    /// A queue that is appended to at one end, and deleted at the other.
    Queue,
    /// The queue load while one host is down, and that host's return.
    QueueWithoutHost,
    /// Puts to one range beside subscriptions of unwritten spans, and then an idle subscription of all ranges.
    Subscriptions,
}

impl Load {
    fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::QueueWithoutHost)
    }
}

/// The results of the benchmark, by name. A name has its unit.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RangeStoreReport(BTreeMap<String, f64>);

impl RangeStoreReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let table = Vec::from_iter(self.0.iter().map(|(name, value)| (name.as_str(), format!("{value:.2}"))));
        "range store: hosts in this process, fsync on\n".to_owned() + &rows(&table)
    }

    fn extend<const N: usize>(&mut self, results: [(&str, f64); N]) {
        self.0.extend(results.map(|(name, value)| (name.to_owned(), value)));
    }
}

struct Bench<'a> {
    options: &'a Options,
    hosts: Hosts,
    /// A handle for each host with replicas.
    handles: Vec<Ranges<Kv>>,
    report: RangeStoreReport,
}

/// Runs the hosts in directories under `dir`.
///
/// # Errors
/// When a call fails.
pub fn run(options: &Options, dir: &Path) -> Result<RangeStoreReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut bench = Bench::start(options, dir.path())?;
    if !options.load.is_queue() {
        bench.split_all()?;
    }
    match options.load {
        Load::Writes => bench.writes(),
        Load::Lookup => bench.lookups(),
        Load::Move => bench.move_and_split(),
        Load::Split => bench.fill_and_split(),
        Load::Snapshots => bench.snapshots(),
        Load::Backup => bench.back_up_under_load(dir.path()),
        Load::Restore => bench.back_up_and_restore(dir.path()),
        Load::Merge => bench.merge_under_writes(),
        Load::Shrink => bench.shrink(),
        Load::Queue => bench.queue(),
        Load::QueueWithoutHost => bench.queue_without_host(),
        Load::Subscriptions => bench.subscriptions(),
    }?;
    Ok(bench.report)
}

/// A key in the range with this number.
fn key(range: u32, row: u64) -> Vec<u8> {
    [&range.to_be_bytes()[..], &row.to_be_bytes()].concat()
}

fn wait_all(mut calls: impl Iterator<Item = Call<()>>) -> Result<(), BoxError> {
    loop {
        let batch = Vec::from_iter(calls.by_ref().take(SETUP_CALLS));
        if batch.is_empty() {
            return Ok(());
        }
        batch.into_iter().try_for_each(Call::wait)?;
    }
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

fn open_hosts(options: &Options, dir: &Path) -> Result<Hosts, BoxError> {
    let store = RangeStore::new().space::<Kv>(SPACE).rocksdb_options(&options.rocksdb_options);
    let store = store.split_requests_per_second(0);
    let store = store.merge_delay(Duration::from_secs_f64(options.merge_delay));
    let store = match options.load {
        Load::Shrink => store.split_bytes(merges::SPLIT_BYTES),
        Load::Queue | Load::QueueWithoutHost => queue::store(store),
        _ => store.split_bytes(u64::MAX / 2).merge_bytes(0),
    };
    let (root, is_queue) = (dir.to_owned(), options.load.is_queue());
    let has_endpoints = options.load == Load::Subscriptions;
    let mut hosts = Hosts::start(0, move |setup| {
        let (data_dir, store) = (root.join(format!("host-{}", setup.id)), store.clone());
        let config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..Default::default() };
        setup.config = if is_queue { queue::config(config) } else { config };
        if has_endpoints {
            setup.endpoint();
        }
        setup.builder(|builder| builder.extension(store));
    });
    // A spare host would replace the host that is down.
    let last_host = if options.load == Load::QueueWithoutHost { 3 } else { 4 };
    (1..=last_host).try_for_each(|id| hosts.try_open_with(id, |_| {}))?;
    Ok(hosts)
}

impl<'a> Bench<'a> {
    fn start(options: &'a Options, dir: &Path) -> Result<Self, BoxError> {
        let hosts = open_hosts(options, dir)?;
        let handles = (1..=3).map(|id| Ok(Ranges::new(&hosts[id], SPACE)?.with_timeout(TIMEOUT)));
        let handles = handles.collect::<Result<Vec<_>, BoxError>>()?;
        handles[0].create([1, 2, 3].map(HostId)).wait()?;
        hosts[1].cluster().set_policy(PolicyChange::default().balance(false), TIMEOUT).wait()?;
        Ok(Self { options, hosts, handles, report: RangeStoreReport::default() })
    }

    /// Halves all ranges in each pass. Compare two sizes to see that time and memory are linear.
    fn split_all(&mut self) -> Result<(), BoxError> {
        let (ranges, begun, before) = (self.options.ranges, Instant::now(), process::memory().resident_kb);
        let cpu = process::cpu_time();
        for width in (0..=ranges.ilog2()).rev().map(|bit| 1 << bit) {
            let boundaries = (width..ranges).step_by(2 * width as usize);
            wait_all(boundaries.map(|range| self.handles[0].split_at(range.to_be_bytes())))?;
        }
        let grown_kb = process::memory().resident_kb.saturating_sub(before) as f64;
        self.report.extend([
            ("setup_per_range_ms", millis(begun) / f64::from(ranges)),
            ("setup_cpu_per_range_ms", (process::cpu_time() - cpu).as_secs_f64() * 1e3 / f64::from(ranges)),
            ("rss_per_replica_kb", grown_kb / f64::from(3 * ranges)),
        ]);
        Ok(())
    }

    /// The splits leave all leaders on one host. Clients that call the leaders need them to stay where they are.
    fn await_balanced_leaders(&self) -> Result<(), BoxError> {
        let mut last = Vec::new();
        merges::until("balanced leaders", || {
            let leaders = self.leaders()?;
            let counts = [1, 2, 3].map(|id| leaders.iter().filter(|leader| **leader == Some(HostId(id))).count());
            // The hosts tolerate a difference of 5 %.
            let is_even = counts.iter().all(|count| count.abs_diff(leaders.len() / 3) <= 2 + leaders.len() / 60);
            Ok(std::mem::replace(&mut last, leaders) == last && is_even)
        })
    }

    fn leaders(&self) -> Result<Vec<Option<HostId>>, BoxError> {
        Ok(self.hosts[1].cluster().ranges(TIMEOUT).wait()?.ranges.into_iter().map(|range| range.leader).collect())
    }

    fn writes(&mut self) -> Result<(), BoxError> {
        self.await_balanced_leaders()?;
        self.under_load(0, || pause(self.options.warmup))?;
        let (begun, cpu) = (Instant::now(), process::cpu_time());
        let (puts, latencies) = self.under_load(0, || pause(self.options.duration))?;
        self.report.extend([
            ("puts_per_s", puts as f64 / begun.elapsed().as_secs_f64()),
            ("cpu_per_put_us", (process::cpu_time() - cpu).as_secs_f64() * 1e6 / puts as f64),
            ("p50_us", latencies.micros(0.5)),
            ("p99_us", latencies.micros(0.99)),
            ("peak_rss_mb", process::memory().peak_kb as f64 / 1024.0),
        ]);
        Ok(())
    }

    fn lookups(&mut self) -> Result<(), BoxError> {
        let (mut cold, mut warm) = (Latencies::default(), Latencies::default());
        for _ in 0..LOOKUPS {
            let kv = Ranges::<Kv>::new(&self.hosts[4], SPACE)?.with_timeout(TIMEOUT);
            let key = key(fastrand::u32(..self.options.ranges), 0);
            for latencies in [&mut cold, &mut warm] {
                let begun = Instant::now();
                kv.get(key.clone()).wait()?;
                latencies.record(begun.elapsed().as_nanos() as u64, 1);
            }
        }
        self.report.extend([("cold_p50_us", cold.micros(0.5)), ("cold_p99_us", cold.micros(0.99))]);
        self.report.extend([("warm_p50_us", warm.micros(0.5))]);
        Ok(())
    }

    /// Makes the first range a large one, and returns the number of its rows.
    fn fill(&self) -> Result<u64, BoxError> {
        let (kv, rows) = (&self.handles[0], u64::from(self.options.mib) * (1 << 20) / LARGE_VALUE_BYTES as u64);
        let value = Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(LARGE_VALUE_BYTES));
        wait_all((0..rows).map(|row| kv.put(key(0, row), value.clone())))?;
        self.await_balanced_leaders().map(|()| rows)
    }

    fn fill_and_split(&mut self) -> Result<(), BoxError> {
        let rows = self.fill()?;
        pause(self.options.warmup)?;
        self.split(rows)
    }

    fn split(&mut self, rows: u64) -> Result<(), BoxError> {
        let begun = Instant::now();
        let [pause] = self.longest_puts_during([key(0, rows - 1)], || self.handles[0].split_at(key(0, rows / 2)))?;
        self.report.extend([("split_ms", millis(begun)), ("split_pause_ms", pause.as_secs_f64() * 1e3)]);
        Ok(())
    }

    fn move_and_split(&mut self) -> Result<(), BoxError> {
        let rows = self.fill()?;
        let group = self.handles[0].list(..key(0, 0)).wait()?[0].group;
        self.under_load(1, || pause(self.options.warmup))?;
        let (_, before) = self.under_load(1, || pause(self.options.duration))?;

        process::forget_peak();
        let (begun, resident_kb) = (Instant::now(), process::memory().resident_kb);
        let moved = || {
            Ok(self.hosts[1].cluster().move_replica(group, ReplicaId(3), HostId(4), None, TIMEOUT).wait().map(drop)?)
        };
        let (_, during) = self.under_load(1, moved)?;
        let (move_ms, grown_kb) = (millis(begun), process::memory().peak_kb.saturating_sub(resident_kb));

        self.report.extend([
            ("move_ms", move_ms),
            ("move_peak_growth_mb", grown_kb as f64 / 1024.0),
            ("others_p99_before_us", before.micros(0.99)),
            ("others_p99_during_us", during.micros(0.99)),
        ]);
        self.split(rows)
    }

    /// Puts to each key until a call has ended, and once more. The longest put is the pause that the call causes there.
    fn longest_puts_during<const N: usize>(
        &self,
        keys: [Vec<u8>; N],
        call: impl FnOnce() -> Call<()>,
    ) -> Result<[Duration; N], BoxError> {
        let put = |key: &[u8]| self.handles[1].put(key, vec![7; self.options.payload as usize]).wait();
        keys.iter().try_for_each(|key| put(key))?;
        let is_over = AtomicBool::new(false);
        let longest_put = |key: &[u8]| {
            let (mut longest, mut is_last) = (Duration::ZERO, false);
            while !is_last {
                let begun = Instant::now();
                is_last = is_over.load(Ordering::Relaxed);
                put(key)?;
                longest = longest.max(begun.elapsed());
            }
            Ok::<_, BoxError>(longest)
        };
        std::thread::scope(|scope| {
            let writers = keys.each_ref().map(|key| scope.spawn(|| longest_put(key)));
            let outcome = call().wait();
            is_over.store(true, Ordering::Relaxed);
            outcome?;
            let mut longest = [Duration::ZERO; N];
            for (longest, writer) in longest.iter_mut().zip(writers) {
                *longest = writer.join().expect("a put does not panic")?;
            }
            Ok(longest)
        })
    }

    /// Runs `operation` while clients write to the ranges from `first` on. Returns their puts and latencies.
    fn under_load(
        &self,
        first: u32,
        operation: impl FnOnce() -> Result<(), BoxError>,
    ) -> Result<(u64, Latencies), BoxError> {
        let leaders = self.leaders()?.into_iter();
        let leaders = leaders.map(|leader| leader.filter(|_| self.options.at_leader).map(|host| host.0 as usize - 1));
        let (handles, value) = (self.handles.clone(), vec![7; self.options.payload as usize]);
        let batch = self.options.batch;
        let clients =
            Arc::new(Clients { handles, leaders: leaders.collect(), first, value, batch, stop: false.into() });
        let (runtime, count) = (tokio::runtime::Builder::new_current_thread().build()?, self.options.clients);
        std::thread::scope(|scope| {
            let load = scope.spawn(|| runtime.block_on(Arc::clone(&clients).run_all(count)));
            let outcome = operation();
            clients.stop.store(true, Ordering::Relaxed);
            outcome.and(load.join().expect("the clients do not panic"))
        })
    }
}

fn pause(seconds: f64) -> Result<(), BoxError> {
    std::thread::sleep(Duration::from_secs_f64(seconds));
    Ok(())
}

struct Clients {
    handles: Vec<Ranges<Kv>>,
    /// For each range, the handle to use instead of a random one.
    leaders: Vec<Option<usize>>,
    first: u32,
    value: Vec<u8>,
    batch: Option<u32>,
    stop: AtomicBool,
}

impl Clients {
    async fn run_all(self: Arc<Self>, count: u32) -> Result<(u64, Latencies), BoxError> {
        let totals = Arc::new(parking_lot::Mutex::new((0, Latencies::default())));
        let spawn = |_| {
            let (this, totals) = (Arc::clone(&self), Arc::clone(&totals));
            tokio::spawn(async move {
                loop {
                    let nanos = this.put().await?;
                    let (puts, latencies) = &mut *totals.lock();
                    *puts += u64::from(this.batch.unwrap_or(1));
                    latencies.record(nanos, 1);
                    if this.stop.load(Ordering::Relaxed) {
                        return Ok::<_, longboat_ranges::Error>(());
                    }
                }
            })
        };
        for client in Vec::from_iter((0..count).map(spawn)) {
            client.await??;
        }
        Ok(std::mem::take(&mut totals.lock()))
    }

    /// Returns its latency in nanoseconds.
    async fn put(&self) -> Result<u64, longboat_ranges::Error> {
        let (range, begun) = (fastrand::usize(self.first as usize..self.leaders.len()), Instant::now());
        let handle = self.leaders[range].and_then(|leader| self.handles.get(leader));
        let handle = handle.unwrap_or_else(|| &self.handles[fastrand::usize(..self.handles.len())]);
        let row = |range: usize| (key(range as u32, fastrand::u64(..)), self.value.clone());
        if let Some(count) = self.batch {
            let rows = (0..count).map(|_| row(fastrand::usize(self.first as usize..self.leaders.len())));
            handle.put_many(rows).await?.all()?;
        } else {
            let (key, value) = row(range);
            handle.put(key, value).await?;
        }
        Ok(begun.elapsed().as_nanos() as u64)
    }
}
