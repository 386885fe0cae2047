//! `longboat cluster verify`.

use super::Session;
use super::health::note_gaps;
use crate::text::{Out, cell, items};
use crate::{Outcome, time_within};
use serde_json::{Value, json};
use std::time::Duration;

/// The most groups that the text lists for each outcome. The JSON has all groups.
const LISTED_MAX: usize = 20;
/// Each outcome, with its remedy.
const OUTCOMES: [(&str, &str); 3] = [
    (
        "differs",
        "fix the cause, which is a nondeterministic state machine, bad hardware or a power cut before release 0.1.4; the majority may be copies of one \
         wrong replica, so first run `longboat cluster backup --to DIR` on the host that differs; if its state is the \
         right one, stop the group's clients, take a new backup there and roll the group back to it; \
         otherwise run there `longboat stop-replica GROUP`, \
         `longboat remove-data GROUP --yes` and `longboat repair HOST`",
    ),
    (
        "no_hash",
        "see whether `longboat cluster health` reports a corrupt store; otherwise upgrade the hosts that run an older \
         application; if none does, have the state machine implement state_hash",
    ),
    ("incomplete", "see `longboat cluster health`, and try again, perhaps with a longer --timeout"),
];

/// The remedy for replicas that differ, unless all can be repaired.
const KEEP: &str = "fix the cause, which is a nondeterministic state machine, bad hardware or a power cut before release 0.1.4, and delete no replica: no quorum of \
                    equal voters could rebuild it; start any hosts that are down and verify again, or stop \
                    the group's clients, run `longboat cluster backup --to DIR` on a host whose state is right, and \
                    roll the group back to that; --json says which groups are `repairable` instead";

#[derive(Debug, clap::Args)]
pub(super) struct Verify {
    /// The groups to compare [default: all]
    #[arg(value_name = "GROUP", value_parser = clap::value_parser!(u64).range(1..))]
    groups: Vec<u64>,
    /// How long each group may take, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl Verify {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let groups = Some(self.groups).filter(|groups| !groups.is_empty());
        let args = json!({ "groups": groups, "timeout_ms": self.timeout.as_millis() as u64 });
        let (groups, mut report) = host.request_rows("verify", args)?;
        report["groups"] = groups.into();
        host.print(&report, |out| print(out, &report))?;
        Ok(report["verified"] == true)
    }
}

fn print(out: &mut Out, report: &Value) -> Outcome<()> {
    note_gaps(&report["coverage"]);
    let mut counts = format!("{} equal, {} with a single replica", report["equal"], report["single"]);
    for (outcome, remedy) in OUTCOMES {
        let groups: Vec<_> = items(&report["groups"]).iter().filter(|group| group["outcome"] == outcome).collect();
        if groups.is_empty() {
            continue;
        }
        counts += &format!(", {} {outcome}", groups.len());
        let rows: Vec<_> = groups.iter().take(LISTED_MAX).map(|group| row(group)).collect();
        out.table(["GROUP", "OUTCOME", "INDEX", "DIFFERING HOSTS", "CAUSE"], &rows)?;
        if groups.len() > LISTED_MAX {
            out.line(format!("{} more; --json lists all", groups.len() - LISTED_MAX))?;
        }
        let is_needed = outcome == "differs" && groups.iter().any(|group| group["repairable"] != true);
        out.line(format!("remedy: {}", if is_needed { KEEP } else { remedy }))?;
        out.line("")?;
    }
    out.line(format!("{}: {counts}", if report["verified"] == true { "verified" } else { "NOT verified" }))
}

fn row(group: &Value) -> [String; 5] {
    let differing: Vec<_> = items(&group["differing"]).iter().map(cell).collect();
    let differing = match differing.is_empty() {
        true if group["outcome"] == "differs" => "no majority".to_owned(),
        true => "-".to_owned(),
        false => differing.join(","),
    };
    let [id, outcome, index, cause] = ["group", "outcome", "index", "cause"].map(|name| cell(&group[name]));
    [id, outcome, index, differing, cause]
}
