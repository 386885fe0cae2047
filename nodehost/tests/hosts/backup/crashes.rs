//! Crashes a backup at every file operation.

use super::{Node, assert_names, attempt, attempt_on, patient, proceed};
use longboat::*;
use longboat_io::sim::StoppingDisk;
use longboat_io::{RealDisk, SharedDisk};
use std::sync::Arc;
use tempfile::TempDir;
use testkit::*;

/// Calls `attempt` with disks that stop after 0, 1, 2... changes, until a run finishes without a crash. Returns the
/// number of crashes.
fn crash_everywhere(mut run: impl FnMut(&SharedDisk, &TempDir)) -> usize {
    let crashes = (0..).take_while(|changes| {
        let disk = StoppingDisk::new(Arc::new(RealDisk));
        disk.stop_after(*changes);
        run(&(Arc::new(disk.clone()) as SharedDisk), &temp_dir());
        disk.is_stopped()
    });
    crashes.count()
}

#[test]
fn a_backup_that_crashed_at_any_step_is_finished_by_the_same_call() {
    let (node, mut resumed) = (Node::with_groups(2), 0);
    let crashes = crash_everywhere(|disk, parent| {
        let dir = &parent.path().join("backup");
        if let Err(error) = attempt_on(Arc::clone(disk), &node.host, dir, &patient(), proceed) {
            assert_names(error, parent);
        }
        let was_finished = verify_backup(dir, proceed).is_ok();
        match attempt(&node.host, dir, patient(), proceed) {
            Ok(report) if !was_finished => resumed += usize::from(report.groups_reused == 2),
            Err(BackupError::AlreadyFinished(_)) if was_finished => {}
            other => panic!("{other:?}"),
        }
        let found = verify_backup(dir, proceed).unwrap();
        assert!(found.corrupt.is_empty() && found.manifest.is_complete() && found.manifest.groups.len() == 2);
    });
    assert!(crashes > 12 && resumed > 0, "{crashes} crashes, {resumed} resumed");
}
