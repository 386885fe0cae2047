//! The clients of `soak --transactions`.
//!
//! Transfers stay within a branch, whose accounts lie in two ranges. So each scan of a branch can check a total.
//! Nobody reads the expiring keys, so only the sweepers clear them, and the locks and records of their dead writers.

use super::meter::{Meter, Outcome, repeat};
use super::{Counts, Workload};
use crate::scenarios::transactions::killed::{COMMIT_STEPS, die_before};
use crate::scenarios::transactions::{bank, block_on};
use longboat_txn::steps::{self, Leftovers};
use longboat_txn::{Db, Error, Span, Tx};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

const BRANCHES: u32 = 16;
const BRANCH_ACCOUNTS: u32 = 8;
const ACCOUNTS: u32 = BRANCHES * BRANCH_ACCOUNTS;
const TRANSFER_CLIENTS: usize = 4;
const EXPIRY_CLIENTS: usize = 4;
/// The pause of each client between two transactions.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause between two simulated deaths of clients that write the expiring keys.
const DEATH_PAUSE: Duration = Duration::from_millis(200);
/// The pause between two simulated deaths of clients that transact in a branch. Such a death blocks the branch for up
/// to two seconds.
const BRANCH_DEATH_PAUSE: Duration = Duration::from_secs(5);
/// The prefixes of the expiring keys. Each prefix has its own range.
const EXPIRING: [&str; 2] = ["e", "f"];
const EXPIRING_BYTES: usize = 16 << 10;
const LIFETIME: Duration = Duration::from_secs(3);
/// How long the sweepers may take to clear everything, once the load has ended.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(120);
const SWEEP_POLL: Duration = Duration::from_millis(500);

pub(super) struct Transactions {
    db: Db,
    meter: Meter,
}

fn branch(number: u32) -> Range<u32> {
    number * BRANCH_ACCOUNTS..(number + 1) * BRANCH_ACCOUNTS
}

/// An account of each range of the branch, in any order.
fn random_pair(branch: &Range<u32>) -> [u32; 2] {
    let middle = branch.start + BRANCH_ACCOUNTS / 2;
    let mut pair = [fastrand::u32(branch.start..middle), fastrand::u32(middle..branch.end)];
    fastrand::shuffle(&mut pair);
    pair
}

async fn put_expiring(tx: Tx) -> Result<(), Error> {
    for prefix in EXPIRING {
        let mut value = vec![0; EXPIRING_BYTES];
        fastrand::fill(&mut value);
        tx.put_for(format!("{prefix}{:016x}", fastrand::u64(..)), value, LIFETIME).await?;
    }
    Ok(())
}

impl Transactions {
    pub(super) fn new(db: Db) -> Outcome<Self> {
        let patient = db.with_timeout(SWEEP_TIMEOUT);
        let middles = (0..BRANCHES).map(|number| bank::key(branch(number).start + BRANCH_ACCOUNTS / 2));
        middles.chain(EXPIRING.map(Vec::from)).try_for_each(|key| patient.split_at(key).wait())?;
        bank::open(&patient, ACCOUNTS)?;
        Ok(Self { db, meter: Meter::new()? })
    }

    /// Scans a branch, and in the same transaction makes a transfer, except in every fourth step.
    fn use_branch(&self, step: u64) -> Outcome {
        let branch = branch(fastrand::u32(..BRANCHES));
        let attempt = async |tx: Tx| {
            let entries = tx.scan(bank::span(&branch), usize::MAX).await?;
            // Even an attempt that is rerun must see a state that has existed.
            let checked = bank::check_total(&entries, &branch);
            if checked.is_ok() && !step.is_multiple_of(4) {
                bank::transfer(tx, random_pair(&branch)).await?;
            }
            Ok::<_, Error>(checked)
        };
        self.meter.request(|| self.db.transact(&attempt).wait())?
    }

    /// Runs a transaction in a client that dies. The clients die before each step in turn.
    fn die_in<F: Future<Output = Result<(), Error>>>(&self, turn: u64, closure: impl Fn(Tx) -> F) -> Outcome {
        let fatal = COMMIT_STEPS[turn as usize % COMMIT_STEPS.len()];
        self.meter.request(|| die_before(fatal, &self.db, &closure)).map(drop)
    }
}

impl Workload for Transactions {
    fn run(&self, is_over: &AtomicBool) -> Outcome {
        let expire = |_| self.meter.request(|| self.db.transact(put_expiring).wait());
        let transfer = |tx| bank::transfer(tx, random_pair(&branch(fastrand::u32(..BRANCHES))));
        std::thread::scope(|scope| {
            let mut clients = vec![
                scope.spawn(|| repeat(is_over, DEATH_PAUSE, |turn| self.die_in(turn, put_expiring))),
                scope.spawn(|| repeat(is_over, BRANCH_DEATH_PAUSE, |turn| self.die_in(turn, transfer))),
            ];
            for _ in 0..TRANSFER_CLIENTS {
                clients.push(scope.spawn(|| repeat(is_over, PAUSE, |step| self.use_branch(step))));
            }
            for _ in 0..EXPIRY_CLIENTS {
                clients.push(scope.spawn(|| repeat(is_over, PAUSE, expire)));
            }
            clients.into_iter().try_for_each(|client| client.join().map_err(|_| "a client has panicked")?)
        })
    }

    /// Waits until the sweepers have cleared everything without the help of a reader, and then checks the totals.
    fn check_all(&self) -> Outcome {
        let start = Instant::now();
        loop {
            let left = self.leftovers()?;
            if left.values().all(|count| *count == 0) {
                return (0..BRANCHES).try_for_each(|number| bank::audit(&self.db, &branch(number)));
            }
            if start.elapsed() > SWEEP_TIMEOUT {
                return Err(format!("{SWEEP_TIMEOUT:?} after the load, the key space still has {left:?}").into());
            }
            std::thread::sleep(SWEEP_POLL);
        }
    }

    fn leftovers(&self) -> Outcome<Counts> {
        let count = || block_on(steps::leftovers(&self.db, Span::ALL));
        let Leftovers { locks, records, deadlines } = self.meter.request(count)?;
        Ok(Counts::from([("locks", locks), ("records", records), ("expiring keys", deadlines)]))
    }

    fn meter(&self) -> &Meter {
        &self.meter
    }
}
