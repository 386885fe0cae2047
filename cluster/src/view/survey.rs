//! Collects the reports of all hosts, and joins them group by group.

use super::group::{Cause, Judged, Sighting};
use super::report::{Describe, Holds, Report};
use super::sources::{self, Listing};
use super::{SLICE_GROUPS, yield_now};
use crate::rpc::{FanOut, HostEntry};
use crate::{ClusterError, Node};
use longboat_engine::calls::CallError;
use longboat_engine::named_enum;
use longboat_raft::{GroupEpoch, GroupId, HostId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// The most groups that are looked for again.
const RECHECKED_MAX: usize = 10_000;

named_enum! {
    /// Whether a view could use the catalog.
    CatalogAccess {
        /// It answered, so the view also has the groups whose hosts are all down.
        Available = "available",
        /// It did not answer in time.
        Unavailable = "unavailable",
        /// This host knows of none.
        Absent = "absent",
    }
}

/// What a view is based on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Coverage {
    /// The host that asked the others.
    pub host: HostId,
    /// Whether the catalog answered.
    pub catalog: CatalogAccess,
    /// The hosts that did not answer, and are neither retired nor lost.
    pub unanswered: Vec<HostId>,
}

/// What the catalog says of a group that exists.
pub(super) struct Expected {
    pub(super) hosts: Vec<HostId>,
    /// The first epoch in which it should have a certain number of voters, and that number.
    pub(super) voters: Option<(GroupEpoch, usize)>,
    /// It is being created or deleted.
    pub(super) is_changing: bool,
}

impl Expected {
    pub(super) fn voters_in(&self, epoch: GroupEpoch) -> Option<usize> {
        self.voters.filter(|(first, _)| epoch >= *first).map(|(_, count)| count)
    }
}

/// The answers of the hosts and the catalog.
pub(super) struct Survey {
    local: HostId,
    pub(super) directory: Vec<HostEntry>,
    /// The hosts that a recovery has declared lost.
    pub(super) lost: BTreeSet<HostId>,
    pub(super) reports: BTreeMap<HostId, Result<Report, CallError>>,
    pub(super) listing: Listing,
}

impl Survey {
    pub(super) async fn take(node: &Arc<Node>, timeout: Duration) -> Result<Self, ClusterError> {
        if !(Duration::from_millis(1)..=TIMEOUT_MAX).contains(&timeout) {
            return Err(ClusterError::Invalid("the timeout must be from 1 ms to 1 h".to_owned()));
        }
        let listing = node.run(sources::read(Arc::clone(node), timeout));
        let reports = FanOut::new(node.hosts(), |host| report_of(node, host, timeout)).all().await;
        let (local, directory) = (node.rpc().id(), node.rpc().directory());
        let mut survey = Self { local, directory, lost: node.host().banned_hosts(), reports, listing: listing.await? };
        if survey.reports.values().any(|report| matches!(report, Err(CallError::Closed))) {
            return Err(ClusterError::Closed);
        }
        survey.recheck(node, timeout / 4).await;
        Ok(survey)
    }

    /// Finds the groups that were created after their hosts had reported, and before the catalog did.
    async fn recheck(&mut self, node: &Node, timeout: Duration) {
        let mut unseen = Vec::new();
        for slice in self.listing.groups.chunks(SLICE_GROUPS) {
            let has = |report: &Report, group| report.rows.binary_search_by_key(&group, |row| row.group).is_ok();
            let is_seen = |group| self.answers().any(|(_, report)| has(report, group));
            unseen.extend(slice.iter().map(|(group, _)| *group).filter(|group| !is_seen(*group)));
            yield_now().await;
        }
        if unseen.is_empty() {
            return;
        }
        unseen.drain(..unseen.len().saturating_sub(RECHECKED_MAX));
        let hosts: Vec<_> = self.answers().map(|(host, _)| host).collect();
        let held = node.rpc().call_all(hosts, &Holds(unseen), timeout).all().await;
        let held: BTreeSet<GroupId> = held.into_values().flatten().flatten().collect();
        self.listing.groups.iter_mut().for_each(|(group, expected)| expected.is_changing |= held.contains(group));
    }

    pub(super) fn report(&self, host: HostId) -> Option<&Report> {
        self.reports.get(&host)?.as_ref().ok()
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = (HostId, &Report)> {
        self.reports.iter().filter_map(|(host, report)| Some((*host, report.as_ref().ok()?)))
    }

    pub(super) fn is_retired(&self, host: HostId) -> bool {
        self.listing.retired.contains(&host) || self.directory.iter().any(|entry| entry.host == host && entry.retired)
    }

    /// Why the members on a host that has not answered are away.
    pub(super) fn absence(&self, host: HostId) -> Cause {
        match self.lost.contains(&host) {
            true => Cause::DeclaredLost(host),
            false if self.is_retired(host) => Cause::Retired(host),
            false => Cause::Unanswered(host),
        }
    }

    /// Every host that discovery, the catalog or a replica names.
    pub(super) fn hosts(&self) -> BTreeSet<HostId> {
        let members = self.answers().flat_map(|(_, report)| report.layouts.iter().flatten().map(|seat| seat.host));
        let known = self.reports.keys().chain(&self.listing.hosts).copied();
        let mut hosts: BTreeSet<_> = known.chain(self.directory.iter().map(|entry| entry.host)).collect();
        hosts.extend(members);
        hosts
    }

    pub(super) fn coverage(&self) -> Coverage {
        let is_unanswered =
            |host: &HostId| self.report(*host).is_none() && !self.is_retired(*host) && !self.lost.contains(host);
        let unanswered = self.hosts().into_iter().filter(is_unanswered).collect();
        Coverage { host: self.local, catalog: self.listing.access, unanswered }
    }

    /// Judges every group that a host or the catalog has, in the order of their IDs.
    pub(super) async fn each_group<'a>(&'a self, mut visit: impl FnMut(Judged<'a>)) {
        let mut unread: Vec<_> = self.answers().map(|(host, report)| (host, report, &report.rows[..])).collect();
        let (mut listed, mut sightings) = (self.listing.groups.iter().peekable(), Vec::new());
        for count in 1usize.. {
            let reported = unread.iter().filter_map(|(_, _, rows)| rows.first()).map(|row| row.group);
            let Some(group) = reported.chain(listed.peek().map(|(group, _)| *group)).min() else { return };
            sightings.clear();
            for (host, report, rows) in &mut unread {
                if let Some((row, rest)) = rows.split_first().filter(|(row, _)| row.group == group) {
                    sightings.push(Sighting { host: *host, report, row });
                    *rows = rest;
                }
            }
            let expected = listed.next_if(|(id, _)| *id == group).map(|(_, expected)| expected);
            visit(Judged::new(self, group, &sightings, expected));
            if count.is_multiple_of(SLICE_GROUPS) {
                yield_now().await;
            }
        }
    }
}

/// Reads all pages of a host's report. Each has the whole timeout, half of it for the host's step workers.
async fn report_of(node: &Node, host: HostId, timeout: Duration) -> Result<Report, CallError> {
    let page = |after| node.rpc().ask(host, &Describe { after, budget: timeout / 2 }, timeout);
    let mut report = page(None).await?;
    while report.next.is_some() {
        let next = page(report.next).await?;
        report.extend(next);
    }
    Ok(report)
}
