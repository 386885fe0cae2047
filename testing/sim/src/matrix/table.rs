//! The fault matrix as data: the requirement and the test for each fault and host state.
//!
//! `longboat-sim matrix` prints it.

use super::Fault;
use super::deployment::FAULTS;
use std::fmt::Write as _;
use std::path::Path;

/// The column headings: the state of the host that the fault hits.
pub const PLACES: [&str; 6] =
    ["leader", "follower", "joining", "quiesced", "saving a snapshot", "during a membership change"];
/// The name of each column's test in the module of a simulated fault.
const TESTS: [&str; 6] = ["leader", "follower", "joining", "quiesced", "saving", "changing"];
/// What is required of the groups under any fault, for each column of the matrix.
const GROUPS: [&str; 6] = [
    "its groups commit under any leader",
    "the other replicas commit",
    "the requested membership takes effect, and no replica is blocked",
    "its groups wake for the next request, and quiesce again",
    "its snapshot is either complete or absent",
    "the change is made everywhere or nowhere",
];

/// The entry for one fault and one host state.
#[derive(Clone, Debug)]
pub enum Cell {
    /// A tested requirement.
    Test {
        /// The required behaviour.
        what: String,
        /// The name of the test function.
        test: String,
    },
    /// The reason why the case cannot occur or is not a separate case.
    No(String),
}

/// The entries for one fault.
#[derive(Clone, Debug)]
pub struct Row {
    /// The fault.
    pub fault: &'static str,
    /// One cell per column.
    pub cells: [Cell; 6],
}

/// The row of a simulated fault. Its tests are in `module`.
fn inject(kind: Fault, fault: &'static str, module: &str, host: &str) -> Row {
    let cell = |at: usize| {
        let group = match (PLACES[at], kind) {
            ("leader", Fault::LowDiskSpace | Fault::NoDiskSpace) => "another replica leads and commits",
            ("leader", kind) if kind.unseats() => "another replica leads and commits",
            _ => GROUPS[at],
        };
        Cell::Test { what: format!("The host {host}; {group}."), test: format!("{module}::{}", TESTS[at]) }
    };
    Row { fault, cells: std::array::from_fn(cell) }
}

/// The row of a fault whose requirement does not depend on the host's state.
fn anywhere(fault: &'static str, what: &str, test: &str) -> Row {
    let cell = |_| Cell::Test { what: what.to_owned(), test: test.to_owned() };
    Row { fault, cells: std::array::from_fn(cell) }
}

impl Row {
    fn cell(mut self, place: usize, cell: Cell) -> Self {
        self.cells[place] = cell;
        self
    }

    fn but(self, place: usize, what: &str, test: &str) -> Self {
        self.cell(place, Cell::Test { what: what.to_owned(), test: test.to_owned() })
    }

    fn not(self, place: usize, why: &str) -> Self {
        self.cell(place, Cell::No(why.to_owned()))
    }
}

const JOINING: usize = 2;
const QUIESCED: usize = 3;
const SAVING: usize = 4;
const CHANGING: usize = 5;
const NOTHING_FORGOTTEN: &str =
    "Not a separate case: it has promised nothing before it is a member, and is a follower afterwards.";

/// All rows.
pub fn rows() -> Vec<Row> {
    let mut rows = store_rows();
    rows.extend(snapshot_rows());
    rows.extend(time_and_process_rows());
    rows.extend(network_rows());
    rows.extend(application_rows());
    rows
}

fn store_rows() -> Vec<Row> {
    vec![
        inject(Fault::Kill, "killed process", "a_killed_process", "restarts with all durable data"),
        inject(
            Fault::TornTail,
            "power loss while the journal is written (torn tail)",
            "a_torn_tail",
            "restarts with all durable data, regardless of the record being written",
        )
        .not(QUIESCED, "Not a separate case: it writes nothing."),
        inject(
            Fault::Corruption,
            "bit rot in the middle of the journal",
            "a_corrupt_journal",
            "opens with the affected groups quarantined until they are replaced under new IDs, or refuses to open if \
             the directory is corrupt",
        )
        .not(JOINING, NOTHING_FORGOTTEN),
        anywhere(
            "bit rot in the checkpointed log",
            "The replica keeps voting and acknowledging; its state machine recovers from a leader's snapshot that \
             covers the corrupt entry.",
            "replica_that_needs_a_corrupt_entry_recovers_from_the_leader",
        )
        .but(
            0,
            "A follower that needs the corrupt entry receives a snapshot that covers it; the leader saves one if \
             necessary.",
            "follower_gets_a_snapshot_that_covers_the_corrupt_entry",
        )
        .not(JOINING, "Same as a lagging follower: the leader reads the entries that it needs.")
        .not(
            QUIESCED,
            "Not a separate case: such entries are read when a replica starts or a follower lags, and \
             both wake the group.",
        )
        .not(4, "Not a separate case: a save reads the state machine and not the log.")
        .not(
            CHANGING,
            "Not a separate case: a change is checkpointed after it takes effect, and snapshots contain the \
             membership.",
        ),
        anywhere(
            "corrupt `peers` or `openings` file",
            "The host refuses to open: it needs these files to fence peers and to detect a rolled-back directory.",
            "host_refuses_to_open_with_a_corrupt_peers_or_openings_file",
        ),
        anywhere(
            "bit rot in RocksDB's files",
            "Corrupt data is never used: the host refuses to open or stops if the data is essential; otherwise reads \
             fail as for any corrupt checkpointed entry.",
            "corrupt_rocksdb_data_is_never_used",
        ),
        inject(
            Fault::Wiped,
            "wiped directory, same host id",
            "a_wiped_directory",
            "has its old replicas fenced and replaced under new IDs",
        )
        .not(JOINING, NOTHING_FORGOTTEN),
        inject(
            Fault::PutBack,
            "directory rolled back to an older copy",
            "a_directory_put_back",
            "learns of the rollback from its peers, and its replicas are replaced under new IDs",
        )
        .not(JOINING, NOTHING_FORGOTTEN),
        anywhere(
            "another host's directory",
            "The host refuses to open and leaves the directory unchanged.",
            "a_directory_in_use_or_of_another_host_is_refused",
        ),
        inject(
            Fault::FailedSync,
            "EIO on fsync",
            "a_failed_sync",
            "stops immediately, releases nothing that depends on the sync, and is restarted",
        )
        .but(
            JOINING,
            "A failed sync of the incoming snapshot only restarts the transfer; a failed journal sync stops the host.",
            "a_failed_sync::joining",
        )
        .but(
            SAVING,
            "A failed sync of the snapshot only fails that save; a failed journal sync stops the host.",
            "a_failed_sync::saving",
        ),
        inject(
            Fault::LowDiskSpace,
            "nearly full disk",
            "a_nearly_full_disk",
            "refuses commands, and accepts them again without a restart once space is free",
        ),
        inject(
            Fault::NoDiskSpace,
            "full disk (ENOSPC)",
            "a_full_disk",
            "refuses commands, or stops if it cannot continue without space, and accepts commands once space is free",
        ),
        inject(
            Fault::ReadOnly,
            "read-only file system (EROFS on every change)",
            "a_read_only_disk",
            "stops at its first write, and restarts once the disk is writable",
        )
        .but(
            JOINING,
            "The incoming snapshot is sent again once the disk is writable; the host stops if it writes its journal \
             before then.",
            "a_read_only_disk::joining",
        ),
        anywhere(
            "EIO on one write, or on one change of a directory",
            "The store reopens with all durable data.",
            "a_failed_write_or_directory_change_loses_nothing_durable",
        ),
        inject(
            Fault::Stall,
            "fsync that hangs for a minute",
            "a_hanging_sync",
            "leads no group while its disk is stalled",
        ),
        anywhere(
            "crash at each step of a checkpoint, or of any write of the store",
            "The store reopens with all durable data.",
            "a_power_loss_at_any_change_loses_nothing_durable",
        ),
    ]
}

fn snapshot_rows() -> Vec<Row> {
    let steps = "a_snapshot_survives_a_death_at_every_step_of_its_life";
    vec![
        inject(
            Fault::RotSnapshot,
            "bit rot in a snapshot",
            "a_corrupt_snapshot",
            "sets the file aside at startup, and recovers from an older snapshot and the log, or from the leader",
        )
        .but(
            JOINING,
            "The incoming snapshot is verified before it is installed, and requested again.",
            "snapshot_corrupted_in_transit_is_sent_again",
        ),
        anywhere(
            "EIO on reading a snapshot",
            "The file is set aside like a corrupt one; a transient error (too many open files, out of memory) stops \
             the replica and keeps the file.",
            "a_snapshot_that_the_disk_cannot_read_is_replaced",
        )
        .not(
            QUIESCED,
            "Not a separate case: snapshots are read when a replica starts or one is sent, and both wake the group.",
        ),
        anywhere(
            "partial snapshot",
            "Snapshots without a log record are removed at startup.",
            "snapshots_that_no_record_names_go_at_the_start",
        )
        .but(
            0,
            "An interrupted transfer resumes, or the next leader takes over.",
            "a_sender_dies_and_another_leader_streams",
        )
        .but(
            JOINING,
            "Chunks are staged until all have arrived and are durable.",
            "receiver_refuses_unannounced_data_and_leaves_no_files",
        )
        .not(QUIESCED, "Not a separate case: a replica that saves, sends or receives a snapshot is awake."),
        anywhere(
            "crash at each step of a snapshot",
            "The snapshot is either complete or absent, and the log continues from it.",
            steps,
        )
        .but(JOINING, "The install is atomic.", "an_install_cut_off_at_any_step_leaves_a_whole_snapshot_or_none")
        .not(QUIESCED, "Not a separate case: a replica that saves or installs a snapshot is awake."),
    ]
}

fn time_and_process_rows() -> Vec<Row> {
    vec![
        inject(
            Fault::ClockForward,
            "clock jumps forward by a minute",
            "a_clock_that_jumps_on",
            "keeps running and violates no invariant",
        ),
        inject(
            Fault::ClockBack,
            "clock set back",
            "a_clock_that_is_set_back",
            "keeps running, and its incarnation numbers still increase",
        ),
        inject(
            Fault::Suspended,
            "stopped process (SIGSTOP) for a minute",
            "a_stopped_process",
            "finds its groups led by other hosts when it resumes",
        ),
        inject(
            Fault::NoHandles,
            "no file handles left (EMFILE)",
            "too_many_open_files",
            "continues with its open files, or stops and is restarted, and accepts commands once handles are \
             available",
        ),
    ]
}

fn network_rows() -> Vec<Row> {
    let garbage = "The connection is closed, and the next one is accepted.";
    vec![
        inject(Fault::CutOff, "partition", "a_partition", "leads no group, and catches up"),
        inject(
            Fault::Unheard,
            "one-way partition, outbound",
            "a_one_way_cut_from",
            "leads no group, although it receives messages",
        ),
        inject(
            Fault::Deaf,
            "one-way partition, inbound",
            "a_one_way_cut_to",
            "leads no group, although its messages arrive",
        ),
        inject(
            Fault::Flapping,
            "flapping partition",
            "a_flapping_partition",
            "catches up between partitions, and blocks no other host",
        ),
        inject(Fault::SlowLink, "slow link, both ways", "a_slow_link", "catches up at the speed of its link"),
        inject(Fault::Resets, "connections that break in mid-frame", "broken_connections", "reconnects and catches up"),
        anywhere("garbage frames", garbage, "a_bad_frame_closes_the_connection_after_a_good_handshake"),
        anywhere(
            "wrong host at an address",
            "No messages are sent to it.",
            "another_host_at_a_known_address_is_not_spoken_to",
        ),
    ]
}

fn application_rows() -> Vec<Row> {
    let hangs = "a_state_machine_that_hangs_anywhere_holds_up_no_other_group";
    let silent = "Not a separate case: the state machine of a quiesced group is not called until the group wakes.";
    vec![
        inject(
            Fault::MachineError,
            "state machine returns an error",
            "a_failing_state_machine",
            "stops only that replica, which can be restarted",
        )
        .not(QUIESCED, silent),
        inject(
            Fault::MachinePanic,
            "state machine panics",
            "a_panicking_state_machine",
            "stops only that replica, which can be restarted",
        )
        .not(QUIESCED, silent),
        anywhere(
            "state machine stalls",
            "Its replica waits; the host's other groups continue on spare threads.",
            hangs,
        )
        .but(
            0,
            "Another replica takes over as leader; the host's other groups continue on spare threads.",
            "a_leader_whose_state_machine_hangs_hands_over_to_another_host",
        )
        .not(QUIESCED, silent),
        anywhere(
            "proposals past one group's limits",
            "They are refused immediately with `Busy`; other groups are unaffected.",
            "overloaded_group_returns_busy_without_affecting_others",
        )
        .but(
            1,
            "They are refused before they are forwarded; the leader and other groups are unaffected.",
            "overloaded_follower_returns_busy_without_affecting_others",
        )
        .not(JOINING, "A replica accepts no proposals until it has joined.")
        .not(QUIESCED, "A proposal wakes the group, so the leader or follower case applies."),
    ]
}

/// Renders the matrix as Markdown.
pub fn page() -> String {
    let mut page = String::from(
        "# Fault matrix\n\nEach cell gives the required behaviour for one fault (row) on a host in one state \
             (column), and the test that checks it. A row has the same test in all columns if the requirement does \
             not depend on that state.\n\nTests whose names end in the state simulate whole hosts \
             (`testing/sim/tests/it/matrix.rs`). Each runs one seed, or `LONGBOAT_MATRIX_SEEDS` seeds, and checks all \
             invariants after every step in addition to the cell's requirement. Network faults use the production \
             transport over simulated connections.\n\nThe source is `testing/sim/src/matrix/table.rs`. A test fails if \
             a cell is empty, or a named test is missing or ignored.\n\n",
    );
    let _ = writeln!(page, "| fault | {} |", PLACES.join(" | "));
    let _ = writeln!(page, "| --- |{}", " --- |".repeat(PLACES.len()));
    for row in rows() {
        let cells = row.cells.iter().map(|cell| match cell {
            Cell::Test { what, test } => format!("{what} `{test}`"),
            Cell::No(why) => why.clone(),
        });
        let _ = writeln!(page, "| **{}** | {} |", row.fault, cells.collect::<Vec<_>>().join(" | "));
    }
    page.push_str("\n## Deployment faults\n\nThese faults are tested in one host state each.\n\n");
    page.push_str("| fault | required behaviour | tests |\n| --- | --- | --- |\n");
    for (fault, what, tests) in FAULTS {
        let _ = writeln!(page, "| **{fault}** | {what} | `{}` |", tests.join("`, `"));
    }
    page
}

/// Lists the cells that are empty, or whose test is missing or ignored in the sources under `root`. `generated` names
/// the tests that a macro defines.
pub fn missing(root: &Path, generated: &[&str]) -> Vec<String> {
    let mut sources = String::new();
    read_sources(root, &mut sources);
    let mut missing = Vec::new();
    for row in rows() {
        for (place, cell) in PLACES.iter().zip(&row.cells) {
            let fine = match cell {
                Cell::Test { what, test } => {
                    !what.is_empty() && (generated.contains(&&**test) || is_run(&sources, test))
                }
                Cell::No(why) => !why.is_empty(),
            };
            if !fine {
                missing.push(format!("{} at {place}: {cell:?}", row.fault));
            }
        }
    }
    for (fault, what, tests) in FAULTS {
        if what.is_empty() || tests.is_empty() || !tests.iter().all(|test| is_run(&sources, test)) {
            missing.push(format!("{fault}: {tests:?}"));
        }
    }
    missing
}

/// Whether there is a `#[test]` of this name that is not ignored.
fn is_run(sources: &str, name: &str) -> bool {
    let is_test = |at: usize| {
        let above = || sources[..at].rsplit('\n').skip(1).map(str::trim).take_while(|line| line.starts_with("#["));
        above().any(|line| line == "#[test]") && !above().any(|line| line.starts_with("#[ignore"))
    };
    sources.match_indices(&format!("fn {name}(")).any(|(at, _)| is_test(at))
}

fn read_sources(dir: &Path, out: &mut String) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        if path.is_dir() && !name.starts_with('.') && name != "target" {
            read_sources(&path, out);
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push_str(&std::fs::read_to_string(&path).unwrap_or_default());
        }
    }
}

#[cfg(test)]
#[test]
fn function_without_a_test_attribute_is_not_a_test() {
    let sources = "#[test]\nfn one() {}\n#[test]\n#[ignore = \"slow\"]\nfn two() {}\nfn three() {}\n    \
                   (\"a bug\", four),\nfn four() {}\n";
    assert_eq!(
        ["one", "two", "three", "four", "five"].map(|name| is_run(sources, name)),
        [true, false, false, false, false]
    );
}
