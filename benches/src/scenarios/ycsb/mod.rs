//! YCSB's workloads on the range store with default settings, or on a bare RocksDB as the limit.
//!
//! `scripts/bench-ycsb.sh` also builds this directory against release 0.1.3, so it uses only what that release has.

mod clients;
mod database;
mod rows;

use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::report::rows as table_rows;
use clap::value_parser;
use clients::{Clients, Phase};
use database::Database;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Compactions have settled once the process has written fewer bytes than this within `QUIET`.
const QUIET_BYTES: u64 = 1 << 20;
const QUIET: Duration = Duration::from_secs(1);

/// The data and the workloads.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// What stores the rows.
    #[arg(long, value_enum, default_value_t = Store::Ranges)]
    pub store: Store,
    /// Rows that are loaded first.
    #[arg(long, default_value_t = 400_000, value_parser = value_parser!(u64).range(100..=1_000_000_000))]
    pub rows: u64,
    /// Size of a value, in bytes. It compresses by half.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(16..=1 << 20))]
    pub payload: u32,
    /// The workloads that follow the load, in this order.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., default_value = "a,b,c,f,d,e")]
    pub workloads: Vec<Workload>,
    /// Clients, each with one request at a time, divided among the hosts. A bare RocksDB has one per core.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=100_000))]
    pub clients: u32,
    /// Offer the load this many puts per second. A latency then includes the time for which the put was overdue.
    #[arg(long, value_parser = value_parser!(u32).range(1..=100_000_000))]
    pub rate: Option<u32>,
    /// Choose rows uniformly, instead of by a Zipfian distribution.
    #[arg(long)]
    pub uniform: bool,
    /// Duration of each workload, in seconds. Each client makes at least one request.
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = value_parser!(u64).range(0..=86_400))]
    pub duration: u64,
}

/// What stores the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Store {
    /// Three hosts in this process.
    Ranges,
    /// One RocksDB with LZ4 and Bloom filters, without syncs.
    Rocksdb,
}

/// One of YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Half reads, half updates.
    A,
    /// 95% reads, 5% updates.
    B,
    /// Only reads.
    C,
    /// 95% reads of recent rows, 5% inserts.
    D,
    /// 95% scans of up to 100 rows, 5% inserts.
    E,
    /// Half reads, half reads that are followed by an update.
    F,
}

/// The number of `clients`, and the results by name. A name begins with its phase, and ends with its unit.
#[derive(Clone, Debug, Default, Serialize)]
pub struct YcsbReport(BTreeMap<String, f64>);

impl YcsbReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let table = Vec::from_iter(self.0.iter().map(|(name, value)| (name.as_str(), format!("{value:.2}"))));
        "YCSB\n".to_owned() + &table_rows(&table)
    }

    fn extend<const N: usize>(&mut self, phase: &str, results: [(&str, f64); N]) {
        self.0.extend(results.map(|(name, value)| (format!("{phase}_{name}"), value)));
    }

    fn measure(&mut self, name: &str, clients: &Arc<Clients>, phase: Phase) -> Result<(), BoxError> {
        let (begun, cpu) = (Instant::now(), process::cpu_time());
        let (requests, latencies) = clients.run(phase)?;
        self.extend(
            name,
            [
                ("per_s", requests as f64 / begun.elapsed().as_secs_f64()),
                ("cpu_us", (process::cpu_time() - cpu).as_secs_f64() * 1e6 / requests as f64),
                ("p50_us", latencies.micros(0.5)),
                ("p99_us", latencies.micros(0.99)),
                ("max_us", latencies.micros(1.0)),
            ],
        );
        Ok(())
    }
}

/// Keeps the data in a directory under `dir`. Each phase begins once the compactions of the previous one have settled.
///
/// # Errors
/// When a request fails, or returns a wrong row.
pub fn run(options: &Options, dir: &Path) -> Result<YcsbReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let database = Database::open(options.store, dir.path())?;
    let clients = Arc::new(Clients::new(options, database.connections()?));
    let (mut report, written) = (YcsbReport::default(), process::written_bytes());
    report.0.insert("clients".to_owned(), options.clients.into());
    report.measure("load", &clients, Phase::Load)?;
    settle();
    let user_bytes = (options.rows * (rows::key(0).len() as u64 + u64::from(options.payload))) as f64;
    let stored_bytes = user_bytes * database.dirs().len() as f64;
    report.extend(
        "load",
        [
            ("written_ratio", (process::written_bytes() - written) as f64 / stored_bytes),
            ("tables_ratio", database.table_bytes()? as f64 / stored_bytes),
        ],
    );
    for &workload in &options.workloads {
        report.measure(&format!("{workload:?}").to_lowercase(), &clients, Phase::Run(workload))?;
        settle();
    }
    if let Some((ranges, least_share)) = database.leadership(options.rows)? {
        report.extend("end", [("ranges", ranges as f64), ("least_led_ratio", least_share)]);
    }
    report.extend("end", [("peak_rss_mb", process::memory().peak_kb as f64 / 1024.0)]);
    Ok(report)
}

fn settle() {
    loop {
        let before = process::written_bytes();
        std::thread::sleep(QUIET);
        if process::written_bytes() - before < QUIET_BYTES {
            return;
        }
    }
}
