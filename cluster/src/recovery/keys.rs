//! Finds the keys that a recovery leaves without an owner, or with two owners. The outcomes of the groups cannot show
//! such keys: the catalog may have forgotten a range, and a recovered range may have lost a merge or given up keys in
//! its check.

use super::coordinator::{LIST_GRACE, SURVEY_PAUSE};
use super::plan::Listing;
use super::report::{GroupRecovery, RecoveryOutcome, RecoveryReport};
use crate::ownership::{FAULTS_MAX, KeySpace, OwnershipFault, gaps, ownership_faults};
use crate::survey::{Consult, Detail, Scope, Sighting, Survey};
use crate::{ClusterError, Node};
use longboat_raft::{GroupId, HostId, Time};
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long ranges may take to start, and to check their keys.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// The last step of a recovery whose groups all serve.
pub(super) struct KeyCheck<'a> {
    pub(super) node: &'a Arc<Node>,
    pub(super) survivors: &'a BTreeSet<HostId>,
    pub(super) deadline: Time,
    pub(super) listing: &'a Listing,
    /// Whether this is a dry run in which some groups still need recovery. Ranges cannot finish checking their keys
    /// before that recovery, and such a check may bring any retired range back into service.
    pub(super) is_preview: bool,
}

/// What one survey shows of the keys.
enum Keys {
    /// The first spans without an owner, or with two owners. A split or a merge can cause such a span for a moment.
    Faults(Vec<OwnershipFault>),
    /// These ranges are starting or checking, and may yet close a gap or open a gap.
    Unsettled(BTreeSet<GroupId>),
}

impl KeyCheck<'_> {
    /// Reports the lasting faults. Otherwise reports the unsettled ranges, which leave open whether there are faults.
    pub(super) async fn add_to(&self, report: &mut RecoveryReport) -> Result<(), ClusterError> {
        let rpc = self.node.rpc();
        let within = |time: Duration| rpc.after(time.min(rpc.until(self.deadline) / 2));
        let (settled_by, mut suspected) = (within(SETTLE_TIME), None);
        loop {
            match self.survey().await? {
                Keys::Faults(mut faults) => {
                    let (earlier, until) = suspected.unwrap_or_else(|| (faults.clone(), within(LIST_GRACE)));
                    faults.retain(|fault| earlier.iter().any(|other| is_same_fault(fault, other)));
                    if faults.is_empty() || rpc.now() >= until {
                        (report.gaps, report.overlaps) = faults.into_iter().partition(|fault| fault.owners.is_empty());
                        return Ok(());
                    }
                    suspected = Some((faults, until));
                }
                Keys::Unsettled(_) if self.is_preview => return Ok(()),
                Keys::Unsettled(ranges) if rpc.now() >= settled_by => {
                    report_unsettled(report, &ranges);
                    return Ok(());
                }
                Keys::Unsettled(_) => suspected = None,
            }
            self.node.sleep(SURVEY_PAUSE).await?;
        }
    }

    async fn survey(&self) -> Result<Keys, ClusterError> {
        let (timeout, hosts) = (self.node.rpc().until(self.deadline), Some(self.survivors.clone()));
        let grace = LIST_GRACE.min(timeout);
        let scope = Scope { grace, detail: Detail::Ranges, hosts, ..Scope::new(timeout, Consult::Never) };
        let survey = Survey::take(self.node, &scope).await?;
        if let Some((host, _)) = survey.reports.iter().find(|(_, report)| report.is_err()) {
            return Err(ClusterError::Unreachable(*host));
        }
        Ok(self.judge(&survey))
    }

    fn may_have_begun(&self, space: &KeySpace) -> bool {
        let first = self.listing.record(space.first);
        first.map_or(self.listing.is_catalog_behind, |first| first.is_deleted() || first.has_begun())
    }

    fn judge(&self, survey: &Survey) -> Keys {
        let spaces = &self.listing.spaces;
        let exists = |own: &Sighting<'_>| {
            let record = self.listing.record(own.row.group);
            !record.is_some_and(|it| it.is_deleted() && it.epoch >= own.row.epoch())
        };
        let replicas = Vec::from_iter(survey.sightings().filter(exists));
        let mut ranges = newest_descriptors(&replicas);
        for range in ranges.values_mut().filter(|range| self.is_preview && range.state == RangeState::Retired) {
            range.state = RangeState::Serving;
        }
        let descriptors = || ranges.iter().map(|(group, range)| (*group, range));
        let mut gaps = gaps(descriptors());
        let begun = spaces.iter().filter(|space| self.may_have_begun(space));
        let empty = begun.filter(|space| ranges.values().all(|range| range.space != space.name));
        gaps.extend(empty.map(|space| OwnershipFault::whole_gap(&space.name)));
        gaps.truncate(FAULTS_MAX);

        let faulty = BTreeSet::from_iter(ownership_faults(descriptors()).into_iter().map(|fault| fault.space));
        let checking = Vec::from_iter(descriptors().filter(|(_, range)| range.state == RangeState::Checking));
        let contested = checking.iter().filter(|(_, range)| faulty.contains(&range.space));
        let mut unsettled = BTreeSet::from_iter(contested.map(|(group, _)| *group));
        if !gaps.is_empty() || !checking.is_empty() {
            unsettled.extend(starting_ranges(&replicas, spaces));
        }
        if unsettled.is_empty() {
            Keys::Faults([gaps, self.overlaps(&ranges)].concat())
        } else {
            Keys::Unsettled(unsettled)
        }
    }

    /// A preview reports no overlaps, because the checks of the recovered ranges may still remove them.
    fn overlaps(&self, ranges: &BTreeMap<GroupId, RangeDescriptor>) -> Vec<OwnershipFault> {
        let is_stored = |range: &RangeDescriptor| self.listing.spaces.iter().any(|space| space.name == range.space);
        let serving = ranges.iter().filter(|(_, range)| !self.is_preview && range.state.serves() && is_stored(range));
        let faults = ownership_faults(serving.map(|(group, range)| (*group, range)));
        faults.into_iter().filter(|fault| !fault.owners.is_empty()).take(FAULTS_MAX).collect()
    }
}

fn newest_descriptors(replicas: &[Sighting<'_>]) -> BTreeMap<GroupId, RangeDescriptor> {
    let described = replicas.iter().filter_map(|own| Some((own.row, &own.row.range.as_ref()?.descriptor)));
    let mut described = Vec::from_iter(described);
    described.sort_by_key(|(row, range)| (row.epoch(), range.generation, row.applied));
    described.into_iter().map(|(row, range)| (row.group, range.clone())).collect()
}

/// The groups that have a range factory, and in which no replica has loaded its state.
fn starting_ranges(replicas: &[Sighting<'_>], spaces: &BTreeSet<KeySpace>) -> BTreeSet<GroupId> {
    let factories = replicas.iter().filter(|own| own.row.range.is_some()).map(|own| own.shape.machine.as_ref());
    let factories = BTreeSet::from_iter(factories.chain(spaces.iter().map(|space| Some(&space.factory))));
    let loaded = BTreeSet::from_iter(replicas.iter().filter(|own| own.row.is_loaded).map(|own| own.row.group));
    let candidates = replicas.iter().filter(|own| factories.contains(&own.shape.machine.as_ref()));
    candidates.map(|own| own.row.group).filter(|group| !loaded.contains(group)).collect()
}

fn is_same_fault(one: &OwnershipFault, other: &OwnershipFault) -> bool {
    let start = (&one.start).max(&other.start);
    (&one.space, &one.owners) == (&other.space, &other.owners)
        && one.end.iter().chain(&other.end).all(|end| end > start)
}

fn report_unsettled(report: &mut RecoveryReport, ranges: &BTreeSet<GroupId>) {
    let reason = "it is still starting or checking its keys, or has lost its state; see `longboat cluster health` before you repeat the recovery";
    let listed = report.groups.extract_if(.., |listed| ranges.contains(&listed.group)).count();
    report.healthy = report.healthy.saturating_sub(ranges.len() - listed);
    for &group in ranges {
        let (outcome, reason) = (RecoveryOutcome::NotRecovered, Some(reason.to_owned()));
        report.groups.push(GroupRecovery { group, outcome, host: None, epoch: None, reason });
    }
    report.groups.sort_by_key(|listed| listed.group);
}
