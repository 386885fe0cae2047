//! Puts into words why two hosts exchange nothing, or why one does not serve. Pure functions.

use super::precedence::is_later;
use crate::state::peers::timeline::record::{Record, RestorePlan, Statement};
use crate::status::timeline::TimelineProblem;
use longboat_raft::HostId;

/// A host, and what it says about itself.
type Side<'a> = (HostId, &'a Statement);

/// Why the host of `own` refuses `peer`, which is on a different timeline. `None` if either host is about to join the
/// other's timeline.
pub(super) fn refusal(own: Side<'_>, peer: Side<'_>) -> Option<TimelineProblem> {
    let (cause, remedy) = match (own.1.timeline(), peer.1.timeline()) {
        _ if own.1.cluster.zip(peer.1.cluster).is_some_and(|(ours, theirs)| ours != theirs) => (
            format!("hosts {} and {} belong to different clusters", own.0, peer.0),
            "take each out of the other's peers and seeds".to_owned(),
        ),
        (None, _) => return None,
        (_, None) => return Some(held_back(peer.0)),
        _ if own.1.cluster.is_none() || peer.1.cluster.is_none() => return None,
        _ => of_settled(own, peer),
    };
    Some(TimelineProblem { host: peer.0, cause, remedy })
}

/// Explains why a host refuses `peer`: the peer comes from a restore that a later recovery has cancelled.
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

/// Why `host` does not serve from an unfinished offline restore.
pub(super) fn held_back(host: HostId) -> TimelineProblem {
    let cause = format!("an earlier release has restored host {host} offline, and has not finished that restore");
    let remedy = format!(
        "keep its data directory, and run `longboat cluster init --new --from` on empty hosts, with the backup or with \
         the exports that `longboat snapshot export --allow-stale` takes from that directory; if the rest of the cluster \
         serves, {}",
        start_empty(host)
    );
    TimelineProblem { host, cause, remedy }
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
        return (format!("host {host} has missed {restore}"), start_empty(host));
    }
    let apart = "if the two are meant to be separate clusters, take each out of the other's peers and seeds";
    let remedy = format!(
        "both sides may have writes that the other lacks; to keep the restored side, {}; to keep the side of host {host}, \
         stop the restored hosts and start those empty instead; {apart}",
        start_empty(host)
    );
    (format!("host {host} is no part of {restore}"), remedy)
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
