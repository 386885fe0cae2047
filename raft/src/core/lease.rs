//! Lease reads: a leader that a quorum has confirmed serves reads alone for a while, because later leaders wait for the
//! lease to end.
//!
//! A control entry sets the duration, and snapshots carry it. A lease begins when the leader *requested* the quorum's
//! confirmation, and ends early by an eighth of its duration. That margin allows clock rates to differ by an eighth.
//! Votes do not depend on leases.
//!
//! Invariants:
//! - After its election, a leader waits before it commits anything, and so before it serves a read. The wait is the
//!   longest lease duration among the setting that was handed out and the settings in later entries. While the leader
//!   does not know all these settings, it assumes [`LEASE_NANOS_MAX`].
//! - A leader uses a setting only once the setting is handed out. It uses no lease while a later setting may be in its
//!   log.
//! - A leader that has sent `TimeoutNow` has no lease for the rest of its term. The transfer's target skips the wait in
//!   the next term, if the old leader has committed an entry and so has finished its own wait.

use super::{Core, Role};
use crate::lazy_box::Emptied;
use crate::{ControlKind, Index, Origin, Run, RunBuilder, Term, Time, plant};

/// The longest lease.
pub const LEASE_NANOS_MAX: u64 = 2_000_000_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lease {
    /// The lease duration as of the last entry that was handed out; zero for no leases.
    nanos: u64,
    /// The lease setting is in a snapshot that has not been read yet.
    is_unknown: bool,
    /// Candidate: the term in which this replica need not wait for earlier leases.
    waived: Term,
    /// Leader: the start and the end of its wait for earlier leaders' leases, while that wait lasts.
    wait: Option<(Time, Time)>,
    /// Leader: the index of the last lease setting that it has appended.
    appended: Index,
    /// Leader: a quorum is known to have been in the leader's term after this time.
    confirmed_at: Option<Time>,
    is_given_up: bool,
}

impl Emptied for Lease {
    const EMPTY: &'static Self = &Self {
        nanos: 0,
        is_unknown: false,
        waived: Term::ZERO,
        wait: None,
        appended: Index::ZERO,
        confirmed_at: None,
        is_given_up: false,
    };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

impl Run {
    /// The lease duration that this run sets, if it is such a control entry.
    #[inline]
    pub fn lease_nanos(&self) -> Option<u64> {
        let (_, body) = self.control().filter(|(kind, _)| *kind == ControlKind::Lease)?;
        Some(body.try_into().map_or(0, u64::from_le_bytes).min(LEASE_NANOS_MAX))
    }
}

impl Core {
    /// Whether reads may be served by a lease, or this replica is configured to propose a lease duration.
    pub fn uses_leases(&self) -> bool {
        self.lease.nanos > 0 || self.config.lease_nanos > 0
    }

    /// The index at which reads that arrived before `now` can be served without asking a quorum. `now` must come from a
    /// clock that never pauses.
    pub fn lease_read_index(&self, now: Time) -> Option<Index> {
        (now < self.lease_end()?).then_some(self.commit)
    }

    /// When this leader's lease ends, unless it is renewed or given up.
    #[inline]
    pub fn lease_end(&self) -> Option<Time> {
        let Lease { nanos, confirmed_at, is_given_up, .. } = *self.lease.get()?;
        let end = confirmed_at?.plus_nanos(nanos - nanos / 8);
        (nanos > 0 && !is_given_up && self.knows_lease_setting()).then_some(end)
    }

    /// Reports that a read index which was requested at `since` has been confirmed.
    #[inline]
    pub fn renew_lease(&mut self, since: Time) {
        if self.role == Role::Leader && self.lease.nanos > 0 {
            self.lease.confirmed_at = self.lease.confirmed_at.max(Some(since));
        }
    }

    /// Whether this leader should call [`Core::propose_lease`].
    pub fn wants_other_lease(&self) -> bool {
        self.lease.nanos != self.config.lease_nanos && self.knows_lease_setting()
    }

    /// Appends the configured lease setting, unless this leader currently refuses entries.
    pub fn propose_lease(&mut self, now: Time) {
        if self.wants_other_lease() && self.refuses_change().is_none() {
            self.note_request(now);
            let mut chunk = RunBuilder::new();
            // No client request has this origin and sequence number, so the entry cannot be mistaken for one.
            chunk.push_control(ControlKind::Lease, u64::MAX, &self.config.lease_nanos.to_le_bytes());
            self.lease.appended = self.append_own(&mut chunk, Origin { replica: self.id, start: 0 });
        }
    }

    /// Reports the lease setting of the newest snapshot. A later entry takes precedence.
    pub fn restore_lease(&mut self, nanos: u64) {
        if self.lease.is_unknown {
            self.set_lease(nanos);
            self.review_lease_wait();
        }
    }

    /// Whether this replica leads, and its log has no lease setting later than the setting in effect.
    fn knows_lease_setting(&self) -> bool {
        let handed = self.apply.handed;
        let is_current = self.log.term_at(handed) == Some(self.term) && self.lease.appended <= handed;
        self.role == Role::Leader && is_current && !self.lease.is_unknown
    }

    pub(super) fn set_lease(&mut self, nanos: u64) {
        (self.lease.nanos, self.lease.is_unknown) = (nanos, false);
        self.lease.shrink();
    }

    /// Called when the replica continues from a snapshot.
    pub(super) fn forget_lease_setting(&mut self) {
        if self.config.leases && !self.is_witness {
            self.lease.is_unknown = true;
        }
    }

    /// Called when the role or the term changes.
    pub(super) fn end_lease(&mut self) {
        if let Some(lease) = self.lease.get_mut() {
            *lease = Lease { nanos: lease.nanos, is_unknown: lease.is_unknown, ..Lease::default() };
            self.lease.shrink();
        }
    }

    /// Called before `TimeoutNow` is sent. That message may start an election at any later time, so the leader uses no
    /// lease for the rest of its term.
    pub(super) fn give_up_lease(&mut self) {
        if self.config.leases && !plant::is("lease-kept-after-a-transfer") {
            self.lease.is_given_up = true;
        }
    }

    /// Called by a candidate that the leader of the previous term has told to campaign.
    pub(super) fn waive_lease_wait(&mut self) {
        let has_waited = self.log.term_at(self.commit).is_some_and(|term| term.next() == self.term);
        if self.config.leases && (has_waited || plant::is("lease-wait-always-waived")) {
            self.lease.waived = self.term;
        }
    }

    pub(super) fn must_wait_for_leases(&self) -> bool {
        self.config.leases && self.lease.waived != self.term && !plant::is("lease-wait-skipped")
    }

    /// Called by a new leader, before it appends anything.
    pub(super) fn begin_lease_wait(&mut self) {
        let nanos = self.longest_lease();
        if nanos > 0 {
            self.lease.wait = Some((self.now, self.now.plus_nanos(nanos)));
        }
    }

    /// When the wait for earlier leaders' leases ends, if this leader is waiting.
    #[inline]
    pub(super) fn lease_wait_end(&self) -> Option<Time> {
        self.lease.get()?.wait.map(|(_, end)| end)
    }

    /// Shortens the lease wait if more lease settings are known now, and advances the commit index if the wait is over.
    #[inline]
    pub(super) fn review_lease_wait(&mut self) {
        if let Some((elected, _)) = self.lease.wait {
            self.review_wait_since(elected);
        }
    }

    #[inline(never)]
    fn review_wait_since(&mut self, elected: Time) {
        let end = elected.plus_nanos(self.longest_lease());
        self.lease.wait = (self.now < end).then_some((elected, end));
        if self.lease.wait.is_none() {
            self.lease.shrink();
            self.maybe_commit();
        }
    }

    fn longest_lease(&self) -> u64 {
        let later = self.log.longest_lease_from(self.apply.handed.next()).filter(|_| !self.lease.is_unknown);
        later.map_or(LEASE_NANOS_MAX, |later| later.max(self.lease.nanos))
    }

    /// See [`Core::hash_timeless`]. The hash is valid only if, between two inputs, either a whole lease duration or a
    /// negligible time passes.
    #[cfg(feature = "model")]
    pub(super) fn hash_lease<H: std::hash::Hasher>(&self, lease: &Lease, state: &mut H) {
        use std::hash::Hash;
        let Lease { nanos, is_unknown, waived, wait, appended, confirmed_at, is_given_up } = lease;
        let is_recent = confirmed_at.is_some_and(|at| self.now.nanos_since(at) < LEASE_NANOS_MAX / 2);
        (nanos, is_unknown, waived, wait.is_some(), appended, is_recent, is_given_up).hash(state);
    }
}
