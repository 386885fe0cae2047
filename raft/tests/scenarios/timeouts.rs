//! Timeouts: unreachable leaders, stalled disks and state machines, and missing responses.

use crate::cluster::*;
use longboat_raft::*;

fn with_safeguards(config: &mut CoreConfig) {
    (config.pre_vote, config.check_quorum, config.see_off_removed) = (true, true, true);
    config.disk_timeout_nanos = 2 * ELECTION;
}

/// A full voter and a witness.
fn with_a_witness() -> Cluster {
    Cluster::of(&[1, 2], &Membership { witnesses: [id(2)].into(), ..voters(&[1, 2]) }, with_safeguards)
}

/// The leader is cut off long enough to step down. Meanwhile the witness, which cannot campaign, keeps asking whether
/// it was removed, and each request restarts the witness's election timer.
#[test]
fn replica_that_cannot_campaign_does_not_wait_for_an_unreachable_leader() {
    let mut c = with_a_witness();
    c.elect(1);
    c.write(1, &["a"]);
    c.core(2).set_election_timeout(ELECTION);
    c.isolate(1);
    c.pass(5 * ELECTION);
    assert!(c.leaders().is_empty());
    assert_eq!(c.core(2).leader(), None, "the witness never forgot its unreachable leader");
    c.heal();
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [1]);
    c.write(1, &["b"]);
    assert_eq!(c.core(1).commit(), c.core(1).last().index);
}

fn three() -> Cluster {
    let mut c = Cluster::elected_with(with_safeguards);
    c.write(1, &["a"]);
    c
}

#[test]
fn leader_with_a_stalled_disk_steps_down() {
    let mut c = three();
    c.node(1).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(8 * ELECTION);
    assert_eq!(c.core(1).role(), Role::Follower);
    let leaders = c.leaders();
    assert!(leaders == [2] || leaders == [3], "{leaders:?}");
    c.write(leaders[0], &["c"]);
    assert_eq!(c.node(leaders[0]).payloads(), ["a", "b", "c"]);
    // The old leader's late write is harmless.
    c.node(1).slow_disk = false;
    c.complete_all(1);
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
    assert_eq!(c.leaders(), leaders);
}

#[test]
fn leader_with_a_stalled_state_machine_transfers_leadership() {
    let mut c = three();
    let now = c.now;
    c.core(1).set_machine_stalled(now, true);
    c.pass(ELECTION);
    let leaders = c.leaders();
    assert!(leaders == [2] || leaders == [3], "{leaders:?}");
    c.write(leaders[0], &["b"]);
    // A transfer back to the stalled replica fails.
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
    let mut c = Cluster::elected_among(&[1, 2, 3, 4, 5], with_safeguards);
    c.write(1, &["a"]);
    let now = c.now;
    for stalled in 1..=3 {
        c.core(stalled).set_machine_stalled(now, true);
    }
    // Each attempt takes an election timeout, and attempts back off.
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
        let mut c = Cluster::with(&members, with_safeguards);
        c.elect(1);
        // With one of three voters down, the remaining follower cannot be elected without the leader.
        if others.len() == 2 {
            c.isolate(3);
        }
        c.node(1).slow_disk = true;
        let _ = c.propose(1, &["a"]).unwrap();
        c.settle();
        c.pass(8 * ELECTION);
        assert_eq!(c.leaders(), [1], "members {members:?}");
        c.complete_all(1);
        c.settle();
        assert_eq!(c.node(1).payloads(), ["a"], "members {members:?}");
    }
}

#[test]
fn leader_with_a_stalled_disk_stays_if_only_a_witness_is_reachable() {
    let mut c = Cluster::new(&[]);
    let mut membership = voters(&[1, 2, 3]);
    membership.witnesses.insert(id(3));
    for n in [1, 2, 3] {
        let mut config = config(n);
        with_safeguards(&mut config);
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
fn replica_with_a_stalled_disk_does_not_campaign() {
    let mut c = three();
    c.node(2).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(2 * ELECTION);
    c.isolate(2);
    c.pass(5 * ELECTION);
    assert_eq!((c.core(2).role(), c.core(2).term()), (Role::Follower, Term(1)));
    c.complete_all(2);
    c.pass(3 * ELECTION);
    assert_eq!(c.core(2).role(), Role::PreCandidate, "the replica must campaign once its disk resumes");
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
        assert_eq!(c.core(n).open_reads(), 0, "replica {n}");
        c.core(n).read_index(now, 2000);
        c.settle();
        assert_eq!(c.node(n).reads.pop().map(|r| (r.context, r.index)), Some((2000, Some(Index(2)))), "replica {n}");
        assert!(c.node(n).reads.is_empty());
    }
}

#[test]
fn unconfirmed_read_rounds_are_bounded_and_lose_no_read() {
    let mut c = Cluster::elected();
    let now = c.now;
    for context in 1..=1000 {
        c.core(1).read_index(now, context);
        c.end_round(1);
    }
    let asked = c.count_in_flight(|m| matches!(m.body, Body::Heartbeat { .. }));
    assert!(asked < 1000, "{asked} heartbeats for reads");
    c.settle();
    let mut answered: Vec<u64> = c.node(1).reads.iter().filter(|r| r.index.is_some()).map(|r| r.context).collect();
    answered.sort_unstable();
    assert_eq!(answered, (1..=1000).collect::<Vec<u64>>());
}

/// A member record with this host and store.
fn at(host: u64, store: u128) -> Member {
    Member { host: HostId(host), store: StoreId(store) }
}

#[test]
fn promotion_keeps_the_members_record() {
    let learner = id(4);
    let with = voters(&[1, 2, 3]).after(&ConfigChange::add_learner(learner, at(4, 44)), Index(1));
    // The request may omit the store, or both the store and the host. An automatic promotion omits both.
    for requested in [at(4, 0), Member::default()] {
        let after = with.after(&ConfigChange::add_voter(learner, requested), Index(2));
        assert_eq!(
            (after.voters.contains(&learner), after.hosts[&learner]),
            (true, at(4, 44)),
            "requested {requested:?}"
        );
    }
    // A different host or store in the request replaces the record.
    for requested in [at(4, 45), at(5, 0)] {
        let after = with.after(&ConfigChange::add_voter(learner, requested), Index(2));
        assert_eq!(after.hosts[&learner], requested);
    }
}

/// A completed write needs to wake only the replicas that would act on it.
#[test]
fn replica_waits_for_its_disk_only_when_it_needs_to() {
    let mut c = three();
    c.pass(ELECTION / 2);
    for n in [1, 2, 3] {
        assert!(!c.core(n).persist_in_flight() && !c.core(n).awaits_disk(), "{n} must have no write in flight");
        assert!(!c.core(n).has_more_to_send(), "{n} must have nothing left to send");
    }
    c.node(1).slow_disk = true;
    c.node(2).slow_disk = true;
    c.isolate(3);
    c.write(1, &["b"]);
    assert!(c.core(1).persist_in_flight(), "the leader must have a write in flight");
    assert!(!c.core(1).awaits_disk(), "the leader's write alone cannot commit anything");
    assert!(c.core(2).persist_in_flight(), "the follower must have a write in flight");
    assert!(!c.core(2).awaits_disk(), "the follower has nothing to do after its write but release the acknowledgement");
    c.complete_all(2);
    c.settle();
    assert!(
        c.core(1).persist_in_flight() && c.core(1).awaits_disk(),
        "the leader's write must be what completes the quorum"
    );
}

/// A newly started replica campaigns early, because its peers may be starting too.
#[test]
fn early_campaigns_back_off() {
    let mut c = Cluster::with(&[1, 2, 3], with_safeguards);
    c.core(1).set_election_timeout(MS);
    c.lost = |_| true;
    let mut asked = 0;
    for _ in 0..50 {
        c.run_timers_after(1, HEARTBEAT);
        asked += c.count_in_flight(|m| matches!(m.body, Body::RequestVote { .. }) && m.to == id(2));
        c.net.clear();
    }
    assert!((3..10).contains(&asked), "{asked} campaigns in five election timeouts");
}

/// The messages are stepped as one batch before any output is taken, as in the engine.
#[test]
fn last_remaining_voter_leads_after_its_leader_leaves() {
    let mut c = Cluster::with(&[1, 2], |config| {
        with_safeguards(config);
        config.step_down_on_removal = true;
    });
    c.elect(1);
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    c.end_round(1);
    while c.count_in_flight(|m| m.body == Body::TimeoutNow) == 0 {
        let message = c.net.pop_front().expect("the change is in flight");
        c.give(message);
    }
    let now = c.now;
    for message in std::mem::take(&mut c.net).into_iter().filter(|m| m.to == id(2)) {
        c.core(2).step(now, message).unwrap();
    }
    // Replica 1 stays unreachable from now on.
    c.isolate(1);
    c.settle();
    assert_eq!(c.leaders(), [2]);
}
