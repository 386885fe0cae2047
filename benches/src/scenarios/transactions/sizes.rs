//! The time of one transaction at three sizes, to show how its cost grows with its job.

use super::cluster::Cluster;
use super::{Figures, Options, bank, median};
use crate::BoxError;
use longboat_txn::limits::{READ_CALLS_MAX, VALUE_BYTES_MAX};
use longboat_txn::{Error, Tx};
use std::time::Instant;

/// No job changes a balance.
#[derive(Clone, Copy, Debug)]
enum Job {
    /// Writes this many accounts.
    Put,
    /// Reads this many accounts in one call.
    GetMany,
    /// Reads this many accounts in one call, and writes them.
    Update,
    /// Scans this many accounts.
    Scan,
    /// Reads this many accounts, one after the other.
    Gets,
    /// Writes two values of this many KiB, in the first range and in the last range.
    PutKib,
    /// Reads the two values.
    GetKib,
}

pub(super) fn measure(cluster: &Cluster, options: &Options) -> Result<Figures, BoxError> {
    let accounts = cluster.accounts;
    let keys = [1, accounts.isqrt(), accounts];
    let calls = accounts.min(READ_CALLS_MAX as u32);
    let kib = [1, 32, (VALUE_BYTES_MAX >> 10) as u32];
    let mut plan = Vec::new();
    for job in [Job::Put, Job::GetMany, Job::Update, Job::Scan] {
        plan.extend(keys.map(|size| (job, size)));
    }
    plan.extend([calls / 100, calls / 10, calls].map(|size| (Job::Gets, size)));
    plan.extend(kib.into_iter().flat_map(|size| [(Job::PutKib, size), (Job::GetKib, size)]));

    let db = &cluster.patient_dbs()[0];
    let mut figures = Figures::new();
    for (job, size) in plan {
        let time = |_| {
            let begun = Instant::now();
            let count = db.transact(|tx| job.run(tx, size, accounts)).wait()?;
            if count != size as usize {
                return Err(format!("{job:?} of size {size} has found {count}").into());
            }
            let millis = begun.elapsed().as_secs_f64() * 1e3;
            // This waits for the locks that a commit clears in the background, which would slow the next transaction.
            db.scan(..).try_for_each(|entry| entry.map(drop))?;
            Ok(millis)
        };
        let times = (0..options.rounds).map(time).collect::<Result<Vec<_>, BoxError>>()?;
        figures.push((format!("{}_{size}_ms", job.name()), median(times)));
    }
    Ok(figures)
}

impl Job {
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::GetMany => "get_many",
            Self::Update => "update",
            Self::Scan => "scan",
            Self::Gets => "sequential_gets",
            Self::PutKib => "put_two_values_of_kib",
            Self::GetKib => "get_two_values_of_kib",
        }
    }

    /// Returns the size that the job has found.
    async fn run(self, tx: Tx, size: u32, accounts: u32) -> Result<usize, Error> {
        let keys = || (0..size).map(|index| bank::key(index * accounts / size));
        // These keys lie before and after all accounts.
        let large_keys = ["0", "z"];
        let mut found = 0;
        match self {
            Self::Put => {
                keys().for_each(|key| tx.put(key, bank::OPENING_BALANCE));
                found = size as usize;
            }
            Self::GetMany => found = tx.get_many(keys()).await?.iter().flatten().count(),
            Self::Update => {
                for entry in tx.entries(keys()).await?.into_iter().flatten() {
                    tx.put(entry.key, entry.value);
                    found += 1;
                }
            }
            Self::Scan => found = tx.scan(bank::span(&(0..accounts)), size as usize).await?.len(),
            Self::Gets => {
                for key in keys() {
                    found += usize::from(tx.get(key).await?.is_some());
                }
            }
            Self::PutKib => {
                let mut value = vec![0; (size as usize) << 10];
                fastrand::fill(&mut value);
                large_keys.into_iter().for_each(|key| tx.put(key, value.clone()));
                found = value.len() >> 10;
            }
            Self::GetKib => {
                let values = tx.get_many(large_keys).await?;
                found = values.iter().flatten().map(|value| value.len() >> 10).sum::<usize>() / large_keys.len();
            }
        }
        Ok(found)
    }
}
