//! `longboat cluster ranges`.

use super::Session;
use super::health::Wait;
use crate::Outcome;
use crate::report::key;
use crate::text::{cell, items, note};
use clap::Args;
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub(super) struct Ranges {
    /// List only those of this key space.
    #[arg(long, value_name = "NAME")]
    space: Option<String>,
    #[command(flatten)]
    wait: Wait,
}

impl Ranges {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let mut args = self.wait.args();
        args["space"] = json!(self.space);
        let (ranges, mut result) = host.request_rows("ranges", args)?;
        result["ranges"] = ranges.into();
        host.print(&result, |out| {
            let rows: Vec<_> = items(&result["ranges"]).iter().map(row).collect();
            out.table(["SPACE", "START", "END", "GROUP", "SIZE", "LEADER", "HOSTS", "STATE", "VERSION"], &rows)
        })?;
        let faults = items(&result["faults"]);
        if !host.is_json() {
            for silent in items(&result["unreachable"]) {
                note(format_args!("warning: host {silent} did not answer, so ranges may be missing or outdated"));
            }
            for group in items(&result["stopped"]) {
                note(format_args!(
                    "warning: range {group} is stopped or has no state, and so is not listed; see `longboat cluster health`"
                ));
            }
            if items(&result["ranges"]).is_empty() {
                note(format_args!("no group reports such a range; `longboat cluster groups` lists all groups"));
            }
            faults.iter().for_each(|fault| note(format_args!("longboat: {}", cell(fault))));
        }
        Ok(faults.is_empty())
    }
}

fn row(range: &Value) -> [String; 9] {
    let hosts = items(&range["hosts"]).iter().map(cell).collect::<Vec<_>>().join(",");
    let [space, group, size, leader, state, version] =
        ["space", "group", "size", "leader", "state", "version"].map(|name| cell(&range[name]));
    [space, key(&range["start"]), key(&range["end"]), group, size, leader, hosts, state, version]
}
