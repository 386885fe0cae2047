//! `longboat rebalance`, `decommission` and `repair`: move replicas through the admin socket of any host.

use crate::progress::Progress;
use crate::target::RunningHost;
use crate::text::{Out, cell, items, note};
use crate::{Outcome, confirm, time_within};
use clap::{Args, Subcommand, value_parser};
use serde_json::{Value, json};
use std::time::Duration;

/// How long the host may send nothing. It reports several times per second, except while it surveys the cluster.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// The most groups that a warning names. The JSON has all groups.
const LISTED_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Move replicas until the hosts are even and each group is spread over the zones.
    ///
    /// Run this on any host. It also replaces lost replicas. If it is interrupted, run it again.
    Rebalance {
        #[command(flatten)]
        aims: Aims,
        #[command(flatten)]
        run: Run,
    },
    /// Move all replicas off a host, which may be down, and retire it. With gossip, its ID can never be used again.
    ///
    /// Run this on a host that stays. It also rebalances the others. If it is interrupted, run it again.
    Decommission {
        /// The ID of the host to remove.
        host: u64,
        /// End an unfinished decommission, so that the host takes replicas again.
        #[arg(long, conflicts_with_all = ["dry_run", "replicas", "min_zones", "no_balance"])]
        undo: bool,
        /// Retire the host even if a group may exist only on it and on other hosts that are down.
        #[arg(long, conflicts_with = "undo")]
        accept_data_loss: bool,
        #[command(flatten)]
        aims: Aims,
        #[command(flatten)]
        run: Run,
    },
    /// Replace the replicas of a host that lost its data directory.
    ///
    /// First start that host with an empty directory and its old ID. Run this on any host. If it is interrupted, run it
    /// again.
    Repair {
        /// The ID of the host to repair.
        host: u64,
        /// Also rebuild a replica that may have the only copy of some writes.
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        run: Run,
    },
}

#[derive(Debug, Default, Args)]
pub(crate) struct Aims {
    /// Add or remove voters until each group has this many, up to 15 [default: each keeps its size]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=15))]
    replicas: Option<u32>,
    /// The fewest zones that a group may span, up to 15 [default: as many as it spans now]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=15))]
    min_zones: Option<u32>,
    /// Move no replica only to even out the hosts.
    #[arg(long)]
    no_balance: bool,
    /// Do not ask before --replicas 1 or 2.
    #[arg(long, requires = "replicas")]
    yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    target: RunningHost,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// The most moves under way, up to 1024 [default: 32]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    concurrency: Option<u32>,
    /// The most moves under way to one host, up to 1024 [default: 8]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    per_host: Option<u32>,
    /// The most moves started per second, up to 1024 [default: 50]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    rate: Option<u32>,
    /// Give up when no move has finished for this long, up to 7d.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time_within(1, 604_800_000))]
    timeout: Duration,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Runs a command and returns whether it left no group out.
pub(crate) fn run(command: Command) -> Outcome<bool> {
    match command {
        Command::Rebalance { aims, run } => run.moves(json!({ "command": "rebalance" }), &aims),
        Command::Decommission { host, undo: false, accept_data_loss, aims, run } => {
            run.moves(request_for("decommission", host, accept_data_loss), &aims)
        }
        Command::Decommission { host, undo: true, run, .. } => {
            let request = json!({ "command": "undo_decommission", "host": host });
            let result = crate::admin::request(&run.target.client()?, &request, run.timeout.min(SILENCE_MAX), drop)?;
            let text = format!("host {host} stays in the cluster; `longboat rebalance` gives it replicas");
            Out::with(|out| if run.json { out.json(&result) } else { out.line(text) }).map(|()| true)
        }
        Command::Repair { host, accept_data_loss, run } => {
            run.moves(request_for("repair", host, accept_data_loss), &Aims::default())
        }
    }
}

fn request_for(command: &str, host: u64, accept_data_loss: bool) -> Value {
    let mut request = json!({ "command": command, "host": host });
    if accept_data_loss {
        request["options"]["accept_data_loss"] = true.into();
    }
    request
}

impl Run {
    fn moves(&self, mut request: Value, aims: &Aims) -> Outcome<bool> {
        if let Some(risk) = aims.replicas.and_then(|count| confirm::risk_of_replicas(count.into())) {
            confirm::or_warn(&risk, !(aims.yes || self.json || self.dry_run))?;
        }
        let options = json!({
            "dry_run": self.dry_run,
            "replicas": aims.replicas,
            "min_zones": aims.min_zones,
            "no_balance": aims.no_balance,
            "concurrency": self.concurrency,
            "per_host": self.per_host,
            "rate": self.rate,
            "stall_timeout_ms": self.timeout.as_millis() as u64,
        });
        options.as_object().into_iter().flatten().for_each(|(name, value)| request["options"][name] = value.clone());
        let (mut steps, mut progress) = (Vec::new(), Progress::default());
        let mut report = crate::admin::request(&self.target.client()?, &request, SILENCE_MAX, |line| match line {
            Value::Array(page) => steps.extend(page),
            line => show(&mut progress, &line),
        })?;
        drop(progress);
        report["steps"] = steps.into();
        Out::with(|out| if self.json { out.json(&report) } else { print(out, &report) })?;
        warn(&report);
        Ok(report["complete"] == true)
    }
}

fn show(progress: &mut Progress, line: &Value) {
    let [done, running, remaining] = ["done", "running", "remaining"].map(|name| line[name].as_u64().unwrap_or(0));
    let total = done + running + remaining;
    let problem = line["problem"].as_str().map(|text| format!("; {text}")).unwrap_or_default();
    progress.show(done, total, &format!("{done}/{total} steps done, {running} under way{problem}"));
}

fn print(out: &mut Out, report: &Value) -> Outcome<()> {
    let (steps, hosts, is_dry_run) = (items(&report["steps"]), items(&report["hosts"]), report["dry_run"] == true);
    if is_dry_run && !steps.is_empty() {
        let row = |step: &Value| ["group", "action", "replica", "from", "to", "reason"].map(|name| cell(&step[name]));
        out.table(["GROUP", "ACTION", "REPLICA", "FROM", "TO", "REASON"], &steps.iter().map(row).collect::<Vec<_>>())?;
        out.line("")?;
    }
    let row = |host: &Value| ["host", "zone", "state", "before", "after"].map(|name| cell(&host[name]));
    out.table(["HOST", "ZONE", "STATE", "BEFORE", "AFTER"], &hosts.iter().map(row).collect::<Vec<_>>())?;
    out.line("")?;
    out.line(match is_dry_run {
        true => format!("steps planned: {}; nothing was changed", steps.len()),
        false => format!("steps done: {}", steps.len()),
    })?;
    hosts.iter().filter(|host| host["state"] == "retired").try_for_each(|host| {
        out.line(format!(
            "host {} is retired; stop it, delete it from any static peers, and replace it in any seeds",
            cell(&host["host"])
        ))
    })
}

/// Names the groups that were left out.
fn warn(report: &Value) {
    let (skipped, unhealthy) = (items(&report["skipped"]), items(&report["unhealthy"]));
    for group in skipped.iter().take(LISTED_MAX) {
        note(format_args!("warning: group {} was skipped: {}", cell(&group["group"]), cell(&group["message"])));
    }
    if skipped.len() > LISTED_MAX {
        note(format_args!("warning: {} more groups were skipped; --json lists all", skipped.len() - LISTED_MAX));
    }
    if !unhealthy.is_empty() {
        let listed: Vec<_> = unhealthy.iter().take(LISTED_MAX).map(cell).collect();
        let (count, more) = (unhealthy.len(), if unhealthy.len() > LISTED_MAX { ", ..." } else { "" });
        note(format_args!(
            "warning: groups left alone because a member does not run: {count} ({}{more}); `longboat cluster health` \
             has the remedy",
            listed.join(", ")
        ));
    }
    let is_impaired = |host: &&Value| host["health"].is_object() && host["health"]["cause"] != "draining";
    for host in items(&report["hosts"]).iter().filter(is_impaired).take(LISTED_MAX) {
        let [id, state, cause] = [&host["host"], &host["health"]["state"], &host["health"]["cause"]].map(cell);
        note(format_args!(
            "warning: host {id} is {state} ({cause}), so it gets only the replicas that no other host can take"
        ));
    }
    let unsurveyed: Vec<_> = items(&report["unsurveyed"]).iter().map(cell).collect();
    if !unsurveyed.is_empty() {
        note(format_args!(
            "warning: groups may be missing from this list, because the catalog or another host did not answer, so it \
             is unknown what was on the hosts with these IDs: {}",
            unsurveyed.join(", ")
        ));
    }
    if let Some(obstacle) = report["obstacle"].as_str() {
        note(format_args!("warning: {obstacle}"));
    }
}
