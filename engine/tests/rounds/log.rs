//! The log API: compaction on request, and paginated reads.

use crate::guards::SoleLeader;
use longboat_engine::{EntryLimits, LogHold, LogRequest, SnapshotOptions, SnapshotOutcome};
use longboat_raft::{EntryKind, Index};
use longboat_rsm::{RequestError, SnapshotRefusal};

/// Asserts that at most `kept` snapshots exist, and that the log has every entry after the oldest.
pub fn log_goes_on_from_a_snapshot(led: &SoleLeader, kept: u32, context: &str) {
    let (files, start) = (led.files(), led.start());
    assert!(!files.is_empty() && files.len() <= kept as usize, "{context}: {files:?}");
    assert!(start <= files[0], "{context}: {files:?}, the log begins after {start}");
}

#[test]
fn without_automatic_compaction_the_log_is_compacted_on_request() {
    let mut led = SoleLeader::new(|config| (config.auto_compaction, config.compaction_overhead) = (false, 4));
    led.put(0..20);
    assert_eq!(led.log(LogRequest::Info).unwrap().held_by, LogHold::NoSnapshot);
    let index = led.saved();
    let info = led.log(LogRequest::Info).unwrap();
    assert_eq!((info.first, info.snapshot, info.held_by), (Index(1), index, LogHold::NotAutomatic));
    let asked = index.next();
    let refused = led.log(|reply| LogRequest::Compact(Some(asked), reply));
    assert_eq!(refused, Err(RequestError::SnapshotRefused(SnapshotRefusal::CompactionIndex { asked, index })));
    let done = led.log(|reply| LogRequest::Compact(None, reply)).unwrap();
    assert_eq!((done.through, done.held_by), (Index(index.0 - 4), LogHold::Overhead));
    let done = led.log(|reply| LogRequest::Compact(Some(index), reply)).unwrap();
    assert_eq!((done.through, done.held_by), (index, LogHold::Snapshot));
    // The compaction survives a restart.
    let led = led.restart(|config| config.auto_compaction = false);
    assert_eq!((led.start(), led.files()), (index, vec![index]));
}

#[test]
fn entries_are_read_in_parts_within_their_limits() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..50);
    let last = led.applied();
    let (mut next, mut commands, mut parts) = (Index(1), Vec::new(), 0);
    while next <= last {
        let limits = EntryLimits { entries: 7, bytes: 40 };
        let part = led.log(|reply| LogRequest::Query(next..Index(1000), limits, reply)).unwrap();
        assert_eq!(part.entries.first().map(|e| e.index), Some(next));
        let bytes: usize = part.entries.iter().map(|e| e.payload.len()).sum();
        assert!(part.entries.len() <= 7 && bytes <= 40, "{part:?}");
        commands.extend(part.entries.iter().filter(|e| e.kind == EntryKind::Command).map(|e| e.payload.clone()));
        (next, parts) = (part.next, parts + 1);
    }
    assert!(parts >= 10, "a page must hold at most five eight-byte commands");
    let expected: Vec<_> = (0..50u64).map(|value| value.to_le_bytes().to_vec()).collect();
    assert_eq!(commands, expected);
    let beyond = last.next().next();
    let refused = led.log(|reply| LogRequest::Query(beyond..Index(1000), EntryLimits::default(), reply));
    assert_eq!(refused, Err(RequestError::LogRange { first: Index(1), last }));
}

/// An export may be repeated at the same index, because the first response was lost or because a periodic export finds
/// an idle group unchanged.
#[test]
fn repeated_export_succeeds_if_the_existing_one_is_intact() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    let target = tempfile::tempdir().unwrap();
    let left = target.path().join("snapshot-1-2-1-9.tmp");
    let of_another = target.path().join("snapshot-1-2-3-9.tmp");
    [&left, &of_another].into_iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
    let mut export = || led.snapshot(SnapshotOptions::export_to(target.path()));
    let Ok(SnapshotOutcome::Exported { dir, index }) = export() else { panic!("the export failed") };
    assert!(!left.exists() && of_another.exists(), "only this replica's temporary directory must be deleted");
    assert_eq!(export(), Ok(SnapshotOutcome::Exported { dir: dir.clone(), index }));
    let file = dir.join("snapshot.bin");
    crate::single_host::damage_file(&file);
    let bytes = std::fs::read(&file).unwrap();
    assert!(matches!(export(), Err(RequestError::Snapshot(text)) if text.contains("there already")));
    assert!(std::fs::read(&file).unwrap() == bytes, "an existing export was overwritten");
}
