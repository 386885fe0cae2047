//! `longboat backup abandon`: lets a stopped host bootstrap groups that a restore left out.

use crate::text::Out;
use crate::{Host, Outcome};
use clap::Args;
use longboat::GroupId;
use serde_json::json;

#[derive(Debug, Args)]
pub(super) struct Abandon {
    #[command(flatten)]
    host: Host,
    /// The groups whose data is lost for good. No host may have them.
    #[arg(long, value_name = "ID,..", value_delimiter = ',', required = true)]
    groups: Vec<u64>,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Abandon { host, groups, json }: &Abandon) -> Outcome<()> {
    let unrestored = longboat::abandon_groups(&host.config(), groups.iter().copied().map(GroupId))?;
    Out::with(|out| {
        if *json {
            return out.json(&json!({ "abandoned": groups, "unrestored": unrestored }));
        }
        out.line(format_args!("host {} may now bootstrap the abandoned groups, empty", host.host_id))?;
        if unrestored.is_empty() { Ok(()) } else { out.line(unrestored_line(&unrestored)) }
    })
}

pub(super) fn unrestored_line(groups: &[GroupId]) -> String {
    let groups: Vec<_> = groups.iter().map(GroupId::to_string).collect();
    format!("this host has no replica of these groups, and will refuse to bootstrap them: {}", groups.join(","))
}
