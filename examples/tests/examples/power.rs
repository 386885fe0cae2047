//! `DiskKv` under power failures: unsynced state is lost, and must be replayed from the log.
//!
//! Each command increments a new key. A value of 2 means that a command was applied twice. A missing acknowledged key
//! means that the log was compacted before the state was durable.

use bytes::Bytes;
use longboat::{Group, GroupConfig, GroupId, HostId, NodeHost, NodeHostConfig, OnDisk, ReplicaId, ReplicaStart};
use longboat_examples::disk::{Change, DiskKv, Done, Question, Shown};
use longboat_faultfs::PowerFs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::time::{Duration, Instant};

/// Power losses of one and the same storage.
const LOSSES: u32 = 24;
/// Changes of its files until the power goes, at most: some saves' worth.
const CHANGES_MAX: u64 = 150;
/// Commands that are on their way at once.
const WINDOW: usize = 32;
/// Nothing here takes so long, unless it never comes.
const TIMEOUT: Duration = Duration::from_secs(20);

type Kv = Group<OnDisk<DiskKv>>;

/// Opens the host, and the group if there is power for as long as that takes.
fn open(data: &Path, power: &PowerFs) -> (NodeHost, Option<Kv>) {
    let config = NodeHostConfig {
        data_dir: data.join("host"),
        host_id: HostId(1),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 16 << 20,
        payload_bytes_max: 1 << 20,
        disk_reserve_bytes: 0,
        ..NodeHostConfig::default()
    };
    let host = NodeHost::open(config).unwrap();
    // Few entries between snapshots: the log is let go of many times, and only the storage has what was in it.
    let config = GroupConfig {
        group: GroupId(1),
        replica: ReplicaId(1),
        election_timeout_ms: 50,
        heartbeat_interval_ms: 10,
        snapshot_entries: 100,
        compaction_overhead: 5,
        ..GroupConfig::default()
    };
    let state = DiskKv::new(data.join("state")).with_env(power.env());
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let group = host.start_replica(members, config, || OnDisk(state));
    assert!(group.is_ok() || power.is_off(), "{group:?}");
    (host, group.ok())
}

/// Commands until the power goes. Those that are acknowledged are noted.
fn load(group: &Kv, power: &PowerFs, next: &mut u64, acknowledged: &mut BTreeSet<u64>) {
    let (mut open, begun) = (VecDeque::new(), Instant::now());
    while !power.is_off() || !open.is_empty() {
        assert!(begun.elapsed() < 3 * TIMEOUT, "{} commands are on their way, and the power does not go", open.len());
        if !power.is_off()
            && open.len() < WINDOW
            && let Ok(pending) = group.propose(Change::Add(Bytes::from(next.to_string())), TIMEOUT)
        {
            open.push_back((*next, pending));
            *next += 1;
        } else if let Some((n, pending)) = open.pop_front()
            && let Ok(done) = pending.wait()
        {
            assert_eq!(done, Done::Number(1), "{n} was there before");
            acknowledged.insert(n);
        }
    }
}

/// All that was acknowledged is there, and nothing is there twice. Without power nobody can tell.
fn check(group: &Kv, power: &PowerFs, acknowledged: &BTreeSet<u64>, context: &str) {
    let all = match group.read(Question::All, TIMEOUT).and_then(|pending| pending.wait()) {
        Ok(Shown::All(all)) => all,
        _ if power.is_off() => return,
        other => panic!("{context}: {other:?}"),
    };
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let found: BTreeMap<u64, String> = all.iter().map(|(k, v)| (text(k).parse().unwrap(), text(v))).collect();
    let lost: Vec<&u64> = acknowledged.iter().filter(|n| !found.contains_key(n)).collect();
    let twice: Vec<_> = found.iter().filter(|(_, value)| *value != "1").collect();
    assert!(lost.is_empty(), "{context}: of {} acknowledged, lost: {lost:?}", acknowledged.len());
    assert!(twice.is_empty(), "{context}: applied more than once: {twice:?}");
}

pub fn power_loss_neither_loses_nor_repeats_commands() {
    // The losses are made up, so the directory may well be in memory: its syncs cost nothing there.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let power = PowerFs::new();
    let (mut next, mut acknowledged) = (0, BTreeSet::new());
    for loss in 1..=LOSSES {
        // RocksDB's own threads decide which change this is.
        let changes = u64::from(loss) * 7919 % CHANGES_MAX;
        // Each third time the power may go while the storage is opened, and given again what it lacks.
        if loss % 3 == 0 {
            power.stop_after(power.changes() + changes);
        }
        let (host, group) = open(dir.path(), &power);
        if let Some(group) = group {
            check(&group, &power, &acknowledged, &format!("after {} power losses", loss - 1));
            if loss % 3 != 0 {
                power.stop_after(power.changes() + changes);
            }
            load(&group, &power, &mut next, &mut acknowledged);
        }
        host.close(TIMEOUT).unwrap();
        drop(host);
        // Each second time nothing is left of what was not synced.
        power.restore(if loss % 2 == 0 { 0 } else { loss });
    }
    let (host, group) = open(dir.path(), &power);
    check(&group.unwrap(), &power, &acknowledged, "in the end");
    host.close(TIMEOUT).unwrap();
    println!(
        "{LOSSES} power losses, {} of {next} commands acknowledged, none lost or applied twice",
        acknowledged.len()
    );
    assert!(acknowledged.len() > 1_000, "only {} commands were acknowledged", acknowledged.len());
}
