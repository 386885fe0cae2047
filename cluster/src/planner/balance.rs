//! Evens out the hosts by moving replicas from the most loaded host to the least loaded one that can take them.
//!
//! A replica moves only if the two hosts' loads differ by more than its weight, so each move lowers the sum of the
//! squares of the loads. Balancing therefore ends, and leaves a cluster in which it would move nothing.

use super::Reason;
use super::draft::Draft;
use super::hosts::{HostIndex, Hosts};
use super::weights::Footprint;
use longboat_raft::Rng;
use std::collections::BinaryHeap;

/// First redirects the replicas that move anyway, which costs no step. Then moves further replicas, if `may_add_steps`.
pub(super) fn run(drafts: &mut [Draft<'_>], hosts: &mut Hosts, may_add_steps: bool) {
    while pass(drafts, hosts, false, usize::MAX) {}
    if may_add_steps {
        relieve(drafts, hosts);
    }
    let (targets, load) = (hosts.targets().count(), hosts.targets().map(|at| hosts.load(at)).sum::<usize>());
    if may_add_steps && targets > 0 {
        // Hosts are first filled only up to the mean load, so that none receives a replica and then has to give one
        // away.
        pass(drafts, hosts, true, load / targets);
        pass(drafts, hosts, true, load.div_ceil(targets));
        while pass(drafts, hosts, true, usize::MAX) {}
    }
}

/// Moves as many ranges off each host that is out of disk space as it takes to free enough space.
fn relieve(drafts: &mut [Draft<'_>], hosts: &mut Hosts) {
    for from in Vec::from_iter(hosts.targets().filter(|at| hosts.is_overfull(*at))) {
        for draft in drafts.iter_mut() {
            let Some((seat, _)) = draft.movable_on(from).filter(|_| hosts.is_overfull(from)) else { continue };
            let replica = draft.footprint(Some(seat), hosts);
            if let Some(to) = draft.alternative(seat, hosts).filter(|_| replica.bytes > 0) {
                draft.relocate(seat, to, Reason::Balance);
                hosts.shift(replica, Some(from), Some(to));
            }
        }
    }
}

/// Tries once to move each replica to a less loaded host, whose load must stay within `load_max`. Returns whether any
/// moved.
fn pass(drafts: &mut [Draft<'_>], hosts: &mut Hosts, may_add_steps: bool, load_max: usize) -> bool {
    let loads = || hosts.targets().map(|at| hosts.load(at));
    let (lowest, highest) = (loads().min().unwrap_or(0), loads().max().unwrap_or(0));
    let tolerance = hosts.weights().tolerance(highest);
    if highest <= lowest + tolerance || lowest >= load_max {
        return false;
    }
    let mut offers = offers(drafts, hosts, may_add_steps);
    let mut sources: BinaryHeap<_> = hosts.targets().map(|at| (hosts.load(at), at)).collect();
    let mut has_moved = false;
    while let Some((_, from)) = sources.pop() {
        // A host at the limit gives nothing away, and neither does a host within the tolerance of the least loaded
        // host.
        let floor = if load_max == usize::MAX { lowest + tolerance } else { load_max };
        let load = hosts.load(from);
        while let Some((_, _, group)) = offers[from].pop().filter(|_| load > floor) {
            let draft = &mut drafts[group];
            let Some((seat, _)) = draft.movable_on(from) else { continue };
            let replica @ Footprint { weight, .. } = draft.footprint(Some(seat), hosts);
            let is_lighter =
                |to: &HostIndex| hosts.load(*to) + weight <= load_max && hosts.load(*to) + weight.max(tolerance) < load;
            if let Some(to) = draft.alternative(seat, hosts).filter(is_lighter) {
                draft.relocate(seat, to, Reason::Balance);
                hosts.shift(replica, Some(from), Some(to));
                sources.push((load - weight, from));
                has_moved = true;
                break;
            }
        }
    }
    has_moved
}

/// Lists each host's movable replicas, with those that move anyway last.
///
/// The replicas that need not move are in an order that differs between hosts. Otherwise all hosts would give
/// away the same groups, which would then share the same hosts, and could only move one member at a time.
fn offers(drafts: &[Draft<'_>], hosts: &Hosts, may_add_steps: bool) -> Vec<Vec<(bool, u64, usize)>> {
    let mut offers = vec![Vec::new(); hosts.len()];
    for (group, draft) in drafts.iter().enumerate() {
        for host in draft.hosts() {
            if let Some((_, is_moving)) = draft.movable_on(host).filter(|(_, is_moving)| *is_moving || may_add_steps) {
                let order = Rng::new(draft.id().0 ^ hosts.id(host).0.rotate_left(32)).next();
                offers[host].push((is_moving, order, group));
            }
        }
    }
    offers.iter_mut().for_each(|offers| offers.sort_unstable());
    offers
}
