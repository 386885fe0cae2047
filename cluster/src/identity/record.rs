//! The `cluster` file, which names the cluster and its catalog.
//!
//! A record is *proposed* while an initialization builds its catalog, and *established* once the catalog is complete.
//! Only an established record is used.

use crate::ClusterError;
use longboat_engine::state::peers::timeline::CatalogId;
use longboat_engine::{HostShared, PeerFile};
use longboat_raft::{GroupEpoch, GroupId, HostId, StoreId, crc::crc32c, stable_hash};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{fmt, io};

const FILE: &str = "cluster";
const MAGIC: &[u8; 8] = b"LBCLUST1";
const FILE_BYTES_MAX: u64 = 4096;
/// The number of epochs that an online restore skips for each earlier generation of the catalog.
const EPOCHS_PER_GENERATION: u64 = 1000;
/// The most epochs that a restore skips for all earlier generations together. The result fits in a signed 16-bit
/// number.
const EARLIER_EPOCHS_MAX: u64 = 30_000;

/// The random ID that a cluster gets when it is initialized. The ID stays the same when the catalog is rebuilt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// The ID of a cluster that is founded on request, from the backup with this ID or else empty. Its low half is a
    /// hash of the high half and the backup, so the cluster knows that backup even after its catalog is rebuilt.
    pub(crate) fn founded(random: u64, backup: Option<u64>) -> Self {
        Self(u128::from(random) << u64::BITS | u128::from(stable_hash([random].into_iter().chain(backup))))
    }

    pub(crate) fn is_founded_from(self, backup: Option<u64>) -> bool {
        self == Self::founded((self.0 >> u64::BITS) as u64, backup)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl Serialize for ClusterId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for ClusterId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u128::from_str_radix(&String::deserialize(deserializer)?, 16).map(Self).map_err(serde::de::Error::custom)
    }
}

/// Identifies a cluster and its catalog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterRecord {
    /// The cluster.
    pub cluster: ClusterId,
    /// A number that rises whenever the catalog is rebuilt or restored, so the newest catalog has the highest.
    pub generation: u64,
    /// The catalog's group.
    pub group: GroupId,
}

impl ClusterRecord {
    pub(crate) fn id(self) -> CatalogId {
        CatalogId { cluster: self.cluster.0, generation: self.generation, group: self.group }
    }

    /// The last epoch that a group is assumed to have used under earlier catalogs, on hosts that this host may not
    /// know.
    pub(crate) fn last_earlier_epoch(self) -> GroupEpoch {
        GroupEpoch(self.generation.saturating_sub(1).saturating_mul(EPOCHS_PER_GENERATION).min(EARLIER_EPOCHS_MAX))
    }

    /// Fails, and stops `host`, if the catalog that `peer` reports was built without `host`.
    pub(crate) fn check_includes(self, host: &HostShared, peer: HostId) -> Result<(), ClusterError> {
        if host.hear_of_catalog(peer, self.id()) { Err(ClusterError::Unreachable(host.config.host)) } else { Ok(()) }
    }

    /// Whether `self` and `other` are different catalogs of one cluster.
    pub(crate) fn is_rival_of(self, other: Self) -> bool {
        self.cluster == other.cluster && self.group != other.group
    }

    /// Whether this is the `earlier` catalog after a restore: the same group in a higher generation. A rebuild also
    /// raises the generation, but uses a new group.
    pub(crate) fn is_restored_from(self, earlier: Self) -> bool {
        self.generation > earlier.generation && self.group == earlier.group
    }
}

/// A catalog that is being built, and the store of its first voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) record: ClusterRecord,
    pub(crate) first: (HostId, StoreId),
}

/// The file's body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) established: Option<ClusterRecord>,
    pub(crate) proposed: Option<Proposal>,
}

impl Stored {
    pub(crate) fn records(self) -> impl Iterator<Item = ClusterRecord> {
        self.established.into_iter().chain(self.proposed.map(|proposal| proposal.record))
    }

    pub(crate) fn names(self, catalog: GroupId) -> bool {
        self.records().any(|record| record.group == catalog)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.records().map(|record| record.generation).max().unwrap_or(0)
    }

    /// Keeps the host on its timeline. Returns false if the host is leaving the timeline that these records are from.
    pub(crate) fn bind(self, host: &HostShared) -> bool {
        self.records().all(|record| host.stores.timeline.bind(record.cluster.0))
    }

    /// Tells the host that the recorded groups are catalogs, which the application may not use, and binds the host to
    /// their cluster.
    pub(crate) fn note_catalogs(&self, host: &HostShared) {
        self.bind(host);
        self.established.inspect(|record| host.stores.timeline.establish(record.cluster.0));
        let proposed = self.proposed.map(|proposal| proposal.record.id());
        host.stores.timeline.exclusion.note_catalogs(self.established.map(ClusterRecord::id), proposed);
        self.records().for_each(|record| host.factories.note_catalog(record.group));
    }

    pub(crate) fn merged(mut self, offered: Self) -> Self {
        let own = self.established;
        let is_later =
            |new: &ClusterRecord| own.is_none_or(|own| own.cluster == new.cluster && own.generation < new.generation);
        self.established = offered.established.filter(is_later).or(own);
        let proposed =
            offered.proposed.filter(|new| is_later(&new.record) && new.record.generation > self.generation());
        let is_open = |open: &Proposal| self.established.is_none_or(|done| done.generation < open.record.generation);
        Self { proposed: proposed.or(self.proposed).filter(is_open), ..self }
    }

    pub(crate) fn read(file: &PeerFile) -> io::Result<Self> {
        let decode = |bytes: Vec<u8>| {
            let (sum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
            postcard::from_bytes(body).ok().filter(|_| crc32c(0, body) == u32::from_le_bytes(*sum))
        };
        let path = file.path(FILE);
        let stored = match file.read_bytes(FILE, FILE_BYTES_MAX) {
            Ok(bytes) => bytes.map_or(Some(Self::default()), decode),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        };
        let remedy = "is corrupt or has an unknown version; if the catalog was rebuilt since the directory \
            last served, see \"A host has missed a rebuild\" in docs/operate/lost-quorum.md; otherwise delete it, and the \
            host copies it from another";
        stored.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("{} {remedy}", path.display())))
    }

    pub(crate) fn write(&self, file: &PeerFile) -> io::Result<()> {
        let body = crate::rpc::encode(Vec::new(), self);
        let written = file.write(FILE, &[&MAGIC[..], &crc32c(0, &body).to_le_bytes(), &body].concat());
        written.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.path(FILE).display())))
    }
}

/// Reads the record in a data directory.
///
/// # Errors
/// If the file is unreadable or corrupt.
pub fn read_record(file: &PeerFile) -> io::Result<Option<ClusterRecord>> {
    Ok(Stored::read(file)?.established)
}

/// Replaces the record in the data directory of a closed host.
///
/// # Errors
/// If the file cannot be written.
pub fn write_record(file: &PeerFile, record: &ClusterRecord) -> io::Result<()> {
    Stored { established: Some(*record), proposed: None }.write(file)
}
