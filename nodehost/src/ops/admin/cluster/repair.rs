//! The `set` and `replace` requests.

use super::super::request::{Timeout, Within};
use super::{Failure, Progress, Reply};
use crate::{Address, HostId, NodeHost, PolicyChange, RebalanceOptions, RebalanceProgress};
use longboat_cluster::blocking::block_on;
use longboat_cluster::planner::Goal;
use serde::Deserialize;
use serde_json::{Value, json};
use std::ops::ControlFlow;
use std::time::Duration;

/// How long the catalog has to answer.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The changes to the policy. An absent field keeps its value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Set {
    repair_after_ms: Option<Setting<Within<1000, 2_592_000_000>>>,
    replicas: Option<Setting<Within<1, 15>>>,
    balance: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", expecting = "expected \"off\", or a number within the setting's range")]
enum Setting<T> {
    Off,
    #[serde(untagged)]
    On(T),
}

impl<T> Setting<T> {
    fn value(self) -> Option<T> {
        if let Self::On(value) = self { Some(value) } else { None }
    }
}

pub(super) fn set(host: &NodeHost, args: Set, reply: &mut Reply) -> Result<Value, Failure> {
    let mut change = PolicyChange::default();
    if let Some(delay) = args.repair_after_ms {
        change = change.repair_after(delay.value().map(Within::millis));
    }
    if let Some(replicas) = args.replicas {
        change = change.replicas(replicas.value().map(Within::count));
    }
    if let Some(balance) = args.balance {
        change = change.balance(balance);
    }
    let policy = reply.wait(host.cluster().set_policy(change, CATALOG_TIMEOUT))?;
    let repair_after_ms = policy.repair_after.map(|delay| delay.as_millis() as u64);
    Ok(json!({ "repair_after_ms": repair_after_ms, "replicas": policy.replicas, "balance": policy.balance }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Replace {
    host: u64,
    address: Option<Address>,
    timeout_ms: Timeout,
}

pub(super) fn replace(host: &NodeHost, args: Replace, reply: &mut Reply) -> Result<Value, Failure> {
    let running = host.hosts().into_iter().find(|known| known.host == HostId(args.host) && known.connected);
    let running_at = running.and_then(|known| known.address);
    let unreached =
        reply.wait(host.cluster().accept_replacement(HostId(args.host), args.address, args.timeout_ms.millis()))?;
    let progress = |steps: &RebalanceProgress| {
        let total = steps.done + steps.running + steps.remaining;
        match reply.progress(&Progress::new("rebuilding replicas", steps.done as _, total as _)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    };
    let report =
        block_on(host.cluster().pursue(Goal::Repair(HostId(args.host)), RebalanceOptions::default(), progress));
    let report = report.map_err(|error| Failure::new("repair_failed", error.to_string()))?;
    Ok(json!({
        "host": args.host,
        "already_at": running_at,
        "unreached": unreached,
        "complete": report.complete,
        "steps": report.steps.len(),
        "skipped": report.skipped,
        "obstacle": report.obstacle,
    }))
}
