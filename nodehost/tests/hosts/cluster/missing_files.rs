//! Health reports the files that are deleted under a running host.

use super::second_faults::{GROUP, finding, plain, start};
use longboat::view::FindingKind;
use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn health_fails_while_the_files_of_a_running_host_are_gone() {
    let (aside, hosts) = (temp_dir(), start(3, plain));
    let (file, moved) = (hosts.dir(2).join("store"), aside.path().join("store"));
    std::fs::rename(&file, &moved).unwrap();
    let health = until("the finding", || {
        let health = hosts[1].cluster().health(TIMEOUT).wait().unwrap();
        Some(health).filter(|health| health.findings.iter().any(|found| found.kind == FindingKind::FilesMissing))
    });
    assert_eq!((health.healthy, &health.findings[0].hosts[..]), (false, &[HostId(2)][..]));
    std::fs::write(&file, "").unwrap();
    finding(&hosts[1], FindingKind::FilesMissing, "store is gone, truncated");
    std::fs::rename(&moved, &file).unwrap();
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
}

#[test]
fn a_host_without_its_placement_file_is_reported_and_not_safe_to_stop() {
    let (aside, mut hosts) = (temp_dir(), Hosts::start(3, plain));
    assert_eq!(missing_files(&hosts[1]), [""; 0]);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    let (file, moved) = (hosts.dir(2).join("placement"), aside.path().join("placement"));
    // In the first iteration the running host has written the file. In the second it has only read the file.
    for _ in 0..2 {
        hosts.read::<List>(2, GROUP);
        std::fs::rename(&file, &moved).unwrap();
        finding(&hosts[1], FindingKind::FilesMissing, &file.display().to_string());
        let report = until("the risk", || hosts[2].drain(TIMEOUT).ok().filter(|report| report.restart_at_risk));
        assert!(!report.is_safe());
        std::fs::rename(&moved, &file).unwrap();
        wait_for("a safe drain", || hosts[2].drain(TIMEOUT).unwrap().is_safe());
        hosts.restart(2);
    }
}

#[test]
fn a_check_of_files_that_hangs_is_reported() {
    let (dir, disk) = (temp_dir(), SlowDisk::default());
    let factory = Factory::new("list", |_, _| Ok(List::default()));
    let builder = NodeHost::builder(host_config(&dir, 1)).file_system(std::sync::Arc::new(disk.clone()));
    let host = builder.factory(factory).waive_catalog().open().unwrap();
    let create = |group| host.cluster().create_group(NewGroup::new(group, "list", [HostId(1)]), TIMEOUT);
    create(GROUP).wait().unwrap();
    disk.hang();
    // The check waits for this write of the placement file.
    let creation = create(GroupId(10));
    wait_for("the finding", || {
        let findings = host.cluster().health(Duration::from_millis(500)).wait().unwrap().findings;
        findings.iter().any(|found| found.kind == FindingKind::HostSlow && found.cause.contains("has not finished"))
    });
    disk.recover();
    drop(creation.wait());
}

/// The cause of each finding of missing files.
fn missing_files(host: &NodeHost) -> Vec<String> {
    let findings = host.cluster().health(TIMEOUT).wait().unwrap().findings.into_iter();
    findings.filter(|found| found.kind == FindingKind::FilesMissing).map(|found| found.cause).collect()
}

#[test]
fn health_names_a_single_file_that_is_gone_from_the_snapshots_or_the_log_store() {
    let (aside, hosts) = (temp_dir(), Hosts::start(1, plain));
    hosts.create(GROUP, "list", &[1]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    let (dir, index) = (hosts.dir(1), snapshot(&hosts[1].replica(GROUP).unwrap()));
    let in_kv = |part: &str| {
        let mut files = std::fs::read_dir(dir.join("kv")).unwrap().map(|entry| entry.unwrap().path());
        files.find(|file| file.file_name().unwrap().to_string_lossy().contains(part)).unwrap()
    };
    wait_for("a spare segment", || std::fs::read_dir(dir.join("journal")).unwrap().count() > 1);
    let snapshot = dir.join(format!("snapshots/{GROUP}/1/snapshot-{index}/snapshot.bin"));
    for file in [snapshot, dir.join("journal/00000001.seg"), in_kv("CURRENT"), in_kv("MANIFEST"), in_kv(".sst")] {
        let moved = aside.path().join("file");
        std::fs::rename(&file, &moved).unwrap();
        assert_has(&until("the finding", || missing_files(&hosts[1]).pop()), &file.display().to_string());
        if file.starts_with(dir.join("kv")) {
            std::fs::write(&file, "").unwrap();
            assert_has(&until("the finding", || missing_files(&hosts[1]).pop()), &file.display().to_string());
        }
        std::fs::rename(&moved, &file).unwrap();
        assert_eq!(missing_files(&hosts[1]), [""; 0]);
    }
}

#[test]
fn the_files_that_a_host_deletes_itself_are_not_missing() {
    let hosts = Hosts::start(1, plain);
    hosts.create(GROUP, "list", &[1]).unwrap();
    std::thread::scope(|scope| {
        let saver = scope.spawn(|| {
            for value in 0..20 {
                hosts.put::<List>(1, GROUP, value);
                snapshot(&hosts[1].replica(GROUP).unwrap());
            }
            hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().unwrap();
        });
        while !saver.is_finished() {
            assert_eq!(missing_files(&hosts[1]), [""; 0]);
        }
    });
}

#[test]
fn a_truncated_snapshot_is_reported_until_the_next_one() {
    let hosts = Hosts::start(1, plain);
    hosts.create(GROUP, "list", &[1]).unwrap();
    hosts.put::<List>(1, GROUP, 1);
    let index = snapshot(&hosts[1].replica(GROUP).unwrap());
    let file = hosts.dir(1).join(format!("snapshots/{GROUP}/1/snapshot-{index}/snapshot.bin"));
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    finding(&hosts[1], FindingKind::StoreCorrupt, &format!("group {GROUP} could not restart"));
    hosts.put::<List>(1, GROUP, 2);
    snapshot(&hosts[1].replica(GROUP).unwrap());
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
}

#[test]
fn a_copy_does_not_pass_for_the_directory_that_a_host_has_open() {
    let hosts = Hosts::start(1, plain);
    hosts.create(GROUP, "list", &[1]).unwrap();
    let (dir, moved) = (hosts.dir(1).join("kv"), hosts.dir(1).join("moved"));
    std::fs::rename(&dir, &moved).unwrap();
    assert!(std::process::Command::new("cp").arg("-R").args([&moved, &dir]).status().unwrap().success());
    finding(&hosts[1], FindingKind::FilesMissing, "kv is gone");
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&moved, &dir).unwrap();
    assert_eq!(missing_files(&hosts[1]), [""; 0]);
}

#[test]
fn a_recovery_does_not_count_a_group_as_healthy_whose_voters_have_all_lost_their_state() {
    let mut hosts = Hosts::start(3, plain);
    hosts.connected();
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2]).unwrap();
    for id in 1..=2 {
        hosts.put::<List>(id, GROUP, id);
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        hosts[id].replica(GROUP).unwrap().request_snapshot(options, TIMEOUT).unwrap().wait().unwrap();
    }
    (1..=3).for_each(|id| hosts.close(id));
    for id in 1..=2 {
        std::fs::remove_dir_all(hosts.dir(id).join("snapshots")).unwrap();
        hosts.open(id);
        let diagnoses = || hosts[id].replica(GROUP).unwrap().status().unwrap().wait().unwrap().diagnoses;
        wait_for("the loss to show", || diagnoses().iter().any(|found| found.problem == Problem::StateLost));
    }
    let report = until("the recovery", || {
        hosts[1].cluster().recover(RecoverOptions::new([HostId(3)]).timeout(TIMEOUT)).wait().ok()
    });
    let outcomes = Vec::from_iter(report.groups.iter().map(|one| (one.group, one.outcome)));
    assert_eq!((report.healthy, outcomes), (0, vec![(GROUP, RecoveryOutcome::NotRecovered)]));
}
