//! The fault matrix: one test per fault and host state, and checks of its table and of the list of planted bugs.

use longboat_sim::matrix::Fault::*;
use longboat_sim::matrix::Place::*;
use longboat_sim::matrix::{strike, table};

#[test]
fn every_planted_bug_has_a_row_in_its_page() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/planted-bugs.md");
    let page = std::fs::read_to_string(page).expect("the page is there");
    let listed: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    let registered: Vec<_> = longboat_sim::plants::all().into_iter().map(|(name, _)| name).collect();
    assert_eq!(
        listed, registered,
        "docs/internals/planted-bugs.md is out of date: `longboat-sim mutants --page` prints its rows"
    );
}

#[test]
fn every_cell_states_a_requirement_and_names_an_existing_test() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    assert_eq!(table::missing(std::path::Path::new(root)), Vec::<String>::new());
}

#[test]
fn a_killed_process_at_the_leader() {
    strike(Kill, Leader);
}

#[test]
fn a_killed_process_at_a_follower() {
    strike(Kill, Follower);
}

#[test]
fn a_killed_process_at_a_joining_replica() {
    strike(Kill, Joining);
}

#[test]
fn a_killed_process_at_a_quiesced_host() {
    strike(Kill, Quiesced);
}

#[test]
fn a_killed_process_at_a_saving_host() {
    strike(Kill, Snapshotting);
}

#[test]
fn a_killed_process_at_the_leader_of_a_change() {
    strike(Kill, Change);
}

#[test]
fn a_torn_tail_at_the_leader() {
    strike(TornTail, Leader);
}

#[test]
fn a_torn_tail_at_a_follower() {
    strike(TornTail, Follower);
}

#[test]
fn a_torn_tail_at_a_joining_replica() {
    strike(TornTail, Joining);
}

#[test]
fn a_torn_tail_at_a_saving_host() {
    strike(TornTail, Snapshotting);
}

#[test]
fn a_torn_tail_at_the_leader_of_a_change() {
    strike(TornTail, Change);
}

#[test]
fn a_corrupt_journal_at_the_leader() {
    strike(Corruption, Leader);
}

#[test]
fn a_corrupt_journal_at_a_follower() {
    strike(Corruption, Follower);
}

#[test]
fn a_corrupt_journal_at_a_quiesced_host() {
    strike(Corruption, Quiesced);
}

#[test]
fn a_corrupt_journal_at_a_saving_host() {
    strike(Corruption, Snapshotting);
}

#[test]
fn a_corrupt_journal_at_the_leader_of_a_change() {
    strike(Corruption, Change);
}

#[test]
fn a_wiped_directory_at_the_leader() {
    strike(Wiped, Leader);
}

#[test]
fn a_wiped_directory_at_a_follower() {
    strike(Wiped, Follower);
}

#[test]
fn a_wiped_directory_at_a_quiesced_host() {
    strike(Wiped, Quiesced);
}

#[test]
fn a_wiped_directory_at_a_saving_host() {
    strike(Wiped, Snapshotting);
}

#[test]
fn a_wiped_directory_at_the_leader_of_a_change() {
    strike(Wiped, Change);
}

#[test]
fn a_directory_put_back_at_the_leader() {
    strike(PutBack, Leader);
}

#[test]
fn a_directory_put_back_at_a_follower() {
    strike(PutBack, Follower);
}

#[test]
fn a_directory_put_back_at_a_quiesced_host() {
    strike(PutBack, Quiesced);
}

#[test]
fn a_directory_put_back_at_a_saving_host() {
    strike(PutBack, Snapshotting);
}

#[test]
fn a_directory_put_back_at_the_leader_of_a_change() {
    strike(PutBack, Change);
}

#[test]
fn a_failed_sync_at_the_leader() {
    strike(FailedSync, Leader);
}

#[test]
fn a_failed_sync_at_a_follower() {
    strike(FailedSync, Follower);
}

#[test]
fn a_failed_sync_at_a_joining_replica() {
    strike(FailedSync, Joining);
}

#[test]
fn a_failed_sync_at_a_quiesced_host() {
    strike(FailedSync, Quiesced);
}

#[test]
fn a_failed_sync_at_a_saving_host() {
    strike(FailedSync, Snapshotting);
}

#[test]
fn a_failed_sync_at_the_leader_of_a_change() {
    strike(FailedSync, Change);
}

#[test]
fn a_nearly_full_disk_at_the_leader() {
    strike(LittleRoom, Leader);
}

#[test]
fn a_nearly_full_disk_at_a_follower() {
    strike(LittleRoom, Follower);
}

#[test]
fn a_nearly_full_disk_at_a_joining_replica() {
    strike(LittleRoom, Joining);
}

#[test]
fn a_nearly_full_disk_at_a_quiesced_host() {
    strike(LittleRoom, Quiesced);
}

#[test]
fn a_nearly_full_disk_at_a_saving_host() {
    strike(LittleRoom, Snapshotting);
}

#[test]
fn a_nearly_full_disk_at_the_leader_of_a_change() {
    strike(LittleRoom, Change);
}

#[test]
fn a_full_disk_at_the_leader() {
    strike(NoRoom, Leader);
}

#[test]
fn a_full_disk_at_a_follower() {
    strike(NoRoom, Follower);
}

#[test]
fn a_full_disk_at_a_joining_replica() {
    strike(NoRoom, Joining);
}

#[test]
fn a_full_disk_at_a_quiesced_host() {
    strike(NoRoom, Quiesced);
}

#[test]
fn a_full_disk_at_a_saving_host() {
    strike(NoRoom, Snapshotting);
}

#[test]
fn a_full_disk_at_the_leader_of_a_change() {
    strike(NoRoom, Change);
}

#[test]
fn too_many_open_files_at_the_leader() {
    strike(NoHandles, Leader);
}

#[test]
fn too_many_open_files_at_a_follower() {
    strike(NoHandles, Follower);
}

#[test]
fn too_many_open_files_at_a_joining_replica() {
    strike(NoHandles, Joining);
}

#[test]
fn too_many_open_files_at_a_quiesced_host() {
    strike(NoHandles, Quiesced);
}

#[test]
fn too_many_open_files_at_a_saving_host() {
    strike(NoHandles, Snapshotting);
}

#[test]
fn too_many_open_files_at_the_leader_of_a_change() {
    strike(NoHandles, Change);
}

#[test]
fn a_read_only_disk_at_the_leader() {
    strike(ReadOnly, Leader);
}

#[test]
fn a_read_only_disk_at_a_follower() {
    strike(ReadOnly, Follower);
}

#[test]
fn a_read_only_disk_at_a_joining_replica() {
    strike(ReadOnly, Joining);
}

#[test]
fn a_read_only_disk_at_a_quiesced_host() {
    strike(ReadOnly, Quiesced);
}

#[test]
fn a_read_only_disk_at_a_saving_host() {
    strike(ReadOnly, Snapshotting);
}

#[test]
fn a_read_only_disk_at_the_leader_of_a_change() {
    strike(ReadOnly, Change);
}

#[test]
fn a_hanging_sync_at_the_leader() {
    strike(Stall, Leader);
}

#[test]
fn a_hanging_sync_at_a_follower() {
    strike(Stall, Follower);
}

#[test]
fn a_hanging_sync_at_a_joining_replica() {
    strike(Stall, Joining);
}

#[test]
fn a_hanging_sync_at_a_quiesced_host() {
    strike(Stall, Quiesced);
}

#[test]
fn a_hanging_sync_at_a_saving_host() {
    strike(Stall, Snapshotting);
}

#[test]
fn a_hanging_sync_at_the_leader_of_a_change() {
    strike(Stall, Change);
}

#[test]
fn a_clock_that_jumps_on_at_the_leader() {
    strike(ClockForward, Leader);
}

#[test]
fn a_clock_that_jumps_on_at_a_follower() {
    strike(ClockForward, Follower);
}

#[test]
fn a_clock_that_jumps_on_at_a_joining_replica() {
    strike(ClockForward, Joining);
}

#[test]
fn a_clock_that_jumps_on_at_a_quiesced_host() {
    strike(ClockForward, Quiesced);
}

#[test]
fn a_clock_that_jumps_on_at_a_saving_host() {
    strike(ClockForward, Snapshotting);
}

#[test]
fn a_clock_that_jumps_on_at_the_leader_of_a_change() {
    strike(ClockForward, Change);
}

#[test]
fn a_clock_that_is_set_back_at_the_leader() {
    strike(ClockBack, Leader);
}

#[test]
fn a_clock_that_is_set_back_at_a_follower() {
    strike(ClockBack, Follower);
}

#[test]
fn a_clock_that_is_set_back_at_a_joining_replica() {
    strike(ClockBack, Joining);
}

#[test]
fn a_clock_that_is_set_back_at_a_quiesced_host() {
    strike(ClockBack, Quiesced);
}

#[test]
fn a_clock_that_is_set_back_at_a_saving_host() {
    strike(ClockBack, Snapshotting);
}

#[test]
fn a_clock_that_is_set_back_at_the_leader_of_a_change() {
    strike(ClockBack, Change);
}

#[test]
fn a_stopped_process_at_the_leader() {
    strike(Suspended, Leader);
}

#[test]
fn a_stopped_process_at_a_follower() {
    strike(Suspended, Follower);
}

#[test]
fn a_stopped_process_at_a_joining_replica() {
    strike(Suspended, Joining);
}

#[test]
fn a_stopped_process_at_a_quiesced_host() {
    strike(Suspended, Quiesced);
}

#[test]
fn a_stopped_process_at_a_saving_host() {
    strike(Suspended, Snapshotting);
}

#[test]
fn a_stopped_process_at_the_leader_of_a_change() {
    strike(Suspended, Change);
}

#[test]
fn a_partition_at_the_leader() {
    strike(CutOff, Leader);
}

#[test]
fn a_partition_at_a_follower() {
    strike(CutOff, Follower);
}

#[test]
fn a_partition_at_a_joining_replica() {
    strike(CutOff, Joining);
}

#[test]
fn a_partition_at_a_quiesced_host() {
    strike(CutOff, Quiesced);
}

#[test]
fn a_partition_at_a_saving_host() {
    strike(CutOff, Snapshotting);
}

#[test]
fn a_partition_at_the_leader_of_a_change() {
    strike(CutOff, Change);
}

#[test]
fn a_one_way_cut_from_at_the_leader() {
    strike(Unheard, Leader);
}

#[test]
fn a_one_way_cut_from_at_a_follower() {
    strike(Unheard, Follower);
}

#[test]
fn a_one_way_cut_from_at_a_joining_replica() {
    strike(Unheard, Joining);
}

#[test]
fn a_one_way_cut_from_at_a_quiesced_host() {
    strike(Unheard, Quiesced);
}

#[test]
fn a_one_way_cut_from_at_a_saving_host() {
    strike(Unheard, Snapshotting);
}

#[test]
fn a_one_way_cut_from_at_the_leader_of_a_change() {
    strike(Unheard, Change);
}

#[test]
fn a_one_way_cut_to_at_the_leader() {
    strike(Deaf, Leader);
}

#[test]
fn a_one_way_cut_to_at_a_follower() {
    strike(Deaf, Follower);
}

#[test]
fn a_one_way_cut_to_at_a_joining_replica() {
    strike(Deaf, Joining);
}

#[test]
fn a_one_way_cut_to_at_a_quiesced_host() {
    strike(Deaf, Quiesced);
}

#[test]
fn a_one_way_cut_to_at_a_saving_host() {
    strike(Deaf, Snapshotting);
}

#[test]
fn a_one_way_cut_to_at_the_leader_of_a_change() {
    strike(Deaf, Change);
}

#[test]
fn a_flapping_partition_at_the_leader() {
    strike(Flapping, Leader);
}

#[test]
fn a_flapping_partition_at_a_follower() {
    strike(Flapping, Follower);
}

#[test]
fn a_flapping_partition_at_a_joining_replica() {
    strike(Flapping, Joining);
}

#[test]
fn a_flapping_partition_at_a_quiesced_host() {
    strike(Flapping, Quiesced);
}

#[test]
fn a_flapping_partition_at_a_saving_host() {
    strike(Flapping, Snapshotting);
}

#[test]
fn a_flapping_partition_at_the_leader_of_a_change() {
    strike(Flapping, Change);
}

#[test]
fn a_slow_link_at_the_leader() {
    strike(SlowLink, Leader);
}

#[test]
fn a_slow_link_at_a_follower() {
    strike(SlowLink, Follower);
}

#[test]
fn a_slow_link_at_a_joining_replica() {
    strike(SlowLink, Joining);
}

#[test]
fn a_slow_link_at_a_quiesced_host() {
    strike(SlowLink, Quiesced);
}

#[test]
fn a_slow_link_at_a_saving_host() {
    strike(SlowLink, Snapshotting);
}

#[test]
fn a_slow_link_at_the_leader_of_a_change() {
    strike(SlowLink, Change);
}

#[test]
fn broken_connections_at_the_leader() {
    strike(Resets, Leader);
}

#[test]
fn broken_connections_at_a_follower() {
    strike(Resets, Follower);
}

#[test]
fn broken_connections_at_a_joining_replica() {
    strike(Resets, Joining);
}

#[test]
fn broken_connections_at_a_quiesced_host() {
    strike(Resets, Quiesced);
}

#[test]
fn broken_connections_at_a_saving_host() {
    strike(Resets, Snapshotting);
}

#[test]
fn broken_connections_at_the_leader_of_a_change() {
    strike(Resets, Change);
}

#[test]
fn a_corrupt_snapshot_at_the_leader() {
    strike(RotSnapshot, Leader);
}

#[test]
fn a_corrupt_snapshot_at_a_follower() {
    strike(RotSnapshot, Follower);
}

#[test]
fn a_corrupt_snapshot_at_a_quiesced_host() {
    strike(RotSnapshot, Quiesced);
}

#[test]
fn a_corrupt_snapshot_at_a_saving_host() {
    strike(RotSnapshot, Snapshotting);
}

#[test]
fn a_corrupt_snapshot_at_the_leader_of_a_change() {
    strike(RotSnapshot, Change);
}

#[test]
fn a_failing_state_machine_at_the_leader() {
    strike(MachineError, Leader);
}

#[test]
fn a_failing_state_machine_at_a_follower() {
    strike(MachineError, Follower);
}

#[test]
fn a_failing_state_machine_at_a_joining_replica() {
    strike(MachineError, Joining);
}

#[test]
fn a_failing_state_machine_at_a_saving_host() {
    strike(MachineError, Snapshotting);
}

#[test]
fn a_failing_state_machine_at_the_leader_of_a_change() {
    strike(MachineError, Change);
}

#[test]
fn a_panicking_state_machine_at_the_leader() {
    strike(MachinePanic, Leader);
}

#[test]
fn a_panicking_state_machine_at_a_follower() {
    strike(MachinePanic, Follower);
}

#[test]
fn a_panicking_state_machine_at_a_joining_replica() {
    strike(MachinePanic, Joining);
}

#[test]
fn a_panicking_state_machine_at_a_saving_host() {
    strike(MachinePanic, Snapshotting);
}

#[test]
fn a_panicking_state_machine_at_the_leader_of_a_change() {
    strike(MachinePanic, Change);
}
