//! The backup of many small ranges, and the founding of a new cluster from that backup. Compare two numbers of ranges
//! to see that the cost is linear.

use super::{Bench, SPACE, TIMEOUT, millis, open_hosts};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use longboat::BackupOptions;
use longboat_ranges::{Kv, Ranges};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

impl Bench<'_> {
    /// Keeps the backup and the new hosts under `dir`.
    pub(super) fn back_up_and_restore(&mut self, dir: &Path) -> Result<(), BoxError> {
        let (rows, backup_dir) = (self.fill_small()?, dir.join("backup"));
        let back_up = || {
            let progress = |_| ControlFlow::Continue(());
            Ok(self.hosts[1].cluster().backup(&backup_dir, BackupOptions::default(), progress).wait().map(drop)?)
        };
        let [backup_ms, backup_cpu_ms] = timed(back_up)?;
        self.hosts.close_all();

        let hosts = open_hosts(self.options, &dir.join("restored"))?;
        let restore = || Ok(hosts[1].cluster().init_from_backup(&backup_dir, TIMEOUT, drop).wait().map(drop)?);
        let [restore_ms, restore_cpu_ms] = timed(restore)?;
        let mut scan = Ranges::<Kv>::new(&hosts[1], SPACE)?.with_timeout(TIMEOUT).scan(..);
        let restored = scan.try_fold(0, |count, row| row.map(|_| count + 1))?;
        if restored != rows {
            return Err(format!("the restore has {restored} of {rows} rows").into());
        }
        self.report.extend([("backup_ms", backup_ms), ("backup_cpu_ms", backup_cpu_ms)]);
        self.report.extend([("restore_ms", restore_ms), ("restore_cpu_ms", restore_cpu_ms)]);
        Ok(())
    }
}

/// Returns the elapsed time and the CPU time of the process, in milliseconds.
fn timed(operation: impl FnOnce() -> Result<(), BoxError>) -> Result<[f64; 2], BoxError> {
    let (begun, cpu) = (Instant::now(), process::cpu_time());
    operation()?;
    Ok([millis(begun), (process::cpu_time() - cpu).as_secs_f64() * 1e3])
}
