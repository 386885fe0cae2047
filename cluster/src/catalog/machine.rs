//! The catalog as a state machine, and the factory that every host has for it.
//!
//! Entries, queries and snapshots are a version byte and then postcard.

use super::FACTORY;
use super::seats::Seats;
use super::state::{Command, Query, State};
use crate::rpc::encode;
use bytes::Bytes;
use longboat_engine::config::CATALOG_GROUPS;
use longboat_engine::state::registry::merged::MergedGroups;
use longboat_engine::{BuiltReplica, MachineFactory, ReplicaConfig};
use longboat_raft::{GroupId, Index, ReplicaId, crc::crc32c};
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{Machine, MachineError, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::TypeId;
use std::io;
use std::sync::Arc;

const VERSION: u8 = 1;
/// The version of a snapshot in which the merged groups follow the state.
const MERGED_VERSION: u8 = 2;
/// The version of a snapshot in which the seats and any rollback follow the merged groups.
const SEATS_VERSION: u8 = 3;

pub(super) fn versioned(value: &impl Serialize) -> Bytes {
    encode(vec![VERSION], value)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MachineError> {
    decode_version(VERSION, bytes)
}

fn decode_version<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, MachineError> {
    let value = bytes.strip_prefix(&[version]).and_then(|body| postcard::from_bytes(body).ok());
    value.ok_or_else(|| MachineError::user("the catalog's data is malformed, or that of a newer build".to_owned()))
}

#[derive(Default)]
pub(super) struct CatalogMachine(State);

impl CatalogMachine {
    fn encode(&self) -> Bytes {
        if !self.0.seats.is_empty() || self.0.rollback.is_some() {
            encode(vec![SEATS_VERSION], &(&self.0, &self.0.merged, &self.0.seats, &self.0.rollback))
        } else if self.0.merged.is_empty() {
            versioned(&self.0)
        } else {
            encode(vec![MERGED_VERSION], &(&self.0, &self.0.merged))
        }
    }
}

impl StateMachine for CatalogMachine {
    type Command = Bytes;
    type Output = Bytes;
    type Query = Bytes;
    type Answer = Bytes;

    fn apply(&mut self, index: Index, command: Bytes) -> Result<Bytes, MachineError> {
        Ok(self.0.apply(index, decode::<Command>(&command)?))
    }

    fn lookup(&self, query: Bytes) -> Result<Bytes, MachineError> {
        Ok(self.0.lookup(decode::<Query>(&query)?))
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.encode())?)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let (state, merged, seats, rollback) = match bytes.first() {
            Some(&SEATS_VERSION) => decode_version(SEATS_VERSION, &bytes)?,
            Some(&MERGED_VERSION) => {
                let (state, merged) = decode_version(MERGED_VERSION, &bytes)?;
                (state, merged, Seats::default(), None)
            }
            _ => (decode(&bytes)?, MergedGroups::default(), Seats::default(), None),
        };
        self.0 = state;
        (self.0.merged, self.0.seats, self.0.rollback) = (merged, seats, rollback);
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(crc32c(0, &self.encode()).into())
    }
}

/// The factory of the catalog's replicas.
pub fn factory() -> Arc<dyn MachineFactory> {
    Arc::new(CatalogFactory)
}

struct CatalogFactory;

impl MachineFactory for CatalogFactory {
    fn name(&self) -> &str {
        FACTORY
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        if witness || !CATALOG_GROUPS.contains(&group.0) {
            return Err(format!("the factory {FACTORY:?} builds only the voters of the cluster's catalog"));
        }
        let config = ReplicaConfig {
            group,
            replica,
            election_timeout_nanos: 1_000_000_000,
            heartbeat_interval_nanos: 250_000_000,
            unapplied_bytes_max: 64 << 20,
            snapshot_entries: 10_000,
            snapshot_compression: Compression::None,
            entry_compression: Compression::None,
            compaction_overhead: 1_000,
            auto_compaction: true,
            snapshots_kept: 1,
            pre_vote: true,
            check_quorum: true,
            // Quiescing is off, because every host reads the catalog each second.
            quiesce_after_nanos: 0,
            preferred: None,
            witness,
            sessions_max: 1,
        };
        let machine = CatalogMachine::default().into_dyn();
        Ok(BuiltReplica { config, machine, machine_type: TypeId::of::<CatalogMachine>() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::GroupRecord;
    use crate::catalog::rollback::Rollback;
    use longboat_raft::{GroupEpoch, HostId, StoreId};

    #[test]
    fn the_entry_and_the_snapshot_with_seats_and_a_rollback_are_read_and_written_unchanged() {
        const FIXTURE: &[u8] = include_bytes!("../../tests/fixtures/catalog-3");
        let record = GroupRecord::live(None, GroupEpoch(1), None, vec![HostId(1), HostId(2)]);
        let entry = versioned(&Command::TakeSeats((HostId(1), StoreId(9)), vec![(GroupId(7), record)]));
        let (mut machine, mut recovered) = (CatalogMachine::default(), CatalogMachine::default());
        machine.apply(Index(1), entry.clone()).expect("applies");
        let (ended, records) =
            ([(GroupId(7), GroupEpoch(2))].into(), vec![(GroupId(8), GroupRecord::deleted(GroupEpoch(1), 3))]);
        machine.0.rollback =
            Some(Rollback { token: 5, ended, hosts: [HostId(2)].into(), records, on_disk: [GroupId(7)].into() });
        let written = [entry.clone(), machine.encode()].concat();
        assert_eq!(written, FIXTURE);
        recovered.recover(&mut &FIXTURE[entry.len()..]).expect("recovers");
        assert_eq!((&recovered.0.seats, recovered.encode()), (&machine.0.seats, machine.encode()));
    }
}
