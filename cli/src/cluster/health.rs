//! `longboat cluster health`, and what the other views share with it.

use super::Session;
use crate::text::{Out, cell, items};
use crate::{Outcome, time_within};
use clap::Args;
use serde_json::{Value, json};
use std::time::Duration;

/// The groups that the text of a finding names.
const LISTED_MAX: usize = 10;

#[derive(Debug, Args)]
pub(super) struct Wait {
    /// How long each host may take to answer, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "1200ms", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
}

impl Wait {
    pub(super) fn args(&self) -> Value {
        json!({ "timeout_ms": self.timeout.as_millis() as u64 })
    }
}

#[derive(Debug, Args)]
pub(super) struct Health {
    #[command(flatten)]
    wait: Wait,
}

impl Health {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let health = host.request("health", self.wait.args())?;
        host.print(&health, |out| print(out, &health))?;
        Ok(health["healthy"] == true)
    }
}

fn print(out: &mut Out, health: &Value) -> Outcome<()> {
    out.line(headline(health))?;
    summary(health).into_iter().try_for_each(|(name, value)| out.field(name, value))?;
    items(&health["findings"]).iter().try_for_each(|finding| {
        out.line("")?;
        out.line(format!("{}: {}", cell(&finding["severity"]), cell(&finding["kind"])))?;
        if finding["group_count"] != 0 {
            out.field("groups", groups(finding))?;
        }
        out.field("cause", cell(&finding["cause"]))?;
        out.field("remedy", cell(&finding["remedy"]))
    })
}

pub(crate) fn headline(health: &Value) -> String {
    let state = if health["healthy"] == true { "healthy" } else { "UNHEALTHY" };
    format!("cluster: {state}, as seen from host {}", cell(&health["coverage"]["host"]))
}

/// The names and values of the lines below the headline.
pub(crate) fn summary(health: &Value) -> Vec<(&'static str, String)> {
    let mut hosts = std::collections::BTreeMap::<_, u64>::new();
    items(&health["hosts"]).iter().for_each(|host| *hosts.entry(cell(&host["condition"])).or_default() += 1);
    let groups = health["groups"].as_object().into_iter().flatten();
    let groups = groups.map(|(condition, count)| (condition.clone(), count.as_u64().unwrap_or(0)));
    let catalog = match health["coverage"]["catalog"].as_str() {
        Some("absent") if !items(&health["coverage"]["unanswered"]).is_empty() => {
            "none that this host knows".to_owned()
        }
        Some("absent") => "none".to_owned(),
        Some("unavailable") => "unavailable; groups whose hosts are all down are not seen".to_owned(),
        _ => cell(&health["coverage"]["catalog"]),
    };
    let mut lines = vec![("hosts", counts(hosts)), ("groups", counts(groups)), ("catalog", catalog)];
    lines.extend(items(&health["controller_report"]).iter().map(|line| ("controller", cell(line))));
    lines
}

fn counts(counts: impl IntoIterator<Item = (String, u64)>) -> String {
    let mut counts: Vec<_> = counts.into_iter().filter(|(_, count)| *count > 0).collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let parts: Vec<_> = counts.iter().map(|(name, count)| format!("{count} {}", cell(&json!(name)))).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

/// The number of a finding's groups, and the first few groups.
pub(crate) fn groups(finding: &Value) -> String {
    let listed: Vec<_> = items(&finding["groups"]).iter().take(LISTED_MAX).map(cell).collect();
    let more = if finding["group_count"] == listed.len() { "" } else { ", ..." };
    format!("{} ({}{more})", cell(&finding["group_count"]), listed.join(", "))
}

/// Says on stderr what a listing may lack.
pub(super) fn note_gaps(coverage: &Value) {
    let unanswered: Vec<_> = items(&coverage["unanswered"]).iter().map(cell).collect();
    let catalog = match coverage["catalog"].as_str() {
        Some("available") => return,
        Some("absent") if unanswered.is_empty() => return,
        Some("absent") => "this host knows of no catalog",
        _ => "the catalog does not answer",
    };
    crate::text::note(match unanswered.is_empty() {
        true => format!("warning: {catalog}, so this shows only what the hosts report"),
        false => {
            format!("warning: {catalog}, so groups that exist only on hosts {} are not seen", unanswered.join(", "))
        }
    });
}
