//! The checks after the faults have healed and the clients have stopped.

use super::workload::{Host, RETRY_NANOS, TIMEOUT, Workload};
use longboat::view::{Finding, FindingKind, Severity};
use longboat::{RangeState, VerifyOptions, VerifyOutcome};

impl Workload {
    pub(super) async fn check_convergence(&self, has_watch: bool) {
        self.sim.hosts().iter().for_each(|host| drop(host.node.placement().resume()));
        self.write_all_keys().await;
        // A write with an unknown outcome may still be applied, and is then missing only from the rows that were read
        // before.
        let contents = self.read_all_keys().await;
        self.checker.borrow().check().unwrap();
        let lack = || match &*self.subscription.borrow() {
            Some(subscription) => subscription.lacks(&contents),
            None => has_watch.then(|| "the watch is not created".to_owned()),
        };
        while let Some(lack) = lack() {
            self.sim.awaits(lack);
            self.sim.pause(RETRY_NANOS).await;
        }
        loop {
            if self.attempt("the final check", check_at_rest).await.is_some() {
                return;
            }
            self.sim.pause(4 * RETRY_NANOS).await;
        }
    }
}

/// Succeeds once no range is frozen or checking, every merged one is deleted, replicas are equal, and health is clean.
async fn check_at_rest(host: &Host) -> Result<(), String> {
    let cluster = host.running.cluster();
    let map = cluster.ranges(TIMEOUT).await.map_err(|error| error.to_string())?;
    assert!(map.faults.is_empty(), "{map:?}");
    if let Some(range) = map.ranges.iter().find(|range| range.descriptor.state != RangeState::Serving) {
        return Err(format!("{range:?}"));
    }
    let health = cluster.health(TIMEOUT).await.map_err(|error| error.to_string())?;
    // A controller that balances has yet to spread a crowded group, which then could not quiesce.
    let balances = cluster.catalog(TIMEOUT).await.map_err(|error| error.to_string())?.summary.policy.balance;
    let is_open = |it: &&Finding| it.severity == Severity::Error || (balances && it.kind == FindingKind::ZoneCrowded);
    if let Some(finding) = health.findings.iter().find(is_open) {
        return Err(format!("{finding:?}"));
    }
    let options = VerifyOptions::default().groups(map.ranges.iter().map(|range| range.group)).timeout(TIMEOUT);
    let report = cluster.verify(options).await.map_err(|error| error.to_string())?;
    assert!(report.groups.iter().all(|group| group.outcome == VerifyOutcome::Incomplete), "{report:?}");
    if report.verified { Ok(()) } else { Err(format!("{report:?}")) }
}
