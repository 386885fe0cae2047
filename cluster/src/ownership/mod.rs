//! Who owns which keys: the descriptors that state machines report, and the check that each key has exactly one owner.
//!
//! `claims` and `forks` decide by lineage instead, for groups without descriptors.
//!
//! Hosts answer at different moments, and replicas lag, so a split or a merge can look like a gap or an overlap.
//!
//! Invariant: a fault is reported only if two surveys have it, and neither a silent host nor a replica that lags or is
//! stopped can explain it.

pub(crate) mod claims;
mod deletion;
mod faults;
pub mod forks;
mod merged;
mod spaces;

pub(crate) use deletion::serve;
pub use deletion::{FoundRange, RangeVersion};
pub(crate) use faults::gaps;
pub use faults::{OwnershipFault, ownership_faults};
pub use spaces::{FillGaps, KeySpace};

use crate::survey::{Consult, Copies, Detail, Range, Scope, Sighting, Survey};
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::{GroupId, HostId};
use longboat_rsm::{RangeDescriptor, RangeState};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most faults that are reported.
pub(crate) const FAULTS_MAX: usize = 100;
/// How long a range must refuse requests to be reported, and the first wait before it is looked at again.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(25);

/// What health reports about keys.
pub(crate) struct Problems {
    pub(crate) faults: Vec<OwnershipFault>,
    /// The ranges that have stayed in a state in which nobody serves their keys.
    pub(crate) paused: Vec<(GroupId, RangeState)>,
}

/// The result of [`Cluster::ranges`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RangeMap {
    /// The groups that report a descriptor, by key space and key.
    pub ranges: Vec<RangeView>,
    /// The first 100 spans without exactly one owner. The list is empty while a group could exist only on hosts that do
    /// not answer.
    pub faults: Vec<OwnershipFault>,
    /// The hosts that did not answer. Ranges that exist only on these hosts are not listed.
    pub unreachable: Vec<HostId>,
    /// The range store's groups that are not listed because their replicas are stopped, or have no state. No gap is
    /// reported while there is such a group.
    pub stopped: Vec<GroupId>,
}

/// One range, as its most advanced replica knows it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RangeView {
    /// The range's group.
    pub group: GroupId,
    /// The range's keys.
    pub descriptor: RangeDescriptor,
    /// The version to pass to [`Cluster::delete_range`], so that it deletes these keys and no others.
    pub version: RangeVersion,
    /// The host of the range's leader, if a leader answered.
    pub leader: Option<HostId>,
    /// The hosts that run a replica with state.
    pub hosts: Vec<HostId>,
    /// The largest [size](Cluster::report_size) that a replica with this generation of the descriptor has reported.
    pub size: Option<u64>,
}

/// The replicas that have a descriptor, in each group's latest epoch.
struct Ranges<'a>(BTreeMap<GroupId, Vec<Owner<'a>>>);

type Owner<'a> = (Sighting<'a>, &'a Range);

impl Cluster {
    /// Lists the groups whose state machines report a [`RangeDescriptor`], and checks that each key has exactly one
    /// owner. The call needs no quorum, and wakes no group except the catalog's. `timeout` is how long each host may
    /// take for a reply.
    pub fn ranges(&self, timeout: Duration) -> PendingCluster<RangeMap> {
        let node = Arc::clone(&self.node);
        self.node.run(async move {
            let survey = survey(&node, timeout).await?;
            let mut ranges = Vec::from_iter(Ranges::of(&survey).0.iter().map(|(group, owners)| view(*group, owners)));
            ranges.sort_by(|one, other| {
                (&one.descriptor.space, &one.descriptor.start).cmp(&(&other.descriptor.space, &other.descriptor.start))
            });
            let mut retired = Ranges::of(&survey).paused();
            retired.retain(|_, range| range.state == RangeState::Retired);
            let stranded = lasting(&node, retired, timeout).await?.into_keys().collect();
            let faults = confirmed_faults(&node, &survey, &stranded, timeout).await?;
            Ok(RangeMap { ranges, faults, unreachable: survey.coverage().unanswered, stopped: stopped(&survey) })
        })
    }
}

/// See [`RangeMap::stopped`].
fn stopped(survey: &Survey) -> Vec<GroupId> {
    let is_range =
        |own: &Sighting<'_>| own.shape.machine.as_ref().is_some_and(|it| it.starts_with(KeySpace::FACTORY_PREFIX));
    let has_no_state = |own: &Sighting<'_>| !own.runs() || !own.row.is_loaded;
    let listed = Ranges::of(survey).0;
    let groups = survey.sightings().filter(|own| has_no_state(own) && is_range(own)).map(|own| own.row.group);
    Vec::from_iter(BTreeSet::from_iter(groups.filter(|group| !listed.contains_key(group))))
}

/// The problems in a survey of ranges that later surveys confirm.
pub(crate) async fn faults(node: &Arc<Node>, first: &Survey, timeout: Duration) -> Result<Problems, ClusterError> {
    let paused = lasting(node, Ranges::of(first).paused(), timeout).await?;
    let paused = paused.into_iter().map(|(group, descriptor)| (group, descriptor.state)).collect();
    // Pass no stranded ranges: the gap that a retired range leaves is already reported in `paused`.
    Ok(Problems { faults: confirmed_faults(node, first, &BTreeSet::new(), timeout).await?, paused })
}

/// The ranges in `paused` that stay paused for [`PAUSE_MAX`].
async fn lasting(
    node: &Arc<Node>,
    mut paused: BTreeMap<GroupId, RangeDescriptor>,
    timeout: Duration,
) -> Result<BTreeMap<GroupId, RangeDescriptor>, ClusterError> {
    let (until, mut wait, mut is_last) = (node.rpc().after(PAUSE_MAX), PAUSE_MIN, false);
    while !paused.is_empty() && !is_last {
        node.sleep(wait.min(node.rpc().until(until))).await?;
        let again = Ranges::of(&survey(node, timeout).await?).paused();
        paused.retain(|group, descriptor| again.get(group) == Some(descriptor));
        (wait, is_last) = (4 * wait, node.rpc().now() >= until);
    }
    Ok(paused)
}

/// The faults in the survey `first` that a second survey confirms. The `stranded` ranges have stayed retired too long
/// for a merge in progress, so a gap at their keys is still reported.
async fn confirmed_faults(
    node: &Arc<Node>,
    first: &Survey,
    stranded: &BTreeSet<GroupId>,
    timeout: Duration,
) -> Result<Vec<OwnershipFault>, ClusterError> {
    let emptied = emptied_spaces(node, first, timeout / 2).await;
    let mut faults = faults_in(first, stranded, &emptied);
    if !faults.is_empty() {
        let again = faults_in(&survey(node, timeout).await?, stranded, &emptied);
        faults.retain(|fault| again.contains(fault));
    }
    Ok(faults)
}

/// The key spaces whose first group is deleted or missing, and of which the survey has no range that owns keys.
async fn emptied_spaces(node: &Arc<Node>, survey: &Survey, timeout: Duration) -> Vec<KeySpace> {
    let (Ok(catalog), deadline) = (node.catalog(), node.rpc().after(timeout)) else { return Vec::new() };
    let (owned, mut emptied) = (Ranges::of(survey).spaces(), Vec::new());
    for space in KeySpace::list(node, survey, timeout).await {
        if !owned.contains(&space.name)
            && let Ok(Some(first)) = catalog.group(space.first, node.rpc().until(deadline)).await
            && (first.is_deleted() || (first.has_begun() && survey.sightings().all(|it| it.row.group != space.first)))
        {
            emptied.push(space);
        }
    }
    emptied
}

async fn survey(node: &Arc<Node>, timeout: Duration) -> Result<Survey, ClusterError> {
    Survey::take(node, &Scope { detail: Detail::Ranges, ..Scope::new(timeout, Consult::IfSilent(timeout)) }).await
}

fn faults_in(survey: &Survey, stranded: &BTreeSet<GroupId>, emptied: &[KeySpace]) -> Vec<OwnershipFault> {
    let ranges = Ranges::of(survey);
    let (mut faults, owned) = (ownership_faults(ranges.descriptors()), ranges.spaces());
    faults.extend(
        emptied.iter().filter(|space| !owned.contains(&space.name)).map(|space| OwnershipFault::whole_gap(&space.name)),
    );
    if faults.is_empty() || !survey.has_all_groups(Copies::Quorum) {
        return Vec::new();
    }
    let factories = ranges.0.values().flatten().filter_map(|(own, _)| own.shape.machine.as_ref());
    let factories = BTreeSet::from_iter(factories.chain(emptied.iter().map(|space| &space.factory)));
    let has_unknown = survey.sightings().any(|Sighting { row, shape, .. }| {
        let may_be_range = shape.machine.as_ref().is_some_and(|machine| factories.contains(machine));
        may_be_range && !row.is_loaded && !ranges.0.contains_key(&row.group)
    });
    let has_silent = !survey.coverage().unanswered.is_empty();
    faults.retain(|fault| match fault.owners[..] {
        [one, other] => {
            let is_merge = ranges.may_be_merging(one, other, has_silent);
            !is_merge && ranges.is_current(one, other) && ranges.is_current(other, one)
        }
        _ => !has_unknown && !ranges.may_be_merged(fault, stranded, has_silent),
    });
    faults.truncate(FAULTS_MAX);
    faults
}

impl<'a> Ranges<'a> {
    fn of(survey: &'a Survey) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (sighting, range) in survey.sightings().filter_map(|own| Some((own, own.row.range.as_deref()?))) {
            groups.entry(sighting.row.group).or_default().push((sighting, range));
        }
        for owners in groups.values_mut() {
            let latest = owners.iter().map(|(own, _)| own.row.epoch()).max();
            owners.retain(|(own, _)| Some(own.row.epoch()) == latest);
        }
        Self(groups)
    }

    fn descriptors(&self) -> impl Iterator<Item = (GroupId, &'a RangeDescriptor)> {
        self.0.iter().map(|(group, owners)| (*group, &newest(owners).descriptor))
    }

    /// The key spaces in which some range owns keys.
    fn spaces(&self) -> BTreeSet<&'a String> {
        let owners = self.descriptors().filter(|(_, range)| range.state != RangeState::Retired);
        owners.map(|(_, range)| &range.space).collect()
    }

    /// The ranges whose first key no range serves. A retired range is left out if a frozen or checking range has that
    /// key.
    fn paused(&self) -> BTreeMap<GroupId, RangeDescriptor> {
        let ends = |is_included: fn(RangeState) -> bool| {
            let included = self.descriptors().filter(|(_, range)| is_included(range.state));
            BTreeMap::from_iter(included.map(|(_, range)| ((&range.space, &range.start), &range.end)))
        };
        let (serving, claiming) = (ends(|state| state.serves()), ends(|state| state != RangeState::Retired));
        let has_successor = |RangeDescriptor { space, start, state, .. }: &RangeDescriptor| {
            [Some(&serving), (*state == RangeState::Retired).then_some(&claiming)].into_iter().flatten().any(|ends| {
                let nearest = ends.range(..=(space, start)).next_back();
                nearest.is_some_and(|((found, _), end)| *found == space && end.as_ref().is_none_or(|end| end > start))
            })
        };
        let paused = self.descriptors().filter(|(_, range)| !range.state.serves() && !has_successor(range));
        paused.map(|(group, range)| (group, range.clone())).collect()
    }

    /// Whether a merge or a check explains that two ranges overlap. Only silent hosts may know that `right` is frozen.
    fn may_be_merging(&self, left: GroupId, right: GroupId, has_silent: bool) -> bool {
        let [left, right] = [left, right].map(|group| &newest(&self.0[&group]).descriptor);
        !left.state.serves() || !right.state.serves() || (has_silent && left.generation > right.generation)
    }

    /// Whether a merge explains a gap: a retired range has its keys, or only silent hosts know that its neighbour has
    /// grown.
    fn may_be_merged(&self, gap: &OwnershipFault, stranded: &BTreeSet<GroupId>, has_silent: bool) -> bool {
        self.descriptors().filter(|(_, range)| range.space == gap.space).any(|(group, range)| match range.state {
            RangeState::Retired => range.start == gap.start && !stranded.contains(&group),
            _ => has_silent && range.end.as_ref() == Some(&gap.start) && leader(&self.0[&group]).is_none(),
        })
    }

    /// Whether the leader of `group` has applied every split that may have created `other` or one of its ancestors.
    fn is_current(&self, group: GroupId, other: GroupId) -> bool {
        let split = newest(&self.0[&other]).split;
        leader(&self.0[&group]).is_some_and(|(own, range)| own.row.applied >= range.last.min(split))
    }
}

/// The surveyed ranges of the key spaces in which each key has exactly one owner.
pub(crate) fn in_whole_spaces(survey: &Survey) -> BTreeSet<GroupId> {
    let ranges = Ranges::of(survey);
    let faulty = BTreeSet::from_iter(ownership_faults(ranges.descriptors()).into_iter().map(|fault| fault.space));
    // Start from the key spaces that have an owner, because a key space with only retired ranges also shows no fault.
    let whole = BTreeSet::from_iter(ranges.spaces().into_iter().filter(|space| !faulty.contains(*space)));
    ranges.descriptors().filter(|(_, range)| whole.contains(&range.space)).map(|(group, _)| group).collect()
}

/// The surveyed ranges that serve their keys.
pub(crate) fn serving_ranges(survey: &Survey) -> BTreeMap<GroupId, RangeDescriptor> {
    let ranges = Ranges::of(survey);
    let serving = ranges.descriptors().filter(|(_, range)| range.state.serves());
    serving.map(|(group, range)| (group, range.clone())).collect()
}

fn newest<'a>(owners: &[Owner<'a>]) -> &'a Range {
    owners.iter().max_by_key(|(_, range)| range.descriptor.generation).expect("a listed group has a replica").1
}

fn leader<'a>(owners: &[Owner<'a>]) -> Option<Owner<'a>> {
    owners.iter().copied().filter(|(_, range)| range.leads_in.is_some()).max_by_key(|(_, range)| range.leads_in)
}

fn view(group: GroupId, owners: &[Owner<'_>]) -> RangeView {
    let descriptor = newest(owners).descriptor.clone();
    let current = owners.iter().filter(|(_, range)| range.descriptor.generation == descriptor.generation);
    let size = current.filter_map(|(_, range)| range.size).max();
    let (leader, hosts) = (leader(owners).map(|(own, _)| own.host), owners.iter().map(|(own, _)| own.host).collect());
    let version = RangeVersion { epoch: owners[0].0.row.epoch(), generation: descriptor.generation };
    RangeView { group, descriptor, version, leader, hosts, size }
}
