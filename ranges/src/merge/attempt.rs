//! One attempt to merge two ranges, and the requests that drivers send to a given group.
//!
//! Invariant: only the target's log decides. The source is told of a decision only after the target has applied it.

use crate::codec::{Blob, decode_output};
use crate::descriptor::{Descriptor, Merge, State};
use crate::error::{Error, ErrorKind, Result};
use crate::handle::Ranges;
use crate::machine::RangeMachine;
use crate::machine::message::{Description, Entry, Operation, Query, Reply};
use crate::machine::step::Step;
use crate::route::Deadline;
use crate::span::Shown;
use longboat::{CatalogLock, ClientErrorKind, Cluster, CursorInfo, GroupId, PendingRequest, Postcard};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

/// How long a driver waits for a step at first. It also aborts a merge whose source was frozen for longer before Commit.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for a step doubles after each failure, up to this. The source stays frozen that long if its driver dies.
const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The feature level from which backups have the descriptors that show a merge.
const LEVEL: u32 = 3;

#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) bytes_max: u64,
    pub(crate) needs_calm: bool,
    pub(crate) step_timeout: Duration,
}

/// Why two ranges have not merged.
#[derive(Debug)]
pub(crate) enum Obstacle {
    Fixed,
    TooLarge,
    /// Only one of them has this cursor.
    WatchEnds(String),
    /// This cursor has not acknowledged all changes of the source.
    WatchLags(String),
    Busy,
    /// One of them has changed meanwhile, or is in another merge.
    Conflict,
    Failed(Error),
}

impl Terms {
    /// The terms of the next attempt.
    pub(crate) fn after(self, obstacle: &Obstacle) -> Self {
        let factor = if matches!(obstacle, Obstacle::Failed(_)) { 2 } else { 1 };
        Self { step_timeout: STEP_TIMEOUT_MAX.min(factor * self.step_timeout), ..self }
    }
}

impl Obstacle {
    /// The error of a merge at `key`. It is a timeout if another attempt may succeed.
    pub(crate) fn at(self, key: &[u8]) -> Error {
        let (kind, reason) = match self {
            Self::Failed(error) => return error,
            Self::Fixed => (ErrorKind::Invalid, "the boundary is fixed; call release_boundary first".to_owned()),
            Self::TooLarge => (ErrorKind::TooLarge, "together they exceed MERGE_BYTES_MAX".to_owned()),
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

impl From<Error> for Obstacle {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl<M: RangeMachine> Ranges<M> {
    /// Succeeds if no range starts at `key` afterwards.
    pub(crate) async fn try_merge(
        &self,
        key: &[u8],
        terms: Terms,
        deadline: &mut Deadline<'_>,
    ) -> Result<(), Obstacle> {
        let Some(merge) = self.plan(key, terms, deadline).await? else { return Ok(()) };
        let _lock = self.exclude_backups(deadline.attempt_timeout()).await?;
        let reserved = self.step(merge.target, Step::Reserve(merge.clone()), merge.timeout).await?;
        let Some(reserved) = reserved.filter(|target| target.state().merge() == Some(&merge)) else {
            return Err(Obstacle::Conflict);
        };
        let decided = self.freeze_and_commit(&merge).await;
        let concluded = self.conclude(decided.as_ref().unwrap_or(&reserved)).await;
        match decided?.state() {
            State::Committed(own) if **own == merge => Ok(()),
            _ => Err(concluded.map_or_else(Obstacle::Failed, |()| Obstacle::Conflict)),
        }
    }

    /// Reads both ranges. What it checks only spares the source a pause.
    pub(super) async fn plan(
        &self,
        key: &[u8],
        terms: Terms,
        deadline: &mut Deadline<'_>,
    ) -> Result<Option<Merge>, Obstacle> {
        let (source, Description { descriptor: right, is_calm, .. }) = self.describe_until(key, deadline).await?;
        if right.span.start() != key {
            return Ok(None);
        }
        if right.is_fixed {
            return Err(Obstacle::Fixed);
        }
        if self.router.node.host().finalized_level() < LEVEL {
            let detail = "merges need a finalized upgrade; run `longboat upgrade finalize`";
            return Err(Error::new(ErrorKind::Failed, detail).into());
        }
        let (target, left) = self.describe_before(key, deadline).await?;
        if left.descriptor.span.end() != Some(key) || !left.descriptor.is_idle() || !right.is_idle() {
            return Err(Obstacle::Conflict);
        }
        if terms.needs_calm && !(is_calm && left.is_calm) {
            return Err(Obstacle::Busy);
        }
        let mut room = terms.bytes_max;
        for group in [source, target] {
            let bytes: Option<Option<u64>> = self.query(group, Query::Weigh(room), terms.step_timeout).await?;
            room = room.saturating_sub(bytes.ok_or(Obstacle::Conflict)?.ok_or(Obstacle::TooLarge)?);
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
        self.check_watches(&merge, merge.timeout).await?;
        Ok(Some(merge))
    }

    /// Returns the target's descriptor after Commit.
    async fn freeze_and_commit(&self, merge: &Merge) -> Result<Descriptor, Obstacle> {
        let deadline = Deadline::after(&self.router.node, merge.timeout);
        let frozen = self.step(merge.source, Step::Freeze(merge.clone()), deadline.remaining()).await?;
        if frozen.is_none_or(|source| source.state().merge() != Some(merge)) {
            return Err(Obstacle::Conflict);
        }
        let rows = self.query(merge.source, Query::FrozenRows(merge.clone().into()), deadline.remaining());
        self.check_watches(merge, deadline.remaining()).await?;
        let rows: Option<Option<Vec<(Blob, Blob)>>> = rows.await?;
        let commit = Step::Commit(merge.clone(), rows.flatten().ok_or(Obstacle::Conflict)?);
        match self.step(merge.target, commit, merge.timeout).await {
            Err(error) if error.kind == ErrorKind::TooLarge => {
                let detail = "cannot merge: the right range's rows must fit into a command; raise `payload_bytes_max`";
                Err(Error::new(ErrorKind::TooLarge, detail).into())
            }
            committed => committed?.ok_or(Obstacle::Conflict),
        }
    }

    /// The source's backlog of changes ends with it, and the target's cursors take over. A cursor that has expired on the
    /// source alone must stay, to report its gap.
    async fn check_watches(&self, merge: &Merge, timeout: Duration) -> Result<(), Obstacle> {
        let list = |group| longboat_cluster::stream::cursors(self.router.node.rpc(), group, timeout);
        let failed = |error| Error { kind: ErrorKind::Timeout, ..Error::of_stream(error) };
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

    /// Ends the merge of a target that has had this descriptor. It is aborted unless it was decided.
    pub(super) async fn conclude(&self, target: &Descriptor) -> Result<()> {
        let decided = match target.state() {
            State::Reserved(merge) => self.step(merge.target, Step::Abort((**merge).clone()), merge.timeout).await?,
            _ => Some(target.clone()),
        };
        let (tell, finish, merge) = match decided.map(|target| target.standing.state) {
            Some(State::Committed(it)) => (Step::Retire((*it).clone()), Step::FinishCommit((*it).clone()), it),
            Some(State::Aborted(it)) => (Step::Thaw((*it).clone()), Step::FinishAbort((*it).clone()), it),
            _ => return Ok(()),
        };
        self.step(merge.source, tell, merge.timeout).await?;
        self.step(merge.target, finish, merge.timeout).await.map(drop)
    }

    /// Safety does not depend on the lock. It only lets backups succeed.
    pub(super) async fn exclude_backups(&self, timeout: Duration) -> Result<CatalogLock> {
        let (cluster, holder) =
            (Cluster::new(Arc::clone(&self.router.node)), format!("a merge in {}", self.router.space));
        cluster.exclude_backups(&holder, timeout).await.map_err(Error::of_cluster)
    }

    /// Proposes a step at once. Resolves to the descriptor after it, or `None` if the group is deleted or gone.
    pub(super) fn step(
        &self,
        group: GroupId,
        step: Step,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<Descriptor>>> + Send + use<M> {
        let entry = Entry::<M>::new(&Operation::Step(step.into())).expect("a step can be encoded and decoded");
        result_of(self.client.without_sessions().propose(group, &entry, timeout))
    }

    /// Like [`Ranges::step`], for a linearizable read.
    pub(super) fn query<T: DeserializeOwned>(
        &self,
        group: GroupId,
        query: Query,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<T>>> + Send + use<M, T> {
        result_of(self.client.read(group, &Postcard(query), timeout))
    }
}

async fn result_of<T: DeserializeOwned>(request: PendingRequest<Postcard<Reply>>) -> Result<Option<T>> {
    match request.await {
        Ok(Postcard(Reply::Changed(Blob(result)) | Reply::Unchanged(Blob(result)))) => decode_output(&result).map(Some),
        Ok(Postcard(Reply::Refused(kind, detail))) => Err(Error::new(kind, detail)),
        // The group has yet to apply its first command.
        Ok(Postcard(Reply::NotOwner(_) | Reply::Paused)) => {
            Err(Error::new(ErrorKind::Timeout, "a group has no keys yet"))
        }
        Err(error) => match error.kind {
            ClientErrorKind::UnknownGroup => Ok(None),
            // A step is safe to repeat.
            ClientErrorKind::Interrupted | ClientErrorKind::NotServed => {
                Err(Error { kind: ErrorKind::Timeout, ..Error::of_client(error) })
            }
            _ => Err(Error::of_client(error)),
        },
    }
}
