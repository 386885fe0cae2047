//! `longboat cluster cleanup`.

use super::Session;
use crate::Outcome;
use crate::text::{cell, items};
use serde_json::{Value, json};

#[derive(Debug, clap::Args)]
pub(super) struct Cleanup {
    /// Delete their data, which cannot be undone. Without this flag they are only listed.
    #[arg(long)]
    yes: bool,
}

impl Cleanup {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let report = host.request("cleanup", json!({ "remove": self.yes }))?;
        let [remaining, removed, unreachable] =
            ["remaining", "removed", "unreachable"].map(|name| items(&report[name]));
        let row = |stray: &Value, data: &str| {
            let [host, group, replica, epoch, reason] =
                ["host", "group", "replica", "epoch", "reason"].map(|name| cell(&stray[name]));
            [host, group, replica, epoch, reason, data.to_owned()]
        };
        let mut rows = Vec::from_iter(removed.iter().map(|stray| row(stray, "deleted")));
        rows.extend(remaining.iter().map(|stray| row(stray, "kept")));
        host.print(&report, |out| {
            match rows.is_empty() {
                true => out.line("no stray replicas")?,
                false => out.table(["HOST", "GROUP", "REPLICA", "EPOCH", "REASON", "DATA"], &rows)?,
            }
            for host in unreachable {
                out.line(format!("host {} did not answer, and may have some", cell(host)))?;
            }
            let clashes = remaining.iter().filter(|stray| stray["reason"] == "clash").count();
            if clashes > 0 {
                out.line("a clash is always kept: to give up one of the two groups, run `longboat stop-replica GROUP` and `longboat remove-data GROUP --yes` on its hosts")?;
            }
            match (remaining.len() > clashes, self.yes) {
                (false, _) => Ok(()),
                (true, false) => out.line("repeat this with --yes to delete the data of those that are no clash"),
                (true, true) => out.line("a superseded replica is kept while its group has no leader"),
            }
        })?;
        Ok(remaining.is_empty() && unreachable.is_empty())
    }
}
