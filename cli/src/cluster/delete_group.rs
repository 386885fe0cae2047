//! `longboat cluster delete-group`.

use super::Session;
use crate::{Outcome, time_within};
use longboat::{ClusterError, RangeVersion};
use serde_json::json;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct DeleteGroup {
    /// The group's ID, which only a restore can use again.
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    group: u64,
    /// Delete a range only if it still has this version, and so the keys that you have seen. `any` skips that check.
    #[arg(long, value_name = "VERSION", value_parser = version)]
    if_version: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// The time limit, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl DeleteGroup {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let group = self.group;
        if !self.yes {
            host.confirm(&format!("Delete group {group} and all its data for good?"))?;
        }
        let mut args = json!({ "group": group, "timeout_ms": self.timeout.as_millis() as u64 });
        if let Some(version) = self.if_version {
            args["if_version"] = version.into();
        }
        host.print(&host.request("delete_group", args)?, |out| out.line(format_args!("deleted group {group}")))?;
        Ok(true)
    }
}

fn version(text: &str) -> Result<String, ClusterError> {
    if text != "any" {
        text.parse::<RangeVersion>()?;
    }
    Ok(text.to_owned())
}
