//! `longboat cluster replace`: hands a host ID to a new machine, and rebuilds its replicas there.

use super::Session;
use crate::text::{cell, note};
use crate::{Outcome, time_within};
use longboat::Address;
use serde_json::json;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct Replace {
    /// The ID under which the new machine runs.
    host: u64,
    /// The new machine's Raft address, if the hosts have static peers. Update their configuration too.
    #[arg(long, value_name = "ADDRESS")]
    address: Option<Address>,
    /// How long to wait for the new machine to answer, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl Replace {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let Self { host: id, address, timeout } = self;
        if address.is_none() && !host.is_json() {
            note(format_args!("waiting for host {id}; if it is a static peer that has moved, this needs --address"));
        }
        let result = host
            .request("replace", json!({ "host": id, "address": address, "timeout_ms": timeout.as_millis() as u64 }))?;
        if !result["obstacle"].is_null() {
            note(format_args!("warning: {}", cell(&result["obstacle"])));
        }
        for other in result["unreached"].as_array().into_iter().flatten() {
            note(format_args!(
                "warning: host {} has not answered, and may lack the new address; repeat this command once it runs",
                cell(other)
            ));
        }
        let is_complete = result["complete"] == true;
        host.print(&result, |out| match is_complete {
            true if result["steps"] == 0 && !result["already_at"].is_null() => out.line(format!(
                "{}: host {id} already answers at {}, and has no member to repair; if that is the old machine, stop \
                 it and run this again",
                if address.is_some() { "the address was passed on" } else { "nothing was replaced" },
                cell(&result["already_at"])
            )),
            true if result["steps"] == 0 => out.line(format!(
                "host {id} is accepted, and this command has rebuilt no replica; after a recovery the groups must grow \
                 again, so wait until `longboat cluster health` passes"
            )),
            true => out.line(format!("host {id} has all its replicas; steps done: {}", cell(&result["steps"]))),
            false => out.line(format!(
                "host {id} is accepted, but some groups are not repaired; see `longboat cluster health`"
            )),
        })?;
        Ok(is_complete)
    }
}
