//! Runs the closure of a transaction until an attempt commits.
//!
//! Invariant: the closure is rerun only after an attempt that certainly has no effect.

use super::commit::{Outcome, commit};
use super::resolve::clear;
use super::sender::Sender;
use super::{Db, Tx};
use crate::error::{Error, ErrorKind, Result};
use crate::machine::{Locks, Obstacles};
use longboat_ranges::Position;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After the first conflict, the upper bound of the random backoff is the duration of the failed attempt, but at least
/// this value.
const BACKOFF_MIN: Duration = Duration::from_micros(500);
/// The upper bound of the backoff doubles with each conflict, up to this many times, but never exceeds [`BACKOFF_MAX`].
const DOUBLINGS_MAX: u32 = 5;
/// The backoff doubles only this often after a conflict during a read. Such an attempt has blocked no other
/// transaction, and may need many tries to find a moment without concurrent writes.
const READ_DOUBLINGS_MAX: u32 = 1;
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Returns the closure's value, and the commit's position if `reports_position`.
pub(super) async fn transact<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
    db: Db,
    mut closure: impl FnMut(Tx) -> F,
    reports_position: bool,
) -> Result<(T, Option<Position>), E> {
    let sender = Sender::new(db);
    let mut conflicts = 0;
    loop {
        let began = sender.now();
        let tx = Tx::new(sender.clone(), conflicts);
        let result = closure(tx.clone()).await;
        let plan = tx.end(result.is_ok()).await;
        let (locks, doublings) = match (plan, result) {
            (Err(error), _) if error.kind == ErrorKind::Conflict => (Locks::new(), READ_DOUBLINGS_MAX),
            (_, Err(error)) => return Err(error),
            (Err(error), Ok(_)) => return Err(error.into()),
            (Ok(plan), Ok(value)) => match commit(&sender, plan, reports_position).await {
                Ok(Outcome::Committed(position)) => return Ok((value, position)),
                Ok(Outcome::Conflict(locks)) => (locks, DOUBLINGS_MAX),
                Err(error) => return Err(error.after_conflicts(conflicts).into()),
            },
        };
        let attempt = sender.now().saturating_sub(began);
        let waited = Box::pin(back_off(&sender, locks, attempt, conflicts.min(doublings)));
        conflicts += 1;
        waited.await.map_err(|error| error.after_conflicts(conflicts))?;
    }
}

/// Waits for the blocking `locks` to be released, and then for a random time, so that the same transactions do not
/// conflict again.
async fn back_off(sender: &Sender, locks: Locks, attempt: Duration, doublings: u32) -> Result<()> {
    clear(sender, Obstacles { locks, expired: Vec::new() }).await?;
    let longest = BACKOFF_MAX.min(attempt.max(BACKOFF_MIN) * (1 << doublings));
    // The clock is the seed, so that a simulation repeats its pauses.
    let seed = (sender.now().as_nanos() as u64).rotate_left(32) ^ sender.db().pauses.fetch_add(1, Ordering::Relaxed);
    sender.pause(longest.mul_f64(fastrand::Rng::with_seed(seed).f64())).await?;
    sender.remaining().map(drop)
}
