//! The factories through which the library starts replicas: after a restart, a move or a split.

use crate::kv::{Database, Kv};
use crate::slot_map::{SlotMap, is_map};
use longboat::{
    ConfigFile, Factory, GroupConfig, GroupId, MachineError, NodeHost, OnDisk, ReplicaId, ReplicaStart, StartError,
};
use std::sync::{Arc, OnceLock};

// The names of the machine types.
pub(super) const MEMORY: &str = "kv";
pub(super) const DISK: &str = "kv-disk";
pub(super) const MAP: &str = "kv-slot-map";

/// The directory of the on-disk state machines, in the data directory.
pub(super) const DATABASE: &str = "kv-state";

/// Builds this host's state machines.
#[derive(Debug)]
pub(super) struct Machines {
    template: GroupConfig,
    database: Database,
    /// A joining host learns this only after it has opened.
    on_disk: OnceLock<bool>,
}

impl Machines {
    pub(super) fn new(file: &ConfigFile) -> Self {
        let database = Database::new(file.host.data_dir.join(DATABASE));
        Self { template: file.group.clone(), database, on_disk: OnceLock::new() }
    }

    /// Sets the kind of the data groups. Only the first call counts.
    pub(super) fn choose(&self, on_disk: bool) {
        self.on_disk.get_or_init(|| on_disk);
    }

    /// Lets the database close with the host.
    pub(super) fn release(&self) {
        self.database.release();
    }

    /// The factories adopt the groups that were bootstrapped here, restored, or written by release 0.1.0.
    pub(super) fn factories(self: &Arc<Self>) -> [Factory; 3] {
        let data_groups = |on_disk| {
            let machines = Arc::clone(self);
            move |group| !is_map(group) && machines.on_disk.get() == Some(&on_disk)
        };
        let (builds, deletes) = (Arc::clone(self), Arc::clone(self));
        let factories = [
            Factory::new(MEMORY, |_, _| Ok(Kv::default())).adopts(data_groups(false)),
            Factory::new(DISK, move |group, replica| builds.database.shard(group, replica).map(OnDisk))
                .adopts(data_groups(true))
                .on_delete(move |group, replica| deletes.database.delete(group, replica)),
            Factory::new(MAP, |_, _| Ok(SlotMap::default())).adopts(is_map),
        ];
        factories.map(|factory| {
            let template = self.template.clone();
            factory.config(move |_| template.clone())
        })
    }

    /// A factory that builds nothing. Other hosts read its name, which is a statement of this host's layout.
    pub(super) fn stating(statement: &str) -> Factory {
        Factory::new::<SlotMap>(statement, |_, _| Err(MachineError::user("this factory has no state machine")))
    }

    pub(super) fn config(&self, group: GroupId, replica: ReplicaId) -> GroupConfig {
        GroupConfig { group, replica, ..self.template.clone() }
    }

    /// Starts a replica by hand, which also works while other hosts run release 0.1.0.
    pub(super) fn start(
        &self,
        host: &NodeHost,
        start: ReplicaStart,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), StartError> {
        let config = self.config(group, replica);
        if is_map(group) {
            host.start_replica(start, config, SlotMap::default).map(drop)
        } else if self.on_disk.get() == Some(&true) {
            let shard = self.database.shard(group, replica);
            let shard = shard.map_err(|error| StartError::Machine { group, reason: error.to_string() })?;
            host.start_replica(start, config, || OnDisk(shard)).map(drop)
        } else {
            host.start_replica(start, config, Kv::default).map(drop)
        }
    }
}
