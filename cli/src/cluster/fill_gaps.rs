//! `longboat cluster fill-gaps`.

use super::Session;
use crate::{Outcome, time_within};
use serde_json::json;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct FillGaps {
    /// The key space, which the host must have.
    space: String,
    /// The hosts that get a voter of each new range.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', required = true)]
    onto: Vec<u64>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// The time limit, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl FillGaps {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let space = self.space;
        if !self.yes {
            host.confirm(&format!("Give up the rows of the lost ranges of {space:?}? Restore any backup first."))?;
        }
        let args = json!({ "space": space, "hosts": self.onto, "timeout_ms": self.timeout.as_millis() as u64 });
        host.print(&host.request("fill_gaps", args)?, |out| {
            out.line(format_args!("every key of {space} has a range"))
        })?;
        Ok(true)
    }
}
