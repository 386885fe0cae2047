//! Hosts with default settings are safe.

mod backups;
mod balance;
mod exposure;
mod logs;
mod stubs;

use longboat::*;
use std::io::{Read, Write};
use testkit::*;

#[test]
fn an_export_holds_a_write_that_another_host_has_just_acknowledged() {
    let cluster = Groups::start(1, 0);
    let dir = temp_dir();
    for value in 1..=20 {
        let leader = cluster.leader(1);
        let follower = cluster.group(nth_after(leader, 1), 1);
        cluster.put(leader, 1, value);
        let written = cluster.group(leader, 1).info().applied;
        let exported = inspect_snapshot(&export(&follower, &dir)).unwrap();
        assert!(exported.meta.pos.index >= written, "{exported:?} lacks entry {written}");
    }
}

#[test]
fn an_export_without_a_quorum_fails_unless_it_may_be_stale() {
    let mut cluster = Groups::start(1, 0);
    let dir = temp_dir();
    cluster.put(1, 1, 7);
    let survivor = cluster.group(1, 1);
    cluster.hosts.close(2);
    cluster.hosts.close(3);
    let options = SnapshotOptions::export_to(dir.path());
    let refused = survivor.request_snapshot(options.clone(), std::time::Duration::from_millis(300)).unwrap().wait();
    assert!(matches!(refused, Err(RequestError::Timeout { .. })), "{refused:?}");
    assert_eq!(count_files(&dir), 0);
    let stale = survivor.request_snapshot(options.allow_stale(true), TIMEOUT).unwrap().wait();
    assert!(matches!(stale, Ok(SnapshotOutcome::Exported { .. })), "{stale:?}");
}

#[test]
fn an_export_from_a_stopped_host_is_refused_if_the_log_has_later_writes() {
    let mut hosts = Hosts::start(1, |_| {});
    let dir = temp_dir();
    let groups = [1, 2].map(|group| start_alone(&hosts[1], group, Sum::default()));
    for group in &groups {
        put(group, 1);
        snapshot(group);
    }
    put(&groups[0], 1);
    // This entry changes no state.
    assert!(groups[1].verify(TIMEOUT).unwrap().wait().unwrap().is_equal());
    hosts.close(1);
    let config = hosts.config(1);
    let refused = export_snapshot(&config, GroupId(1), dir.path());
    assert!(matches!(refused, Err(ExportError::Stale { .. })), "{refused:?}");
    assert_eq!(count_files(&dir), 0);
    let stale = export_latest_snapshot(&config, GroupId(1), dir.path()).unwrap();
    assert!(stale.index < stale.last_index);
    export_snapshot(&config, GroupId(2), dir.path()).unwrap();
}

/// An on-disk state machine that stores nothing, and whose snapshot methods are stubs. Its batch fails at command 0.
#[derive(Default)]
struct Unfinished {
    fails_to_prepare: bool,
}

impl DiskMachine for Unfinished {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = ();
    type Reader = ();
    type View = ();

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    fn reader(&self) {}

    fn lookup((): &(), (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        outputs.extend(commands.map(|(_, command)| command));
        if outputs.contains(&0) { Err(MachineError::user("the write has failed")) } else { Ok(()) }
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Err(MachineError::user("a stub"))
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        if self.fails_to_prepare { Err(MachineError::user("a stub")) } else { Ok(()) }
    }

    fn save_part((): &mut (), _: &mut dyn Write) -> Result<SavePart, MachineError> {
        Ok(SavePart::Done)
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn no_output_of_a_failed_batch_on_disk_is_delivered() {
    let hosts = Hosts::start(1, |_| {});
    let group = start_alone(&hosts[1], 1, OnDisk(Unfinished::default()));
    assert_eq!(put(&group, 5), 5);
    let failed = group.propose(0, TIMEOUT).unwrap().wait();
    assert!(matches!(failed, Err(RequestError::MachineFailed { .. })), "{failed:?}");
}
