//! Model checker support: state hashing, and completing the batches of a cloned core. Requires the `model` feature.
//!
//! Two cores with equal hashes must behave the same, provided that time advances as [`Core::hash_timeless`] requires.
//! This module must not depend on how states are explored.

use super::{Core, Role};
use crate::error::Violation;
use crate::log::run::Run;
use std::hash::{Hash, Hasher};

impl Core {
    /// Hashes all state that determines the core's behaviour. The total time between any two inputs must be either less
    /// than one election timeout or more than two.
    ///
    /// The clock, the timers and the randomised timeout then matter only for whether the leader was heard within an
    /// election timeout. That fact is hashed instead. Batch numbers only enforce order, the drop counter is a
    /// statistic, and the configuration is constant. Every field is named so that adding a field forces a decision
    /// here.
    pub fn hash_timeless<H: Hasher>(&self, state: &mut H) {
        let Self {
            config,
            id: _,
            rng: _,
            now,
            role,
            term,
            vote,
            leader,
            log,
            durability,
            commit,
            apply,
            membership,
            is_voter,
            is_witness,
            guard,
            catch_up_to,
            overloaded,
            machine_stalled,
            spilling,
            willingness,
            is_needed,
            pending_change,
            election_base,
            election_timeout_nanos: _,
            heartbeat_base: _,
            votes,
            verified,
            leader_commit,
            peers,
            dirty,
            asked_to_help,
            helps_out,
            transferee,
            transfer,
            removal,
            rounds,
            round_bytes: _,
            first_peer,
            reads,
            lease,
            fences,
            witness_hold,
            quiesce,
            delegation,
            campaign_due,
            last_ticket,
            outbox: _,
            announced,
            dropped: _,
        } = self;
        let fresh = now.nanos_since(*election_base) < config.election_timeout_nanos;
        (role, term, vote, leader, fresh).hash(state);
        log.hash(state);
        durability.hash_without_numbers(state);
        (commit, apply, membership, is_voter, pending_change).hash(state);
        votes.hash(state);
        (is_witness, guard, catch_up_to, overloaded, machine_stalled, willingness, is_needed).hash(state);
        (removal, first_peer, verified, leader_commit).hash(state);
        self.hash_transfer(transfer, state);
        self.hash_rounds(rounds, state);
        self.hash_lease(lease, state);
        peers.hash(state);
        (dirty, asked_to_help, helps_out, transferee).hash(state);
        (reads, fences, witness_hold, spilling, last_ticket, announced).hash(state);
        (delegation.delegated, delegation.resting, campaign_due).hash(state);
        self.hash_quiesce(quiesce, state);
    }

    /// Like [`Core::persisted`] for the oldest batch of a cloned core, which has no tokens. Returns false if no batch
    /// is in flight.
    ///
    /// # Errors
    /// See [`Core::persisted`].
    pub fn persisted_oldest(&mut self) -> Result<bool, Violation> {
        match self.durability.oldest_token() {
            Some(token) => self.persisted(token).map(|()| true),
            None => Ok(false),
        }
    }

    /// The runs in memory, oldest first: a suffix of the log.
    pub fn runs_in_memory(&self) -> impl Iterator<Item = &Run> {
        self.log.runs()
    }

    /// Whether this replica would campaign if its election timeout passed now.
    pub fn would_campaign(&self) -> bool {
        self.role != Role::Leader && self.may_time_out() && self.may_campaign()
    }

    /// Whether this replica leads, and still waits for the leases of earlier leaders.
    pub fn waits_for_leases(&self) -> bool {
        self.lease_wait_end().is_some()
    }

    /// Whether this replica leads although it was removed. It leads only until the other members know what is
    /// committed.
    pub fn helps_out(&self) -> bool {
        self.helps_out
    }
}
