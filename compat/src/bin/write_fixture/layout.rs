//! The hosts, groups and commands of a fixture, shared by the generator and the test. Committed fixtures depend on
//! these values: add to them, but do not change them.
//!
//! | path | content |
//! | --- | --- |
//! | `host-1` | a replica of every group |
//! | `host-2`, `host-2-backup` | the witness of [`REPLICATED`], and a copy from its previous incarnation |
//! | `host-3` | an empty store, in place of the one that held a voter of [`REPLICATED`] |
//! | `host-4` | the exports, imported and never started |
//! | `export-G` | an exported snapshot of each of [`MACHINES`] |
//! | `state-H-G` | files of the state machines |
//! | `session-G-N` | the ID of the client session that proposed command N |

use crate::machines::{Exclusive, Stored, Viewed};
use longboat::{
    ClientSession, Compression, Concurrent, FirstMembers, Group, GroupConfig, GroupId, HostId, Import, Machine,
    NodeHost, NodeHostConfig, OnDisk, Replica, ReplicaId, ReplicaStart, StartError, import_snapshots,
};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::{Duration, Instant};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Turns a hang into a failure.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Each kind of state machine with each compression.
pub(crate) const MACHINES: RangeInclusive<u64> = 1..=9;
const CONCURRENT: RangeInclusive<u64> = 4..=6;
pub(crate) const ON_DISK: RangeInclusive<u64> = 7..=9;
/// Large commands and no snapshot, so that its segments are archived.
pub(crate) const ARCHIVED: u64 = 12;
/// Large commands that are compacted at once, so that the rest of their segments becomes RocksDB rows.
pub(crate) const COMPACTED: u64 = 15;
/// The first removal is recorded in RocksDB, the second only in the journal.
pub(crate) const REMOVED: [u64; 2] = [16, 17];
/// Voters on hosts 1 and 3, a witness on host 2, and non-voting replica 5 added by a membership change.
pub(crate) const REPLICATED: u64 = 18;

/// The commands of each of [`MACHINES`], by where they are stored. In memory, the first of each range has a session.
pub(crate) const IN_SNAPSHOT: Range<u64> = 0..4;
pub(crate) const IN_ROWS: Range<u64> = 4..8;
pub(crate) const IN_JOURNAL: Range<u64> = 8..12;
/// The number of commands of [`ARCHIVED`] and of [`COMPACTED`]. About 30 fill a segment.
pub(crate) const LARGE_COMMANDS: u64 = 100;

pub(crate) fn command(group: u64, n: u64) -> String {
    let padding = if matches!(group, ARCHIVED | COMPACTED) { 30_000 } else { 200 };
    format!("command {n} of group {group} {}", ".".repeat(padding))
}

pub(crate) fn host_config(root: &Path, host: u64) -> NodeHostConfig {
    // Copies of a fixture have equal identities. On one address, a stale port of one could lead to a host of another.
    let [one, two, three, ..] = BuildHasherDefault::<DefaultHasher>::default().hash_one(root).to_le_bytes();
    NodeHostConfig {
        listen_address: ([127, one.max(1), two, three.clamp(1, 254)], 0).into(),
        data_dir: root.join(format!("host-{host}")),
        host_id: HostId(host),
        journal_segment_bytes: 1 << 20,
        payload_bytes_max: 64 << 10,
        disk_reserve_bytes: 0,
        ..Default::default()
    }
}

/// A replica has the ID of its host.
pub(crate) fn group_config(group: u64, host: u64) -> GroupConfig {
    let compression = [Compression::None, Compression::Lz4, Compression::Zstd][group as usize % 3];
    GroupConfig {
        group: GroupId(group),
        replica: ReplicaId(host),
        snapshot_compression: compression,
        entry_compression: compression,
        compaction_overhead: 0,
        ..Default::default()
    }
}

pub(crate) fn sole_voter(host: u64) -> FirstMembers {
    FirstMembers::voters([(ReplicaId(host), HostId(host))])
}

pub(crate) fn bootstrap_replicated() -> ReplicaStart {
    ReplicaStart::Bootstrap(sole_voter(1).and_witness(ReplicaId(2), HostId(2)).and_voter(ReplicaId(3), HostId(3)))
}

pub(crate) fn import_exports(root: &Path, host: u64) -> Result {
    let import = |group| Import::new(root.join(format!("export-{group}")), ReplicaId(host), sole_voter(host));
    import_snapshots(&host_config(root, host), MACHINES.map(import))?;
    Ok(())
}

pub(crate) fn connect(a: &NodeHost, b: &NodeHost) {
    a.set_peer_address(b.info().host, b.local_address());
    b.set_peer_address(a.info().host, a.local_address());
}

pub(crate) fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Starts the replica of `group` with that group's kind of state machine.
pub(crate) fn start(
    root: &Path,
    host: &NodeHost,
    group: u64,
    how: ReplicaStart,
) -> std::result::Result<Box<dyn AnyGroup>, StartError> {
    let id = host.info().host.0;
    let (config, file) = (group_config(group, id), root.join(format!("state-{id}-{group}")));
    Ok(if CONCURRENT.contains(&group) {
        Box::new(host.start_replica(how, config, || Concurrent(Viewed::default()))?)
    } else if ON_DISK.contains(&group) {
        Box::new(host.start_replica(how, config, || OnDisk(Stored::new(file)))?)
    } else {
        Box::new(host.start_replica(how, config, || Exclusive::new(file))?)
    })
}

/// A group with any of the three state machines.
pub(crate) trait AnyGroup: std::ops::Deref<Target = Replica> {
    fn register(&self) -> Result<ClientSession>;
    /// Proposes command `n` as the first of `session`, and checks that it is the group's command number `n`.
    fn write(&self, n: u64, session: ClientSession) -> Result;
    /// Checks that the state consists of exactly the first `count` commands.
    fn assert_commands(&self, count: u64);
}

impl<S: Machine<Command = String, Output = u64, Query = (), Answer = String>> AnyGroup for Group<S> {
    fn register(&self) -> Result<ClientSession> {
        Ok(self.register_session(TIMEOUT)?.wait()?)
    }

    fn write(&self, n: u64, mut session: ClientSession) -> Result {
        let series = session.begin().expect("the session has no request in flight");
        let output = self.propose_in(&session, series, command(self.id().0, n), TIMEOUT)?.wait()?;
        assert_eq!(output, n + 1, "output of group {}", self.id());
        Ok(())
    }

    fn assert_commands(&self, count: u64) {
        let mut expected = String::new();
        for n in 0..count {
            crate::machines::record(&mut expected, &command(self.id().0, n));
        }
        wait_for(&format!("a read of group {}", self.id()), || {
            let state = self.read((), TIMEOUT).and_then(|pending| pending.wait());
            state.inspect(|state| assert_eq!(*state, expected, "state of group {}", self.id())).is_ok()
        });
    }
}
