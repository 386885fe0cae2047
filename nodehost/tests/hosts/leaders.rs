//! Leader transfer, preferred leaders, and proposal and read options.

use crate::placement::transfer;
use longboat::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use testkit::*;

fn failed(result: Result<Transferred, RequestError>) -> TransferError {
    match result.expect_err("refused") {
        RequestError::TransferFailed(why) => why,
        other => panic!("{other}"),
    }
}

#[test]
fn leadership_is_handed_over_at_the_leader_and_at_a_follower() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    for asked_at_leader in [true, false, true, false] {
        let leader = cluster.leader(1);
        let (to, other) = (nth_after(leader, 1), nth_after(leader, 2));
        let at = if asked_at_leader { leader } else { other };
        let target = ReplicaId(to);
        let done = transfer(&cluster.group(at, 1), target);
        assert_eq!(done.leader, target);
        let seen = until("the new term", || cluster.group(to, 1).leader().filter(|seen| seen.term >= done.term));
        assert!(seen.replica == target || seen.term > done.term, "{seen:?} after {done:?}");
        // A transfer to the current leader succeeds at once, even if a follower requests it.
        let again = transfer(&cluster.group(at, 1), target);
        assert_eq!(again.leader, target);
    }
}

#[test]
fn target_that_cannot_lead_is_refused_by_name_also_at_a_follower() {
    let cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    for at in [leader, nth_after(leader, 1)] {
        let answer = cluster.group(at, 1).transfer_leader(ReplicaId(9), TIMEOUT).unwrap().wait();
        assert_eq!(failed(answer), TransferError::NotAVoter(ReplicaId(9)));
    }
}

#[test]
fn transfer_to_a_down_target_is_abandoned_and_the_leader_continues() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    let (down, other) = (nth_after(leader, 1), nth_after(leader, 2));
    cluster.abort(down);
    let target = ReplicaId(down);
    for at in [leader, other] {
        let why = failed(cluster.group(at, 1).transfer_leader(target, TIMEOUT).unwrap().wait());
        assert!(matches!(why, TransferError::TimedOut | TransferError::TooFarBehind { .. }), "{why}");
    }
    assert_eq!(cluster.put(other, 1, 2), 2);
}

#[test]
fn proposals_at_the_old_leader_wait_for_the_new_one() {
    let cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    let group = cluster.group(leader, 1);
    let mut expected = 0;
    for turn in 0..10 {
        let to = ReplicaId(nth_after(leader, turn));
        let begun = group.transfer_leader(to, TIMEOUT).unwrap();
        let pending: Vec<_> = (0..50).map(|v| group.propose(v, TIMEOUT).unwrap()).collect();
        for p in pending {
            // Only a proposal that was in flight to a deposed leader may need a retry.
            match p.wait() {
                Ok(_) => expected += 1,
                Err(e) => assert!(!e.may_have_applied() && turn > 0, "turn {turn}: {e}"),
            }
        }
        if begun.wait().is_err() {
            transfer(&group, to);
        }
        cluster.leader(1);
    }
    assert_eq!(cluster.read(leader, 1).len(), expected);
}

#[test]
fn the_preferred_replica_comes_to_lead() {
    let cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    let preferred = ReplicaId(nth_after(leader, 1));
    for i in 1..=3 {
        cluster.group(i, 1).set_preferred_leader(Some(preferred)).unwrap().wait().expect("noted");
    }
    let knows = |id| cluster.group(id, 1).leader().is_some_and(|leader| leader.replica == preferred);
    wait_for("the preferred leader", || (1..=3).all(knows));
}

#[test]
fn follower_refuses_a_proposal_that_forbids_forwarding() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    let here = ProposeOptions { forward: false, expected_term: None };
    assert_eq!(cluster.group(leader, 1).propose_with(7, here, TIMEOUT).unwrap().wait(), Ok(2));
    let follower = cluster.group(nth_after(leader, 1), 1);
    let error = follower.propose_with(8, here, TIMEOUT).unwrap().wait().expect_err("does not lead");
    assert_eq!(error, RequestError::NotLeader { leader: Some(ReplicaId(leader)) });
    assert!(!error.may_have_applied());
    // Batches with different options are sent separately, so the refusal of one batch does not affect the other.
    let refused = follower.propose_batch_with([9, 10], here, TIMEOUT).unwrap();
    let taken = follower.propose_batch([11, 12], TIMEOUT).unwrap();
    assert!(refused.wait().into_iter().all(|r| matches!(r, Err(RequestError::NotLeader { .. }))));
    assert_eq!(taken.wait(), [Ok(3), Ok(4)]);
    assert_eq!(cluster.read(leader, 1), [1, 7, 11, 12]);
}

#[test]
fn a_proposal_meant_for_another_term_is_refused_and_not_applied() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    let term = cluster.group(leader, 1).leader().unwrap().term;
    for at in [leader, nth_after(leader, 1)] {
        let options = |term| ProposeOptions { expected_term: Some(term), ..ProposeOptions::default() };
        let error = cluster.group(at, 1).propose_with(5, options(Term(term.0 + 1)), TIMEOUT).unwrap().wait();
        let error = error.expect_err("another term");
        assert_eq!(error, RequestError::TermChanged { current: term });
        assert!(!error.may_have_applied());
        assert!(cluster.group(at, 1).propose_with(6, options(term), TIMEOUT).unwrap().wait().is_ok());
    }
    assert_eq!(cluster.read(leader, 1), [1, 6, 6]);
}

#[test]
fn a_read_index_serves_local_reads_at_every_replica() {
    let cluster = Groups::start(1, 0);
    for (i, value) in (1..=3).zip(1..) {
        cluster.put(i, 1, value);
        for j in 1..=3 {
            let group = cluster.group(j, 1);
            let at = group.read_index(TIMEOUT).unwrap().wait().expect("an index");
            assert_eq!(group.local_read(at, ()).unwrap(), (1..=value).collect::<Vec<_>>());
            let beyond = Index(group.info().applied.0 + 1000);
            let error = group.local_read(beyond, ()).expect_err("not applied");
            assert!(matches!(error, RequestError::NotApplied { asked, .. } if asked == beyond), "{error}");
        }
    }
}

#[test]
fn wait_applied_resolves_when_the_index_is_applied() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let group = cluster.group(3, 1);
    let applied = cluster.group(1, 1).info().applied;
    assert!(group.wait_applied(applied, TIMEOUT).unwrap().wait().expect("applied") >= applied);
    let next = Index(group.info().applied.0 + 5);
    let waits: Vec<_> = (0..5).map(|n| group.wait_applied(Index(next.0 - n), TIMEOUT).unwrap()).collect();
    let never = group.wait_applied(Index(u64::MAX), Duration::from_millis(50)).unwrap();
    cluster.put_all(2, 1, 0..10);
    for (n, wait) in waits.into_iter().enumerate() {
        assert!(wait.wait().expect("applied").0 >= next.0 - n as u64);
    }
    assert!(matches!(never.wait(), Err(RequestError::Timeout { may_have_applied: false, .. })));
}

#[derive(Default)]
struct Heard {
    leaders: Mutex<Vec<LeaderChange>>,
    members: Mutex<Vec<MembershipChange>>,
}

impl RaftEventListener for Heard {
    fn leader_changed(&self, change: &LeaderChange) {
        self.leaders.lock().unwrap().push(*change);
    }

    fn membership_changed(&self, change: &MembershipChange) {
        self.members.lock().unwrap().push(change.clone());
    }
}

#[test]
fn listeners_receive_leader_membership_and_replica_events() {
    let (mut hosts, heard, events) = (Hosts::start(0, |_| {}), Arc::new(Heard::default()), Events::default());
    hosts.open_with(1, |host| host.listeners = Listeners { raft: Some(heard.clone()), ..events.listeners() });
    let (host, group, replica) = (&hosts[1], GroupId(1), ReplicaId(1));
    let handle = start_alone(host, 1, List::default());
    assert_eq!(handle.propose(1, TIMEOUT).unwrap().wait(), Ok(1));
    add_absent_peer(host, 2);
    handle.add_non_voting(ReplicaId(2), HostId(2), TIMEOUT).unwrap().wait().expect("added");
    handle.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().expect("saved");
    host.stop_replica(group).unwrap();
    let is = |event: &HostEvent, wanted: fn(&ReplicaEvent) -> bool| match event {
        HostEvent::Replica { group: g, replica: r, what } => *g == group && *r == replica && wanted(what),
        _ => false,
    };
    wait_for("the end of the replica", || events.all().iter().any(|e| is(e, |w| *w == ReplicaEvent::Stopped)));
    let system = events.all();
    assert!(is(&system[0], |w| *w == ReplicaEvent::Started), "{system:?}");
    assert!(system.iter().any(|e| is(e, |w| matches!(w, ReplicaEvent::SnapshotSaved { .. }))), "{system:?}");
    let leaders = heard.leaders.lock().unwrap();
    assert!(leaders.iter().any(|l| l.group == group && l.leader == Some(replica)), "{leaders:?}");
    let members = heard.members.lock().unwrap();
    assert!(members.iter().any(|m| m.membership.kind(ReplicaId(2)) == Some(ReplicaKind::NonVoting)), "{members:?}");
    assert_eq!(host.info().events_dropped, 0);
}

#[test]
fn a_leader_that_is_stopped_deleted_or_fails_reports_the_loss_of_its_lead() {
    let (mut hosts, heard) = (Hosts::start(0, |setup| setup.factory::<Sum>("sum")), Arc::new(Heard::default()));
    hosts.open_with(1, |host| host.listeners.raft = Some(heard.clone()));
    let groups @ [stopped, deleted, failed] = [1, 2, 3].map(GroupId);
    groups.into_iter().for_each(|group| drop(hosts.create(group, "sum", &[1]).unwrap()));
    hosts[1].stop_replica(stopped).unwrap();
    hosts[1].cluster().delete_group(deleted, TIMEOUT).wait().unwrap();
    hosts.probe(1).fail(Call::Apply);
    assert!(hosts.group::<Sum>(1, failed).propose(1, TIMEOUT).unwrap().wait().is_err());
    for group in groups {
        let leaders =
            || Vec::from_iter(heard.leaders.lock().unwrap().iter().filter(|it| it.group == group).map(|it| it.leader));
        wait_for("the report", || leaders().ends_with(&[Some(ReplicaId(1)), None]));
    }
    assert!(heard.leaders.lock().unwrap().iter().all(|it| groups.contains(&it.group)), "the catalog was reported");
}
