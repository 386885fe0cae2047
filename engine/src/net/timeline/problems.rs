//! Puts into words why two hosts exchange nothing, or why one does not serve. Pure functions.

use super::agreement::{is_later, shared_timeline};
use crate::state::peers::timeline::RestorePlan;
use crate::state::peers::timeline::record::{Record, Statement};
use crate::status::timeline::TimelineProblem;
use longboat_raft::HostId;
use std::collections::BTreeSet;

/// A host, and what it says about itself.
type Side<'a> = (HostId, &'a Statement);

/// Why the host of `own` refuses `peer`, whose timeline is not its own. `None` if one is about to join the other.
pub(super) fn refusal(own: Side<'_>, peer: Side<'_>) -> Option<TimelineProblem> {
    let (cause, remedy) = match (own.1.timeline(), peer.1.timeline()) {
        _ if own.1.cluster.zip(peer.1.cluster).is_some_and(|(ours, theirs)| ours != theirs) => (
            format!("hosts {} and {} belong to different clusters", own.0, peer.0),
            "take each out of the other's peers and seeds".to_owned(),
        ),
        (None, _) => of_waiting(own, peer)?,
        (_, None) => of_waiting(peer, own)?,
        _ if own.1.cluster.is_none() || peer.1.cluster.is_none() => return None,
        _ if shared_timeline(own.0, own.1, peer.1).or(shared_timeline(peer.0, peer.1, own.1)).is_some() => return None,
        _ => of_settled(own, peer),
    };
    Some(TimelineProblem { host: peer.0, cause, remedy })
}

/// Why a host refuses `peer`, whose restore a recovery has given up.
pub(super) fn given_up(peer: HostId, record: &Record) -> TimelineProblem {
    let cause = format!("host {peer} is restored from {}, which a later recovery has given up", source(&record.plan));
    TimelineProblem { host: peer, cause, remedy: start_empty(peer) }
}

/// Why `host` has stopped serving.
pub(super) fn replaced(host: HostId, successor: Side<'_>) -> TimelineProblem {
    let (cause, remedy) = match &successor.1.record {
        Some(record) => missed(host, successor.0, record),
        None => (format!("host {host} has missed a restore"), start_empty(host)),
    };
    TimelineProblem { host, cause, remedy }
}

/// Why `host` has no timeline. `present` are the peers that wait with it, and `refused` those that do not.
pub(super) fn waiting(
    host: HostId,
    plan: &RestorePlan,
    present: &BTreeSet<HostId>,
    refused: &[TimelineProblem],
) -> TimelineProblem {
    let absent = plan.hosts.iter().filter(|other| **other != host && !present.contains(other));
    let cause = format!(
        "host {host} is restored, and serves once a majority of the hosts {} have started from the same restore",
        list(&plan.hosts),
    );
    let (cause, remedy) = match (refused.first(), list(absent)) {
        (Some(first), _) => (format!("{cause}; {}", first.cause), first.remedy.clone()),
        (None, absent) if absent.is_empty() => (cause, "wait a moment, and then check the hosts' disks".to_owned()),
        (None, absent) => (
            cause,
            format!(
                "restore hosts {absent} from {} and start them; if they are gone, restore the others into empty data \
                 directories with --onto",
                source(plan)
            ),
        ),
    };
    TimelineProblem { host, cause, remedy }
}

/// Why `host` starts no timeline beside the serving cluster, of which it has `refused` a host.
pub(super) fn outgrown(host: HostId, refused: &TimelineProblem) -> TimelineProblem {
    let cause =
        format!("host {host} waits, because its cluster serves on hosts outside the restore; {}", refused.cause);
    let remedy = format!(
        "{}; if the serving hosts are stopped for good, restart host {host}; for a separate copy, first take each side \
         out of the other's peers and seeds",
        refused.remedy
    );
    TimelineProblem { host, cause, remedy }
}

fn of_waiting((host, own): Side<'_>, (peer, theirs): Side<'_>) -> Option<(String, String)> {
    let own = own.record.as_ref()?;
    let instead = format!("to restore the cluster instead, restore host {peer} too, from {}", source(&own.plan));
    let Some(record) = theirs.record.as_ref().filter(|_| !theirs.is_replaced) else {
        let cause = format!("host {host} is restored from {}, and host {peer} is not", source(&own.plan));
        let remedy = format!(
            "to keep the data of host {peer}, {}; to go on with the restore instead, which loses all writes since the \
             backup, stop host {peer} and restore it alike",
            start_empty(host)
        );
        return Some((cause, remedy));
    };
    if own.has_plan_of(record) {
        let cause = format!("host {host} was restored again, and host {peer} continues the earlier restore");
        return record.has_outlived(host, own).then(|| (cause, format!("{}; {instead}", start_empty(host))));
    }
    let remedy = match record.timeline() {
        Some(_) => format!("{}; {instead}", join(host, record)),
        None => {
            "stop the hosts that got the wrong restore, move their data directories away and keep them, and repeat \
                 the right one there"
                .to_owned()
        }
    };
    Some((difference((host, &own.plan), (peer, &record.plan)), remedy))
}

fn of_settled(one: Side<'_>, other: Side<'_>) -> (String, String) {
    for (old, new) in [(one, other), (other, one)] {
        if let Some(record) = new.1.serving().filter(|_| old.1.is_replaced || is_later(new.1, old.1)) {
            return missed(old.0, new.0, record);
        }
    }
    (
        format!("hosts {} and {} continue different restores", one.0, other.0),
        "stop the one that has missed the last restore, move its data directory away and keep it, and start the host \
         with an empty one"
            .to_owned(),
    )
}

fn missed(host: HostId, peer: HostId, record: &Record) -> (String, String) {
    let restore = format!("the restore of {}, which host {peer} continues", source(&record.plan));
    if record.plan.hosts.contains(&host) {
        return (format!("host {host} has missed {restore}"), join(host, record));
    }
    let apart = "if the two are meant to be separate clusters, take each out of the other's peers and seeds";
    let remedy = format!(
        "both sides may have writes that the other lacks; to keep the restored side, {}; to keep the side of host {host}, \
         stop the restored hosts and start those empty instead; {apart}",
        start_empty(host)
    );
    (format!("host {host} is no part of {restore}"), remedy)
}

fn difference((host, own): (HostId, &RestorePlan), (peer, theirs): (HostId, &RestorePlan)) -> String {
    let (ours, theirs) = (source(own), source(theirs));
    match ours == theirs {
        true => {
            format!("hosts {host} and {peer} are restored from {ours}, by releases that place its groups differently")
        }
        false => format!("host {host} is restored from {ours}, but host {peer} from {theirs}"),
    }
}

/// How `host` gets onto the timeline of `record`.
fn join(host: HostId, record: &Record) -> String {
    if record.plan.hosts.contains(&host) && !record.joined.contains_key(&host) {
        format!(
            "stop host {host}, move its data directory away and keep it, restore the host from {}, and start it",
            source(&record.plan)
        )
    } else {
        start_empty(host)
    }
}

fn start_empty(host: HostId) -> String {
    format!(
        "stop host {host}, move its data directory away and keep it, start the host with an empty one, and run \
         `longboat repair {host}`"
    )
}

fn source(RestorePlan { backup, flags, .. }: &RestorePlan) -> String {
    match flags.is_empty() {
        true => format!("backup {backup:016x} with the default placement"),
        false => format!("backup {backup:016x} with `{flags}`"),
    }
}

fn list<'a>(hosts: impl IntoIterator<Item = &'a HostId>) -> String {
    hosts.into_iter().map(HostId::to_string).collect::<Vec<_>>().join(",")
}
