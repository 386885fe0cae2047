//! The factories through which the library starts replicas: after a restart, a move or a split.

use super::reconcile::LEVEL;
use crate::kv::{Database, DiskShard, Kv, Stamp};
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
    /// Set once all hosts understand results with a [`Stamp`].
    stamping: Arc<OnceLock<()>>,
}

impl Machines {
    pub(super) fn new(file: &ConfigFile) -> Self {
        let database = Database::new(file.host.data_dir.join(DATABASE));
        Self { template: file.group.clone(), database, on_disk: OnceLock::new(), stamping: Arc::default() }
    }

    /// Sets the kind of the data groups. Only the first call counts.
    pub(super) fn choose(&self, on_disk: bool) {
        self.on_disk.get_or_init(|| on_disk);
    }

    /// Makes the state machines stamp their results, if the upgrade is finalized.
    pub(super) fn follow_level(&self, host: &NodeHost) {
        if host.finalized_level() >= LEVEL {
            self.stamping.get_or_init(|| ());
        }
    }

    fn in_memory(&self) -> Kv {
        Kv::with_stamp(Stamp::new(&self.stamping))
    }

    fn on_disk(&self, group: GroupId, replica: ReplicaId) -> Result<DiskShard, MachineError> {
        Ok(self.database.shard(group, replica)?.with_stamp(Stamp::new(&self.stamping)))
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
        let (memory, builds, deletes) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        let factories = [
            Factory::new(MEMORY, move |_, _| Ok(memory.in_memory())).adopts(data_groups(false)),
            Factory::new(DISK, move |group, replica| builds.on_disk(group, replica).map(OnDisk))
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
            let shard = self.on_disk(group, replica);
            let shard = shard.map_err(|error| StartError::Machine { group, reason: error.to_string() })?;
            host.start_replica(start, config, || OnDisk(shard)).map(drop)
        } else {
            let kv = self.in_memory();
            host.start_replica(start, config, || kv).map(drop)
        }
    }
}
