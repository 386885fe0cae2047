//! The `rebalance`, `decommission` and `repair` requests. Each is cancelled when its client disconnects.

use super::commands::Outcome;
use super::request::Moves;
use super::server::Reply;
use crate::{NodeHost, RebalanceOptions, RebalanceProgress};
use longboat_cluster::blocking::block_on;
use longboat_cluster::planner::Goal;
use serde_json::json;
use std::ops::ControlFlow;

pub(super) fn run(host: &NodeHost, goal: Goal, moves: &Moves, reply: &mut Reply) -> Outcome {
    let options = options(moves);
    let progress = |progress: &RebalanceProgress| match reply.progress(progress) {
        Ok(()) => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    };
    let mut report = block_on(host.cluster().pursue(goal, options, progress))?;
    let steps = std::mem::take(&mut report.steps);
    reply.rows(&steps)?;
    let mut result = serde_json::to_value(&report)?;
    result["steps"] = steps.len().into();
    result["skipped"] = report
        .skipped
        .iter()
        .map(|s| json!({ "group": s.group, "reason": s.reason, "message": s.reason.to_string() }))
        .collect();
    Ok(result)
}

fn options(moves: &Moves) -> RebalanceOptions {
    let mut options = RebalanceOptions::default();
    options.plan.replicas = moves.replicas;
    options.plan.min_zones = moves.min_zones;
    options.plan.balance = !moves.no_balance;
    options.dry_run = moves.dry_run;
    options.concurrent_moves = moves.concurrency.unwrap_or(options.concurrent_moves);
    options.concurrent_moves_per_host = moves.per_host.unwrap_or(options.concurrent_moves_per_host);
    options.moves_per_second = moves.rate.unwrap_or(options.moves_per_second);
    options.stall_timeout = moves.stall_timeout_ms.map_or(options.stall_timeout, |timeout| timeout.millis());
    options.accept_data_loss = moves.accept_data_loss;
    options
}
