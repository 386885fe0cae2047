//! Tests that the different quorum functions agree.

use longboat_raft::quorum::{self, Stance, VoteResult};

#[test]
fn one_pass_agrees_with_a_joint_vote_for_up_to_five_members() {
    for members in 0..=5 {
        for bits in 0..1u32 << (3 * members) {
            let bit = |member: u32, nth: u32| (bits >> (3 * member + nth)) & 1 == 1;
            let stance = |member| Stance { incoming: bit(member, 0), outgoing: bit(member, 1), agrees: bit(member, 2) };
            let stances: Vec<_> = (0..members).map(stance).collect();
            let vote = quorum::joint_vote(
                stances.iter().filter(|stance| stance.incoming).map(|stance| Some(stance.agrees)),
                stances.iter().filter(|stance| stance.outgoing).map(|stance| Some(stance.agrees)),
            );
            assert_eq!(quorum::is_quorum(stances.iter().copied()), vote == VoteResult::Won, "{stances:?}");
        }
    }
}
