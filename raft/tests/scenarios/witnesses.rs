//! Witnesses: voters that store no payloads and never lead.

use crate::cluster::*;
use longboat_raft::*;

/// Replicas 1 and 2, and the witness 3.
pub fn with_witness(tune: impl Fn(&mut CoreConfig)) -> Cluster {
    Cluster::of(&[1, 2, 3], &Membership { witnesses: [id(3)].into(), ..voters(&[1, 2, 3]) }, tune)
}

pub fn kind(c: &mut Cluster, n: u64, of: u64) -> Option<ReplicaKind> {
    c.core(n).membership().kind(id(of))
}

#[test]
fn witness_stores_log_positions_but_no_payloads() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.write(1, &["secret", "more"]);
    let last = c.core(1).last();
    assert_eq!((c.core(3).last(), c.core(3).dropped()), (last, 0), "the witness dropped the leader's entries");
    let disk = &c.node(3).disk;
    assert!(disk.runs.iter().all(|r| r.is_stripped() && r.payload().is_empty()));
    assert!(c.node(2).disk.runs.iter().all(|r| !r.is_stripped()));
}

/// The leader crashes before its newest entry is durable, while the other full replica is unreachable. The leader and
/// the witness are a majority, and must still be able to make progress.
#[test]
fn a_witness_is_never_ahead_of_its_leaders_disk() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.write(1, &["a"]);
    c.isolate(2);
    c.node(1).slow_disk = true;
    c.propose(1, &["b"]).unwrap();
    c.settle();
    c.restart(1);
    c.settle();
    c.elect(1);
    c.write(1, &["c"]);
    assert_eq!(c.node(1).payloads(), ["a", "c"]);
}

#[test]
fn witnesses_are_never_a_majority() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    let refused = |c: &mut Cluster, change| c.change(1, change).expect_err("refused").reason;
    let many = RefusedWhy::ConfigChange(ChangeError::ManyWitnesses);
    let second = ConfigChange::add_witness(id(4), Member::default());
    c.change_through(1, second);
    assert_eq!(refused(&mut c, ConfigChange::remove(id(2))), many);
    assert_eq!(refused(&mut c, ConfigChange::add_witness(id(5), Member::default())), many);
    c.change(1, ConfigChange::add_voter(id(5), Member::default())).unwrap();
}

#[test]
fn full_replica_drops_a_stripped_run() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.give(append(1, 2, 1, LogPos::ZERO, 1, &[run(1, 1, &["a"]).strip()]));
    assert_eq!((c.core(2).last(), c.core(2).dropped(), c.net.len()), (LogPos::ZERO, 1, 0));
}

/// Found by the fuzzer: a replica with stripped runs in its log restarted as a full replica.
#[test]
fn replica_never_changes_between_witness_and_full() {
    let mut c = with_witness(|config| config.witness = config.replica == id(3));
    c.elect(1);
    c.write(1, &["a"]);
    c.change_through(1, ConfigChange::remove(id(3)));
    c.pass(3 * HEARTBEAT);
    assert!(c.core(3).membership().removed.contains(&id(3)));
    assert!(c.core(3).is_witness(), "a removed witness must remain a witness: its log has no payloads");
    c.restart(3);
    assert!(c.core(3).is_witness());
    // A full replica that the membership lists as a witness remains a full replica, and still drops stripped runs.
    c.add(config(4), Disk { membership: voters(&[1, 2]), ..Disk::default() });
    let mut named = RunBuilder::new();
    named.push(EntryKind::Config, 0, &ConfigChange::add_witness(id(4), Member::default()).encode());
    let named = named.seal(Term(2), Index(1), Origin::default());
    c.give(append(1, 4, 2, LogPos::ZERO, 1, &[named]));
    assert!(
        c.core(4).membership().is_witness(id(4)) && !c.core(4).is_witness(),
        "a replica with a state machine became a witness"
    );
    c.give(append(1, 4, 2, pos(2, 1), 2, &[run(2, 2, &["b"]).strip()]));
    assert_eq!(c.core(4).last(), pos(2, 1), "a full replica accepted a stripped run");
}

#[test]
fn a_witness_never_campaigns() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.isolate(3);
    c.pass(20 * ELECTION);
    assert_eq!((c.core(3).role(), c.core(3).term()), (Role::Follower, Term(1)));
    c.give(message(1, 3, 1, Body::TimeoutNow));
    assert_eq!((c.core(3).role(), c.core(3).term()), (Role::Follower, Term(1)));
}

#[test]
fn a_witness_joins_without_a_snapshot_stream_and_counts_as_a_voter() {
    let mut c = Cluster::elected_among(&[1, 2], |_| {});
    c.write(1, &["a"]);
    c.join(3, |config| config.witness = true);
    c.change_through(1, ConfigChange::add_witness(id(3), Member::default()));
    assert!(c.node(1).snapshots_wanted.is_empty(), "requested a snapshot stream for a witness");
    assert_eq!((c.node(3).installs.len(), kind(&mut c, 3, 3)), (1, Some(ReplicaKind::Witness)));
    c.isolate(2);
    c.write(1, &["b"]);
    assert_eq!(c.node(1).payloads(), ["a", "b"], "leader and witness are two of three");
    assert!(c.node(3).payloads().iter().all(String::is_empty));
}

#[test]
fn witness_refuses_its_vote_to_an_outdated_log() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.isolate(2);
    c.write(1, &["a"]);
    c.heal();
    c.isolate(1);
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Candidate, "the witness voted for a lagging replica");
    c.heal();
    c.isolate(2);
    c.pass(3 * HEARTBEAT);
    c.elect(1);
}

#[test]
fn a_witness_that_restarts_reads_its_own_runs_back() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.write(1, &["a"]);
    c.change_through(1, ConfigChange::add_learner(id(9), Member { host: HostId(9), ..Member::default() }));
    let (last, membership) = (c.core(3).last(), c.core(3).membership().clone());
    c.restart(3);
    assert_eq!(c.core(3).last(), last);
    // The latest commit index was not persisted, so wait for the leader to resend it.
    c.pass(2 * HEARTBEAT);
    let core = c.core(3);
    assert_eq!((core.last(), core.membership(), core.is_witness()), (last, &membership, true));
    assert!(membership.learners.contains(&id(9)));
}

#[test]
fn a_log_with_stripped_runs_is_refused_to_a_replica_with_a_state_machine() {
    let disk = Disk { runs: vec![run(1, 1, &["a"]).strip()], membership: voters(&[1]), ..Disk::default() };
    assert!(matches!(Core::new(config(1), disk.restored(), Time(1)), Err(Violation::Restored(_))));
}

#[test]
fn snapshots_and_payloads_for_the_wrong_replica_kind_are_dropped() {
    let mut c = with_witness(|_| {});
    c.give(append(1, 3, 1, LogPos::ZERO, 0, &[run(1, 1, &["a"])]));
    assert_eq!((c.core(3).last(), c.core(3).dropped(), c.net.len()), (LogPos::ZERO, 1, 0));
    let meta = Box::new(SnapshotMeta { pos: pos(1, 5), membership: voters(&[1, 2, 3]) });
    c.give(message(1, 2, 1, Body::WitnessSnapshot(meta.clone())));
    c.give(message(1, 3, 1, Body::Snapshot(meta)));
    assert_eq!((c.core(2).dropped(), c.core(3).dropped(), c.core(2).last()), (1, 2, LogPos::ZERO));
}

#[test]
fn snapshot_cannot_change_whether_a_replica_is_a_witness() {
    let mut c = with_witness(|_| {});
    let mut membership = voters(&[1, 2, 3]);
    membership.witnesses.insert(id(2));
    let meta = Box::new(SnapshotMeta { pos: pos(1, 5), membership });
    c.give(message(1, 2, 1, Body::Snapshot(meta.clone())));
    c.give(message(1, 3, 1, Body::WitnessSnapshot(meta)));
    for n in [2, 3] {
        assert_eq!((c.core(n).dropped(), c.core(n).last()), (1, LogPos::ZERO), "{n}");
    }
}

#[test]
fn a_witness_serves_no_reads_and_takes_no_proposals() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    let now = c.now;
    c.core(3).read_index(now, 7);
    c.settle();
    assert_eq!(c.node(3).reads, [ReadReady { context: 7, index: None }]);
    c.give(message(3, 1, 0, Body::ReadIndex { context: 8 }));
    assert_eq!(c.net.pop_front(), Some(message(1, 3, 0, Body::ReadIndexResponse { context: 8, index: None })));
    assert_eq!(c.propose(3, &["x"]).expect_err("refused").reason, RefusedWhy::Witness);
    assert_eq!(c.core(1).transfer_leader(now, id(3)), Err(TransferRefused::Witness(id(3))));
}

/// Replica 1 leads with pacing, as in the engine, and every member has "a".
fn paced() -> Cluster {
    let mut c = with_witness(|config| config.paced = true);
    c.elect(1);
    c.write(1, &["a"]);
    c
}

#[test]
fn a_witness_commits_nothing_that_only_the_leader_stores() {
    let mut c = paced();
    c.node(2).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(ELECTION / 2);
    assert_eq!(c.node(1).payloads(), ["a"]);
    assert_eq!(c.core(1).single_copy_after(), None);
    c.isolate(1);
    c.restart(2);
    c.node(2).slow_disk = false;
    let now = c.now;
    c.core(2).set_suspected(now, id(1), true);
    c.elect(2);
    c.write(2, &["c"]);
    assert_eq!(c.node(2).payloads(), ["a", "c"]);
}

#[test]
fn a_witness_is_released_by_a_stalled_voter_and_held_once_it_has_caught_up() {
    let mut c = paced();
    let stored = c.core(1).commit();
    c.node(2).slow_disk = true;
    c.write(1, &["b"]);
    c.pass(ELECTION + 2 * HEARTBEAT);
    assert_eq!(c.node(1).payloads(), ["a", "b"]);
    c.write(1, &["c"]);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"], "a released witness must commit without delay");
    assert_eq!(c.core(1).single_copy_after(), Some(stored));
    c.complete_all(2);
    c.settle();
    assert_eq!(c.core(1).single_copy_after(), None);
    c.write(1, &["d"]);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
}

#[test]
fn an_absent_voter_releases_the_witness_at_once_and_until_it_has_caught_up() {
    let mut c = paced();
    let now = c.now;
    c.isolate(2);
    c.write(1, &["b"]);
    c.core(1).set_suspected(now, id(2), true);
    c.settle();
    assert_eq!(c.node(1).payloads(), ["a", "b"]);
    c.core(1).set_suspected(now, id(2), false);
    c.write(1, &["c"]);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
}

#[test]
fn a_voter_that_waits_for_a_busy_link_keeps_the_witness_held() {
    let mut c = paced();
    c.node(2).slow_disk = true;
    c.write(1, &["b"]);
    for _ in 0..6 {
        c.pass(ELECTION / 2);
        c.core(1).link_advanced(id(2));
    }
    assert_eq!(c.node(1).payloads(), ["a"]);
}
