//! What a store records about its timeline, what hosts tell each other of it, and the files `timeline`, `replaced`,
//! `excluded` and `decided`. See `docs/internals/timelines.md`.

use super::CatalogId;
use crate::state::peers::fencing::PeerFile;
use crate::status::timeline::TimelineId;
use longboat_raft::{HostId, StoreId, crc};
use longboat_transport::wire::timeline::STATEMENT_BYTES_MAX;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::marker::PhantomData;

/// The store's own record.
pub(crate) const TIMELINE: StoredFile<Record> = StoredFile {
    name: "timeline",
    magic: *b"LBTIMEL1",
    remedy: "move the data directory away and keep it, and start the host empty",
    contents: PhantomData,
};
/// The peer that has revealed that this store's timeline was replaced, and that peer's statement.
pub(crate) const REPLACED: StoredFile<(HostId, Statement)> = StoredFile {
    name: "replaced",
    magic: *b"LBREPLA1",
    remedy: "the host has missed a restore, so move the data directory away and keep it, and start it empty",
    contents: PhantomData,
};
/// The rebuilt catalog that this store has missed.
pub(crate) const EXCLUDED: StoredFile<CatalogId> = StoredFile {
    name: "excluded",
    magic: *b"LBEXCLU1",
    remedy: "delete it only if \"A host has missed a rebuild\" in docs/operate/lost-quorum.md lets the directory serve again",
    contents: PhantomData,
};

/// The date of the last restore or recovery that this store has been part of.
pub(crate) const DECIDED: StoredFile<u64> =
    StoredFile { name: "decided", magic: *b"LBDECID1", remedy: "delete it", contents: PhantomData };

/// The offline restore of a whole cluster, by a release up to 0.1.4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestorePlan {
    pub(crate) cluster: u128,
    pub(crate) backup: u64,
    /// A hash of the backup's ID, the hosts, and every group's members and epoch. It alone identifies the plan.
    pub(crate) digest: u64,
    /// The hosts of the restored cluster.
    pub(crate) hosts: BTreeSet<HostId>,
    /// The flags of the command, for messages.
    pub(crate) flags: String,
}

impl RestorePlan {
    /// Whether these hosts include a majority of the plan's hosts. The lowest host breaks a tie.
    pub(crate) fn is_majority(&self, hosts: impl IntoIterator<Item = HostId>) -> bool {
        let present: BTreeSet<_> = hosts.into_iter().filter(|host| self.hosts.contains(host)).collect();
        let has_lowest = self.hosts.first().is_some_and(|lowest| present.contains(lowest));
        2 * present.len() + usize::from(has_lowest) > self.hosts.len()
    }
}

/// A store's record of the offline restore that it belongs to, and of the timeline that it has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) plan: RestorePlan,
    /// Distinguishes this restore of the host from any other restore of the same host.
    pub(crate) nonce: u64,
    pub(crate) stage: Stage,
    /// The nonce with which each of the plan's hosts first joined the timeline, as far as is known.
    pub(crate) joined: BTreeMap<HostId, u64>,
    /// The timelines that this timeline's stores were on before they were restored in place.
    pub(crate) earlier: BTreeSet<TimelineId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// No replica has run since the restore. The fields are the ballot that the host has promised and the proposal that
    /// it has accepted, in the protocol that chooses a timeline ID. Only releases up to 0.1.4 run that protocol.
    Agreeing(Ballot, Option<(Ballot, TimelineId)>),
    Settled(TimelineId),
}

/// A round, and the host that has begun it.
type Ballot = (u32, HostId);

impl Record {
    pub(crate) fn timeline(&self) -> Option<TimelineId> {
        if let Stage::Settled(id) = self.stage { Some(id) } else { None }
    }

    /// Whether `host`, which has this record, is known to have been on the timeline of `former` before.
    pub(crate) fn has_left(&self, host: HostId, former: &Self) -> bool {
        let is_restored_again = former.joined.get(&host).is_some_and(|nonce| *nonce != self.nonce);
        is_restored_again || former.timeline().is_some_and(|id| self.earlier.contains(&id))
    }
}

/// What a host says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Statement {
    /// The cluster that the host belongs to, if any.
    pub(crate) cluster: Option<u128>,
    /// The host's durable record. A store that no restore has touched has no record.
    pub(crate) record: Option<Record>,
    /// The host has stopped serving: it is replaced or lost, or its restore is unfinished.
    pub(crate) is_replaced: bool,
}

impl Statement {
    /// `None` if the host was restored, and has never joined a timeline.
    pub(crate) fn timeline(&self) -> Option<TimelineId> {
        self.record.as_ref().map_or(Some(TimelineId::ZERO), Record::timeline)
    }

    /// The record, if the host serves on a timeline that a restore has started.
    pub(crate) fn serving(&self) -> Option<&Record> {
        let is_started = self.timeline().is_some_and(|id| id != TimelineId::ZERO);
        self.record.as_ref().filter(|_| is_started && !self.is_replaced)
    }
}

/// What a host tells one other host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Notice {
    pub(crate) statement: Statement,
    /// The date of the sender's last restore or recovery, in nanoseconds since 1970. Zero if it knows none.
    pub(crate) decided_at: u64,
    /// What the sender's recoveries have declared about the receiver.
    pub(crate) ban: Ban,
    /// The sender's catalog, unless it is the cluster's first catalog.
    pub(crate) catalog: Option<CatalogId>,
}

/// Whether recoveries have declared a host's current store lost, or another of its stores, or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ban {
    None,
    /// A different store with the host's ID was declared lost.
    Host,
    /// The store with which the host last connected was declared lost. The host may have a new store by the time that
    /// the notice arrives, so the receiver compares this store ID with its own.
    Store(StoreId),
}

/// A small file: a magic that ends with its version, a CRC-32C, and a `T` in postcard's encoding.
pub(crate) struct StoredFile<T> {
    pub(crate) name: &'static str,
    magic: [u8; 8],
    remedy: &'static str,
    contents: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> StoredFile<T> {
    pub(crate) fn encode(&self, contents: &T) -> Vec<u8> {
        let body = encode(contents);
        [&self.magic[..], &crc::crc32c(0, &body).to_le_bytes(), &body].concat()
    }

    pub(crate) fn read(&self, file: &PeerFile) -> io::Result<Option<T>> {
        let decode = |bytes: Vec<u8>| {
            let (sum, body) = bytes.strip_prefix(&self.magic)?.split_first_chunk()?;
            (crc::crc32c(0, body) == u32::from_le_bytes(*sum)).then(|| postcard::from_bytes(body).ok())?
        };
        let contents = match file.read_bytes(self.name, STATEMENT_BYTES_MAX as u64) {
            Ok(None) => return Ok(None),
            Ok(Some(bytes)) => decode(bytes),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            Err(error) => return Err(error),
        };
        let path = file.path(self.name);
        let corrupt = || format!("{} is corrupt or has an unknown version; {}", path.display(), self.remedy);
        contents.map(Some).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, corrupt()))
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, Vec::new()).expect("records have only sized collections")
}
