//! The kinds of findings, and their severity. A test copies their doc comments to `docs/reference/findings.md`.

use longboat_engine::named_enum;
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::BTreeSet;

named_enum! {
    /// Whether a finding makes the cluster unhealthy.
    Severity {
        /// The finding makes the cluster unhealthy.
        Error = "error",
        /// The finding does not make the cluster unhealthy.
        Warning = "warning",
    }
}

named_enum! {
    /// A kind of finding.
    FindingKind {
        /// A rollback has stopped groups, and has not restarted them. The rollback waits for the groups' hosts, or for
        /// a copy of their old state. Follow the printed remedy if the finding stays.
        RollingBack = "rolling_back",
        /// Groups are [missing](super::Condition::Missing): the catalog lists them, but no host that answered has them.
        /// Check `data_dir` on their hosts before you restore or delete them.
        Missing = "missing",
        /// Groups have [no quorum](super::Condition::NoQuorum), and do not serve.
        NoQuorum = "no_quorum",
        /// Groups have [no leader](super::Condition::NoLeader), and do not serve.
        NoLeader = "no_leader",
        /// Hosts belong to two clusters and refuse each other, two different groups have one ID, or a group may have
        /// been created again while a former member has its earlier writes.
        Clash = "clash",
        /// The catalog did not answer.
        CatalogUnavailable = "catalog_unavailable",
        /// A host has stopped serving.
        HostFailed = "host_failed",
        /// A host did not answer. If the finding names no host, the host that you asked has never reached a seed other
        /// than itself. On that host, `longboat cluster init` waits 5 s for a seed and then refuses, unless the host is
        /// one of its own seeds.
        HostDown = "host_down",
        /// A host answers, but is [unfit](longboat_engine::HostHealth::Unfit).
        HostUnfit = "host_unfit",
        /// Groups are [under-replicated](super::Condition::UnderReplicated): each lacks a member.
        UnderReplicated = "under_replicated",
        /// Groups are [impaired](super::Condition::Impaired): a replica is stalled, has lost its state or has a full
        /// disk.
        Impaired = "impaired",
        /// A host keeps replicas that are no longer members. Follow the printed remedy. Keep such a replica while its
        /// group has no leader or a member lacks its state, because the replica may be the only copy.
        StaleReplica = "stale_replica",
        /// Logs are longer than their settings explain. The remedy depends on the cause.
        LogNotCompacted = "log_not_compacted",
        /// A host was too busy to examine all its replicas, and reported only their roles and members. Or it has not
        /// finished checking its data and TLS files. Repeat the command with a longer `--timeout`.
        HostSlow = "host_slow",
        /// A host is [degraded](longboat_engine::HostHealth::Degraded), and takes no leaders. Follow the printed
        /// remedy.
        HostDegraded = "host_degraded",
        /// A host is being decommissioned. Follow the printed remedy.
        HostLeaving = "host_leaving",
        /// A host is being drained. Follow the printed remedy.
        HostDraining = "host_draining",
        /// A recovery has declared a host lost, and the host is not retired yet. Follow the printed remedy.
        HostLost = "host_lost",
        /// A host has missed the offline restore of an earlier release, or has not finished it.
        Timeline = "timeline",
        /// The cluster has no catalog, and so no controller. Nothing is repaired, and a group whose hosts are all down
        /// is not seen. Run `longboat cluster init`.
        NoCatalog = "no_catalog",
        /// The TLS files of hosts do not load, so those hosts could not start again. Correct the files, and run
        /// `longboat cert reload`.
        TlsFiles = "tls_files",
        /// The certificates or CAs of hosts or of connected front ends expire within 14 days, and are in the last
        /// quarter of their lifetime. Renew them.
        CertificateExpiry = "certificate_expiry",
        /// Some keys of a [key space](crate::Cluster::ranges) belong to no range, or to two ranges. Or a group and its
        /// ancestor both serve, and the ancestor continues from its state before their split.
        KeyOwnership = "key_ownership",
        /// Groups have lost their spread over the zones, so that the failure of one zone would stop them.
        SpreadLost = "spread_lost",
        /// A voter could move to a zone that has fewer of its group's voters. Run `longboat rebalance`, unless the
        /// group is meant to stay.
        ZoneCrowded = "zone_crowded",
        /// Groups have more voters than the policy asks for, or the catalog is to grow or shrink. Wait for the
        /// controller.
        VoterCount = "voter_count",
        /// The controller's last move to a host has failed. Fix the error that the cause quotes, and restart the host.
        TargetFails = "target_fails",
        /// A host has restarted three times within the repair delay, without an orderly close. Fix the error in the
        /// host's log.
        HostCrashing = "host_crashing",
        /// Within the last minute, a new machine has claimed the ID of a host that was down. While the old machine
        /// runs, only the logs show the refusal. Run `longboat cluster replace HOST`, with `--address` for a static
        /// peer, or give the machine another ID.
        ReplacementPending = "replacement_pending",
        /// Two hosts answer, but cannot reach each other. The cause names TLS, the address or the missing peer. No
        /// replica is moved to a host that is cut off from a member.
        LinkBroken = "link_broken",
        /// Ranges have stayed [frozen](longboat_rsm::RangeState::Frozen),
        /// [checking](longboat_rsm::RangeState::Checking), or retired without a successor, so requests for their keys
        /// wait.
        RangePaused = "range_paused",
        /// A creation or deletion is under way, a new member has not caught up yet, or a joint configuration waits for
        /// the application. Wait, and follow the printed remedy if the finding stays.
        Unfinished = "unfinished",
        /// One zone has half of a group's voters, so that zone's failure would stop the group. The group spans three
        /// zones, or has lost a zone. No other zone has a free host that can run the group. Give the named host the
        /// factory, or add a host in another zone. Then run `longboat rebalance`.
        ZoneMajority = "zone_majority",
        /// Files were deleted, emptied or moved under a running host, so **it loses data when it stops**. If they were
        /// renamed within their volume, rename them back: a copy misses the later writes. Otherwise back up the cluster
        /// before any host stops.
        ///
        /// The check covers the `store` and `placement` files, the journal, the log store's RocksDB, each running
        /// replica's newest snapshot, and a range store's RocksDB and marker.
        FilesMissing = "files_missing",
        /// RocksDB has found corruption in a host's range store. Replace that store, because a rebuilt replica leaves
        /// the corrupt file in it.
        ///
        /// Or the length, header or footer of a replica's newest snapshot is wrong. Write to the group, and run
        /// `longboat compact GROUP` on that host. Each check opens the next 256 snapshots of a host.
        StoreCorrupt = "store_corrupt",
        /// Only some hosts have a zone. The hosts without a zone count together as one more zone, wherever they are.
        /// Set their `discovery.zone`, restart them, and run `longboat rebalance`.
        ZoneMissing = "zone_missing",
        /// A watch or cursor has expired, so its consumer has missed changes. Remove it, create it again, and read the
        /// state again.
        WatchExpired = "watch_expired",
        /// A watch or cursor is halfway to its expiry, or unacknowledged changes take too much of a host's memory.
        /// Start the consumer, or remove the watch or cursor.
        WatchLag = "watch_lag",
        /// The host that you asked is empty, and has neither founded nor joined a cluster. Check that the
        /// volumes are mounted, and start the other hosts.
        NoCluster = "no_cluster",
        /// A host came back on an empty or a different data directory, and no operator has confirmed the change. The
        /// host's replicas are rebuilt in that directory. Check the host's volume before any host restarts.
        HostRebuilt = "host_rebuilt",
        /// One partition has more than four times `split_bytes`. Its range cannot split, so its moves and exports grow
        /// slow. Spread those rows over more partitions.
        PartitionLarge = "partition_large",
        /// A host cannot create a key space that its settings name, usually because too few hosts have that key space.
        /// That is normal during the rolling restart that adds the key space. Otherwise follow the printed remedy.
        KeySpaceMissing = "key_space_missing",
    }
}

impl FindingKind {
    /// Whether findings of this kind make the cluster unhealthy.
    pub fn severity(self) -> Severity {
        if self < Self::StaleReplica
            || matches!(
                self,
                Self::Timeline
                    | Self::KeyOwnership
                    | Self::SpreadLost
                    | Self::LinkBroken
                    | Self::RangePaused
                    | Self::FilesMissing
                    | Self::StoreCorrupt
                    | Self::NoCluster
            )
        {
            Severity::Error
        } else {
            Severity::Warning
        }
    }
}

/// Something that is wrong. The texts are for people, and may change between releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of finding.
    pub kind: FindingKind,
    /// The severity of that kind.
    pub severity: Severity,
    /// The hosts that cause the finding.
    pub hosts: Vec<HostId>,
    /// The number of groups that the finding concerns.
    pub group_count: u64,
    /// The first 100 of these groups. [`Cluster::groups`](crate::Cluster::groups) lists all unhealthy groups.
    pub groups: Vec<GroupId>,
    /// What is wrong.
    pub cause: String,
    /// What to do about it.
    pub remedy: String,
}

impl Finding {
    pub(super) fn new(
        kind: FindingKind,
        hosts: impl IntoIterator<Item = HostId>,
        cause: String,
        remedy: String,
    ) -> Self {
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts));
        Self { kind, severity: kind.severity(), hosts, group_count: 0, groups: Vec::new(), cause, remedy }
    }
}
