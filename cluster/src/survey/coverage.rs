//! Whether a survey is complete, and which of the hosts that did not answer may have groups that the survey has missed.
//!
//! The catalog lists the groups of the hosts that have registered with it, unless they start groups by hand. If such a
//! host does not answer, the survey misses exactly the listed groups that no other host has reported. For unregistered
//! hosts, only the number of silent hosts matters: if there are enough of them, all replicas of a group could be on
//! them.

use super::Survey;
use crate::catalog::GroupState;
use longboat_engine::{STORE_NOT_KNOWN, named_enum};
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The smallest quorum of a group with more than one voter.
const REPLICATED_QUORUM_MIN: usize = 2;

named_enum! {
    /// Whether a view could use the catalog.
    CatalogAccess {
        /// The catalog answered, so the view also has the groups whose hosts are all down.
        Available = "available",
        /// The catalog did not answer in time.
        Unavailable = "unavailable",
        /// This host knows of no catalog.
        Absent = "absent",
    }
}

/// Which sources answered when a report on the cluster, such as a health check, was collected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Coverage {
    /// The host that asked the others.
    pub host: HostId,
    /// Whether the catalog answered.
    pub catalog: CatalogAccess,
    /// The hosts that did not answer, and are neither retired nor declared lost in a recovery.
    pub unanswered: Vec<HostId>,
}

/// The number of hosts on which a group is assumed to have a replica, if no catalog lists the group.
#[derive(Clone, Copy)]
pub(crate) enum Copies {
    /// As many hosts as the smallest surveyed group has members, minus the members that are known to be lost.
    Members { lost: usize },
    /// Only as many hosts as a quorum, and at most two. A host that is a member of no surveyed group may have any
    /// group.
    Quorum,
}

impl Survey {
    pub(crate) fn coverage(&self) -> Coverage {
        let is_unanswered = |host: &HostId| self.report(*host).is_none() && !self.departures.has_left(*host);
        let unanswered = self.hosts().into_iter().filter(is_unanswered).collect();
        Coverage { host: self.local, catalog: self.listing.access, unanswered }
    }

    /// The hosts that have an address and have not left, but have not listed their replicas.
    pub(crate) fn silent(&self) -> BTreeSet<HostId> {
        let asked = self.reports.keys().copied().filter(|host| !self.unaddressed.contains(host));
        asked.filter(|host| self.ready(*host).is_none() && !self.departures.has_left(*host)).collect()
    }

    /// The silent hosts that may have a group which the survey lacks. The survey is complete if there are no such
    /// hosts.
    pub(crate) fn hiding(&self, copies: Copies) -> BTreeSet<HostId> {
        self.hiding_among(&self.silent(), copies)
    }

    /// Whether the survey would be complete even if the hosts that have no address were merely silent.
    pub(crate) fn has_all_groups(&self, copies: Copies) -> bool {
        let unheard = self.silent().into_iter().chain(self.coverage().unanswered);
        self.awaited_seeds.is_none() && self.hiding_among(&unheard.collect(), copies).is_empty()
    }

    /// Whether the survey would be complete even if the members' hosts that have left, or have no address, were merely
    /// silent.
    pub(crate) fn is_conclusive(&self, copies: Copies) -> bool {
        let unheard = self.member_hosts().into_iter().filter(|host| self.ready(*host).is_none());
        self.hiding_among(&unheard.chain(self.silent()).collect(), copies).is_empty()
    }

    /// The hosts that may have lost a whole group, which only the unavailable catalog could reveal. A host that still
    /// has a replica of the catalog is the least likely to have been wiped.
    pub(crate) fn unconfirmed(&self) -> BTreeSet<HostId> {
        let is_asked =
            |host: &HostId| self.listing.access == CatalogAccess::Unavailable && !self.departures.has_left(*host);
        let asked: BTreeSet<_> = self.reports.keys().copied().filter(is_asked).collect();
        let intact = self.answers().filter(|(_, report)| report.shapes.iter().any(|shape| shape.is_catalog()));
        let others = &asked - &intact.map(|(host, _)| host).collect();
        if others.is_empty() { asked } else { others }
    }

    /// The live groups that only the catalog lists, with their hosts.
    pub(crate) fn unseen(&self) -> BTreeMap<GroupId, &[HostId]> {
        let records = self.unseen.iter().filter_map(|group| Some((*group, self.listing.expected(*group)?)));
        records.filter(|(_, record)| record.has_begun).map(|(id, record)| (id, &record.hosts[..])).collect()
    }

    /// The hosts among `hosts` that may have a group that the catalog does not list.
    pub(crate) fn unlisted(&self, hosts: &BTreeSet<HostId>) -> BTreeSet<HostId> {
        // A host that starts groups by hand may have started another group while it could not reach the catalog.
        let unmanaged = self.listing.groups.iter().filter(|(_, record)| !record.is_managed);
        let starting_by_hand = BTreeSet::from_iter(unmanaged.flat_map(|(_, record)| &record.hosts));
        let is_registered = |host: &HostId| {
            self.listing.hosts.get(host).is_some_and(|known| !known.store.is_zero()) && !self.has_withdrawn(*host)
        };
        let is_listed = |host| is_registered(host) && !starting_by_hand.contains(host);
        hosts.iter().filter(|host| !is_listed(host)).copied().collect()
    }

    /// Whether a host of release 0.1.4 has told the catalog, or else another host, that it starts a group by hand.
    fn has_withdrawn(&self, host: HostId) -> bool {
        self.listing.hosts.get(&host).is_some_and(|known| known.store == STORE_NOT_KNOWN)
            || self.answers().any(|(_, report)| report.setup.withdrawn.contains(&host))
    }

    fn hiding_among(&self, silent: &BTreeSet<HostId>, copies: Copies) -> BTreeSet<HostId> {
        let mut hiding = self.unlisted(silent);
        if !self.can_hold_group(&hiding, copies) {
            // A host that has announced that it starts a group by hand may have that whole group, whatever its size.
            hiding.retain(|host| self.has_withdrawn(*host));
        }
        for record in self.unseen.iter().filter_map(|group| self.listing.expected(*group)) {
            let is_denied = record.hosts.iter().any(|host| self.ready(*host).is_some());
            match record.state {
                // The catalog's record lags a few seconds behind a move, so the group may be on any silent host.
                GroupState::Live if is_denied => hiding.extend(silent),
                // A creation succeeds even if its outcome is not recorded.
                GroupState::Live | GroupState::Creating if !is_denied => {
                    hiding.extend(record.hosts.iter().filter(|host| silent.contains(host)));
                }
                _ => {}
            }
        }
        hiding
    }

    fn can_hold_group(&self, hosts: &BTreeSet<HostId>, copies: Copies) -> bool {
        let shapes = self.answers().flat_map(|(_, report)| &report.shapes).filter(|shape| !shape.is_catalog());
        let groups = shapes.map(|shape| &shape.members).filter(|members| !members.voters.is_empty());
        match copies {
            Copies::Members { lost } => hosts.len() + lost >= self.smallest_group.unwrap_or(1),
            Copies::Quorum => {
                let (mut strangers, mut quorum) = (hosts.clone(), REPLICATED_QUORUM_MIN);
                for members in groups {
                    quorum = quorum.min(members.voters.len() / 2 + 1);
                    strangers.retain(|host| members.hosts.values().all(|member| member.host != *host));
                }
                !strangers.is_empty() || hosts.len() >= quorum
            }
        }
    }
}
