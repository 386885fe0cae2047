//! The loads of many clients, each with one call at a time. All clients share one thread.

use super::cluster::Cluster;
use super::{Figures, Options, bank, block_on, median};
use crate::BoxError;
use crate::report::Latencies;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use longboat_txn::{Db, Error, ErrorKind};
use std::cell::{Cell, OnceCell, RefCell};
use std::time::Instant;

const CLIENTS: u32 = 256;
const HOT_CLIENTS: u32 = 64;

struct Sample {
    /// The calls of each client that have succeeded.
    successes: Vec<u64>,
    /// The successes until the first client stops, so that the last slow calls do not lower the rate.
    per_s: f64,
    /// The latencies of all calls.
    latencies: Latencies,
}

/// Runs the clients for `seconds`. Each client makes at least one call, which returns whether it has succeeded.
fn sample<H>(
    handles: &[H],
    clients: u32,
    seconds: f64,
    call: impl AsyncFn(&H) -> Result<bool, BoxError>,
) -> Result<Sample, BoxError> {
    let latencies = RefCell::new(Latencies::default());
    let total = Cell::new(0);
    let per_s = OnceCell::new();
    let begun = Instant::now();
    let client = async |handle: &H| {
        let mut successes = 0;
        loop {
            let called = Instant::now();
            let success = u64::from(call(handle).await?);
            successes += success;
            total.update(|total| total + success);
            latencies.borrow_mut().record(called.elapsed().as_nanos() as u64, 1);
            if begun.elapsed().as_secs_f64() >= seconds {
                per_s.get_or_init(|| total.get() as f64 / begun.elapsed().as_secs_f64());
                return Ok(successes);
            }
        }
    };
    let running = FuturesUnordered::from_iter(handles.iter().cycle().take(clients as usize).map(client));
    let successes = block_on(running.collect::<Vec<_>>()).into_iter().collect::<Result<Vec<u64>, BoxError>>()?;
    let per_s = per_s.into_inner().expect("a client has stopped");
    Ok(Sample { successes, per_s, latencies: latencies.take() })
}

/// Alternates between a load on the key space with transactions and a load on the `Kv`.
fn compare(
    name: &str,
    options: &Options,
    txn: impl Fn(f64) -> Result<Sample, BoxError>,
    kv: impl Fn(f64) -> Result<Sample, BoxError>,
) -> Result<Figures, BoxError> {
    txn(options.warmup)?;
    kv(options.warmup)?;
    let mut rounds = Vec::new();
    for round in 0..options.rounds {
        let kv_first = round.is_multiple_of(2).then(|| kv(options.duration)).transpose()?;
        rounds.push((txn(options.duration)?, kv_first.map_or_else(|| kv(options.duration), Ok)?));
    }
    let ratios = || rounds.iter().map(|(txn, kv)| txn.per_s / kv.per_s);
    let figures = [
        ("per_s", median(rounds.iter().map(|(txn, _)| txn.per_s))),
        ("p99_ms", median(rounds.iter().map(|(txn, _)| txn.latencies.micros(0.99) / 1e3))),
        ("kv_per_s", median(rounds.iter().map(|(_, kv)| kv.per_s))),
        ("ratio", median(ratios())),
        ("lowest_ratio", ratios().fold(f64::INFINITY, f64::min)),
        ("highest_ratio", ratios().fold(0.0, f64::max)),
    ];
    Ok(figures.map(|(figure, value)| (format!("{name}_{figure}"), value)).into())
}

fn random_key(cluster: &Cluster) -> Vec<u8> {
    bank::key(fastrand::u32(..cluster.accounts))
}

fn kv_puts(cluster: &Cluster, clients: u32, seconds: f64) -> Result<Sample, BoxError> {
    sample(&cluster.kvs, clients, seconds, async |kv| {
        kv.put(random_key(cluster), bank::OPENING_BALANCE).await?;
        Ok(true)
    })
}

/// Counts each run of the transaction's closure in `attempts`.
async fn transfer(db: &Db, accounts: u32, attempts: &Cell<u64>) -> Result<(), Error> {
    let pair = bank::random_pair(accounts);
    let attempt = |tx| {
        attempts.update(|attempts| attempts + 1);
        bank::transfer(tx, pair)
    };
    db.transact(attempt).await
}

fn random_transfers(cluster: &Cluster, clients: u32, seconds: f64) -> Result<Sample, BoxError> {
    sample(&cluster.patient_dbs(), clients, seconds, async |db| {
        transfer(db, cluster.accounts, &Cell::default()).await?;
        Ok(true)
    })
}

pub(super) fn transfers(cluster: &Cluster, options: &Options) -> Result<Figures, BoxError> {
    let clients = options.clients.unwrap_or(CLIENTS);
    let txn = |seconds| random_transfers(cluster, clients, seconds);
    compare("transfers", options, txn, |seconds| kv_puts(cluster, clients, seconds))
}

pub(super) fn front_end(cluster: &Cluster, options: &Options) -> Result<Figures, BoxError> {
    let clients = options.clients.unwrap_or(CLIENTS);
    random_transfers(cluster, clients, options.warmup)?;
    let sample = random_transfers(cluster, clients, options.duration * f64::from(options.rounds))?;
    let p999_ms = sample.latencies.micros(0.999) / 1e3;
    Ok(vec![("transfers_per_s".into(), sample.per_s), ("transfers_p999_ms".into(), p999_ms)])
}

/// Each put writes the opening balance, so the total of all balances does not change.
pub(super) fn single_keys(cluster: &Cluster, options: &Options) -> Result<Figures, BoxError> {
    let clients = options.clients.unwrap_or(CLIENTS);
    let dbs = cluster.patient_dbs();
    let puts = |seconds| {
        sample(&dbs, clients, seconds, async |db| {
            db.put(random_key(cluster), bank::OPENING_BALANCE).await?;
            Ok(true)
        })
    };
    let check = |value: Option<Vec<u8>>| match value {
        Some(value) if value == bank::OPENING_BALANCE => Ok(true),
        value => Err(format!("an account has the value {value:?}").into()),
    };
    let gets = |seconds| sample(&dbs, clients, seconds, async |db| check(db.get(random_key(cluster)).await?));
    let kv_gets =
        |seconds| sample(&cluster.kvs, clients, seconds, async |kv| check(kv.get(random_key(cluster)).await?));
    let mut figures = compare("puts", options, puts, |seconds| kv_puts(cluster, clients, seconds))?;
    figures.extend(compare("gets", options, gets, kv_gets)?);
    Ok(figures)
}

/// The clients have the default timeout, which they can reach only in a long sample.
pub(super) fn hot_accounts(cluster: &Cluster, options: &Options) -> Result<Figures, BoxError> {
    let clients = options.clients.unwrap_or(HOT_CLIENTS);
    let attempts = Cell::new(0);
    let timeouts = Cell::new(0);
    let call = async |db: &Db| match transfer(db, cluster.accounts, &attempts).await {
        Ok(()) => Ok(true),
        Err(error) if error.kind == ErrorKind::Timeout => {
            timeouts.update(|timeouts| timeouts + 1);
            Ok(false)
        }
        Err(error) => Err(error.into()),
    };
    sample(&cluster.dbs, clients, options.warmup, call)?;
    attempts.set(0);
    timeouts.set(0);
    let sample = sample(&cluster.dbs, clients, options.duration * f64::from(options.rounds), call)?;
    let commits = sample.successes.iter().sum::<u64>();
    let by_client = || sample.successes.iter().map(|commits| *commits as f64);
    let figures = [
        ("commits_per_s", sample.per_s),
        ("retries_per_commit", (attempts.get() - commits - timeouts.get()) as f64 / commits as f64),
        ("p50_ms", sample.latencies.micros(0.5) / 1e3),
        ("p99_ms", sample.latencies.micros(0.99) / 1e3),
        ("slowest_transaction_ms", sample.latencies.micros(1.0) / 1e3),
        ("slowest_client_commits", by_client().fold(f64::INFINITY, f64::min)),
        ("median_client_commits", median(by_client())),
        ("timeouts", timeouts.get() as f64),
    ];
    Ok(figures.map(|(name, value)| (name.to_owned(), value)).into())
}
