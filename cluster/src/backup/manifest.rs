//! The manifest and its encoding. See `docs/internals/backup-format.md`.
//!
//! The fuzz target includes this file, so it depends on no other module of the crate but `envelope`.

use crate::envelope::{self, printable};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MAGIC: &str = "longboat-backup";
const VERSION: u32 = 4;
/// The end of the year 9999, the last time that RFC 3339 can express.
const UNIX_S_MAX: u64 = 253_402_300_799;

/// The contents of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupManifest {
    /// The backup's random ID.
    #[serde(with = "hex")]
    pub id: u64,
    /// The host that began the backup.
    #[serde(with = "host")]
    pub host: HostId,
    /// The store ID of the host that began the backup.
    #[serde(with = "store")]
    pub store: StoreId,
    /// When the last attempt began, in seconds since 1970. Every group that is not stale holds all writes that were
    /// acknowledged before then.
    pub started_unix_s: u64,
    /// When the last attempt finished, or `None` if none has. An unfinished backup cannot be restored.
    pub finished_unix_s: Option<u64>,
    /// Whether all exports show the same moment: the backup holds what a power failure of all hosts could have left at
    /// one time. A manifest says so only from [feature level](crate::backup::BackupReport::consistent) 5 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub consistent: bool,
    /// The groups in the backup, sorted by ID.
    pub groups: Vec<BackupGroup>,
    /// The other groups of the cluster, sorted by ID.
    pub skipped: Vec<SkippedGroup>,
    /// The hosts that did not list their groups, if they could have a group that no other host knows. Sorted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<HostId>,
    /// Descriptions of the keys that are in no export, are in two exports, or were exported in the middle of a merge.
    /// The backup of a single host lists only the keys in two exports, as far as the groups' lineages reveal them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ownership_faults: Vec<String>,
    /// Whether every split made since the backup began is recorded in the parent group's snapshots. False below feature
    /// level 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub lineage: bool,
    /// The catalog. `None` in the backup of a single host, which releases up to 0.1.4 write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterManifest>,
}

/// What a cluster backup holds of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterManifest {
    /// The cluster's ID.
    #[serde(with = "cluster")]
    pub id: u128,
    /// The catalog's generation: a number that rises whenever the catalog is rebuilt or restored.
    pub generation: u64,
    /// The catalog's group.
    pub catalog: GroupId,
    /// The epoch of the catalog's group.
    pub catalog_epoch: GroupEpoch,
    /// How often an operation has taken the catalog's lock, counted from the ID of the timeline.
    pub(crate) operations: u64,
    /// The hosts that were neither retired nor declared lost.
    pub hosts: Vec<HostId>,
    /// The zone of each host in `hosts` that had a zone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<HostId, String>,
    /// The next group ID to allocate.
    pub next_id: GroupId,
    /// The policy's number of replicas.
    pub replicas: Option<usize>,
    /// The policy's repair delay.
    pub repair_after_ms: Option<u64>,
    /// Whether the policy balances replicas.
    pub balance: bool,
    /// The finalized version of each factory, by the factory's name. Factories at version 1 are omitted. Recorded from
    /// feature level 4 on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub versions: BTreeMap<String, u32>,
    /// One entry for each of the backup's groups, in the same order.
    pub groups: Vec<ClusterGroup>,
    pub(crate) deleted: Vec<DeletedGroup>,
}

impl ClusterManifest {
    /// Whether the backup was taken on this timeline.
    #[doc(hidden)]
    pub fn is_of(&self, timeline: longboat_engine::TimelineId) -> bool {
        Self::counts_on(self.operations, timeline)
    }

    /// Whether an operation counter started from this timeline's ID. Timeline IDs are random, so two IDs differ by far
    /// more than any count of operations.
    pub(crate) fn counts_on(operations: u64, timeline: longboat_engine::TimelineId) -> bool {
        u32::try_from(operations.wrapping_sub(timeline.bits())).is_ok()
    }

    /// Returns the groups that had been deleted, whose IDs stay used.
    pub fn deleted_groups(&self) -> impl Iterator<Item = GroupId> {
        self.deleted.iter().map(|deleted| deleted.group)
    }
}

/// A group in a cluster backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterGroup {
    /// The group's ID.
    pub group: GroupId,
    /// The factory that manages the group, if any does.
    pub factory: Option<String>,
    /// The group from which this group was split.
    pub parent: Option<GroupId>,
    /// The hosts of the group's members in the export.
    pub hosts: Vec<HostId>,
    /// The number of voters that the group should have, if it had fewer when it was exported, as after a recovery. The
    /// field is also set if a new member was still catching up to become a voter. A restore drops that member, and the
    /// number is then at least the export's number of voters.
    #[serde(skip)]
    pub regrows_to: Option<usize>,
}

/// A group whose ID is used up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DeletedGroup {
    pub(crate) group: GroupId,
    pub(crate) epoch: GroupEpoch,
    #[serde(with = "hex")]
    pub(crate) origin: u64,
}

/// A group in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupGroup {
    /// The group's ID.
    #[serde(with = "group")]
    pub group: GroupId,
    /// The group's epoch when it was exported.
    #[serde(with = "epoch")]
    pub epoch: GroupEpoch,
    /// The last log index that the export covers.
    #[serde(with = "index")]
    pub index: Index,
    /// Whether the group was exported without a read barrier, and so may lack acknowledged writes.
    pub stale: bool,
    /// The size of the snapshot file.
    pub bytes: u64,
    /// The checksum in the snapshot file's footer, which covers the whole file.
    pub checksum: u32,
}

/// A group that exists but is not in the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SkippedGroup {
    /// The group's ID.
    #[serde(with = "group")]
    pub group: GroupId,
    /// The kind of problem.
    pub cause: SkipCause,
    /// A description of the problem, without control characters.
    pub reason: String,
}

/// Why a group is not in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SkipCause {
    /// In the backup of a host, the replica was a witness, which has no state.
    Witness,
    /// No quorum confirmed the read barrier in time.
    NoQuorum,
    /// The replica did not catch up with the read barrier in time.
    Lagging,
    /// The replica is not running.
    Stopped,
    /// The replica has failed or is quarantined.
    Failed,
    /// The export could not be written or read back.
    ExportFailed,
    /// The group was [not selected](SkippedGroup::is_unselected). In the backup of a single host, this can also mean
    /// that the group had no member on that host.
    Elsewhere,
    /// The group was found on no host.
    Missing,
    /// The group appeared during the backup, and may have been split off a parent after the parent's export.
    Added,
}

impl SkipCause {
    /// Returns whether only another backup can hold the group, so that resuming this backup would not add it.
    pub fn needs_other_host(self) -> bool {
        matches!(self, Self::Witness | Self::Elsewhere)
    }
}

impl SkippedGroup {
    /// Part of the format: readers recognize such a group by this text.
    pub(crate) const DISPLACED: &str =
        "a restore or a recovery may have returned its keys to an ancestor; see `longboat cluster health`";

    /// Like `DISPLACED`, this text is part of the format.
    pub(crate) const UNSELECTED: &str = "it was not selected";

    /// Returns whether this group was skipped because the backup's [selection](crate::backup::BackupOptions::groups)
    /// does not include it.
    pub fn is_unselected(&self) -> bool {
        self.reason == Self::UNSELECTED
    }

    /// Whether this group was skipped because a restore or a recovery may have returned its keys to an ancestor.
    #[doc(hidden)]
    pub fn is_displaced(&self) -> bool {
        self.reason == Self::DISPLACED
    }

    pub(crate) fn new(group: GroupId, cause: SkipCause, reason: impl std::fmt::Display) -> Self {
        Self { group, cause, reason: printable(&reason.to_string()) }
    }
}

impl BackupManifest {
    /// Returns whether the backup is finished and holds every group of the cluster, each with a read barrier.
    pub fn is_complete(&self) -> bool {
        self.has_all_selected() && self.skipped.is_empty()
    }

    /// Like [`is_complete`](Self::is_complete), but ignores the groups that were
    /// [not selected](SkippedGroup::is_unselected).
    pub fn has_all_selected(&self) -> bool {
        self.is_final() && self.skipped.iter().all(SkippedGroup::is_unselected) && self.ownership_faults.is_empty()
    }

    /// Returns the total size of the snapshot files.
    pub fn bytes(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.saturating_add(group.bytes))
    }

    /// Whether another attempt could add nothing.
    pub(crate) fn is_final(&self) -> bool {
        self.finished_unix_s.is_some()
            && self.groups.iter().all(|group| !group.stale)
            && self.skipped.iter().all(|group| group.cause.needs_other_host())
            && self.unreachable.is_empty()
    }

    /// The groups that the manifest lists, exported or skipped, except those skipped as `Added`. If such a group was
    /// split off a parent, no export still contains the keys that the split gave to it.
    #[doc(hidden)]
    pub fn known_groups(&self) -> BTreeSet<GroupId> {
        let skipped = self.skipped.iter().filter(|skipped| skipped.cause != SkipCause::Added);
        self.groups.iter().map(|export| export.group).chain(skipped.map(|skipped| skipped.group)).collect()
    }

    /// The oldest format version that can express this manifest, so that a cluster that is rolled back can restore it.
    fn version(&self) -> u32 {
        let is_new = |cause| matches!(cause, SkipCause::Elsewhere | SkipCause::Missing | SkipCause::Added);
        let needs_2 = self.lineage || !self.unreachable.is_empty() || self.skipped.iter().any(|g| is_new(g.cause));
        match &self.cluster {
            _ if self.consistent => 4,
            Some(cluster) if !cluster.versions.is_empty() => 3,
            None if !needs_2 => 1,
            _ => 2,
        }
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, String> {
        self.validate()?;
        // The format stores `regrows_to` as that many hosts with the ID zero.
        let mut stored = self.clone();
        for group in stored.cluster.iter_mut().flat_map(|cluster| &mut cluster.groups) {
            group.hosts.extend(std::iter::repeat_n(HostId::ZERO, group.regrows_to.unwrap_or(0)));
        }
        envelope::encode(MAGIC, self.version(), &stored)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let (version, mut manifest): (_, Self) = envelope::decode(MAGIC, VERSION, bytes)?;
        for group in manifest.cluster.iter_mut().flat_map(|cluster| &mut cluster.groups) {
            let voters = group.hosts.extract_if(.., |host| host.is_zero()).count();
            group.regrows_to = (voters > 0).then_some(voters);
        }
        if version != manifest.version() {
            return Err(format!("it has version {version}, but the contents of version {}", manifest.version()));
        }
        manifest.validate()?;
        Ok(manifest)
    }

    fn validate(&self) -> Result<(), String> {
        if self.started_unix_s.max(self.finished_unix_s.unwrap_or(0)) > UNIX_S_MAX {
            return Err("a time is after the year 9999".to_owned());
        }
        if self.consistent && (self.finished_unix_s.is_none() || self.groups.iter().any(|group| group.stale)) {
            return Err("it is one moment, but is unfinished or has a stale export".to_owned());
        }
        if !self.groups.is_sorted_by_key(|g| g.group) || !self.skipped.is_sorted_by_key(|g| g.group) {
            return Err("the groups are not sorted".to_owned());
        }
        if self.ownership_faults.iter().any(|fault| *fault != printable(fault)) {
            return Err("an ownership fault is too long, or has control characters".to_owned());
        }
        if !self.unreachable.is_sorted_by(|a, b| a < b) {
            return Err("the hosts are not sorted".to_owned());
        }
        if self
            .cluster
            .as_ref()
            .is_some_and(|c| !c.groups.iter().map(|g| g.group).eq(self.groups.iter().map(|g| g.group)))
        {
            return Err("the cluster's groups are not the exported ones".to_owned());
        }
        let mut seen = BTreeSet::new();
        let mut all = self.groups.iter().map(|g| g.group).chain(self.skipped.iter().map(|g| g.group));
        if let Some(group) = all.find(|group| !seen.insert(*group)) {
            return Err(format!("group {group} is listed twice"));
        }
        match self.skipped.iter().find(|g| g.reason != printable(&g.reason)) {
            Some(g) => Err(format!("the reason of group {} is too long or has control characters", g.group)),
            None => Ok(()),
        }
    }
}

/// Defines a `#[serde(with)]` module that stores a `$type` as a `$stored`.
macro_rules! stored_as {
    ($module:ident, $type:ident) => {
        stored_as!($module, $type, u64, |id: &$type| id.0, |number| Ok::<_, &str>($type(number)));
    };
    ($module:ident, $type:ty, $stored:ty, $encode:expr, $decode:expr) => {
        pub(super) mod $module {
            use super::*;

            pub(crate) fn serialize<S: serde::Serializer>(value: &$type, s: S) -> Result<S::Ok, S::Error> {
                $encode(value).serialize(s)
            }

            pub(crate) fn deserialize<'de, D: serde::Deserializer<'de>>(d: D) -> Result<$type, D::Error> {
                $decode(<$stored>::deserialize(d)?).map_err(serde::de::Error::custom)
            }
        }
    };
}

stored_as!(host, HostId);
stored_as!(group, GroupId);
stored_as!(epoch, GroupEpoch);
stored_as!(index, Index);
// Strings, because many JSON tools round large numbers.
stored_as!(hex, u64, String, |id: &u64| format!("{id:016x}"), |text: String| u64::from_str_radix(&text, 16));
stored_as!(cluster, u128, String, |id: &u128| format!("{id:032x}"), |text: String| u128::from_str_radix(&text, 16));
stored_as!(store, StoreId, String, |id: &StoreId| format!("{:032x}", id.0), |text: String| {
    u128::from_str_radix(&text, 16).map(StoreId)
});
