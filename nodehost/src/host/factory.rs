//! `Factory`: how a host builds and deletes the replicas of one type of state machine.

use crate::config::{ConfigError, GroupConfig, within};
use longboat_engine::state::registry::factories::FIRST_VERSION;
use longboat_engine::{BuiltReplica, MachineFactory, ReplicaConfig};
use longboat_raft::{GroupId, ReplicaId};
use longboat_rsm::{Codec, DynMachine, Machine, MachineError, MachineKind, Payload, WitnessMachine};
use std::any::TypeId;
use std::sync::Arc;

/// The size limit of a factory's name.
const NAME_BYTES_MAX: u64 = 64;
/// The most factories per host.
const FACTORIES_MAX: u64 = 256;

type PerReplica<T> = Arc<dyn Fn(GroupId, ReplicaId) -> Result<T, MachineError> + Send + Sync>;

/// Builds one type of state machine, so that a host can start replicas by itself. Register it on every host with
/// [`NodeHostBuilder::factory`](crate::NodeHostBuilder::factory).
///
/// The host restarts the factory's replicas when it opens, and deletes their data when they are removed. The factory's
/// closures run on the host's snapshot threads, or during `open`, which restarts up to 16 on-disk replicas at once. The
/// closures must not wait for an operation that creates, moves or deletes replicas. A panic in a closure counts as an
/// error. Closing the host drops the closures, after the state machines.
///
/// A replica that a factory started or adopts is *managed*. If a managed replica fails to restart, the host logs the
/// failure. `resume_managed` retries the start, and returns any failure. A member that you add with `add_voter` or
/// `replace_replica` starts by itself, if the requesting host has ever been connected to the new member's host.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # fn f<Kv: StateMachine + Default>(config: NodeHostConfig) -> Result<(), OpenError> {
/// let factory = Factory::new("kv", |_group, _replica| Ok(Kv::default()))
///     .config(|_group| GroupConfig { snapshot_compression: Compression::Lz4, ..Default::default() });
/// let host = NodeHost::builder(config).factory(factory).open()?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "pass it to `NodeHostBuilder::factory`"]
pub struct Factory {
    name: String,
    kind: MachineKind,
    merges: bool,
    machine_type: TypeId,
    build: PerReplica<Box<dyn DynMachine>>,
    config: Arc<dyn Fn(GroupId) -> GroupConfig + Send + Sync>,
    adopts: Arc<dyn Fn(GroupId) -> bool + Send + Sync>,
    delete: Option<PerReplica<()>>,
    command_type: TypeId,
    version: Option<Version>,
}

#[derive(Clone)]
struct Version {
    latest: u32,
    of_command: Arc<CommandVersion>,
    /// The type that `of_command` decodes.
    command_type: TypeId,
}

type CommandVersion = dyn Fn(&[u8]) -> u32 + Send + Sync;

impl Factory {
    /// Creates a factory. `name` has 1 to 64 bytes, is stored with each replica, and must be the same on all hosts.
    ///
    /// `build` returns an empty state machine of any of the three kinds, and is not called for witnesses. An on-disk
    /// state machine needs [`on_delete`](Self::on_delete). The factory's groups may have separate storage, or share one
    /// store.
    pub fn new<S: Machine>(
        name: &str,
        build: impl Fn(GroupId, ReplicaId) -> Result<S, MachineError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            kind: S::KIND,
            merges: S::MERGES,
            machine_type: TypeId::of::<S>(),
            build: Arc::new(move |group, replica| build(group, replica).map(S::into_dyn)),
            config: Arc::new(|_| GroupConfig::default()),
            adopts: Arc::new(|_| false),
            delete: None,
            command_type: TypeId::of::<S::Command>(),
            version: None,
        }
    }

    /// Sets the configuration of each group. The host fills in `group` and `replica`.
    pub fn config(self, config: impl Fn(GroupId) -> GroupConfig + Send + Sync + 'static) -> Self {
        Self { config: Arc::new(config), ..self }
    }

    /// Also manages the groups for which `covers` is true, if they were started by hand, imported or restored.
    ///
    /// Adopted groups can be moved and deleted, and restart when the host opens. `covers` must not block. If several
    /// factories adopt a group, the first factory manages it.
    ///
    /// Adopting a group writes nothing to disk. `start_replica` returns `AlreadyStarted` for an adopted replica that
    /// has restarted. Code that bootstraps such replicas should first check `has_replica`, and accept
    /// `StartError::Removed` for a replica that has moved away. A replica that is still joining restarts when its group
    /// contacts it.
    ///
    /// `covers` must not select the groups of other factories. Otherwise the commands of those groups, and the
    /// finalization of versions, can be refused.
    pub fn adopts(self, covers: impl Fn(GroupId) -> bool + Send + Sync + 'static) -> Self {
        Self { adopts: Arc::new(covers), ..self }
    }

    /// Sets the version of the state machine, which is 1 by default. Raise the version in each build that adds
    /// commands.
    ///
    /// `needs` returns the version that introduced a command, which is at most `version`. `needs` must not block. The
    /// command fails with [`NotFinalized`](crate::RequestError::NotFinalized) until
    /// [`Cluster::finalize_factories`](crate::Cluster::finalize_factories) has finalized that version. Finalization
    /// needs the version on every host that has this factory or one of the factory's groups. From then on, a host with
    /// a lower version does not open.
    ///
    /// Once `version` is finalized, commands are no longer checked with `needs`. A host without the factory must call
    /// `Client::declare_version`. That declaration also applies to the first command of each group that the host
    /// creates.
    ///
    /// Version checks apply only to the groups that a factory manages. For other groups, deploy the decoder to every
    /// host before you use a new encoding. Do not change a group's factory in a build that also adds commands, because
    /// a host without factories cannot see that change.
    ///
    /// A host that has a lower version and starts on an empty data directory fails when it first contacts another host.
    /// A build without the factory still opens. So do not roll back to a build that starts the groups by hand or
    /// through another factory.
    pub fn version<C: Codec>(self, version: u32, needs: impl Fn(&C) -> u32 + Send + Sync + 'static) -> Self {
        let of_command =
            move |payload: &[u8]| C::decode(Payload::borrowed(payload)).map_or(FIRST_VERSION, |it| needs(&it));
        let version = Version { latest: version, of_command: Arc::new(of_command), command_type: TypeId::of::<C>() };
        Self { version: Some(version), ..self }
    }

    /// Sets how a state machine's own storage is deleted. An on-disk state machine requires this setting.
    ///
    /// `delete` is called after the state machine has closed and the replica's tombstone is durable, and before the
    /// group can start here again. `delete` may be called again after a crash or an error, so it must succeed if there
    /// is no storage.
    ///
    /// `delete` also runs for `remove_data`, and when a restore replaces the replica.
    pub fn on_delete(
        self,
        delete: impl Fn(GroupId, ReplicaId) -> Result<(), MachineError> + Send + Sync + 'static,
    ) -> Self {
        Self { delete: Some(Arc::new(delete)), ..self }
    }
}

impl std::fmt::Debug for Factory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Factory").field("name", &self.name).field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// A private wrapper that implements the engine's `MachineFactory`, so that this trait stays out of the public API.
struct Registered(Factory);

impl MachineFactory for Registered {
    fn name(&self) -> &str {
        &self.0.name
    }

    fn merges(&self) -> bool {
        self.0.merges
    }

    fn is_on_disk(&self) -> bool {
        self.0.kind == MachineKind::OnDisk
    }

    fn builds(&self, machine_type: TypeId) -> bool {
        self.0.machine_type == machine_type
    }

    fn version(&self) -> u32 {
        self.0.version.as_ref().map_or(FIRST_VERSION, |version| version.latest)
    }

    fn command_version(&self, payload: &[u8]) -> u32 {
        self.0.version.as_ref().map_or(FIRST_VERSION, |version| (version.of_command)(payload))
    }

    fn adopts(&self, group: GroupId) -> bool {
        (self.0.adopts)(group)
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        let config = GroupConfig { group, replica, ..(self.0.config)(group) }.checked().map_err(|e| e.to_string())?;
        let config = ReplicaConfig { witness, ..config };
        if witness {
            let machine_type = TypeId::of::<WitnessMachine>();
            return Ok(BuiltReplica { config, machine: Box::new(WitnessMachine), machine_type });
        }
        let machine = (self.0.build)(group, replica).map_err(|e| e.to_string())?;
        Ok(BuiltReplica { config, machine, machine_type: self.0.machine_type })
    }

    fn delete(&self, group: GroupId, replica: ReplicaId) -> Result<(), String> {
        self.0.delete.as_ref().map_or(Ok(()), |delete| delete(group, replica).map_err(|e| e.to_string()))
    }
}

/// Validates a host's factories, and converts them for the engine.
///
/// # Errors
/// Fails if there are too many factories, or a factory is invalid.
pub fn checked(factories: &[Factory]) -> Result<Vec<Arc<dyn MachineFactory>>, ConfigError> {
    within("the number of factories", factories.len() as u64, 0, FACTORIES_MAX)?;
    for (at, Factory { name, kind, delete, command_type, version, .. }) in factories.iter().enumerate() {
        within("the length of a factory's name", name.len() as u64, 1, NAME_BYTES_MAX)?;
        let limit = if factories[..at].iter().any(|earlier| earlier.name == *name) {
            "each factory needs its own name"
        } else if *kind == MachineKind::OnDisk && delete.is_none() {
            "an on-disk state machine needs Factory::on_delete"
        } else if version.as_ref().is_some_and(|it| it.latest < FIRST_VERSION || it.command_type != *command_type) {
            "Factory::version needs a version of at least 1, and a function of the state machine's command type"
        } else {
            continue;
        };
        return Err(ConfigError { field: "factory", value: format!("{name:?}"), limit: limit.to_owned() });
    }
    Ok(factories.iter().map(|factory| Arc::new(Registered(factory.clone())) as Arc<dyn MachineFactory>).collect())
}
