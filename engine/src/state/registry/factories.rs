//! The application's state machine factories, and the replicas that they manage.
//!
//! A replica is *managed* if the `placement` file names its factory, or a factory adopts its group.
//!
//! Invariant: a state machine's storage is deleted only while its group has no replica here.

use crate::config::{CATALOG_FACTORY, CATALOG_GROUPS, ReplicaConfig};
use crate::error::StartError;
use crate::state::HostShared;
use crate::state::registry::placement_file::{DeletedGroup, Managed, PlacementFile};
use longboat_raft::{GroupId, History, ReplicaId};
use longboat_rsm::{DynMachine, RequestError, panic_text};
use parking_lot::{Mutex, RwLock};
use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The version of a factory that declares no version. Its commands need no finalization.
pub const FIRST_VERSION: u32 = 1;

/// Builds and deletes the replicas of one type of state machine.
pub trait MachineFactory: Send + Sync {
    /// The name of the type, which is the same on all hosts.
    fn name(&self) -> &str;

    /// Whether the factory also manages a replica of `group` that it did not start. Must not block.
    fn adopts(&self, _group: GroupId) -> bool {
        false
    }

    /// See [`DiskMachine::MERGES`](longboat_rsm::DiskMachine::MERGES).
    fn merges(&self) -> bool {
        false
    }

    /// Whether the factory's state machines have storage of their own, which may be slow to open.
    fn is_on_disk(&self) -> bool {
        false
    }

    /// Whether the factory builds state machines of this type. Only a factory that declares versions needs to implement
    /// this.
    fn builds(&self, _machine_type: TypeId) -> bool {
        false
    }

    /// The latest version whose commands the factory knows.
    fn version(&self) -> u32 {
        FIRST_VERSION
    }

    /// The version that an encoded command needs. Must not block.
    fn command_version(&self, _payload: &[u8]) -> u32 {
        FIRST_VERSION
    }

    /// Builds a replica's settings and empty state machine. May block.
    ///
    /// # Errors
    /// The reason why the replica cannot start.
    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String>;

    /// Deletes a state machine's storage, if there is any. May block, and may be repeated.
    ///
    /// # Errors
    /// The reason why the storage remains.
    fn delete(&self, _group: GroupId, _replica: ReplicaId) -> Result<(), String> {
        Ok(())
    }
}

/// A replica that is ready to start.
pub struct BuiltReplica {
    /// Settings.
    pub config: ReplicaConfig,
    /// The replica's empty state machine.
    pub machine: Box<dyn DynMachine>,
    /// The state machine's type.
    pub machine_type: TypeId,
}

/// A built replica whose entry in the `placement` file may not be durable yet.
pub struct RecordedReplica {
    built: BuiltReplica,
    version: u64,
}

impl RecordedReplica {
    /// Makes the replica's entry in the `placement` file durable. Blocks.
    ///
    /// # Errors
    /// If the `placement` file cannot be written.
    pub fn flush(self, host: &HostShared) -> Result<BuiltReplica, StartError> {
        let group = self.built.config.group;
        let file = host.factories.catalog().ok_or(StartError::NoMachine(group))?;
        file.flush_through(self.version).map_err(|error| StartError::Machine { group, reason: error.to_string() })?;
        Ok(self.built)
    }
}

/// The factories of a host.
#[derive(Default)]
pub struct Factories {
    /// Empty once the host has closed. No factory is called or dropped under the lock.
    all: RwLock<Arc<[Arc<dyn MachineFactory>]>>,
    file: OnceLock<PlacementFile>,
    refuses: AtomicBool,
    /// The finalized versions above the first, by the name of their factory.
    finalized: RwLock<BTreeMap<String, u32>>,
    /// At least one factory has a later version than its finalized version.
    has_unfinalized: AtomicBool,
    /// The groups that the host's cluster record has named as the catalog since the host opened.
    cluster_catalogs: Mutex<BTreeSet<GroupId>>,
}

impl Factories {
    /// Registers the factories, before the host's workers run. Only the first call has an effect.
    pub fn install(&self, factories: Vec<Arc<dyn MachineFactory>>, catalog: PlacementFile) {
        if self.file.set(catalog).is_ok() {
            self.has_unfinalized.store(factories.iter().any(|it| it.version() > FIRST_VERSION), Ordering::SeqCst);
            *self.all.write() = factories.into();
        }
    }

    /// Each factory's own version and its finalized version.
    pub fn versions(&self) -> BTreeMap<String, (u32, u32)> {
        let versions = |factory: &dyn MachineFactory| (factory.version(), self.finalized_version(factory.name()));
        self.all().iter().map(|factory| (factory.name().to_owned(), versions(&**factory))).collect()
    }

    /// The latest version of `machine` that this host knows to be finalized.
    pub fn finalized_version(&self, machine: &str) -> u32 {
        self.finalized.read().get(machine).copied().unwrap_or(FIRST_VERSION)
    }

    /// Whether this host knows that the commands of `machine` are accepted through `version`.
    pub fn is_finalized(&self, machine: &str, version: u32) -> bool {
        version <= FIRST_VERSION || version <= self.finalized_version(machine)
    }

    /// The factories of a state machine type, each with the version that an encoded command needs according to that
    /// factory.
    pub fn needed_versions(&self, machine_type: TypeId, payload: &[u8]) -> Vec<(String, u32)> {
        let all = self.all();
        let of_type = all.iter().filter(|factory| factory.builds(machine_type));
        of_type.map(|factory| (factory.name().to_owned(), factory.command_version(payload))).collect()
    }

    /// Accepts the commands of `machine` through `version` from now on.
    pub fn finalize_version(&self, machine: &str, version: u32) {
        let mut finalized = self.finalized.write();
        let known = finalized.entry(machine.to_owned()).or_insert(FIRST_VERSION);
        *known = version.max(*known);
        let is_ahead =
            |it: &Arc<dyn MachineFactory>| it.version() > *finalized.get(it.name()).unwrap_or(&FIRST_VERSION);
        self.has_unfinalized.store(self.all().iter().any(is_ahead), Ordering::SeqCst);
    }

    /// Whether some factory has a later version than is finalized.
    pub fn has_unfinalized(&self) -> bool {
        self.has_unfinalized.load(Ordering::Relaxed)
    }

    /// Checks an encoded command of the factory `machine`.
    ///
    /// # Errors
    /// [`RequestError::NotFinalized`] if it needs a version that is not finalized.
    pub fn check_version(&self, machine: &str, payload: &[u8]) -> Result<(), RequestError> {
        match self.find(machine).map(|factory| factory.command_version(payload)) {
            Some(needed) if !self.is_finalized(machine, needed) => {
                Err(RequestError::NotFinalized { waiting_for: None })
            }
            _ => Ok(()),
        }
    }

    /// Drops the factories of a closed host. The factories may hold the application's database, which must not stay
    /// open for as long as some handle keeps the host's shared state. A panic in a destructor is only logged.
    pub fn release(&self) {
        let all = std::mem::take(&mut *self.all.write());
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| drop(all))) {
            tracing::error!(reason = panic_text(&*panic), "factory panicked while being dropped");
        }
    }

    fn all(&self) -> Arc<[Arc<dyn MachineFactory>]> {
        Arc::clone(&self.all.read())
    }

    fn find(&self, machine: &str) -> Option<Arc<dyn MachineFactory>> {
        self.all().iter().find(|factory| factory.name() == machine).cloned()
    }

    /// The `placement` file, if the host has factories.
    pub fn catalog(&self) -> Option<&PlacementFile> {
        self.file.get()
    }

    /// Whether a factory has this name.
    pub fn has(&self, machine: &str) -> bool {
        self.find(machine).is_some()
    }

    /// Whether the groups of the factory `machine` [merge](MachineFactory::merges).
    pub fn merges(&self, machine: &str) -> bool {
        self.find(machine).is_some_and(|factory| factory.merges())
    }

    /// Whether the state machines of the factory `machine` are [on disk](MachineFactory::is_on_disk).
    pub fn is_on_disk(&self, machine: &str) -> bool {
        self.find(machine).is_some_and(|factory| factory.is_on_disk())
    }

    /// Records that the group is a catalog of the cluster, or is to become a catalog.
    pub fn note_catalog(&self, group: GroupId) {
        self.cluster_catalogs.lock().insert(group);
    }

    /// Whether the group is a catalog of the cluster, or a former catalog with a replica here. Listings omit such
    /// groups.
    pub fn is_catalog(&self, group: GroupId) -> bool {
        CATALOG_GROUPS.contains(&group.0)
            && (self.cluster_catalogs.lock().contains(&group)
                || self.catalog().is_some_and(|file| file.is_catalog(group)))
    }

    /// Whether some factory could build a replica of the group.
    pub fn may_manage(&self, group: GroupId) -> bool {
        self.all().iter().any(|factory| (factory.name() == CATALOG_FACTORY) == self.is_catalog(group))
    }

    /// The names of the application's factories.
    pub fn names(&self) -> Vec<String> {
        self.all().iter().map(|factory| factory.name().to_owned()).filter(|name| name != CATALOG_FACTORY).collect()
    }

    /// The name of the first factory that adopts the group.
    pub fn adopter(&self, group: GroupId) -> Option<String> {
        if self.is_catalog(group) {
            return Some(CATALOG_FACTORY.to_owned());
        }
        let adopts = |factory: &&Arc<dyn MachineFactory>| guarded(|| Ok(factory.adopts(group))) == Ok(true);
        self.all().iter().find(adopts).map(|factory| factory.name().to_owned())
    }

    /// The name of the factory that manages a replica.
    pub fn machine_of(&self, group: GroupId, replica: ReplicaId) -> Option<String> {
        match self.record_of(group, replica) {
            Some(managed) => Some(managed.machine).filter(|machine| self.has(machine)),
            None => self.adopter(group),
        }
    }

    /// The entry of a managed replica in the `placement` file.
    pub fn record_of(&self, group: GroupId, replica: ReplicaId) -> Option<Managed> {
        self.catalog()?.replica(group).filter(|managed| managed.replica == replica)
    }

    /// The record of a deleted group.
    pub fn deleted(&self, group: GroupId) -> Option<DeletedGroup> {
        self.catalog()?.deleted(group)
    }

    /// The groups that have a record of their deletion, sorted, each with its last history.
    pub fn deletions(&self) -> Vec<(GroupId, History)> {
        self.catalog().map(PlacementFile::deletions).unwrap_or_default()
    }

    /// Whether the group was deleted, so that its ID cannot be used again.
    pub fn is_deleted(&self, group: GroupId) -> bool {
        self.deleted(group).is_some()
    }

    /// See [`PlacementFile::is_merged`].
    pub fn is_merged(&self, group: GroupId) -> bool {
        self.catalog().is_some_and(|file| file.is_merged(group))
    }

    /// See [`PlacementFile::remains`].
    pub fn remains(&self, group: GroupId) -> Option<Vec<u8>> {
        self.catalog()?.remains(group)
    }

    /// Sets whether the host refuses invitations and new groups.
    pub fn refuse_new_replicas(&self, refuse: bool) {
        self.refuses.store(refuse, Ordering::SeqCst);
    }

    /// Whether the host refuses invitations and new groups.
    pub fn refuses_new_replicas(&self) -> bool {
        self.refuses.load(Ordering::SeqCst)
    }

    /// Has a factory build a replica, without adding the replica to the `placement` file.
    pub fn build(&self, group: GroupId, managed: &Managed) -> Result<BuiltReplica, StartError> {
        let factory = self.find(&managed.machine).ok_or(StartError::NoMachine(group))?;
        guarded(|| factory.build(group, managed.replica, managed.witness))
            .map_err(|reason| StartError::Machine { group, reason })
    }

    /// Deletes the state machine storage of a replica that the log store does not contain. Either an import has
    /// replaced the replica, or the replica is the child of a split and will not be started.
    pub(crate) fn delete_unused(&self, machine: &str, group: GroupId, replica: ReplicaId) -> Result<(), String> {
        self.find(machine).map_or(Ok(()), |factory| guarded(|| factory.delete(group, replica)))
    }

    /// Deletes the storage of a managed replica that has a tombstone, and then its entry in the `placement` file.
    pub(crate) fn delete_storage(&self, group: GroupId, replica: ReplicaId) -> Result<(), String> {
        let Some(factory) = self.machine_of(group, replica).and_then(|name| self.find(&name)) else { return Ok(()) };
        let record = self.record_of(group, replica);
        if !record.as_ref().is_some_and(|managed| managed.witness) {
            guarded(|| factory.delete(group, replica))
                .map_err(|reason| format!("cannot delete the storage of replica {replica}: {reason}"))?;
        }
        // This change need not be flushed: if a crash loses it, the deletion is simply repeated.
        if let Some(catalog) = self.catalog().filter(|_| record.is_some()) {
            catalog.set_replica(group, None);
        }
        Ok(())
    }
}

impl HostShared {
    /// Builds a replica and durably records it as managed, without starting it. Blocks, and may be repeated.
    ///
    /// # Errors
    /// [`StartError::NoMachine`] if no factory has this name, and [`StartError::Removed`] if the replica has a
    /// tombstone or the group was deleted. Also fails if the host has another replica of the group, or already runs
    /// this replica.
    pub fn prepare_replica(
        &self,
        machine: &str,
        group: GroupId,
        replica: ReplicaId,
        witness: bool,
    ) -> Result<BuiltReplica, StartError> {
        self.record_replica(machine, group, replica, witness)?.flush(self)
    }

    /// Like [`HostShared::prepare_replica`], but leaves the sync for later, so that many replicas can share it.
    ///
    /// # Errors
    /// As [`HostShared::prepare_replica`].
    pub fn record_replica(
        &self,
        machine: &str,
        group: GroupId,
        replica: ReplicaId,
        witness: bool,
    ) -> Result<RecordedReplica, StartError> {
        let catalog = self.factories.catalog().ok_or(StartError::NoMachine(group))?;
        let (running, stored) = self.registry.find(group);
        if self.factories.is_deleted(group) || stored.as_ref().is_some_and(|s| s.bootstrap.gone.contains(&replica)) {
            return Err(StartError::Removed { group, replica });
        }
        if self.registry.is_quarantined(group) || stored.as_ref().is_some_and(|s| s.quarantined.is_some()) {
            return Err(StartError::Quarantined(group));
        }
        let running = running.map(|shared| shared.replica);
        let stopped = stored.filter(|s| !s.removed).map(|s| s.bootstrap.replica);
        if let Some(found) = running.or(stopped).filter(|found| *found != replica) {
            return Err(StartError::ReplicaMismatch { group, asked: replica, found });
        }
        if running.is_some() {
            return Err(StartError::AlreadyStarted(group));
        }
        let is_deleting = self.factories.record_of(group, replica).is_some_and(|managed| managed.deleting.is_some());
        if is_deleting || self.registry.is_removing(group) {
            return Err(StartError::BeingRemoved(group));
        }
        let failed = |reason| StartError::Machine { group, reason };
        self.delete_leftover_storage(group).map_err(failed)?;
        let managed = Managed { replica, machine: machine.to_owned(), witness, deleting: None };
        let built = self.factories.build(group, &managed)?;
        catalog.set_replica(group, Some(managed));
        Ok(RecordedReplica { built, version: catalog.version() })
    }

    /// Deletes the storage that a crash or an error left behind after a managed replica's tombstone. Blocks.
    pub fn delete_leftover_storage(&self, group: GroupId) -> Result<(), String> {
        let Some(managed) = self.factories.catalog().and_then(|catalog| catalog.replica(group)) else { return Ok(()) };
        let tombstone = self.registry.stored(group).filter(|s| s.removed && !self.registry.is_removing(group));
        let is_discarded =
            managed.deleting == Some(super::placement_file::DISCARDED) && self.hosted_replica(group).is_none();
        match is_discarded || tombstone.is_some_and(|s| s.bootstrap.gone.contains(&managed.replica)) {
            true => self.factories.delete_storage(group, managed.replica),
            false => Ok(()),
        }
    }
}

/// Turns a panic of the application's code into an error.
fn guarded<T>(call: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    std::panic::catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|panic| Err(format!("the factory panicked: {}", panic_text(&*panic))))
}
