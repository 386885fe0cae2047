//! The loads of `longboat-txn`, beside the same requests to a `Kv` on the same hosts.

pub(crate) mod bank;
mod cluster;
#[cfg(feature = "steps")]
pub(crate) mod killed;
mod rates;
mod sizes;

use crate::BoxError;
use crate::report::rows;
use crate::scenarios::throughput::seconds;
use clap::{ValueEnum, value_parser};
use cluster::Cluster;
use serde::{Serialize, Serializer};
use std::path::Path;

/// The accounts of the case `hot`. Each account has its own range.
const HOT_ACCOUNTS: u32 = 10;
/// Why a build without test hooks refuses a load that stops clients between two steps.
#[cfg(not(feature = "steps"))]
pub(crate) const NEEDS_STEPS: &str =
    "this load needs test hooks; build with `--features steps`, or with `scripts/cargo.sh build --bin longboat-bench`";

/// The options of `transactions`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// What to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "transfers,single,hot,sizes")]
    pub case: Vec<Case>,
    /// The numbers of ranges. Each case but `hot` and `killed` runs with each number, on new hosts.
    #[arg(long, value_delimiter = ',', default_value = "1,16", value_parser = value_parser!(u32).range(1..=100))]
    pub ranges: Vec<u32>,
    /// The accounts, which are divided evenly among the ranges.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(100..=10_000))]
    pub accounts: u32,
    /// Clients, each with one call at a time, divided among the hosts [default: 256, and 64 for `hot`]
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000))]
    pub clients: Option<u32>,
    /// Seconds of each load before the measurements.
    #[arg(long, value_name = "S", default_value_t = 2.0, value_parser = seconds)]
    pub warmup: f64,
    /// Seconds of each load in each round. `hot` and `front-end` run all their rounds without a break.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    pub duration: f64,
    /// The rounds, in which the compared loads alternate. Rates, ratios and the times of `sizes` are medians.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    pub rounds: u32,
}

/// What to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Transfers between two random accounts, over puts to a `Kv` with the same ranges.
    Transfers,
    /// Puts and gets of single keys, over those of a `Kv`.
    Single,
    /// Transfers among 10 accounts, each in its own range.
    Hot,
    /// The time of one transaction, by its keys, its reads and the size of its values.
    Sizes,
    /// Transfers from an external client to three host processes, as in the comparison with etcd.
    FrontEnd,
    /// The time of a transfer after another client has died before each step. Needs the feature `steps`.
    Killed,
}

/// Results by name. A name ends with its unit.
type Figures = Vec<(String, f64)>;

/// The result of one case.
#[derive(Clone, Debug, Serialize)]
pub struct TransactionsReport {
    case: Case,
    ranges: u32,
    accounts: u32,
    #[serde(flatten, serialize_with = "as_map")]
    figures: Figures,
}

fn as_map<S: Serializer>(figures: &Figures, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(figures.iter().map(|(name, value)| (name, value)))
}

impl TransactionsReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let Self { case, ranges, accounts, figures } = self;
        let table = Vec::from_iter(figures.iter().map(|(name, value)| (name.as_str(), format!("{value:.3}"))));
        format!("{case:?}: accounts {accounts}, ranges {ranges}, fsync on; the total is intact\n{}", rows(&table))
    }
}

/// Runs each case on new hosts under `dir`, and passes its report to `print`.
///
/// # Errors
/// If a call fails, or the total of the balances has changed. The case `hot` only counts its timeouts.
pub fn run(
    options: &Options,
    dir: &Path,
    print: impl Fn(&TransactionsReport) -> Result<(), BoxError>,
) -> Result<(), BoxError> {
    for &case in &options.case {
        let (accounts, layouts) = match case {
            Case::Hot => (HOT_ACCOUNTS, &[HOT_ACCOUNTS][..]),
            Case::Killed => (2, &[2][..]),
            _ => (options.accounts, &options.ranges[..]),
        };
        let measure: fn(&Cluster, &Options) -> Result<Figures, BoxError> = match case {
            Case::Transfers => rates::transfers,
            Case::Single => rates::single_keys,
            Case::Hot => rates::hot_accounts,
            Case::Sizes => sizes::measure,
            Case::FrontEnd => rates::front_end,
            #[cfg(feature = "steps")]
            Case::Killed => killed::measure,
            #[cfg(not(feature = "steps"))]
            Case::Killed => return Err(NEEDS_STEPS.into()),
        };
        for &ranges in layouts {
            let dir = tempfile::tempdir_in(dir)?;
            let start = if case == Case::FrontEnd { Cluster::of_processes } else { Cluster::in_this_process };
            let cluster = start(dir.path(), accounts)?;
            cluster.open_accounts(ranges)?;
            let figures = measure(&cluster, options)?;
            cluster.check(ranges)?;
            print(&TransactionsReport { case, ranges, accounts, figures })?;
        }
    }
    Ok(())
}

fn median(figures: impl IntoIterator<Item = f64>) -> f64 {
    let mut figures = Vec::from_iter(figures);
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime without drivers needs no resource").block_on(future)
}
