//! Which side must stop when hosts of different timelines meet. Pure functions.
//!
//! Invariant: if a restore and a recovery know nothing of each other, the later operation prevails.

use crate::state::peers::timeline::record::{Ban, Notice, Record, RestorePlan, Statement};
use crate::status::timeline::TimelineId;
use longboat_raft::{HostId, StoreId, stable_hash};

/// The latest statement of each peer.
pub(super) type Heard<'a> = [(HostId, &'a Statement)];

/// The record of a store that belongs to no cluster, and joins the timeline of `theirs`.
pub(super) fn adopt(host: HostId, store: StoreId, theirs: &Record) -> Record {
    let nonce = stable_hash([(store.0 >> 64) as u64, store.0 as u64, 0]);
    let mut own = Record { nonce, ..theirs.clone() };
    if own.plan.hosts.contains(&host) {
        own.joined.entry(host).or_insert(nonce);
    }
    own
}

/// The peer whose timeline has replaced the timeline of `host`.
///
/// A restore into empty directories does not know which timeline it replaces, and may have made a copy of a cluster
/// that is still running. So such a restore replaces the timeline of `host` only if its plan names `host`. If that host
/// is on a restored timeline too, it must also [give way](gives_way).
pub(super) fn successor<'a>(host: HostId, own: &Statement, heard: &Heard<'a>) -> Option<(HostId, &'a Statement)> {
    let id = own.timeline()?;
    heard.iter().copied().find(|(_, said)| {
        let Some(record) = said.serving().filter(|_| own.cluster == said.cluster && said.timeline() != Some(id)) else {
            return false;
        };
        let is_named = record.plan.hosts.contains(&host);
        let is_beaten = || own.record.as_ref().is_some_and(|own| gives_way(host, own, record, heard));
        record.earlier.contains(&id) || (is_named && (id == TimelineId::ZERO || is_beaten()))
    })
}

/// Whether a host must stop on `store` because of the recovery that a peer tells of. `own` is what the host would tell
/// that peer.
///
/// A restore can bring back hosts that a recovery has declared lost, and a recovery cancels a restore if it declares
/// that restore's hosts lost. Two recoveries can overrule each other in the same way.
pub(super) fn is_lost(store: StoreId, own: &Notice, theirs: &Notice) -> bool {
    let (ours, said) = (&own.statement, &theirs.statement);
    if said.is_replaced || said.timeline().is_none() {
        return false;
    }
    let is_earlier = (1..theirs.decided_at).contains(&own.decided_at);
    if ours.record.is_none() || ours.timeline() == said.timeline() {
        return theirs.ban == Ban::Store(store) && (!matches!(own.ban, Ban::Store(_)) || is_earlier);
    }
    theirs.ban != Ban::None && is_earlier && ours.cluster == said.cluster
}

/// Whether a host and a peer that it has not banned both serve on one timeline.
pub(super) fn serve_together(own: &Notice, theirs: &Notice) -> bool {
    let timeline = |notice: &Notice| notice.statement.timeline().filter(|_| !notice.statement.is_replaced);
    timeline(own).is_some() && timeline(own) == timeline(theirs) && !matches!(own.ban, Ban::Store(_))
}

/// Whether a host that is on one restored timeline must stop in favour of another timeline, whose restore plan names
/// that host.
///
/// The host gives way if a majority of its own plan's hosts are on the other timeline. Otherwise a majority of the
/// other plan's hosts must be on the other timeline. In that case the timeline that hosts have moved to prevails.
/// Failing that, a timeline prevails if its plan names all hosts of the other plan. Failing that, neither prevails.
fn gives_way(host: HostId, own: &Record, theirs: &Record, heard: &Heard<'_>) -> bool {
    let on = |timeline: Option<TimelineId>| {
        let alike = heard.iter().filter(move |(_, said)| said.timeline() == timeline);
        alike.filter_map(|(peer, said)| Some((*peer, said.record.as_ref()?)))
    };
    let has_majority = |plan: &RestorePlan| plan.is_majority(on(theirs.timeline()).map(|(peer, _)| peer));
    let is_later = on(own.timeline()).chain([(host, own)]).any(|(host, record)| record.has_left(host, theirs));
    let is_earlier = on(theirs.timeline()).any(|(peer, record)| record.has_left(peer, own));
    let is_wider = theirs.plan.hosts.is_subset(&own.plan.hosts);
    has_majority(&own.plan) || (has_majority(&theirs.plan) && !is_later && (is_earlier || !is_wider))
}

/// Whether the timeline of `later` is known to have begun after the timeline of `earlier`.
pub(super) fn is_later(later: &Statement, earlier: &Statement) -> bool {
    let (Some(record), Some(id)) = (later.serving(), earlier.timeline()) else { return false };
    id == TimelineId::ZERO || record.earlier.contains(&id)
}
