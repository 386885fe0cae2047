//! Clears the obstacles that other transactions have left. Waits for their locks or resolves the locks, and deletes
//! expired keys.
//!
//! Invariants: a lock's pending write is applied only after the transaction's commit record was seen. A lock is
//! discarded only once the primary key's row has neither the transaction's lock nor its commit record. A commit record
//! is deleted only after all keys that it lists have been unlocked.

use super::sender::Sender;
use crate::error::{Error, Result};
use crate::machine::commands::{Abandon, Command, Expire, Finish, Output, Purge};
use crate::machine::queries::{Answer, Query, Status};
use crate::machine::{Obstacles, TxnId};
use futures_util::future::join_all;
use longboat_ranges::{Bytes, Span};
use std::time::Duration;

/// How long a transaction may stay undecided while another client waits for it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client still waits for a lock whose timestamp says that it has already timed out, in case the clocks of
/// the hosts differ.
const OLD_LOCK_WAIT: Duration = Duration::from_millis(50);
/// The pause between two queries of a transaction's status is half of the time waited so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Resolves the locks and deletes the expired keys that blocked a request. Returns once the request is worth retrying.
pub(crate) async fn clear(sender: &Sender, obstacles: Obstacles) -> Result<()> {
    let resolved = join_all(obstacles.locks.into_iter().map(|(id, keys)| resolve(sender, id, keys)));
    let resolved = resolved.await.into_iter().collect::<Result<()>>();
    let expire = |keys: &[_]| sender.write(Command::Expire(Expire { keys: keys.to_vec() }));
    let mut expired = obstacles.expired;
    expired.sort();
    let deleted = sender.scatter(expired, |(key, _)| Span::key(key), expire).await;
    resolved.and(deleted.map(drop)).map_err(Error::without_effect)
}

async fn resolve(sender: &Sender, id: TxnId, keys: Vec<Bytes>) -> Result<()> {
    let began = sender.now();
    let mut has_waited = false;
    let commits = loop {
        let Some(Answer::Status(status)) = sender.read(Query::Status(id.clone())).await? else {
            return Err(Error::unexpected_reply());
        };
        let waited = sender.now().saturating_sub(began);
        match status {
            Status::Undecided { age } if waited >= LOCK_TIMEOUT || (age >= LOCK_TIMEOUT && waited >= OLD_LOCK_WAIT) => {
                break abandon(sender, &id).await? == Some(true);
            }
            Status::Undecided { .. } => sender.pause((waited / 2).clamp(PAUSE_MIN, PAUSE_MAX)).await?,
            // The transaction's client was alive a moment ago, so it will probably release its locks itself.
            _ if has_waited => return Ok(()),
            // Only the primary key blocked the request, and the commit or abort has already unlocked that key.
            _ if keys == [id.primary.clone()] => return Ok(()),
            Status::Committed => break true,
            Status::Gone => break false,
        }
        has_waited = true;
    };
    finish(sender, Finish { id, keys, commits, is_own: false }).await
}

/// Aborts the transaction unless it has committed, and returns whether it has committed. Returns `None` if the
/// transaction has ended earlier and has left no commit record. Its remaining locks may then be dropped, although the
/// transaction may have committed.
pub(super) async fn abandon(sender: &Sender, id: &TxnId) -> Result<Option<bool>> {
    match sender.write(Command::Abandon(Abandon { id: id.clone() })).await? {
        Some(Output::Done) => Ok(Some(false)),
        Some(Output::Committed) => Ok(Some(true)),
        Some(Output::Gone) => Ok(None),
        _ => Err(Error::unexpected_reply()),
    }
}

/// Sends the command to all ranges of its keys.
pub(super) async fn finish(sender: &Sender, mut command: Finish) -> Result<()> {
    let mut keys = std::mem::take(&mut command.keys);
    keys.sort();
    let send = |keys: &[Bytes]| {
        sender.write(Command::Finish(Finish { id: command.id.clone(), keys: keys.to_vec(), ..command }))
    };
    sender.scatter(keys, |key| Span::key(key), send).await.map(drop)
}

/// Applies the pending writes of a committed transaction, and then deletes its commit record. `keys` must be all keys
/// that the commit record lists.
pub(crate) async fn complete(sender: &Sender, id: TxnId, keys: Vec<Bytes>, is_own: bool) -> Result<()> {
    finish(sender, Finish { id: id.clone(), keys, commits: true, is_own }).await?;
    sender.write(Command::Purge(Purge { id })).await.map(drop)
}
