//! The findings about two groups that serve the same keys. These groups have no range descriptors, so only their
//! records of splits reveal the overlap.

use super::finding::{Finding, FindingKind};
use super::health::Health;
use crate::ownership::FAULTS_MAX;
use crate::ownership::forks::Forks;
use crate::survey::{Consult, Detail, Scope, Selection, Survey, Trace};
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{HostedReplica, ReplicaRole};
use longboat_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Two groups that serve, and whose keys no split has separated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Overlap {
    group: GroupId,
    /// The ancestor of `group` that was restored or recovered to its state before the split that led to `group`.
    ancestor: GroupId,
    /// Either `ancestor` itself, or a descendant from the ancestor's other history.
    other: GroupId,
}

type Overlaps = BTreeSet<Overlap>;

/// Asks for the lineages, unless the survey shows that every group without a descriptor is in its first epoch, and
/// descends only from groups in their first epochs.
pub(super) async fn overlaps(node: &Arc<Node>, survey: &Survey, timeout: Duration) -> Result<Overlaps, ClusterError> {
    let rows = survey.answers().flat_map(|(_, report)| &report.rows);
    let mut leaders = rows.filter(|row| row.role == ReplicaRole::Leader && row.range.is_none());
    if !leaders
        .any(|row| (row.epoch() > FIRST_EPOCH || row.may_be_forked) && !node.host().factories.is_catalog(row.group))
    {
        return Ok(Overlaps::new());
    }
    let hosts = Some(survey.answers().map(|(host, _)| host).collect());
    let scope = Scope { detail: Detail::Lives, hosts, ..Scope::new(timeout / 2, Consult::Never) };
    let first = find(&Survey::take(node, &scope).await?);
    if first.is_empty() {
        return Ok(first);
    }
    // Confirm with a second survey, because the first may have seen an ancestor before a split and its child after the
    // split.
    let only = Selection::Groups(first.iter().flat_map(|overlap| [overlap.group, overlap.other]).collect());
    Ok(&first & &find(&Survey::take(node, &Scope { only, ..scope }).await?))
}

fn find(survey: &Survey) -> Overlaps {
    let mut traces = BTreeMap::<GroupId, Vec<(&Trace, &HostedReplica)>>::new();
    for (group, trace) in survey.answers().flat_map(|(_, report)| &report.traces) {
        if let Some(replica) = &trace.replica {
            traces.entry(*group).or_default().push((trace, replica));
        }
    }
    let serving = |group: GroupId| {
        let leaders = traces.get(&group)?.iter().filter(|(_, replica)| replica.leader == Some(replica.replica));
        let &(trace, replica) = leaders.max_by_key(|(_, replica)| replica.epoch)?;
        Some((trace.links.as_ref().filter(|links| trace.is_loaded && links.keys.is_none())?, replica))
    };
    let overlap = |group: GroupId| {
        let (links, own) = serving(group)?;
        let mut splits = [(group, links.parent?, links.nonce)].into_iter().chain(links.ancestry());
        splits.find_map(|(child, (ancestor, index), nonce)| {
            let (_, leader) = serving(ancestor)?;
            // The leader may be the last to apply the split.
            let has_split = |(trace, replica): &(&Trace, &HostedReplica)| {
                let has_applied = trace.links.as_ref().is_some_and(|links| links.has_split(child, index, nonce));
                replica.epoch >= leader.epoch && (has_applied || trace.seeding.contains(&child))
            };
            let is_renewed = (leader.epoch > FIRST_EPOCH || nonce != 0) && leader.machine == own.machine;
            (is_renewed && !traces[&ancestor].iter().any(has_split)).then_some(Overlap {
                group,
                ancestor,
                other: ancestor,
            })
        })
    };
    let mut forks = Forks::default();
    for (group, (links, _)) in traces.keys().filter_map(|group| Some((*group, serving(*group)?))) {
        forks.add(group, links);
    }
    let forked = forks.list().filter(|(ancestor, _)| serving(*ancestor).is_none());
    let forked = forked.map(|(ancestor, [group, other])| Overlap { group, ancestor, other });
    traces.keys().copied().filter_map(overlap).chain(forked).collect()
}

impl Health {
    pub(super) fn with_overlaps(mut self, overlaps: Overlaps) -> Self {
        self.healthy &= overlaps.is_empty();
        let findings = overlaps.into_iter().take(FAULTS_MAX).map(|Overlap { group, ancestor, other }| {
            let cause = match other == ancestor {
                true => {
                    format!("group {ancestor} continues from before its split towards group {group}, and both serve")
                }
                false => {
                    format!("groups {group} and {other} descend from two histories of group {ancestor}, and both serve")
                }
            };
            let remedy = format!(
                "stop writing to the keys of group {group}, since either may answer; copy what you need, then delete \
                 group {group}, or delete both and restore them from one backup"
            );
            let finding = Finding::new(FindingKind::KeyOwnership, [], cause, remedy);
            Finding { group_count: 2, groups: vec![other, group], ..finding }
        });
        self.findings.splice(..0, findings);
        self
    }
}
