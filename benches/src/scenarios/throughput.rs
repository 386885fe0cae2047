//! Measures throughput and latency with a fixed number of operations in flight, after a warm-up.

use crate::harness::client::{ClientConfig, Counts};
use crate::harness::cluster::{BoxError, Cluster, ClusterConfig, HOSTS};
use crate::harness::load::{self, Class, Measured};
use crate::harness::process;
use crate::harness::tuning::Tuning;
use crate::report::Report;
use longboat::Compression;
use std::path::PathBuf;

/// How much load, for how long.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with a replica on each of the three hosts.
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
    /// Size of a command, in bytes.
    #[arg(long, default_value_t = 16)]
    pub payload: usize,
    /// Operations kept in flight per group.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub inflight: u32,
    /// Submit this many operations per second on a fixed schedule (open loop); --inflight then only limits the batch
    /// size [default: as fast as they complete]
    #[arg(long, value_name = "N", value_parser = rate)]
    pub rate: Option<f64>,
    /// Percentage of operations that are linearizable reads; the rest are proposals.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: u32,
    /// Seconds of load before the measurement starts.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    pub warmup: f64,
    /// Duration of the measurement, in seconds.
    #[arg(long, value_name = "S", default_value_t = 10.0, value_parser = seconds)]
    pub duration: f64,
    /// Client threads; the groups are divided among them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub clients: u32,
    /// Maximum operations per call; operations that complete together are replaced in batches of up to this size
    /// [default: no limit]
    #[arg(long)]
    pub call_max: Option<usize>,
    /// The settings of hosts and groups.
    #[command(flatten)]
    pub tuning: Tuning,
    /// Command compression. The payload repeats one byte, so this shows the minimum cost.
    #[arg(long, value_enum, default_value_t = Compress::None)]
    pub compress: Compress,
}

impl Options {
    /// Returns these options with `reads` percent of reads, unless the options have reads already.
    #[must_use]
    pub fn with_reads(self, reads: u32) -> Self {
        let reads = if self.reads == 0 { reads } else { self.reads };
        Self { reads, ..self }
    }
}

/// How commands are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Compress {
    /// No compression.
    None,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

pub(crate) fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(s) if (0.0..=86_400.0).contains(&s) => Ok(s),
        Ok(s) => Err(format!("expected 0 to 86400 seconds, got {s}")),
        Err(e) => Err(e.to_string()),
    }
}

pub(crate) fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(n) if (1.0..=1e9).contains(&n) => Ok(n),
        Ok(n) => Err(format!("expected 1 to 1000000000 operations per second, got {n}")),
        Err(e) => Err(e.to_string()),
    }
}

impl Options {
    fn client_config(&self) -> ClientConfig {
        let inflight = self.inflight as usize;
        let call_max = self.call_max.unwrap_or(inflight).max(1);
        // Lives as long as the process: commands share it without counting references.
        let payload = Vec::leak(vec![7; self.payload]);
        let rate = self.rate.map(|rate| rate / f64::from(self.clients));
        ClientConfig { inflight, call_max, reads_percent: self.reads as usize, payload, rate }
    }

    fn cluster_config(&self, dir: PathBuf) -> ClusterConfig {
        ClusterConfig {
            entry_compression: match self.compress {
                Compress::None => Compression::None,
                Compress::Lz4 => Compression::Lz4,
                Compress::Zstd => Compression::Zstd,
            },
            ..self.tuning.cluster_config(dir, self.groups as usize)
        }
    }
}

/// Runs the load in directories under `dir`.
///
/// # Errors
/// When the cluster can't be started or closed.
pub fn run(options: &Options, dir: PathBuf, is_json: bool) -> Result<(Report, Counts), BoxError> {
    // Progress is for people. Programs read one line.
    let say = |what: &str| {
        if !is_json {
            eprintln!("{what}");
        }
    };
    let before = process::memory();
    say(&format!("starting {} groups on three hosts", options.groups));
    let cluster = Cluster::start(&options.cluster_config(dir))?;
    let idle = process::memory();
    say(&format!("load: {} s to warm up, then {} s measured", options.warmup, options.duration));
    let class =
        Class { groups: 0..cluster.groups.len(), config: options.client_config(), threads: options.clients as usize };
    let mut measured = load::measure(&cluster, &[class], options.warmup, options.duration);
    let replicas = (HOSTS * options.groups as usize) as f64;
    let mut report = report(options, &measured);
    report.peak_rss_mb = process::memory().peak_kb as f64 / 1024.0;
    report.rss_per_replica_kb = idle.resident_kb.saturating_sub(before.resident_kb) as f64 / replicas;
    report.start_s = cluster.started.as_secs_f64();
    report.elected_s = cluster.elected.as_secs_f64();
    cluster.close()?;
    Ok((report, measured.counts.swap_remove(0)))
}

fn report(options: &Options, measured: &Measured) -> Report {
    let Measured { counts, elapsed, cpu, log } = measured;
    let (counts, elapsed, cpu) = (&counts[0], *elapsed, *cpu);
    let operations = (counts.proposals + counts.reads) as f64;
    Report {
        groups: options.groups as usize,
        payload: options.payload,
        inflight: options.inflight as usize,
        proposals_per_s: counts.proposals as f64 / elapsed,
        reads_per_s: counts.reads as f64 / elapsed,
        cpu_us_per_op: cpu * 1e6 / operations.max(1.0),
        cores: cpu / elapsed,
        p50_us: counts.latencies.micros(0.5),
        p99_us: counts.latencies.micros(0.99),
        p999_us: counts.latencies.micros(0.999),
        fdatasyncs: log.syncs,
        entries_per_fdatasync: log.entries as f64 / log.syncs.max(1) as f64,
        peak_rss_mb: 0.0,
        rss_per_replica_kb: 0.0,
        start_s: 0.0,
        elected_s: 0.0,
        errors: counts.errors,
    }
}
