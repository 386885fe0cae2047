//! Regression seeds, determinism, and the isolation of a stalled disk.
//!
//! A failing test prints the command that replays its seed. `make test` runs seeds 0..200 through the binary.

use longboat_raft::Rng;
use longboat_raft::{HostId, Time};
use longboat_sim::runner::reduce::{Reduction, run_reduced};
use longboat_sim::swarm::Swarm;
use longboat_sim::{Report, Trace, World, run};

const SECOND: u64 = 1_000_000_000;

/// A named seed, in the world that it had when it was named.
fn live(seed: u64) -> Report {
    judge(run_reduced(seed, false, &[Reduction::Narrow], Trace::default()), " --unattended --reduce narrow")
}

/// The same, with operators.
fn live_attended(seed: u64) -> Report {
    judge(run_reduced(seed, true, &[Reduction::Narrow], Trace::default()), " --reduce narrow")
}

fn judge(report: Report, way: &str) -> Report {
    let seed = report.seed;
    if let Some(violation) = &report.violation {
        panic!("seed {seed}: {violation}\nreplay: cargo run --release -p longboat-sim -- --seed {seed} --trace{way}");
    }
    report
}

#[test]
fn follower_that_requested_a_transfer_learns_the_new_leaders_term() {
    live_attended(152);
}

#[test]
fn witness_without_a_leader_helps_to_elect_one() {
    live_attended(112);
}

#[test]
fn repeated_removal_resolves_only_when_the_removal_ends() {
    live_attended(426);
    live_attended(67);
}

/// Its only process is stopped shortly before faults end, for longer than any group may take to make progress after that.
#[test]
fn paused_process_resumes_when_faults_end() {
    judge(run(3030, Trace::default()), "");
}

/// Its host's journal could not let go of the oldest segment: the replica was asked for what that takes when it had just moved out.
#[test]
fn a_replica_that_stops_as_it_is_to_write_its_newest_words_again_keeps_no_segment() {
    judge(run(1401, Trace::default()), "");
}

#[test]
fn snapshot_resolves_proposals_of_earlier_terms() {
    judge(run(3739, Trace::default()), "");
}

/// A pin said that entries are kept, which a snapshot of the leader's was just taking the place of.
#[test]
fn a_pin_is_void_as_soon_as_a_snapshot_replaces_the_log() {
    judge(run(4951, Trace::default()), "");
}

/// The simulator took it for a violation.
#[test]
fn a_host_whose_segment_has_no_header_that_can_be_read_is_refused_and_tries_again() {
    judge(run(6610, Trace::default()), "");
}

/// The simulator opened it for writing, too.
#[test]
fn an_export_on_a_disk_that_is_read_only_by_now_can_be_read() {
    judge(run(8313, Trace::default()), "");
}

/// What was on its way of the host's former life, on a store that it had lost, was taken for its newest one, since its clock was set back
/// in between.
#[test]
fn incarnation_on_a_new_store_is_newest_regardless_of_the_clock() {
    judge(run(18669, Trace::default()), "");
}

/// A follower asks for a replacement while the group stays in a joint configuration.
#[test]
fn a_refused_replacement_is_retried_after_a_pause() {
    judge(run(102_939, Trace::default()), "");
}

/// Elections in 181 groups fill hundreds of tiny segments, and proposals wait for their checkpoint.
#[test]
fn writes_resume_once_a_long_journal_backlog_is_checkpointed() {
    judge(run(100_985, Trace::default()), "");
}

/// The host is idle meanwhile, because it refuses proposals until it has a spare segment.
#[test]
fn writes_resume_soon_after_a_failed_preallocation() {
    judge(run(220_368, Trace::default()), "");
}

/// The uncommitted tails of 116 groups pin a journal of 256 KiB.
#[test]
fn rewrites_of_pinning_tails_leave_the_disk_to_elections() {
    judge(run(1_001_918, Trace::default()), "");
}

/// The clock is set back by 27 s within 14 s.
#[test]
fn healing_restarts_a_clock_that_stands_still() {
    judge(run(1_004_318, Trace::default()), "");
}

/// The change puts a second voter on a host, and reaches a new leader that is draining.
#[test]
fn a_change_held_during_a_transfer_is_checked_when_it_is_released() {
    judge(run(1_007_416, Trace::default()), "");
}

/// The leader's snapshot arrives just after the child of a split has started from its own.
#[test]
fn replica_started_from_a_snapshot_acknowledges_it_only_once_it_is_durable() {
    judge(run(2_000_216, Trace::default()), "");
}

/// The late messages are an append of an older term, an empty append, a vote response and a snapshot.
#[test]
fn a_delegated_follower_that_a_late_message_wakes_quiesces_again() {
    for seed in [210_404, 211_752, 211_820, 212_387] {
        judge(run(seed, Trace::default()), "");
    }
}

/// Without pre-vote its elections would have said so.
#[test]
fn replica_without_state_reports_a_later_term_to_its_leader() {
    judge(run(8076, Trace::default()), "");
}

#[test]
fn runs_are_deterministic_and_release_their_hosts() {
    let (mut hashes, mut incarnations) = (Vec::new(), 0);
    for seed in 0..8 {
        let first = run(seed, Trace::default());
        let mut world = World::new(seed, Trace::default());
        world.live();
        let oracle = &world.around.oracle;
        let second = Report { seed, violation: oracle.violation(), hash: oracle.hash(), counts: world.counts() };
        assert_eq!(first, second, "two runs of seed {seed} differ");
        hashes.push(first.hash);
        let (started, leaked) = world.end();
        assert_eq!(leaked, None, "seed {seed}");
        incarnations += started;
    }
    assert!(incarnations > 27, "hosts were started only {incarnations} times");
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 8, "other seeds give other runs");
}

/// The disk of `host` hangs for 60 s in a quiet world of three hosts; meanwhile, and after, every group commits.
fn hang_for_a_minute(seed: u64, host: HostId) {
    let mut rng = Rng::new(seed);
    let swarm = Swarm::quiet(&mut rng, 4);
    let groups = swarm.groups.clone();
    let mut world = World::with(rng, swarm, Trace::default());
    let later = |world: &World, seconds: u64| world.now().plus_nanos(seconds * SECOND);
    let prefetch = later(&world, 3);
    world.run_until(prefetch, |_| false);
    let syncs_again: Time = later(&world, 60);
    world.hosts[host.0 as usize - 1].disk.stall_until(syncs_again);
    for tenth in 0..6 {
        world.clients.expect_progress();
        let until = later(&world, 10).min(syncs_again);
        world.run_until(until, |_| false);
        for (group, _) in &groups {
            let went_on = world.clients.has_progressed(*group);
            assert!(went_on, "group {group} stood still {tenth}0 s after the disk of host {host} hung");
            let other = if host == HostId(1) { HostId(2) } else { HostId(1) };
            let leader = world.replica(other, *group).and_then(|shared| shared.leader()).map(|(_, replica)| replica.0);
            assert!(leader.is_some_and(|leader| leader != host.0), "group {group} is led where the disk hangs");
        }
        assert_eq!(world.around.oracle.violation(), None);
    }
    world.heal();
    world.converge();
    assert_eq!(world.around.oracle.violation(), None);
}

#[test]
fn the_others_go_on_committing_while_one_hosts_fsync_hangs_for_a_minute() {
    (1..=3).for_each(|host| hang_for_a_minute(host, HostId(host)));
}

// What the simulator has found. Each of these seeds failed before the fault that it is named after was mended.

#[test]
fn write_is_not_reported_as_unapplied_while_its_chunk_may_still_be_proposed() {
    live(3);
}

#[test]
fn requests_behind_a_leaderless_chunk_survive_its_timeout() {
    live(4);
}

#[test]
fn a_tail_that_is_written_again_is_not_written_twice_in_one_batch() {
    live(66);
}

#[test]
fn a_footer_that_a_power_loss_tore_does_not_refuse_the_host() {
    live(2112);
}

#[test]
fn a_published_snapshot_is_there_after_a_power_loss() {
    live(999);
}

#[test]
fn witness_gets_a_snapshot_of_committed_but_unapplied_entries() {
    let without = [
        "narrow",
        "without=KillThenPowerLoss",
        "group=4",
        "no-sessions",
        "hosts=2",
        "calm-network",
        "small",
        "no-requested-snapshots",
        "schedule=6",
        "fault-ms=474",
        "one-worker",
    ];
    let without: Vec<Reduction> = without.iter().map(|text| text.parse().expect("a reduction")).collect();
    let report = run_reduced(227, true, &without, Trace::default());
    assert_eq!(report.violation, None);
}
