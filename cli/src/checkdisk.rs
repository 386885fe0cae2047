//! `longboat checkdisk`: measures a disk, and judges whether it suits a journal.

use crate::Outcome;
use crate::text::{Out, duration, size};
use clap::Args;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// A median sync below this time has not reached a storage device.
const DURABLE_SYNC_MIN: Duration = Duration::from_micros(10);
/// The worst 99th percentile and throughput, in bytes per second, for each verdict. The second latency is a tenth of
/// the default election timeout.
const GOOD: (Duration, u64) = (Duration::from_millis(10), 50 << 20);
const USABLE: (Duration, u64) = (Duration::from_millis(100), 10 << 20);

#[derive(Debug, Args)]
pub(crate) struct CheckDisk {
    /// An existing directory on the disk, with 256 MiB free.
    dir: PathBuf,
    /// How long to measure, up to 10m.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = crate::time_within(10, 600_000))]
    duration: Duration,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Good,
    Usable,
    TooSlow,
    Volatile,
}

impl Verdict {
    fn of(p50: Duration, p99: Duration, bytes_per_s: u64) -> Self {
        let meets = |(latency, throughput)| p99 <= latency && bytes_per_s >= throughput;
        if p50 < DURABLE_SYNC_MIN {
            Self::Volatile
        } else if meets(GOOD) {
            Self::Good
        } else if meets(USABLE) {
            Self::Usable
        } else {
            Self::TooSlow
        }
    }

    const fn name_and_advice(self) -> (&'static str, &'static str) {
        match self {
            Self::Good => ("good", "the disk suits a journal"),
            Self::Usable => ("usable", "the disk will limit the latency or throughput of writes"),
            Self::TooSlow => ("too_slow", "expect timeouts and leader changes; use another disk for the journal"),
            Self::Volatile => ("volatile", "syncs are too fast to be durable; check for tmpfs or disabled barriers"),
        }
    }
}

/// Returns whether the disk is good or usable.
pub(crate) fn run(check: &CheckDisk) -> Outcome<bool> {
    let report = longboat::check_disk(&check.dir, check.duration)?;
    let verdict = Verdict::of(report.sync_p50, report.sync_p99, report.bytes_per_s);
    let (name, advice) = verdict.name_and_advice();
    let latencies = [report.sync_p50, report.sync_p99, report.sync_max];
    Out::with(|out| {
        if check.json {
            let [p50, p99, max] = latencies.map(|latency| latency.as_micros() as u64);
            return out.json(&json!({
                "verdict": name,
                "syncs": report.syncs,
                "sync_p50_us": p50,
                "sync_p99_us": p99,
                "sync_max_us": max,
                "bytes_per_s": report.bytes_per_s,
                "free_bytes": report.free_bytes,
            }));
        }
        let [p50, p99, max] = latencies.map(|latency| duration(latency.as_secs_f64()));
        out.line(check.dir.display())?;
        out.field("sync latency", format!("p50 {p50}, p99 {p99}, max {max} ({} writes of 4 KiB)", report.syncs))?;
        out.field("throughput", format!("{}/s (synced writes of 4 MiB)", size(report.bytes_per_s as f64)))?;
        out.field("free space", report.free_bytes.map_or_else(|| "unknown".to_owned(), |free| size(free as f64)))?;
        out.field("verdict", format!("{}: {advice}", name.replace('_', " ")))
    })?;
    Ok(matches!(verdict, Verdict::Good | Verdict::Usable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worse_of_latency_and_throughput_decides() {
        let of = |p50, p99, mib: u64| Verdict::of(Duration::from_micros(p50), Duration::from_micros(p99), mib << 20);
        assert_eq!(of(500, 10_000, 50), Verdict::Good);
        assert_eq!([of(500, 10_001, 500), of(500, 900, 49)], [Verdict::Usable; 2]);
        assert_eq!([of(500, 100_001, 500), of(500, 900, 9)], [Verdict::TooSlow; 2]);
        assert_eq!(of(2, 5, 5000), Verdict::Volatile);
    }
}
