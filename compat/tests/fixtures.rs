//! Opens the stores and exports in `fixtures/`, each written by the commit or feature level that it is named after.

#[expect(dead_code, reason = "only the generator registers sessions")]
#[path = "../src/bin/write_fixture/layout.rs"]
mod layout;
#[path = "../src/bin/write_fixture/machines.rs"]
mod machines;

use layout::*;
use longboat::{
    ClientSession, Concurrent, Factory, GroupId, HostEvent, HostId, Listeners, NodeHost, NodeHostBuilder,
    NodeHostConfig, OnDisk, ReplicaId, ReplicaKind, ReplicaStart, SessionId, SnapshotOptions, StartError,
    SystemEventListener, export_snapshot, inspect_snapshot,
};
use machines::{Exclusive, Stored, Viewed};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");

fn unpack(archive: &Path) -> Result<TempDir> {
    println!("fixture {}", archive.display());
    let dir = tempfile::tempdir()?;
    let status = Command::new("tar").arg("-xzf").arg(archive).current_dir(&dir).status()?;
    assert!(status.success(), "cannot unpack the fixture: {status}");
    Ok(dir)
}

fn for_each_fixture(check: impl Fn(&Path) -> Result) -> Result {
    fs::read_dir(FIXTURES)?.try_for_each(|entry| check(unpack(&entry?.path())?.path()))
}

/// Checks the state of one of [`MACHINES`], and that its sessions answer retries without applying them again.
fn assert_machine(root: &Path, group: &dyn AnyGroup, count: u64) -> Result {
    let id = group.id().0;
    group.assert_commands(count);
    for n in [IN_SNAPSHOT.start, IN_ROWS.start, IN_JOURNAL.start] {
        if n < count && !ON_DISK.contains(&id) {
            let session = fs::read_to_string(root.join(format!("session-{id}-{n}")))?.parse()?;
            group.write(n, ClientSession::new(SessionId(session)))?;
        }
    }
    group.assert_commands(count);
    Ok(())
}

/// Reads the bytes directly, by `docs/log-format.md` and `docs/snapshot-format.md`.
#[test]
fn the_release_fixture_contains_every_kind_of_stored_data() -> Result {
    let dir = unpack(&Path::new(FIXTURES).join("de78fd6.tar.gz"))?;
    let (root, host) = (dir.path(), dir.path().join("host-1"));
    let contains = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    let db = rocksdb::DB::open_cf_for_read_only(&Default::default(), host.join("kv"), ["state", "log"], false)?;
    let values = |family, prefix: &[u8]| -> Vec<Box<[u8]>> {
        let rows = db.iterator_cf(db.cf_handle(family).expect("opened"), rocksdb::IteratorMode::Start);
        rows.flatten().filter(|(key, _)| key.starts_with(prefix)).map(|(_, value)| value).collect()
    };

    let mut combinations = BTreeSet::new();
    for id in MACHINES {
        let snapshot = fs::read_dir(host.join(format!("snapshots/{id}/1")))?.next().expect("a snapshot")?.path();
        let [own, export] = [snapshot, root.join(format!("export-{id}"))].map(|dir| fs::read(dir.join("snapshot.bin")));
        let (own, export) = (own?, export?);
        let (kind, compression) = (own[64], own[65]);
        assert_eq!(export[64..67], [kind, compression, 0], "group {id} has a full export");
        assert_eq!(own[56..64] != [0; 8], !ON_DISK.contains(&id), "session table of group {id}");
        combinations.insert((kind, compression));

        let rows = values("log", &id.to_be_bytes());
        assert!(!rows.is_empty() && rows.iter().all(|row| row[0] == 1), "group {id} has rows of entries");
        let (rows, zstd_magic) = (rows.concat(), [0x28, 0xb5, 0x2f, 0xfd]);
        for n in 0..IN_JOURNAL.end {
            let plain = compression == 0 && IN_ROWS.contains(&n);
            assert_eq!(contains(&rows, command(id, n).as_bytes()), plain, "command {n} in the rows of group {id}");
        }
        assert_eq!(contains(&rows, &zstd_magic), compression == 2, "Zstandard entries of group {id}");
    }
    assert_eq!(combinations.len(), 9, "three kinds of state machine by three compressions");

    assert!(!values("state", &[2]).is_empty(), "an archived segment");
    assert!(values("log", &ARCHIVED.to_be_bytes()).iter().any(|row| row[0] == 2), "a reference to that segment");
    let flags = REMOVED.map(|id| values("state", &[&[1], &id.to_be_bytes()[..]].concat()).first().map(|row| row[1]));
    assert_eq!(flags, [Some(1), None], "one removal is in RocksDB, the other only in the journal");

    assert!(fs::read(host.join("store"))?.starts_with(b"LONGBOAT\x03\0\0\0"));
    assert!(fs::read(host.join("peers"))?.starts_with(b"LBPEERS3"));
    assert_eq!(fs::read(host.join("openings"))?.len(), 16 + 2 * 16, "two incarnations");
    let imported = fs::read_dir(root.join(format!("host-4/snapshots/{}/4", ON_DISK.start())))?;
    assert!(imported.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("former-storage-")));
    Ok(())
}

#[test]
fn a_store_keeps_its_finalization() -> Result {
    let dir = unpack(&Path::new(FIXTURES).join("level-1.tar.gz"))?;
    let root = dir.path();
    let open = |id| NodeHost::open(host_config(root, id));
    let (finalized, imported) = (open(1)?, open(4)?);
    assert!(finalized.info().upgrade_finalized && !imported.info().upgrade_finalized);
    Ok(())
}

#[test]
fn a_store_of_the_release_takes_no_cursor_until_it_is_finalized() -> Result {
    let dir = unpack(&Path::new(FIXTURES).join("de78fd6.tar.gz"))?;
    let (root, id) = (dir.path(), *MACHINES.start());
    let host = NodeHost::open(host_config(root, 4))?;
    let _group = start(root, &host, id, ReplicaStart::Restart)?;
    let cursor = host.cursor(GroupId(id), "feed")?;
    let create = || cursor.create(longboat::CursorOptions::default(), TIMEOUT).wait();
    assert_eq!(create(), Err(longboat::StreamError::NotFinalized));
    assert!(host.cursors(GroupId(id), TIMEOUT).wait()?.is_empty() && !host.info().upgrade_finalized);
    host.finalize_upgrade()?;
    assert_eq!(create()?.lag_changes, 0);
    Ok(())
}

#[test]
fn a_store_keeps_its_state_and_sessions_and_takes_more_writes() -> Result {
    for_each_fixture(|root| {
        // Opens the store as it was written, then with new entries behind the old ones, then with new snapshots.
        for round in 0..3 {
            let mut config = host_config(root, 1);
            if round > 0 {
                config.journal_bytes_max = 2 << 20; // Checkpoints the old segments.
            }
            let host = NodeHost::open(config)?;
            for id in MACHINES.chain([ARCHIVED, COMPACTED]) {
                let group = start(root, &host, id, ReplicaStart::Restart)?;
                let count = round + if MACHINES.contains(&id) { IN_JOURNAL.end } else { LARGE_COMMANDS };
                match MACHINES.contains(&id) {
                    true => assert_machine(root, &*group, count)?,
                    false => group.assert_commands(count),
                }
                group.write(count, ClientSession::noop())?;
                if round == 1 {
                    group.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
                }
            }
            if round == 0 {
                let log = host.info().log;
                assert!(log.archived_segments > 0 && log.segments > 1, "archived and sealed segments: {log:?}");
            }
            for id in REMOVED {
                let error = start(root, &host, id, ReplicaStart::Bootstrap(sole_voter(1))).err();
                assert!(matches!(error, Some(StartError::Removed { .. })), "group {id}: {error:?}");
            }
            host.close(TIMEOUT)?;
        }
        Ok(())
    })
}

#[test]
fn groups_start_from_exports_and_from_earlier_imports() -> Result {
    for_each_fixture(|root| {
        import_exports(root, 5)?;
        for host_id in [4, 5] {
            let host = NodeHost::open(host_config(root, host_id))?;
            for id in MACHINES {
                // An import invalidates the storage of an on-disk state machine, even if it is ahead.
                fs::write(root.join(format!("state-{host_id}-{id}")), "1000\nstale\n")?;
                assert_machine(root, &*start(root, &host, id, ReplicaStart::Restart)?, IN_ROWS.end)?;
            }
            host.close(TIMEOUT)?;
        }
        Ok(())
    })
}

#[test]
fn a_snapshot_is_exported_from_a_closed_store() -> Result {
    for_each_fixture(|root| {
        let info = inspect_snapshot(&export_snapshot(&host_config(root, 1), GroupId(1), root)?)?;
        assert_eq!((info.group, info.sessions, info.files.len()), (GroupId(1), 1, 1));
        Ok(())
    })
}

#[test]
fn a_host_remembers_members_peer_stores_and_fenced_replicas() -> Result {
    for_each_fixture(|root| {
        let open = |id| NodeHost::open(host_config(root, id));
        let (host, witness, wiped) = (open(1)?, open(2)?, open(3)?);
        for peer in [&witness, &wiped] {
            assert_eq!(host.peer_store(peer.info().host), Some(peer.info().store));
        }
        let group = start(root, &host, REPLICATED, ReplicaStart::Restart)?;
        start(root, &wiped, REPLICATED, bootstrap_replicated())?;
        connect(&host, &wiped);
        wait_for("messages from the fenced replica", || host.info().dropped_fenced >= 4);
        assert!(group.leader().is_none(), "a fenced replica took part in an election");

        witness.start_witness(ReplicaStart::Restart, group_config(REPLICATED, 2))?;
        connect(&host, &witness);
        group.assert_commands(2);
        let mut members: Vec<_> = group.members().iter().map(|member| (member.host, member.kind)).collect();
        members.sort_by_key(|member| member.0);
        use ReplicaKind::{NonVoting, Voter, Witness};
        assert_eq!(members, [(HostId(1), Voter), (HostId(2), Witness), (HostId(3), Voter), (HostId(5), NonVoting)]);
        Ok([host, witness, wiped].iter().try_for_each(|host| host.close(TIMEOUT))?)
    })
}

/// Opens a host whose factories adopt the groups of [`MACHINES`] and [`REPLICATED`].
fn open_with_factories(root: &Path, host: u64) -> Result<NodeHost> {
    let prefix = root.join(format!("state-{host}")).display().to_string();
    let file = move |group: GroupId| PathBuf::from(format!("{prefix}-{group}"));
    let (attachment, storage) = (file.clone(), file.clone());
    let factories = [
        Factory::new("exclusive", move |group, _| Ok(Exclusive::new(attachment(group))))
            .adopts(|group| matches!(group.0, 1..=3 | REPLICATED)),
        Factory::new("viewed", |_, _| Ok(Concurrent(Viewed::default()))).adopts(|group| matches!(group.0, 4..=6)),
        Factory::new("stored", move |group, _| Ok(OnDisk(Stored::new(storage(group)))))
            .adopts(|group| ON_DISK.contains(&group.0))
            .on_delete(move |group, _| Ok(fs::remove_file(file(group))?)),
    ];
    let configured = factories.map(|factory| factory.config(move |group| group_config(group.0, host)));
    Ok(configured.into_iter().fold(NodeHost::builder(host_config(root, host)), NodeHostBuilder::factory).open()?)
}

#[test]
fn stored_and_imported_groups_move_once_a_factory_adopts_them() -> Result {
    for (from, count) in [(1, IN_JOURNAL.end), (4, IN_ROWS.end)] {
        let dir = unpack(&Path::new(FIXTURES).join("de78fd6.tar.gz"))?;
        let root = dir.path();
        let (old, new) = (open_with_factories(root, from)?, open_with_factories(root, 6)?);
        connect(&old, &new);
        let start = |id| (id, new.move_replica(GroupId(id), ReplicaId(from), HostId(6), None, TIMEOUT));
        for (id, moved) in MACHINES.map(start).collect::<Vec<_>>() {
            assert!(!moved.wait()?.data_left && !old.has_replica(GroupId(id)), "group {id}");
            match id {
                1..=3 => assert_machine(root, &new.group::<Exclusive>(GroupId(id))?, count)?,
                4..=6 => assert_machine(root, &new.group::<Concurrent<Viewed>>(GroupId(id))?, count)?,
                _ => assert_machine(root, &new.group::<OnDisk<Stored>>(GroupId(id))?, count)?,
            }
        }
        assert!(ON_DISK.into_iter().all(|id| !root.join(format!("state-{from}-{id}")).exists()));
    }
    Ok(())
}

#[test]
fn a_replica_that_the_release_fenced_is_repaired() -> Result {
    let dir = unpack(&Path::new(FIXTURES).join("de78fd6.tar.gz"))?;
    let open = |id| open_with_factories(dir.path(), id);
    let (host, witness, wiped) = (open(1)?, open(2)?, open(3)?);
    [(&host, &witness), (&host, &wiped), (&witness, &wiped)].into_iter().for_each(|(a, b)| connect(a, b));
    let repaired = wiped.repair_replica(GroupId(REPLICATED), HostId(3), TIMEOUT).wait()?;
    assert!(repaired.membership.is_voter(repaired.replica) && repaired.membership.removed.contains(&ReplicaId(3)));
    wiped.group::<Exclusive>(GroupId(REPLICATED))?.assert_commands(2);
    Ok(())
}

#[test]
fn a_store_restored_from_a_backup_is_detected() -> Result {
    struct RolledBack(AtomicBool);
    impl SystemEventListener for RolledBack {
        fn event(&self, event: &HostEvent) {
            self.0.fetch_or(matches!(event, HostEvent::RolledBack { .. }), Ordering::Relaxed);
        }
    }
    for_each_fixture(|root| {
        let host = NodeHost::open(host_config(root, 1))?;
        let seen = Arc::new(RolledBack(AtomicBool::new(false)));
        let config = NodeHostConfig { data_dir: root.join("host-2-backup"), ..host_config(root, 2) };
        let restored = NodeHost::open_with(config, Listeners { system: Some(seen.clone()), raft: None })?;
        start(root, &host, REPLICATED, ReplicaStart::Restart)?;
        restored.start_witness(ReplicaStart::Restart, group_config(REPLICATED, 2))?;
        connect(&host, &restored);
        wait_for("the rollback to be detected", || seen.0.load(Ordering::Relaxed));
        Ok(())
    })
}
