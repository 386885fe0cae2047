//! Crashes a backup and a restore at every file operation.

use super::{Node, assert_names, back_up, patient, proceed};
use longboat::driven::{backup_on, restore_on};
use longboat::*;
use longboat_io::sim::StoppingDisk;
use longboat_io::{RealDisk, SharedDisk};
use std::sync::Arc;
use tempfile::TempDir;
use testkit::*;

/// Calls `attempt` with disks that stop after 0, 1, 2... changes, until one lasts. Returns the number of crashes.
fn crash_everywhere(mut attempt: impl FnMut(&SharedDisk, &TempDir)) -> usize {
    let crashes = (0..).take_while(|changes| {
        let disk = StoppingDisk::new(Arc::new(RealDisk));
        disk.stop_after(*changes);
        attempt(&(Arc::new(disk.clone()) as SharedDisk), &temp_dir());
        disk.is_stopped()
    });
    crashes.count()
}

fn states(host: &NodeHost) -> Vec<u64> {
    let groups = host.resume_all(&group_config(0, 0), |_, _| List::default()).groups;
    groups.iter().flat_map(|group| group.read((), TIMEOUT).unwrap().wait().unwrap()).collect()
}

#[test]
fn a_backup_that_crashed_at_any_step_is_finished_by_the_same_call() {
    let (node, mut resumed) = (Node::with_groups(2), 0);
    let crashes = crash_everywhere(|disk, parent| {
        let dir = &parent.path().join("backup");
        if let Err(error) = backup_on(&node.host, disk, dir, &patient(), &mut proceed) {
            assert_names(error, parent);
        }
        let was_finished = verify_backup(dir, proceed).is_ok();
        match node.host.backup(dir, patient(), proceed) {
            Ok(report) if !was_finished => resumed += usize::from(report.groups_reused == 2),
            Err(BackupError::AlreadyFinished(_)) if was_finished => {}
            other => panic!("{other:?}"),
        }
        let found = verify_backup(dir, proceed).unwrap();
        assert!(found.corrupt.is_empty() && found.manifest.is_complete() && found.manifest.groups.len() == 2);
    });
    assert!(crashes > 12 && resumed > 0, "{crashes} crashes, {resumed} resumed");
}

#[test]
fn a_restore_that_crashed_at_any_step_is_finished_by_the_same_call_and_never_opens_in_part() {
    let (backup, mut refused) = (back_up(&Node::with_groups(2).host), 0);
    let (mut previous, mut repeats) = (None, 0);
    let crashes = crash_everywhere(|disk, dir| {
        // Small segments, because preparing them takes most of the steps and of the time.
        let (journal_segment_bytes, journal_bytes_max, payload_bytes_max) = (1 << 20, 16 << 20, 64 << 10);
        let config =
            NodeHostConfig { journal_segment_bytes, journal_bytes_max, payload_bytes_max, ..host_config(dir, 1) };
        let options = RestoreOptions::default();
        let error = restore_on(disk, &config, backup.path(), &options, &mut proceed).err();
        let error = error.inspect(|error| assert_names(error, dir));
        let error = error.map(|error| error.to_string().replace(dir.path().to_str().unwrap(), ""));
        // The dozens of writes that zero-fill a segment all fail alike, so only the first few are followed up.
        repeats = if error == previous { repeats + 1 } else { 0 };
        previous = error;
        if repeats > 2 {
            return;
        }
        match NodeHost::open(config.clone()) {
            Err(OpenError::RestoreInterrupted(_)) => refused += 1,
            Ok(host) => assert!(matches!(states(&host)[..], [] | [1, 2])),
            Err(error) => panic!("{error}"),
        }
        restore_backup(&config, &backup, options, proceed).unwrap();
        assert_eq!(states(&NodeHost::open(config).unwrap()), [1, 2]);
    });
    assert!(crashes > refused && refused > 12, "{crashes} crashes, {refused} refused");
}
