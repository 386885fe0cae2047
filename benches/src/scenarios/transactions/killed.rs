//! Clients that die between two steps of a transaction. A dead client never sends another message.

use super::cluster::Cluster;
use super::{Figures, Options, bank, block_on};
use crate::BoxError;
use futures_util::future::{Either, select};
use longboat_txn::steps::{self, Step};
use longboat_txn::{Db, Error, Tx};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The steps by which a transaction commits in several ranges.
pub(crate) const COMMIT_STEPS: [Step; 5] =
    [Step::PreparePrimary, Step::Prepare, Step::Decide, Step::Finish, Step::Purge];

/// Runs a transaction in a client that dies before the step `fatal`. Returns whether the client has reached the step.
pub(crate) fn die_before<F: Future<Output = Result<(), Error>>>(
    fatal: Step,
    db: &Db,
    closure: impl FnMut(Tx) -> F,
) -> Result<bool, Error> {
    let (dies, mut deaths) = tokio::sync::mpsc::unbounded_channel();
    let is_dead = AtomicBool::new(false);
    let hook = move |step, _| {
        if step == fatal {
            is_dead.store(true, Ordering::Relaxed);
            // The receiver needs only the first message.
            let _ = dies.send(());
        }
        let is_dead = is_dead.load(Ordering::Relaxed);
        async move {
            if is_dead {
                std::future::pending::<()>().await;
            }
        }
    };
    let transaction = steps::before_each(db, hook).transact(closure);
    block_on(async {
        match select(transaction, pin!(deaths.recv())).await {
            // The last steps run in the background, and the channel closes when they have ended. A death may also fail
            // the call, because a host drops a task that nothing can wake.
            Either::Left((result, death)) => death.await.map_or(result.map(|()| false), |()| Ok(true)),
            Either::Right((death, _)) => Ok(death.is_some()),
        }
    })
}

/// Times a transfer from another host between the same two accounts, directly after each death.
pub(super) fn measure(cluster: &Cluster, _: &Options) -> Result<Figures, BoxError> {
    let dbs = cluster.patient_dbs();
    let transfer = |tx| bank::transfer(tx, [0, 1]);
    let mut figures = Figures::new();
    for step in COMMIT_STEPS {
        // Otherwise the client could die while it helps to finish the previous transfer.
        bank::audit(&dbs[0], &(0..cluster.accounts))?;
        if !die_before(step, &dbs[0], transfer)? {
            return Err(format!("a transfer has not reached the step {step:?}").into());
        }
        let begun = Instant::now();
        dbs[1].transact(transfer).wait()?;
        figures.push((format!("killed_before_{step:?}_ms").to_lowercase(), begun.elapsed().as_secs_f64() * 1e3));
    }
    Ok(figures)
}
