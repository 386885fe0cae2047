//! Loses the majority of some groups under load, recovers them, and checks that only the reported groups lost writes.

use crate::cluster::Cluster;
use crate::ranges;
use crate::workload::Clients;
use longboat::{RecoveryOutcome, RecoveryReport};
use longboat_drivers::history::{self, ABSENT, OPEN, Operation};
use longboat_drivers::{DEADLINE, Result, registers, writes};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Instant;

/// Kills the `lost` hosts for good, recovers, and has the controller move replicas to the `spare` hosts.
pub(crate) fn lose_and_recover(
    cluster: &mut Cluster,
    (lost, spare): (&[u64], &[u64]),
    (clients, requests): (u64, u64),
    say: &dyn Fn(&str),
) -> Result {
    let owners = ranges::list(cluster)?;
    // Each key's history begins with a write that reaches every replica, so that the recovery cannot lose that write.
    let epoch = Instant::now();
    let first = registers::ask_everything(&cluster.addresses()[..1], 1, epoch, DEADLINE)?;
    cluster.wait("all replicas to catch up", |cluster| {
        let view: Value = serde_json::from_str(&cluster.run("cluster groups --json")?)?;
        let lags = |group: &&Value| group["lag"] != 0 && group["is_catalog"] != true;
        let lagging = view["groups"].as_array().ok_or("no groups")?.iter().find(lags);
        lagging.map_or(Ok(()), |group| Err(group.to_string().into()))
    })?;
    let mut load = Clients::start("r", &cluster.addresses(), clients, epoch)?;
    load.await_progress(cluster, requests)?;

    cluster.kill(lost)?;
    let mut before = load.renew_writers("s", &cluster.addresses())?;
    if cluster.run("cluster health").is_ok() {
        return Err("`longboat cluster health` missed the loss".into());
    }
    let (lost, recovery_start) = (crate::list(lost), registers::nanos(epoch));
    say(&format!("killed hosts {lost} for good; longboat cluster health exits with 1"));
    let report: RecoveryReport =
        serde_json::from_str(&cluster.run(&format!("cluster recover --lost {lost} --yes --json"))?)?;
    let is_lossy = |outcome| outcome == RecoveryOutcome::MayHaveLostWrites;
    let lossy: BTreeSet<_> = report.groups.iter().filter(|g| is_lossy(g.outcome)).map(|g| g.group.0).collect();
    if report.groups.is_empty() || report.healthy == 0 {
        return Err(format!("some groups should have lost their quorum, and some not: {report:?}").into());
    }
    let (healthy, recovered) = (report.healthy, report.groups.len());
    say(&format!(
        "longboat cluster recover: {healthy} groups kept their quorum, {recovered} recovered, {} may have lost writes",
        lossy.len()
    ));
    load.await_progress(cluster, requests)?;

    cluster.start(spare)?;
    cluster.set_policy("--balance")?;
    say(&format!("hosts {} joined; replicas by host: {}", crate::list(spare), ranges::await_spread(cluster)?));
    load.await_progress(cluster, requests)?;
    cluster.await_health()?;

    let ((mut histories, mut written), addresses) = (load.finish(), cluster.addresses());
    say("longboat cluster health passes; reading everything back\n");
    registers::note(&mut histories, first);
    registers::note(&mut histories, registers::read_everything(&addresses, epoch, DEADLINE)?);
    let owner = |key: &str| owners.iter().rfind(|range| range.start.as_str() <= key);
    let may_lose = |key: &str| owner(key).is_some_and(|range| lossy.contains(&range.group));
    for (key, history) in histories.iter_mut().enumerate().filter(|(key, _)| may_lose(&registers::key(*key))) {
        *history = after_loss(history, recovery_start).map_err(|why| format!("{}: {why}", registers::key(key)))?;
    }
    registers::check_histories(&histories)?;
    let all = writes::count(&before);
    before.iter_mut().for_each(|client| client.retain(|key| !may_lose(key)));
    println!("{:28} {}", "writes that may be lost", all - writes::count(&before));
    written.extend(before);
    crate::workload::check_writes("other writes lost", &written, &addresses)
}

/// Checks a key's history up to a recovery that began at `at`. The recovery may have lost the key's latest writes.
/// Returns the history from `at` on, which starts with one of the earlier values.
pub(crate) fn after_loss(history: &[Operation], at: u64) -> std::result::Result<Vec<Operation>, String> {
    let (mut before, mut after): (Vec<_>, Vec<_>) = history.iter().copied().partition(|operation| operation.end < at);
    let earlier: BTreeSet<_> = before.iter().filter(|write| write.write).map(|write| write.value).collect();
    before.extend(after.iter().filter(|write| write.write).map(|write| Operation { end: OPEN, ..*write }));
    history::check(&before)?;
    // Only the earlier value that survived the recovery is kept. Any other earlier value counts as never written.
    let kept = after.iter().map(|read| read.value).find(|value| earlier.contains(value)).or(earlier.last().copied());
    after.extend(kept.filter(|value| *value != ABSENT).map(|value| Operation { start: 1, end: 1, value, write: true }));
    Ok(after)
}
