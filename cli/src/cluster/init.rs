//! `longboat cluster init`.

use super::{Session, restore};
use crate::Outcome;
use crate::text::{Out, cell, items};
use longboat::OnlineRestoreReport;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
pub(super) struct Init {
    /// Found a new cluster on this host and all that it knows. They must be empty, and wait for this.
    #[arg(long, conflicts_with = "rebuild")]
    new: bool,
    /// Fill the new cluster from this backup, export or directory of exports: a path or s3://bucket/prefix, which the
    /// host's process reads. Repeat the command to resume.
    #[arg(long, value_name = "DIR", requires = "new")]
    from: Option<PathBuf>,
    #[command(flatten)]
    source: restore::Source,
    /// Replace a catalog that has no quorum by a new one, built from what the hosts have. This resets the policy.
    #[arg(long)]
    rebuild: bool,
    /// The hosts that are off, and need not answer. They stop serving if they return.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', requires = "rebuild")]
    lost: Vec<u64>,
    /// The time limit, at most 1h. With --from, the time without progress, at most 7 days. [default: 1m, or 24h]
    #[arg(long, value_name = "TIME", value_parser = crate::time_within(1, 604_800_000))]
    timeout: Option<Duration>,
}

impl Init {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        if let Some(from) = &self.from {
            return init_from(host, self.source.args(host, from, self.timeout.unwrap_or(RESTORE_TIMEOUT))?);
        }
        let timeout_ms = self.timeout.unwrap_or(TIMEOUT).as_millis() as u64;
        let args = json!({ "new": self.new, "rebuild": self.rebuild, "lost": self.lost, "timeout_ms": timeout_ms });
        let report = host.request("init", args)?;
        host.print(&report, |out| {
            out.line(match (self.new, report["created"] == true) {
                (true, _) => "founded a new cluster",
                (false, true) => "created the catalog",
                (false, false) => "the cluster has a catalog already",
            })?;
            print(out, &report)
        })?;
        Ok(true)
    }
}

fn init_from(host: &Session, args: Value) -> Outcome<bool> {
    let (groups, mut fields) = host.request_rows("init_from", args)?;
    fields["restore"]["groups"] = groups.into();
    let report: OnlineRestoreReport = serde_json::from_value(fields["restore"].clone())?;
    host.print(&fields, |out| {
        out.line("founded a new cluster from the backup")?;
        print(out, &fields["init"])?;
        restore::print(out, &report)
    })?;
    Ok(report.is_complete())
}

fn print(out: &mut Out, report: &Value) -> Outcome<()> {
    let list = |hosts: &Value| items(hosts).iter().map(cell).collect::<Vec<_>>().join(", ");
    out.field("cluster", cell(&report["record"]["cluster"]))?;
    out.field("generation", cell(&report["record"]["generation"]))?;
    out.field("hosts", list(&report["hosts"]))?;
    out.field("catalog on", list(&report["voters"]))?;
    out.field("groups", cell(&report["groups"]))
}
