//! `longboat cluster set`: shows or changes the policy that the controller follows.

use super::Session;
use crate::text::{cell, items, note};
use crate::{Outcome, confirm, time_within};
use serde_json::{Map, Value, json};
use std::time::Duration;

/// The longest repair delay, in milliseconds: 30 days.
const REPAIR_AFTER_MS_MAX: u64 = 2_592_000_000;
/// The most groups whose voters are counted before a change of `--replicas`.
const GROUPS_MAX: usize = 100_000;

#[derive(Debug, clap::Args)]
pub(super) struct Set {
    /// How long a host may be down before its replicas are rebuilt elsewhere, from 1s to 30d, or `off` to repair
    /// nothing [initially: 10m]
    #[arg(long, value_name = "TIME|off", value_parser = repair_after)]
    repair_after: Option<Value>,
    /// The voters of each group, from 1 to 15, or `keep` to leave each group at its size [initially: keep]
    #[arg(long, value_name = "N|keep", value_parser = replicas)]
    replicas: Option<Value>,
    /// Move replicas to fill new hosts, even out the others and spread groups over the zones [initially: on]
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", hide_possible_values = true)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    balance: Option<bool>,
    /// Do not ask before a change that reduces redundancy.
    #[arg(long)]
    yes: bool,
}

fn repair_after(text: &str) -> Result<Value, String> {
    match text {
        "off" => Ok(text.into()),
        _ => match time_within(1000, REPAIR_AFTER_MS_MAX)(text) {
            Ok(time) => Ok((time.as_millis() as u64).into()),
            Err(problem) => Err(format!("{problem}, or `off`")),
        },
    }
}

fn replicas(text: &str) -> Result<Value, String> {
    match text.parse::<u8>() {
        Ok(count @ 1..=15) => Ok(count.into()),
        _ if text == "keep" => Ok("off".into()),
        _ => Err("must be from 1 to 15, or `keep`".to_owned()),
    }
}

impl Set {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        self.warn_of_replicas(host)?;
        if self.repair_after.as_ref().is_some_and(|delay| delay == "off") {
            note("warning: with --repair-after off, the replicas of a host that dies are not rebuilt");
        }
        let changes = [
            ("repair_after_ms", self.repair_after),
            ("replicas", self.replicas),
            ("balance", self.balance.map(Value::from)),
        ];
        let changes: Map<_, _> =
            changes.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        let policy = host.request("set", changes.into())?;
        let delay = policy["repair_after_ms"].as_u64().map(|ms| humantime::format_duration(Duration::from_millis(ms)));
        host.print(&policy, |out| {
            out.line(format!("repair after: {}", delay.map_or("off".to_owned(), |delay| delay.to_string())))?;
            let replicas = &policy["replicas"];
            out.line(format!("replicas:     {}", if replicas.is_null() { "keep".to_owned() } else { cell(replicas) }))?;
            out.line(format!("balance:      {}", if policy["balance"] == true { "on" } else { "off" }))
        })?;
        Ok(true)
    }

    /// Names the redundancy that a change of `--replicas` would cost, or would not bring back.
    fn warn_of_replicas(&self, host: &Session) -> Outcome<()> {
        let Some(wanted) = &self.replicas else { return Ok(()) };
        let current = host.request("set", Map::new().into())?["replicas"].as_u64();
        let Some(count) = wanted.as_u64() else {
            if let Some(before @ 1..3) = current {
                note(format_args!(
                    "warning: `keep` restores no voter that --replicas {before} has removed; set --replicas 3 for that"
                ));
            }
            return Ok(());
        };
        let risk = match (confirm::risk_of_replicas(count), current) {
            (Some(risk), _) => Some(risk),
            (None, Some(before)) => (count < before)
                .then(|| format!("each group shrinks from {before} voters to {count}, and survives fewer failures")),
            (None, None) => may_shrink(host, count)?
                .then(|| format!("each group with more than {count} voters shrinks, and survives fewer failures")),
        };
        risk.map_or(Ok(()), |risk| confirm::or_warn(&risk, !self.yes && !host.is_json()))
    }
}

/// Whether a group that the policy resizes has more than `count` voters, or its members are not known.
fn may_shrink(host: &Session, count: u64) -> Outcome<bool> {
    let (groups, listing) = host.request_rows("groups", json!({ "limit": GROUPS_MAX }))?;
    let is_larger = |group: &Value| {
        let members = items(&group["members"]);
        let of_kind = |kind: &str| members.iter().filter(|member| member["kind"] == kind).count() as u64;
        group["is_catalog"] != true && of_kind("witness") == 0 && (members.is_empty() || of_kind("voter") > count)
    };
    Ok(!listing["next"].is_null() || groups.iter().any(is_larger))
}
