//! `longboat cluster set`: shows or changes the policy that the controller follows.

use super::Session;
use crate::text::{cell, note};
use crate::{Outcome, confirm, time_within};
use serde_json::{Map, Value};
use std::time::Duration;

/// The longest repair delay, in milliseconds: 30 days.
const REPAIR_AFTER_MS_MAX: u64 = 2_592_000_000;

#[derive(Debug, clap::Args)]
pub(super) struct Set {
    /// How long a host may be down before its replicas are rebuilt elsewhere, from 1s to 30d, or `off` to repair
    /// nothing [initially: 10m]
    #[arg(long, value_name = "TIME|off", value_parser = repair_after)]
    repair_after: Option<Value>,
    /// The voters of each group, from 1 to 15, or `keep` to leave each group at its size [initially: keep]
    #[arg(long, value_name = "N|keep", value_parser = replicas)]
    replicas: Option<Value>,
    /// Move replicas to fill new hosts, even out the others and spread groups over the zones [initially: off]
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
        if let Some(risk) = self.risk(host)? {
            confirm::or_warn(&risk, !self.yes && !host.is_json())?;
        }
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

    /// The redundancy that a change of `--replicas` would cost.
    fn risk(&self, host: &Session) -> Outcome<Option<String>> {
        let Some(count) = self.replicas.as_ref().and_then(Value::as_u64) else { return Ok(None) };
        let current = host.request("set", Map::new().into())?["replicas"].as_u64();
        let lowering =
            |before| format!("each group shrinks from {before} voters to {count}, and survives fewer failures");
        Ok(confirm::risk_of_replicas(count).or(current.filter(|before| count < *before).map(lowering)))
    }
}
