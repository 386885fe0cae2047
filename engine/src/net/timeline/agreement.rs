//! How a store's record follows from those of its peers. Pure functions.
//!
//! Restored hosts choose their timeline by single-decree Paxos. Each is an acceptor that tells the others its durable
//! state, so one statement stands for a prepare, a promise, a proposal and an acceptance, and may be lost or repeated.
//!
//! Invariants:
//! - A timeline needs a majority of its plan's hosts, and a store has one plan. Plans with different lists of hosts count
//!   different majorities, so they hold each other back while they can, and one gives way if both have settled.
//! - A host joins a timeline by a restore only once. Otherwise a second restore of a backup could continue the first.
//! - Of a restore and a recovery that know nothing of each other, the later one prevails.

use crate::state::peers::timeline::record::{Ballot, Ban, Notice, Record, Stage, Statement, Vote};
use crate::state::peers::timeline::{EARLIER_MAX, RestorePlan};
use crate::status::timeline::TimelineId;
use longboat_raft::{HostId, StoreId};

/// The latest statement of each peer.
pub(super) type Heard<'a> = [(HostId, &'a Statement)];

/// The next record of `host`. If it `proposes`, it begins a ballot. `random` is its candidate for the timeline.
pub(super) fn advance(host: HostId, own: &Record, heard: &Heard<'_>, proposes: bool, random: TimelineId) -> Record {
    let alike = heard.iter().filter(|(_, said)| !said.is_replaced);
    let alike = alike.filter_map(|(peer, said)| Some((*peer, said.record.as_ref()?)));
    let alike: Vec<_> = alike.filter(|(_, record)| record.has_plan_of(own)).collect();
    let mut next = own.clone();
    if let Stage::Agreeing(vote) = own.stage {
        let is_open = |id: &TimelineId| {
            !alike.iter().any(|(_, record)| record.timeline() == Some(*id) && record.has_outlived(host, own))
        };
        next.stage = match alike.iter().filter_map(|(_, record)| record.timeline()).find(is_open) {
            Some(id) => Stage::Settled(id),
            None if own.plan.hosts.contains(&host) && !is_contested(host, own, &alike, heard) => {
                take_part(host, vote, &own.plan, &alike, proposes, random)
            }
            None => own.stage,
        };
    }
    if let Some(id) = next.timeline() {
        note_members(host, &mut next, id, &alike);
    }
    next
}

/// The record of a store that belongs to no cluster, and joins the timeline of `theirs`.
pub(super) fn adopt(host: HostId, nonce: u64, theirs: &Record) -> Record {
    let mut own = Record { nonce, ..theirs.clone() };
    if own.plan.hosts.contains(&host) {
        own.joined.entry(host).or_insert(nonce);
    }
    own
}

/// The timeline that a store which was restored below feature level 3, without a timeline, shares with `said`.
/// Other stores with its plan have started it. Their replicas and its own form the same groups, unless a host was
/// restored twice.
pub(super) fn shared_timeline(host: HostId, own: &Statement, said: &Statement) -> Option<TimelineId> {
    let (record, theirs) = (own.record.as_ref()?, said.serving()?);
    let is_one_restore = record.has_plan_of(theirs)
        && record.joined.iter().all(|(host, nonce)| theirs.joined.get(host).is_none_or(|other| other == nonce));
    let may_join = record.timeline() == Some(TimelineId::ZERO) && record.plan.hosts.contains(&host) && !own.is_replaced;
    theirs.timeline().filter(|_| may_join && is_one_restore)
}

/// Whether a peer has a plan for other hosts, which may get a majority or keep it. One that has no host in common with this
/// plan is that of a separate copy.
fn is_contested(host: HostId, own: &Record, alike: &[(HostId, &Record)], heard: &Heard<'_>) -> bool {
    let ours = || alike.iter().copied().chain([(host, own)]);
    let present = heard.iter().filter(|(_, said)| !said.is_replaced);
    present.filter_map(|(peer, said)| Some((peer, said.record.as_ref()?))).any(|(peer, rival)| {
        rival.plan.cluster == own.plan.cluster
            && (own.plan.hosts.contains(peer) || !rival.plan.hosts.is_disjoint(&own.plan.hosts))
            && rival.plan.hosts != own.plan.hosts
            && rival.timeline() != Some(TimelineId::ZERO)
            && !ours().any(|(host, record)| record.has_left(host, rival))
            && !rival.plan.is_majority(ours().map(|(host, _)| host))
    })
}

/// Whether the cluster still serves on hosts outside the plan, and a new timeline would either leave one of them
/// serving, or stop as many hosts as wait with this one. The plan's hosts may only have lost their disks.
pub(super) fn is_outgrown(own: &Record, heard: &Heard<'_>) -> bool {
    let present = || heard.iter().filter(|(_, said)| !said.is_replaced && said.cluster == Some(own.plan.cluster));
    let serving = || present().filter_map(|(peer, said)| Some((peer, said.timeline()?)));
    let records = present().filter_map(|(_, said)| said.record.as_ref()).chain([own]);
    let waiting = Vec::from_iter(records.filter(|record| record.timeline().is_none() && record.has_plan_of(own)));
    let may_stop = |id| waiting.len() > serving().count() && waiting.iter().any(|record| record.earlier.contains(&id));
    serving().any(|(peer, id)| !own.plan.hosts.contains(peer) && !may_stop(id))
}

fn take_part(
    host: HostId,
    mut own: Vote,
    plan: &RestorePlan,
    alike: &[(HostId, &Record)],
    proposes: bool,
    random: TimelineId,
) -> Stage {
    let others: Vec<_> = alike.iter().filter_map(|(peer, record)| Some((*peer, vote_of(record)?))).collect();
    let has_majority = |agrees: &dyn Fn(&Vote) -> bool| {
        plan.is_majority(others.iter().filter(|(_, vote)| agrees(vote)).map(|(peer, _)| *peer).chain([host]))
    };
    own.promised = others.iter().map(|(_, vote)| vote.promised).fold(own.promised, Ballot::max);
    if proposes {
        own.promised = Ballot { round: own.promised.round.saturating_add(1), proposer: host };
    }
    let latest = others.iter().map(|(_, vote)| vote.accepted).fold(own.accepted, Option::max);
    if latest.is_some_and(|(ballot, _)| ballot == own.promised) {
        own.accepted = latest;
    } else if own.promised.proposer == host && has_majority(&|vote| vote.promised == own.promised) {
        own.accepted = Some((own.promised, latest.map_or(random, |(_, id)| id)));
    }
    match own.accepted {
        Some((_, id)) if has_majority(&|vote| vote.accepted == own.accepted) => Stage::Settled(id),
        _ => Stage::Agreeing(own),
    }
}

pub(super) fn vote_of(record: &Record) -> Option<Vote> {
    if let Stage::Agreeing(vote) = record.stage { Some(vote) } else { None }
}

/// Adds what the hosts that are on the timeline `id`, or have voted for it, know of it.
fn note_members(host: HostId, own: &mut Record, id: TimelineId, alike: &[(HostId, &Record)]) {
    let has_voted = |record| vote_of(record).and_then(|vote| vote.accepted).is_some_and(|(_, chosen)| chosen == id);
    let mut joined = vec![(host, own.nonce)];
    for (peer, record) in alike.iter().filter(|(_, record)| record.timeline() == Some(id) || has_voted(record)) {
        joined.extend(record.joined.iter().map(|(host, nonce)| (*host, *nonce)).chain([(*peer, record.nonce)]));
        let room = EARLIER_MAX.saturating_sub(own.earlier.len());
        let new = Vec::from_iter(record.earlier.difference(&own.earlier).copied().take(room));
        own.earlier.extend(new);
    }
    for (host, nonce) in joined.into_iter().filter(|(host, _)| own.plan.hosts.contains(host)) {
        own.joined.entry(host).or_insert(nonce);
    }
}

/// The peer whose timeline has replaced that of `host`.
///
/// A restore into empty directories does not know what it replaces, and may be a copy of a cluster that is still
/// running. So its plan must name the host. If that host is on a restored timeline too, it must [give way](gives_way).
pub(super) fn successor<'a>(host: HostId, own: &Statement, heard: &Heard<'a>) -> Option<(HostId, &'a Statement)> {
    let id = own.timeline()?;
    heard.iter().copied().find(|(_, said)| {
        let Some(record) = said.serving().filter(|_| own.cluster == said.cluster && said.timeline() != Some(id)) else {
            return false;
        };
        let is_named = record.plan.hosts.contains(&host);
        let is_beaten = || own.record.as_ref().is_some_and(|own| gives_way(host, own, record, heard));
        shared_timeline(host, own, said).is_none()
            && (record.earlier.contains(&id) || (is_named && (id == TimelineId::ZERO || is_beaten())))
    })
}

/// Whether `host` must stop on `store` because of the recovery that a peer tells of. `own` is what it would tell that peer.
///
/// A restore brings lost hosts back, and a recovery gives up a restore of the hosts that it declares lost. So does each of
/// two recoveries with the other.
pub(super) fn is_lost(host: HostId, store: StoreId, own: &Notice, theirs: &Notice) -> bool {
    let (ours, said) = (&own.statement, &theirs.statement);
    if said.is_replaced || said.timeline().is_none() {
        return false;
    }
    let is_earlier = (1..theirs.decided_at).contains(&own.decided_at);
    let Some(record) = ours.record.as_ref().filter(|_| ours.timeline() != said.timeline()) else {
        return theirs.ban == Ban::Store(store) && (!matches!(own.ban, Ban::Store(_)) || is_earlier);
    };
    let is_open = |theirs: &Record| theirs.has_plan_of(record) && !theirs.has_outlived(host, record);
    let will_join = record.timeline().is_none() && said.record.as_ref().is_some_and(is_open);
    theirs.ban != Ban::None && is_earlier && ours.cluster == said.cluster && !will_join
}

/// Whether a host and a peer that it has not banned both serve on one timeline.
pub(super) fn serve_together(own: &Notice, theirs: &Notice) -> bool {
    let timeline = |notice: &Notice| notice.statement.timeline().filter(|_| !notice.statement.is_replaced);
    timeline(own).is_some() && timeline(own) == timeline(theirs) && !matches!(own.ban, Ban::Store(_))
}

/// Whether a settled host gives way to another timeline, whose plan names it.
///
/// It does if a majority of its own plan's hosts are there. Otherwise a majority of the other plan's must be. Then the
/// timeline that hosts have moved to prevails, or else one whose plan names all hosts of the other, or else neither.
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

/// Whether the timeline of `later` is known to have begun after that of `earlier`.
pub(super) fn is_later(later: &Statement, earlier: &Statement) -> bool {
    let (Some(record), Some(id)) = (later.serving(), earlier.timeline()) else { return false };
    id == TimelineId::ZERO || record.earlier.contains(&id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::Rng;
    use std::collections::{BTreeMap, BTreeSet};

    const HOSTS: u64 = 4;

    fn restored(host: u64, digest: u64) -> Statement {
        let hosts = (1..=HOSTS).map(HostId).collect();
        let plan = RestorePlan { cluster: 1, backup: 1, digest, hosts, flags: String::new() };
        let (stage, joined, earlier) = (Stage::Agreeing(Vote::default()), BTreeMap::new(), BTreeSet::new());
        let record = Record { plan, nonce: host, stage, joined, earlier };
        Statement { cluster: Some(1), record: Some(record), is_replaced: false }
    }

    /// Hosts hear any statement that was ever made, forget what they heard, and propose at any time.
    #[test]
    fn hosts_settle_on_one_timeline_whatever_they_hear_and_forget() {
        let mut settled_runs = 0;
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut said = Vec::from_iter((1..=HOSTS).map(|host| vec![restored(host, u64::from(rng.chance(200)))]));
            let mut inboxes = vec![BTreeMap::<HostId, Statement>::new(); HOSTS as usize];
            for step in 1..400 {
                let (at, from) = (rng.below(HOSTS) as usize, rng.below(HOSTS) as usize);
                let age = if rng.chance(700) { 0 } else { rng.below(said[from].len() as u64) as usize };
                if at == from {
                    inboxes[at].retain(|_, _| rng.chance(700));
                } else {
                    inboxes[at].insert(HostId(from as u64 + 1), said[from][said[from].len() - 1 - age].clone());
                }
                let heard = Vec::from_iter(inboxes[at].iter().map(|(host, statement)| (*host, statement)));
                let own = said[at].last().expect("it has one").clone();
                let record = own.record.as_ref().expect("it is restored");
                let next = advance(HostId(at as u64 + 1), record, &heard, rng.chance(60), TimelineId(step));
                said[at].push(Statement { record: Some(next), ..own });
            }
            let timelines: BTreeSet<_> = said.iter().flatten().filter_map(Statement::timeline).collect();
            assert!(timelines.len() <= 1, "seed {seed}: {timelines:?}");
            settled_runs += timelines.len();
        }
        assert!(settled_runs > 200, "{settled_runs}");
    }
}
