//! Runs many seeds in parallel, sums their results, checks determinism, and records progress in a resumable ledger.
//!
//! Invariants: results do not depend on the number of threads, seeds are summed in order, and the ledger holds only
//! complete blocks.

use crate::runner::report::{Report, Totals};
use crossbeam_channel::Sender;
use longboat_raft::sometimes;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The seeds that `make test` runs.
pub const DEFAULT_SEEDS: Range<u64> = 0..200;

/// The maximum number of seeds per ledger line.
pub const BLOCK: u64 = 1_000;

/// A campaign of at least this many seeds must reach every coverage point [`POINTS_LEAST`] times.
const LARGE_SEEDS: u64 = 5_000;
/// The minimum number of hits per coverage point in a large campaign.
pub const POINTS_LEAST: u64 = 20;

/// The minimum number of answered requests per simulated minute in a large campaign.
pub const OPERATIONS_LEAST: u64 = 500;
/// The minimum number of effective faults per simulated minute in a large campaign.
pub const FAULTS_LEAST: u64 = 20;

/// One in this many seeds runs twice, to check that it is deterministic.
const REPLAY_EVERY: u64 = 100;

/// Runs `seeds` on `threads` threads. `on_report` gets each report in seed order, and returns whether to continue.
pub fn run(
    seeds: Range<u64>,
    threads: usize,
    run_seed: impl Fn(u64) -> Report + Sync,
    mut on_report: impl FnMut(&Report) -> bool,
) -> Totals {
    let (mut totals, next, is_over) = (Totals::default(), AtomicU64::new(seeds.start), AtomicBool::new(false));
    let work = |reports: Sender<Report>| {
        while !is_over.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || reports.send(checked(seed, &run_seed)).is_err() {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        let (reports, ended) = crossbeam_channel::unbounded();
        for _ in 0..threads.max(1) {
            let reports = reports.clone();
            scope.spawn(|| work(reports));
        }
        drop(reports);
        // Reports that finished ahead of an earlier seed.
        let mut early = BTreeMap::new();
        for seed in seeds.clone() {
            while !early.contains_key(&seed) {
                let report: Report = ended.recv().expect("violations are caught where they happen");
                early.insert(report.seed, report);
            }
            let report = early.remove(&seed).expect("just seen");
            totals.add(&report);
            if !on_report(&report) {
                is_over.store(true, Ordering::Relaxed);
                return;
            }
        }
    });
    totals
}

fn checked(seed: u64, run_seed: &impl Fn(u64) -> Report) -> Report {
    let mut report = run_seed(seed);
    if seed % REPLAY_EVERY == REPLAY_EVERY - 1 && report.violation.is_none() {
        let again = run_seed(seed);
        if again != report {
            let what = format!("two runs of the seed differ: hash {:016x} and {:016x}", report.hash, again.hash);
            report.violation = Some(what);
        }
    }
    report
}

/// The progress that a campaign's results file (its ledger) records for a range of seeds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Known {
    /// The first seed that is not recorded.
    pub next: u64,
    /// The totals of the recorded seeds.
    pub totals: Totals,
    /// The hits per coverage point, from seeds that ran at the current commit.
    pub points: BTreeMap<String, u64>,
}

/// Whether the campaign is large enough for missing coverage to be a failure by default.
pub fn is_large(totals: &Totals) -> bool {
    totals.seeds >= LARGE_SEEDS
}

/// The kinds of activity that were too rare in a run of [`DEFAULT_SEEDS`]. An idle simulation would pass every checker.
pub fn missing_activity(totals: &Totals) -> Vec<String> {
    let (seeds, minutes) = (totals.seeds, totals.nanos as f64 / 60e9);
    let floors = [
        ("operations", totals.operations, (OPERATIONS_LEAST as f64 * minutes) as u64),
        ("faults", totals.faults, (FAULTS_LEAST as f64 * minutes) as u64),
        ("seeds that archived a segment", totals.archiving, seeds / 40),
        ("client sessions", totals.sessions, 2 * seeds),
        ("attempts at retryable commands", totals.attempts, 5 * totals.sessions),
        ("membership changes", totals.changes, seeds),
        ("leader transfers", totals.transfers, seeds / 2),
        ("removed replicas", totals.buried, seeds / 2),
    ];
    let missing = floors.into_iter().filter(|(_, count, floor)| count <= floor);
    missing.map(|(what, count, floor)| format!("{count} {what}, expected more than {floor}")).collect()
}

/// Reads the progress on `seeds` from a ledger, which need not exist. Lines for other seeds are skipped. Coverage
/// recorded at another commit is ignored, because the current code may no longer reach those points.
///
/// # Errors
/// If the file cannot be read or is not a ledger.
pub fn resume(ledger: &Path, seeds: &Range<u64>, commit: &str) -> io::Result<Known> {
    let mut known = Known { next: seeds.start, ..Known::default() };
    let text = match std::fs::read_to_string(ledger) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(known),
        Err(e) => return Err(e),
    };
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let row: serde_json::Value = serde_json::from_str(line)?;
        let number = |name: &str| row[name].as_u64();
        let (Some(from), Some(to)) = (number("from"), number("to")) else {
            return Err(io::Error::other(format!("invalid ledger line: {line}")));
        };
        if from != known.next || to > seeds.end {
            continue;
        }
        known.next = to;
        known.totals.extend(&Totals {
            seeds: to - from,
            nanos: (row["simulated_hours"].as_f64().unwrap_or_default() * 3600e9) as u64,
            steps: number("steps").unwrap_or_default(),
            operations: number("operations").unwrap_or_default(),
            faults: number("faults").unwrap_or_default(),
            features: serde_json::from_value(row["features"].clone()).unwrap_or_default(),
            violations: number("violations").unwrap_or_default(),
            failing: row["failing_seeds"].as_array().into_iter().flatten().filter_map(|s| s.as_u64()).collect(),
            ..Totals::default()
        });
        let at = row["commit"].as_str().unwrap_or_default();
        known.totals.commits.insert(at.to_owned());
        if at != commit {
            continue;
        }
        for (name, count) in row["points"].as_object().into_iter().flatten() {
            *known.points.entry(name.clone()).or_default() += count.as_u64().unwrap_or_default();
        }
    }
    Ok(known)
}

/// Appends a ledger line with the totals of `seeds` at `commit`, and their hits on each point of [`sometimes::ALL`].
///
/// # Errors
/// If the file cannot be written.
pub fn record(ledger: &Path, commit: &str, seeds: &Range<u64>, totals: &Totals, hits: &[u64]) -> io::Result<()> {
    let points = sometimes::ALL.iter().zip(hits).filter(|(_, count)| **count > 0);
    let points: BTreeMap<&str, u64> = points.map(|((name, _), count)| (*name, *count)).collect();
    let line = serde_json::json!({
        "commit": commit,
        "from": seeds.start,
        "to": seeds.end,
        "simulated_hours": totals.nanos as f64 / 3600e9,
        "steps": totals.steps,
        "operations": totals.operations,
        "faults": totals.faults,
        "features": totals.features,
        "violations": totals.violations,
        "failing_seeds": totals.failing,
        "points": points,
    });
    let mut file = OpenOptions::new().create(true).append(true).open(ledger)?;
    writeln!(file, "{line}")
}

/// The points of [`sometimes::ALL`] with fewer than `least` hits, and their counts. Hits in this process are added to
/// those in `before`.
pub fn rarely_met(least: u64, before: &BTreeMap<String, u64>) -> Vec<(&'static str, u64)> {
    let before = |name: &str| before.get(name).copied().unwrap_or_default();
    let points = sometimes::ALL.iter().zip(sometimes::counts());
    points.map(|((name, _), count)| (*name, count + before(name))).filter(|(_, count)| *count < least).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::Counts;

    fn report(seed: u64) -> Report {
        let violation = (seed == 7).then(|| "found".to_owned());
        Report { seed, violation, hash: seed, counts: Counts { faults: seed, ..Counts::default() } }
    }

    #[test]
    fn campaign_totals_do_not_depend_on_the_thread_count() {
        let mut seen = Vec::new();
        let one = run(3..600, 1, report, |r| {
            seen.push(r.seed);
            true
        });
        assert_eq!(seen, (3..600).collect::<Vec<_>>());
        assert_eq!((one.seeds, one.violations, &one.failing), (597, 1, &vec![7]));
        assert_eq!(one, run(3..600, 3, report, |_| true));
    }

    #[test]
    fn a_seed_that_does_not_replay_is_a_violation() {
        let calls = AtomicU64::new(0);
        let nondeterministic = |seed| Report { hash: calls.fetch_add(1, Ordering::Relaxed), ..report(seed) };
        let totals = run(90..110, 1, nondeterministic, |_| true);
        assert_eq!(totals.failing, [99]);
    }

    #[test]
    fn an_idle_campaign_lacks_activity() {
        let idle = Totals { seeds: 200, ..Totals::default() };
        assert_eq!(missing_activity(&idle).len(), 8);
        assert_eq!(missing_activity(&Totals { changes: 201, ..idle }).len(), 7);
    }

    #[test]
    fn campaign_resumes_from_its_ledger() {
        let dir = tempfile::tempdir().expect("a directory");
        let ledger = dir.path().join("ledger");
        let resume = |ledger: &Path, seeds: &Range<u64>| resume(ledger, seeds, "abc");
        assert_eq!(resume(&ledger, &(5..100)).expect("none there").next, 5);
        let totals = Totals { seeds: 25, steps: 7, failing: vec![9], violations: 1, ..Totals::default() };
        let mut hits = vec![0; sometimes::ALL.len()];
        hits[0] = 3;
        record(&ledger, "abc", &(5..30), &totals, &hits).expect("written");
        record(&ledger, "abc", &(30..40), &Totals::default(), &hits).expect("written");
        record(&ledger, "abc", &(1000..2000), &totals, &hits).expect("written");
        let known = resume(&ledger, &(5..100)).expect("read");
        assert_eq!((known.next, known.totals.steps, &known.totals.failing), (40, 7, &vec![9]));
        assert_eq!(known.points, [(sometimes::ALL[0].0.to_owned(), 6)].into());
        assert_eq!(resume(&ledger, &(1000..3000)).expect("read").next, 2000, "a campaign of other seeds");
        assert_eq!(resume(&ledger, &(0..100)).expect("read").next, 0, "a ledger that leaves out the first seeds");
        let later = super::resume(&ledger, &(5..100), "def").expect("read");
        assert_eq!((later.next, later.points.len()), (40, 0), "what another commit met does not count");
        assert_eq!(later.totals.commits, ["abc".to_owned()].into());
        std::fs::write(&ledger, "something else\n").expect("written");
        assert!(resume(&ledger, &(5..100)).is_err());
    }
}
