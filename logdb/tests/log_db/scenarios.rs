//! Scenarios and fault injection loops shared by the tests.

use crate::driver::{Driver, Stopped};
use crate::support::*;
use crate::workload::{Step, seeded_steps};
use longboat_io::sim::{SimDisk, SimOp};
use longboat_logdb::{LogDb, Update};
use std::io;
use std::path::Path;

/// What happens to the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    /// The process is killed, and the page cache survives.
    Kill,
    /// The power fails, and only part of the unsynced data survives.
    PowerLoss,
    /// The process is killed, and the power fails only after the next process has run for a while.
    KillAndPowerLossLater,
}

impl Crash {
    fn strike(self, disk: &SimDisk) {
        match self {
            Self::Kill | Self::KillAndPowerLossLater => disk.kill(),
            Self::PowerLoss => disk.power_loss(),
        }
    }
}

/// The workload of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Course {
    /// This many random steps. Checkpoints copy all live entries into rows.
    AsRows(usize),
    /// This many random steps. Checkpoints archive the segments with many live entries.
    InPlace(usize),
    /// Segments are archived, lose one group's entries and then the other group's, and are reused.
    KeepAndLetGo,
}

impl Course {
    fn host(self, seed: u64) -> SimHost {
        let host = SimHost::tiny(seed);
        if matches!(self, Self::AsRows(_)) { host } else { host.keeping() }
    }

    /// Runs the workload until an operation fails. Returns whether the workload finished.
    fn go(self, driver: &mut Driver<'_>, seed: u64) -> bool {
        let gone = driver.open().and_then(|()| match self {
            Self::AsRows(count) | Self::InPlace(count) => {
                seeded_steps(seed, count).iter().try_for_each(|s| driver.step(s))
            }
            Self::KeepAndLetGo => keep_and_let_go(driver),
        });
        gone.is_ok() && driver.drain().is_ok()
    }
}

/// Writes two groups until segments are archived. Then compacts one group, which leaves the segments sparse. Finally
/// compacts the other group, so that the files are reused.
pub(crate) fn keep_and_let_go(driver: &mut Driver<'_>) -> Result<(), Stopped> {
    let (large, small) = (vec![1; 5000], vec![2; 600]);
    let write = |driver: &mut Driver<'_>, i: u64, compact: [u64; 2]| {
        let compacted = |g: usize| (compact[g] > 0).then(|| pos(1, compact[g]));
        let of =
            |group, payload: &[u8], compact_to| Update { compact_to, ..append(group, hard(1, 0, i), i, &[payload]) };
        driver.submit(vec![of(1, &large, compacted(0)), of(2, &small, compacted(1))]);
        driver.drain()?;
        driver.housekeep(u32::MAX)
    };
    let mut next = 1;
    for (count, lag) in [(26, [0, 0]), (8, [2, 0]), (8, [2, 6]), (6, [1, 1])] {
        for i in next..next + count {
            write(driver, i, lag.map(|lag| if lag > 0 { i - lag } else { 0 }))?;
        }
        next += count;
        // Poll repeatedly while no checkpoint is due.
        for _ in 0..20 {
            driver.housekeep(u32::MAX)?;
        }
    }
    Ok(())
}

/// Crashes, opens, loses power, opens, goes on, and opens once more.
fn crash_and_go_on(driver: &mut Driver<'_>, disk: &SimDisk, crash: Crash, more: &[Step]) {
    driver.log = None;
    disk.clear_faults();
    crash.strike(disk);
    driver.open().expect("opens after a crash");
    if crash != Crash::KillAndPowerLossLater {
        driver.log = None;
        disk.power_loss();
        driver.open().expect("opens after a power loss right after opening");
    }
    for step in more {
        driver.step(step).expect("the disk works again");
    }
    driver.drain().expect("the disk works again");
    driver.log = None;
    disk.power_loss();
    driver.open().expect("opens after a power loss with nothing under way");
}

/// Repeats the run with a crash after each disk change in turn. Returns the number of changes.
pub(crate) fn stop_everywhere(seed: u64, course: Course, crash: Crash) -> u64 {
    let more = seeded_steps(seed + 1000, 12);
    let mut stops = 0;
    for changes in 0.. {
        let mut host = course.host(seed);
        let disk = host.disk.clone();
        disk.reseed(seed * 1_000_003 + changes);
        disk.stop_after(changes);
        let mut driver = Driver::new(&mut host);
        if course.go(&mut driver, seed) {
            let settled = disk.contents(Path::new("/host/kv/rows")).expect("flushed").len();
            let (archived, freed) = (driver.archived_max, driver.archived_freed);
            match course {
                Course::AsRows(_) => assert!(settled > 500, "the steps of seed {seed} settle too little"),
                Course::InPlace(_) => assert!(settled > 200, "the steps of seed {seed} settle too little"),
                Course::KeepAndLetGo => assert!(archived > 3 && freed, "{archived} archived, freed: {freed}"),
            }
            break;
        }
        stops += 1;
        crash_and_go_on(&mut driver, &disk, crash, &more);
    }
    stops
}

/// Repeats the run with a failure of each call of kind `op` in turn. Returns the number of such calls.
pub(crate) fn fail_everywhere(op: SimOp, seed: u64, course: Course, crash: Crash) -> u64 {
    let more = seeded_steps(seed + 1000, 12);
    let mut failed = 0;
    for skip in 0.. {
        let mut host = course.host(seed);
        let disk = host.disk.clone();
        disk.reseed(seed * 1_000_003 + skip);
        disk.inject(op, skip, io::ErrorKind::Other);
        let mut driver = Driver::new(&mut host);
        if course.go(&mut driver, seed) && !disk.has_faulted() {
            break;
        }
        failed += 1;
        crash_and_go_on(&mut driver, &disk, crash, &more);
    }
    failed
}

/// Fills the journal with another group until a pass is due, then runs housekeeping.
pub(crate) fn churn(host: &mut dyn Host, log: &mut dyn LogDb, next: &mut u64, records: u64) {
    let payload = vec![5u8; 3000];
    for _ in 0..records {
        let compact_to = (*next > 1).then(|| pos(1, *next - 1));
        let entry = append(99, hard(1, 0, *next), *next, &[&payload]);
        write(host, log, vec![Update { compact_to, ..entry }]);
        *next += 1;
        housekeep(log);
    }
}
