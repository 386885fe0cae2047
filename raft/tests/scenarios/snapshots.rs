//! Snapshots: sent to members that are too far behind, installed, refused (paper section 7).

use crate::cluster::*;
use longboat_raft::*;

fn meta(term: u64, index: u64, members: &[u64]) -> SnapshotMeta {
    SnapshotMeta { pos: pos(term, index), membership: voters(members) }
}

fn snapshot(from: u64, to: u64, term: u64, meta: SnapshotMeta) -> Message {
    message(from, to, term, Body::Snapshot(Box::new(meta)))
}

fn accepted(c: &mut Cluster) -> Option<u64> {
    match c.net.pop_front()?.body {
        Body::AppendAccepted { matched } => Some(matched.0),
        other => panic!("{other:?}"),
    }
}

/// A leader whose log is compacted through index 10, and a member that has only the first entry.
fn behind() -> Cluster {
    let mut c = Cluster::elected();
    c.isolate(3);
    c.write_each(1, 11);
    c.core(1).compact(Index(10));
    c.heal();
    c
}

#[test]
fn a_member_that_needs_compacted_entries_gets_a_snapshot() {
    let mut c = behind();
    c.pass(HEARTBEAT);
    assert_eq!(c.node(1).snapshots_wanted, [id(3)]);
    let meta = meta(1, 12, &[1, 2, 3]);
    c.core(1).snapshot_sending(id(3), meta.pos);
    assert_eq!(c.core(1).progress(id(3)).unwrap().state(), ProgressState::Snapshot { pending: Index(12) });
    c.pass(3 * HEARTBEAT);
    assert_eq!(c.node(1).snapshots_wanted.len(), 1, "requested a second snapshot while the first is being sent");
    c.give(snapshot(1, 3, 1, meta.clone()));
    c.settle();
    assert_eq!(c.node(3).installs, [meta]);
    assert_eq!(c.core(1).progress(id(3)).unwrap().state(), ProgressState::Replicate);
    c.write(1, &["after"]);
    assert_eq!(c.node(3).payloads(), ["after"]);
}

/// If the follower acknowledged the snapshot before its record was durable, a crash could leave the follower without
/// the entries that the leader counts as replicated.
#[test]
fn an_install_is_acknowledged_when_its_record_is_durable() {
    let mut c = behind();
    c.node(3).slow_disk = true;
    c.give(snapshot(1, 3, 1, meta(1, 12, &[1, 2, 3])));
    assert_eq!(accepted(&mut c), None, "acknowledged before the install record is durable");
    c.complete_all(3);
    assert_eq!(accepted(&mut c), Some(12));
}

#[test]
fn a_member_that_does_not_answer_gets_no_snapshot() {
    let mut c = behind();
    c.isolate(3);
    c.pass(5 * HEARTBEAT);
    c.write(1, &["x"]);
    assert!(c.node(1).snapshots_wanted.is_empty());
}

#[test]
fn failed_snapshot_is_followed_by_a_probe_and_a_new_request() {
    let mut c = behind();
    c.pass(HEARTBEAT);
    c.core(1).snapshot_sending(id(3), pos(1, 12));
    c.core(1).snapshot_finished(id(3), false);
    assert_eq!(c.core(1).progress(id(3)).unwrap().state(), ProgressState::Probe);
    c.pass(HEARTBEAT);
    assert_eq!(c.node(1).snapshots_wanted, [id(3), id(3)]);
}

#[test]
fn after_a_sent_snapshot_the_member_is_probed_behind_it() {
    let mut c = behind();
    c.pass(HEARTBEAT);
    c.core(1).snapshot_sending(id(3), pos(1, 11));
    c.core(1).snapshot_finished(id(3), true);
    let progress = c.core(1).progress(id(3)).unwrap();
    assert_eq!((progress.state(), progress.next(), progress.is_paused()), (ProgressState::Probe, Index(12), true));
}

#[test]
fn snapshot_older_than_the_pending_one_also_resumes_replication() {
    let mut c = behind();
    c.pass(HEARTBEAT);
    c.core(1).snapshot_sending(id(3), pos(1, 12));
    c.give(snapshot(1, 3, 1, meta(1, 11, &[1, 2, 3])));
    c.settle();
    assert_eq!(c.core(1).progress(id(3)).unwrap().state(), ProgressState::Replicate);
    assert_eq!(c.core(3).last().index, Index(12));
}

#[test]
fn an_install_resets_the_log_and_takes_the_membership_from_the_snapshot() {
    let mut c = Cluster::following(1, 0, &["a", "b"]);
    c.node(2).slow_disk = true;
    let meta = meta(3, 20, &[1, 2, 3, 4]);
    c.give(snapshot(4, 2, 5, meta.clone()));
    assert_eq!((c.core(2).start(), c.core(2).last(), c.core(2).commit()), (pos(3, 20), pos(3, 20), Index(20)));
    assert_eq!(c.core(2).membership(), &meta.membership);
    assert_eq!(c.core(2).handed(), Index(20));
    assert!(c.net.is_empty(), "acknowledged before the log's reset is durable");
    assert_eq!(c.node(2).batches[0].persist.as_ref().unwrap().install.as_deref(), Some(&meta));
    c.complete_all(2);
    assert_eq!(accepted(&mut c), Some(20));
    c.restart(2);
    assert_eq!((c.core(2).start(), c.core(2).term()), (pos(3, 20), Term(5)));
}

#[test]
fn entries_that_follow_a_snapshot_in_the_same_round_are_kept() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let now = c.now;
    c.core(2).step(now, snapshot(1, 2, 5, meta(3, 20, &[1, 2, 3]))).unwrap();
    c.core(2).step(now, append(1, 2, 5, pos(3, 20), 21, &[run(5, 21, &["x"])])).unwrap();
    c.end_round(2);
    assert_eq!((c.node(2).payloads(), c.node(2).installs.len()), (vec!["x".to_owned()], 1));
    assert_eq!((c.node(2).disk.start, c.node(2).disk.last()), (pos(3, 20), pos(5, 21)));
    assert_eq!(accepted(&mut c), Some(21));
}

#[test]
fn write_started_before_an_install_does_not_advance_the_durable_index() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 1, LogPos::ZERO, 0, &[run(1, 1, &["a", "b"])]));
    c.give(snapshot(1, 2, 5, meta(3, 20, &[1, 2, 3])));
    c.complete(2);
    assert_eq!(c.core(2).durable(), Index(0));
    c.complete_all(2);
    assert_eq!(c.core(2).durable(), Index(20));
}

#[test]
fn an_old_snapshot_is_answered_with_the_commit_index() {
    let mut c = Cluster::following(1, 3, &["a", "b", "c"]);
    c.give(snapshot(1, 2, 1, meta(1, 2, &[1, 2, 3])));
    assert_eq!((accepted(&mut c), c.core(2).last()), (Some(3), pos(1, 3)));
    assert!(c.node(2).installs.is_empty());
}

#[test]
fn snapshot_that_matches_the_log_only_advances_the_commit_index() {
    let mut c = Cluster::following(1, 1, &["a", "b", "c"]);
    c.give(snapshot(1, 2, 1, meta(1, 2, &[1, 2, 3])));
    assert_eq!((accepted(&mut c), c.core(2).last(), c.core(2).commit()), (Some(2), pos(1, 3), Index(2)));
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
    assert!(c.node(2).installs.is_empty());
}

#[test]
fn a_conflicting_entry_exactly_at_the_snapshot_is_replaced() {
    let mut c = Cluster::following(1, 1, &["a", "b", "c"]);
    c.give(snapshot(3, 2, 4, meta(2, 3, &[1, 2, 3])));
    assert_eq!((accepted(&mut c), c.core(2).last()), (Some(3), pos(2, 3)));
    c.give(snapshot(3, 2, 4, meta(2, 3, &[1, 2, 3])));
    assert_eq!((accepted(&mut c), c.node(2).installs.len()), (Some(3), 1));
}

/// The entry with the change is compacted, so the replica can learn of it only from a snapshot.
#[test]
fn a_voter_that_was_made_non_voting_while_it_was_away_catches_up() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.auto_snapshots = true;
    c.elect(1);
    c.isolate(3);
    c.change_through(1, ConfigChange::add_learner(id(3), Member::default()));
    c.write(1, &["a"]);
    c.compact(1);
    c.heal();
    c.pass(5 * ELECTION);
    let leader = c.leaders()[0];
    c.write(leader, &["b"]);
    let last = c.core(leader).last();
    assert_eq!((c.core(3).last(), c.node(3).payloads()), (last, vec!["b".to_owned()]));
    assert!(c.core(3).membership().learners.contains(&id(3)));
}

#[test]
fn a_snapshot_without_this_replica_is_not_installed() {
    let mut c = Cluster::new(&[]);
    c.add(config(4), Disk::default());
    c.give(snapshot(1, 4, 5, meta(3, 20, &[1, 2, 3])));
    assert_eq!((accepted(&mut c), c.core(4).last()), (Some(0), LogPos::ZERO));
}

#[test]
fn later_snapshot_overrides_a_change_that_it_covers() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let mut chunk = RunBuilder::new();
    chunk.push(EntryKind::Config, 0, &ConfigChange::add_voter(id(9), Member::default()).encode());
    c.give(append(1, 2, 1, LogPos::ZERO, 0, &[chunk.seal(Term(1), Index(1), Origin::default())]));
    c.give(snapshot(3, 2, 2, meta(2, 5, &[1, 2, 3])));
    assert!(!c.core(2).membership().contains(id(9)));
}

#[test]
fn a_snapshot_brings_the_joint_part_and_a_leader_leaves_it() {
    let mut c = Cluster::new(&[1]);
    c.elect(1);
    let mut joint = meta(1, 20, &[1, 2]);
    joint.membership.outgoing.insert(id(1));
    joint.membership.auto_leave = true;
    c.give(snapshot(2, 1, 2, joint));
    assert!(c.core(1).membership().is_joint());
    c.net.clear();
    c.auto_snapshots = true;
    c.add(config(2), Disk::default());
    c.node(2).core.step(Time(2), snapshot(1, 2, 2, meta(1, 20, &[1, 2]))).unwrap();
    c.end_round(2);
    c.elect(1);
    c.pass(2 * HEARTBEAT);
    assert!(!c.core(1).membership().is_joint());
}

#[test]
fn compaction_keeps_the_term_and_index_of_the_last_removed_entry() {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b"]);
    c.core(1).compact(Index(2));
    let core = c.core(1);
    assert_eq!((core.start(), core.term_at(Index(2)), core.term_at(Index(1))), (pos(1, 2), Some(Term(1)), None));
    c.write(1, &["c"]);
    assert_eq!(c.node(3).payloads(), ["a", "b", "c"]);
}
