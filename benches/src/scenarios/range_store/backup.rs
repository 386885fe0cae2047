//! The pause that a backup's moment causes under load. Calls have their default timeouts, and a failed call fails the
//! run.

use super::{Bench, SPACE, key, millis, pause};
use crate::harness::cluster::BoxError;
use longboat::BackupOptions;
use longboat_ranges::{Error, Ranges};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

impl Bench<'_> {
    /// Keeps the backup under `dir`.
    pub(super) fn back_up_under_load(&mut self, dir: &Path) -> Result<(), BoxError> {
        self.await_balanced_leaders()?;
        self.handles = (1..=3).map(|id| Ranges::new(&self.hosts[id], SPACE)).collect::<Result<_, _>>()?;
        self.under_load(0, || pause(self.options.warmup))?;
        let (_, before) = self.under_load(0, || pause(self.options.warmup))?;
        let begun = Instant::now();
        let mut probes = Default::default();
        let (_, during) = self.under_load(0, || self.probe_backup(&dir.join("backup")).map(|calls| probes = calls))?;
        let [puts, gets] = probes;
        let longest = |calls: &[Range<Instant>]| calls.iter().max_by_key(|call| call.end - call.start).cloned();
        let (longest_put, longest_get) = longest(&puts).zip(longest(&gets)).ok_or("a probe has made no call")?;
        self.report.extend([
            ("backup_ms", millis(begun)),
            ("put_max_before_ms", before.micros(1.0) / 1e3),
            ("pause_ms", (longest_put.end - longest_put.start).as_secs_f64() * 1e3),
            ("put_max_ms", during.micros(1.0) / 1e3),
            ("get_max_ms", (longest_get.end - longest_get.start).as_secs_f64() * 1e3),
            ("gets_during_pause", gets.iter().filter(|get| longest_put.contains(&get.end)).count() as f64),
        ]);
        Ok(())
    }

    /// Takes a backup while one client puts and another gets. Returns the times of their calls.
    fn probe_backup(&self, dir: &Path) -> Result<[Vec<Range<Instant>>; 2], BoxError> {
        let is_over = AtomicBool::new(false);
        let any_key = || key(fastrand::u32(..self.options.ranges), 0);
        let probe = |call: &dyn Fn() -> Result<(), Error>| {
            let mut calls = Vec::new();
            while calls.is_empty() || !is_over.load(Ordering::Relaxed) {
                let begun = Instant::now();
                call()?;
                calls.push(begun..Instant::now());
            }
            Ok::<_, Error>(calls)
        };
        std::thread::scope(|scope| {
            let puts = scope.spawn(|| probe(&|| self.handles[1].put(any_key(), "probe").wait()));
            let gets = scope.spawn(|| probe(&|| self.handles[1].get(any_key()).wait().map(drop)));
            let report =
                self.hosts[1].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait();
            is_over.store(true, Ordering::Relaxed);
            let report = report?;
            if !report.consistent || !report.manifest.is_complete() {
                return Err(format!("the backup is incomplete: {:?}", report.manifest.skipped).into());
            }
            Ok([puts.join().expect("a put does not panic")?, gets.join().expect("a get does not panic")?])
        })
    }
}
