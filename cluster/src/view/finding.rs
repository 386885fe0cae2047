//! The kinds of findings, and their severity.

use longboat_engine::named_enum;
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::BTreeSet;

named_enum! {
    /// Whether a finding makes the cluster unhealthy.
    Severity {
        /// It does.
        Error = "error",
        /// It does not.
        Warning = "warning",
    }
}

named_enum! {
    /// A kind of finding.
    FindingKind {
        /// Groups are [missing](super::Condition::Missing).
        Missing = "missing",
        /// Groups have [no quorum](super::Condition::NoQuorum).
        NoQuorum = "no_quorum",
        /// Groups have [no leader](super::Condition::NoLeader).
        NoLeader = "no_leader",
        /// Two different groups have one ID, or hosts belong to different clusters.
        Clash = "clash",
        /// The catalog did not answer.
        CatalogUnavailable = "catalog_unavailable",
        /// A host has stopped serving.
        HostFailed = "host_failed",
        /// A host did not answer.
        HostDown = "host_down",
        /// A host answers, but is [unfit](longboat_engine::HostHealth::Unfit).
        HostUnfit = "host_unfit",
        /// A host runs a release that cannot report, so its replicas are unknown.
        HostOutdated = "host_outdated",
        /// Groups are [under-replicated](super::Condition::UnderReplicated).
        UnderReplicated = "under_replicated",
        /// Groups are [impaired](super::Condition::Impaired).
        Impaired = "impaired",
        /// A host keeps replicas that are no longer members.
        StaleReplica = "stale_replica",
        /// Logs keep growing.
        LogNotCompacted = "log_not_compacted",
        /// A host was too busy to examine all its replicas, and reported only their roles and members.
        HostSlow = "host_slow",
        /// A host is [degraded](longboat_engine::HostHealth::Degraded) by its disk or a worker, and takes no leaders.
        HostDegraded = "host_degraded",
        /// A host is being decommissioned.
        HostLeaving = "host_leaving",
        /// A host is being drained.
        HostDraining = "host_draining",
        /// A recovery has declared a host lost, and it is not retired yet.
        HostLost = "host_lost",
        /// A host has missed a restore, has got another one, or waits for a majority of the restored hosts.
        Timeline = "timeline",
        /// The cluster has no catalog, and so no controller.
        NoCatalog = "no_catalog",
        /// The TLS files of hosts do not load, so those could not start again.
        TlsFiles = "tls_files",
        /// The TLS certificates of hosts expire within 14 days, and are in the last quarter of their lifetime.
        CertificateExpiry = "certificate_expiry",
        /// Keys of a key space have no owner, or two. See [`Cluster::ranges`](crate::Cluster::ranges). Or a group
        /// serves beside an ancestor that continues from before their split.
        KeyOwnership = "key_ownership",
        /// Groups have lost their spread over the zones, so that the failure of one zone would stop them.
        SpreadLost = "spread_lost",
        /// Groups could be spread over the zones more evenly.
        ZoneCrowded = "zone_crowded",
        /// Groups have more voters than the policy asks for, or the catalog can grow.
        VoterCount = "voter_count",
        /// The controller's last move to a host has failed.
        TargetFails = "target_fails",
        /// A host keeps restarting.
        HostCrashing = "host_crashing",
        /// A new machine claims a host's ID, and awaits approval.
        ReplacementPending = "replacement_pending",
        /// Two hosts answer, but cannot reach each other.
        LinkBroken = "link_broken",
        /// Ranges have stayed [frozen](longboat_rsm::RangeState::Frozen) or [checking](longboat_rsm::RangeState::Checking),
        /// so no group serves their keys.
        RangePaused = "range_paused",
        /// A creation, a deletion or a change of members has begun, and may be stuck.
        Unfinished = "unfinished",
        /// The failure of one of three zones or more would stop groups, and no other zone has a free host.
        ZoneMajority = "zone_majority",
        /// The files of running hosts were deleted or moved, so those would lose their data when they stop.
        FilesMissing = "files_missing",
        /// Hosts have corrupt snapshots, or corrupt files in their range stores.
        StoreCorrupt = "store_corrupt",
        /// Some hosts have a zone, and others have none.
        ZoneMissing = "zone_missing",
        /// Watches or cursors have expired.
        WatchExpired = "watch_expired",
        /// Watches or cursors are about to expire, or their changes take too much of a host's memory.
        WatchLag = "watch_lag",
        /// This host is strict, and has neither founded nor joined a cluster.
        NoCluster = "no_cluster",
        /// Some hosts are strict, and others are not.
        StrictMismatch = "strict_mismatch",
        /// Hosts have come back on an empty or another data directory, and no operator has confirmed that.
        HostRebuilt = "host_rebuilt",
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
    /// Its kind.
    pub kind: FindingKind,
    /// The severity of that kind.
    pub severity: Severity,
    /// The hosts that cause it.
    pub hosts: Vec<HostId>,
    /// The number of groups that it concerns.
    pub group_count: u64,
    /// The first 100 of them. [`Cluster::groups`](crate::Cluster::groups) lists all that are unhealthy.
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
