//! Compares a leader's commit, vote and read decisions with a naive quorum count, over random responses.

use crate::cluster::*;
use longboat_raft::*;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// A simple or joint configuration that includes replica 1.
fn any_voters() -> impl Strategy<Value = Membership> {
    let half = || prop::collection::btree_set(2u64..8, 0..6);
    (half(), half(), any::<bool>(), any::<bool>()).prop_map(|(incoming, outgoing, joint, in_both)| {
        let ids = |set: BTreeSet<u64>, own: bool| -> BTreeSet<ReplicaId> {
            set.into_iter().chain(own.then_some(1)).map(id).collect()
        };
        let outgoing = if joint { ids(outgoing, in_both) } else { BTreeSet::new() };
        Membership { voters: ids(incoming, true), outgoing, ..Membership::default() }
    })
}

/// Whether the voters that satisfy `is` form a majority of both halves. An empty half always agrees.
fn has_quorum(m: &Membership, is: impl Fn(u64) -> bool) -> bool {
    let majority =
        |half: &BTreeSet<ReplicaId>| half.iter().filter(|v| is(v.0)).count() * 2 > half.len() || half.is_empty();
    majority(&m.voters) && majority(&m.outgoing)
}

fn group(membership: &Membership) -> Cluster {
    let mut c = Cluster::new(&[]);
    c.add(config(1), Disk { membership: membership.clone(), ..Disk::default() });
    c
}

fn campaign(c: &mut Cluster) {
    c.start_campaign(1);
}

/// A cluster in which every voter has voted for replica 1.
fn leader(membership: &Membership) -> Cluster {
    let mut c = group(membership);
    campaign(&mut c);
    for voter in membership.all_voters().map(|v| v.0).filter(|v| *v != 1) {
        c.give(message(voter, 1, 1, Body::VoteResponse { pre: false, granted: true }));
    }
    assert_eq!(c.core(1).role(), Role::Leader);
    c
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn vote_outcome_matches_counting(
        membership in any_voters(),
        answers in prop::collection::vec((2u64..9, any::<bool>()), 0..14),
    ) {
        let mut c = group(&membership);
        campaign(&mut c);
        // Only each voter's first response counts, and the outcome is final.
        let mut votes: BTreeMap<u64, bool> = BTreeMap::from([(1, true)]);
        let mut expected = Role::Candidate;
        for answer in std::iter::once(None).chain(answers.into_iter().map(Some)) {
            if let Some((voter, granted)) = answer {
                c.give(message(voter, 1, 1, Body::VoteResponse { pre: false, granted }));
                votes.entry(voter).or_insert(granted);
            }
            if expected == Role::Candidate {
                let won = has_quorum(&membership, |v| votes.get(&v) == Some(&true));
                let can_win = has_quorum(&membership, |v| votes.get(&v) != Some(&false));
                expected = if won { Role::Leader } else if can_win { Role::Candidate } else { Role::Follower };
            }
            prop_assert_eq!(c.core(1).role(), expected);
        }
    }

    #[test]
    fn only_entries_on_a_majority_are_committed(
        membership in any_voters(),
        steps in prop::collection::vec((2u64..9, 0u64..12, any::<bool>()), 1..30),
    ) {
        let mut c = leader(&membership);
        let mut has: BTreeMap<u64, u64> = BTreeMap::new();
        for (from, matched, proposes) in steps {
            if proposes {
                drop(c.propose(1, &["x"]));
                c.end_round(1);
            }
            let last = c.core(1).last().index.0;
            has.insert(1, last);
            c.give(message(from, 1, 1, Body::AppendAccepted { matched: Index(matched) }));
            // Acknowledgements past the leader's log are ignored, and a match index never decreases.
            if matched <= last {
                let before = has.entry(from).or_default();
                *before = matched.max(*before);
            }
            let reached = |index: u64| has_quorum(&membership, |v| has.get(&v).is_some_and(|i| *i >= index));
            let expected = (0..=last).rev().find(|i| reached(*i)).unwrap_or(0);
            prop_assert_eq!(c.core(1).commit(), Index(expected));
        }
    }

    #[test]
    fn a_read_is_answered_when_majorities_confirmed_a_round_that_began_after_it(
        membership in any_voters(),
        steps in prop::collection::vec((0u8..6, 2u64..9, 0u64..8), 1..40),
    ) {
        let mut c = leader(&membership);
        for voter in membership.all_voters().filter(|v| v.0 != 1).collect::<Vec<_>>() {
            c.give(message(voter.0, 1, 1, Body::AppendAccepted { matched: Index(1) }));
        }
        prop_assert_eq!(c.core(1).commit(), Index(1));
        // Track the round that each read waits for, the reads without a round yet, and each member's newest confirmed
        // round.
        let (mut waiting, mut gathered): (BTreeMap<u64, u64>, Vec<u64>) = (BTreeMap::new(), Vec::new());
        let (mut newest, mut confirmed): (u64, BTreeMap<u64, u64>) = (0, BTreeMap::from([(1, u64::MAX)]));
        let (mut expected, mut context) = (BTreeSet::new(), 0);
        for (what, from, round) in steps {
            match what {
                0 | 1 => {
                    context += 1;
                    let now = c.now;
                    c.core(1).read_index(now, context);
                    gathered.push(context);
                }
                _ => {
                    let body = heartbeat_response(round);
                    let (now, answer) = (c.now, message(from, 1, 1, body));
                    c.core(1).step(now, answer).unwrap();
                    if round <= newest && membership.is_voter(id(from)) {
                        let before = confirmed.entry(from).or_default();
                        *before = round.max(*before);
                    }
                }
            }
            // Several reads may share a round.
            if what != 1 {
                c.end_round(1);
                newest += u64::from(!gathered.is_empty());
                waiting.extend(gathered.drain(..).map(|read| (read, newest)));
            }
            let is_confirmed = |round: u64| has_quorum(&membership, |v| confirmed.get(&v).is_some_and(|r| *r >= round));
            expected.extend(waiting.iter().filter(|(_, round)| is_confirmed(**round)).map(|(read, _)| *read));
            let answered: BTreeSet<u64> = c.node(1).reads.iter().map(|r| r.context).collect();
            prop_assert_eq!(&answered, &expected);
            prop_assert!(c.node(1).reads.iter().all(|r| r.index == Some(Index(1))));
        }
    }
}
