//! The fault matrix: one test per fault and host state, and checks of its table and of the list of planted bugs.

use longboat_sim::matrix::{Fault, Place, strike, table};

#[test]
fn every_planted_bug_has_a_row_in_its_page() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/planted-bugs.md");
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
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    assert_eq!(table::missing(std::path::Path::new(root), SIMULATED), Vec::<String>::new());
}

macro_rules! place {
    (leader) => {
        Place::Leader
    };
    (follower) => {
        Place::Follower
    };
    (joining) => {
        Place::Joining
    };
    (quiesced) => {
        Place::Quiesced
    };
    (saving) => {
        Place::Snapshotting
    };
    (changing) => {
        Place::Change
    };
}

/// Defines a module for each fault, with a test for each host state.
macro_rules! matrix_tests {
    ($($module:ident: $fault:ident at $($place:ident),+;)*) => {
        /// The names of the tests.
        const SIMULATED: &[&str] = &[$($(concat!(stringify!($module), "::", stringify!($place)),)+)*];

        $(mod $module {
            use super::*;

            $(#[test]
            fn $place() {
                strike(Fault::$fault, place!($place));
            })+
        })*
    };
}

matrix_tests! {
    a_killed_process: Kill at leader, follower, joining, quiesced, saving, changing;
    a_torn_tail: TornTail at leader, follower, joining, saving, changing;
    a_corrupt_journal: Corruption at leader, follower, quiesced, saving, changing;
    a_wiped_directory: Wiped at leader, follower, quiesced, saving, changing;
    a_directory_put_back: PutBack at leader, follower, quiesced, saving, changing;
    a_failed_sync: FailedSync at leader, follower, joining, quiesced, saving, changing;
    a_nearly_full_disk: LowDiskSpace at leader, follower, joining, quiesced, saving, changing;
    a_full_disk: NoDiskSpace at leader, follower, joining, quiesced, saving, changing;
    too_many_open_files: NoHandles at leader, follower, joining, quiesced, saving, changing;
    a_read_only_disk: ReadOnly at leader, follower, joining, quiesced, saving, changing;
    a_hanging_sync: Stall at leader, follower, joining, quiesced, saving, changing;
    a_clock_that_jumps_on: ClockForward at leader, follower, joining, quiesced, saving, changing;
    a_clock_that_is_set_back: ClockBack at leader, follower, joining, quiesced, saving, changing;
    a_stopped_process: Suspended at leader, follower, joining, quiesced, saving, changing;
    a_partition: CutOff at leader, follower, joining, quiesced, saving, changing;
    a_one_way_cut_from: Unheard at leader, follower, joining, quiesced, saving, changing;
    a_one_way_cut_to: Deaf at leader, follower, joining, quiesced, saving, changing;
    a_flapping_partition: Flapping at leader, follower, joining, quiesced, saving, changing;
    a_slow_link: SlowLink at leader, follower, joining, quiesced, saving, changing;
    broken_connections: Resets at leader, follower, joining, quiesced, saving, changing;
    a_corrupt_snapshot: RotSnapshot at leader, follower, quiesced, saving, changing;
    a_failing_state_machine: MachineError at leader, follower, joining, saving, changing;
    a_panicking_state_machine: MachinePanic at leader, follower, joining, saving, changing;
}
