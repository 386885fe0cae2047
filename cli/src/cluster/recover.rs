//! `longboat cluster recover`.

use super::Session;
use crate::text::{Out, cell};
use crate::{Outcome, time_within};
use longboat::{GroupRecovery, RecoveryOutcome, RecoveryReport};
use serde_json::json;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct Recover {
    /// The hosts that are lost for good, and off. Omit hosts that have come back with an empty data directory.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    lost: Vec<u64>,
    /// Show what would happen to each group, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Also recover a group that may be the ancestor of a surviving one. If it is, both will own the same keys.
    #[arg(long)]
    accept_overlap: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// How long the recovery may take.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = time_within(1, 604_800_000))]
    timeout: Duration,
}

impl Recover {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        if !self.dry_run && !self.yes {
            let plan = self.request(host, true)?;
            if !host.is_json() {
                Out::with(|out| print(out, &plan))?;
            }
            host.confirm("Recover these groups, and ban the data directories of the lost hosts for good?")?;
        }
        let report = self.request(host, self.dry_run)?;
        host.print(&serde_json::to_value(&report)?, |out| print(out, &report))?;
        Ok(report.is_complete())
    }

    fn request(&self, host: &Session, dry_run: bool) -> Outcome<RecoveryReport> {
        let mut args = json!({ "lost": self.lost, "dry_run": dry_run, "timeout_ms": self.timeout.as_millis() as u64 });
        args["accept_overlap"] = self.accept_overlap.into();
        let (groups, mut report) = host.request_rows("recover", args)?;
        report["groups"] = groups.into();
        Ok(serde_json::from_value(report)?)
    }
}

fn print(out: &mut Out, report: &RecoveryReport) -> Outcome<()> {
    let row = |group: &GroupRecovery| {
        let [host, epoch, reason] = [json!(group.host), json!(group.epoch), json!(group.reason)].map(|v| cell(&v));
        let suffix = if report.catalog == Some(group.group) { " (catalog)" } else { "" };
        [format!("{}{suffix}", group.group), group.outcome.to_string(), host, epoch, reason]
    };
    let (earlier, current): (Vec<&GroupRecovery>, Vec<&GroupRecovery>) =
        report.groups.iter().partition(|group| report.recovered_earlier.binary_search(&group.group).is_ok());
    if !current.is_empty() {
        out.table(["GROUP", "OUTCOME", "HOST", "EPOCH", "REASON"], &Vec::from_iter(current.iter().copied().map(row)))?;
    }
    use RecoveryOutcome::{Gone, MayHaveLostWrites, NotRecovered, Whole};
    let count = |outcome| format!("{} {outcome}", current.iter().filter(|g| g.outcome == outcome).count());
    let counts = [Whole, MayHaveLostWrites, Gone, NotRecovered].map(count).join(", ");
    out.line(format_args!("groups: {} kept their quorum, {counts}", report.healthy + earlier.len()))?;
    for outcome in [Whole, MayHaveLostWrites] {
        let groups = Vec::from_iter(earlier.iter().filter(|g| g.outcome == outcome).map(|g| g.group.to_string()));
        if !groups.is_empty() {
            let groups = groups.join(", ");
            out.line(format_args!(
                "kept their quorum since an earlier recovery, whose outcome was `{outcome}`: {groups}"
            ))?;
        }
    }
    if report.groups.iter().any(|group| group.outcome == Whole) {
        out.line("`whole` assumes that you have not imported or recovered those groups on the lost hosts, cut off from these")?;
    }
    if !report.used_catalog {
        out.line("no catalog answered, so groups that were only on lost hosts may be missing from this list")?;
    } else if report.groups.iter().any(|g| Some(g.group) == report.catalog && g.outcome == MayHaveLostWrites) {
        out.line("the catalog may have lost writes, so new groups that were only on lost hosts may be missing from this list")?;
    } else if report.may_omit_groups {
        out.line("the catalog was rebuilt, restored or recovered, so groups that were only on lost hosts may be missing from this list")?;
    }
    for gap in &report.gaps {
        out.line(format_args!("gap: {gap}"))?;
    }
    if !report.gaps.is_empty() {
        out.line("bring those keys back with `longboat cluster restore`, or give them up by having the application fill the gaps")?;
    }
    for overlap in &report.overlaps {
        out.line(format_args!("overlap: {overlap}; see `longboat cluster health`"))?;
    }
    if report.dry_run { out.line("dry run: nothing was changed") } else { Ok(()) }
}
