//! Proposals that report their commit before they are applied.

use crate::placement::sole_member;
use longboat::*;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use testkit::*;

fn propose<M: Machine<Command = u64>>(group: &Group<M>, value: u64, timeout: Duration) -> Proposal<M::Output> {
    group.propose_with_commit_notice(value, ProposeOptions::default(), timeout).unwrap()
}

#[test]
fn leader_and_followers_report_the_commit_while_apply_is_blocked() {
    let cluster = Groups::start_with(0, |host| host.config.threads = Threads::Separate);
    let start =
        |id| cluster[id].start_replica(bootstrap(1..=3), cluster.config(id, 1), || Sum::probed(cluster.probe(id)));
    for (group, round) in [1, 2, 3].map(|id| start(id).unwrap()).iter().zip(1..) {
        let probe = cluster.probe(round);
        group.read_index(TIMEOUT).unwrap().wait().unwrap();
        probe.hold(Call::Apply);
        let (index, applied) = until("a commit", || {
            let Proposal { mut committed, applied, .. } = propose(group, 10, TIMEOUT);
            let mut poll = || match Pin::new(&mut committed).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => Some(result),
                Poll::Pending => None,
            };
            match until("a notice", &mut poll) {
                Ok(index) => Some((index, applied)),
                Err(error) if !error.may_have_applied() => None,
                Err(error) => panic!("{error}"),
            }
        });
        let applied = applied.wait_timeout(Duration::ZERO).expect_err("apply is blocked");
        assert!(group.info().applied < index);
        probe.release();
        assert_eq!(applied.wait(), Ok(10 * round));
        assert!(group.info().applied >= index);
    }
}

#[test]
fn an_entry_that_does_not_commit_gets_no_notice() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    let (group, others) = (cluster.group(leader, 1), [nth_after(leader, 1), nth_after(leader, 2)]);
    // Stopping the followers can cost the leadership, and then the proposal waits for a leader instead of a quorum.
    others.iter().for_each(|&i| cluster.host(i).close_replica(GroupId(1)).unwrap().wait().unwrap());
    let (expiring, abandoned) = (propose(&group, 2, Duration::from_millis(300)), propose(&group, 3, TIMEOUT));
    let error = expiring.committed.wait().unwrap_err();
    assert_eq!(expiring.applied.wait(), Err(error));
    cluster.host(leader).stop_replica(GroupId(1)).unwrap();
    let error = abandoned.committed.wait().unwrap_err();
    assert_eq!(abandoned.applied.wait(), Err(error));

    cluster.close(leader);
    others.iter().for_each(|&i| drop(cluster.start_replica(i, 1).unwrap()));
    assert_eq!(cluster.read(others[0], 1), [1]);
}

#[test]
fn a_refused_proposal_fails_its_notice() {
    let cluster = Groups::start(0, 0);
    let group = sole_member(&cluster);
    cluster.put(1, 1, 1);
    let options = ProposeOptions { expected_term: Some(Term(99)), ..ProposeOptions::default() };
    let proposal = group.propose_with_commit_notice(2, options, TIMEOUT).unwrap();
    assert!(matches!(proposal.committed.wait(), Err(RequestError::TermChanged { .. })));
    assert!(matches!(proposal.applied.wait(), Err(RequestError::TermChanged { .. })));
}

#[test]
fn proposals_that_share_a_chunk_get_their_own_indexes() {
    let cluster = Groups::start(0, 0);
    let group: Group<List> = sole_member(&cluster);
    let mut session = group.register_session(TIMEOUT).unwrap().wait().unwrap();
    let base = group.info().applied.0;
    let mut submit = |nth: u64| {
        let proposal = match nth % 3 {
            1 => return (None, group.propose(nth, TIMEOUT).unwrap()),
            2 if nth < 12 => {
                let series = session.begin().unwrap();
                group.propose_in_with_commit_notice(&session, series, nth, TIMEOUT).unwrap()
            }
            _ => propose(&group, nth, TIMEOUT),
        };
        (Some(proposal.committed), proposal.applied)
    };
    let results: Vec<_> = (1..=600).map(&mut submit).collect();
    for ((committed, applied), nth) in results.into_iter().zip(1..) {
        if let Some(committed) = committed {
            assert_eq!(committed.wait(), Ok(Index(base + nth)));
        }
        assert_eq!(applied.wait(), Ok(nth));
    }
}
