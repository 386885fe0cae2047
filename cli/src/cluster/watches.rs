//! `longboat cluster watches` and `longboat cluster unwatch`.

use super::Session;
use crate::report::key;
use crate::text::{cell, items, note};
use crate::{Outcome, time_within};
use clap::Args;
use serde_json::{Value, json};
use std::time::Duration;

#[derive(Debug, Args)]
pub(super) struct Watches {
    /// Consider only the watches of this key space.
    #[arg(long, value_name = "NAME")]
    space: Option<String>,
    /// How long each host and each range may take to answer, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub(super) struct Unwatch {
    /// The watches' IDs from `longboat cluster watches`, or names that only one watch has.
    #[arg(value_name = "WATCH", required = true)]
    watches: Vec<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    among: Watches,
}

impl Watches {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let (watches, mut result) = host.request_rows("watches", self.args())?;
        result["watches"] = watches.into();
        host.print(&result, |out| match items(&result["watches"]) {
            [] => out.line("no watches"),
            watches => {
                let rows = Vec::from_iter(watches.iter().map(row));
                out.table(["SPACE", "NAME", "ID", "START", "END", "RANGES", "LAG", "STATE"], &rows)
            }
        })?;
        Ok(have_all_answered(host, &result))
    }

    fn args(&self) -> Value {
        json!({ "space": self.space, "timeout_ms": self.timeout.as_millis() as u64 })
    }
}

impl Unwatch {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        if !self.yes {
            let names = self.watches.join(", ");
            host.confirm(&format!("Remove {names}? A consumer that returns will have missed changes."))?;
        }
        let mut args = self.among.args();
        args["watches"] = self.watches.into();
        let (removed, mut result) = host.request_rows("unwatch", args)?;
        result["removed"] = removed.into();
        host.print(&result, |out| {
            let line = |watch: &Value| format!("removed the watch {} of {}", cell(&watch["id"]), cell(&watch["space"]));
            items(&result["removed"]).iter().try_for_each(|watch| out.line(line(watch)))
        })?;
        Ok(have_all_answered(host, &result))
    }
}

/// Whether all known ranges have answered. Warns of the ranges and hosts that have not.
fn have_all_answered(host: &Session, result: &Value) -> bool {
    if !host.is_json() {
        for silent in items(&result["unreachable"]) {
            note(format_args!("warning: host {silent} did not answer, so ranges that only it has were skipped"));
        }
        for group in items(&result["unanswered"]) {
            note(format_args!("longboat: range {group} did not answer; see `longboat cluster health`"));
        }
    }
    items(&result["unanswered"]).is_empty()
}

fn row(watch: &Value) -> [String; 8] {
    let [space, name, id, ranges, lag] = ["space", "name", "id", "ranges", "lag_bytes"].map(|name| cell(&watch[name]));
    let state = if watch["expired"] == true { "expired" } else { "live" };
    [space, name, id, key(&watch["start"]), key(&watch["end"]), ranges, lag, state.to_owned()]
}
