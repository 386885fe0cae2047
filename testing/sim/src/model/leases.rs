//! Lease reads, as the engine serves them, and the invariant that makes them safe.
//!
//! The replicas' clocks are coupled in one way only: a single action advances all of them by a lease's duration. This
//! models what leases assume, that no clock advances by the whole duration before the holder's clock has ended its
//! lease.

use super::act::{Action, Model, Next};
use super::state::{Budget, State};
use longboat_raft::{Core, LEASE_NANOS_MAX, ReadReady, Role, Time};
use std::hash::Hash;

/// When each of a replica's unconfirmed reads was requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadTimes(Vec<(u64, Time)>);

impl ReadTimes {
    /// Serves a read under the lease if there is one. Otherwise notes when the read began, so that its confirmation can
    /// renew the lease.
    pub(crate) fn start(&mut self, core: &Core, now: Time, context: u64) -> Option<ReadReady> {
        let index = core.lease_read_index(now);
        self.0.extend((index.is_none() && core.uses_leases()).then_some((context, now)));
        index.map(|_| ReadReady { context, index })
    }

    /// Renews the lease with the reads that were confirmed.
    pub(crate) fn finish(&mut self, core: &mut Core, reads: &[ReadReady]) {
        for read in reads {
            let asked = self.0.extract_if(.., |(context, _)| *context == read.context);
            asked.filter(|_| read.index.is_some()).for_each(|(_, since)| core.renew_lease(since));
        }
    }

    pub(crate) fn hash(&self, now: Time, state: &mut impl std::hash::Hasher) {
        let is_recent = |(context, since): &(u64, Time)| (*context, now.nanos_since(*since) < LEASE_NANOS_MAX / 2);
        self.0.iter().map(is_recent).collect::<Vec<_>>().hash(state);
    }
}

impl Model {
    /// Lets a lease's duration pass everywhere: first on replicas that may hold a lease, then on replicas that wait for
    /// a lease to end.
    pub(super) fn elapse(&mut self, state: &State) -> Next {
        let mut order: Vec<u8> = (0..state.nodes.len() as u8).collect();
        order.sort_by_key(|node| self.node(state, *node).core.waits_for_leases());
        let mut next = Box::new(state.clone());
        for node in order {
            match self.next(&next, Action::Tick { node }) {
                Next::State(state) => next = state,
                Next::Nothing => {}
                wrong => return wrong,
            }
        }
        next.spend(Budget::Elapses);
        Next::State(next)
    }

    /// While a replica has a lease, no leader of a later term may commit.
    pub(super) fn check_leases(&self, state: &State) -> Result<(), String> {
        let nodes = || state.nodes.iter().map(|id| self.nodes.at(*id));
        for holder in nodes().filter(|node| node.core.lease_read_index(node.now()).is_some()) {
            let may_commit = |core: &&Core| core.role() == Role::Leader && !core.waits_for_leases();
            if let Some(later) =
                nodes().map(|node| &node.core).filter(may_commit).find(|core| core.term() > holder.core.term())
            {
                return Err(format!(
                    "replica {} may commit while replica {} has a lease",
                    later.replica(),
                    holder.id()
                ));
            }
        }
        Ok(())
    }
}
