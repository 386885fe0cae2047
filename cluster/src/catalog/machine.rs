//! The catalog as a state machine, and the factory that every host has for it.
//!
//! Entries, queries and snapshots are a version byte and then postcard.

use super::state::{Command, Query, State};
use super::{ClusterRecord, FACTORY, GroupRecord, Policy};
use crate::rpc::encode;
use bytes::Bytes;
use longboat_engine::config::CATALOG_GROUPS;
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

pub(super) fn versioned(value: &impl Serialize) -> Bytes {
    encode(vec![VERSION], value)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MachineError> {
    let value = bytes.strip_prefix(&[VERSION]).and_then(|body| postcard::from_bytes(body).ok());
    value.ok_or_else(|| MachineError::user("the catalog's data is malformed, or that of a newer build".to_owned()))
}

#[derive(Default)]
pub(super) struct CatalogMachine(State);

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
        Ok(out.write_all(&versioned(&self.0))?)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        self.0 = decode(&bytes)?;
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(crc32c(0, &versioned(&self.0)).into())
    }
}

/// The body of a snapshot of a catalog with these groups, and no hosts, intents or locks.
pub fn restored_state(
    record: ClusterRecord,
    policy: Policy,
    next_id: GroupId,
    groups: impl IntoIterator<Item = (GroupId, GroupRecord)>,
) -> Vec<u8> {
    versioned(&State::restored(record, policy, next_id, groups)).into()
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
            // Every host reads it each second.
            quiesce_after_nanos: 0,
            preferred: None,
            witness,
            sessions_max: 1,
        };
        let machine = CatalogMachine::default().into_dyn();
        Ok(BuiltReplica { config, machine, machine_type: TypeId::of::<CatalogMachine>() })
    }
}
