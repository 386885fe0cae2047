//! `longboat cluster init`.

use super::Session;
use crate::Outcome;
use crate::text::{cell, items};
use serde_json::{Value, json};
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct Init {
    /// Replace a catalog that has no quorum by a new one, built from what the hosts have. This resets the policy.
    #[arg(long)]
    rebuild: bool,
    /// The hosts that are off, and need not answer. Those that have ranges stop serving if they return.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', requires = "rebuild")]
    lost: Vec<u64>,
    /// The time limit.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = crate::time_within(1, 3_600_000))]
    timeout: Duration,
}

impl Init {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let args = json!({ "rebuild": self.rebuild, "lost": self.lost, "timeout_ms": self.timeout.as_millis() as u64 });
        let report = host.request("init", args)?;
        let list = |hosts: &Value| items(hosts).iter().map(cell).collect::<Vec<_>>().join(", ");
        host.print(&report, |out| {
            out.line(if report["created"] == true {
                "created the catalog"
            } else {
                "the cluster has a catalog already"
            })?;
            out.field("cluster", cell(&report["record"]["cluster"]))?;
            out.field("generation", cell(&report["record"]["generation"]))?;
            out.field("hosts", list(&report["hosts"]))?;
            out.field("catalog on", list(&report["voters"]))?;
            out.field("groups", cell(&report["groups"]))
        })?;
        Ok(true)
    }
}
