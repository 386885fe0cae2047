//! `longboat cluster hosts`.

use super::Session;
use super::health::{Wait, note_gaps};
use crate::Outcome;
use crate::report::ailment;
use crate::text::{cell, items, note, size};
use clap::Args;
use serde_json::Value;
use std::collections::BTreeMap;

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
            note_shared_addresses(items(&result["hosts"]));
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

fn note_shared_addresses(hosts: &[Value]) {
    let mut owners = BTreeMap::new();
    for host in hosts.iter().filter(|host| host["condition"] != "retired") {
        if let Some(address) = host["address"].as_str()
            && let Some(other) = owners.insert(address, &host["host"])
        {
            let (id, remedy) = (&host["host"], "check discovery.advertised_address on both");
            note(format_args!("warning: hosts {other} and {id} have the same address, {address}; {remedy}"));
        }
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
