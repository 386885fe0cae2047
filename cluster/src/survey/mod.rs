//! The survey of a cluster: the reports of its hosts, joined with the catalog and with the hosts that have left.
//!
//! Health, the controller, rebalancing, placement, backups, restores, recoveries and restarts all read the survey. A
//! survey needs neither a catalog nor any quorum. A survey is not from one instant, so an election or a change of
//! members can appear in it.
//!
//! - `report`, `replica` and `trace` are what a host says, and `fetch` asks for it.
//! - `inspection` asks about one group, for placement.
//! - `links` finds the broken links between the hosts that answer.
//! - `listing` is what the catalog says. `marks` and `service` store which hosts are leaving.
//! - `group` and `wanted` list a group's [differences](Difference) from the policy. They make no calls.
//! - `coverage` says which groups the survey may have missed because hosts did not answer, and `layout` derives the
//!   planner's input.
//!
//! Invariants:
//! - A host that does not answer never makes a group look healthy, or look absent.
//! - A survey sends no Raft message and wakes no quiesced group, except the catalog's.

mod coverage;
mod difference;
mod fetch;
mod group;
mod inspection;
mod layout;
mod links;
mod listing;
mod marks;
mod replica;
pub(crate) mod report;
pub(crate) mod service;
pub(crate) mod trace;
mod wanted;

pub(crate) use coverage::Copies;
pub use coverage::{CatalogAccess, Coverage};
pub(crate) use difference::Difference;
pub(crate) use fetch::report_of;
pub use group::{Condition, GroupView, MemberCondition, MemberView};
pub(crate) use group::{
    Judged, Sighting, have_other_stores, is_displaced, may_be_only_copy, may_precede, recorded_store,
};
pub(crate) use inspection::{Inspect, Inspection, PLACEMENT_VERSION};
pub(crate) use layout::Arrangement;
pub(crate) use links::{BrokenLink, Mesh};
pub(crate) use marks::Marks;
pub use replica::StrayReason;
pub(crate) use replica::{describe, seems_reduced};
pub(crate) use report::{Detail, Fault, Range, Report, Selection, fault_here};
pub(crate) use trace::{Links, Trace, loaded};

use crate::identity::Departures;
use crate::rpc::{FanOut, HostEntry, Rpc};
use crate::{ClusterError, Node};
use listing::Listing;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId, ReplicaId};
use longboat_transport::LinkFault;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The number of groups to process before yielding, so that the poller can run its other work.
const SLICE_GROUPS: usize = 2048;
/// The most groups that the hosts are asked about a second time, because the catalog lists them but no report has them.
const RECHECKED_MAX: usize = 10_000;
/// The most replicas that one host is asked about tombstones: about 2 MiB.
const TOMBSTONES_MAX: usize = 50_000;
/// The most hosts that are asked to relay a request to a silent host.
const RELAYS_MAX: usize = 3;
/// The longest that a host tries a link that seems broken.
const LINK_PATIENCE_MAX: Duration = Duration::from_millis(500);

/// What a survey asks, and how long it waits.
#[derive(Clone)]
pub(crate) struct Scope {
    /// How long a host may take for one reply.
    pub(crate) timeout: Duration,
    /// How long a host that is connecting or starting is asked again.
    pub(crate) grace: Duration,
    /// How long a host's step workers may take to examine its replicas. Without this, no problems and faults are
    /// reported.
    pub(crate) examination: Option<Duration>,
    pub(crate) catalog: Consult,
    pub(crate) only: Selection,
    pub(crate) detail: Detail,
    /// The hosts to ask, in place of all that are known.
    pub(crate) hosts: Option<BTreeSet<HostId>>,
    /// The hosts that the caller has just failed to reach. They are not asked.
    pub(crate) down: BTreeSet<HostId>,
    /// Further hosts that count as leaving.
    pub(crate) leaving: BTreeSet<HostId>,
    /// Whether to check the links between the hosts.
    pub(crate) checks_links: bool,
    /// Whether to ask a silent host through other hosts. If so, a host's report does not prove that the host can be
    /// called directly.
    pub(crate) relays: bool,
}

/// When a survey reads the catalog, and for how long.
#[derive(Clone, Copy)]
pub(crate) enum Consult {
    Always(Duration),
    /// Only if some host does not answer, to learn which groups that host has.
    IfSilent(Duration),
    Never,
}

impl Scope {
    pub(crate) fn new(timeout: Duration, catalog: Consult) -> Self {
        let (grace, examination, only, detail, hosts, down, leaving, checks_links, relays) = Default::default();
        Self { timeout, grace, examination, catalog, only, detail, hosts, down, leaving, checks_links, relays }
    }
}

/// The answers of the hosts and the catalog.
pub(crate) struct Survey {
    pub(crate) local: HostId,
    /// The local host is empty, and belongs to no cluster.
    pub(crate) awaits_cluster: bool,
    /// The catalog's own group.
    catalog: Option<GroupId>,
    pub(crate) directory: Vec<HostEntry>,
    /// See [`Rpc::awaited_seeds`].
    pub(crate) awaited_seeds: Option<longboat_transport::tcp::gossip::AwaitedSeeds>,
    pub(crate) departures: Departures,
    pub(crate) reports: BTreeMap<HostId, Result<Report, CallError>>,
    pub(crate) listing: Listing,
    /// The hosts that respond, but have no working connection to this host. Their replicas are intact, and may be
    /// serving.
    pub(crate) link_faults: BTreeMap<HostId, LinkFault>,
    /// The links between the hosts that are ready.
    pub(crate) mesh: Mesh,
    /// The hosts that were asked in vain, because they have no address.
    unaddressed: BTreeSet<HostId>,
    /// The zone of each host that has not left, if it is known. Empty unless the hosts that are not leaving span at
    /// least two zones.
    zones: BTreeMap<HostId, Option<String>>,
    /// The number of members in the smallest group that was found.
    smallest_group: Option<usize>,
    /// The groups that exist according to the catalog, and of which no host that answered has a current replica.
    unseen: BTreeSet<GroupId>,
    /// The replicas that have a tombstone, among the absent members and the former members of crowded groups.
    tombstones: BTreeSet<(GroupId, ReplicaId)>,
    /// The groups whose tombstones are not all known.
    untraced: BTreeSet<GroupId>,
    /// The crowded groups that have lost a zone, or descend from such a group. Empty if no group has a parent.
    unspread: BTreeSet<GroupId>,
}

pub(crate) fn serve(node: &Arc<Node>) {
    report::serve(node);
    fetch::serve(node);
    links::serve(node);
}

impl Survey {
    /// A survey that has asked nobody yet.
    fn new(rpc: &Rpc) -> Self {
        Self {
            local: rpc.id(),
            awaits_cluster: rpc.host().awaits_cluster(),
            catalog: None,
            // Read before `directory`, so that the directory includes the hosts that a seed has named.
            awaited_seeds: rpc.awaited_seeds(),
            directory: rpc.directory(),
            departures: Departures::known_to(rpc),
            reports: BTreeMap::new(),
            listing: Listing::empty(CatalogAccess::Absent),
            link_faults: BTreeMap::new(),
            mesh: Mesh::default(),
            unaddressed: BTreeSet::new(),
            zones: BTreeMap::new(),
            smallest_group: None,
            unseen: BTreeSet::new(),
            tombstones: BTreeSet::new(),
            untraced: BTreeSet::new(),
            unspread: BTreeSet::new(),
        }
    }

    /// Fails only if this host closes.
    pub(crate) async fn take(node: &Arc<Node>, scope: &Scope) -> Result<Self, ClusterError> {
        let read = |timeout| node.run(Listing::read(Arc::clone(node), timeout));
        let mut listing = if let Consult::Always(timeout) = scope.catalog { Some(read(timeout)) } else { None };
        let mut survey = Self::new(node.rpc());
        survey.ask_hosts(node, scope).await?;
        if let Consult::IfSilent(timeout) = scope.catalog {
            listing = (!survey.silent().is_empty()).then(|| read(timeout));
        }
        if let Some(listing) = listing {
            survey.listing = listing.await?;
        }
        survey.catalog = match scope.only {
            Selection::Catalog(group) => Some(group),
            _ => node.catalog_record().map(|record| record.group),
        };
        survey.departures.add_recorded(&survey.listing.hosts);
        survey.departures.add_leaving(scope.leaving.iter().copied());
        if scope.relays {
            survey.ask_through_others(node, scope).await;
        }
        let unanswered = survey.coverage().unanswered.into_iter();
        survey.link_faults = unanswered.filter_map(|host| Some((host, node.host().link_fault(host)?))).collect();
        survey.zones = survey.find_zones();
        let linked = survey.ready_hosts().filter(|_| scope.checks_links).collect();
        let mesh = Mesh::ask(node, linked, (scope.timeout / 8).min(LINK_PATIENCE_MAX), false);
        survey.inquire(node, scope.timeout / 4).await;
        survey.unspread = survey.find_unspread().await;
        survey.mesh = mesh.await;
        Ok(survey)
    }

    /// Asks the known hosts, and then those that only their reports name.
    async fn ask_hosts(&mut self, node: &Node, scope: &Scope) -> Result<(), ClusterError> {
        let mut hosts = scope.hosts.clone().unwrap_or_else(|| node.hosts());
        while !hosts.is_empty() {
            self.reports.extend(FanOut::new(hosts, |host| report_of(node, host, scope)).all().await);
            let named = self.member_hosts().into_iter();
            hosts = named.filter(|host| !self.reports.contains_key(host) && node.host().knows(*host)).collect();
            hosts.retain(|host| scope.hosts.is_none() && !self.departures.has_left(*host));
        }
        let is_unaddressed = |host: &HostId| self.report(*host).is_none() && !node.host().knows(*host);
        self.unaddressed =
            self.reports.keys().copied().filter(|host| *host != self.local).filter(is_unaddressed).collect();
        match self.reports.values().any(|report| matches!(report, Err(CallError::Closed))) {
            true => Err(ClusterError::Closed),
            false => Ok(()),
        }
    }

    /// Gets the reports of the hosts that are cut off only from this host.
    async fn ask_through_others(&mut self, node: &Node, scope: &Scope) {
        let relays = Vec::from_iter(self.ready_hosts().filter(|host| *host != self.local).take(RELAYS_MAX));
        let examination = scope.examination.map(|budget| budget / 4);
        let scope = Scope { timeout: scope.timeout / 4, examination, ..scope.clone() };
        let replies = FanOut::new(self.coverage().unanswered, |host| fetch::relayed(node, host, &relays, &scope));
        for (host, report) in replies.all().await {
            self.reports.extend(report.map(|report| (host, Ok(report))));
        }
    }

    /// Asks about what the reports lack: the groups that were created after the reports, and the replicas that were
    /// deleted.
    async fn inquire(&mut self, node: &Node, timeout: Duration) {
        let (mut unseen, mut absent, mut questions) = (BTreeSet::new(), Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let mut smallest = None;
        let listing = self.each_group(|judged| {
            // A group of which only blank replicas are found may have a single member.
            let is_found = !judged.sightings.is_empty() && !judged.is_catalog();
            let members = is_found.then(|| judged.members.len().max(1));
            smallest = smallest.into_iter().chain(members).min();
            if self.listing.expected(judged.group).is_some_and(|expected| !expected.is_among(judged.sightings)) {
                unseen.insert(judged.group);
                absent.extend(judged.sightings.is_empty().then_some(judged.group));
            }
            for (host, replica) in judged.absent_members().chain(judged.former_members(self)) {
                questions.entry(host).or_default().push((judged.group, replica));
            }
        });
        listing.await;
        (self.unseen, self.smallest_group) = (unseen, smallest);
        let mut calls = Vec::new();
        for (host, mut replicas) in questions {
            self.untraced.extend(replicas.drain(replicas.len().min(TOMBSTONES_MAX)..).map(|(group, _)| group));
            calls.push((
                service::call_within(node.host(), host, &service::Call::Deleted(replicas.clone()), timeout),
                replicas,
            ));
        }
        self.recheck(node, absent, timeout).await;
        for (answer, replicas) in calls {
            match answer.await {
                Ok(Ok(answer)) => self.tombstones.extend(answer.deleted),
                _ => self.untraced.extend(replicas.into_iter().map(|(group, _)| group)),
            }
        }
    }

    /// Finds the groups that were created after their hosts had reported, and before the catalog was read.
    async fn recheck(&mut self, node: &Node, mut absent: Vec<GroupId>, timeout: Duration) {
        absent.drain(..absent.len().saturating_sub(RECHECKED_MAX));
        let hosts: Vec<_> = self.answers().map(|(host, _)| host).filter(|_| !absent.is_empty()).collect();
        for (host, held) in node.rpc().call_all(hosts, &report::Holds(absent), timeout).all().await {
            let strays = self.report(host).into_iter().flat_map(|report| &report.strays);
            let strays: BTreeSet<_> = strays.map(|(group, _)| *group).collect();
            for group in held.into_iter().flatten().filter(|group| !strays.contains(group)) {
                self.unseen.remove(&group);
                self.listing.note_changing(group);
            }
        }
    }

    pub(crate) fn report(&self, host: HostId) -> Option<&Report> {
        self.reports.get(&host)?.as_ref().ok()
    }

    /// The report of a host that serves, and has restarted its replicas.
    pub(crate) fn ready(&self, host: HostId) -> Option<&Report> {
        self.report(host).filter(|report| report.setup.is_ready)
    }

    /// The hosts that are ready, and have not left.
    fn ready_hosts(&self) -> impl Iterator<Item = HostId> + '_ {
        self.reports.keys().copied().filter(|host| self.ready(*host).is_some() && !self.departures.has_left(*host))
    }

    pub(crate) fn answers(&self) -> impl Iterator<Item = (HostId, &Report)> {
        self.reports.iter().filter_map(|(host, report)| Some((*host, report.as_ref().ok()?)))
    }

    /// The replicas of all hosts.
    pub(crate) fn sightings(&self) -> impl Iterator<Item = Sighting<'_>> {
        self.answers().flat_map(|(host, report)| report.sightings(host))
    }

    /// Every host that discovery, the catalog or a replica names.
    pub(crate) fn hosts(&self) -> BTreeSet<HostId> {
        let known = self.reports.keys().chain(self.listing.hosts.keys()).copied();
        known.chain(self.directory.iter().map(|entry| entry.host)).chain(self.member_hosts()).collect()
    }

    /// The hosts that any replica's membership names, even if the membership is stale.
    fn member_hosts(&self) -> BTreeSet<HostId> {
        let shapes = self.answers().flat_map(|(_, report)| &report.shapes);
        shapes.flat_map(|shape| shape.members.hosts.values().map(|member| member.host)).collect()
    }

    /// A host's zone, as the host reports it. Otherwise the zone comes from the catalog or from gossip.
    pub(crate) fn zone(&self, host: HostId) -> Option<&str> {
        let reported = self.report(host).and_then(|report| report.setup.zone.as_deref());
        let gossiped = || self.directory.iter().find(|entry| entry.host == host)?.zone.as_deref();
        reported.or_else(|| self.listing.hosts.get(&host)?.zone.as_deref()).or_else(gossiped)
    }

    fn find_zones(&self) -> BTreeMap<HostId, Option<String>> {
        let present = self.hosts().into_iter().filter(|host| !self.departures.has_left(*host));
        let zones = present.map(|host| (host, self.zone(host).map(str::to_owned)));
        let zones: BTreeMap<_, _> =
            zones.filter(|(host, zone)| zone.is_some() || self.report(*host).is_some()).collect();
        let staying = zones.iter().filter(|(host, _)| self.departures.stays(**host)).map(|(_, zone)| zone);
        if BTreeSet::from_iter(staying).len() > 1 { zones } else { BTreeMap::new() }
    }

    fn staying_zones(&self) -> impl Iterator<Item = (&HostId, &Option<String>)> + Clone {
        self.zones.iter().filter(|(host, _)| self.departures.stays(**host))
    }

    /// The hosts without a zone, if any host has a zone.
    pub(crate) fn hosts_without_zone(&self) -> Vec<HostId> {
        self.staying_zones().filter(|(_, zone)| zone.is_none()).map(|(host, _)| *host).collect()
    }

    /// Judges every group that a host or the catalog has, in the order of their IDs.
    pub(crate) async fn each_group(&self, mut visit: impl FnMut(Judged<'_>)) {
        let mut unread: Vec<_> = self.answers().map(|(host, report)| (host, report, &report.rows[..])).collect();
        let (mut listed, mut sightings) = (self.listing.groups.iter().peekable(), Vec::new());
        for count in 1usize.. {
            let reported = unread.iter().filter_map(|(_, _, rows)| rows.first()).map(|row| row.group);
            let Some(group) = reported.chain(listed.peek().map(|(group, _)| *group)).min() else { return };
            sightings.clear();
            for (host, report, rows) in &mut unread {
                if let Some((row, rest)) = rows.split_first().filter(|(row, _)| row.group == group) {
                    sightings.extend(report.shapes.get(row.shape).map(|shape| Sighting { host: *host, row, shape }));
                    *rows = rest;
                }
            }
            let expected = listed.next_if(|(id, _)| *id == group).map(|(_, expected)| expected);
            visit(Judged::new(self, group, &sightings, expected));
            if count.is_multiple_of(SLICE_GROUPS) {
                // Lets the poller run a round.
                futures_lite::future::yield_now().await;
            }
        }
    }
}
