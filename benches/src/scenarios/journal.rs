//! Measures the log store alone: writes multi-group batches with one sync each, then reopens the store.
//!
//! The benchmark calls `longboat-logdb` directly and encodes runs as the engine does, for comparison with other log
//! stores.

use crate::BoxError;
use crate::harness::process;
use crate::report::Latencies;
use longboat_io::{RayonSpawner, Spawner};
use longboat_logdb::{Bootstrap, LogDb, Record, Update};
use longboat_raft::{
    EntryKind, GroupId, HardState, HostId, Index, LogPos, Member, Membership, Origin, ReplicaId, Rng, Run, RunBuilder,
    StoreId, Term,
};
use serde::Serialize;
use std::thread;
use std::time::{Duration, Instant};

/// The time between two polls for the store's background work, and the threads that do it, as in a host.
const HOUSEKEEPING: Duration = Duration::from_millis(10);
const HOUSEKEEPING_THREADS: usize = 2;
/// Groups that are created at once, so that their records do not add to the peak of memory.
const BOOTSTRAPS_PER_BATCH: usize = 1000;
const TERM: Term = Term(1);

/// What is written.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Groups in the store.
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub groups: u64,
    /// Groups in each batch, drawn at random as by independent clients [default: all, in order]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub per_batch: Option<u64>,
    /// Write at most this many entries per second [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub rate: Option<u64>,
    /// Entries of each group in each batch.
    #[arg(long, value_name = "E", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub per_group: u64,
    /// Bytes of an entry's payload.
    #[arg(long, default_value_t = 16)]
    pub payload: usize,
    /// Seconds of writing.
    #[arg(long, value_name = "S", default_value_t = 5.0)]
    pub duration: f64,
    /// Stop early after this many batches.
    #[arg(long)]
    pub batches: Option<u64>,
    /// Compact each group's log to its last N entries as it grows, as periodic snapshots do; 0 keeps all.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub keep: u64,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct JournalReport {
    /// Groups in the store.
    pub groups: u64,
    /// Groups in each batch.
    pub per_batch: u64,
    /// Entries of each group in each batch.
    pub per_group: u64,
    /// Bytes of an entry's payload.
    pub payload: usize,
    /// Durable entries per second.
    pub entries_per_s: f64,
    /// CPU time of the process per entry, encoding and settling included, in microseconds.
    pub cpu_us_per_entry: f64,
    /// CPU time of the writing thread alone per entry, with its encoding, in microseconds.
    pub writer_cpu_us_per_entry: f64,
    /// From a batch's submission until it is durable.
    pub write_p50_us: f64,
    /// The 99th percentile of the time from a batch's submission until it is durable.
    pub write_p99_us: f64,
    /// The longest time from a batch's submission until it is durable.
    pub write_max_us: f64,
    /// The most memory that the process had while writing, in MB.
    pub peak_rss_mb: f64,
    /// Bytes written to the journal per entry, padding included.
    pub journal_bytes_per_entry: f64,
    /// The time to reopen the store and recover its state, excluding the close.
    pub reopen_s: f64,
    /// Entries written.
    pub entries: u64,
}

impl JournalReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let rows = [
            ("entries", format!("{:.0}/s", self.entries_per_s)),
            ("CPU time per entry", format!("{:.3} us", self.cpu_us_per_entry)),
            ("writer thread's share", format!("{:.3} us", self.writer_cpu_us_per_entry)),
            ("batch durable after, p50", format!("{:.0} us", self.write_p50_us)),
            ("batch durable after, p99", format!("{:.0} us", self.write_p99_us)),
            ("batch durable after, max", format!("{:.0} us", self.write_max_us)),
            ("memory, peak", format!("{:.0} MB", self.peak_rss_mb)),
            ("journal bytes per entry", format!("{:.1}", self.journal_bytes_per_entry)),
            ("reopened in", format!("{:.2} s", self.reopen_s)),
            ("entries written", format!("{}", self.entries)),
        ];
        let Self { groups, per_batch, per_group, payload, .. } = self;
        format!("journal: {per_batch} of {groups} groups x {per_group} entries of {payload} B per batch\n")
            + &crate::report::rows(&rows)
    }
}

/// Writes to the store that `open` gives, closes it, and times `open` again.
///
/// # Errors
/// If the store fails.
pub fn run<L: LogDb>(
    options: &Options,
    mut open: impl FnMut() -> Result<L, BoxError>,
) -> Result<JournalReport, BoxError> {
    let per_batch = options.per_batch.unwrap_or(options.groups);
    if per_batch > options.groups {
        return Err(format!("--per-batch is {per_batch}, it must be at most --groups, {}", options.groups).into());
    }
    let mut log = open()?;
    for first in (1..=options.groups).step_by(BOOTSTRAPS_PER_BATCH) {
        let groups = (first..=options.groups).take(BOOTSTRAPS_PER_BATCH);
        commit(&mut log, groups.map(|g| bootstrap(GroupId(g))).collect())?;
    }
    let before = log.stats();
    let jobs = RayonSpawner::new("keep", HOUSEKEEPING_THREADS)?;
    let mut load = Load::new(options);
    let mut latencies = Latencies::default();
    let (started, cpu, writer_cpu) = (Instant::now(), process::cpu_time(), process::thread_cpu_time());
    let (mut entries, mut batches, mut polled) = (0, 0, started);
    while started.elapsed().as_secs_f64() < options.duration && options.batches.is_none_or(|max| batches < max) {
        if let Some(rate) = options.rate {
            thread::sleep(Duration::from_secs_f64(entries as f64 / rate as f64).saturating_sub(started.elapsed()));
        }
        let mut batch = log.spare().unwrap_or_default();
        if polled.elapsed() >= HOUSEKEEPING {
            polled = Instant::now();
            log.background_job().into_iter().for_each(|job| jobs.spawn(job));
            batch.extend(log.pinned().into_iter().map(|group| load.commit_all(group)));
        }
        load.fill(&mut batch);
        let submitted = Instant::now();
        commit(&mut log, batch)?;
        latencies.record(submitted.elapsed().as_nanos() as u64, 1);
        (entries, batches) = (entries + per_batch * options.per_group, batches + 1);
    }
    let elapsed = started.elapsed().as_secs_f64();
    let (cpu, writer_cpu) = (process::cpu_time() - cpu, process::thread_cpu_time() - writer_cpu);
    let peak_rss_mb = process::memory().peak_kb as f64 / 1024.0;
    let journal_bytes = log.stats().journal_bytes_written - before.journal_bytes_written;
    log.close()?;
    drop(log);
    // Background jobs keep the store's directory locked, so wait for them before reopening the store.
    while jobs.running() > 0 {
        thread::sleep(Duration::from_millis(1));
    }
    let reopening = Instant::now();
    let mut log = open()?;
    let reopen_s = reopening.elapsed().as_secs_f64();
    log.close()?;
    let per_entry = |time: Duration| time.as_secs_f64() * 1e6 / entries.max(1) as f64;
    Ok(JournalReport {
        groups: options.groups,
        per_batch,
        per_group: options.per_group,
        payload: options.payload,
        entries_per_s: entries as f64 / elapsed,
        cpu_us_per_entry: per_entry(cpu),
        writer_cpu_us_per_entry: per_entry(writer_cpu),
        write_p50_us: latencies.micros(0.5),
        write_p99_us: latencies.micros(0.99),
        write_max_us: latencies.micros(1.0),
        peak_rss_mb,
        journal_bytes_per_entry: journal_bytes as f64 / entries.max(1) as f64,
        reopen_s,
        entries,
    })
}

/// Makes the updates.
#[derive(Debug)]
struct Load<'a> {
    options: &'a Options,
    payload: Vec<u8>,
    rng: Rng,
    /// All groups, by number from 0. A batch takes the first ones.
    order: Vec<u32>,
    /// The last entry of each group.
    last: Vec<Index>,
}

impl<'a> Load<'a> {
    fn new(options: &'a Options) -> Self {
        let (order, last) = ((0..options.groups as u32).collect(), vec![Index::ZERO; options.groups as usize]);
        Self { options, payload: vec![7; options.payload], rng: Rng::new(1), order, last }
    }

    /// Adds the next entries of some groups.
    fn fill(&mut self, batch: &mut Vec<Update>) {
        let Options { groups, per_batch, per_group, .. } = *self.options;
        for at in 0..per_batch.unwrap_or(0) {
            self.order.swap(at as usize, (at + self.rng.below(groups - at)) as usize);
        }
        batch.extend(self.order[..per_batch.unwrap_or(groups) as usize].iter().map(|&number| {
            let last = &mut self.last[number as usize];
            let first = std::mem::replace(last, Index(last.0 + per_group)).next();
            update(GroupId(u64::from(number) + 1), first, self.options, &self.payload)
        }));
    }

    /// An update that commits all of a group's entries. A host writes it for a group that keeps a journal segment from
    /// being reused.
    fn commit_all(&self, group: GroupId) -> Update {
        let hard_state = HardState { term: TERM, vote: ReplicaId(1), commit: self.last[group.0 as usize - 1] };
        Update { group, hard_state, ..Default::default() }
    }
}

/// Submits a batch and waits until it is durable.
fn commit(log: &mut impl LogDb, batch: Vec<Update>) -> Result<(), BoxError> {
    let seq = log.submit(batch);
    while log.poll()?.durable_through < seq {}
    Ok(())
}

fn bootstrap(group: GroupId) -> Update {
    let member = |id| (ReplicaId(id), Member { host: HostId(id), store: StoreId(id.into()) });
    let (voters, hosts) = ((1..=3).map(ReplicaId).collect(), (1..=3).map(member).collect());
    let membership = Membership { voters, hosts, ..Default::default() };
    let record = Bootstrap { replica: ReplicaId(1), membership, ..Default::default() };
    Update { group, record: Some(Box::new(Record::Bootstrap(record))), ..Default::default() }
}

/// The next entries of a group. The entries of the previous batch count as committed.
fn update(group: GroupId, first: Index, options: &Options, payload: &[u8]) -> Update {
    let commit = Index(first.0 - 1);
    let compact_to = (options.keep > 0 && commit.0 > options.keep)
        .then(|| LogPos { term: TERM, index: Index(commit.0 - options.keep) });
    Update {
        group,
        hard_state: HardState { term: TERM, vote: ReplicaId(1), commit },
        runs: [run_of(first, options.per_group, payload)].into(),
        compact_to,
        ..Default::default()
    }
}

fn run_of(first: Index, entries: u64, payload: &[u8]) -> Run {
    let mut chunk = RunBuilder::new();
    for n in 0..entries {
        chunk.push(EntryKind::Command, first.0 + n, payload);
    }
    chunk.seal(TERM, first, Origin { replica: ReplicaId(1), start: 1 })
}
