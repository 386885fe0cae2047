//! Regression seeds, determinism, and the isolation of a stalled disk.
//!
//! A failing test prints the command that replays its seed. `make test` runs seeds 0..200 and 50 mixed ones through the
//! binary.

use longboat_raft::Rng;
use longboat_raft::{HostId, Time};
use longboat_sim::runner::reduce::{Reduction, run_reduced};
use longboat_sim::swarm::Swarm;
use longboat_sim::workload::client::Outcomes;
use longboat_sim::workload::mixed;
use longboat_sim::{Report, Trace, World, run};

const SECOND: u64 = 1_000_000_000;

/// Runs a regression seed with the narrow configuration in which it was found.
fn run_narrow(seed: u64) -> Report {
    expect_pass(run_reduced(seed, false, &[Reduction::Narrow], Trace::default()), " --unattended --reduce narrow")
}

/// Like `run_narrow`, with operators.
fn run_narrow_attended(seed: u64) -> Report {
    expect_pass(run_reduced(seed, true, &[Reduction::Narrow], Trace::default()), " --reduce narrow")
}

fn expect_pass(report: Report, flags: &str) -> Report {
    let seed = report.seed;
    if let Some(violation) = &report.violation {
        panic!("seed {seed}: {violation}\nreplay: cargo run --release -p longboat-sim -- --seed {seed} --trace{flags}");
    }
    report
}

#[test]
fn follower_that_requested_a_transfer_learns_the_new_leaders_term() {
    run_narrow_attended(152);
}

#[test]
fn witness_without_a_leader_helps_to_elect_one() {
    run_narrow_attended(112);
}

#[test]
fn repeated_removal_resolves_only_when_the_removal_ends() {
    run_narrow_attended(426);
    run_narrow_attended(67);
}

/// Defines tests that each run some seeds, which must pass.
macro_rules! seed_tests {
    ($($(#[$doc:meta])* $name:ident: $seeds:expr,)*) => {$(
        $(#[$doc])*
        #[test]
        fn $name() {
            for seed in $seeds {
                expect_pass(run(seed, Trace::default()), "");
            }
        }
    )*};
}

seed_tests! {
    /// The executor of one decommission is killed. A second decommission then took the only host that the first
    /// decommission could move to.
    an_interrupted_decommission_leaves_no_host_leaving: [5_000_767],
    /// A creation is recorded, and one of its hosts is retired before any member has started.
    a_creation_that_names_a_retired_host_is_given_up: [5_001_439],
    /// Leaders stayed on a host with a stuck apply worker, and on a host with a slow disk.
    leaders_leave_a_stuck_or_slow_host: [6_000_014, 6_000_017],
    /// Leadership was transferred back to a host whose disk was slow, but had not yet been classified as slow.
    no_automatic_transfer_goes_to_a_disk_that_looks_slow: [7_001_418, 7_001_750],
    /// A candidate with a hung disk kept raising its term. Its delayed vote requests then deposed the next leader.
    a_candidate_with_a_hung_disk_deposes_no_leader: [7_000_602],
    /// A leader's slow disk was needed for the quorum, and it took 5 s to be classified as slow.
    a_slow_disk_is_judged_from_its_first_slow_sync: [7_101_794],
    /// Leadership was transferred to a replica that received messages from a quorum, but whose own messages were lost.
    a_target_that_no_quorum_hears_declines: [7_101_214],
    /// A slow disk delayed a replica's vote, so that it was sent together with that replica's own vote request for the
    /// next term.
    a_replica_whose_vote_is_not_durable_does_not_campaign: [7_200_374],
    /// The simulator gave every key to a witness of the root, and to a replica that never started.
    only_the_first_command_claims_keys_in_a_shared_store: [5_200_180, 5_300_004],
    /// Two of three initial members were started because a message arrived for a group that their hosts did not have
    /// yet. They then waited for a snapshot, although the group had committed nothing.
    an_interrupted_creation_with_a_first_command_completes: [5_200_085],
    /// A host deleted its replica of a rebuilt catalog, because it still had the record of the former catalog.
    a_catalog_that_a_host_has_not_heard_of_is_not_obsolete: [5_500_171],
    /// The only host that had split in place was wiped before the child started. The parent was then deleted.
    a_split_on_a_wiped_host_does_not_outlive_its_deleted_parent: [5_600_010],
    /// The catalog's leader held a lease, so it accepted a creation after it had lost its quorum.
    a_catalog_without_a_quorum_accepts_no_change_under_a_lease: [5_800_311],
    /// A client's retry reached an on-disk replica that had restarted since it applied the command.
    a_client_learns_that_an_output_is_lost: [5_800_506],

    /// The only process is suspended shortly before the faults end, for longer than the progress timeout.
    paused_process_resumes_when_faults_end: [3030],
    /// The journal could not release its oldest segment: it asked a replica that had just been unloaded to rewrite its
    /// hard state and log tail.
    replica_that_stops_before_a_requested_rewrite_pins_no_segment: [1401],
    /// In these runs, the deleting host reaches only a stale replica, and every member that this replica knows has
    /// moved away.
    no_write_succeeds_after_a_deletion_that_met_a_stale_replica: [3_000_006, 3_000_010, 3_000_062],
    /// Without pre-vote and check-quorum, a replica campaigns among removed members, in terms that its leader never
    /// hears of.
    a_candidate_tells_its_term_to_a_leader_that_it_does_not_know: [3_002_614, 3_002_898],
    a_search_that_began_before_a_group_existed_fails_no_later_request: [3_002_134],
    snapshot_resolves_proposals_of_earlier_terms: [3739],
    /// A pin reported entries as retained while a leader's snapshot was replacing them.
    a_pin_is_void_as_soon_as_a_snapshot_replaces_the_log: [4951],
    /// The simulator wrongly reported the host's refusal to open as a violation.
    host_with_an_unreadable_segment_header_refuses_to_open_and_retries: [6610],
    /// The simulator opened an export for writing, which fails on a read-only disk.
    export_is_readable_after_the_disk_becomes_read_only: [8313],
    /// Frames in flight from an incarnation on a lost store were treated as the newest, because the host's clock had
    /// been set back in between.
    incarnation_on_a_new_store_is_newest_regardless_of_the_clock: [18669],
    /// A follower asks for a replacement while the group stays in a joint configuration.
    a_refused_replacement_is_retried_after_a_pause: [102_939],
    /// Elections in 181 groups fill hundreds of tiny segments, and proposals wait for their checkpoint.
    writes_resume_once_a_long_journal_backlog_is_checkpointed: [100_985],
    /// After the failed preallocation the host is idle, because it refuses proposals until it has a spare segment.
    writes_resume_soon_after_a_failed_preallocation: [220_368],
    /// The uncommitted log tails of 116 groups keep the segments of a 256 KiB journal from being freed.
    rewrites_of_pinning_tails_leave_the_disk_to_elections: [1_001_918],
    /// The clock is set back by 27 s within 14 s.
    healing_restarts_a_clock_that_stands_still: [1_004_318],
    /// A membership change that puts a second voter on a host reaches a new leader, which defers it while it transfers
    /// its leadership away for a drain.
    a_change_held_during_a_transfer_is_checked_when_it_is_released: [1_007_416],
    /// The leader's snapshot arrives just after the child of a split has started from its own snapshot.
    replica_started_from_a_snapshot_acknowledges_it_only_once_it_is_durable: [2_000_216],
    /// The late messages are an append of an older term, an empty append, a vote response and a snapshot.
    a_delegated_follower_that_a_late_message_wakes_quiesces_again: [210_404, 211_752, 211_820, 212_387],
    /// Without pre-vote, the replica's campaigns would have told the leader of the later term.
    replica_without_state_reports_a_later_term_to_its_leader: [8076],
}

#[test]
fn backups_beside_splits_hold_every_key_once_and_are_deterministic() {
    let [first, second] = [5_000_007; 2].map(|seed| expect_pass(run(seed, Trace::default()), ""));
    assert!(first.counts.outcomes.splits > 0 && first.counts.outcomes.exports > 0, "{:?}", first.counts);
    assert_eq!(first, second);
}

/// In the last two seeds, a recovered group split before it had regained its voters, and its child never got them.
#[test]
fn a_cluster_recovers_from_a_lost_quorum_and_its_report_is_true() {
    let recoveries = |seed| expect_pass(run(seed, Trace::default()), "").counts.outcomes.recoveries;
    assert!([5_000_015, 5_000_027, 5_000_147, 5_000_183].map(recoveries).iter().any(|groups| *groups > 1));
}

/// The catalog loses its quorum, is rebuilt, and takes part in the restore of a deleted group.
#[test]
fn a_cluster_is_backed_up_beside_the_races_of_its_catalog() {
    let exports = |seed| expect_pass(run(seed, Trace::default()), "").counts.outcomes.exports;
    assert!([5_000_007, 5_000_011, 5_000_019].map(exports).iter().any(|exports| *exports > 0));
}

/// Also requires each kind of episode to occur, since one that never took place would pass every check.
#[test]
fn mixed_runs_restore_recover_and_serve_through_outages_deterministically() {
    let mut missing: Vec<fn(&Outcomes) -> u64> = vec![|o| o.recoveries, |o| o.outages, |o| o.online_restores];
    missing.extend([|o| o.empty_starts, |o| o.foreign_hosts, |o| o.foundings] as [fn(&Outcomes) -> u64; 3]);
    missing.extend([|o| o.seats, |o| o.wipes, |o| o.restored_exports] as [fn(&Outcomes) -> u64; 3]);
    missing.extend([|o| o.rollbacks, |o| o.orphaned_rollbacks, |o| o.front_end_writes] as [fn(&Outcomes) -> u64; 3]);
    for seed in mixed::FIRST_SEED..mixed::FIRST_SEED + 100 {
        let report = expect_pass(run(seed, Trace::default()), "");
        missing.retain(|count| count(&report.counts.outcomes) == 0);
        if missing.is_empty() {
            return assert_eq!(report, run(seed, Trace::default()));
        }
    }
    panic!("{} kinds of episode never took place", missing.len());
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

/// Stalls the disk of `host` for 60 s in a cluster of three hosts. Every group must commit during and after the stall.
fn stall_for_a_minute(seed: u64, host: HostId) {
    let mut rng = Rng::new(seed);
    let swarm = Swarm::quiet(&mut rng, 4);
    let groups = swarm.groups.clone();
    let mut world = World::with(rng, swarm, Trace::default());
    let later = |world: &World, seconds: u64| world.now().plus_nanos(seconds * SECOND);
    let warmed_up = later(&world, 3);
    world.run_until(warmed_up, |_| false);
    let syncs_again: Time = later(&world, 60);
    world.hosts[host.0 as usize - 1].disk.stall_until(syncs_again);
    for tenth in 0..6 {
        world.clients.expect_progress();
        let until = later(&world, 10).min(syncs_again);
        world.run_until(until, |_| false);
        for (group, _) in &groups {
            let progressed = world.clients.has_progressed(*group);
            assert!(progressed, "group {group} stood still {tenth}0 s after the disk of host {host} hung");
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
fn groups_commit_while_one_hosts_fsync_stalls_for_a_minute() {
    (1..=3).for_each(|host| stall_for_a_minute(host, HostId(host)));
}

// Bugs found by the simulator. Each seed failed before the bug in its test's name was fixed.

#[test]
fn write_is_not_reported_as_unapplied_while_its_chunk_may_still_be_proposed() {
    run_narrow(3);
}

#[test]
fn requests_behind_a_leaderless_chunk_survive_its_timeout() {
    run_narrow(4);
}

#[test]
fn rewritten_tail_is_written_once_per_batch() {
    run_narrow(66);
}

#[test]
fn host_opens_with_a_torn_footer() {
    run_narrow(2112);
}

#[test]
fn published_snapshot_survives_a_power_loss() {
    run_narrow(999);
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
