//! A parent replica's side of a split, from its `Begin` entry to its `End` entry. `host::split` creates the child.
//!
//! A split is *settled* on a replica that knows that it was refused, or that the child has committed an entry, and so
//! is stored by a quorum. Such a replica proposes `End`.
//!
//! Invariants:
//! - No snapshot covers a split that is not settled. Otherwise other replicas could skip it, and leave one host with
//!   the child's only copy. A restart therefore replays `Begin`, and so postpones snapshots again without a separate
//!   durable record.
//! - Until `End`, the leader appends no membership change and no other split. Every `Begin` in the log names the
//!   members that are in effect at its index.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::client::typed;
use crate::group::snapshot::SnapshotRequest;
use crate::mailbox::{ApplyItem, Command};
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::state::registry::splits::{SplitOutcome, SplitTask};
use crate::util::NEVER;
use longboat_raft::{ChangeError, ControlKind, GroupId, History, HostId, Index, LogPos, Role, Run, Term, Time};
use longboat_rsm::lineage::CHILDREN_MAX;
use longboat_rsm::split::{SplitBegin, SplitEntry};
use longboat_rsm::{RequestError, SplitDone, SplitError, Stage};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first interval between two checks of whether the split's child has committed an entry. It grows by a quarter
/// each time, up to the heartbeat interval.
const FIRST_POLL_NANOS: u64 = 1_000_000;

/// A split that has not both ended and been applied on this replica.
#[derive(Debug)]
pub(crate) struct OpenSplit {
    pos: LogPos,
    child: GroupId,
    child_history: History,
    /// The hosts of the child's first voters.
    voters: Vec<HostId>,
    /// Whether a majority of the child's first voters has removed the child. Shared with the task that asks those
    /// voters, while the task runs.
    is_removed: Arc<AtomicBool>,
    /// The child's local replica, once seen.
    child_replica: Option<Arc<GroupShared>>,
    outcome: Option<SplitOutcome>,
    phase: Phase,
    poll_at: Time,
    poll_nanos: u64,
    /// A snapshot request that waits for the end.
    save: Option<SnapshotRequest>,
    reply: Option<Reply<SplitDone>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Unsettled,
    /// A follower proposes `End` at `forward_at`, in case the leader cannot. `proposed` is the term in which this
    /// replica last proposed `End` as the leader.
    Settled {
        forward_at: Time,
        proposed: Term,
    },
    /// A later committed entry has ended the split. `End` says whether the split was accepted; a later split or
    /// membership change does not.
    Ended(Option<bool>),
}

impl OpenSplit {
    fn holds(&self) -> bool {
        !matches!(self.phase, Phase::Ended(_))
    }

    fn deadline(&self) -> Time {
        let poll = if self.outcome.is_some() { self.poll_at } else { NEVER };
        self.reply.as_ref().filter(|reply| reply.is_open()).map_or(poll, |reply| poll.min(reply.deadline))
    }

    fn schedule_poll(&mut self, now: Time, heartbeat_nanos: u64) {
        self.poll_at = now.plus_nanos(self.poll_nanos);
        self.poll_nanos = (self.poll_nanos / 4 * 5).min(heartbeat_nanos.max(FIRST_POLL_NANOS));
    }

    /// Whether the split is accepted, but the published lineage may still lack the child. The apply worker adds the
    /// child after the job that reports the outcome. Both the requester and the check of the next split must see the
    /// child.
    fn is_unpublished(&self, parent: &GroupShared) -> bool {
        matches!(self.outcome, Some(SplitOutcome::Accepted)) && parent.published.applied() < self.pos.index
    }

    /// Whether the child no longer depends on replicas of the parent that have yet to apply the split.
    fn child_has_quorum(&mut self, parent: &GroupShared) -> bool {
        let host = &parent.host;
        if let Some(running) = host.group(self.child).filter(|child| child.history() == self.child_history) {
            self.child_replica = Some(running);
        }
        let seen = self.child_replica.as_deref();
        let has_moved_on = |child: &GroupShared| {
            child.published.commit.load(Ordering::Relaxed) > self.pos.index.0
                || matches!(child.refusal(), Some(RequestError::Removed | RequestError::Superseded))
        };
        seen.is_some_and(has_moved_on)
            || host.registry.stored(self.child).is_some_and(|stored| match stored.removed {
                true => seen.is_some(),
                false => stored.bootstrap.history() == self.child_history && stored.hard_state.commit > self.pos.index,
            })
    }

    /// Whether the child was removed before this replica saw it. A tombstone has no origin and may belong to an
    /// unrelated group, so the other hosts are asked for their tombstones.
    fn child_was_removed(&self, parent: &GroupShared) -> bool {
        let (host, is_asking) = (&parent.host, Arc::strong_count(&self.is_removed) > 1);
        if !is_asking
            && !self.is_removed.load(Ordering::Acquire)
            && host.has_tombstone(self.child)
            && let Some(hooks) = host.hooks.get()
        {
            hooks.confirm_child_removed(self.child, &self.voters, Arc::clone(&self.is_removed));
        }
        self.is_removed.load(Ordering::Acquire)
    }

    /// Answers the requester of a split that has ended, or stops a replica that decided otherwise than its group.
    fn finish(&mut self, parent: &GroupShared, outcome: SplitOutcome, accepted: Option<bool>) {
        let index = self.pos.index;
        let result = match (outcome, accepted) {
            (SplitOutcome::Accepted, Some(false)) | (SplitOutcome::Refused(_), Some(true)) => {
                let reason = format!("check_split at index {index} differs between replicas; it must be deterministic");
                return parent.machine_failed(reason);
            }
            (SplitOutcome::Accepted, _) => Ok(SplitDone::new(self.child, index)),
            (SplitOutcome::Refused(why), _) => Err(RequestError::SplitRefused(SplitError::Machine(why))),
            (SplitOutcome::Stored(_), _) => return,
        };
        if let Some(reply) = &mut self.reply {
            reply.resolve(result);
        }
    }
}

impl Drop for OpenSplit {
    /// The split is committed, so an unanswered requester must not be told that nothing happened.
    fn drop(&mut self) {
        if let Some(reply) = &mut self.reply {
            reply.resolve(Err(RequestError::OutcomeUnknown));
        }
    }
}

/// The log's side.
impl Replica {
    /// Why this leader must not append a control entry, if it is a split. The reason travels as the refusal of a
    /// membership change, and `group::split` translates it.
    pub(super) fn refuses_split(&self, control: Option<(ControlKind, &[u8])>) -> Option<ChangeError> {
        let (_, body) = control.filter(|(kind, _)| *kind == ControlKind::Split && self.core.role() == Role::Leader)?;
        self.check_split_entry(body).err()
    }

    fn check_split_entry(&self, body: &[u8]) -> Result<(), ChangeError> {
        let SplitEntry::Begin(begin) = SplitEntry::decode(body).ok_or(ChangeError::Malformed)? else { return Ok(()) };
        let (asked, current) = (begin.members.change_id, self.core.membership().change_id);
        if asked != current || self.core.has_pending_config() {
            return Err(ChangeError::ChangeId { asked, current });
        }
        // At the limit on children, answer with a transient refusal. A requester that has not applied the latest split
        // yet retries, and then detects the limit itself.
        let is_full = self.shared.lineage().children().len() >= CHILDREN_MAX;
        // A removed replica may have the only copy of the state, and would drop the child's part without creating the
        // child.
        let is_unconfirmed = !self.core.membership().removed.is_empty() && !self.core.removed_may_go();
        let needs_removed = is_unconfirmed && !self.core.has_state();
        if is_full || needs_removed || !self.cold.splits.is_empty() || self.core.has_pending_change() {
            return Err(ChangeError::InFlight);
        }
        // No split is open, so the descriptor shows all earlier splits unless a snapshot has yet to be recovered.
        if let Some(generation_max) = begin.generation_max {
            let is_recovered = self.shared.published.applied() >= self.core.start().index;
            let descriptor = self.shared.descriptor().filter(|_| is_recovered).ok_or(ChangeError::InFlight)?;
            if descriptor.generation > generation_max {
                return Err(SplitBegin::OUTDATED);
            }
        }
        if self.shared.host.has_used(self.shared.group, begin.child) {
            return Err(ChangeError::Exists(self.config.replica));
        }
        Ok(())
    }

    /// Whether membership changes must wait for the end of a split.
    pub(super) fn is_splitting(&self) -> bool {
        self.cold.splits.iter().any(OpenSplit::holds)
    }

    /// Whether the state as of the last entry handed to apply must not be sent to a member.
    pub(super) fn has_unsettled_split(&self) -> bool {
        self.cold.splits.iter().any(|split| split.phase == Phase::Unsettled)
    }

    /// Handles a committed run. Returns the item that applies it, if it begins a split.
    pub(super) fn split_committed(&mut self, run: &Run) -> Option<ApplyItem> {
        match SplitEntry::of(run) {
            Some(SplitEntry::Begin(begin)) => return Some(self.begin_split(run, *begin)),
            Some(SplitEntry::End { index, accepted }) => self.end_splits(|at| at == index, Some(accepted)),
            // A leader that started from a snapshot of a settled split proposes no `End`.
            None if run.has_config() => self.end_splits(|_| true, None),
            None => {}
        }
        None
    }

    fn begin_split(&mut self, run: &Run, begin: SplitBegin) -> ApplyItem {
        self.end_splits(|_| true, None);
        // Persist the commit index. Otherwise, after a restart without a quorum, the child could exist while its parent
        // has not reapplied the split and still has the child's part.
        self.core.persist_commit();
        self.has_new_input = true;
        let origin = self.origin;
        let claimed = self.tracker.get_mut().and_then(|tracker| tracker.claim(run, origin));
        let reply = claimed.map(|(waiter, deadlines)| Reply::to(typed(&waiter.results), deadlines.earliest()));
        let task = SplitTask::new(Arc::clone(&self.shared), LogPos::new(run.term(), run.first()), begin);
        let members = &task.begin.members;
        self.cold.splits.push(OpenSplit {
            pos: task.pos,
            child: task.begin.child,
            child_history: task.child_history(),
            voters: members.voters.iter().filter_map(|voter| members.host_of(*voter)).collect(),
            is_removed: Arc::default(),
            child_replica: None,
            outcome: None,
            phase: Phase::Unsettled,
            poll_at: Time::ZERO,
            poll_nanos: FIRST_POLL_NANOS,
            save: None,
            reply,
        });
        ApplyItem::Split(Box::new((task, run.clone())))
    }

    fn end_splits(&mut self, is_it: impl Fn(Index) -> bool, accepted: Option<bool>) {
        let splits = self.cold.get_mut().into_iter().flat_map(|cold| &mut cold.splits);
        for split in splits.filter(|split| split.holds() && is_it(split.pos.index)) {
            split.phase = Phase::Ended(accepted);
        }
    }

    /// Handles a leader's snapshot. The snapshot either covers a settled split, or precedes a split that will be handed
    /// to the apply worker again.
    pub(super) fn splits_skipped(&mut self) {
        self.end_splits(|_| true, None);
        for split in self.cold.get_mut().into_iter().flat_map(|cold| &mut cold.splits) {
            split.outcome.get_or_insert(SplitOutcome::Stored(None));
        }
    }

    /// Postpones a snapshot request until the end of the split, if there is one. Otherwise returns the request.
    pub(super) fn hold_snapshot(&mut self, mut request: SnapshotRequest) -> Option<SnapshotRequest> {
        let Some(split) = self.cold.get_mut().and_then(|cold| cold.splits.iter_mut().find(|split| split.holds()))
        else {
            return Some(request);
        };
        // The member that waits for an urgent snapshot may be needed to commit `End`. No replica installs an export.
        let is_stale_export = request.export_to().is_some() && request.options().allow_stale;
        if is_stale_export || (request.is_urgent && split.phase != Phase::Unsettled) {
            return Some(request);
        }
        (request.permit, request.turn) = (None, None);
        match &split.save {
            Some(held) if held.is_from_client() => request.refuse(&self.shared, RequestError::Busy),
            _ => split.save = Some(request),
        }
        None
    }
}

/// The child's side.
impl Replica {
    /// Records that the split at `index` was applied.
    pub(crate) fn split_applied(&mut self, index: Index, outcome: SplitOutcome) {
        let mut splits = self.cold.get_mut().into_iter().flat_map(|cold| &mut cold.splits);
        if let Some(split) = splits.find(|split| split.pos.index == index && split.outcome.is_none()) {
            split.outcome = Some(outcome);
        }
    }

    /// When the splits next need ready handling.
    pub(super) fn splits_deadline(&self) -> Time {
        self.cold.splits.iter().map(OpenSplit::deadline).min().unwrap_or(NEVER)
    }

    /// Advances the open splits. Returns whether the core got new input.
    pub(super) fn drive_splits(&mut self, cx: &mut StepContext, now: Time) -> bool {
        !self.cold.splits.is_empty() && self.drive_open_splits(cx, now)
    }

    #[inline(never)]
    fn drive_open_splits(&mut self, cx: &mut StepContext, now: Time) -> bool {
        let (mut splits, mut proposed) = (std::mem::take(&mut self.cold.splits), false);
        splits.retain_mut(|split| {
            if let Some(reply) = &mut split.reply {
                reply.expire(now, if split.outcome.is_some() { Stage::Quorum } else { Stage::Apply }, true);
            }
            let Phase::Ended(accepted) = split.phase else {
                proposed |= split.outcome.is_some() && split.poll_at <= now && self.poll_split(now, split);
                return true;
            };
            if let Some(request) = split.save.take() {
                cx.defer(self.at, Deferred::Request(request));
            }
            if split.is_unpublished(&self.shared) {
                split.schedule_poll(now, self.heartbeat_nanos());
                return true;
            }
            let Some(outcome) = split.outcome.take() else { return true };
            split.finish(&self.shared, outcome, accepted);
            false
        });
        self.cold.splits = splits;
        proposed
    }

    /// Looks at the child of an applied split, and proposes `End` if `End` is due. Returns whether `End` was proposed.
    fn poll_split(&mut self, now: Time, split: &mut OpenSplit) -> bool {
        split.schedule_poll(now, self.heartbeat_nanos());
        // Treat an unknown outcome as accepted. Such a split settles only on evidence that the child has existed, which
        // proves that it was accepted.
        let accepted = !matches!(split.outcome, Some(SplitOutcome::Refused(_) | SplitOutcome::Stored(Some(false))));
        let leads = self.core.role() == Role::Leader;
        if split.phase == Phase::Unsettled
            && (!accepted || split.child_has_quorum(&self.shared) || split.child_was_removed(&self.shared))
        {
            split.phase = Phase::Settled { forward_at: self.retry_after(now), proposed: Term::ZERO };
        }
        let Phase::Settled { forward_at, proposed } = split.phase else {
            // Ask the child to campaign at every poll, because its first vote requests may arrive before its other
            // replicas have started.
            if let Some(child) = split.child_replica.as_ref().filter(|_| leads) {
                self.shared.host.command(child.worker(), Command::Campaign(Arc::clone(child), split.pos.term));
            }
            return false;
        };
        let is_due = if leads { proposed != self.core.term() } else { forward_at <= now };
        // A follower waits until it has processed all committed entries, because they may already include `End`.
        if !is_due || (!leads && self.core.handed() < self.core.commit()) {
            return false;
        }
        let last = self.core.last();
        self.core.propose_split_end(now, &SplitEntry::End { index: split.pos.index, accepted }.encode());
        let proposed = if self.core.last() == last { proposed } else { self.core.term() };
        split.phase = Phase::Settled { forward_at: self.retry_after(now), proposed };
        true
    }

    /// Starts the first election of a child that was created in `term`, unless an election has begun.
    pub(crate) fn campaign_as_child(&mut self, now: Time, term: Term) {
        if self.core.term() == term {
            self.core.campaign(now);
        }
    }
}
