//! Runs one seed to completion, and sums the results of many.

use crate::world::{Counts, Trace, World};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// The result of one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The first violation, if there was one.
    pub violation: Option<String>,
    /// The hash of the run's inputs and outputs.
    pub hash: u64,
    /// The run's statistics.
    pub counts: Counts,
}

/// Runs a seed to completion. A panic in the code under test is a violation.
pub fn run(seed: u64, trace: Trace) -> Report {
    live(seed, World::new(seed, trace))
}

/// Like [`run`], without operators.
pub fn run_unattended(seed: u64, trace: Trace) -> Report {
    live(seed, World::unattended(seed, trace))
}

/// Runs `world`, which was built from `seed`, to completion and checks it for leaks.
pub fn live(seed: u64, mut world: World) -> Report {
    let oracle = Arc::clone(&world.around.oracle);
    let result = std::panic::catch_unwind(AssertUnwindSafe(|| world.live()));
    if let Err(panic) = result {
        oracle.violate(format!("panic: {}", panic_text(&*panic)));
    }
    let mut report = Report { seed, violation: oracle.violation(), hash: oracle.hash(), counts: world.counts() };
    oracle.discard();
    if report.violation.is_some() {
        // Code that panicked may panic again when it is dropped, so leak it.
        world.hosts.iter().for_each(|host| host.disk.discard());
        std::mem::forget(world);
    } else {
        // A leak would add up over a campaign's thousands of runs, and a closed host must free everything anyway.
        let held = world.end().1;
        report.violation = held.map(|what| format!("leak: {what} is still referenced after the run"));
    }
    report
}

pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}

/// The sums over many seeds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Totals {
    /// Seeds run.
    pub seeds: u64,
    /// Simulated time, in nanoseconds.
    pub nanos: u64,
    /// Rounds of workers and steps of jobs.
    pub steps: u64,
    /// Requests that were answered: writes acknowledged, reads and snapshots served.
    pub operations: u64,
    /// Membership changes that took effect.
    pub changes: u64,
    /// Groups split off.
    pub splits: u64,
    /// Completed leader transfers.
    pub transfers: u64,
    /// Replicas whose data was removed.
    pub buried: u64,
    /// Client sessions registered.
    pub sessions: u64,
    /// Answered attempts of retryable commands.
    pub attempts: u64,
    /// Faults that took effect, excluding lost frames.
    pub faults: u64,
    /// Frames lost.
    pub frames_lost: u64,
    /// Frames that arrived twice.
    pub frames_doubled: u64,
    /// Seeds in which a host archived a journal segment.
    pub archiving: u64,
    /// For each feature, the number of mixed-workload seeds that enabled it.
    pub features: BTreeMap<String, u64>,
    /// Groups that were recovered from a lost quorum.
    pub recoveries: u64,
    /// Outages of a host during which every group served.
    pub outages: u64,
    /// Groups that were restored into the running cluster.
    pub online_restores: u64,
    /// Starts in which a majority of the hosts lacked their volumes.
    pub empty_starts: u64,
    /// Hosts that claimed another cluster's ID, and were kept out.
    pub foreign_hosts: u64,
    /// New clusters that were founded from a backup.
    pub foundings: u64,
    /// Seats (permissions to create an initial member) that the catalog granted for groups started by hand.
    pub seats: u64,
    /// Data directory wipes after which the wiped hosts ran their start-up code while the other hosts were up.
    pub wipes: u64,
    /// Groups that were restored from plain exports.
    pub restored_exports: u64,
    /// Groups that were rolled back.
    pub rollbacks: u64,
    /// Rollbacks that finished although their caller had crashed.
    pub orphaned_rollbacks: u64,
    /// Writes that were acknowledged to front ends.
    pub front_end_writes: u64,
    /// Seeds with a violation.
    pub violations: u64,
    /// The seeds that failed.
    pub failing: Vec<u64>,
    /// The commits at which the seeds ran, according to the ledger.
    pub commits: BTreeSet<String>,
    /// The hits per coverage point from an earlier process.
    pub points_before: BTreeMap<String, u64>,
    /// The simulated time from an earlier process, in nanoseconds.
    pub nanos_before: u64,
}

impl Totals {
    /// Adds the result of one seed.
    pub fn add(&mut self, report: &Report) {
        let counts = &report.counts;
        self.seeds += 1;
        self.nanos += counts.nanos;
        self.steps += counts.steps;
        self.operations += {
            let o = &counts.outcomes;
            self.changes += o.changes;
            self.splits += o.splits;
            self.transfers += o.transfers;
            self.buried += o.buried;
            self.sessions += o.sessions;
            self.attempts += o.attempts;
            self.recoveries += o.recoveries;
            self.outages += o.outages;
            self.online_restores += o.online_restores;
            self.empty_starts += o.empty_starts;
            self.foreign_hosts += o.foreign_hosts;
            self.foundings += o.foundings;
            self.seats += o.seats;
            self.wipes += o.wipes;
            self.restored_exports += o.restored_exports;
            self.rollbacks += o.rollbacks;
            self.orphaned_rollbacks += o.orphaned_rollbacks;
            self.front_end_writes += o.front_end_writes;
            o.attempts + o.writes + o.reads + o.index_reads + o.stale_reads + o.snapshots + o.changes + o.transfers
        };
        self.faults += counts.faults;
        self.frames_lost += counts.frames_lost;
        self.frames_doubled += counts.frames_doubled;
        self.archiving += u64::from(counts.archived > 0);
        counts.features.names().for_each(|name| *self.features.entry(name.to_owned()).or_default() += 1);
        if report.violation.is_some() {
            self.violations += 1;
            self.failing.push(report.seed);
        }
    }

    /// Adds the totals of other seeds, except the `_before` fields, which belong to the whole campaign.
    pub fn extend(&mut self, other: &Self) {
        // Destructure every field, so that a new one cannot be forgotten here.
        let Self {
            seeds,
            nanos,
            steps,
            operations,
            changes,
            splits,
            transfers,
            buried,
            sessions,
            attempts,
            faults,
            frames_lost,
            frames_doubled,
            archiving,
            features,
            recoveries,
            outages,
            online_restores,
            empty_starts,
            foreign_hosts,
            foundings,
            seats,
            wipes,
            restored_exports,
            rollbacks,
            orphaned_rollbacks,
            front_end_writes,
            violations,
            failing,
            commits,
            points_before: _,
            nanos_before: _,
        } = other;
        self.seeds += seeds;
        self.nanos += nanos;
        self.steps += steps;
        self.operations += operations;
        self.changes += changes;
        self.splits += splits;
        self.transfers += transfers;
        self.buried += buried;
        self.sessions += sessions;
        self.attempts += attempts;
        self.faults += faults;
        self.frames_lost += frames_lost;
        self.frames_doubled += frames_doubled;
        self.archiving += archiving;
        features.iter().for_each(|(name, seeds)| *self.features.entry(name.clone()).or_default() += seeds);
        self.recoveries += recoveries;
        self.outages += outages;
        self.online_restores += online_restores;
        self.empty_starts += empty_starts;
        self.foreign_hosts += foreign_hosts;
        self.foundings += foundings;
        self.seats += seats;
        self.wipes += wipes;
        self.restored_exports += restored_exports;
        self.rollbacks += rollbacks;
        self.orphaned_rollbacks += orphaned_rollbacks;
        self.front_end_writes += front_end_writes;
        self.violations += violations;
        self.failing.extend(failing);
        self.commits.extend(commits.iter().cloned());
    }

    /// The answered requests and the faults per simulated minute.
    pub fn density(&self) -> (u64, u64) {
        let minutes = (self.nanos as f64 / 60e9).max(f64::MIN_POSITIVE);
        ((self.operations as f64 / minutes).round() as u64, (self.faults as f64 / minutes).round() as u64)
    }

    /// One line of JSON.
    pub fn json(&self) -> String {
        let (operations, faults) = self.density();
        let never_met = crate::runner::campaign::rarely_met(1, &self.points_before);
        serde_json::json!({
            "seeds": self.seeds,
            "simulated_hours": self.nanos as f64 / 3600e9,
            "steps": self.steps,
            "operations": self.operations,
            "changes": self.changes,
            "splits": self.splits,
            "transfers": self.transfers,
            "buried": self.buried,
            "sessions": self.sessions,
            "attempts": self.attempts,
            "faults": self.faults,
            "frames_lost": self.frames_lost,
            "frames_doubled": self.frames_doubled,
            "archiving": self.archiving,
            "features": self.features,
            "recoveries": self.recoveries,
            "outages": self.outages,
            "online_restores": self.online_restores,
            "empty_starts": self.empty_starts,
            "foreign_hosts": self.foreign_hosts,
            "foundings": self.foundings,
            "seats": self.seats,
            "wipes": self.wipes,
            "restored_exports": self.restored_exports,
            "rollbacks": self.rollbacks,
            "orphaned_rollbacks": self.orphaned_rollbacks,
            "front_end_writes": self.front_end_writes,
            "operations_per_simulated_minute": operations,
            "faults_per_simulated_minute": faults,
            "points": longboat_raft::sometimes::ALL.len(),
            "points_never_met": never_met.iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            "commits": self.commits,
            "violations": self.violations,
            "failing_seeds": self.failing,
        })
        .to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::client::Outcomes;
    use crate::workload::mixed::Feature;

    #[test]
    fn parts_of_a_campaign_add_up_to_the_whole() {
        let reports = [3, 5, 8].map(|n| {
            let outcomes = Outcomes {
                changes: n,
                transfers: 2 * n,
                buried: 3 * n,
                sessions: 4 * n,
                attempts: 5 * n,
                ..Outcomes::default()
            };
            let features = [Feature::Leases].into_iter().collect();
            let counts = Counts {
                steps: n,
                faults: n,
                frames_lost: n,
                frames_doubled: n,
                outcomes,
                archived: n,
                nanos: n,
                features,
            };
            Report { seed: n, violation: (n == 5).then(|| "found".to_owned()), hash: 0, counts }
        });
        let sum = |reports: &[Report]| {
            let mut totals = Totals::default();
            reports.iter().for_each(|report| totals.add(report));
            totals
        };
        let mut parts = sum(&reports[..1]);
        parts.extend(&sum(&reports[1..]));
        assert_eq!(parts, sum(&reports));
    }
}
