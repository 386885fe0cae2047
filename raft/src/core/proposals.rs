//! Appends, forwards or rejects proposals.
//!
//! Invariants: a leader proposes a membership change only when all earlier changes are in effect. A rejected proposal
//! was not appended and never will be.

use super::config::ChangeChecks;
use super::output::{ProposeOptions, Proposed, Refused, RefusedWhy};
use super::{Core, Guard, Role};
use crate::ids::{Index, ReplicaId, Term, Time};
use crate::log::run::{EntryKind, Origin, Run, RunBuilder};
use crate::membership::changer::{ChangeError, ConfigChange};
use crate::message::{Body, RefusedReason};
use crate::plant;
use crate::sometimes;

impl Core {
    /// Proposes a chunk of commands. A leader appends the chunk, and a follower forwards it to the leader.
    ///
    /// # Errors
    /// Returns the chunk if it can be neither appended nor forwarded. None of its commands was or will be appended.
    pub fn propose(
        &mut self,
        now: Time,
        mut chunk: RunBuilder,
        origin: Origin,
        options: ProposeOptions,
    ) -> Result<Proposed, Refused> {
        self.propose_from(now, &mut chunk, origin, options).map_err(|reason| Refused { reason, chunk: Box::new(chunk) })
    }

    /// Like [`Core::propose`], but empties the chunk instead of moving it.
    ///
    /// # Errors
    /// Fails in the same cases as `propose`, and leaves the chunk unchanged.
    pub fn propose_from(
        &mut self,
        now: Time,
        chunk: &mut RunBuilder,
        origin: Origin,
        options: ProposeOptions,
    ) -> Result<Proposed, RefusedWhy> {
        self.note_request(now);
        assert!(!chunk.is_empty(), "cannot propose an empty chunk");
        // Requests complete when they are applied locally, and a witness applies nothing.
        if self.is_witness {
            return Err(RefusedWhy::Witness);
        }
        self.send_or_append(chunk, origin, options)
    }

    #[inline(always)]
    fn send_or_append(
        &mut self,
        chunk: &mut RunBuilder,
        origin: Origin,
        options: ProposeOptions,
    ) -> Result<Proposed, RefusedWhy> {
        if let Some(reason) = self.refuses_options(options) {
            return Err(reason);
        }
        if self.role == Role::Leader {
            return match self.refuses_entries() {
                Some(reason) => Err(reason),
                None => {
                    let count = chunk.count() as u32;
                    let first = self.append_own(chunk, origin);
                    Ok(Proposed::Appended { term: self.term, first, count })
                }
            };
        }
        match self.leader {
            Some(to) => {
                // The run's term identifies the leader that may append the run. The index is zero, because that leader
                // assigns it.
                let run = chunk.seal(self.term, Index::ZERO, origin);
                self.send_early(to, Term::ZERO, Body::Forward(run));
                Ok(Proposed::Forwarded { to })
            }
            None => Err(RefusedWhy::NoLeader),
        }
    }

    /// Proposes a membership change, as an entry of its own.
    ///
    /// # Errors
    /// If the change is invalid, or cannot be made now.
    pub fn propose_change(
        &mut self,
        now: Time,
        change: ConfigChange,
        sequence: u64,
        origin: Origin,
        options: ProposeOptions,
    ) -> Result<Proposed, Refused> {
        self.note_request(now);
        let refused = |reason| Err(Refused { reason, chunk: Box::default() });
        let mut chunk = RunBuilder::new();
        chunk.push(EntryKind::Config, sequence, &change.encode());
        if self.role != Role::Leader {
            return self.send_or_append(&mut chunk, origin, options).or_else(refused);
        }
        if let Some(reason) = self.refuses_options(options).or_else(|| self.refuses_change()) {
            return refused(reason);
        }
        match self.check_change(&change) {
            Err(why) => refused(RefusedWhy::ConfigChange(why)),
            Ok(()) => {
                let first = self.append_own(&mut chunk, origin);
                self.pending_change = first;
                Ok(Proposed::Appended { term: self.term, first, count: 1 })
            }
        }
    }

    /// The reason why the proposal's options cannot be met, if any.
    fn refuses_options(&self, options: ProposeOptions) -> Option<RefusedWhy> {
        if self.role != Role::Leader && !options.forward {
            return Some(RefusedWhy::NotLeader);
        }
        // A forwarded proposal carries this replica's term, and is appended in that term or not at all.
        let other = options.expected_term.is_some_and(|term| term != self.term);
        other.then_some(RefusedWhy::TermChanged { current: self.term })
    }

    /// The reason why this leader currently refuses entries, if any.
    fn refuses_entries(&mut self) -> Option<RefusedWhy> {
        let change = self.refuses_change();
        if change.is_some() || self.overloaded {
            return change.or(Some(RefusedWhy::Busy));
        }
        None
    }

    /// The reason why this leader currently rejects all membership changes, if any. An overloaded host still accepts
    /// changes, because a change may reduce its load.
    pub(super) fn refuses_change(&mut self) -> Option<RefusedWhy> {
        if self.transferee.is_some() {
            sometimes!("proposal-during-a-transfer");
            return Some(RefusedWhy::Transferring);
        }
        // A leader that was removed or has no state leads only until its followers have its log.
        if !self.membership.contains(self.id) || self.guard != Guard::None {
            return Some(RefusedWhy::NoLeader);
        }
        let bytes_max = self.config.unapplied_bytes_max;
        if self.log.cached_bytes() > bytes_max {
            self.trim();
            if self.log.cached_bytes() > bytes_max.max(self.config.log_cache_bytes_max) {
                return Some(RefusedWhy::Busy);
            }
        }
        None
    }

    /// Validates a change as this replica would if it were the leader.
    ///
    /// # Errors
    /// If another change is pending, or the membership does not allow this change.
    pub fn check_change(&self, change: &ConfigChange) -> Result<(), ChangeError> {
        let checks = self.config.change_checks;
        if checks == ChangeChecks::Nothing {
            return Ok(());
        }
        if self.pending_change > self.apply.handed && !plant::is("two-changes-in-flight") {
            sometimes!("change-refused-while-another-is-under-way");
            return Err(ChangeError::InFlight);
        }
        match (checks, self.membership.is_joint(), change.leaves_joint()) {
            (ChangeChecks::Full, ..) => self.membership.check(change),
            (_, true, false) => Err(ChangeError::AlreadyJoint),
            (_, false, true) => Err(ChangeError::NotJoint),
            _ => Ok(()),
        }
    }

    /// Handles proposals that another replica has forwarded.
    pub(super) fn on_forward(&mut self, from: ReplicaId, run: &Run) {
        // The run may be fenced: its proposer has asked the leader to stop accepting it. Such a run is dropped without
        // a rejection.
        if run.is_stripped() || self.is_fenced_forward(run) {
            self.dropped += 1;
            return;
        }
        match self.refuses_forward(run) {
            Some(reason) => {
                sometimes!("forwarded-proposals-refused");
                let first_sequence = run.entries().next().map_or(0, |e| e.sequence);
                let body = Body::ForwardRefused { first_sequence, count: run.count() as u32, reason };
                self.send_early(from, Term::ZERO, body);
            }
            None => {
                let first = self.log.last().index.next();
                if run.has_config() {
                    self.pending_change = first;
                }
                self.append_own_run(run.rebase(self.term, first));
            }
        }
    }

    fn refuses_forward(&mut self, run: &Run) -> Option<RefusedReason> {
        // Only the leader of the term in which a run was sent may append the run. So once an entry of a later term is
        // committed, the proposer knows that a missing run will never be appended.
        let same_term = run.term() == self.term || plant::is("forward-of-another-term-appended");
        if self.role != Role::Leader || !same_term {
            return Some(RefusedReason::NotLeader);
        }
        let refused = if run.has_config() { self.refuses_change() } else { self.refuses_entries() };
        match refused {
            None => {}
            Some(RefusedWhy::NoLeader) => return Some(RefusedReason::NotLeader),
            Some(_) => return Some(RefusedReason::Busy),
        }
        if !run.has_config() {
            return None;
        }
        // A change must be the only entry of its run.
        let entry = run.entries().next().filter(|_| run.count() == 1);
        let change = entry.and_then(|e| ConfigChange::decode(e.payload).ok()).ok_or(ChangeError::Malformed);
        change.and_then(|change| self.check_change(&change)).err().map(RefusedReason::ConfigChange)
    }

    /// Proposes to leave a joint configuration that has `auto_leave` set, once that configuration is in effect and no
    /// other change is pending.
    ///
    /// The proposal sets `pending_change`, so it is not made twice.
    pub(super) fn maybe_leave_joint(&mut self) {
        let due = self.role == Role::Leader
            && self.membership.auto_leave
            && self.membership.is_joint()
            && self.pending_change <= self.apply.handed
            && self.transferee.is_none();
        if due {
            let mut chunk = RunBuilder::new();
            chunk.push(EntryKind::Config, 0, &ConfigChange::leave_joint().encode());
            let origin = Origin { replica: self.id, start: 0 };
            self.pending_change = self.append_own(&mut chunk, origin);
        }
    }
}
