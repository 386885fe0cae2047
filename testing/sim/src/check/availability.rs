//! What must hold under gray faults: which groups must serve, and how their leaders may move.
//!
//! The checker judges by the injected faults, never by what the hosts believe.

use crate::faults::gray::GrayFault;
use longboat_raft::{HostId, ReplicaId};

/// The full voters that belong to a healthy connected majority: hosts without a fault, whose links to each other work
/// in both directions. The group must serve unless there are none.
pub(crate) fn healthy_voters(members: &[HostId], witness: Option<HostId>, faults: &[GrayFault]) -> Vec<HostId> {
    let is_healthy = |host: HostId| faults.iter().all(|fault| fault.host() != Some(host));
    let reaches = |from: HostId, to: HostId| !faults.iter().any(|fault| fault.impairs(from, to));
    let are_connected = |one, other| reaches(one, other) && reaches(other, one);
    // A voter that is cut off from all but the witness may replicate entries to the witness alone. The witness's log is
    // then ahead, so it refuses to vote for the others, and it cannot lead itself. The group is still available if the
    // cut-off voter can lead.
    let may_block = |witness: HostId, majority: &[HostId]| {
        members.iter().filter(|voter| !majority.contains(voter)).any(|voter| {
            let can_lead = is_healthy(*voter) && are_connected(*voter, witness) && majority.len() == 2;
            !can_lead && reaches(*voter, witness) && majority.iter().any(|host| !are_connected(*voter, *host))
        })
    };
    let subset = |bits: u32| Vec::from_iter((0..members.len()).filter(|at| bits >> at & 1 == 1).map(|at| members[at]));
    let majorities = (0..1 << members.len()).map(subset).filter(|hosts| {
        hosts.len() == members.len() / 2 + 1
            && hosts.iter().all(|one| is_healthy(*one) && hosts.iter().all(|other| are_connected(*one, *other)))
            && !witness.is_some_and(|witness| hosts.contains(&witness) && may_block(witness, hosts))
    });
    let mut voters: Vec<HostId> = majorities.flatten().filter(|host| Some(*host) != witness).collect();
    voters.sort_unstable();
    voters.dedup();
    voters
}

/// Finds a change from one leader to another that occurs twice in `leaders`. While the faults stay the same, leadership
/// may leave a replica and return to it only once.
pub(crate) fn repeated_move(leaders: &[ReplicaId]) -> Option<(ReplicaId, ReplicaId)> {
    let moves: Vec<_> = leaders.windows(2).map(|pair| (pair[0], pair[1])).filter(|(from, to)| from != to).collect();
    moves.iter().enumerate().find(|(at, one)| moves[..*at].contains(one)).map(|(_, one)| *one)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(members: u64, witness: Option<u64>, faults: &[GrayFault]) -> Vec<u64> {
        let members: Vec<_> = (1..=members).map(HostId).collect();
        healthy_voters(&members, witness.map(HostId), faults).iter().map(|host| host.0).collect()
    }

    #[test]
    fn a_majority_must_be_healthy_and_connected_both_ways() {
        let cut = |one, other| GrayFault::Cut(HostId(one), HostId(other));
        let one_way = |from, to| GrayFault::OneWayCut { from: HostId(from), to: HostId(to) };
        let hung = GrayFault::HungDisk(HostId(1));
        assert_eq!(voters(3, None, &[hung]), [2, 3]);
        assert_eq!(voters(3, None, &[cut(1, 2)]), [1, 2, 3]);
        assert_eq!(voters(3, None, &[hung, one_way(2, 3)]), [0; 0]);
        assert_eq!(voters(5, None, &[hung, cut(2, 3), cut(2, 4)]), [3, 4, 5]);
        assert_eq!(voters(3, Some(3), &[hung]), [2]);
        assert_eq!(voters(3, Some(3), &[cut(1, 2)]), [1, 2]);
        assert_eq!(voters(3, Some(3), &[hung, cut(1, 2)]), [0; 0], "the witness may be ahead of host 2");
    }

    #[test]
    fn only_a_second_identical_move_is_flagged() {
        let flagged = |ids: &[u64]| repeated_move(&Vec::from_iter(ids.iter().copied().map(ReplicaId)));
        assert_eq!(flagged(&[1, 2, 1]), None);
        assert_eq!(flagged(&[1, 1, 1, 2, 3, 1]), None);
        assert_eq!(flagged(&[1, 2, 1, 2]), Some((ReplicaId(1), ReplicaId(2))));
        assert_eq!(flagged(&[3, 1, 2, 3, 1]), Some((ReplicaId(3), ReplicaId(1))));
    }
}
