//! The commands that operate a running host.

use crate::target::RunningHost;
use crate::text::{Out, cell, items, note};
use crate::{Outcome, report};
use clap::{ArgGroup, Args, Subcommand};
use longboat::{AdminError, FEATURE_LEVEL};
use serde_json::{Value, json};
use std::error::Error;
use std::time::{Duration, Instant};

/// How long `status` waits for a host that is `starting`, and how often it asks.
const START_WAIT: Duration = Duration::from_secs(4);
const START_POLL: Duration = Duration::from_millis(100);
/// The pause between the attempts of `drain --wait`.
const DRAIN_PAUSE: Duration = Duration::from_millis(500);
/// How much longer than a request's own timeout to wait for the host's answer.
const GRACE: Duration = Duration::from_secs(15);

#[derive(Debug, Subcommand)]
pub(crate) enum Live {
    /// Show the state of a running host.
    Status {
        /// Fail unless the host is serving, and all its groups have a quorum and a leader.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        host: Running,
    },
    /// List a running host's replicas.
    Groups {
        /// List only those with a problem, without a leader or under-replicated.
        #[arg(long)]
        unhealthy: bool,
        #[command(flatten)]
        host: Running,
    },
    /// Show one replica, its followers, and the cause and remedy of each problem.
    Group {
        /// The group's ID.
        id: u64,
        #[command(flatten)]
        host: Running,
    },
    /// Move all leaders off a host before a restart; fail if stopping it would interrupt a group.
    ///
    /// The host keeps voting and serving. It takes no leaders until `drain --undo` or a restart, even if this fails.
    Drain {
        /// End the drain.
        #[arg(long)]
        undo: bool,
        /// Repeat the drain until stopping the host would interrupt no group, or until --timeout has passed.
        #[arg(long, conflicts_with = "undo")]
        wait: bool,
        #[command(flatten)]
        host: Running,
    },
    /// Transfer the leadership of a group. The host must have a replica of it.
    #[command(group(ArgGroup::new("target").required(true)))]
    Transfer {
        /// The group's ID.
        group: u64,
        /// The voter that is to lead.
        #[arg(long, value_name = "REPLICA", group = "target")]
        to: Option<u64>,
        /// The host whose voter is to lead.
        #[arg(long, value_name = "HOST", group = "target")]
        to_host: Option<u64>,
        #[command(flatten)]
        host: Running,
    },
    /// Save a snapshot of this host's replica of a group, and compact its log.
    Compact {
        /// The group's ID.
        group: u64,
        #[command(flatten)]
        host: Running,
    },
    /// Stop this host's replica of a group until the host restarts, as before `remove-data`.
    StopReplica {
        /// The group's ID.
        group: u64,
        #[command(flatten)]
        host: Running,
    },
    /// Delete the data of a replica that is stopped, quarantined, superseded or removed. This cannot be undone.
    RemoveData {
        /// The group's ID.
        group: u64,
        /// Confirm the deletion.
        #[arg(long, required = true)]
        yes: bool,
        #[command(flatten)]
        host: Running,
    },
    /// Manage a rolling upgrade.
    #[command(subcommand)]
    Upgrade(Upgrade),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Upgrade {
    /// End a rolling upgrade. Afterwards no host can be rolled back to an older build.
    ///
    /// Run this on one host. It changes nothing unless all known hosts are connected and upgraded.
    Finalize(Running),
}

/// Identifies a running host.
#[derive(Debug, Args)]
pub(crate) struct Running {
    #[command(flatten)]
    target: RunningHost,
    /// How long to wait, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = crate::time_within(1, 3_600_000))]
    timeout: Duration,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

impl Running {
    fn timeout_ms(&self) -> u64 {
        self.timeout.as_millis() as u64
    }

    fn request(&self, request: &Value, progress: impl FnMut(Value)) -> Outcome<Value> {
        let grace = if request.get("timeout_ms").is_some() { GRACE } else { Duration::ZERO };
        Ok(crate::admin::request(&self.target.client()?, request, self.timeout + grace, progress)?)
    }

    /// Asks for the status, and gives a host that has just started time to learn whether it is fenced.
    fn status(&self) -> Outcome<Value> {
        let deadline = Instant::now() + START_WAIT.min(self.timeout);
        loop {
            let status = self.request(&json!({ "command": "status" }), drop)?;
            if status["excluded"] != "starting" || !status["failed"].is_null() || Instant::now() + START_POLL > deadline
            {
                return Ok(status);
            }
            std::thread::sleep(START_POLL);
        }
    }

    /// Sends a request, prints its result as JSON or with `text`, and returns it.
    fn show(&self, request: &Value, text: impl FnOnce(&mut Out, &Value) -> Outcome<()>) -> Outcome<Value> {
        let result = self.request(request, drop)?;
        Out::with(|out| if self.json { out.json(&result) } else { text(out, &result) })?;
        Ok(result)
    }
}

/// Runs a command and returns whether it achieved all that was asked.
pub(crate) fn run(command: Live) -> Outcome<bool> {
    match command {
        Live::Status { check, host } => {
            let status = host.status()?;
            Out::with(|out| if host.json { out.json(&status) } else { report::status(out, &status) })?;
            return Ok(!check || report::state(&status) == report::SERVING);
        }
        Live::Compact { group, host } => {
            let request = json!({ "command": "compact", "group": group, "timeout_ms": host.timeout_ms() });
            host.show(&request, |out, done| {
                out.line(format!("group {group}: the log begins at index {}", done["first_index"]))
            })?
        }
        Live::StopReplica { group, host } => {
            let request = json!({ "command": "stop_replica", "group": group, "timeout_ms": host.timeout_ms() });
            let stopped = format!("group {group}: the replica on this host is stopped");
            let result = host.show(&request, |out, _| out.line(stopped))?;
            if result["quorum_at_risk"] == true {
                note(format_args!(
                    "warning: the other voters of group {group} that are up to date are no quorum, so this replica may \
                     have the only copy of some writes; restart the host to start it again, and do not remove its data \
                     unless you mean to give those up"
                ));
            }
            result
        }
        Live::RemoveData { group, yes: _, host } => {
            let request = json!({ "command": "remove_data", "group": group, "timeout_ms": host.timeout_ms() });
            host.show(&request, |out, _| out.line(format!("group {group}: the data on this host is deleted")))?
        }
        Live::Groups { unhealthy, host } => return groups(&host, unhealthy).map(|()| true),
        Live::Group { id, host } => {
            host.show(&json!({ "command": "group", "group": id, "timeout_ms": host.timeout_ms() }), report::group)?
        }
        Live::Drain { undo: false, wait, host } => return drain(&host, wait),
        Live::Drain { undo: true, host, .. } => {
            host.show(&json!({ "command": "undrain" }), |out, _| out.line("the host accepts leaders again"))?
        }
        Live::Transfer { group, to, to_host, host } => {
            let to = to.map_or_else(|| json!({ "host": to_host }), |replica| json!({ "replica": replica }));
            let request = json!({ "command": "transfer", "group": group, "to": to, "timeout_ms": host.timeout_ms() });
            host.show(&request, |out, done| {
                out.line(format!("group {group}: replica {} leads in term {}", done["leader"], done["term"]))
            })?
        }
        Live::Upgrade(Upgrade::Finalize(host)) => {
            let done = host.show(&json!({ "command": "finalize_upgrade" }), |out, done| {
                let (host, level) = (cell(&done["host"]), &done["finalized_level"]);
                out.line(format!("host {host}: upgrade finalized at level {level}; the other hosts follow"))?;
                let mut factories = done["factories"].as_object().into_iter().flatten();
                factories
                    .try_for_each(|(name, version)| out.line(format!("factory {name}: version {version} finalized")))
            })?;
            if let Some(reason) = done["factories_unchecked"].as_str() {
                note(format_args!("warning: a host may have factories that are not finalized: {reason}"));
            }
            if done["finalized_level"].as_u64() < Some(FEATURE_LEVEL.into()) {
                note(format_args!(
                    "warning: host {} runs an older build, so level {FEATURE_LEVEL} is not finalized; upgrade every \
                     host, then run this command again",
                    cell(&done["host"])
                ));
            }
            done
        }
    };
    Ok(true)
}

/// Returns whether the host is safe to stop.
fn drain(host: &Running, waits: bool) -> Outcome<bool> {
    let (deadline, mut moved) = (Instant::now() + host.timeout, 0);
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let mut report = loop {
        let request = json!({ "command": "drain", "timeout_ms": remaining().as_millis().max(1) as u64 });
        let may_repeat = || waits && remaining() > DRAIN_PAUSE;
        let report = match host.request(&request, drop) {
            // A host that is busy or blocked may answer later.
            Err(error) if may_repeat() && !is_unreachable(&*error) => {
                std::thread::sleep(DRAIN_PAUSE);
                continue;
            }
            outcome => outcome?,
        };
        moved += report["moved"].as_u64().unwrap_or(0);
        let interrupts = ["remaining", "quorum_at_risk"].iter().any(|groups| !items(&report[groups]).is_empty());
        if !interrupts || report["draining"] != true || !may_repeat() {
            break report;
        }
        std::thread::sleep(DRAIN_PAUSE);
    };
    report["moved"] = moved.into();
    Out::with(|out| if host.json { out.json(&report) } else { report::drained(out, &report) })?;
    Ok(report["safe"] == true)
}

/// Whether a request did not reach its host, because of the arguments or because the host does not run.
fn is_unreachable(error: &(dyn Error + 'static)) -> bool {
    error
        .downcast_ref()
        .is_none_or(|error| matches!(error, AdminError::NotListening { .. } | AdminError::Connect { .. }))
}

pub(crate) fn reload_tls(host: &Running) -> Outcome<()> {
    let print = |out: &mut Out, done: &Value| {
        out.line(format!("host {}: TLS files loaded", cell(&done["host"])))?;
        report::tls(out, &done["tls"])
    };
    host.show(&json!({ "command": "reload_tls" }), print).map(drop)
}

/// Prints only after the last page has arrived, because the host disconnects a reader that a pager blocks.
fn groups(host: &Running, unhealthy: bool) -> Outcome<()> {
    let (mut lines, mut rows) = (Vec::new(), Vec::new());
    let result = host.request(&json!({ "command": "groups", "unhealthy": unhealthy }), |page| {
        if host.json {
            lines.extend(items(&page).iter().map(Value::to_string));
        } else {
            rows.extend(items(&page).iter().map(report::group_row));
        }
    })?;
    Out::with(|out| {
        if host.json {
            lines.iter().try_for_each(|line| out.encoded_json(line))
        } else if rows.is_empty() && unhealthy {
            out.line(format!("no unhealthy groups among {}", result["total"]))
        } else {
            out.table(report::GROUP_COLUMNS, &rows)
        }
    })
}
