//! The mixed workload: each seed runs the sharded store with any subset of the [`Feature`]s.
//!
//! Invariant: each feature is drawn independently of the others. A feature may constrain the cluster's size and its
//! faults, and may need others to have an effect, but never excludes or implies another feature.

use crate::machines::shard::ShardSettings;
use crate::swarm::{FaultKind, Swarm};
use crate::workload::splits::{EXCLUDED_FAULTS, SplitPlan};
use longboat_raft::Rng;
use longboat_rsm::MachineKind;
use std::fmt;

/// The first seed of the mixed workload. All higher seeds belong to it.
pub const FIRST_SEED: u64 = 8_000_000;

const MILLI: u64 = 1_000_000;
/// The faults heal after this time, or once the episodes are over.
const FAULT_NANOS_MAX: u64 = 12_000 * MILLI;

/// Something that a run of the sharded store may or may not do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Bursts of queued reads and of read index requests, at any replica.
    Reads,
    /// Reads on the caller's thread.
    InlineReads,
    /// Reads with a staleness bound.
    BoundedReads,
    /// Reads and writes through `Client`.
    Client,
    /// Snapshots and compaction.
    Snapshots,
    /// Read leases.
    Leases,
    /// The on-disk groups of a host share one store.
    SharedStores,
    /// Groups split.
    Splits,
    /// Replicas move.
    Moves,
    /// The cluster is founded, and has a catalog and a controller. Otherwise it is an unfinalized cluster of 0.1.4.
    Catalog,
    /// Backups throughout the run, if there is a catalog. The exports of each backup are checked.
    Backups,
    /// All directories are deleted, and a cluster is founded from a backup, if there is a catalog.
    Restore,
    /// Hosts are lost for good, and the cluster is recovered.
    Recovery,
    /// Hosts are slow, stuck or partly connected.
    GrayFaults,
    /// A host stays down until every group has served without it.
    Outages,
    /// Deleted and gone groups are restored into the running cluster, if it has a catalog.
    OnlineRestores,
    /// Each restore and recovery happens twice.
    Repeats,
    /// Hosts start on empty directories, if there is a catalog: a majority without their volumes, one host for good,
    /// and the lost hosts before a recovery.
    Wipes,
    /// A host claims another cluster's ID for a while, if there is a catalog and the run has connections.
    ForeignHosts,
    /// An application starts groups by hand, if there is a catalog.
    ByHand,
    /// Groups are restored and rolled back from plain exports.
    Exports,
    /// Groups are rolled back, if there is a catalog.
    Rollbacks,
    /// External clients read and write through the hosts' endpoints.
    FrontEnds,
}

impl Feature {
    /// Every feature, with its name and the number of seeds in 1,000 that draw it.
    const ALL: [(Self, &str, u32); 23] = [
        (Self::Reads, "reads", 600),
        (Self::InlineReads, "inline-reads", 600),
        (Self::BoundedReads, "bounded-reads", 500),
        (Self::Client, "client", 500),
        (Self::Snapshots, "snapshots", 750),
        (Self::Leases, "leases", 500),
        (Self::SharedStores, "shared-stores", 500),
        (Self::Splits, "splits", 750),
        (Self::Moves, "moves", 500),
        (Self::Catalog, "catalog", 750),
        (Self::Backups, "backups", 300),
        (Self::Restore, "restore", 250),
        (Self::Recovery, "recovery", 250),
        (Self::GrayFaults, "gray-faults", 400),
        (Self::Outages, "outages", 700),
        (Self::OnlineRestores, "online-restores", 400),
        (Self::Repeats, "repeats", 350),
        (Self::Wipes, "wipes", 500),
        (Self::ForeignHosts, "foreign-hosts", 500),
        (Self::ByHand, "by-hand", 600),
        (Self::Exports, "exports", 500),
        (Self::Rollbacks, "rollbacks", 400),
        (Self::FrontEnds, "front-ends", 500),
    ];
    /// The number of features in the original list. Features added since are drawn from a copy of the random generator,
    /// so that old seeds keep their configurations.
    const FIRST_COUNT: usize = 17;
}

/// A set of features.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u32);

impl Features {
    /// Whether the set has this feature.
    pub fn has(self, feature: Feature) -> bool {
        self.0 >> feature as u32 & 1 == 1
    }

    /// Whether the set has this feature, and the catalog that the feature needs.
    pub(crate) fn with_catalog(self, feature: Feature) -> bool {
        self.has(feature) && self.has(Feature::Catalog)
    }

    /// The names of its features.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Feature::ALL.into_iter().filter(move |(feature, ..)| self.has(*feature)).map(|(_, name, _)| name)
    }

    fn draw(rng: &mut Rng) -> Self {
        let draw = |features: &[(Feature, &str, u32)], rng: &mut Rng| -> Self {
            features.iter().filter(|(.., permille)| rng.chance(*permille)).map(|(feature, ..)| *feature).collect()
        };
        let (first, later) = Feature::ALL.split_at(Feature::FIRST_COUNT);
        Self(draw(first, rng).0 | draw(later, &mut rng.clone().fork()).0)
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<I: IntoIterator<Item = Feature>>(features: I) -> Self {
        Self(features.into_iter().fold(0, |bits, feature| bits | 1 << feature as u32))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}]", Vec::from_iter(self.names()).join(" "))
    }
}

impl Swarm {
    /// Draws the configuration of a mixed run. It has no ordinary groups.
    pub(crate) fn draw_mixed(rng: &mut Rng) -> Self {
        Self::draw_mixed_with(Features::default(), rng)
    }

    /// Like `draw_mixed`, with the `required` features in addition to the drawn features.
    pub(crate) fn draw_mixed_with(required: Features, rng: &mut Rng) -> Self {
        let features = Features(Features::draw(rng).0 | required.0);
        let mut swarm = Self::draw(rng);
        swarm.large = (0, 0);
        swarm.hosts = match features.has(Feature::Recovery) {
            true => 5,
            false => rng.between(3 + u64::from(features.has(Feature::Moves)), 5),
        };
        swarm.set_heartbeat(rng.between(25, 50) * MILLI, rng.between(4, 6));
        swarm.timeout_nanos = rng.between(4, 8) * swarm.election_timeout_nanos;
        swarm.deschedule_nanos = *rng.pick(&[0, MILLI, 4 * MILLI, 4 * MILLI]);
        swarm.draw_streams(rng);
        swarm.draw_mixed_faults(features, rng);
        swarm.groups.clear();
        swarm.snapshot_entries = if features.has(Feature::Snapshots) { *rng.pick(&[0, 30, 100]) } else { 0 };
        if features.has(Feature::Leases) {
            swarm.grant_leases(rng);
        }
        let shares_store = features.has(Feature::SharedStores);
        let kinds = [MachineKind::Exclusive, MachineKind::Concurrent, MachineKind::OnDisk];
        let kind = if shares_store { MachineKind::OnDisk } else { *rng.pick(&kinds) };
        let machines =
            ShardSettings { kind, ballast: *rng.pick(&[0, 0, 40_000]), syncs: rng.chance(500), shares_store };
        swarm.splits = Some(SplitPlan {
            operate_every_nanos: Some(rng.magnitude(300, 1_200) * MILLI),
            features,
            is_mixed: true,
            ..SplitPlan::new(rng.fork(), machines)
        });
        swarm
    }

    fn draw_mixed_faults(&mut self, features: Features, rng: &mut Rng) {
        self.fault_nanos = FAULT_NANOS_MAX;
        self.fault_every_nanos = rng.magnitude(400, 3_000) * MILLI;
        self.fault_lasts_nanos = rng.magnitude(200, 2_000) * MILLI;
        self.draw_surroundings(rng);
        self.draw_errors(rng);
        self.faults.extend(
            [FaultKind::Midway, FaultKind::Close, FaultKind::LowDiskSpace].into_iter().filter(|_| rng.chance(200)),
        );
        self.faults.retain(|kind| !EXCLUDED_FAULTS.contains(kind));
        if features.has(Feature::GrayFaults) {
            self.faults.extend([FaultKind::Gray; 3]);
        }
        if features.has(Feature::BoundedReads) {
            // A read's staleness bound is measured on the host's clock, so a clock that is set back would break it.
            self.faults.retain(|kind| *kind != FaultKind::ClockBack);
        }
        if features.has(Feature::Recovery)
            || [Feature::OnlineRestores, Feature::Restore].into_iter().any(|it| features.with_catalog(it))
        {
            self.make_disks_prompt();
        }
        self.faults.push(FaultKind::PowerLoss);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_three_features_occur_in_every_combination() {
        let drawn = Vec::from_iter((FIRST_SEED..FIRST_SEED + 1_000).map(|seed| Features::draw(&mut Rng::new(seed))));
        let all = Feature::ALL.map(|(feature, ..)| feature);
        for (a, b, c) in (0..all.len()).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| (a, b, c)))) {
            let three = [all[a], all[b], all[c]];
            let combinations = drawn.iter().map(|features| three.map(|feature| features.has(feature)));
            assert_eq!(std::collections::BTreeSet::from_iter(combinations).len(), 8, "{three:?}");
        }
    }
}
