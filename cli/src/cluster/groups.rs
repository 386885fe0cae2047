//! `longboat cluster groups`.

use super::Session;
use super::health::{Wait, note_gaps};
use crate::Outcome;
use crate::text::{cell, items, note};
use clap::{Args, value_parser};
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub(super) struct Groups {
    /// List only those that lack a quorum, a leader or a member, or are impaired.
    #[arg(long)]
    unhealthy: bool,
    /// List only those with a member on this host.
    #[arg(long, value_name = "HOST")]
    host: Option<u64>,
    /// List only those with a higher ID.
    #[arg(long, value_name = "GROUP")]
    after: Option<u64>,
    /// The most groups to list, up to 1000000.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    #[command(flatten)]
    wait: Wait,
}

impl Groups {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let mut args = self.wait.args();
        (args["unhealthy"], args["host"]) = (json!(self.unhealthy), json!(self.host));
        (args["after"], args["limit"]) = (json!(self.after), json!(self.limit));
        let (groups, mut result) = host.request_rows("groups", args)?;
        result["groups"] = groups.into();
        host.print(&result, |out| {
            let rows: Vec<_> = items(&result["groups"]).iter().map(row).collect();
            out.table(["GROUP", "STATE", "LEADER", "HOSTS", "TERM", "LAG", "CAUSE"], &rows)
        })?;
        if !host.is_json() {
            note_gaps(&result["coverage"]);
            if let Some(next) = result["next"].as_u64() {
                note(format_args!("{} more; add --after {next}, or raise --limit", result["remaining"]));
            }
        }
        Ok(true)
    }
}

fn row(group: &Value) -> [String; 7] {
    let member = |member: &Value| match member["kind"].as_str() {
        Some("witness") => format!("{}w", member["host"]),
        Some("non_voting") => format!("{}n", member["host"]),
        _ => cell(&member["host"]),
    };
    let hosts = items(&group["members"]).iter().map(member).collect::<Vec<_>>().join(",");
    let causes = items(&group["causes"]).iter().map(cell).collect::<Vec<_>>().join("; ");
    let [id, state, leader, term, lag] = ["group", "condition", "leader", "term", "lag"].map(|name| cell(&group[name]));
    [if group["is_catalog"] == true { format!("{id} (catalog)") } else { id }, state, leader, hosts, term, lag, causes]
}
