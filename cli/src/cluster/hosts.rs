//! `longboat cluster hosts`.

use super::Session;
use super::health::{Wait, note_gaps};
use crate::Outcome;
use crate::report::ailment;
use crate::text::{cell, items, size};
use clap::Args;
use serde_json::Value;

#[derive(Debug, Args)]
pub(super) struct Hosts {
    #[command(flatten)]
    wait: Wait,
}

impl Hosts {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let result = host.request("hosts", self.wait.args())?;
        host.print(&result, |out| {
            note_gaps(&result["coverage"]);
            let header = ["HOST", "STATE", "MEMBERS", "RUNNING", "LEADERS", "FREE", "VERSION", "ZONE", "ADDRESS"];
            let with_address = |host: &Value| {
                let [id, state, members, running, leaders, free, version, zone] = row(host);
                [id, state, members, running, leaders, free, version, zone, cell(&host["address"])]
            };
            out.table(header, &items(&result["hosts"]).iter().map(with_address).collect::<Vec<_>>())
        })?;
        Ok(true)
    }
}

pub(crate) fn row(host: &Value) -> [String; 8] {
    let mut cells = ["host", "condition", "members", "running", "leaders", "disk_free_bytes", "version", "zone"]
        .map(|name| cell(&host[name]));
    if let Some(health) = ailment(&host["health"]).filter(|_| host["condition"] == "up") {
        cells[1] = health;
    }
    if let Some(free) = host["disk_free_bytes"].as_f64() {
        cells[5] = size(free);
    }
    cells
}
