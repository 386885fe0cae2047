//! A single attempt to merge two ranges, and the requests that drivers send to a given group.
//!
//! Invariant: only the log of the target (the absorbing range) decides whether a merge commits. The source (the
//! absorbed range) is told of a decision only after the target has applied it.

use crate::client::route::Deadline;
use crate::client::{Ranges, result_of};
use crate::host::driver::Driver;
use crate::model::codec::{Blob, encode};
use crate::model::descriptor::{Descriptor, Merge, State};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Description, Entry, Operation, Query, Redundancy, Weight};
use crate::model::span::Shown;
use crate::model::step::{MERGE_BYTES_MAX, Step};
use longboat::{CatalogLock, CursorInfo, GroupId};
use std::time::Duration;

/// The initial timeout for each step of a merge. A driver also aborts a merge if the source has been frozen for longer
/// than this before Commit.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for a step doubles whenever a step was too slow, up to this limit. If the driver dies, the source stays
/// frozen for that long.
const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(8);

#[derive(Clone, Copy)]
pub(crate) struct Terms {
    /// The only group that may be the source. Any other group at that key began after the named group had merged.
    pub(crate) source: Option<GroupId>,
    pub(crate) bytes_max: u64,
    pub(crate) needs_calm: bool,
    pub(crate) step_timeout: Duration,
}

/// Why two ranges have not merged.
#[derive(Debug)]
pub(crate) enum Obstacle {
    Fixed,
    TooLarge,
    /// The source's rows do not fit into a command.
    ExceedsPayload,
    /// The target has fewer replicas than the source, so the source's rows would lose redundancy.
    LessRedundant {
        target: Redundancy,
        source: Redundancy,
    },
    /// Only one of the two ranges has this cursor.
    WatchEnds(String),
    /// This cursor has not acknowledged all changes of the source.
    WatchLags(String),
    Busy,
    /// Either range has changed meanwhile, or is in another merge.
    Conflict,
    /// A request has failed within the time for a step.
    Step(Error),
    /// Any other request has failed. More time for the steps would not help.
    Failed(Error),
}

impl Terms {
    /// The terms of the next attempt.
    pub(crate) fn after(self, obstacle: &Obstacle) -> Self {
        let factor = if matches!(obstacle, Obstacle::Step(_)) { 2 } else { 1 };
        Self { step_timeout: STEP_TIMEOUT_MAX.min(factor * self.step_timeout), ..self }
    }
}

impl Obstacle {
    /// The error of a merge at `key`. The error is a timeout if another attempt may succeed.
    pub(crate) fn at(self, key: &[u8]) -> Error {
        let (kind, reason) = match self {
            Self::Step(error) | Self::Failed(error) => return error,
            Self::Fixed => (ErrorKind::Invalid, "the boundary is fixed; call release_boundary first".to_owned()),
            Self::TooLarge => (ErrorKind::TooLarge, "together they exceed 2 MiB".to_owned()),
            Self::ExceedsPayload => (
                ErrorKind::TooLarge,
                "the right one's rows must fit into a command; raise `payload_bytes_max`".to_owned(),
            ),
            Self::LessRedundant { target, source } => (
                ErrorKind::Invalid,
                format!("the right one has {source}, but the left one {target}; add replicas to the left one"),
            ),
            Self::WatchEnds(name) => (
                ErrorKind::Invalid,
                format!("the watch with the cursor {name} ends there; the part before the last dot is its name"),
            ),
            Self::WatchLags(name) => {
                (ErrorKind::Timeout, format!("the watch with the cursor {name} must catch up and ack"))
            }
            Self::Busy | Self::Conflict => (ErrorKind::Timeout, "one is in another split or merge".to_owned()),
        };
        Error::new(kind, format_args!("cannot merge the ranges at {}: {reason}", Shown(key)))
    }
}

impl<M: RangeMachine> Driver<M> {
    /// Succeeds once the range of `source` no longer starts at `key`.
    pub(crate) async fn merge_group(&self, key: &[u8], source: GroupId, deadline: &mut Deadline<'_>) -> Result<()> {
        let mut terms =
            Terms { source: Some(source), bytes_max: MERGE_BYTES_MAX, needs_calm: false, step_timeout: STEP_TIMEOUT };
        loop {
            let Err(obstacle) = self.try_merge(key, terms, deadline).await else { return Ok(()) };
            terms = terms.after(&obstacle);
            let error = obstacle.at(key);
            let is_open = error.kind == ErrorKind::Timeout;
            deadline.retry(error.after_effects(is_open)).await?;
        }
    }

    /// Succeeds if no range starts at `key` afterwards. Also succeeds if the range there is a successor of the source
    /// that `terms` names.
    pub(super) async fn try_merge(
        &self,
        key: &[u8],
        terms: Terms,
        deadline: &mut Deadline<'_>,
    ) -> Result<(), Obstacle> {
        let Some(merge) = self.plan(key, terms, deadline).await? else { return Ok(()) };
        let lock = self.exclude_backups(deadline.remaining()).await.map_err(Obstacle::Failed)?;
        let reserved = answered(self.step(merge.target, Step::Reserve(merge.clone()), merge.timeout).await)?;
        if reserved.state().merge() != Some(&merge) {
            return Err(Obstacle::Conflict);
        }
        let decided = match self.check_not_deleted(&lock, &merge).await {
            Ok(()) => self.freeze_and_commit(&merge).await,
            Err(obstacle) => Err(obstacle),
        };
        let concluded = self.conclude(decided.as_ref().unwrap_or(&reserved), merge.timeout).await;
        match decided?.state() {
            State::Committed(own) if **own == merge => Ok(()),
            _ => Err(concluded.map_or_else(Obstacle::Step, |()| Obstacle::Conflict)),
        }
    }

    /// Reads both ranges. The checks here only keep the source from pausing for a merge that would fail.
    pub(super) async fn plan(
        &self,
        key: &[u8],
        terms: Terms,
        deadline: &mut Deadline<'_>,
    ) -> Result<Option<Merge>, Obstacle> {
        let (source, Description { descriptor: right, is_calm, .. }) =
            self.ranges.describe_until(key, deadline).await.map_err(Obstacle::Failed)?;
        if right.span.start() != key || terms.source.is_some_and(|only| only != source) {
            return Ok(None);
        }
        if right.is_fixed {
            return Err(Obstacle::Fixed);
        }
        let (target, left) = self.ranges.describe_before(key, deadline).await.map_err(Obstacle::Failed)?;
        if left.descriptor.span.end() != Some(key) || !left.descriptor.is_idle() || !right.is_idle() {
            return Err(Obstacle::Conflict);
        }
        if terms.needs_calm && !(is_calm && left.is_calm) {
            return Err(Obstacle::Busy);
        }
        let merge = Merge {
            target,
            target_version: left.descriptor.version(),
            source,
            source_version: right.version(),
            source_tenure: right.standing.tenure,
            source_span: right.span,
            timeout: terms.step_timeout,
        };
        self.check_size(&merge, terms.bytes_max).await?;
        self.check_handover(&merge, merge.timeout).await?;
        Ok(Some(merge))
    }

    async fn check_size(&self, merge: &Merge, bytes_max: u64) -> Result<(), Obstacle> {
        let weigh = |group, room| self.ranges.query::<Option<Weight>>(group, Query::Weigh(room), merge.timeout);
        let source = answered(weigh(merge.source, bytes_max).await)?.ok_or(Obstacle::TooLarge)?;
        let room = bytes_max.saturating_sub(source.bytes);
        let target = answered(weigh(merge.target, room).await)?.ok_or(Obstacle::TooLarge)?;
        let without_rows = encode(&Operation::<()>::Step(Step::Commit(merge.clone(), Vec::new()).into())).len();
        if without_rows + source.encoded_bytes > target.payload_bytes_max {
            return Err(Obstacle::ExceedsPayload);
        }
        Ok(())
    }

    /// Checks that no deletion of either range has overlooked this merge. See
    /// [`Cluster::delete_range`](longboat::Cluster::delete_range).
    async fn check_not_deleted(&self, lock: &CatalogLock, merge: &Merge) -> Result<(), Obstacle> {
        let failed = |error| Obstacle::Step(Error { kind: ErrorKind::Timeout, ..Error::of_cluster(error) });
        let cluster = self.cluster();
        let records = [merge.target, merge.source].map(|group| cluster.group_record(group, merge.timeout));
        lock.check(merge.timeout).await.map_err(failed)?;
        for record in records {
            if record.await.map_err(failed)?.is_some_and(|record| record.is_deleted()) {
                return Err(Obstacle::Conflict);
            }
        }
        Ok(())
    }

    /// Returns the target's descriptor after Commit.
    async fn freeze_and_commit(&self, merge: &Merge) -> Result<Descriptor, Obstacle> {
        let deadline = Deadline::after(&self.ranges.router.rpc, merge.timeout);
        let frozen = answered(self.step(merge.source, Step::Freeze(merge.clone()), deadline.remaining()).await)?;
        if frozen.state().merge() != Some(merge) {
            return Err(Obstacle::Conflict);
        }
        let rows = self.ranges.query(merge.source, Query::FrozenRows(merge.clone().into()), deadline.remaining());
        self.check_handover(merge, deadline.remaining()).await?;
        let rows: Option<Vec<(Blob, Blob)>> = answered(rows.await)?;
        let commit = Step::Commit(merge.clone(), rows.ok_or(Obstacle::Conflict)?);
        match self.step(merge.target, commit, merge.timeout).await {
            Err(error) if error.kind == ErrorKind::TooLarge => Err(Obstacle::ExceedsPayload),
            committed => answered(committed),
        }
    }

    /// Checks that the source's keys lose neither replicas nor watches. The version check of a merge does not detect
    /// changes of either.
    async fn check_handover(&self, merge: &Merge, timeout: Duration) -> Result<(), Obstacle> {
        let [target, source] = [merge.target, merge.source]
            .map(|group| self.ranges.query::<Redundancy>(group, Query::Redundancy, timeout));
        self.check_watches(merge, timeout).await?;
        let (target, source) = (answered(target.await)?, answered(source.await)?);
        if target.covers(source) { Ok(()) } else { Err(Obstacle::LessRedundant { target, source }) }
    }

    /// Checks that no watch loses changes: the merge discards the source's unacknowledged changes, and the target's
    /// cursors take over. A cursor that has expired only on the source blocks the merge, because it must still report
    /// the lost changes to its consumer.
    async fn check_watches(&self, merge: &Merge, timeout: Duration) -> Result<(), Obstacle> {
        let list = |group| longboat_cluster::stream::cursors(&self.ranges.router.rpc, group, timeout);
        let failed = |error| Obstacle::Step(Error { kind: ErrorKind::Timeout, ..Error::of_stream(error) });
        let (left, right) = (list(merge.target), list(merge.source));
        let (left, right) = (left.await.map_err(failed)?, right.await.map_err(failed)?);
        let is_on = |cursors: &[CursorInfo], name: &str| cursors.iter().any(|cursor| cursor.name == name);
        if let Some(cursor) = left.iter().chain(&right).find(|it| !is_on(&left, &it.name) || !is_on(&right, &it.name)) {
            return Err(Obstacle::WatchEnds(cursor.name.clone()));
        }
        let lagging =
            left.iter().zip(&right).find(|(left, right)| !left.expired && (right.expired || right.lag_changes > 0));
        lagging.map_or(Ok(()), |(cursor, _)| Err(Obstacle::WatchLags(cursor.name.clone())))
    }

    /// Ends the merge that the descriptor `target` shows. The merge is aborted unless it was already decided.
    pub(super) async fn conclude(&self, target: &Descriptor, timeout: Duration) -> Result<()> {
        let decided = match target.state() {
            State::Reserved(merge) => self.step(merge.target, Step::Abort((**merge).clone()), timeout).await?,
            _ => Some(target.clone()),
        };
        let (tell, finish, merge) = match decided.map(|target| target.standing.state) {
            Some(State::Committed(it)) => (Step::Retire((*it).clone()), Step::FinishCommit((*it).clone()), it),
            Some(State::Aborted(it)) => (Step::Thaw((*it).clone()), Step::FinishAbort((*it).clone()), it),
            _ => return Ok(()),
        };
        if self.step(merge.source, tell, timeout).await?.is_none() {
            self.confirm_deleted(merge.source).await?;
        }
        self.step(merge.target, finish, timeout).await.map(drop)
    }

    /// Takes the catalog's lock. No key's ownership depends on the lock. The lock lets backups succeed, and keeps a
    /// range unchanged while it is being deleted.
    pub(super) async fn exclude_backups(&self, timeout: Duration) -> Result<CatalogLock> {
        let holder = format!("a merge in {}", self.ranges.router.space);
        self.cluster().exclude_backups(&holder, timeout).await.map_err(Error::of_cluster)
    }

    /// See [`propose_step`].
    pub(super) fn step(
        &self,
        group: GroupId,
        step: Step,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<Descriptor>>> + Send + use<M> {
        propose_step(&self.ranges, group, step, timeout)
    }
}

/// Proposes a step at once. Resolves to the descriptor after the step, or to `None` if no known host has the group.
pub(super) fn propose_step<M: RangeMachine>(
    ranges: &Ranges<M>,
    group: GroupId,
    step: Step,
    timeout: Duration,
) -> impl Future<Output = Result<Option<Descriptor>>> + Send + use<M> {
    // A host below its disk reserve refuses the steps that advance a merge, but must accept the steps that let ranges
    // serve again.
    let may_use_reserve = !matches!(step, Step::Reserve(_) | Step::Freeze(_) | Step::Commit(..));
    let entry = Entry::<M>::new(&Operation::Step(step.into())).expect("a step can be encoded and decoded");
    result_of(if may_use_reserve {
        ranges.client.propose_deletion(group, &entry, timeout)
    } else {
        ranges.client.without_sessions().propose(group, &entry, timeout)
    })
}

/// The result of a step, or of a query with a step's timeout. If the group no longer exists, another merge has absorbed
/// it, which is a conflict.
fn answered<T>(result: Result<Option<T>>) -> Result<T, Obstacle> {
    result.map_err(Obstacle::Step)?.ok_or(Obstacle::Conflict)
}
