//! The leader's side of replication (paper sections 5.3, 5.4.2).
//!
//! Invariants: a leader only appends to its log; it commits by counting replicas only for entries of its own term; it
//! counts a member's entries only if acknowledged in this term, and its own only if durable.
//!
//! Every append carries the commit index, and a leader proposes a membership change only when all earlier changes are
//! committed. An append with change n + 1 therefore commits change n, so no log holds two changes that are not known to
//! be committed.

use super::output::{Fetch, FetchError};
use super::pacing::EXEMPT_BYTES_MAX;
use super::progress::{Progress, ProgressState};
use super::ready::ColdRead;
use super::{Core, Role};
use crate::ids::{Index, LogPos, ReplicaId, Term};
use crate::in_place::push_with;
use crate::log::run::{ControlKind, Origin, Run, RunBuilder, encoded_len};
use crate::log::{Slice, configs_decode};
use crate::membership::quorum::{self, Stance};
use crate::message::{Body, Message, SnapshotMeta};
use crate::plant;
use crate::sometimes;
use smallvec::SmallVec;

impl Core {
    /// Ends the leader's round: sends the appends and commit indexes that are due, and starts a read round for the
    /// waiting reads. [`Core::take_output`] calls this method. A caller that wants one broadcast per input calls it
    /// too.
    #[inline]
    pub fn end_round(&mut self) {
        if std::mem::take(&mut self.dirty) && self.role == Role::Leader {
            self.send_all_due();
        }
    }

    fn send_all_due(&mut self) {
        self.start_read_round();
        let members = self.peers.len();
        let mut at = self.first_peer.checked_rem(members).unwrap_or(0);
        for _ in 0..members {
            if self.peers[at].id != self.id {
                self.send_due(at);
            }
            at = if at + 1 == members { 0 } else { at + 1 };
        }
        // A temporary leader (`helps_out`) steps down once a quorum of the voters knows the commit index, and a voter
        // can lead.
        if self.helps_out && self.log.term_at(self.commit) == Some(self.term) && !self.has_more_to_supply() {
            self.become_follower(self.term, None);
        }
    }

    /// Reports that the engine has begun to send the member a snapshot whose last entry is `pos`. Appends pause until
    /// the snapshot arrives.
    pub fn snapshot_sending(&mut self, to: ReplicaId, pos: LogPos) {
        let Some(at) = self.peer(to) else { return };
        self.recheck_state(to);
        let peer = &mut self.peers[at];
        peer.is_sent_snapshot = true;
        if peer.keeps_log {
            peer.snapshot_wanted = false;
        } else {
            peer.become_snapshot(pos.index);
        }
    }

    /// Reports the end of a snapshot transfer. Appends resume on the member's acknowledgement if the transfer
    /// succeeded, or on the next heartbeat response if not.
    pub fn snapshot_finished(&mut self, to: ReplicaId, ok: bool) {
        let Some(at) = self.peer(to) else {
            return;
        };
        let peer = &mut self.peers[at];
        peer.is_sent_snapshot = false;
        if std::mem::take(&mut peer.keeps_log) {
            peer.snapshot_wanted = false;
            return;
        }
        match (peer.state, ok) {
            (ProgressState::Snapshot { .. }, true) => peer.become_probe(),
            (ProgressState::Snapshot { .. }, false) => peer.snapshot_failed(),
            // The snapshot was requested but its transfer never began, so it may be requested again. The member did not
            // fail, so there is no backoff.
            _ if peer.snapshot_wanted => (peer.snapshot_wanted, peer.failures) = (false, 0),
            _ => return,
        }
        peer.paused = true;
    }

    /// Reports that the append after `prev` and all later appends to the member were dropped before they left this
    /// host. The dropped appends are sent again after the member's next response. Earlier appends stay in flight.
    pub fn report_unsent(&mut self, to: ReplicaId, prev: Index) {
        if let Some(at) = self.peer(to) {
            self.peers[at].unsent(prev);
        }
    }

    /// Reports that messages to the member were lost, so that the member is probed again.
    pub fn report_unreachable(&mut self, replica: ReplicaId) {
        if let Some(at) = self.peer(replica)
            && self.peers[at].state == ProgressState::Replicate
            && replica != self.id
        {
            self.peers[at].become_probe();
        }
    }

    /// Completes a cold read. Stale tickets are ignored.
    pub fn fetched(&mut self, ticket: u64, runs: Result<Vec<Run>, FetchError>) {
        let damaged = runs == Err(FetchError::Damaged);
        let runs = runs.ok().filter(|runs| self.is_of_this_log(runs));
        if self.apply.cold.ticket == Some(ticket) {
            self.apply.cold = ColdRead { ticket: None, fetched: runs.unwrap_or_default() }.into();
            if damaged {
                self.need_snapshot(self.configured().next());
            }
            return;
        }
        let Some(at) = self.peers.iter().position(|p| p.cold.ticket == Some(ticket)) else {
            return;
        };
        drop(self.peers[at].cold.take());
        self.dirty = true;
        match runs {
            Some(runs) if runs[0].first() != self.peers[at].next => sometimes!("fetched-what-is-no-longer-next"),
            Some(runs) if self.config.paced => self.peers[at].cold.fetched = runs,
            Some(runs) => self.append_runs(at, SmallVec::from_vec(runs)),
            None => {
                sometimes!("fetched-what-was-compacted");
                // The leader cannot read the member's next entry, so the snapshot must include that entry. After an
                // older snapshot, the member would still need it.
                self.peers[at].snapshot_floor = self.peers[at].snapshot_floor.max(self.peers[at].next);
                self.want_snapshot(at);
            }
        }
    }

    /// Whether fetched runs still match the log: contiguous, decodable and of the right terms.
    fn is_of_this_log(&self, runs: &[Run]) -> bool {
        !runs.is_empty()
            && runs.windows(2).all(|w| w[0].last().next() == w[1].first())
            && runs.iter().all(|r| {
                let here = self.log.term_end(r.first());
                r.is_stripped() == self.is_witness
                    && here.is_some_and(|(term, end)| term == r.term() && end >= r.last())
                    && configs_decode(r)
            })
    }

    #[inline]
    pub(super) fn peer(&self, id: ReplicaId) -> Option<usize> {
        self.peers.iter().position(|p| p.id == id)
    }

    /// Appends to the leader's own log; returns the index of the first entry.
    pub(super) fn append_own(&mut self, chunk: &mut RunBuilder, origin: Origin) -> Index {
        let first = self.log.last().index.next();
        self.append_own_run(chunk.seal(self.term, first, origin));
        first
    }

    #[inline]
    pub(super) fn append_own_run(&mut self, run: Run) {
        assert_eq!(self.role, Role::Leader, "only a leader appends new entries");
        if let Some((ControlKind::Split, _)) = run.control() {
            self.pending_change = run.first();
        }
        self.log.append(run);
        self.dirty = true;
    }

    /// Counts the durable part of the leader's own log like a member's acknowledgement.
    pub(super) fn count_own_log(&mut self) {
        let last = self.log.last().index;
        let durable = self.durability.durable().min(last);
        if let Some(at) = self.peer(self.id)
            && self.peers[at].acknowledged(durable)
        {
            // Witnesses are sent only durable entries, so more entries may be due to them now.
            self.dirty |= !self.membership.witnesses.is_empty();
            self.maybe_commit();
        }
    }

    /// Whether persisting the leader's log would complete a quorum or unblock a witness. The local write usually
    /// finishes before the first acknowledgement arrives, and then its completion need not wake the replica.
    pub(super) fn own_log_decides(&self) -> bool {
        let reached = |p: &Progress| if p.id == self.id { self.log.last().index } else { p.matched };
        self.is_quorum(|p| reached(p) > self.commit) || !self.membership.witnesses.is_empty()
    }

    /// Whether the members for which `agrees` holds are a quorum.
    #[inline]
    pub(super) fn is_quorum(&self, agrees: impl Fn(&Progress) -> bool) -> bool {
        let stance = |p: &Progress| Stance { incoming: p.incoming, outgoing: p.outgoing, agrees: agrees(p) };
        quorum::is_quorum(self.peers.iter().map(stance))
    }

    /// Advances the commit index to the quorum's matched index.
    #[inline]
    pub(super) fn maybe_commit(&mut self) {
        // This method runs several times per entry, but only one call finds a new quorum. So first count the members
        // that are past the commit index, which costs less than sorting their matched indexes.
        let is_open = self.commit < self.log.last().index;
        if is_open && (self.is_quorum(|p| p.matched > self.commit) || plant::is("two-of-five")) {
            self.commit_matched();
        }
    }

    fn commit_matched(&mut self) {
        let index = quorum::joint_index(
            self.peers.iter().filter(|p| p.incoming).map(|p| p.matched),
            self.peers.iter().filter(|p| p.outgoing).map(|p| p.matched),
        );
        if index <= self.commit || self.peers.is_empty() || self.lease_wait_end().is_some() {
            return;
        }
        assert!(index <= self.log.last().index, "majority at {index}, log ends at {:?}", self.log.last());
        // An entry of an earlier term may be on a majority and still be overwritten by a leader that never saw it
        // (paper figure 8). An entry of the leader's own term cannot be overwritten, because every later leader has
        // that entry. Committing it also commits all earlier entries.
        if self.log.term_at(index) == Some(self.term) || plant::is("commit-old-term-by-counting") {
            self.commit_to(index);
            self.dirty = true;
        } else {
            sometimes!("earlier-terms-entries-wait");
        }
    }

    /// Sends a member everything that is due and allowed now.
    fn send_due(&mut self, at: usize) {
        let (last, commit, bounds) = (self.last_for(at), self.commit, self.bounds());
        // A single append may exceed the byte limits. A member that gets nothing because other members used up the
        // round's budget goes first in the next round.
        let before = self.round_bytes;
        loop {
            let spent = self.round_bytes >= self.config.round_bytes_max
                || self.round_bytes - before >= self.config.peer_round_bytes_max;
            let peer = &mut self.peers[at];
            if peer.is_paused() {
                return;
            }
            if peer.is_paced() && peer.next <= self.log.start().index && !peer.is_full(bounds) {
                return self.want_snapshot(at);
            }
            let wants_entries = peer.next <= last && !peer.is_full(bounds) && !peer.is_paced();
            // With pacing, a probe carries no entries, so neither a rejection nor a retry wastes bandwidth.
            peer.owes_empty |= peer.is_paced() && peer.state == ProgressState::Probe && peer.next <= last;
            let has_entries = wants_entries && !spent;
            if wants_entries && spent {
                if self.round_bytes == before {
                    self.first_peer = at;
                }
                self.dirty = true;
            }
            let commit_due = peer.commit_due(commit);
            let probes = peer.state == ProgressState::Probe || self.config.commit_by_append;
            if has_entries || peer.owes_empty || (commit_due && probes) {
                let goes_on = (has_entries && self.append_whole_run(at, last)) || self.append_to(at, has_entries);
                if !(goes_on && has_entries && self.is_due(at)) {
                    return;
                }
                continue;
            }
            if commit_due {
                // The follower itself limits the commit index to its matched prefix.
                peer.sent_commit = commit;
                let to = peer.id;
                let (from, term) = (self.id, self.term);
                push_with(&mut self.outbox.early, || Message { from, to, term, body: Body::Commit { commit } });
            }
            return;
        }
    }

    /// Whether [`Core::send_due`] might have something for this member.
    #[inline]
    fn is_due(&self, at: usize) -> bool {
        let peer = &self.peers[at];
        peer.next <= self.last_for(at) || peer.owes_empty || peer.commit_due(self.commit) || self.helps_out
    }

    /// The last index that can be sent to the member. A witness gets only entries that are durable on the leader.
    /// Otherwise a leader crash could leave the witness with entries whose payloads exist nowhere, and the witness
    /// would refuse its vote to every candidate. For the same reason a witness also waits for the other voters: see
    /// `witness_hold`.
    #[inline]
    pub(super) fn last_for(&self, at: usize) -> Index {
        let last = self.log.last().index;
        if self.peers[at].witness { self.last_for_witness(last) } else { last }
    }

    #[inline(never)]
    fn last_for_witness(&self, last: Index) -> Index {
        self.witnesses_held_at().unwrap_or(last).min(last).min(self.durability.durable())
    }

    /// A fast path for [`Core::append_to`], if the member lacks exactly one small run that ends at `last`. Sends that
    /// run without moving it. Returns whether the fast path applied.
    #[inline]
    fn append_whole_run(&mut self, at: usize, last: Index) -> bool {
        let peer = &self.peers[at];
        let index = peer.next.prev();
        let Some(run) = self.log.whole_run(peer.next, last, self.config.append_bytes_max) else { return false };
        let (entries, bytes) = (run.count() as u64, run.encoded_len());
        let is_plain = !peer.witness && peer.inflight_bytes() + bytes as u64 <= EXEMPT_BYTES_MAX;
        let Some(term) = self.log.term_at(index).filter(|_| is_plain) else { return false };
        let (prev, commit) = (LogPos::new(term, index), self.commit);
        push_with(&mut self.outbox.early, || {
            let body = Body::Append { prev, commit, runs: SmallVec::inline([run.clone()]) };
            Message { from: self.id, to: peer.id, term: self.term, body }
        });
        self.count_append(at, entries, bytes);
        true
    }

    /// Sends one append, with entries or without, or marks the member as paced so that the caller sends the entries
    /// later. Returns false if the member must wait for a disk read or a snapshot.
    #[inline(never)]
    fn append_to(&mut self, at: usize, with_entries: bool) -> bool {
        let next = self.peers[at].next;
        if self.log.term_at(next.prev()).is_none() {
            self.want_snapshot(at);
            return false;
        }
        let mut runs = SmallVec::new();
        if with_entries {
            let is_small =
                |runs: &[Run]| self.peers[at].inflight_bytes() + encoded_len(runs) as u64 <= EXEMPT_BYTES_MAX;
            match self.log.entries(next, self.last_for(at), self.config.append_bytes_max) {
                Slice::Runs(found) if !self.config.paced || is_small(&found) => runs = found,
                Slice::Compacted => {
                    self.want_snapshot(at);
                    return false;
                }
                Slice::Cold { hi } if !self.config.paced => {
                    let fetch = self.fetch_for(at, hi, self.config.append_bytes_max);
                    self.outbox.cold.fetches.push(fetch);
                    return false;
                }
                Slice::Runs(_) | Slice::Cold { .. } => {
                    self.peers[at].set_paced(true);
                    return true;
                }
            }
        }
        self.append_runs(at, runs);
        true
    }

    /// Starts reading the member's next entries from disk.
    pub(super) fn fetch_for(&mut self, at: usize, hi: Index, bytes_max: usize) -> Fetch {
        sometimes!("follower-fed-from-disk");
        let ticket = self.next_ticket();
        self.peers[at].cold = ColdRead { ticket: Some(ticket), fetched: Vec::new() }.into();
        Fetch { ticket, lo: self.peers[at].next, hi, bytes_max }
    }

    pub(super) fn append_runs(&mut self, at: usize, mut runs: SmallVec<Run, 1>) {
        let index = self.peers[at].next.prev();
        // An append without its predecessor's term could never be checked against the follower's log.
        let Some(term) = self.log.term_at(index) else {
            return self.want_snapshot(at);
        };
        runs.truncate(self.config.append_runs_max);
        let entries = runs.iter().map(|r| r.count() as u64).sum();
        if self.peers[at].witness && !plant::is("payload-to-witness") {
            runs.iter_mut().for_each(|run| *run = run.strip());
        }
        self.count_append(at, entries, encoded_len(&runs));
        let body = Body::Append { prev: LogPos::new(term, index), commit: self.commit, runs };
        self.send_early(self.peers[at].id, self.term, body);
    }

    /// Records an append in the member's progress and in the round's budget.
    #[inline(always)]
    fn count_append(&mut self, at: usize, entries: u64, bytes: usize) {
        let (commit, bounds) = (self.commit, self.bounds());
        self.round_bytes = self.round_bytes.saturating_add(bytes);
        let peer = &mut self.peers[at];
        peer.sent(entries, bytes, bounds);
        peer.sent_commit = commit;
        // Do not record the send time of a repeated probe: a response to an earlier probe would then yield a wrong
        // round-trip time.
        if entries > 0 || (peer.is_paced() && peer.state == ProgressState::Probe && peer.failures <= 1) {
            peer.sent_at = self.now;
        }
    }

    /// Requests a snapshot for a member that needs compacted entries: once, and only if the member is active.
    pub(super) fn want_snapshot(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        if peer.witness {
            return self.send_witness_snapshot(at);
        }
        if peer.is_sent_snapshot && peer.keeps_log {
            // The snapshot that is already being sent will replace the compacted entries that the member lacks.
            peer.paused = true;
            return;
        }
        peer.keeps_log = false;
        if peer.active && !peer.snapshot_wanted {
            peer.snapshot_wanted = true;
            self.outbox.cold.snapshots_wanted.push(peer.id);
        }
    }

    /// Sends a witness the log position and membership that replace compacted entries or the initial membership. The
    /// message is small and needs no stream. If the message is lost, the witness rejects the next probe, and the leader
    /// sends the message again.
    fn send_witness_snapshot(&mut self, at: usize) {
        let index = self.configured();
        let term = self.log.term_at(index).expect("the last index handed out is in the log or is its start");
        let membership = (*self.membership).clone();
        let peer = &mut self.peers[at];
        peer.become_snapshot(index);
        peer.become_probe();
        peer.paused = true;
        let to = peer.id;
        let meta = SnapshotMeta { pos: LogPos::new(term, index), membership };
        self.send_early(to, self.term, Body::WitnessSnapshot(Box::new(meta)));
    }

    /// Handles a member's request for a snapshot. Ignores the request if a snapshot is in progress, or if no snapshot
    /// could be recent enough. The member then retries.
    pub(super) fn on_snapshot_needed(&mut self, from: ReplicaId, at_least: Index) {
        let Some(at) = self.peer(from) else { return self.on_asked_for_state() };
        self.recheck_state(from);
        let handed = self.apply.handed;
        let peer = &mut self.peers[at];
        peer.active = true;
        peer.snapshot_floor = at_least;
        let is_served = peer.is_sent_snapshot || peer.snapshot_wanted;
        if handed < at_least || is_served || matches!(peer.state, ProgressState::Snapshot { .. }) {
            return;
        }
        self.want_snapshot(at);
        // Usually the member has lost only its state machine's state, so appends can continue. A member that lost
        // entries ignores appends until it has the snapshot.
        let peer = &mut self.peers[at];
        peer.keeps_log = peer.snapshot_wanted;
    }

    /// Sends the periodic heartbeats, except to covered members (see `delegation`). Also skips members with recent
    /// appends and acknowledgements, which serve the same purpose. If either kind of message stops, heartbeats resume
    /// one interval later.
    pub(super) fn broadcast_heartbeats(&mut self) {
        let interval = self.config.heartbeat_interval_nanos;
        for at in 0..self.peers.len() {
            let peer = &self.peers[at];
            // Only a heartbeat can offer delegation. A suspected host is probed by host heartbeats instead.
            let awaits_offer = self.config.delegates && !peer.delegated;
            let is_probed = self.config.delegates && self.is_suspected(peer.id);
            if !(self.is_covered(peer) || is_probed || (peer.flows(self.now, interval) && !awaits_offer)) {
                self.peers[at].heartbeat_pending = true;
                self.count_heartbeat(at);
                self.send_heartbeat(at);
            }
        }
    }

    pub(super) fn send_heartbeat(&mut self, at: usize) {
        let peer = &self.peers[at];
        if peer.id == self.id {
            return;
        }
        // Cap the commit index at what the member has acknowledged, because its log may differ after that index.
        let commit = self.commit.min(peer.matched);
        let body = Body::Heartbeat { commit, read_round: self.open_read_round(), delegate: self.config.delegates };
        self.send_early(peer.id, self.term, body);
    }

    pub(super) fn on_heartbeat_response(
        &mut self,
        from: ReplicaId,
        read_round: u64,
        overloaded: bool,
        delegated: bool,
    ) {
        let Some(at) = self.peer(from) else {
            self.dropped += 1;
            return;
        };
        self.count_heartbeat_response(at);
        let peer = &mut self.peers[at];
        peer.active = true;
        if peer.overloaded && !overloaded {
            sometimes!("follower-has-room-again");
            peer.paused = false;
            self.dirty = true;
        }
        peer.overloaded = overloaded;
        peer.has_answered = true;
        // Check for lost appends once per periodic heartbeat, not once per read round.
        if std::mem::take(&mut peer.heartbeat_pending) {
            self.check_for_loss(at);
        }
        self.confirm_read_round(at, read_round);
        self.set_member_delegated(at, delegated);
    }

    /// Sends another append, which may be empty, after unacknowledged appends. The member rejects the new append if the
    /// earlier appends were lost. If the caller delivers appends in order, slow appends cause no rejection.
    fn check_for_loss(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        let probes = peer.state == ProgressState::Probe;
        if std::mem::take(&mut peer.paused) && probes {
            peer.set_paced(true);
            self.attempt_failed(at);
        } else {
            peer.backoff = peer.backoff.saturating_sub(1);
        }
        let peer = &mut self.peers[at];
        if probes || peer.matched < self.log.last().index {
            // A paced member with no appends in flight cannot have lost any.
            peer.owes_empty |= probes || !peer.is_paced() || peer.inflight() > 0;
            self.dirty = true;
        }
    }

    pub(super) fn on_accepted(&mut self, from: ReplicaId, matched: Index) {
        let Some(at) = self.peer(from).filter(|_| from != self.id) else {
            self.dropped += 1;
            return;
        };
        let (start, last) = (self.log.start().index, self.log.last().index);
        if matched > last {
            // The member has committed entries that this leader lacks. A probe at the end of the leader's log lets the
            // member detect this violation.
            if self.peers[at].state == ProgressState::Probe {
                self.peers[at].next = last.next();
            }
            self.dropped += 1;
            return;
        }
        self.count_response(at);
        let peer = &mut self.peers[at];
        peer.active = true;
        // A response that leaves `matched` unchanged answers a probe only if the probe started right after `matched`.
        // Otherwise the response belongs to an append from an earlier term of this leader.
        let answers = peer.next == matched.next();
        let probe_answered = peer.matched == matched && peer.state == ProgressState::Probe && answers;
        if !peer.acknowledged(matched) && !probe_answered {
            return;
        }
        peer.acked_at = self.now;
        peer.settle(start);
        peer.backoff = 0;
        if matched == last {
            peer.failures = 0;
            peer.set_paced(false);
        }
        self.maybe_commit();
        // The acknowledgement may have made room for more in-flight appends, or advanced the commit index. Request
        // another round only if there is something to send.
        self.dirty |= self.is_due(at);
        if self.peers[at].witness {
            self.witness_acknowledged();
        } else {
            self.dirty |= !self.membership.witnesses.is_empty() && self.has_witness_peer();
        }
        if self.transferee == Some(from) {
            self.maybe_send_timeout_now();
        }
    }

    /// Records the member's acknowledgement through `matched`, then pauses replication until the member's host has
    /// capacity again.
    pub(super) fn on_paused(&mut self, from: ReplicaId, matched: Index) {
        let dropped = self.dropped;
        self.on_accepted(from, matched);
        if let Some(at) = self.peer(from)
            && self.dropped == dropped
        {
            let peer = &mut self.peers[at];
            peer.overloaded = true;
            if peer.state == ProgressState::Replicate {
                peer.become_probe();
            }
        }
    }

    pub(super) fn on_rejected(&mut self, from: ReplicaId, rejected: Index, hint: LogPos) {
        let Some(at) = self.peer(from) else {
            self.dropped += 1;
            return;
        };
        // The follower's log has `hint.term` at `hint.index`, and no later entry of that term up to `rejected`. The
        // logs cannot agree where the leader's log has a higher term, so each side skips whole terms, not single
        // entries.
        let guess =
            if hint.term > Term::ZERO { self.log.find_conflict(hint.index, hint.term).index } else { hint.index };
        let guess = guess.min(self.log.last().index);
        let peer = &mut self.peers[at];
        peer.active = true;
        // All logs match at index 0, so only a joining replica without a membership rejects an append there.
        if rejected.is_zero() && peer.state == ProgressState::Probe && peer.matched.is_zero() {
            return self.want_snapshot(at);
        }
        let (state, next) = (peer.state, peer.next);
        if peer.rejected(rejected, guess) {
            peer.owes_empty = true;
            self.dirty = true;
            // A rejection that moves a probe to an earlier index is a normal step in the search for the point where the
            // logs agree, so it does not count as a failure.
            if state == ProgressState::Replicate || peer.next == next {
                self.attempt_failed(at);
            }
        }
    }
}
