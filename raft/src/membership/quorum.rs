//! Quorum arithmetic for commit indexes and votes (paper section 5, thesis section 4.3).
//!
//! All functions are pure. A joint configuration needs a majority of both voter sets. An empty voter set counts as a
//! majority for every decision, so a simple configuration can be passed as a joint configuration with an empty second
//! half.

use crate::ids::{Index, ReplicaId};
use crate::membership::Membership;
use crate::plant;
use smallvec::SmallVec;

/// The result of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// Not decided yet.
    Pending,
    /// A majority voted against, or a majority in favour can no longer be reached.
    Lost,
    /// A majority voted in favour.
    Won,
}

/// The highest log index that a majority of the voters has reached, given the index that each voter has reached.
///
/// `Index(u64::MAX)` for no voters at all.
#[inline]
pub fn majority_index(reached: impl IntoIterator<Item = Index>) -> Index {
    // Configurations are small, so just sort the voters' indexes. In another Raft implementation, an optimised scan
    // committed entries that only two of five voters had.
    let (voters, mut reached) = (reached, SmallVec::<Index, 8>::new());
    // Pushing one by one is cheaper than `collect`, which has setup costs that pay off only for long iterators.
    voters.into_iter().for_each(|index| reached.push(index));
    if reached.is_empty() {
        return Index(u64::MAX);
    }
    reached.sort_unstable();
    // With n voters, n / 2 + 1 are at or above the element at n - (n / 2 + 1).
    let quorum = if plant::is("two-of-five") { (reached.len() / 2).max(1) } else { reached.len() / 2 + 1 };
    reached[reached.len() - quorum]
}

/// The highest index that majorities of both halves of a configuration have reached.
pub fn joint_index(incoming: impl IntoIterator<Item = Index>, outgoing: impl IntoIterator<Item = Index>) -> Index {
    if plant::is("joint-by-one-half") {
        return majority_index(incoming);
    }
    majority_index(incoming).min(majority_index(outgoing))
}

/// Which voter sets a member belongs to, and whether it agrees to a decision.
#[derive(Clone, Copy, Debug)]
pub struct Stance {
    /// Whether the member is a voter of the incoming configuration.
    pub incoming: bool,
    /// Whether the member is a voter of the outgoing configuration.
    pub outgoing: bool,
    /// Whether the member agrees to the decision.
    pub agrees: bool,
}

/// Whether the agreeing members are a quorum. The result equals a won [`joint_vote`], but needs only one pass.
#[inline]
pub fn is_quorum(members: impl IntoIterator<Item = Stance>) -> bool {
    // Each counter packs two counts: the incoming voters in its low 32 bits, and the outgoing voters in its high 32
    // bits.
    let (mut voters, mut agreeing) = (0u64, 0u64);
    for Stance { incoming, outgoing, agrees } in members {
        let votes = u64::from(incoming) | u64::from(outgoing) << 32;
        voters += votes;
        agreeing += if agrees { votes } else { 0 };
    }
    let wins = |voters: u32, agreeing: u32| voters == 0 || agreeing > voters / 2;
    wins(voters as u32, agreeing as u32)
        && (wins((voters >> 32) as u32, (agreeing >> 32) as u32) || plant::is("joint-by-one-half"))
}

/// Whether no quorum exists without the voters that are `excluded`.
pub fn is_blocked(members: &Membership, excluded: impl Fn(ReplicaId) -> bool) -> bool {
    let mut halves = [&members.voters, &members.outgoing].into_iter();
    halves.any(|half| majority_vote(half.iter().map(|voter| Some(!excluded(*voter)))) == VoteResult::Lost)
}

/// Tallies the votes of one voter set. `None` is a voter that has not responded.
#[inline]
pub fn majority_vote(votes: impl IntoIterator<Item = Option<bool>>) -> VoteResult {
    let (mut voters, mut yes, mut missing) = (0usize, 0usize, 0usize);
    for vote in votes {
        voters += 1;
        match vote {
            Some(true) => yes += 1,
            Some(false) => {}
            None => missing += 1,
        }
    }
    if voters == 0 {
        return VoteResult::Won;
    }
    let quorum = voters / 2 + 1;
    if yes >= quorum {
        VoteResult::Won
    } else if yes + missing >= quorum {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

/// Tallies a joint vote, which is won if both halves are won and lost if either is lost.
#[inline]
pub fn joint_vote(
    incoming: impl IntoIterator<Item = Option<bool>>,
    outgoing: impl IntoIterator<Item = Option<bool>>,
) -> VoteResult {
    match (majority_vote(incoming), majority_vote(outgoing)) {
        (result, _) if plant::is("joint-by-one-half") => result,
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        _ => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A naive reference: tries every index that some voter has reached, and counts the voters at or above it.
    fn naive_index(reached: &[u64]) -> u64 {
        if reached.is_empty() {
            return u64::MAX;
        }
        let agreed = |index: u64| reached.iter().filter(|r| **r >= index).count() * 2 > reached.len();
        reached.iter().copied().filter(|index| agreed(*index)).max().unwrap_or(0)
    }

    /// A naive reference: a vote is pending as long as the missing answers could make it either win or lose.
    fn naive_vote(votes: &[Option<bool>]) -> VoteResult {
        let wins =
            |missing: bool| votes.is_empty() || votes.iter().filter(|v| v.unwrap_or(missing)).count() * 2 > votes.len();
        match (wins(false), wins(true)) {
            (true, _) => VoteResult::Won,
            (false, true) => VoteResult::Pending,
            (false, false) => VoteResult::Lost,
        }
    }

    proptest! {
        #[test]
        fn majority_index_matches_counting(reached in prop::collection::vec(0u64..12, 0..9)) {
            let got = majority_index(reached.iter().map(|r| Index(*r)));
            prop_assert_eq!(got, Index(naive_index(&reached)));
        }

        #[test]
        fn a_joint_index_is_reached_by_both_majorities(
            a in prop::collection::vec(0u64..12, 0..8),
            b in prop::collection::vec(0u64..12, 0..8),
        ) {
            let got = joint_index(a.iter().map(|r| Index(*r)), b.iter().map(|r| Index(*r)));
            prop_assert_eq!(got.0, naive_index(&a).min(naive_index(&b)));
        }

        #[test]
        fn a_vote_is_decided_when_no_missing_answer_can_turn_it(
            a in prop::collection::vec(prop::option::of(any::<bool>()), 0..9),
            b in prop::collection::vec(prop::option::of(any::<bool>()), 0..9),
        ) {
            prop_assert_eq!(majority_vote(a.iter().copied()), naive_vote(&a));
            let got = joint_vote(a.iter().copied(), b.iter().copied());
            let want = match (naive_vote(&a), naive_vote(&b)) {
                (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
                (x, y) if x == VoteResult::Lost || y == VoteResult::Lost => VoteResult::Lost,
                _ => VoteResult::Pending,
            };
            prop_assert_eq!(got, want);
        }
    }
}
