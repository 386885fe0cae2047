//! The table that hosts gossip, and the rules for merging a record into it.
//!
//! Invariants:
//! - Only retirement deletes a record, and retirement is permanent.
//! - Versions compare only within one store. Another store replaces a record only if an operator has approved it, or if
//!   it has answered at the registered address. Connecting to the new store fences the old store's replicas for good.
//! - A host does not move while another process answers at its registered address, so a copy of its directory cannot
//!   displace it.

use super::{Address, Labels};
use longboat_raft::{HostId, Rng, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The most records in a table. Every host connects to all hosts in the table.
pub(crate) const HOSTS_MAX: usize = 1024;
/// The most retired host IDs.
pub(crate) const RETIRED_MAX: usize = 1 << 16;

/// The table of known hosts, which hosts exchange by gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub(super) records: BTreeMap<HostId, Record>,
    pub(super) retired: BTreeSet<HostId>,
}

/// What one host has published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The host.
    pub host: HostId,
    /// The host's store.
    pub store: StoreId,
    /// The host's advertised address, which is constant within an incarnation.
    pub address: Address,
    /// The host's zone and metadata.
    pub labels: Labels,
    /// How often an operator has approved a store for this host ID.
    pub(crate) approvals: u64,
    pub(crate) incarnation: u64,
    /// Counts the changes to this record within an incarnation, from 1. A record made from a handshake has sequence 0,
    /// and lacks the labels.
    pub(crate) sequence: u64,
}

/// What the local host has observed itself, rather than by gossip, about the host that a record describes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    /// The store and incarnation that answer at the registered address now.
    pub(crate) connected: Option<(StoreId, u64)>,
    /// The store that last answered at the registered address, even before gossip was turned on.
    pub(crate) last_store: Option<StoreId>,
    /// Whether the host's address is static or from the application's registry, so that gossip cannot change it.
    pub(crate) is_pinned: bool,
}

/// The reason why a record is not merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("it is retired; start it with a new host ID and an empty directory")]
    Retired,
    #[error(
        "its ID belongs to another store at another address; check its `data_dir` and ID, or approve the new store"
    )]
    NewStore,
    #[error("another process with its ID is still connected at its previous address")]
    StillConnected,
    #[error("the table of hosts is full with {HOSTS_MAX} entries; retire unused hosts")]
    Full,
}

impl Record {
    /// Builds a host's record from the identity and address that it stated in a handshake.
    pub(crate) fn claim(host: HostId, (store, incarnation): (StoreId, u64), address: Address) -> Self {
        Self { host, store, address, labels: Labels::default(), approvals: 0, incarnation, sequence: 0 }
    }
}

impl Table {
    /// The record of `host`.
    pub fn get(&self, host: HostId) -> Option<&Record> {
        self.records.get(&host)
    }

    /// All records, ordered by host.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values()
    }

    /// The retired hosts, which have no record.
    pub fn retired(&self) -> &BTreeSet<HostId> {
        &self.retired
    }

    /// Merges a record of another host. Returns whether the table changed.
    pub(crate) fn merge(&mut self, new: &Record, evidence: Evidence) -> Result<bool, Rejection> {
        self.check_room(new.host)?;
        let Some(known) = self.records.get_mut(&new.host) else {
            if new.approvals == 0 && evidence.last_store.is_some_and(|store| store != new.store) {
                return Err(Rejection::NewStore);
            }
            self.records.insert(new.host, new.clone());
            return Ok(true);
        };
        let (has_moved, is_approved) = (new.address != known.address, new.approvals > known.approvals);
        let has_answered = evidence.connected == Some((new.store, new.incarnation));
        let is_newer = if new.store == known.store {
            let is_newer = (new.incarnation, new.sequence) > (known.incarnation, known.sequence);
            if is_newer && has_moved && evidence.connected.is_some() && !has_answered {
                return Err(Rejection::StillConnected);
            }
            is_newer
        } else if is_approved || has_answered && (!has_moved || evidence.is_pinned) {
            true
        } else if has_moved {
            return Err(Rejection::NewStore);
        } else {
            // Perhaps the host has lost its data and restarted at the same address. Keep the old record until a
            // connection to that address confirms the new store.
            false
        };
        known.approvals = known.approvals.max(new.approvals);
        if is_newer {
            let labels = if new.sequence == 0 && new.store == known.store { &known.labels } else { &new.labels };
            *known = Record { approvals: known.approvals, labels: labels.clone(), ..new.clone() };
        }
        Ok(is_newer || is_approved)
    }

    /// Merges another host's copy of the local host's record. Only the copy's approval count can be new.
    pub(crate) fn merge_own(&mut self, copy: &Record) -> bool {
        let own = self.records.get_mut(&copy.host);
        let behind = own.filter(|own| own.store == copy.store && own.approvals < copy.approvals);
        behind.map(|own| own.approvals = copy.approvals).is_some()
    }

    /// Replaces a record regardless of its version. Used for the local host's record and for approved records.
    pub(crate) fn put(&mut self, record: Record) -> Result<(), Rejection> {
        self.check_room(record.host)?;
        self.records.insert(record.host, record);
        Ok(())
    }

    /// Retires a host. Returns false if the host was already retired, or if [`RETIRED_MAX`] other hosts are retired.
    pub(crate) fn retire(&mut self, host: HostId) -> bool {
        let is_new = self.retired.len() < RETIRED_MAX && self.retired.insert(host);
        if is_new {
            self.records.remove(&host);
        }
        is_new
    }

    /// A hash of every record's version and of the retired hosts. Hosts with equal digests have nothing to exchange.
    pub(crate) fn digest(&self) -> u64 {
        let version =
            |r: &Record| [r.host.0, r.store.0 as u64, (r.store.0 >> 64) as u64, r.approvals, r.incarnation, r.sequence];
        let words = self.records().flat_map(version).chain(self.retired.iter().map(|host| host.0));
        words.fold(self.records.len() as u64, |hash, word| Rng::new(hash ^ word).next())
    }

    fn check_room(&self, host: HostId) -> Result<(), Rejection> {
        if self.retired.contains(&host) {
            Err(Rejection::Retired)
        } else if self.records.len() >= HOSTS_MAX && !self.records.contains_key(&host) {
            Err(Rejection::Full)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: HostId = HostId(2);
    const NONE: Evidence = Evidence { connected: None, last_store: None, is_pinned: false };

    fn record(store: u128, incarnation: u64, port: u16) -> Record {
        Record::claim(HOST, (StoreId(store), incarnation), format!("localhost:{port}").parse().expect("valid"))
    }

    fn table(record: Record) -> Table {
        Table { records: [(record.host, record)].into(), ..Table::default() }
    }

    fn connected(store: u128, incarnation: u64) -> Evidence {
        Evidence { connected: Some((StoreId(store), incarnation)), ..NONE }
    }

    #[test]
    fn a_later_incarnation_moves_a_host_unless_its_predecessor_is_connected() {
        let labels = Labels::new(Some("a".into()), BTreeMap::new()).expect("valid");
        let mut table = table(Record { sequence: 3, labels: labels.clone(), ..record(1, 5, 1) });
        assert_eq!(table.merge(&record(1, 4, 2), NONE), Ok(false));
        assert_eq!(table.merge(&record(1, 6, 2), connected(1, 5)), Err(Rejection::StillConnected));
        assert_eq!(table.merge(&record(1, 6, 2), NONE), Ok(true));
        assert_eq!(table.get(HOST), Some(&Record { labels, ..record(1, 6, 2) }), "a handshake keeps the labels");
    }

    #[test]
    fn another_store_needs_approval_or_an_answer_at_the_registered_address() {
        let merge = |new: Record, evidence| table(record(1, 5, 1)).merge(&new, evidence);
        assert_eq!(merge(record(2, 9, 2), NONE), Err(Rejection::NewStore));
        assert_eq!(merge(record(2, 9, 2), connected(2, 9)), Err(Rejection::NewStore));
        assert_eq!(merge(record(2, 9, 2), Evidence { is_pinned: true, ..connected(2, 9) }), Ok(true));
        assert_eq!(merge(record(2, 9, 1), NONE), Ok(false));
        assert_eq!(merge(record(2, 1, 1), connected(2, 1)), Ok(true));
        assert_eq!(merge(Record { approvals: 1, ..record(2, 1, 2) }, connected(1, 5)), Ok(true));
        let met = Evidence { last_store: Some(StoreId(1)), ..NONE };
        assert_eq!(Table::default().merge(&record(2, 9, 2), met), Err(Rejection::NewStore));
    }

    #[test]
    fn retirement_is_permanent_and_makes_room() {
        let mut table = Table::default();
        let other = |id: usize| Record { host: HostId(id as u64), ..record(1, 1, 1) };
        (1..=HOSTS_MAX).for_each(|id| assert_eq!(table.merge(&other(id), NONE), Ok(true)));
        assert_eq!(table.merge(&other(HOSTS_MAX + 1), NONE), Err(Rejection::Full));
        let digest = table.digest();
        assert!(table.retire(HOST) && !table.retire(HOST) && table.digest() != digest);
        assert_eq!(table.merge(&Record { approvals: 9, ..record(1, 9, 1) }, NONE), Err(Rejection::Retired));
        assert_eq!(table.merge(&other(HOSTS_MAX + 1), NONE), Ok(true));
    }
}
