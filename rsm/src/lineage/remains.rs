//! What the hosts remember of a deleted group, so that change streams and backups can find its descendants.

use super::Lineage;
use crate::cursor::Cursors;
use bytes::Bytes;
use longboat_raft::{GroupId, History, Index, ReplicaId, StoreId, stable_hash};
use prost::Message;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// The most children that are remembered. The children and the cursors together take less than 64 KiB.
const CHILDREN_MAX: usize = 4096;
/// The most nonces that are remembered. That many nonces take 4 KiB.
const NONCES_MAX: usize = 1024;

/// The children of a deleted group, and the cursors that had acknowledged all of the group's changes.
/// `docs/internals/splits.md` has the format.
#[derive(Clone, PartialEq, Message)]
pub struct Remains {
    #[prost(uint64, repeated, tag = "1")]
    children: Vec<u64>,
    /// The cursors that had certainly acknowledged every change. Empty unless all children are listed.
    #[prost(string, repeated, tag = "2")]
    consumed: Vec<String>,
    /// The last index in the replica's log.
    #[prost(uint64, tag = "3")]
    last_index: u64,
    /// The nonces of the group's splits. Empty if there are too many.
    #[prost(fixed32, repeated, tag = "4")]
    nonces: Vec<u32>,
}

impl Remains {
    /// Creates the record that a host keeps of a deleted replica whose log ends at index `last`. `is_final` says that
    /// the replica has applied its whole log, and accepts no more entries.
    pub fn new(lineage: &Lineage, cursors: Option<&Cursors>, last: Index, is_final: bool) -> Self {
        // The cursors also know of splits that preceded feature level 2.
        let mut children: BTreeSet<GroupId> = cursors.map(Cursors::children).unwrap_or_default();
        children.extend(lineage.children().iter().map(|link| link.child));
        let cursors_at_end = cursors.filter(|_| is_final && children.len() <= CHILDREN_MAX).map(Cursors::at_end);
        let nonces = Vec::from_iter(lineage.children().iter().map(|link| link.nonce).filter(|nonce| *nonce != 0));
        Self {
            nonces: if nonces.len() <= NONCES_MAX { nonces } else { Vec::new() },
            last_index: if children.is_empty() && cursors.is_none() { 0 } else { last.0 },
            children: children.into_iter().take(CHILDREN_MAX).map(|child| child.0).collect(),
            consumed: cursors_at_end.unwrap_or_default(),
        }
    }

    /// The encoding, which is empty if there is nothing to remember.
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Returns `None` if `bytes` is empty or invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        <Self as Message>::decode(bytes).ok().filter(|remains| *remains != Self::default())
    }

    /// The groups that are known to have split off the deleted group.
    pub fn children(&self) -> impl Iterator<Item = GroupId> {
        self.children.iter().copied().map(GroupId)
    }

    /// The nonces of the deleted group's splits, if they are remembered.
    pub fn nonces(&self) -> impl Iterator<Item = u32> {
        self.nonces.iter().copied()
    }

    /// Whether `cursor` had certainly acknowledged every change of the group.
    pub fn is_consumed(&self, cursor: &str) -> bool {
        self.consumed.iter().any(|name| name == cursor)
    }

    /// Merges in what another host remembers of the deleted group. The list of cursors that had acknowledged every
    /// change is taken from the replica with the longer log, because the other replica may lack the last changes.
    pub fn merge_from(&mut self, other: Self) {
        self.children.extend(other.children);
        self.children.sort_unstable();
        self.children.dedup();
        // The splits of a lagging replica are a prefix of the splits of any replica that is ahead.
        if other.nonces.len() > self.nonces.len() {
            self.nonces = other.nonces;
        }
        match other.last_index.cmp(&self.last_index) {
            Ordering::Less => {}
            Ordering::Equal if other.consumed.is_empty() => {}
            _ => (self.consumed, self.last_index) = (other.consumed, other.last_index),
        }
    }
}

/// The stores on which the members of a deleted group were placed. The stores distinguish the group from a group that
/// was created in the same way on other data directories, and so has the same `History` value.
///
/// The encoding of this message may follow the encoding of [`Remains`]. Each message ignores the fields of the other.
#[derive(Clone, PartialEq, Message)]
pub struct MemberStores {
    #[prost(fixed64, tag = "5")]
    history: u64,
    /// A hash of each replica's store ID.
    #[prost(btree_map = "uint64, fixed64", tag = "6")]
    stores: BTreeMap<u64, u64>,
}

impl MemberStores {
    /// Records the stores of the given members, for the group that `history` identifies.
    pub fn new(history: History, stores: impl IntoIterator<Item = (ReplicaId, StoreId)>) -> Self {
        let hash = |store: StoreId| stable_hash([store.0 as u64, (store.0 >> 64) as u64]);
        let stores = stores.into_iter().map(|(replica, store)| (replica.0, hash(store))).collect();
        Self { history: history.0, stores }
    }

    /// The encoding, which is empty if no store is known.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.stores.is_empty() { Vec::new() } else { self.encode_to_vec() }
    }

    /// Decodes the members' store IDs, if any, from `remains`, the encoded record of a deleted group.
    pub fn in_remains(remains: &[u8]) -> Self {
        Self::decode(remains).unwrap_or_default()
    }

    /// Whether `remains` belong to a different group with the same `History` value. A member never changes its store,
    /// so a different store means a different group.
    pub fn contradict(&self, remains: &[u8]) -> bool {
        let other = Self::in_remains(remains);
        let differs = |(replica, store): (&u64, &u64)| other.stores.get(replica).is_some_and(|it| it != store);
        self.history == other.history && self.stores.iter().any(differs)
    }
}
