//! Adding, promoting, removing and replacing members, through to deleting their data.

use crate::placement::transfer;
use longboat::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

fn changed(pending: Result<Pending<Changed>, RequestError>) -> Changed {
    pending.expect("taken").wait().expect("in effect")
}

fn refused(pending: Result<Pending<Changed>, RequestError>) -> ChangeError {
    match pending.expect("taken").wait().expect_err("refused") {
        RequestError::ConfigRefused(why) => why,
        other => panic!("{other}"),
    }
}

/// Retries while the previous change is in effect locally, but not yet at a leader with a slower disk.
fn settled(ask: impl Fn() -> Result<Pending<Changed>, RequestError>) -> Result<Changed, RequestError> {
    for _ in 0..1000 {
        let outcome = ask()?.wait();
        if !matches!(outcome, Err(RequestError::ConfigRefused(ChangeError::InFlight))) {
            return outcome;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("a change stays in flight");
}

fn kinds(members: &[MemberInfo]) -> Vec<(u64, ReplicaKind, u64)> {
    members.iter().map(|m| (m.replica.0, m.kind, m.host.0)).collect()
}

/// Waits until all running replicas of the group agree on these voters.
fn await_voters(cluster: &Groups, group: u64, voters: &[u64]) {
    wait_for("these voters everywhere", || {
        let hosts = cluster.iter();
        let mut known = hosts.filter_map(|h| h.group::<List>(GroupId(group)).ok()).map(|g| g.membership());
        let same = |m: &Membership| !m.is_joint() && m.voters.iter().map(|r| r.0).eq(voters.iter().copied());
        known.all(|m| same(&m))
    });
}

#[test]
fn a_member_lives_from_its_addition_to_the_deletion_of_its_data() {
    use ReplicaKind::{NonVoting, Voter};
    let mut cluster = Groups::start(1, 20);
    cluster.put_all(1, 1, 0..100);
    let new = cluster.add_host();
    let leader = cluster.leader(1);
    let follower = cluster.group(nth_after(leader, 1), 1);
    // The request is made at a follower, which forwards it.
    let added = changed(follower.add_non_voting(ReplicaId(4), HostId(4), TIMEOUT));
    assert_eq!(added.membership.kind(ReplicaId(4)), Some(NonVoting));
    assert_eq!(added.membership.change_id, added.change_id);
    let joined = cluster.join(new, 1, 4).expect("joins");
    wait_for("a read at the new member", || read(&joined) == Vec::from_iter(0..100));
    assert_eq!(kinds(&joined.members()), [(1, Voter, 1), (2, Voter, 2), (3, Voter, 3), (4, NonVoting, 4)]);
    let promoted = changed(follower.promote(ReplicaId(4), TIMEOUT));
    assert_eq!(promoted.membership.kind(ReplicaId(4)), Some(Voter));
    await_voters(&cluster, 1, &[1, 2, 3, 4]);
    transfer(&joined, ReplicaId(1));

    let gone = changed(cluster.group(1, 1).remove(ReplicaId(4), TIMEOUT));
    assert!(gone.membership.removed.contains(&ReplicaId(4)));
    // The removed replica is notified, stops, and reports its removal.
    until("the removed replica to stop", || cluster.host(new).group::<List>(GroupId(1)).err());
    wait_for("an error that says why", || matches!(joined.propose(1, TIMEOUT), Err(RequestError::Removed)));
    assert!(cluster.host(new).stopped_groups().contains(&GroupId(1)));
    cluster.host(new).remove_data(GroupId(1)).expect("taken").wait().expect("removed");
    assert!(cluster.host(new).stopped_groups().is_empty());
    assert!(!cluster.dir(new).join("snapshots").join("1").exists());
    let again = cluster.host(new).remove_data(GroupId(1)).map(drop);
    assert_eq!(again, Err(RequestError::GroupNotFound(GroupId(1))));

    // The group refuses the removed replica's ID for ever. So does the replica's host, even after a restart.
    assert_eq!(refused(follower.add_voter(ReplicaId(4), HostId(4), TIMEOUT)), ChangeError::Removed(ReplicaId(4)));
    for _ in 0..2 {
        let error = cluster.join(new, 1, 4).map(drop).expect_err("removed");
        assert!(matches!(error, StartError::Removed { replica: ReplicaId(4), .. }), "{error}");
        cluster.reopen_empty(new);
    }
    // The group can return to this host under another replica ID.
    changed(cluster.group(1, 1).add_voter(ReplicaId(5), HostId(4), TIMEOUT));
    let second = cluster.join(new, 1, 5).expect("another replica joins");
    wait_for("a read at the second", || read(&second) == Vec::from_iter(0..100));
    let error = cluster.host(new).remove_data(GroupId(1)).map(drop);
    assert_eq!(error, Err(RequestError::StillRunning(GroupId(1))));
    changed(cluster.group(1, 1).remove(ReplicaId(5), TIMEOUT));
    until("the second to stop", || cluster.host(new).group::<List>(GroupId(1)).err());
    cluster.host(new).remove_data(GroupId(1)).expect("taken").wait().expect("removed");
    for id in [4, 5] {
        let error = cluster.join(new, 1, id).map(drop).expect_err("removed");
        assert!(matches!(error, StartError::Removed { .. }), "{error}");
    }
}

#[test]
fn changes_that_make_no_sense_are_refused_with_the_leaders_reason_everywhere() {
    let cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    for at in [leader, nth_after(leader, 1)] {
        let group = cluster.group(at, 1);
        let why = |change: ConfigChange| refused(group.change_membership(change, TIMEOUT));
        let change = ConfigChange::new;
        assert_eq!(why(change().add_voter(ReplicaId(1), HostId(1))), ChangeError::Exists(ReplicaId(1)));
        assert_eq!(why(change().remove(ReplicaId(8))), ChangeError::Unknown(ReplicaId(8)));
        assert_eq!(why(change().add_voter(ReplicaId(0), HostId(1))), ChangeError::ZeroReplica);
        assert_eq!(why(ConfigChange::leave_joint()), ChangeError::NotJoint);
        let all = change().remove(ReplicaId(1)).remove(ReplicaId(2)).remove(ReplicaId(3));
        assert_eq!(why(all), ChangeError::NoVoters);
        let current = group.membership().change_id;
        let late = change().remove(ReplicaId(1)).after(Index(current.0 + 77));
        assert_eq!(why(late), ChangeError::ChangeId { asked: Index(current.0 + 77), current });
        assert_eq!(why(change().add_witness(ReplicaId(1), HostId(1))), ChangeError::Witness(ReplicaId(1)));
    }
    let unknown = cluster.group(1, 1).promote(ReplicaId(9), TIMEOUT).map(drop);
    assert_eq!(unknown, Err(RequestError::ConfigRefused(ChangeError::Unknown(ReplicaId(9)))));
}

#[test]
fn changes_in_order_of_their_ids_are_taken_and_others_refused() {
    let cluster = Groups::start(1, 0);
    let group = cluster.group(1, 1);
    let mut id = group.membership().change_id;
    for replica in 4..8 {
        cluster.iter().for_each(|host| add_absent_peer(host, replica));
        let change = ConfigChange::new().add_non_voting(ReplicaId(replica), HostId(replica)).after(id);
        let stale = change.clone();
        id = settled(|| group.change_membership(change.clone(), TIMEOUT)).expect("in effect").change_id;
        let why = match settled(|| group.change_membership(stale.clone(), TIMEOUT)) {
            Err(RequestError::ConfigRefused(why)) => why,
            other => panic!("{other:?}"),
        };
        assert!(matches!(why, ChangeError::ChangeId { current, .. } if current == id), "{why}");
    }
}

#[test]
fn several_members_change_at_once_and_the_joint_configuration_is_left() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let new = cluster.add_host();
    let leader = cluster.leader(1);
    let (out, stays) = (nth_after(leader, 1), leader);
    let steps = ConfigChange::new().add_voter(ReplicaId(4), HostId(4)).remove(ReplicaId(out));
    let pending = cluster.group(stays, 1).change_membership(steps, TIMEOUT).unwrap();
    cluster.join(new, 1, 4).expect("joins");
    let done = pending.wait().expect("in effect");
    assert!(!done.membership.is_joint(), "resolved when it is left: {:?}", done.membership);
    assert!(done.membership.voters.contains(&ReplicaId(4)) && !done.membership.contains(ReplicaId(out)));

    // An explicit change stays in the joint configuration until a request leaves it.
    let steps = ConfigChange::new().add_voter(ReplicaId(5), HostId(out)).explicit();
    let joint = changed(cluster.group(stays, 1).change_membership(steps, TIMEOUT));
    assert!(joint.membership.is_joint());
    let why = refused(cluster.group(stays, 1).remove(ReplicaId(5), TIMEOUT));
    assert_eq!(why, ChangeError::AlreadyJoint);
    let left = changed(cluster.group(stays, 1).change_membership(ConfigChange::leave_joint(), TIMEOUT));
    assert!(!left.membership.is_joint() && left.membership.voters.contains(&ReplicaId(5)));
}

#[test]
fn caught_up_member_is_promoted_on_request() {
    let mut cluster = Groups::start(1, 0);
    cluster.put_all(1, 1, 0..50);
    let new = cluster.add_host();
    let change = ConfigChange::new().add_and_promote(ReplicaId(4), HostId(4));
    let added = changed(cluster.group(1, 1).change_membership(change, TIMEOUT));
    assert_eq!(added.membership.kind(ReplicaId(4)), Some(ReplicaKind::NonVoting));
    cluster.join(new, 1, 4).expect("joins");
    await_voters(&cluster, 1, &[1, 2, 3, 4]);
}

#[test]
fn replacement_completes_under_load_after_the_requesting_host_dies() {
    let mut cluster = Groups::start(1, 50);
    cluster.put_all(1, 1, 0..20);
    let new = cluster.add_host();
    let leader = cluster.leader(1);
    let caller = nth_after(leader, 1);
    let out = nth_after(leader, 2);
    let (old_id, new_id) = (ReplicaId(out), ReplicaId(4));
    let stop = AtomicBool::new(false);
    let group = cluster.group(leader, 1);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut acknowledged = Vec::new();
            for value in 1000u64.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                match group.propose(value, TIMEOUT).map(Pending::wait) {
                    Ok(Ok(_)) => acknowledged.push(value),
                    Ok(Err(e)) | Err(e) => assert!(!e.may_have_applied(), "a write with an unknown outcome: {e}"),
                }
            }
            acknowledged
        });
        // The caller dies halfway through the replacement, before the new replica is even started.
        let first = cluster.group(caller, 1).replace_replica(old_id, new_id, HostId(4), TIMEOUT).unwrap();
        wait_for("the intent in the membership", || group.membership().promotions.contains_key(&new_id));
        drop(first);
        cluster.abort(caller);
        cluster.open(caller);
        cluster.join(new, 1, 4).expect("joins");
        // A repeated request at another replica waits for the same replacement.
        let again = changed(cluster.group(caller, 1).replace_replica(old_id, new_id, HostId(4), TIMEOUT));
        assert!(again.membership.voters.contains(&new_id) && !again.membership.contains(old_id));
        stop.store(true, Ordering::Relaxed);
        let acknowledged = load.join().expect("the load does not panic");
        assert!(!acknowledged.is_empty());
        let read = cluster.read(new, 1);
        assert!(acknowledged.iter().all(|v| read.contains(v)), "an acknowledged write is lost");
    });
    // Once the replacement is complete, a repeated request succeeds at once on any host. A conflicting request is
    // refused.
    let asked = |at: u64, old: ReplicaId, new: ReplicaId, host| {
        cluster.group(at, 1).replace_replica(old, new, HostId(host), TIMEOUT)
    };
    for at in [leader, caller, new] {
        changed(asked(at, old_id, new_id, 4));
        assert_eq!(refused(asked(at, ReplicaId(leader), new_id, 4)), ChangeError::Exists(new_id));
        assert_eq!(refused(asked(at, old_id, new_id, 7)), ChangeError::Exists(new_id));
        assert_eq!(refused(asked(at, old_id, ReplicaId(6), 4)), ChangeError::NotAVoter(old_id));
    }
    until("the old replica to stop", || cluster.host(out).group::<List>(GroupId(1)).err());
}

#[test]
fn the_leader_can_replace_itself() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let new = cluster.add_host();
    let leader = cluster.leader(1);
    let old = ReplicaId(leader);
    let other = cluster.group(nth_after(leader, 1), 1);
    let pending = other.replace_replica(old, ReplicaId(4), HostId(4), TIMEOUT).unwrap();
    cluster.join(new, 1, 4).expect("joins");
    let done = pending.wait().expect("replaced");
    assert!(!done.membership.contains(old) && done.membership.voters.contains(&ReplicaId(4)));
    until("the old leader to stop", || cluster.host(leader).group::<List>(GroupId(1)).err());
    until("a write", || other.propose(2, TIMEOUT).unwrap().wait().ok());
}
