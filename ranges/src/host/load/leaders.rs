//! Gives the leadership of busy ranges to hosts that lead less load.
//!
//! Invariant: after a move, the target has less load than the source had before the move, by a margin. So leaders
//! cannot move back and forth for ever.

use super::history::History;
use longboat::{GroupId, HostId};
use longboat_engine::{AdminRequest, GroupShared, HostShared};
use std::collections::BTreeMap;
use std::time::Duration;

/// The percentage by which the target's load after a move must be below the source's load before the move.
const MARGIN_PERCENT: u64 = 10;
/// The most moves in a tick.
const MOVES_MAX: usize = 8;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A range that this host leads, its requests per second, and the hosts that could lead it.
struct Movable {
    group: GroupId,
    rate: u64,
    successors: Vec<HostId>,
}

pub(super) fn leads(replica: &GroupShared) -> bool {
    replica.leader().is_some_and(|(_, leader)| leader == replica.replica)
}

/// The requests per second of the ranges that this host leads.
pub(super) fn led_rate(host: &HostShared, histories: &BTreeMap<GroupId, History>) -> u64 {
    let is_led = |group: &GroupId| host.group(*group).is_some_and(|replica| leads(&replica));
    histories.iter().filter(|(group, _)| is_led(group)).map(|(_, history)| history.rate()).sum()
}

/// Moves leaders to less busy hosts. `peers` has the [`led_rate`] of each other host.
pub(super) fn balance(
    host: &HostShared,
    histories: &mut BTreeMap<GroupId, History>,
    busy_rate: u64,
    mut peers: BTreeMap<HostId, u64>,
) {
    peers.retain(|peer, _| host.health_of(*peer).is_fit());
    let mut movable = Vec::new();
    for (&group, history) in histories.iter_mut().filter(|(_, history)| history.rate() >= busy_rate) {
        match host.group(group).filter(|replica| leads(replica)) {
            None => history.unsettle(),
            Some(replica) if history.is_settled() => {
                let members = replica.membership();
                let successors = members.voters.difference(&members.witnesses).filter_map(|id| members.host_of(*id));
                movable.push(Movable { group, rate: history.rate(), successors: successors.collect() });
            }
            Some(_) => {}
        }
    }
    for (group, to) in plan(led_rate(host, histories), movable, peers) {
        histories.entry(group).and_modify(History::unsettle);
        let Some(replica) = host.group(group) else { continue };
        let members = replica.membership();
        let Some(&successor) = members.voters.iter().find(|id| members.host_of(**id) == Some(to)) else { continue };
        tracing::debug!(%group, %to, "moving the leader of a busy range");
        // After a failure, a later tick plans again.
        drop(
            replica.request(replica.deadline_after(TRANSFER_TIMEOUT), |reply| AdminRequest::Transfer(successor, reply)),
        );
    }
}

/// Chooses, again and again, the move that leaves the busier of its two hosts with the least load.
fn plan(mut own: u64, mut movable: Vec<Movable>, mut peers: BTreeMap<HostId, u64>) -> Vec<(GroupId, HostId)> {
    let mut moves = Vec::new();
    while moves.len() < MOVES_MAX {
        let options = movable.iter().enumerate().flat_map(|(at, range)| {
            let known = range.successors.iter().filter_map(|to| Some((*to, peers.get(to)?.saturating_add(range.rate))));
            let gainful = known.filter(move |(_, after)| *after <= own.saturating_mul(100 - MARGIN_PERCENT) / 100);
            gainful.map(move |(to, after)| (after.max(own.saturating_sub(range.rate)), after, at, to))
        });
        let Some((_, after, at, to)) = options.min() else { break };
        let range = movable.swap_remove(at);
        own = own.saturating_sub(range.rate);
        peers.insert(to, after);
        moves.push((range.group, to));
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The targets of the moves of a host that leads ranges with these rates.
    fn targets(rates: &[u64], peers: [u64; 2]) -> Vec<u64> {
        let hosts = [HostId(2), HostId(3)];
        let movable =
            (0..).zip(rates).map(|(id, &rate)| Movable { group: GroupId(id), rate, successors: hosts.into() });
        let moves = plan(rates.iter().sum(), movable.collect(), hosts.into_iter().zip(peers).collect());
        moves.into_iter().map(|(_, to)| to.0).collect()
    }

    #[test]
    fn leaders_move_only_while_that_evens_out_the_load() {
        assert_eq!(targets(&[3_000; 4], [0, 0]), [2, 3]);
        assert_eq!(targets(&[3_000; 2], [3_000, 3_000]), [0; 0]);
        assert_eq!(targets(&[9_000], [0, 0]), [0; 0]);
        assert_eq!(targets(&[9_000, 3_000], [9_000, 500]), [3]);
    }
}
