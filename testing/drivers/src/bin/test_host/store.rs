//! The open host, with either kind of state machine.

use crate::TIMEOUT;
use crate::disk::DiskShard;
use crate::shard::{Command, Outcome, Query, SLOTS, Shard};
use longboat::{Client, GroupConfig, GroupId, NodeHost, OnDisk, PendingRequest, Postcard, ReplicaStart, StartError};
use std::path::PathBuf;

pub(crate) type Request = PendingRequest<Postcard<Outcome>>;

pub(crate) enum Machines {
    InMemory(Client<Shard>),
    /// On-disk state machines, with the directory of their files.
    OnDisk(Client<OnDisk<DiskShard>>, PathBuf),
}

pub(crate) struct Store {
    pub(crate) host: NodeHost,
    pub(crate) machines: Machines,
    /// The number of initial groups.
    pub(crate) groups: u64,
    pub(crate) template: GroupConfig,
    pub(crate) config_path: PathBuf,
}

impl Store {
    pub(crate) fn initial_group(&self, slot: u64) -> GroupId {
        GroupId(1 + slot * self.groups / SLOTS)
    }

    pub(crate) fn start_replica(&self, start: ReplicaStart, config: GroupConfig) -> Result<(), StartError> {
        match &self.machines {
            Machines::InMemory(_) => self.host.start_replica(start, config, Shard::default).map(drop),
            Machines::OnDisk(_, dir) => {
                let shard = DiskShard::new(dir, config.group, config.replica);
                self.host.start_replica(start, config, || OnDisk(shard)).map(drop)
            }
        }
    }

    pub(crate) fn propose(&self, group: GroupId, command: &Postcard<Command>) -> Request {
        match &self.machines {
            Machines::InMemory(client) => client.propose(group, command, TIMEOUT),
            Machines::OnDisk(client, _) => client.propose(group, command, TIMEOUT),
        }
    }

    pub(crate) fn read(&self, group: GroupId, query: &Postcard<Query>) -> Request {
        match &self.machines {
            Machines::InMemory(client) => client.read(group, query, TIMEOUT),
            Machines::OnDisk(client, _) => client.read(group, query, TIMEOUT),
        }
    }
}
