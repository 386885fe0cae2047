//! Checks with `longboat cluster ranges` that each key has one owner.

use longboat_drivers::programs::longboat;
use longboat_drivers::{Result, retry};
use serde::Deserialize;
use std::path::Path;

#[derive(Deserialize)]
struct Listing {
    ranges: Vec<Range>,
    unreachable: Vec<u64>,
}

#[derive(Deserialize)]
struct Range {
    group: u64,
    start: String,
    end: Option<String>,
    state: String,
}

/// Lists the ranges again if a split or a merge was in progress. Fails at once if the command reports a fault.
pub(super) fn check(dir: &Path, host: u64) -> Result {
    retry("each key to have one owner", || match list(dir, host) {
        Ok(listing) => covers_all_keys(&listing).map(Ok),
        Err(error) => Ok(Err(error)),
    })?
}

fn list(dir: &Path, host: u64) -> Result<Listing> {
    let arguments = format!("cluster ranges --json --timeout 30s --data-dir host-{host}");
    Ok(serde_json::from_str(&longboat(dir, &arguments)?)?)
}

fn covers_all_keys(listing: &Listing) -> Result {
    if let Some(host) = listing.unreachable.first() {
        return Err(format!("host {host} does not answer").into());
    }
    let mut next = Some("");
    for Range { group, start, end, state } in listing.ranges.iter().filter(|range| range.state != "retired") {
        if state != "serving" || next != Some(start.as_str()) {
            return Err(format!("group {group} is {state} from {start:?}, and the keys before end at {next:?}").into());
        }
        next = end.as_deref();
    }
    next.map_or(Ok(()), |key| Err(format!("the keys from {key:?} have no owner").into()))
}
