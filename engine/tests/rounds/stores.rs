//! Hosts that come back with a wiped or rolled-back store.

use crate::alone::{Alone, voters};
use longboat_engine::{HostEvent, STORE_NOT_KNOWN, Start};
use longboat_raft::{Body, GroupEpoch, HostId, Index, LogPos, Member, Membership, ReplicaId, StoreId, Term};
use longboat_transport::wire::{HostHeartbeat, HostMessage};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BEFORE: StoreId = StoreId(20);
const AFTER: StoreId = StoreId(21);

/// Delivers a vote request from `replica`, with a long log and a higher term.
fn hear_candidate(alone: &mut Alone, replica: u64) {
    let last = LogPos::new(Term(5), Index(100));
    alone.hear(replica, GroupEpoch(1), replica, 6, Body::RequestVote { pre: false, transfer: true, last });
    alone.poll();
    alone.step();
}

fn term(alone: &Alone) -> Term {
    let replica = alone.host.steps[0].replicas().next().expect("the replica is running");
    replica.core.term()
}

/// Messages from a wiped host's former replicas are dropped, also after this host restarts. Other hosts are unaffected.
#[test]
fn wiped_host_is_fenced() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect(2, BEFORE);
    alone.connect(3, BEFORE);
    alone.run_jobs();
    assert!(term(&alone) < Term(6));
    alone.host.shared.events.listen();
    alone.connect(2, AFTER);
    alone.host.shared.events.close();
    let reported: Vec<HostEvent> = std::iter::from_fn(|| alone.host.shared.events.next()).collect();
    let event = HostEvent::StoreReplaced { host: HostId(2), before: BEFORE, now: AFTER };
    assert!(reported.contains(&event), "{reported:?}");
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6), "accepted a message from a replica that lost its store");
    assert_eq!(alone.host.shared.counters.dropped_fenced.load(Ordering::Relaxed), 1);
    alone.run_jobs();
    drop(alone);

    let mut alone = Alone::open(dir.path());
    alone.start(1, Start::Restart).expect("starts");
    alone.pass(5);
    alone.connect(2, AFTER);
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6), "the fence did not survive a restart");
    hear_candidate(&mut alone, 3);
    assert_eq!(term(&alone), Term(6), "a host that kept its store was fenced");
}

/// An imported membership names no stores, so each member is bound to the first store that its host presents, even if
/// the member sends nothing.
#[test]
fn imported_member_is_trusted_from_one_store() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.connect(2, BEFORE);
    let member = |host| Member { host: HostId(host), store: STORE_NOT_KNOWN };
    let members = (1..=4).map(|i| (ReplicaId(i), member(i)));
    alone.start(1, Start::Bootstrap(Arc::new(Membership::from_voters(members)))).expect("starts");
    alone.pass(5);
    alone.connect(3, BEFORE);
    alone.poll();
    alone.run_jobs();
    drop(alone);

    let mut alone = Alone::open(dir.path());
    alone.start(1, Start::Restart).expect("starts");
    alone.pass(5);
    for host in 2..=4 {
        alone.connect(host, AFTER);
    }
    for wiped in 2..=3 {
        hear_candidate(&mut alone, wiped);
        assert!(term(&alone) < Term(6), "accepted a message from a replica that lost its store");
    }
    // Host 4 has presented no earlier store, so this one is assumed to be the import's.
    hear_candidate(&mut alone, 4);
    assert_eq!(term(&alone), Term(6));
}

/// The member's host lost its directory after disconnecting, and got a new one for the import.
#[test]
fn an_imported_member_is_not_bound_to_a_store_that_its_host_had_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.connect(2, BEFORE);
    alone.disconnect(2);
    let member = |host| Member { host: HostId(host), store: STORE_NOT_KNOWN };
    let members = (1..=3).map(|i| (ReplicaId(i), member(i)));
    alone.start(1, Start::Bootstrap(Arc::new(Membership::from_voters(members)))).expect("starts");
    alone.pass(5);
    alone.connect(2, AFTER);
    hear_candidate(&mut alone, 2);
    assert_eq!(term(&alone), Term(6), "a healthy member was fenced");
}

/// A replica that joined on a wiped host with a new id is not fenced.
#[test]
fn new_replica_on_a_wiped_host_is_trusted() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.connect(2, BEFORE);
    alone.connect(2, AFTER);
    let member = |host, store| Member { host: HostId(host), store };
    let members =
        [(1, member(1, StoreId::ZERO)), (2, member(2, AFTER))].map(|(replica, member)| (ReplicaId(replica), member));
    alone.start(1, Start::Bootstrap(Arc::new(Membership::from_voters(members)))).expect("starts");
    alone.pass(5);
    hear_candidate(&mut alone, 2);
    assert_eq!(term(&alone), Term(6));
}

/// The fence also applies to a group that was quarantined here when the wiped host reconnected.
#[test]
fn wiped_host_is_fenced_by_a_group_that_was_quarantined() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect(2, BEFORE);
    alone.run_jobs();
    // The leader claims a commit index beyond the entries that the replica has acknowledged.
    alone.hear(3, GroupEpoch(1), 3, 1, Body::Heartbeat { commit: Index(50), read_round: 0, delegate: false });
    alone.poll();
    alone.step();
    assert_eq!(alone.host.shared.counters.violations.load(Ordering::Relaxed), 1);
    alone.connect(2, AFTER);
    alone.run_jobs();
    drop(alone);

    let mut alone = Alone::open(dir.path());
    alone.start(1, Start::Restart).expect("starts");
    alone.pass(5);
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6), "accepted a message from a replica that lost its store");
    hear_candidate(&mut alone, 3);
    assert_eq!(term(&alone), Term(6));
}

/// Restoring the byte lets the host open again, which shows that the corruption caused the refusal.
#[test]
fn host_refuses_to_open_with_a_corrupt_peers_or_openings_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect(2, BEFORE);
    alone.run_jobs();
    drop(alone);
    for name in ["peers", "openings"] {
        let path = dir.path().join(name);
        let whole = std::fs::read(&path).expect("the file exists");
        for at in [0, whole.len() / 2, whole.len() - 1] {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            std::fs::write(&path, &damaged).expect("written");
            assert!(Alone::try_open(dir.path()).is_none(), "opened although byte {at} of {name} is corrupt");
            assert_eq!(std::fs::read(&path).expect("the file exists"), damaged, "{name} was replaced");
        }
        std::fs::write(&path, whole).expect("written");
        let alone = Alone::try_open(dir.path()).expect("the files are intact");
        assert_eq!(alone.found.len(), 1, "the replica was lost");
    }
}

fn host_heartbeat(alone: &Alone, from: u64, incarnation: u64, place: u64) {
    let heartbeat = HostHeartbeat { incarnation, interval_nanos: 1_000_000, place, ..HostHeartbeat::default() };
    alone.arrive(from, HostMessage::Heartbeat(heartbeat).encode());
}

fn reported(alone: &Alone) -> Vec<HostEvent> {
    std::iter::from_fn(|| alone.host.shared.events.next()).collect()
}

/// A restarted host is fenced until it confirms that its store has lost nothing. So is a host that reports a loss, or
/// whose process was restored from a memory image.
#[test]
fn rolled_back_host_is_fenced() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect_as(2, BEFORE, 7);
    host_heartbeat(&alone, 2, 7, 50);
    alone.poll();
    alone.run_jobs();
    alone.said_to_hosts();
    alone.host.shared.events.listen();
    alone.connect_as(2, BEFORE, 9);
    let asked = HostMessage::RollbackCheck { store: BEFORE, incarnation: 7, place: 50 };
    assert!(alone.said_to_hosts().contains(&asked));
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6), "accepted a message from an unverified host");
    let dropped = |alone: &Alone| alone.host.shared.counters.dropped_doubted.load(Ordering::Relaxed);
    assert_eq!(dropped(&alone), 0);
    let answer = |follows| HostMessage::RollbackReply { asked: 7, place: 50, incarnation: 9, follows };
    // An unanswered rollback check is retried.
    alone.sleep(60);
    alone.poll();
    assert!(alone.said_to_hosts().contains(&asked));
    alone.arrive(2, answer(false).encode());
    alone.arrive(2, answer(false).encode());
    alone.poll();
    assert_eq!(dropped(&alone), 1, "the held message must be dropped");
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6), "accepted a message from a host with an older copy of its store");
    assert_eq!(dropped(&alone), 2);
    alone.arrive(2, answer(true).encode());
    hear_candidate(&mut alone, 2);
    assert_eq!(term(&alone), Term(6));
    // The same incarnation reports a lower store position than before.
    host_heartbeat(&alone, 2, 9, 60);
    host_heartbeat(&alone, 2, 9, 40);
    alone.poll();
    assert!(alone.said_to_hosts().contains(&HostMessage::RollbackCheck { store: BEFORE, incarnation: 9, place: 60 }));
    alone.host.shared.events.close();
    let event = HostEvent::StoreRolledBack { host: HostId(2) };
    assert_eq!(reported(&alone).into_iter().filter(|e| *e == event).count(), 1);
    // Reconnecting does not lift the fence.
    alone.connect_as(2, BEFORE, 9);
    let heartbeat = Body::Heartbeat { commit: Index(1), read_round: 0, delegate: false };
    alone.hear(2, GroupEpoch(1), 2, 9, heartbeat);
    alone.poll();
    alone.step();
    assert_eq!(term(&alone), Term(6), "accepted a message from a process restored from a memory image");
}

/// Frames that arrive before verification are delivered afterwards, because a forwarded proposal is never resent.
/// Frames from an earlier incarnation are dropped.
#[test]
fn frames_of_a_restarted_host_are_held_until_it_is_verified() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect_as(2, BEFORE, 7);
    host_heartbeat(&alone, 2, 7, 50);
    alone.poll();
    let answer = |alone: &mut Alone, incarnation| {
        let known = alone.host.shared.stores.standing(HostId(2)).expect("the peer is known");
        let answer =
            HostMessage::RollbackReply { asked: known.incarnation, place: known.place, incarnation, follows: true };
        alone.arrive(2, answer.encode());
        alone.poll();
    };
    alone.connect_as(2, BEFORE, 8);
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6));
    alone.connect_as(2, BEFORE, 9);
    answer(&mut alone, 9);
    alone.step();
    assert!(term(&alone) < Term(6), "delivered a frame from an earlier incarnation");

    alone.connect_as(2, BEFORE, 10);
    hear_candidate(&mut alone, 2);
    assert!(term(&alone) < Term(6));
    answer(&mut alone, 10);
    alone.step();
    assert_eq!(term(&alone), Term(6), "a held frame was dropped");
}

/// A peer's known store position survives a restart of this host.
#[test]
fn former_stores_of_a_host_are_remembered() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(3)).expect("starts");
    alone.pass(5);
    alone.connect_as(2, BEFORE, 7);
    host_heartbeat(&alone, 2, 7, 50);
    alone.poll();
    alone.sleep(11_000);
    alone.poll();
    alone.run_jobs();
    drop(alone);

    let mut alone = Alone::open(dir.path());
    alone.connect_as(2, BEFORE, 9);
    assert!(alone.said_to_hosts().contains(&HostMessage::RollbackCheck { store: BEFORE, incarnation: 7, place: 50 }));
}

/// A host that learns that a peer has seen a later position of its store stops serving, and refuses to reopen. A check
/// for a position that it has reached gets a positive reply.
#[test]
fn a_host_that_was_rolled_back_serves_no_more() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut alone = Alone::open(dir.path());
    alone.start(1, voters(1)).expect("starts");
    alone.pass(20);
    alone.poll();
    let place = alone.host.shared.openings.place();
    assert!(place > 0);
    alone.said_to_hosts();
    let own = alone.store;
    let ask = |alone: &mut Alone, store, place| {
        alone.arrive(2, HostMessage::RollbackCheck { store, incarnation: 1, place }.encode());
        alone.poll();
        let answered = alone.said_to_hosts().into_iter();
        answered
            .filter_map(|m| if let HostMessage::RollbackReply { follows, .. } = m { Some(follows) } else { None })
            .next_back()
    };
    assert_eq!(ask(&mut alone, own, place), Some(true));
    assert_eq!(ask(&mut alone, AFTER, place + 1), None, "replied to a check about another store");
    assert!(!alone.host.shared.health.has_failed());
    alone.host.shared.events.listen();
    assert_eq!(ask(&mut alone, own, place + 1), Some(false), "confirmed a position that it never reached");
    alone.host.shared.events.close();
    assert!(reported(&alone).contains(&HostEvent::RolledBack { told_by: HostId(2) }));
    assert!(alone.host.shared.health.has_failed(), "the rolled-back host kept running");
    drop(alone);
    assert!(Alone::try_open(dir.path()).is_none(), "the rolled-back directory was reopened");
}
