//! The speed of backups and restores with a distant bucket. The ignored tests measure it:
//! `cargo test --release -p longboat-cli --test cli bucket_speed -- --ignored --nocapture --test-threads 1`.

use longboat::*;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};
use testkit::s3::{Link, RESULT_MARK, with_s3};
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
        s3.slow_down(DISTANT);
        measure("backup of 1 GiB", || assert!(back_up(&hosts, URL).unwrap().manifest.is_complete()));
    });
}
