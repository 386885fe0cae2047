//! Hosts that come back with a wiped or rolled-back store.

use crate::fixtures::heartbeat;
use crate::single_host::{SingleHost, events, voters};
use longboat_engine::{HostEvent, STORE_NOT_KNOWN, Start};
use longboat_raft::{Body, GroupEpoch, HostId, Index, LogPos, Member, Membership, ReplicaId, StoreId, Term};
use longboat_transport::wire::{HostHeartbeat, HostMessage, timeline};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BEFORE: StoreId = StoreId(20);
const AFTER: StoreId = StoreId(21);

/// Opens a host and starts replica 1.
fn started(dir: &tempfile::TempDir, start: Start) -> SingleHost {
    let mut single = SingleHost::open(dir.path());
    single.start(1, start).expect("starts");
    single.pass(5);
    single
}

/// Delivers a vote request from `replica`, with a long log and a higher term.
fn hear_candidate(single: &mut SingleHost, replica: u64) {
    let last = LogPos::new(Term(5), Index(100));
    single.hear(replica, GroupEpoch(1), replica, 6, Body::RequestVote { pre: false, transfer: true, last });
    single.poll();
    single.step();
}

fn term(single: &SingleHost) -> Term {
    let replica = single.host.steps[0].replicas().next().expect("the replica is running");
    replica.core.term()
}

/// Messages from a wiped host's former replicas are dropped, also after this host restarts. Other hosts are unaffected.
#[test]
fn wiped_host_is_fenced() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = started(&dir, voters(3));
    single.connect(2, BEFORE);
    single.connect(3, BEFORE);
    single.run_jobs();
    assert!(term(&single) < Term(6));
    single.host.shared.events.listen();
    single.connect(2, AFTER);
    let reported = events(&single.host.shared);
    let event = HostEvent::StoreReplaced { host: HostId(2), before: BEFORE, now: AFTER };
    assert!(reported.contains(&event), "{reported:?}");
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6), "accepted a message from a replica that lost its store");
    assert_eq!(single.host.shared.counters.dropped_fenced.load(Ordering::Relaxed), 1);
    single.run_jobs();
    drop(single);

    let mut single = started(&dir, Start::Restart);
    single.connect(2, AFTER);
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6), "the fence did not survive a restart");
    hear_candidate(&mut single, 3);
    assert_eq!(term(&single), Term(6), "a host that kept its store was fenced");
}

/// Starts replica 1 of a group whose members have no known stores, as after an import.
fn start_imported(single: &mut SingleHost, voters: u64) {
    let members = (1..=voters).map(|id| (ReplicaId(id), Member { host: HostId(id), store: STORE_NOT_KNOWN }));
    single.start(1, Start::Bootstrap(Arc::new(Membership::from_voters(members)))).expect("starts");
    single.pass(5);
}

/// An imported membership names no stores, so each member is bound to the first store that its host presents, even if
/// the member sends nothing.
#[test]
fn imported_member_is_trusted_from_one_store() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
    single.connect(2, BEFORE);
    start_imported(&mut single, 4);
    single.connect(3, BEFORE);
    single.poll();
    single.run_jobs();
    drop(single);

    let mut single = started(&dir, Start::Restart);
    for host in 2..=4 {
        single.connect(host, AFTER);
    }
    for wiped in 2..=3 {
        hear_candidate(&mut single, wiped);
        assert!(term(&single) < Term(6), "accepted a message from a replica that lost its store");
    }
    // Host 4 has presented no earlier store, so this store is assumed to hold the import.
    hear_candidate(&mut single, 4);
    assert_eq!(term(&single), Term(6));
}

/// The member's host lost its data directory after disconnecting, and the import was then stored in a new directory.
#[test]
fn an_imported_member_is_not_bound_to_a_store_that_its_host_had_once() {
    let mut single = SingleHost::temporary();
    single.connect(2, BEFORE);
    single.disconnect(2);
    start_imported(&mut single, 3);
    single.connect(2, AFTER);
    hear_candidate(&mut single, 2);
    assert_eq!(term(&single), Term(6), "a healthy member was fenced");
}

/// A replica that joined on a wiped host with a new id is not fenced.
#[test]
fn new_replica_on_a_wiped_host_is_trusted() {
    let mut single = SingleHost::temporary();
    single.connect(2, BEFORE);
    single.connect(2, AFTER);
    let member = |host, store| Member { host: HostId(host), store };
    let members =
        [(1, member(1, StoreId::ZERO)), (2, member(2, AFTER))].map(|(replica, member)| (ReplicaId(replica), member));
    single.start(1, Start::Bootstrap(Arc::new(Membership::from_voters(members)))).expect("starts");
    single.pass(5);
    hear_candidate(&mut single, 2);
    assert_eq!(term(&single), Term(6));
}

/// The fence also applies to a group that was quarantined here when the wiped host reconnected.
#[test]
fn wiped_host_is_fenced_by_a_group_that_was_quarantined() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = started(&dir, voters(3));
    single.connect(2, BEFORE);
    single.run_jobs();
    // The leader claims a commit index beyond the entries that the replica has acknowledged.
    single.hear(3, GroupEpoch(1), 3, 1, heartbeat(50));
    single.poll();
    single.step();
    assert_eq!(single.host.shared.counters.violations.load(Ordering::Relaxed), 1);
    single.connect(2, AFTER);
    single.run_jobs();
    drop(single);

    let mut single = started(&dir, Start::Restart);
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6), "accepted a message from a replica that lost its store");
    hear_candidate(&mut single, 3);
    assert_eq!(term(&single), Term(6));
}

/// Restoring the byte lets the host open again, which shows that the corruption caused the refusal.
#[test]
fn host_refuses_to_open_with_a_corrupt_peers_or_openings_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = started(&dir, voters(3));
    single.connect(2, BEFORE);
    single.run_jobs();
    drop(single);
    for name in ["peers", "openings"] {
        let path = dir.path().join(name);
        let whole = std::fs::read(&path).expect("the file exists");
        for at in [0, whole.len() / 2, whole.len() - 1] {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            std::fs::write(&path, &damaged).expect("written");
            assert!(SingleHost::try_open(dir.path()).is_none(), "opened although byte {at} of {name} is corrupt");
            assert_eq!(std::fs::read(&path).expect("the file exists"), damaged, "{name} was replaced");
        }
        std::fs::write(&path, whole).expect("written");
        let single = SingleHost::try_open(dir.path()).expect("the files are intact");
        assert_eq!(single.found.len(), 1, "the replica was lost");
    }
}

fn host_heartbeat(single: &SingleHost, from: u64, incarnation: u64, place: u64) {
    let heartbeat = HostHeartbeat { incarnation, interval_nanos: 1_000_000, place, ..HostHeartbeat::default() };
    single.arrive(from, HostMessage::Heartbeat(heartbeat).encode());
}

/// A host that has seen incarnation 7 of host 2 at position 50 of its store.
fn with_known_peer(dir: &tempfile::TempDir) -> SingleHost {
    let mut single = started(dir, voters(3));
    single.connect_as(2, BEFORE, 7);
    host_heartbeat(&single, 2, 7, 50);
    single.poll();
    single
}

/// A restarted host is fenced until it confirms that its store has lost nothing. So is a host that reports a loss, or
/// whose process was restored from a memory image.
#[test]
fn rolled_back_host_is_fenced() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = with_known_peer(&dir);
    single.run_jobs();
    single.said_to_hosts();
    single.host.shared.events.listen();
    single.connect_as(2, BEFORE, 9);
    let asked = HostMessage::RollbackCheck { store: BEFORE, incarnation: 7, place: 50 };
    assert!(single.said_to_hosts().contains(&asked));
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6), "accepted a message from an unverified host");
    let dropped = |single: &SingleHost| single.host.shared.counters.dropped_doubted.load(Ordering::Relaxed);
    assert_eq!(dropped(&single), 0);
    let answer = |follows| HostMessage::RollbackReply { asked: 7, place: 50, incarnation: 9, follows };
    // An unanswered rollback check is retried.
    single.sleep(60);
    single.poll();
    assert!(single.said_to_hosts().contains(&asked));
    single.arrive(2, answer(false).encode());
    single.arrive(2, answer(false).encode());
    single.poll();
    assert_eq!(dropped(&single), 1, "the held message must be dropped");
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6), "accepted a message from a host with an older copy of its store");
    assert_eq!(dropped(&single), 2);
    single.arrive(2, answer(true).encode());
    hear_candidate(&mut single, 2);
    assert_eq!(term(&single), Term(6));
    // The same incarnation reports a lower store position than before.
    host_heartbeat(&single, 2, 9, 60);
    host_heartbeat(&single, 2, 9, 40);
    single.poll();
    assert!(single.said_to_hosts().contains(&HostMessage::RollbackCheck { store: BEFORE, incarnation: 9, place: 60 }));
    let event = HostEvent::StoreRolledBack { host: HostId(2) };
    assert_eq!(events(&single.host.shared).into_iter().filter(|e| *e == event).count(), 1);
    // Reconnecting does not lift the fence.
    single.connect_as(2, BEFORE, 9);
    single.hear(2, GroupEpoch(1), 2, 9, heartbeat(1));
    single.poll();
    single.step();
    assert_eq!(term(&single), Term(6), "accepted a message from a process restored from a memory image");
}

/// Frames that arrive before verification are delivered afterwards, because a forwarded proposal is never resent.
/// Frames from an earlier incarnation are dropped.
#[test]
fn frames_of_a_restarted_host_are_held_until_it_is_verified() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = with_known_peer(&dir);
    let answer = |single: &mut SingleHost, incarnation| {
        let known = single.host.shared.stores.standing(HostId(2)).expect("the peer is known");
        let answer =
            HostMessage::RollbackReply { asked: known.incarnation, place: known.place, incarnation, follows: true };
        single.arrive(2, answer.encode());
        single.poll();
    };
    single.connect_as(2, BEFORE, 8);
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6));
    single.connect_as(2, BEFORE, 9);
    answer(&mut single, 9);
    single.step();
    assert!(term(&single) < Term(6), "delivered a frame from an earlier incarnation");

    single.connect_as(2, BEFORE, 10);
    hear_candidate(&mut single, 2);
    assert!(term(&single) < Term(6));
    answer(&mut single, 10);
    single.step();
    assert_eq!(term(&single), Term(6), "a held frame was dropped");
}

/// A peer's known store position survives a restart of this host.
#[test]
fn former_stores_of_a_host_are_remembered() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = with_known_peer(&dir);
    single.sleep(11_000);
    single.poll();
    single.run_jobs();
    drop(single);

    let mut single = SingleHost::open(dir.path());
    single.connect_as(2, BEFORE, 9);
    assert!(single.said_to_hosts().contains(&HostMessage::RollbackCheck { store: BEFORE, incarnation: 7, place: 50 }));
}

/// A host that learns that a peer has seen a later position of its store stops serving, and refuses to reopen. A check
/// for a position that it has reached gets a positive reply.
#[test]
fn a_host_that_was_rolled_back_serves_no_more() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
    single.start(1, voters(1)).expect("starts");
    single.pass(20);
    single.poll();
    let place = single.host.shared.incarnations.place();
    assert!(place > 0);
    single.said_to_hosts();
    let own = single.store;
    let ask = |single: &mut SingleHost, store, place| {
        single.arrive(2, HostMessage::RollbackCheck { store, incarnation: 1, place }.encode());
        single.poll();
        let answered = single.said_to_hosts().into_iter();
        answered
            .filter_map(|m| if let HostMessage::RollbackReply { follows, .. } = m { Some(follows) } else { None })
            .next_back()
    };
    assert_eq!(ask(&mut single, own, place), Some(true));
    assert_eq!(ask(&mut single, AFTER, place + 1), None, "replied to a check about another store");
    assert!(!single.host.shared.lifecycle.has_failed());
    single.host.shared.events.listen();
    assert_eq!(ask(&mut single, own, place + 1), Some(false), "confirmed a position that it never reached");
    assert!(events(&single.host.shared).contains(&HostEvent::RolledBack { reported_by: HostId(2) }));
    assert!(single.host.shared.lifecycle.has_failed(), "the rolled-back host kept running");
    drop(single);
    assert!(SingleHost::try_open(dir.path()).is_none(), "the rolled-back directory was reopened");
}

/// A notice that bans a host's lost store may still be in transit when that host restarts with an empty data directory.
#[test]
fn a_ban_stops_only_the_store_that_it_names() {
    let mut single = SingleHost::temporary();
    single.connect(2, BEFORE);
    let own = single.host.shared.incarnations.store();
    for (banned, stops) in [(StoreId(own.0 ^ 1), false), (own, true)] {
        let (wants_reply, statement, decided_at, ban_of_store) = (false, (None::<()>, None::<()>, false), 1_u64, 2_u8);
        let (ban, catalog) = ((ban_of_store, banned), None::<()>);
        let notice = postcard::to_extend(&(wants_reply, statement, decided_at, ban, catalog), Vec::new());
        single.arrive(2, timeline::statement(&notice.expect("encodes")));
        single.poll();
        single.run_jobs();
        assert_eq!(single.host.shared.is_banned(HostId(1)), stops);
    }
}
