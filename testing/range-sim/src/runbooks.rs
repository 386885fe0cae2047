//! The steps that the episodes of all workloads share, and the final check of the cluster.

use crate::{Handle, Harness, Host, RETRY_NANOS, TIMEOUT, VOTERS};
use longboat::view::{Finding, FindingKind, Severity};
use longboat::{GroupId, HostId, RangeState, VerifyOptions, VerifyOutcome};
use longboat_ranges::ErrorKind;
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{Backup, RunningHost};
use std::path::PathBuf;

/// The most attempts to complete a backup in one directory.
const ATTEMPTS_MAX: usize = 3;
/// The IDs that the first range of a key space can have.
const FIRST_GROUPS: std::ops::Range<u64> = 1_000_000_000_000_000..2_000_000_000_000_000;

impl<H: Handle> Harness<H> {
    /// Creates the key space, and tries two splits.
    pub async fn create(&self) {
        // A recovery episode destroys hosts with IDs of 3 and up, so runs with recoveries shift the first range's hosts
        // up by one.
        let first = 1 + u64::from(self.sim.has(Feature::Recovery));
        let hosts = Vec::from_iter((first..first + VOTERS).map(HostId));
        self.insist("the creation", async |host| host.handle.create(hosts.clone()).await).await;
        for _ in 0..2 {
            self.split().await;
        }
    }

    /// Keeps one host away while ranges split, merge and compact their logs. Then takes another host down until
    /// `meanwhile` has ended, so that no majority can form without the lagging host.
    pub async fn lag(&self, meanwhile: impl Future<Output = ()>) -> Option<()> {
        let mut hosts = self.sim.voter_hosts(self.sim.any_group());
        let victim = self.sim.pick(&hosts)?;
        self.sim.keep_away(victim, async || self.change_boundary().await).await;
        hosts.retain(|host| *host != victim && self.sim.has(Feature::Outages));
        let down = self.sim.pick(&hosts)?;
        self.sim.pause(RETRY_NANOS).await;
        self.sim.without_host(down, meanwhile).await;
        Some(())
    }

    /// Tries to take a complete backup, and returns it with the time of its beginning. Resumes a backup that was
    /// cancelled, interrupted or incomplete.
    pub async fn try_backup(&self) -> Option<(Backup, u64)> {
        self.sim.pause(RETRY_NANOS).await;
        let id = self.sim.any_host()?.shared.config.host;
        let began = self.now();
        let dir = PathBuf::from(format!("/backup-{}", self.sim.fresh_number()));
        let mut complete = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(host) = self.sim.hosts().into_iter().find(|host| host.shared.config.host == id) else { break };
            complete = self.sim.attempt(host, &dir).await.filter(|backup| backup.manifest.is_complete());
            if complete.is_some() {
                break;
            }
            self.sim.awaits(format!("the backup in {} is not complete", dir.display()));
            self.sim.pause(RETRY_NANOS).await;
        }
        self.sim.remove_backup(id, &dir);
        Some((complete?, began))
    }

    /// Creates ranges for the keys that no range owns. If all ranges and the catalog were lost, creates the key space
    /// anew. The IDs of the groups that `lost` returns may then be reused, so those groups are exempted from the Raft
    /// checks.
    pub async fn fill_gaps(&self, lost: impl Fn() -> Vec<GroupId>) {
        let fill = async |host: &Host<H>| {
            let hosts = Vec::from_iter(self.sim.draw_hosts(VOTERS));
            match host.handle.fill_gaps(hosts.clone()).await {
                Err(error) if error.kind == ErrorKind::Invalid => {
                    lost().into_iter().for_each(|group| self.sim.exempt(group));
                    host.handle.create(hosts).await
                }
                filled => filled,
            }
        };
        self.insist("filling the gaps", fill).await;
    }

    /// Returns once no range is frozen or checking, every merged range is deleted, the replicas are equal, and the
    /// health is clean.
    pub async fn come_to_rest(&self) {
        while self.attempt("the final check", async |host| check_at_rest(&host.running).await).await.is_none() {
            self.sim.pause(4 * RETRY_NANOS).await;
        }
    }
}

async fn check_at_rest(host: &RunningHost) -> Result<(), String> {
    let cluster = host.cluster();
    let map = cluster.ranges(TIMEOUT).await.map_err(|error| error.to_string())?;
    assert!(map.faults.is_empty(), "{map:?}");
    if let Some(range) = map.ranges.iter().find(|range| range.descriptor.state != RangeState::Serving) {
        return Err(format!("{range:?}"));
    }
    let health = cluster.health(TIMEOUT).await.map_err(|error| error.to_string())?;
    // If balancing is on, the controller will still move a group that has too many replicas in one zone, and that move
    // would keep the group from quiescing. So wait for the move.
    let balances = cluster.catalog(TIMEOUT).await.map_err(|error| error.to_string())?.summary.policy.balance;
    let is_open = |it: &&Finding| it.severity == Severity::Error || (balances && it.kind == FindingKind::ZoneCrowded);
    if let Some(finding) = health.findings.iter().find(is_open) {
        // A rebuilt catalog cannot know that the key space's first range was given up. No key lacks a range, so follow
        // the finding's advice.
        if let (FindingKind::Missing, [group]) = (finding.kind, &finding.groups[..])
            && FIRST_GROUPS.contains(&group.0)
            && !map.ranges.is_empty()
        {
            host.node.placement().delete_group(*group, TIMEOUT).await.map_err(|error| error.to_string())?;
        }
        return Err(format!("{finding:?}"));
    }
    let options = VerifyOptions::default().groups(map.ranges.iter().map(|range| range.group)).timeout(TIMEOUT);
    let report = cluster.verify(options).await.map_err(|error| error.to_string())?;
    assert!(report.groups.iter().all(|group| group.outcome == VerifyOutcome::Incomplete), "{report:?}");
    if report.verified { Ok(()) } else { Err(format!("{report:?}")) }
}
