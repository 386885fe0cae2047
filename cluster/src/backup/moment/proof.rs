//! The coordinator of a moment. It asks all hosts for pins, in rounds, until one round proves the moment.
//!
//! A pin is *steady* in a round if an earlier round has shown its index to be committed. The round's read index shows
//! that nothing has changed since that index. So if every group has a steady pin, then every group had the state of its
//! pin when the round began. That is the moment, unless a group is missing from the list.

use super::leases::{Pause, PinLease};
use super::protocol::{Keep, Listing, Outcome, Pin, PinnedSpan, Row};
use crate::Node;
use crate::backup::inventory::Inventory;
use crate::backup::remote::{at, nowhere};
use crate::backup::scope::ClusterScope;
use crate::backup::service::Token;
use crate::backup::wait::RETRY_DELAY;
use crate::backup::{MomentObstacle, SkipCause, SkippedGroup};
use crate::rpc::FanOut;
use crate::timing::CALL_TIMEOUT;
use futures_lite::future::{or, zip};
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, HostId, Index, stable_hash};
use longboat_rsm::RangeState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The least time that replicas get for their read indexes while writes are paused.
const PATIENCE_MIN: Duration = Duration::from_millis(500);
/// The least time that the remaining hosts get once every group has an answer. The pins of those hosts serve as spares.
const GRACE_MIN: Duration = Duration::from_millis(50);

/// A proven moment. Dropping it releases its pins.
pub(in crate::backup) struct Moment {
    /// The state of each group, and the hosts that have pinned that state, in the order in which to ask them.
    pub(in crate::backup) groups: BTreeMap<GroupId, (PinnedSpan, Vec<HostId>)>,
    /// The groups that were deleted or retired before the moment.
    pub(in crate::backup) ended: BTreeSet<GroupId>,
    lease: Arc<PinLease>,
}

impl Moment {
    /// Releases the pins of a group soon.
    pub(in crate::backup) fn note_exported(&self, group: GroupId) {
        self.lease.note_exported(group);
    }

    /// Releases the pins of the exported groups now.
    pub(in crate::backup) fn release_exported(&self) {
        self.lease.renew();
    }
}

/// What a round without a pause has found.
pub(in crate::backup) struct Readiness {
    /// The groups of which no replica passed a read barrier, each with whether a replica claims to serve a range.
    pub(in crate::backup) lacking: Vec<(SkippedGroup, bool)>,
    /// Whether no range is merging, or checking its keys.
    pub(in crate::backup) is_settled: bool,
}

/// One try at a moment.
pub(in crate::backup) struct Prover<'a> {
    node: &'a Arc<Node>,
    cluster: &'a ClusterScope,
    survey: &'a Inventory,
    lease: Arc<PinLease>,
    /// Whether groups that appear belong to the backup.
    is_whole: bool,
    wanted: BTreeMap<GroupId, Wanted>,
    /// The groups that were deleted or retired (`ended`), and those that the caller leaves out of the moment
    /// (`spared`).
    ended: BTreeSet<GroupId>,
    spared: BTreeSet<GroupId>,
    /// The hosts that have answered the last round.
    answered: BTreeSet<HostId>,
    round: u32,
    patience: Duration,
}

#[derive(Default)]
struct Wanted {
    epoch: GroupEpoch,
    /// An index in the group's epoch that was committed before the last round began.
    committed: Index,
    /// The hosts to ask, or none for all.
    hosts: Vec<HostId>,
    /// The answers in the last round.
    rows: Vec<(HostId, Row)>,
}

impl Wanted {
    fn ready(&self) -> impl Iterator<Item = &(HostId, Row)> {
        self.rows.iter().filter(|(_, row)| !matches!(row.outcome, Outcome::Failed(_)))
    }

    /// Each pin of the last round, with the last index that has its state.
    fn pins(&self) -> impl Iterator<Item = (HostId, &Row, Index, Index)> {
        self.rows.iter().filter_map(|(host, row)| match row.outcome {
            Outcome::Pinned { index, through } => Some((*host, row, index, through)),
            Outcome::Busy | Outcome::Failed(_) => None,
        })
    }

    fn steady(&self) -> impl Iterator<Item = (HostId, &Row, Index, Index)> {
        self.pins().filter(|(_, _, index, _)| *index <= self.committed)
    }

    fn is_retired(&self) -> bool {
        let is_retired = |(_, row): &(HostId, Row)| row.state == Some(RangeState::Retired);
        self.rows.iter().any(is_retired) && self.ready().all(is_retired)
    }

    /// Why no replica has passed a barrier, if none has.
    fn failure(&self, group: GroupId, survey: &Inventory) -> Option<SkippedGroup> {
        let failures = self.rows.iter().filter_map(|(host, row)| match &row.outcome {
            Outcome::Failed(failure) => Some(at(*host, failure)),
            Outcome::Pinned { .. } | Outcome::Busy => None,
        });
        let stopped = || SkippedGroup::new(group, SkipCause::Stopped, "no full replica is running");
        let absent = || if survey.has(group) { stopped() } else { nowhere(group) };
        let failure = || failures.min_by_key(|it| it.cause != SkipCause::NoQuorum).unwrap_or_else(absent);
        survey.dispute(group).or_else(|| self.ready().next().is_none().then(failure))
    }
}

impl<'a> Prover<'a> {
    /// A try at a moment of `groups`. If they are the `whole` cluster, the groups that appear meanwhile are added.
    pub(in crate::backup) fn new(
        node: &'a Arc<Node>,
        cluster: &'a ClusterScope,
        survey: &'a Inventory,
        moment: Token,
        groups: impl Iterator<Item = GroupId>,
        is_whole: bool,
    ) -> Self {
        let epoch = |group| survey.epoch(group).max(cluster.record(group).map(|record| record.epoch));
        let wanted =
            groups.map(|group| (group, Wanted { epoch: epoch(group).unwrap_or_default(), ..Wanted::default() }));
        Self {
            node,
            cluster,
            survey,
            lease: PinLease::new(node, moment),
            is_whole,
            wanted: wanted.collect(),
            ended: BTreeSet::new(),
            spared: BTreeSet::new(),
            answered: node.hosts(),
            round: 0,
            patience: PATIENCE_MIN,
        }
    }

    /// Has every replica catch up, for up to `patience`, while writes go on. Later rounds ask only the replicas that
    /// caught up.
    pub(in crate::backup) async fn prepare(&mut self, patience: Duration) -> Readiness {
        let began = self.node.rpc().now();
        let added = self.run_round(patience, false).await;
        self.patience = PATIENCE_MIN.max(2 * Duration::from_nanos(self.node.rpc().now().nanos_since(began)));
        let is_deleted = |group: GroupId| self.cluster.record(group).is_some_and(|record| record.is_deleted());
        let has_ended =
            |group: &GroupId, it: &mut Wanted| it.is_retired() || (it.rows.is_empty() && is_deleted(*group));
        self.ended.extend(self.wanted.extract_if(.., has_ended).map(|(group, _)| group));
        let mut readiness = Readiness { lacking: Vec::new(), is_settled: true };
        for (&group, wanted) in self.wanted.iter_mut().filter(|(group, _)| !added.contains(group)) {
            wanted.hosts = wanted.ready().map(|(host, _)| *host).collect();
            let serves = wanted.rows.iter().any(|(_, row)| row.state == Some(RangeState::Serving));
            readiness.lacking.extend(wanted.failure(group, self.survey).map(|failure| (failure, serves)));
            readiness.is_settled &=
                wanted.ready().all(|(_, row)| matches!(row.state, None | Some(RangeState::Serving)));
        }
        readiness
    }

    /// Leaves a group out of the moment.
    pub(in crate::backup) fn spare(&mut self, group: GroupId) {
        self.wanted.remove(&group);
        self.spared.insert(group);
    }

    /// Pauses writes for at most `pause_max`, and proves a moment meanwhile.
    pub(in crate::backup) async fn prove(mut self, pause_max: Duration) -> Result<Moment, MomentObstacle> {
        let limit = self.node.rpc().after(pause_max);
        let scope = (!self.is_whole).then(|| self.wanted.keys().copied().collect());
        let pause = Pause::new(self.node, self.lease.moment, scope, limit);
        let mut holding = pause.hold(self.patience);
        let mut awaited = self.answered.clone();
        let mut silent = Vec::from_iter(&self.node.hosts() - &awaited);
        while !awaited.is_empty()
            && let Some((host, _)) = holding.next().await
        {
            awaited.remove(&host);
        }
        loop {
            let added = self.run_round(self.patience, true).await;
            let known = self.wanted.iter().filter(|(group, _)| !added.contains(group));
            let lacking = Vec::from_iter(known.filter_map(|(group, wanted)| wanted.failure(*group, self.survey)));
            if !lacking.is_empty() {
                // Give up instead of waiting for an election, which would keep the writes of all groups paused for too
                // long.
                return Err(MomentObstacle::Unavailable(lacking));
            }
            let unsteady = self.wanted.iter().filter(|(_, wanted)| wanted.steady().next().is_none());
            let mut changed = Vec::from_iter(unsteady.map(|(group, _)| *group));
            if changed.is_empty() {
                self.round += 1;
                let (groups, listed) = zip(self.keep(), self.check_list()).await;
                listed?;
                changed.extend(self.wanted.keys().filter(|group| !groups.contains_key(group)));
                if changed.is_empty() {
                    return Ok(Moment { groups, ended: self.ended, lease: self.lease });
                }
            }
            let is_splitting = changed.iter().any(|group| self.wanted[group].pins().next().is_none());
            if self.node.rpc().now() >= limit || (is_splitting && self.node.sleep(RETRY_DELAY).await.is_err()) {
                // A split or an install that outlasts the pause is not the fault of a silent host.
                if changed.iter().all(|group| self.wanted[group].pins().next().is_none()) {
                    silent.clear();
                }
                return Err(MomentObstacle::of_changes(changed, silent, pause_max));
            }
        }
    }

    /// Asks each host once. A round that `hurries` does not wait long for the last hosts. Returns the groups that have
    /// appeared.
    async fn run_round(&mut self, patience: Duration, hurries: bool) -> BTreeSet<GroupId> {
        self.round += 1;
        for wanted in self.wanted.values_mut() {
            wanted.committed = wanted.pins().map(|(.., through)| through).fold(wanted.committed, Index::max);
            wanted.rows.clear();
        }
        let node = self.node;
        let calls = FanOut::new(std::mem::take(&mut self.answered), |host| {
            let asked = self.wanted.iter().filter(|(_, it)| it.hosts.is_empty() || it.hosts.contains(&host));
            let groups = asked.map(|(group, _)| *group).collect();
            let request = Pin { moment: self.lease.moment, round: self.round, groups, patience };
            node.rpc().ask(host, &request, patience.saturating_add(CALL_TIMEOUT))
        });
        let mut added = BTreeSet::new();
        let take = |host, reply: Result<Result<Listing, String>, _>| {
            match reply {
                Ok(Ok(listing)) => self.add(host, listing, &mut added),
                Ok(Err(reason)) => tracing::warn!(%host, reason, "a host refuses to take part in the backup"),
                Err(_) => {}
            }
            hurries && self.wanted.values().all(|wanted| wanted.ready().next().is_some())
        };
        gather(node, calls, take).await;
        self.wanted.extend(added.iter().map(|group| (*group, Wanted::default())));
        added
    }

    fn add(&mut self, host: HostId, Listing { rows, others }: Listing, added: &mut BTreeSet<GroupId>) {
        self.answered.insert(host);
        let cluster = self.cluster;
        let exists = |group, history| cluster.may_exist(GroupIdentity::new(group, History(history)));
        for row in rows.into_iter().filter(|row| exists(row.group, row.history)) {
            let epoch = History(row.history).epoch();
            let Some(wanted) = self.wanted.get_mut(&row.group).filter(|wanted| epoch >= wanted.epoch) else { continue };
            if self.survey.excluded(row.group).contains(&host) {
                continue;
            }
            if epoch > wanted.epoch {
                *wanted = Wanted { epoch, ..Wanted::default() };
            }
            wanted.rows.push((host, row));
        }
        let is_known = |group: &GroupId| {
            self.wanted.contains_key(group) || self.ended.contains(group) || self.spared.contains(group)
        };
        let new = others.into_iter().filter(|(group, history)| !is_known(group) && exists(*group, *history));
        added.extend(new.map(|(group, _)| group).filter(|_| self.is_whole));
    }

    /// Has the hosts keep the steady pins. Returns the groups of which a pin is kept.
    async fn keep(&self) -> BTreeMap<GroupId, (PinnedSpan, Vec<HostId>)> {
        let local = self.node.rpc().id();
        let mut requests = BTreeMap::from_iter(self.answered.iter().map(|host| (*host, Vec::new())));
        let mut groups = BTreeMap::new();
        for (&group, wanted) in &self.wanted {
            let mut pins = Vec::from_iter(wanted.steady());
            // A state machine without views pauses for its save, so one replica keeps the pin, preferably a follower.
            pins.sort_by_key(|(host, row, ..)| {
                (row.leads && !row.has_views, *host != local, row.leads, stable_hash([group.0, host.0]))
            });
            for (nth, (host, row, index, _)) in pins.iter().enumerate() {
                requests.entry(*host).or_default().extend((row.has_views || nth == 0).then_some((group, *index)));
            }
            let first = pins.iter().map(|(_, _, index, _)| *index).min().unwrap_or_default();
            let last = pins.iter().map(|(.., through)| *through).max().unwrap_or_default();
            let span = PinnedSpan { moment: self.lease.moment, epoch: wanted.epoch, first, last };
            groups.insert(group, (span, Vec::from_iter(pins.iter().map(|(host, ..)| *host))));
        }
        let calls = FanOut::new(self.answered.iter().copied(), |host| {
            let pins = requests.remove(&host).unwrap_or_default();
            self.node.rpc().ask(host, &Keep { moment: self.lease.moment, round: self.round, pins }, self.patience)
        });
        let mut kept = BTreeSet::new();
        let take = |_, reply: Result<Vec<GroupId>, _>| {
            kept.extend(reply.unwrap_or_default());
            kept.len() >= groups.len()
        };
        gather(self.node, calls, take).await;
        groups.retain(|group, _| kept.contains(group));
        groups
    }

    /// Reads the catalog, and fails if a group that no host has listed may have existed at the moment.
    async fn check_list(&self) -> Result<(), MomentObstacle> {
        if !self.is_whole {
            return Ok(());
        }
        let unlisted = self.cluster.unlisted_groups(&self.answered, self.patience).await;
        let mut unlisted = unlisted.map_err(|error| MomentObstacle::Catalog(error.to_string()))?;
        unlisted.retain(|it| !self.wanted.contains_key(it) && !self.ended.contains(it) && !self.spared.contains(it));
        if unlisted.is_empty() { Ok(()) } else { Err(MomentObstacle::Unlisted(unlisted)) }
    }
}

/// Passes the replies to `take`. Once `take` returns `true`, the remaining hosts get as much time as has already
/// passed.
async fn gather<F: Future>(node: &Node, mut calls: FanOut<F>, mut take: impl FnMut(HostId, F::Output) -> bool) {
    let began = node.rpc().now();
    while let Some((host, reply)) = calls.next().await {
        if take(host, reply) {
            break;
        }
    }
    let rest = async {
        while let Some((host, reply)) = calls.next().await {
            take(host, reply);
        }
    };
    let grace = Duration::from_nanos(node.rpc().now().nanos_since(began)).max(GRACE_MIN);
    or(rest, async { drop(node.sleep(grace).await) }).await;
}
