//! Timeouts: unreachable leaders, stalled disks and state machines, and missing responses.

use crate::cluster::*;
use longboat_raft::*;

fn careful(config: &mut CoreConfig) {
    (config.pre_vote, config.check_quorum, config.see_off_removed) = (true, true, true);
    config.disk_timeout_nanos = 2 * ELECTION;
}

/// A full voter and a witness.
fn with_a_witness() -> Cluster {
    let mut c = Cluster::new(&[]);
    let mut membership = voters(&[1, 2]);
    membership.witnesses.insert(id(2));
    for n in [1, 2] {
        let mut config = config(n);
        careful(&mut config);
        c.add(config, Disk { membership: membership.clone(), ..Disk::default() });
    }
    c
}

/// The leader was cut off long enough to step down. The witness, which can't campaign, has asked meanwhile whether it may
/// go, and each time its election timeout began anew.
#[test]
fn replica_that_cannot_campaign_does_not_wait_for_an_unreachable_leader() {
    let mut c = with_a_witness();
    c.elect(1);
    c.write(1, &["a"]);
    c.core(2).set_election_timeout(ELECTION);
    c.isolate(1);
    c.pass(5 * ELECTION);
    assert!(c.leaders().is_empty());
    assert_eq!(c.core(2).leader(), None, "heard for ever");
    c.heal();
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [1]);
    c.write(1, &["b"]);
    assert_eq!(c.core(1).commit(), c.core(1).last().index);
}

fn three() -> Cluster {
    let mut c = Cluster::with(&[1, 2, 3], careful);
    c.elect(1);
    c.write(1, &["a"]);
    c
}

#[test]
fn a_leader_whose_disk_hangs_makes_way() {
    let mut c = three();
    c.node(1).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(8 * ELECTION);
    assert_eq!(c.core(1).role(), Role::Follower);
    let leaders = c.leaders();
    assert!(leaders == [2] || leaders == [3], "{leaders:?}");
    c.write(leaders[0], &["c"]);
    assert_eq!(c.node(leaders[0]).payloads(), ["a", "b", "c"]);
    // What it wrote too late does no harm.
    c.node(1).slow_disk = false;
    c.complete_all(1);
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
    assert_eq!(c.leaders(), leaders);
}

#[test]
fn a_leader_whose_state_machine_hangs_hands_over() {
    let mut c = three();
    let now = c.now;
    c.core(1).set_machine_stalled(now, true);
    c.pass(ELECTION);
    let leaders = c.leaders();
    assert!(leaders == [2] || leaders == [3], "{leaders:?}");
    c.write(leaders[0], &["b"]);
    // It is not given back, whoever asks for that.
    let now = c.now;
    c.core(leaders[0]).transfer_leader(now, id(1)).expect("a voter");
    c.pass(3 * ELECTION);
    assert_eq!(c.leaders(), leaders);
    let now = c.now;
    c.core(1).set_machine_stalled(now, false);
    c.core(leaders[0]).transfer_leader(now, id(1)).expect("a voter");
    c.pass(ELECTION);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn leadership_skips_replicas_with_stalled_state_machines() {
    let mut c = Cluster::with(&[1, 2, 3, 4, 5], careful);
    c.elect(1);
    c.write(1, &["a"]);
    let now = c.now;
    for hung in 1..=3 {
        c.core(hung).set_machine_stalled(now, true);
    }
    // An attempt takes an election timeout, and each waits longer than the one before.
    c.pass(20 * ELECTION);
    let leaders = c.leaders();
    assert!(leaders == [4] || leaders == [5], "{leaders:?}");
}

#[test]
fn leader_with_a_slow_disk_keeps_leading() {
    let mut c = three();
    c.node(1).slow_disk = true;
    for text in ["b", "c", "d", "e"] {
        c.write(1, &[text]);
        c.pass(ELECTION);
        c.complete_all(1);
    }
    assert_eq!(c.leaders(), [1]);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c", "d", "e"]);
}

#[test]
fn leader_with_a_stalled_disk_stays_if_no_other_could_be_elected() {
    for others in [&[][..], &[2], &[2, 3]] {
        let members: Vec<u64> = [&[1], others].concat();
        let mut c = Cluster::with(&members, careful);
        c.elect(1);
        // Of three one is gone: the other two need each other.
        if others.len() == 2 {
            c.isolate(3);
        }
        c.node(1).slow_disk = true;
        let _ = c.propose(1, &["a"]).unwrap();
        c.settle();
        c.pass(8 * ELECTION);
        assert_eq!(c.leaders(), [1], "of {members:?}");
        c.complete_all(1);
        c.settle();
        assert_eq!(c.node(1).payloads(), ["a"], "of {members:?}");
    }
}

#[test]
fn a_leader_whose_disk_hangs_does_not_make_way_for_witnesses_alone() {
    let mut c = Cluster::new(&[]);
    let mut membership = voters(&[1, 2, 3]);
    membership.witnesses.insert(id(3));
    for n in [1, 2, 3] {
        let mut config = config(n);
        careful(&mut config);
        c.add(config, Disk { membership: membership.clone(), ..Disk::default() });
    }
    c.elect(1);
    c.isolate(2);
    c.node(1).slow_disk = true;
    let _ = c.propose(1, &["a"]).unwrap();
    c.settle();
    c.pass(6 * ELECTION);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn a_replica_whose_disk_hangs_does_not_campaign() {
    let mut c = three();
    c.node(2).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(2 * ELECTION);
    c.isolate(2);
    c.pass(5 * ELECTION);
    assert_eq!((c.core(2).role(), c.core(2).term()), (Role::Follower, Term(1)));
    c.complete_all(2);
    c.pass(3 * ELECTION);
    assert_eq!(c.core(2).role(), Role::PreCandidate, "it asks when its disk is back");
}

#[test]
fn abandoned_read_index_request_frees_its_slot() {
    let mut c = three();
    let (now, asked) = (c.now, 1..=1000);
    for n in [1, 2] {
        for context in asked.clone() {
            c.core(n).read_index(now, context);
            c.end_round(n);
            // Every message is lost.
            c.net.clear();
            c.core(n).give_up_read(context);
        }
        assert_eq!(c.core(n).open_reads(), 0, "of {n}");
        c.core(n).read_index(now, 2000);
        c.settle();
        assert_eq!(c.node(n).reads.pop().map(|r| (r.context, r.index)), Some((2000, Some(Index(2)))), "of {n}");
        assert!(c.node(n).reads.is_empty());
    }
}

#[test]
fn unconfirmed_read_rounds_are_bounded_and_lose_no_read() {
    let mut c = Cluster::with(&[1, 2, 3], |_| {});
    c.elect(1);
    let now = c.now;
    for context in 1..=1000 {
        c.core(1).read_index(now, context);
        c.end_round(1);
    }
    let asked = c.flying(|m| matches!(m.body, Body::Heartbeat { .. }));
    assert!(asked < 1000, "{asked} heartbeats for reads");
    c.settle();
    let mut answered: Vec<u64> = c.node(1).reads.iter().filter(|r| r.index.is_some()).map(|r| r.context).collect();
    answered.sort_unstable();
    assert_eq!(answered, (1..=1000).collect::<Vec<u64>>());
}

/// Where a member lives, by host and store.
fn at(host: u64, store: u128) -> Member {
    Member { host: HostId(host), store: StoreId(store) }
}

#[test]
fn promotion_keeps_the_members_record() {
    let learner = id(4);
    let with = voters(&[1, 2, 3]).after(&ConfigChange::add_learner(learner, at(4, 44)), Index(1));
    // Who asks may know the host and not the store, or nothing at all, as the leader that promotes by itself.
    for said in [at(4, 0), Member::default()] {
        let after = with.after(&ConfigChange::add_voter(learner, said), Index(2));
        assert_eq!((after.voters.contains(&learner), after.hosts[&learner]), (true, at(4, 44)), "{said:?} was said");
    }
    // What is said counts.
    for said in [at(4, 45), at(5, 0)] {
        let after = with.after(&ConfigChange::add_voter(learner, said), Index(2));
        assert_eq!(after.hosts[&learner], said);
    }
}

/// Of a disk that is done with a write only those are told who do something then.
#[test]
fn replica_waits_for_its_disk_only_when_it_needs_to() {
    let mut c = three();
    c.pass(ELECTION / 2);
    for n in [1, 2, 3] {
        assert!(!c.core(n).persist_in_flight() && !c.core(n).awaits_disk(), "{n} has nothing under way");
        assert!(!c.core(n).has_more_to_send(), "{n} has sent all that it has");
    }
    c.node(1).slow_disk = true;
    c.node(2).slow_disk = true;
    c.isolate(3);
    c.write(1, &["b"]);
    assert!(c.core(1).persist_in_flight(), "the leader is writing");
    assert!(!c.core(1).awaits_disk(), "its own log alone is no majority");
    assert!(c.core(2).persist_in_flight(), "the follower is writing");
    assert!(!c.core(2).awaits_disk(), "its acknowledgement leaves by itself, and nothing is committed");
    c.complete_all(2);
    c.settle();
    assert!(c.core(1).persist_in_flight() && c.core(1).awaits_disk(), "its own log is what the majority lacks");
}

/// One that has just started asks early, since others may start as well.
#[test]
fn early_campaigns_back_off() {
    let mut c = Cluster::with(&[1, 2, 3], careful);
    c.core(1).set_election_timeout(MS);
    c.lost = |_| true;
    let mut asked = 0;
    for _ in 0..50 {
        c.now = c.now.plus_nanos(HEARTBEAT);
        let now = c.now;
        c.core(1).advance(now);
        c.end_round(1);
        asked += c.flying(|m| matches!(m.body, Body::RequestVote { .. }) && m.to == id(2));
        c.net.clear();
    }
    assert!((3..10).contains(&asked), "{asked} times in five election timeouts");
}

/// A host steps all that came at once before it looks at what came of it.
#[test]
fn last_remaining_voter_leads_after_its_leader_leaves() {
    let mut c = Cluster::with(&[1, 2], |config| {
        careful(config);
        config.step_down_on_removal = true;
    });
    c.elect(1);
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    c.end_round(1);
    while c.flying(|m| m.body == Body::TimeoutNow) == 0 {
        let message = c.net.pop_front().expect("the change is on its way");
        c.give(message);
    }
    let now = c.now;
    for message in std::mem::take(&mut c.net).into_iter().filter(|m| m.to == id(2)) {
        c.core(2).step(now, message).unwrap();
    }
    // Nobody hears of 1 again.
    c.isolate(1);
    c.settle();
    assert_eq!(c.leaders(), [2]);
}
