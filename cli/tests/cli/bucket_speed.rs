//! Backups and restores keep many requests to a bucket in flight. The ignored tests measure their speed:
//! `cargo test --release -p longboat-cli --test cli bucket_speed -- --ignored --nocapture --test-threads 1`.

use longboat::*;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use testkit::s3::{Fault, Link, RESULT_MARK, with_s3};
use testkit::*;

pub(crate) const URL: &str = "s3://backups/p";
const DISTANT: Link = Link { round_trip: Duration::from_millis(30), bytes_per_s: 45_000_000 };
/// More than a block of a snapshot, so that repeats do not compress.
const NOISE_BYTES: u64 = 1 << 20;

/// Saves as many random bytes as its last command says.
#[derive(Default)]
pub(crate) struct Bulk(u64);

impl StateMachine for Bulk {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, bytes: u64) -> Result<u64, MachineError> {
        Ok(std::mem::replace(&mut self.0, bytes))
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        let mut hasher = DefaultHasher::new();
        let noise = Vec::from_iter((0..self.0.min(NOISE_BYTES).div_ceil(8)).flat_map(|word| {
            word.hash(&mut hasher);
            hasher.finish().to_le_bytes()
        }));
        out.write_all(b"b")?;
        for start in (0..self.0).step_by(NOISE_BYTES as usize) {
            out.write_all(&noise[..NOISE_BYTES.min(self.0 - start) as usize])?;
        }
        Ok(())
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0 = io::copy(input, &mut io::sink())? - 1;
        Ok(())
    }
}

fn empty_hosts() -> Hosts {
    Hosts::with_default_timing(3, |setup| {
        setup.options.cluster.strict = true;
        setup.factories.push(Factory::new("bulk", |_, _| Ok(Bulk::default())));
    })
}

/// Three hosts, with a group of three replicas for each size. The IDs count from 1.
pub(crate) fn cluster(sizes: &[u64]) -> Hosts {
    let hosts = empty_hosts();
    hosts.found();
    let groups = Vec::from_iter((1..).map(GroupId).zip(sizes));
    std::thread::scope(|scope| {
        for share in groups.chunks(groups.len().div_ceil(16)) {
            let hosts = &hosts;
            scope.spawn(move || {
                for (group, bytes) in share {
                    hosts.create(*group, "bulk", &[1, 2, 3]).unwrap();
                    hosts.put::<Bulk>(1, *group, **bytes);
                }
            });
        }
    });
    hosts
}

pub(crate) fn back_up(hosts: &Hosts, url: &str) -> Result<BackupReport, BackupError> {
    hosts[1].cluster().backup(url, BackupOptions::default(), |_| ControlFlow::Continue(())).wait()
}

fn restore(new: &Hosts) {
    let report = new[1].cluster().init_from_backup_with(URL, OnlineRestoreOptions::default(), |_| {}).wait();
    assert!(report.unwrap().restore.is_complete());
}

#[test]
fn a_backup_uploads_many_small_exports_or_parts_at_once() {
    with_s3(|s3| {
        s3.inject(
            |request| {
                if request.starts_with("PUT") && request.contains(".bin") { Fault::Gather(16) } else { Fault::None }
            },
        );
        assert!(back_up(&cluster(&[1000; 20]), URL).unwrap().manifest.is_complete());
        s3.inject(|request| if request.contains(".bin?partNumber=") { Fault::Gather(8) } else { Fault::None });
        assert!(back_up(&cluster(&[65 << 20]), "s3://backups/q").unwrap().manifest.is_complete());
    });
}

#[test]
fn a_repeated_backup_deletes_many_outdated_exports_at_once() {
    const GROUPS: usize = 8;
    with_s3(|s3| {
        let hosts = cluster(&[1000; GROUPS]);
        let cancel = |at: BackupProgress| match at.phase == BackupPhase::Export && at.groups_done == GROUPS {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        };
        let cancelled = hosts[1].cluster().backup(URL, BackupOptions::default(), cancel).wait();
        assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
        for group in 1..=GROUPS as u64 {
            hosts.put::<Bulk>(1, GroupId(group), 2000);
        }
        let is_held = |request: &str| request.starts_with("DELETE") && request.contains("snapshot.meta");
        s3.inject(move |request| if is_held(request) { Fault::Gather(GROUPS) } else { Fault::None });
        assert!(back_up(&hosts, URL).unwrap().manifest.is_complete());
        assert_eq!(s3.keys("p/groups").len(), 2 * GROUPS);
    });
}

#[test]
fn an_export_is_read_back_only_if_the_store_would_take_a_damaged_upload() {
    with_s3(|s3| {
        // Some of these exports end within a few bytes of a chunk's end, so their last chunk overlaps their first
        // chunk.
        let sizes = Vec::from_iter([0, 9 << 20].into_iter().chain((0..24).map(|step| (256 << 10) - 20 * step)));
        let hosts = cluster(&sizes);
        for (prefix, unchecked, expected) in [("a", "nothing", 0), ("b", "partNumber=", 1), ("c", "PUT", sizes.len())] {
            let downloads = Arc::new(Mutex::new(std::collections::BTreeSet::new()));
            let seen = Arc::clone(&downloads);
            s3.inject(move |request| {
                seen.lock()
                    .unwrap()
                    .extend((request.starts_with("GET") && request.contains(".bin")).then(|| request.to_owned()));
                if request.contains(unchecked) { Fault::Ignore("x-amz-") } else { Fault::VerifyChecksum }
            });
            let url = format!("s3://backups/{prefix}");
            assert!(back_up(&hosts, &url).unwrap().manifest.is_complete());
            assert_eq!(downloads.lock().unwrap().len(), expected, "{prefix}");
            assert!(verify_backup(&url, |_| ControlFlow::Continue(())).unwrap().corrupt.is_empty());
        }
        s3.inject(|request| match request.starts_with("PUT") {
            true if request.contains("snapshot-1-") && request.contains(".bin") => Fault::Corrupt,
            true => Fault::Ignore("x-amz-"),
            false => Fault::None,
        });
        let Err(BackupError::NotOneMoment(MomentObstacle::NotExported(skipped))) = back_up(&hosts, URL) else {
            panic!("the damaged upload has not failed the backup");
        };
        assert_eq!(
            Vec::from_iter(skipped.iter().map(|it| (it.group, it.cause))),
            [(GroupId(1), SkipCause::ExportFailed)]
        );
    });
}

#[test]
fn an_export_that_is_damaged_in_its_spool_is_never_uploaded() {
    with_s3(|s3| {
        let hosts = cluster(&[1 << 20]);
        let spools = Vec::from_iter((1..=3).map(|id| hosts.dir(id).join("exports/0")));
        // A host asks whether the bucket has the export once the export is in the spool.
        s3.inject(move |request| {
            let exports = spools.iter().flat_map(std::fs::read_dir).flatten().flatten();
            for export in exports.filter(|_| request.contains("snapshot.meta")) {
                let file = std::fs::File::options().write(true).open(export.path().join("snapshot.bin"));
                _ = file.and_then(|file| std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 600 << 10));
            }
            Fault::None
        });
        assert_has(&back_up(&hosts, URL).unwrap_err().to_string(), "checksum mismatch");
        assert_eq!(s3.keys("p/groups"), [""; 0]);
    });
}

#[test]
fn each_step_of_a_verification_and_of_a_restore_downloads_many_exports_at_once() {
    const GROUPS: usize = 20;
    with_s3(|s3| {
        assert!(back_up(&cluster(&[1000; GROUPS]), URL).unwrap().manifest.is_complete());
        s3.inject(|request| if request.contains(".bin") { Fault::Gather(GROUPS) } else { Fault::None });
        assert!(verify_backup(URL, |_| ControlFlow::Continue(())).unwrap().corrupt.is_empty());
        // The plan of a new cluster, in the phase `Check`, reads the header of each export.
        for slow in [OnlineRestorePhase::Verify, OnlineRestorePhase::Check, OnlineRestorePhase::Restore] {
            let phase = Arc::new(Mutex::new(None));
            let seen = Arc::clone(&phase);
            let is_held = move |request: &str| request.contains(".bin") && *seen.lock().unwrap() == Some(slow);
            s3.inject(move |request| if is_held(request) { Fault::Gather(GROUPS) } else { Fault::None });
            let new = empty_hosts();
            let progress = move |at: OnlineRestoreProgress| *phase.lock().unwrap() = Some(at.phase);
            let report = new[1].cluster().init_from_backup_with(URL, OnlineRestoreOptions::default(), progress).wait();
            assert!(report.unwrap().restore.is_complete());
            assert_eq!(new.read::<Bulk>(1, GroupId(GROUPS as u64)), 1000);
        }
    });
}

/// A new SeaweedFS answers its first conditional write only after several seconds.
fn warm_up() {
    assert!(back_up(&cluster(&[0]), "s3://backups/warm-up").unwrap().manifest.is_complete());
}

fn measure(what: &str, work: impl FnOnce()) {
    let start = Instant::now();
    work();
    println!("\n{RESULT_MARK} {what}: {:.1} s", start.elapsed().as_secs_f64());
}

#[test]
#[ignore = "a benchmark; LONGBOAT_BENCH_GROUPS overrides the number of groups"]
fn many_small_groups() {
    with_s3(|s3| {
        let groups = std::env::var("LONGBOAT_BENCH_GROUPS").map_or(1000, |count| count.parse().unwrap());
        let hosts = cluster(&vec![1000; groups]);
        warm_up();
        s3.slow_down(DISTANT);
        let backup = || assert!(back_up(&hosts, URL).unwrap().manifest.is_complete());
        measure(&format!("backup of {groups} groups"), backup);
        drop(hosts);
        let new = empty_hosts();
        measure(&format!("restore of {groups} groups"), || restore(&new));
    });
}

#[test]
#[ignore = "a benchmark"]
fn one_large_group() {
    with_s3(|s3| {
        let hosts = cluster(&[1 << 30]);
        warm_up();
        s3.slow_down(DISTANT);
        measure("backup of 1 GiB", || assert!(back_up(&hosts, URL).unwrap().manifest.is_complete()));
        s3.inject(|_| Fault::VerifyChecksum);
        let backup = || assert!(back_up(&hosts, "s3://backups/q").unwrap().manifest.is_complete());
        measure("backup of 1 GiB to a store that verifies checksums", backup);
    });
}
