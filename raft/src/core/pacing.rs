//! Lets the caller decide when a leader sends entries, so that many groups can share a link, and spaces out the
//! attempts to replicate to a member that makes no progress. Used only if `CoreConfig::paced` is set.
//!
//! A member that is up to date gets small appends at once. A member that lags, or has many bytes in flight, is *paced*
//! until it has been sent the whole log: the caller then decides when the member gets entries. After each output the
//! caller asks for the member's [`Demand`], and decides when to serve that demand.
//!
//! Invariant: pacing only delays entries. Heartbeats and commit indexes never wait for the caller, nor do the empty
//! appends that detect losses.

use super::Core;
use super::output::{Event, Fetch};
use super::progress::{Progress, ProgressState};
use crate::ids::ReplicaId;
use crate::log::Slice;
use crate::log::run::encoded_len;
use crate::message::Message;
use smallvec::SmallVec;

/// The most bytes in flight to a member that is not paced.
pub(super) const EXEMPT_BYTES_MAX: u64 = 16 << 10;
/// The number of failed attempts that are retried without backoff. A lossy network causes a few failures in a row.
const FAILURES_FREE: u8 = 4;
/// The number of failed attempts after which a member is reported as stalled.
const FAILURES_REPORTED: u8 = 8;
/// The longest backoff, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u64 = 2;

/// What a paced member needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// The member's next entries are not in memory: see [`Core::read_paced`].
    Read,
    /// The member's next entries are ready: see [`Core::send_paced`].
    Send,
}

impl Core {
    /// The members that have a [`Demand`].
    pub fn demanding(&self) -> impl Iterator<Item = ReplicaId> {
        self.peers.iter().filter(|p| p.is_paced() && self.demand(p.id).is_some()).map(|p| p.id)
    }

    /// The member's replication progress, or `None` if no acknowledgements can be expected from the member. An
    /// overloaded member is not probed, so the loss of its appends would go unnoticed.
    pub fn replicating(&self, to: ReplicaId) -> Option<&Progress> {
        let is_present = !self.is_gone(to) && !self.lagging().contains(&to);
        let peer = self.progress(to).filter(|p| is_present && p.state == ProgressState::Replicate);
        peer.filter(|p| !p.overloaded && !self.is_unresponsive(p))
    }

    /// What the member needs next, if it is paced and is waiting for the caller to read or send its entries.
    pub fn demand(&self, to: ReplicaId) -> Option<Demand> {
        let peer = self.replicating(to).filter(|p| p.is_paced() && !p.is_blocked() && !p.is_full(self.bounds()))?;
        let is_in_log = self.log.start().index < peer.next && peer.next <= self.last_for(self.peer(to)?);
        let is_ready = has_fetched(peer) || peer.next >= self.log.cached_from();
        is_in_log.then_some(if is_ready { Demand::Send } else { Demand::Read })
    }

    /// Serves a [`Demand::Read`] with a read of about `bytes_max`, unless a read is in progress.
    pub fn read_paced(&mut self, to: ReplicaId, bytes_max: usize) -> Option<Fetch> {
        let at = self.peer(to).filter(|&at| self.peers[at].cold.ticket.is_none())?;
        let Slice::Cold { hi } = self.next_entries(at, bytes_max) else { return None };
        Some(self.fetch_for(at, hi, bytes_max.min(self.config.append_bytes_max)))
    }

    /// The size of the entries that [`Core::send_paced`] would send.
    pub fn demand_bytes(&self, to: ReplicaId, bytes_max: usize) -> usize {
        match self.peer(to).map(|at| self.next_entries(at, bytes_max)) {
            Some(Slice::Runs(runs)) => encoded_len(&runs),
            _ => 0,
        }
    }

    /// Serves a [`Demand::Send`] with an append of at most `bytes_max`, or of one entry or cold read. Returns the
    /// append and the size of its entries. The append is an early message, and must follow the early messages of the
    /// last output.
    ///
    /// Panics if the member has no such demand.
    pub fn send_paced(&mut self, to: ReplicaId, bytes_max: usize) -> (Message, usize) {
        assert_eq!(self.demand(to), Some(Demand::Send), "replica {to} has no entries ready");
        let at = self.peer(to).expect("only members have a demand");
        let Slice::Runs(runs) = self.next_entries(at, bytes_max) else { unreachable!("the entries are ready") };
        let before = self.peers[at].inflight_bytes();
        self.append_runs(at, runs);
        let last = self.last_for(at);
        let peer = &mut self.peers[at];
        drop(peer.cold.take());
        peer.set_paced(peer.next <= last);
        (self.outbox.early.pop().expect("an append was just queued"), (peer.inflight_bytes() - before) as usize)
    }

    fn next_entries(&self, at: usize, bytes_max: usize) -> Slice {
        let peer = &self.peers[at];
        if has_fetched(peer) {
            return Slice::Runs(SmallVec::from(&peer.cold.fetched[..]));
        }
        self.log.entries(peer.next, self.last_for(at), bytes_max.min(self.config.append_bytes_max))
    }

    /// Records a replication attempt that did not advance the member's log. After the first few failures, doubles the
    /// wait before the next attempt.
    pub(super) fn attempt_failed(&mut self, at: usize) {
        if !self.config.paced {
            return;
        }
        let longest = u8::try_from(BACKOFF_TIMEOUTS_MAX * self.heartbeats_per_timeout()).unwrap_or(u8::MAX);
        let peer = &mut self.peers[at];
        peer.failures = peer.failures.saturating_add(1);
        if let Some(doublings) = peer.failures.checked_sub(FAILURES_FREE + 1) {
            peer.backoff = 2u8.saturating_pow(doublings.into()).min(longest);
        }
        if peer.failures == FAILURES_REPORTED {
            self.outbox.cold.events.push(Event::ReplicationStalled { to: peer.id, matched: peer.matched });
        }
    }

    /// Counts a periodic heartbeat as unanswered, and frees the entries that were read for a member that has stopped
    /// responding.
    pub(super) fn count_heartbeat(&mut self, at: usize) {
        self.peers[at].unanswered = self.peers[at].unanswered.saturating_add(self.config.paced.into());
        if self.is_unresponsive(&self.peers[at]) {
            drop(self.peers[at].cold.take());
        }
    }

    /// Marks a member as unresponsive. A member on a suspected host gets no heartbeats, so the count of unanswered
    /// heartbeats would never show that it is unresponsive.
    pub(super) fn mark_unresponsive(&mut self, at: usize) {
        self.peers[at].unanswered = if self.config.paced { u16::MAX } else { 0 };
        drop(self.peers[at].cold.take());
    }

    /// When an unresponsive member answers a heartbeat again, the appends in flight to it were probably lost, and it
    /// would reject later appends. So the member counts as unresponsive until it has responded to an append.
    pub(super) fn count_heartbeat_response(&mut self, at: usize) {
        if self.peers[at].inflight() == 0 || !self.is_unresponsive(&self.peers[at]) {
            self.count_response(at);
        }
    }

    /// Records a response from the member. An unresponsive member that responds again may have been repaired, so
    /// replication to it is retried without backoff.
    #[inline]
    pub(super) fn count_response(&mut self, at: usize) {
        if self.is_unresponsive(&self.peers[at]) {
            (self.peers[at].failures, self.peers[at].backoff) = (0, 0);
            self.dirty = true;
        }
        self.peers[at].unanswered = 0;
    }

    /// Whether the member has ignored heartbeats for an election timeout.
    #[inline]
    pub(super) fn is_unresponsive(&self, peer: &Progress) -> bool {
        peer.unanswered > 0 && u64::from(peer.unanswered) > self.heartbeats_per_timeout()
    }

    pub(super) fn heartbeats_per_timeout(&self) -> u64 {
        let heartbeats = self.config.election_timeout_nanos.div_ceil(self.config.heartbeat_interval_nanos.max(1));
        heartbeats.min(u64::from(u16::MAX - 1))
    }
}

fn has_fetched(peer: &Progress) -> bool {
    peer.cold.fetched.first().is_some_and(|run| run.first() == peer.next)
}
