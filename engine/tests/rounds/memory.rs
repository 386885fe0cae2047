//! The host's log memory limit: a full host accepts proposals again as soon as it can.

use crate::count::Count;
use crate::fixtures::append_one;
use crate::guards::SoleLeader;
use crate::list::List;
use crate::single_host::{MILLI, SingleHost, spec, voters};
use crate::three_hosts::ThreeHosts;
use longboat_engine::{EngineConfig, GroupShared, ReplicaConfig, Start, Worker};
use longboat_io::Clock;
use longboat_raft::{Body, EntryKind, GroupEpoch, GroupId, Index, ProposeOptions};
use longboat_rsm::RequestError;
use longboat_transport::Lane;
use std::sync::Arc;
use tempfile::TempDir;

const LOG_MEMORY_BYTES_MAX: u64 = 64 << 10;
/// Entries per proposal.
const ENTRIES: usize = 200;
/// The minimum size of an entry with an eight-byte payload.
const ENTRY_BYTES: u64 = 24;

/// Single-voter groups on a host whose log memory limit is below each group's own cache limit.
struct Crowd {
    single: SingleHost,
    groups: Vec<Arc<GroupShared>>,
}

impl Crowd {
    fn new(groups: u64) -> Self {
        let config = little_memory();
        assert!(config.log_cache_bytes_max as u64 > LOG_MEMORY_BYTES_MAX);
        let mut single = SingleHost::temporary_with(config);
        let groups =
            (1..=groups).map(|g| single.start_machine(SingleHost::config_of(g), voters(1), List::default())).collect();
        single.pass(300);
        Self { single, groups }
    }

    fn propose(&self, group: usize) -> Result<(), RequestError> {
        let deadline = self.single.clock.now().plus_nanos(60_000 * MILLI);
        self.groups[group].enqueue::<List>(vec![7; ENTRIES].into_iter(), ProposeOptions::default(), deadline).map(drop)
    }
}

/// Each replica stays within its own cache limit, but together they write many times the host's limit.
#[test]
fn many_small_replicas_do_not_exhaust_the_hosts_log_memory() {
    let mut crowd = Crowd::new(8);
    let (mut proposed, mut most) = (0, 0);
    while proposed < 8 * LOG_MEMORY_BYTES_MAX / ENTRY_BYTES {
        for group in 0..crowd.groups.len() {
            let taken = crowd.propose(group);
            assert_eq!(taken, Ok(()), "refused after {proposed} entries, although all are applied");
            proposed += ENTRIES as u64;
            crowd.single.pass(5);
            most = crowd.single.host.shared.budgets.memory().bytes().max(most);
        }
    }
    assert_eq!(most, 0, "applied entries are cached although no follower needs them");
}

/// The step worker is not notified when entries are applied, and a host that refuses all proposals may have nothing
/// else to wake it.
#[test]
fn refusal_for_memory_makes_the_worker_reclaim_some() {
    let mut crowd = Crowd::new(8);
    let mut taken = 0;
    // Do not run the apply worker, so that memory fills up.
    while crowd.propose(taken % 8).is_ok() {
        taken += 1;
        assert!(taken < 100, "the memory limit was not enforced");
        for _ in 0..2 {
            crowd.single.step();
            crowd.single.write();
        }
    }
    crowd.single.step();
    let now = crowd.single.clock.now();
    crowd.single.host.applies[0].run_round(now);
    let notifier = Arc::clone(&crowd.single.host.shared.mailboxes.step(0).notifier);
    notifier.take();
    assert_eq!(crowd.propose(0), Err(RequestError::Busy), "the worker has not reclaimed any memory yet");
    assert!(notifier.take(), "the refusal did not wake the worker");
    crowd.single.step();
    assert_eq!(crowd.propose(0), Ok(()));
}

fn little_memory() -> EngineConfig {
    EngineConfig { log_memory_bytes_max: LOG_MEMORY_BYTES_MAX, ..SingleHost::engine() }
}

#[test]
fn a_long_log_is_not_read_into_memory_at_a_start() {
    let dir = TempDir::new().unwrap();
    let mut led = SoleLeader::on(SingleHost::open_set(dir.path(), little_memory()), voters(1), |_| {});
    let values = 6 * LOG_MEMORY_BYTES_MAX / ENTRY_BYTES;
    (0..values).step_by(ENTRIES).for_each(|at| led.put(at..at + ENTRIES as u64));
    let applied = led.applied();
    drop(led);
    let mut single = SingleHost::open_set(dir.path(), little_memory());
    let shared = single.start_machine(SingleHost::config(1), Start::Restart, List::default());
    single.step();
    let held = single.host.steps[0].replicas().next().expect("the replica is loaded").core.cached_bytes() as u64;
    assert!(held < LOG_MEMORY_BYTES_MAX, "{held} bytes");
    single.pass_with_jobs(100, 5);
    assert!(shared.published.applied() > applied, "the replica must become leader and apply its whole log");
}

/// The follower's state machine is stalled, so it pauses replication and catches up later.
#[test]
fn a_follower_that_applies_nothing_leaves_memory_to_others() {
    let mut single = SingleHost::temporary_with(little_memory());
    single.start_machine(SingleHost::config(1), voters(3), List::default());
    single.pass(5);
    let is_pause = |body: &Body| matches!(body, Body::AppendPaused { .. });
    let paused = (0..200).any(|at| {
        single.hear(3, GroupEpoch(1), 3, 1, append_one(1, at + 1, at, EntryKind::Command, &[7; 1000]));
        single.poll();
        single.commit();
        single.said().iter().any(|message| is_pause(&message.body))
    });
    let held = single.host.shared.budgets.memory().bytes();
    assert!(paused && held < LOG_MEMORY_BYTES_MAX / 2, "{held} bytes");
}

/// Checkpointing has fallen behind, and the host leads no group whose clients it could refuse.
#[test]
fn follower_pauses_appends_while_the_journal_is_far_over_its_limit() {
    let mut single = SingleHost::temporary();
    single.start_machine(SingleHost::config(1), voters(3), List::default());
    single.pass(5);
    let append = |single: &mut SingleHost, index: u64, flooded| {
        single.host.shared.budgets.set_journal_pressure(false, flooded);
        single.hear(3, GroupEpoch(1), 3, 1, append_one(1, index, 0, EntryKind::Command, &[7; 8]));
        single.poll();
        single.step();
        let said = single.said();
        single.write();
        single.step();
        said.into_iter().chain(single.said()).map(|message| message.body).collect::<Vec<_>>()
    };
    let accepted = |index| Body::AppendAccepted { matched: Index(index) };
    assert!(append(&mut single, 1, false).contains(&accepted(1)));
    // The pressure is sampled once per round, so it affects only the next append.
    assert!(append(&mut single, 2, true).contains(&accepted(2)));
    assert!(append(&mut single, 3, true).contains(&Body::AppendPaused { matched: Index(2) }));
    single.host.shared.budgets.set_journal_pressure(false, false);
    single.pass(5);
    assert!(append(&mut single, 3, false).contains(&accepted(3)), "appends must resume when the pressure ends");
}

/// One group with a leader, and sixteen without. Each group's own queue limit equals the memory limit of the whole
/// host.
struct Leaderless {
    single: SingleHost,
    led: Arc<GroupShared>,
    groups: Vec<Arc<GroupShared>>,
}

impl Leaderless {
    const BYTES_MAX: u64 = 4 << 20;

    fn new() -> Self {
        let config = EngineConfig {
            log_memory_bytes_max: Self::BYTES_MAX,
            queue_entries_max: 1 << 16,
            chunk_entries_max: 1 << 10,
            ..SingleHost::engine()
        };
        let mut single = SingleHost::temporary_with(config);
        let start =
            |group, members| single.start_machine(SingleHost::config_of(group), voters(members), Sink::new(drop));
        let (led, groups) = (start(1, 1), (2..18).map(|group| start(group, 3)).collect());
        single.pass(300);
        Self { single, led, groups }
    }

    fn propose(&self, group: &GroupShared, bytes: usize) -> Result<(), RequestError> {
        let deadline = self.single.after(100);
        group.enqueue::<Sink>([vec![7; bytes]].into_iter(), ProposeOptions::default(), deadline).map(drop)
    }

    /// Proposes to the leaderless groups in turn, and returns the bytes accepted before the first refusal.
    fn fill(&mut self, bytes: usize, runs_worker: bool) -> u64 {
        let mut accepted = 0;
        loop {
            for group in &self.groups {
                if let Err(error) = self.propose(group, bytes) {
                    assert_eq!(error, RequestError::Busy);
                    return accepted;
                }
                accepted += bytes as u64;
            }
            if runs_worker {
                self.single.step();
            }
        }
    }
}

/// Discards its commands.
type Sink = Count<Vec<u8>>;

#[test]
fn queues_of_leaderless_groups_share_the_hosts_limit_and_block_no_other_group() {
    for (bytes, runs_worker) in [(1_000, true), (1_000, false), (100_000, true), (100_000, false)] {
        let mut host = Leaderless::new();
        let accepted = host.fill(bytes, runs_worker);
        let expected = Leaderless::BYTES_MAX * 9 / 10..Leaderless::BYTES_MAX * 5 / 4;
        assert!(expected.contains(&accepted), "{accepted} bytes in commands of {bytes}");
        host.single.step();
        assert!(host.groups.iter().all(|group| host.propose(group, 1) == Err(RequestError::Busy)));
        for _ in 0..20 {
            assert_eq!([(); 2].map(|()| host.propose(&host.led, 100_000)), [Ok(()), Ok(())]);
            host.single.pass(2);
        }
        host.single.pass(100);
        assert_eq!(host.single.host.shared.budgets.memory().queued_bytes(), 0, "the proposals have expired");
        assert_eq!(host.propose(&host.groups[0], bytes), Ok(()));
    }
}

#[test]
fn stopping_a_replica_returns_its_queue_to_the_hosts_budget() {
    let mut host = Leaderless::new();
    host.fill(100_000, true);
    host.groups.iter().for_each(|group| assert!(host.single.host.starter.stop(group.group)));
    host.single.pass(5);
    assert_eq!(host.single.host.shared.budgets.memory().queued_bytes(), 0);
}

/// The step worker does not run, and each group has a leader and a short queue.
#[test]
fn queues_of_groups_with_leaders_are_bounded_too() {
    let mut host = Leaderless::new();
    host.groups = (100..200)
        .map(|group| host.single.start_machine(SingleHost::config_of(group), voters(1), Sink::new(drop)))
        .collect();
    host.single.pass(300);
    assert!(host.fill(100_000, false).abs_diff(2 * Leaderless::BYTES_MAX) <= 100_000);
}

/// No forwarded proposal reaches the leader, so without a limit the follower would keep a copy of each one for the next
/// leader.
#[test]
fn copies_of_forwarded_proposals_stay_within_the_hosts_limit() {
    const BYTES_MAX: u64 = 1 << 20;
    let mut three = ThreeHosts::down(3, |_| {});
    three.engine = |config| config.log_memory_bytes_max = BYTES_MAX;
    three.bootstrap();
    let replicas = [1, 2, 3].map(|id| {
        let config = ReplicaConfig { group: GroupId(2), ..SingleHost::config(id) };
        three.one(id).host.starter.start(vec![spec(config, voters(3), Sink::new(drop))]).unwrap().remove(0)
    });
    three.until("a leader", |_| replicas.iter().all(|replica| replica.leader().is_some()));
    let follower = 1 + replicas[0].leader().unwrap().1.0 % 3;
    let host = Arc::clone(&three.one(follower).host.shared);
    for bytes in [1_000, 10_000] {
        three.wires.filter(|frame| (frame.lane != Lane::Bulk).then_some(frame));
        let deadline = three.clock.now().plus_nanos(50 * MILLI);
        for _ in 0..3 * BYTES_MAX as usize / bytes / 16 {
            let commands = vec![vec![7; bytes]; 16].into_iter();
            replicas[follower as usize - 1].enqueue::<Sink>(commands, ProposeOptions::default(), deadline).unwrap();
            three.round();
        }
        let kept = host.budgets.memory().queued_bytes();
        assert!((BYTES_MAX * 3 / 4..BYTES_MAX * 5 / 4).contains(&kept), "{kept} bytes");
        three.wires.open();
        three.pass(60);
        assert_eq!(host.budgets.memory().queued_bytes(), 0, "the proposals have expired");
    }
}
