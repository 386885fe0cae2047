//! The hosts during planning, indexed by zone and load.
//!
//! Invariant: `zones` holds exactly the hosts that can take replicas, each under its current load.

use super::weights::{Footprint, Weights};
use super::{Goal, HostLayout, Layout, PlanError};
use longboat_engine::HealthCause;
use longboat_engine::config::CATALOG_FACTORY;
use longboat_raft::HostId;
use std::collections::{BTreeMap, BTreeSet};

/// A host's position in [`Hosts`], which follows the order of the IDs.
pub(super) type HostIndex = usize;

pub(super) struct Hosts {
    hosts: Vec<Host>,
    /// For each zone, the hosts that can take replicas, sorted by load.
    zones: Vec<BTreeSet<(usize, HostIndex)>>,
    weights: Weights,
}

struct Host {
    id: HostId,
    layout: HostLayout,
    zone: usize,
    load: usize,
    range_bytes: i64,
}

impl Hosts {
    /// If `goal` is a decommission, its host is treated as leaving, like the hosts that the layout marks as leaving.
    pub(super) fn new(layout: &Layout, goal: Goal) -> Self {
        let (mut zones, weights) = (BTreeMap::new(), Weights::of(layout));
        let range_bytes = weights.range_bytes(layout);
        let host = |(id, load)| {
            let mut layout = layout.hosts.get(&id).cloned().unwrap_or_default();
            layout.leaving |= goal == Goal::Decommission(id);
            let next = zones.len();
            Host {
                id,
                zone: *zones.entry(layout.zone.clone()).or_insert(next),
                layout,
                load,
                range_bytes: range_bytes.get(&id).copied().unwrap_or(0),
            }
        };
        let hosts: Vec<_> = weights.loads(layout).into_iter().map(host).collect();
        let mut zones = vec![BTreeSet::new(); zones.len()];
        for (at, host) in hosts.iter().enumerate() {
            let is_target = match goal {
                Goal::Catalog => host.layout.takes(CATALOG_FACTORY),
                _ => host.layout.up && !host.layout.leaving && !host.layout.machine_types.is_empty(),
            };
            if is_target {
                zones[host.zone].insert((host.load, at));
            }
        }
        Self { hosts, zones, weights }
    }

    pub(super) fn weights(&self) -> Weights {
        self.weights
    }

    pub(super) fn len(&self) -> usize {
        self.hosts.len()
    }

    pub(super) fn index(&self, id: HostId) -> HostIndex {
        self.hosts.binary_search_by_key(&id, |host| host.id).expect("the loads list every member's host")
    }

    pub(super) fn id(&self, at: HostIndex) -> HostId {
        self.hosts[at].id
    }

    pub(super) fn layout(&self, at: HostIndex) -> &HostLayout {
        &self.hosts[at].layout
    }

    pub(super) fn zone(&self, at: HostIndex) -> usize {
        self.hosts[at].zone
    }

    pub(super) fn load(&self, at: HostIndex) -> usize {
        self.hosts[at].load
    }

    pub(super) fn has_room(&self, at: HostIndex, replica: Footprint) -> bool {
        let Host { layout, range_bytes, .. } = &self.hosts[at];
        replica.bytes == 0 || layout.disk.is_none_or(|disk| range_bytes + replica.bytes <= disk.fill_bytes)
    }

    /// Whether the host is below its disk reserve, and the plan has not yet moved enough ranges off it.
    pub(super) fn is_overfull(&self, at: HostIndex) -> bool {
        let Host { layout, range_bytes, .. } = &self.hosts[at];
        layout.health.cause() == Some(HealthCause::LowDiskSpace)
            && layout.disk.is_some_and(|disk| *range_bytes > disk.kept_bytes)
    }

    /// The hosts that can take replicas.
    pub(super) fn targets(&self) -> impl Iterator<Item = HostIndex> + '_ {
        self.zones.iter().flatten().map(|(_, at)| *at)
    }

    pub(super) fn is_impaired(&self, at: HostIndex) -> bool {
        self.layout(at).is_impaired()
    }

    pub(super) fn is_last_resort(&self, at: HostIndex, machine_type: &str) -> bool {
        let HostLayout { health, record, .. } = self.layout(at);
        !health.is_fit() || record.is_crashing || record.avoided.contains(machine_type)
    }

    pub(super) fn accepts(&self, at: HostIndex, machine_type: &str) -> bool {
        self.layout(at).takes(machine_type)
    }

    /// Checks that enough hosts and zones can take replicas, of `machine_type` if given.
    pub(super) fn check_room(&self, hosts: usize, zones: usize, machine_type: Option<&str>) -> Result<(), PlanError> {
        let targets = || self.targets().filter(|at| machine_type.is_none_or(|name| self.accepts(*at, name)));
        let available = targets().count();
        if available < hosts {
            return Err(PlanError::TooFewHosts { needed: hosts, available });
        }
        let available = targets().map(|at| self.zone(at)).collect::<BTreeSet<_>>().len();
        if available < zones { Err(PlanError::TooFewZones { needed: zones, available }) } else { Ok(()) }
    }

    /// Returns a free target in the zone with the fewest `voters`. Among such targets, chooses the least loaded host
    /// that is not a last resort.
    pub(super) fn best(
        &self,
        machine_type: &str,
        voters: impl Fn(usize) -> usize,
        is_free: impl Fn(HostIndex) -> bool,
    ) -> Option<HostIndex> {
        let is_last_resort = |at| self.is_last_resort(at, machine_type);
        let lightest = |(zone, targets): (usize, &BTreeSet<(usize, HostIndex)>)| {
            let mut free = targets.iter().filter(|(_, at)| is_free(*at) && self.accepts(*at, machine_type));
            let (load, at) = free.clone().find(|(_, at)| !is_last_resort(*at)).or_else(|| free.next())?;
            Some((voters(zone), is_last_resort(*at), *load, *at))
        };
        self.zones.iter().enumerate().filter_map(lightest).min().map(|(_, _, _, at)| at)
    }

    /// Records that a replica leaves `from` and arrives at `to`.
    pub(super) fn shift(&mut self, replica: Footprint, from: Option<HostIndex>, to: Option<HostIndex>) {
        for (at, sign) in [(to, 1), (from, -1)] {
            let Some(at) = at else { continue };
            let host = &mut self.hosts[at];
            let is_target = self.zones[host.zone].remove(&(host.load, at));
            host.load = host.load.saturating_add_signed(sign * replica.weight as isize);
            host.range_bytes += sign as i64 * replica.bytes;
            if is_target {
                self.zones[host.zone].insert((host.load, at));
            }
        }
    }
}
