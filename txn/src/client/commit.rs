//! Commits the writes of a transaction attempt: with one command if one range owns all its keys, and otherwise by a
//! two-phase commit.
//!
//! Invariants: the primary key is locked before any other key. Reads are validated only once all locks are held. Only a
//! successful reply to `Decide`, or the stored commit record, proves that the transaction has committed. An unknown
//! outcome is never treated as an abort.

use super::reader::confirm;
use super::resolve::{abandon, complete, finish};
use super::sender::Sender;
use super::workspace::Plan;
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{self, REPLACED_BYTES_MAX};
use crate::machine::commands::{Command, Commit, Decide, Finish, Output, Prepare};
use crate::machine::{Date, Locks, Stamp, TxnId, Write};
use longboat_ranges::{Bytes, Position, Span};
use std::collections::BTreeMap;

pub(super) enum Outcome {
    /// The attempt has committed. The value is the log position of the commit, if the caller asked for it.
    Committed(Option<Position>),
    /// The attempt has no effect. The value lists the locks of other transactions that blocked it.
    Conflict(Locks),
}

/// A transaction that takes locks.
struct Locking {
    sender: Sender,
    /// The transaction's primary key. The shortest written key is chosen, because every lock stores a copy of it.
    primary: Bytes,
    date: Date,
    /// The written keys, in ascending order.
    keys: Vec<Bytes>,
    stamps_of_writes: BTreeMap<Bytes, Vec<Stamp>>,
}

/// Only a single-key transaction may set `reports_position` to learn the log position of its commit.
pub(super) async fn commit(sender: &Sender, plan: Plan, reports_position: bool) -> Result<Outcome> {
    // A read-only transaction has nothing to commit, because its last read has already validated all earlier reads.
    let Some(first) = plan.writes.first() else { return Ok(Outcome::Committed(None)) };
    sender.remaining()?;
    let is_one_key = plan.writes.len() == 1 && plan.stamps.iter().all(|stamp| stamp.key() == Some(&first.key));
    if is_one_key || plan.is_within(&sender.range_at(&first.key).await?) {
        let command = Commit { writes: plan.writes.clone(), stamps: plan.stamps.clone(), reports_position };
        if let Some(output) = sender.with_grace().write(Command::Commit(command)).await? {
            return outcome(output);
        }
    }
    // The commit runs in its own task, so that a caller who drops the call leaves no locks.
    sender.ranges().spawn(in_steps(sender.clone(), plan)).await?
}

impl Plan {
    fn is_within(&self, range: &Span) -> bool {
        self.writes.iter().all(|write| range.contains(&write.key))
            && self.stamps.iter().all(|stamp| range.covers(&stamp.span()))
    }
}

fn outcome(output: Output) -> Result<Outcome> {
    match output {
        Output::Done => Ok(Outcome::Committed(None)),
        Output::DoneAt(position) => Ok(Outcome::Committed(Some(position))),
        Output::Conflict(locks) => Ok(Outcome::Conflict(locks)),
        Output::ReplacesTooMuch(bytes) => {
            limits::check("the bytes that the transaction replaces or deletes", bytes, REPLACED_BYTES_MAX)?;
            Err(Error::unexpected_reply())
        }
        Output::Committed | Output::Gone => Err(Error::unexpected_reply()),
    }
}

async fn in_steps(sender: Sender, plan: Plan) -> Result<Outcome> {
    let keys = Vec::from_iter(plan.writes.iter().map(|write| write.key.clone()));
    let primary = keys.iter().min_by_key(|key| key.len()).expect("the plan has a write").clone();
    let date = match plan.date {
        Some(date) => date,
        None => sender.date(primary.clone()).await?,
    };
    let mut stamps_of_writes = BTreeMap::<_, Vec<_>>::new();
    let mut other_stamps = Vec::new();
    for stamp in plan.stamps {
        match stamp.key().filter(|key| keys.binary_search(key).is_ok()) {
            Some(key) => stamps_of_writes.entry(key.clone()).or_default().push(stamp),
            None => other_stamps.push(stamp),
        }
    }
    let locking = Locking { sender, primary, date, keys, stamps_of_writes };
    let (id, writes) = match locking.lock_primary(plan.writes).await {
        Ok(Ok(locked)) => locked,
        Ok(Err(locks)) => return Ok(Outcome::Conflict(locks)),
        Err(error) => return before_decision(error),
    };
    let result = match locking.lock_others(&id, writes, other_stamps).await {
        Ok(None) => return locking.decide(id).await,
        Ok(Some(locks)) => Ok(Outcome::Conflict(locks)),
        Err(error) => before_decision(error),
    };
    locking.unlock(id, result).await
}

/// Maps the error of a step before `Decide` to the attempt's outcome. No such step commits the transaction. So a rerun
/// is safe even if the step's outcome is unknown, as it can be after a merge of ranges.
fn before_decision(error: Error) -> Result<Outcome> {
    match error.kind {
        ErrorKind::Conflict => Ok(Outcome::Conflict(Locks::new())),
        ErrorKind::Failed if error.may_have_applied => Ok(Outcome::Conflict(Locks::new())),
        _ => Err(error.without_effect()),
    }
}

impl Locking {
    /// Locks the keys in the primary key's range. Returns the transaction's ID and the writes for other ranges, or,
    /// after a conflict, the locks that blocked the command.
    async fn lock_primary(&self, writes: Vec<Write>) -> Result<Result<(TxnId, Vec<Write>), Locks>> {
        loop {
            let range = self.sender.range_at(&self.primary).await?;
            let (own, others): (Vec<_>, _) = writes.iter().cloned().partition(|write| range.contains(&write.key));
            let Some(output) = self.sender.write(self.prepare(None, &own)).await? else { continue };
            return match outcome(output)? {
                Outcome::Committed(Some(locked_at)) => {
                    Ok(Ok((TxnId { primary: self.primary.clone(), locked_at }, others)))
                }
                Outcome::Committed(None) => Err(Error::unexpected_reply()),
                Outcome::Conflict(locks) => Ok(Err(locks)),
            };
        }
    }

    /// Locks the keys of `writes`, and then validates the reads that `stamps` describe. If locking conflicts, returns
    /// the blocking locks of other transactions.
    async fn lock_others(&self, id: &TxnId, writes: Vec<Write>, mut stamps: Vec<Stamp>) -> Result<Option<Locks>> {
        let prepare = |part: &[Write]| self.sender.write(self.prepare(Some(id.locked_at), part));
        let mut conflict = None::<Locks>;
        for (_, output) in self.sender.scatter(writes, |write| Span::key(&write.key), prepare).await? {
            if let Outcome::Conflict(locks) = outcome(output)? {
                let all = conflict.get_or_insert_default();
                locks.into_iter().for_each(|(id, keys)| all.entry(id).or_default().extend(keys));
            }
        }
        if conflict.is_none() {
            let count = stamps.len();
            confirm(&self.sender, &mut stamps, count, Some(id)).await?;
        }
        Ok(conflict)
    }

    fn prepare(&self, locked_at: Option<Position>, writes: &[Write]) -> Command {
        let stamps =
            writes.iter().filter_map(|write| self.stamps_of_writes.get(&write.key)).flatten().cloned().collect();
        let primary = self.primary.clone();
        Command::Prepare(Prepare { primary, locked_at, date: self.date, writes: writes.to_vec(), stamps })
    }

    async fn decide(self, id: TxnId) -> Result<Outcome> {
        let mut others = Vec::new();
        let error = match self.send_decision(&id, &mut others).await {
            Ok(Outcome::Committed(_)) => return Ok(self.complete(id, others)),
            Err(error) if error.may_have_applied => error,
            aborted => return self.unlock(id, aborted).await,
        };
        match abandon(&self.sender.with_grace(), &id).await {
            Ok(Some(true)) => Ok(self.complete(id, others)),
            Ok(Some(false)) => self.unlock(id, before_decision(error)).await,
            Ok(None) => self.unlock(id, Err(error)).await,
            Err(_) => Err(error),
        }
    }

    /// Sends `Decide`, and sets `others` to the written keys outside the primary key's range, which the commit record
    /// lists.
    async fn send_decision(&self, id: &TxnId, others: &mut Vec<Bytes>) -> Result<Outcome> {
        let sender = self.sender.with_grace();
        loop {
            let range = sender.range_at(&self.primary).await?;
            let keys;
            (keys, *others) = self.keys.iter().cloned().partition(|key| range.contains(key));
            let command = Decide { id: id.clone(), keys, others: others.clone() };
            if let Some(output) = sender.write(Command::Decide(command)).await? {
                return outcome(output);
            }
        }
    }

    /// Finishes a commit in the background. If that fails, readers and the sweeper finish the commit.
    fn complete(self, id: TxnId, others: Vec<Bytes>) -> Outcome {
        if !others.is_empty() {
            let sender = self.sender.renewed();
            drop(self.sender.ranges().spawn(async move { complete(&sender, id, others, true).await }));
        }
        Outcome::Committed(None)
    }

    /// Drops the locks of a transaction for which no `Decide` can succeed any more, and returns `result`. The call
    /// waits for the locks' removal only if the transaction will be rerun, because they would block the rerun. If
    /// dropping fails, readers and the sweeper drop the locks.
    async fn unlock(self, id: TxnId, result: Result<Outcome>) -> Result<Outcome> {
        let command = Finish { id, keys: self.keys, commits: false, is_own: true };
        if result.is_ok() {
            let _ = finish(&self.sender.with_grace(), command).await;
        } else {
            let sender = self.sender.renewed();
            drop(self.sender.ranges().spawn(async move { finish(&sender, command).await }));
        }
        result
    }
}
