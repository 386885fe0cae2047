//! The findings about hosts that hinder a repair.

use super::finding::{Finding, FindingKind};
use crate::controller::{ControllerStatus, Trouble};
use crate::survey::Survey;
use longboat_raft::HostId;
use std::collections::BTreeMap;

pub(super) fn list(survey: &Survey, controller: Option<&ControllerStatus>) -> Vec<Finding> {
    // Only the hosts that a machine has contacted know of its claim.
    let claims: BTreeMap<_, _> = survey.answers().flat_map(|(_, report)| report.setup.claims.iter().cloned()).collect();
    let claims = claims.into_iter().filter(|(host, _)| !survey.departures.is_retired(*host));
    let troubles = controller.into_iter().flat_map(|status| &status.troubles).map(of_trouble);
    claims.map(|(host, address)| of_claim(survey, host, &address)).chain(troubles).collect()
}

fn of_claim(survey: &Survey, host: HostId, address: &str) -> Finding {
    let remedy = match survey.report(host) {
        Some(_) => {
            format!("host {host} still runs; stop the machine that is not wanted, or give the new one another host ID")
        }
        None => format!(
            "if the old machine is gone for good, run `longboat cluster replace {host}`; add `--address {address}` if it is a static peer"
        ),
    };
    let cause = format!("a new machine at {address} claims host ID {host}, and awaits approval");
    Finding::new(FindingKind::ReplacementPending, [host], cause, remedy)
}

fn of_trouble(trouble: &Trouble) -> Finding {
    match trouble {
        Trouble::Crashing(host) => Finding::new(
            FindingKind::HostCrashing,
            [*host],
            format!(
                "host {host} keeps restarting; unless repair is off, the controller moves its replicas away after the repair delay"
            ),
            format!(
                "fix what the log of host {host} names; this ends once it has stayed up for the repair delay, and at least 30 s"
            ),
        ),
        Trouble::Failing(host, machine, error) => Finding::new(
            FindingKind::TargetFails,
            [*host],
            format!("the controller avoids host {host} for {machine:?}, because its last move there failed: {error}"),
            format!("fix the cause, then restart host {host}"),
        ),
    }
}
