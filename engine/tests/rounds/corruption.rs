//! Replicas that are quarantined because of corruption on disk or an invariant violation.

use crate::disk_list::{DiskList, Storage};
use crate::fixtures::{append_one, heartbeat, submit};
use crate::list::List;
use crate::single_host::{GROUP, SingleHost, voters};
use longboat_engine::{EngineConfig, Problem, QuarantinedReplica, ReplicaConfig, StartError};
use longboat_logdb::{Bootstrap, GroupState, REPLICA_NOT_KNOWN};
use longboat_raft::{
    Body, EntryKind, GroupEpoch, GroupId, HardState, Index, LogPos, Origin, ReplicaId, RunBuilder, Term,
};
use longboat_rsm::{OnDisk, RequestError};
use tempfile::TempDir;

/// A host whose store lists the group as quarantined, with this replica id.
fn quarantined(replica: ReplicaId) -> SingleHost {
    let single = SingleHost::temporary();
    let bootstrap = Bootstrap { replica, ..Bootstrap::default() };
    let state = GroupState { group: GROUP, bootstrap, quarantined: Some(7), ..GroupState::default() };
    single.host.shared.registry.restore([state]);
    single
}

#[test]
fn a_quarantined_replica_is_not_started() {
    let single = quarantined(ReplicaId(1));
    let known = QuarantinedReplica { group: GROUP, replica: Some(ReplicaId(1)), record: 7 };
    assert_eq!(single.host.starter.quarantined(), [known]);
    assert!(single.host.starter.stored().is_empty(), "a quarantined replica was listed for restart");
    // The group starts neither with the same replica id nor with another.
    for id in [1, 2] {
        let refused = single.start(id, voters(3)).expect_err("a quarantined group must not start");
        assert!(matches!(refused, StartError::Corrupt { replica: ReplicaId(1), record: 7, .. }), "{refused}");
    }
    assert!(single.host.starter.remove_data(GROUP).is_ok(), "a quarantined replica must be removable");
}

#[test]
fn unknown_replica_is_not_removed() {
    let single = quarantined(REPLICA_NOT_KNOWN);
    let refused = single.start(1, voters(3)).expect_err("the quarantined replica may have had this id");
    assert!(matches!(refused, StartError::CorruptUnknown { record: 7, .. }), "{refused}");
    let refused =
        single.host.starter.remove_data(GROUP).map(|_| ()).expect_err("the replica id for the tombstone is unknown");
    assert_eq!(refused, RequestError::ReplicaNotKnown(GROUP));
}

/// Settings with a small journal.
fn small_journal(apply_workers: usize) -> EngineConfig {
    EngineConfig { payload_bytes_max: 8 << 10, apply_workers, ..SingleHost::engine() }
}

/// Makes the replica vote in term 6 and append three entries, of which the first is committed.
fn vote_and_append(single: &mut SingleHost) {
    let mut entries = RunBuilder::new();
    (0..3).for_each(|_| entries.push(EntryKind::Empty, 0, b""));
    let runs = [entries.seal(Term(6), Index(1), Origin::default())].into();
    hear(single, Body::RequestVote { pre: false, transfer: true, last: LogPos::ZERO });
    hear(single, Body::Append { prev: LogPos::ZERO, commit: Index(1), runs });
}

fn hear(single: &mut SingleHost, body: Body) {
    single.hear(3, GroupEpoch(1), 3, 6, body);
    single.poll();
    single.pass(2);
}

/// Writes several times the journal's capacity in another group, which forces segments to be reused.
fn wrap_journal(single: &mut SingleHost, group: GroupId) {
    let other = single.lead(ReplicaConfig { group, ..SingleHost::config(1) }, List::default());
    for _ in 0..300 {
        drop(submit::<List>(&other, [7; 200], single.after(1000)));
        single.pass(5);
        single.run_jobs();
    }
    let stats = single.host.writer_inbox.stats();
    assert!(stats.journal_bytes_written > 4 * 64 * (8 << 10), "{stats:?}");
    assert!(stats.pressure_percent < 100, "{stats:?}");
}

/// Reopens the host and checks that the vote and entries from [`vote_and_append`] survived.
fn assert_vote_and_entries_survived(dir: &TempDir, config: EngineConfig) {
    let single = SingleHost::open_set(dir.path(), config);
    let found = single.found.iter().find(|state| state.group == GROUP).expect("the group is stored");
    let voted = HardState { term: Term(6), vote: ReplicaId(3), commit: Index(1) };
    assert_eq!((found.hard_state, found.last.index), (voted, Index(3)));
}

/// The stopped replica cannot restart, because its storage is still in use.
#[test]
fn stopped_replica_with_a_stalled_machine_does_not_pin_the_journal() {
    let dir = TempDir::new().unwrap();
    // The test runs only the first of the two apply workers.
    let mut single = SingleHost::open_set(dir.path(), small_journal(2));
    let shared = single.start_machine(SingleHost::config(1), voters(3), OnDisk(DiskList::on(&Storage::default())));
    assert_eq!(shared.apply_worker(), 1);
    single.pass(5);
    vote_and_append(&mut single);
    assert!(single.host.starter.stop(GROUP));
    single.pass(5);
    assert!(single.host.shared.group(GROUP).is_some(), "the replica must stay registered while its storage is in use");
    wrap_journal(&mut single, GroupId(2));
    drop((single, shared));
    assert_vote_and_entries_survived(&dir, small_journal(2));
}

/// On a rolled-back store, a heartbeat can reveal the lost entries before a peer's check fails the host.
#[test]
fn a_host_failure_is_reported_before_the_quarantine_that_preceded_it() {
    let mut single = SingleHost::temporary();
    let shared = single.start(1, voters(3)).unwrap();
    single.pass(5);
    vote_and_append(&mut single);
    hear(&mut single, heartbeat(50));
    let host = &single.host.shared;
    host.fail("an older copy");
    for status in [shared.status(), host.group_status(GROUP)] {
        let status = status.unwrap().wait().unwrap();
        let problems = Vec::from_iter(status.diagnoses.iter().map(|diagnosis| diagnosis.problem));
        assert_eq!(problems, [Problem::HostFailed, Problem::Quarantined]);
        assert!(status.diagnoses[0].cause.contains("an older copy"), "{status:?}");
        assert_eq!(status.problem, Some(Problem::HostFailed));
        assert_eq!(host.group_summaries(None), [status.summary]);
    }
}

/// The replica's vote and its possibly uncommitted entries are rewritten, so that their segment can be reused.
#[test]
fn replica_stopped_by_a_protocol_violation_does_not_pin_the_journal() {
    let dir = TempDir::new().unwrap();
    let mut single = SingleHost::open_set(dir.path(), small_journal(1));
    single.start(1, voters(3)).unwrap();
    single.pass(5);
    vote_and_append(&mut single);
    // The leader claims a commit index beyond the entries that the replica has acknowledged.
    hear(&mut single, heartbeat(50));
    assert!(single.host.shared.registry.is_quarantined(GROUP));
    wrap_journal(&mut single, GroupId(2));
    drop(single);
    assert_vote_and_entries_survived(&dir, small_journal(1));
}

#[test]
fn a_quarantined_replica_whose_tail_is_corrupt_does_not_pin_the_journal() {
    const PAYLOAD: &[u8] = b"an uncommitted command";
    let dir = TempDir::new().unwrap();
    let mut single = SingleHost::open_set(dir.path(), small_journal(1));
    single.start(1, voters(3)).unwrap();
    single.pass(5);
    hear(&mut single, append_one(6, 1, 0, EntryKind::Command, PAYLOAD));
    hear(&mut single, heartbeat(50));
    assert!(single.host.shared.registry.is_quarantined(GROUP));
    let path = dir.path().join("journal/00000001.seg");
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(PAYLOAD.len()).position(|window| window == PAYLOAD).unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    wrap_journal(&mut single, GroupId(2));
    drop(single);
    let refused = SingleHost::open_set(dir.path(), small_journal(1))
        .start(1, voters(3))
        .expect_err("the replica has lost an entry");
    assert!(matches!(refused, StartError::Corrupt { replica: ReplicaId(1), .. }), "{refused}");
}

#[test]
fn tails_that_fill_most_of_the_journal_are_rewritten_at_a_bounded_rate() {
    const MIB: u64 = 1 << 20;
    // The journal's bound is 4 MiB.
    let mut single = SingleHost::temporary_with(EngineConfig { payload_bytes_max: 64 << 10, ..SingleHost::engine() });
    single.start_with(ReplicaConfig { unapplied_bytes_max: 64 << 20, ..SingleHost::config(1) }, voters(3)).unwrap();
    single.pass(5);
    for index in 1..=60 {
        hear(&mut single, append_one(6, index, 0, EntryKind::Command, &[7; 60 << 10]));
    }
    single.pass_with_jobs(300, 10);
    let stats = single.host.writer_inbox.stats();
    assert!((16 * MIB..80 * MIB).contains(&stats.journal_bytes_written), "{stats:?}");
}
