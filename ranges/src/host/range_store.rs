//! `RangeStore`: the settings of a host's ranges, and the steps that the ranges add when the host opens.

use super::changes::{self, Recorders};
use super::creation::{self, Create, Wanted};
use super::driver::{self, Driver, Runner, run_delegated};
use super::load::{self, Meters};
use super::local::LocalRanges;
use super::machine::{Limits, Replica, Space};
use super::split::{Partition, Splitter};
use super::store::memory::MemoryStore;
use super::store::pairing::{Marker, Pairing};
use super::store::rocks::Rocks;
use super::store::tuning::Tuning;
use super::store::{Garbage, Storage, damage};
use super::{lookup, merge, reclaim, rest, split};
use crate::client::Ranges;
use crate::model::kv::Kv;
use crate::model::machine::RangeMachine;
use crate::model::message::Entry;
use crate::model::names::{check_names, factory_name, first_group};
use crate::model::step::MERGE_BYTES_MAX;
use crate::model::store::Store;
use longboat::driven::ExtensionParts;
use longboat::{
    Cluster, ConfigError, Extension, Factory, GroupConfig, HostOptions, MachineError, NodeHostConfig, OnDisk,
    RangeOptions,
};
use longboat_cluster::Node;
use longboat_cluster::ownership::KeySpace;
use longboat_cluster::view::host_warnings::OpenDirectory;
use std::collections::BTreeMap;
use std::error::Error;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

/// The store's directory in the data directory.
const DEFAULT_DIR: &str = "ranges";
/// The lowest `split_bytes` and `log_bytes`.
const LIMIT_BYTES_MIN: u64 = 1 << 10;
/// The bounds of `merge_delay`.
const MERGE_DELAYS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(24 * 3600);
/// The most log entries that a restart replays to rebuild a range's sessions.
const SNAPSHOT_ENTRIES: u64 = 10_000;
/// Logs are compacted by bytes. This limit bounds a log whose replica restarts before it has counted enough bytes.
const LOG_ENTRIES_MAX: u64 = 100_000;

/// How long an attempt to create a key space may take.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

type StartResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;
/// The splitter of a key space whose ranges may split by load.
type Started = Option<Arc<Splitter>>;
/// Starts a task of the application.
type StartTask = Arc<dyn Fn(&Arc<Node>, LocalRanges) -> StartResult + Send + Sync>;
/// A key space, once the store is open.
type Slot = Arc<OnceLock<Arc<Space>>>;

/// The ranges on a host: its key spaces, and the RocksDB that they share. [Open](Self::open) a host with the store, or
/// pass the store to [`NodeHostBuilder::extension`](longboat::NodeHostBuilder::extension).
///
/// Give the same key spaces to every host that will have replicas. The other settings may differ between hosts, and may
/// change at a restart. [`RangeOptions`], the `[ranges]` table of a configuration file, overrides the values that are
/// set here.
///
/// # Examples
/// ```
/// # use longboat::{NodeHost, NodeHostConfig, OpenError};
/// # use longboat_ranges::{Kv, RangeStore};
/// # fn open(config: NodeHostConfig) -> Result<NodeHost, OpenError> {
/// let store = RangeStore::new().space::<Kv>("users").space::<Kv>("orders").cache_bytes(1 << 30);
/// NodeHost::builder(config).extension(store).open()
/// # }
/// ```
#[derive(Clone)]
#[must_use = "call `open`, or pass it to `NodeHostBuilder::extension`"]
pub struct RangeStore {
    spaces: Vec<Registered>,
    /// The extra settings, by key space name. The host's options may add the key space itself later.
    extras: BTreeMap<String, Extras>,
    location: Location,
    tuning: Tuning,
    limits: Limits,
    load: load::Settings,
    group_config: GroupConfig,
}

#[derive(Clone)]
enum Location {
    DataDirectory,
    Directory(PathBuf),
    /// A store other than RocksDB.
    Custom(Arc<dyn Fn() -> io::Result<Arc<dyn Store>> + Send + Sync>),
}

/// A key space, with the type of its machine erased.
#[derive(Clone)]
struct Registered {
    name: String,
    factory_name: String,
    factory: fn(&str, Slot) -> Factory,
    start: fn(&Arc<Node>, Arc<Space>, Extras) -> StartResult<Started>,
    run_delegated: Runner,
    create: Create,
}

/// The settings of one key space that its machine does not determine.
#[derive(Clone, Default)]
struct Extras {
    partition: Option<Partition>,
    splits_by_load: bool,
    tasks: Vec<StartTask>,
}

impl RangeStore {
    /// Returns the default settings, with no key space.
    pub fn new() -> Self {
        Self {
            spaces: Vec::new(),
            extras: BTreeMap::new(),
            location: Location::DataDirectory,
            tuning: Tuning::default(),
            limits: Limits {
                split_bytes: 256 << 20,
                log_bytes: 8 << 20,
                merge_bytes: MERGE_BYTES_MAX,
                merge_delay: Duration::from_secs(30),
            },
            load: load::Settings { split_rate: load::SPLIT_RATE, tick: Duration::from_secs(1), balances_leaders: true },
            group_config: GroupConfig {
                snapshot_entries: SNAPSHOT_ENTRIES,
                compaction_overhead: LOG_ENTRIES_MAX,
                ..GroupConfig::default()
            },
        }
    }

    /// Adds a key space whose machine is `M`. Its name has 1 to 48 ASCII letters, digits, dots, hyphens and
    /// underscores.
    pub fn space<M: RangeMachine>(mut self, name: &str) -> Self {
        let (name, factory_name) = (name.to_owned(), factory_name::<M>(name));
        self.spaces.push(Registered {
            name,
            factory_name,
            factory: factory::<M>,
            start: start::<M>,
            run_delegated: run_delegated::<M>,
            create: |node, name, hosts| Ok(Ranges::<M>::on(node, name)?.with_timeout(CREATION_TIMEOUT).create(hosts)),
        });
        self
    }

    /// Keeps automatic splits of the key space `name` from separating keys that have the same prefix under
    /// `partition`. The function follows the rules of [`RangeMachine::partition`], and must not divide the machine's
    /// own partitions.
    ///
    /// Use this setting for speed: a transaction within one range is cheaper. The setting does not guarantee that such
    /// keys are in one range, so you may change it at a restart.
    pub fn keep_together(mut self, name: &str, partition: fn(&[u8]) -> &[u8]) -> Self {
        self.extras.entry(name.to_owned()).or_default().partition = Some(partition);
        self
    }

    /// Lets the busy ranges of the key space `name` split, even if its machine does not
    /// [ask for that](RangeMachine::SPLITS_BY_LOAD).
    pub fn split_by_load(mut self, name: &str) -> Self {
        self.extras.entry(name.to_owned()).or_default().splits_by_load = true;
        self
    }

    /// Starts `task` when the host opens, for the upkeep of the key space `name`. The task runs like a
    /// [spawned](Ranges::spawn) task: it must not block, and it is dropped when the host closes.
    pub fn task<M: RangeMachine, F: Future<Output = ()> + Send + 'static>(
        mut self,
        name: &str,
        task: impl Fn(Ranges<M>, LocalRanges) -> F + Send + Sync + 'static,
    ) -> Self {
        self.extras.entry(name.to_owned()).or_default().tasks.push(Arc::new(move |node, local| {
            node.spawn(task(Ranges::on(node, &local.0.name)?, local));
            Ok(())
        }));
        self
    }

    /// Sets the size of keys and values above which a range splits. Default: 256 MiB. At least 1 KiB.
    pub fn split_bytes(mut self, bytes: u64) -> Self {
        self.limits.split_bytes = bytes;
        self
    }

    /// Sets the requests per second above which a range splits. Each item of a batch counts as a request. Default:
    /// 2,500. Zero turns splits by load off.
    ///
    /// A range splits by load only if its machine [allows that](RangeMachine::SPLITS_BY_LOAD). There must also be a
    /// split key that would have given both halves a fair share of the requests for ten seconds.
    ///
    /// A range with at least a tenth of this rate does not merge automatically, and its leader is placed according to
    /// the hosts' loads.
    pub fn split_requests_per_second(mut self, rate: u64) -> Self {
        self.load.split_rate = rate;
        self
    }

    /// Replaces the one-second interval in which loads are measured, so that a test need not wait.
    #[doc(hidden)]
    pub fn load_tick(mut self, tick: Duration) -> Self {
        self.load.tick = tick;
        self
    }

    /// Sets the combined size up to which two neighbouring ranges merge automatically. The size is also limited to a
    /// quarter of [`split_bytes`](Self::split_bytes). Default and maximum: 2 MiB. With zero, ranges merge only through
    /// [`Ranges::merge_at`](crate::Ranges::merge_at).
    pub fn merge_bytes(mut self, bytes: u64) -> Self {
        self.limits.merge_bytes = bytes;
        self
    }

    /// Sets how long a range must go without splitting or being busy before it merges automatically. A range that was
    /// merged into its neighbour also keeps its client sessions this long, to answer retried writes. So choose a delay
    /// above the timeout of writes. Default: 30 seconds. From 10 ms to a day.
    pub fn merge_delay(mut self, delay: Duration) -> Self {
        self.limits.merge_delay = delay;
        self
    }

    /// Sets how much of its log a range keeps, with the outputs of the logged commands: between half of `bytes` and all
    /// of `bytes`. A range keeps more for a replica that is absent or behind, up to the size of the range. Default: 8
    /// MiB. At least 1 KiB.
    pub fn log_bytes(mut self, bytes: u64) -> Self {
        self.limits.log_bytes = bytes;
        self
    }

    /// Sets the size of RocksDB's block cache, which also holds its indexes and filters. Default: 256 MiB, or a sixth
    /// of the memory limit if that is less. `LONGBOAT_MEMORY_LIMIT` or the process's cgroup sets that limit.
    pub fn cache_bytes(mut self, bytes: usize) -> Self {
        self.tuning.cache_bytes = bytes;
        self
    }

    /// Sets whether RocksDB compresses new tables with LZ4. Default: `true`. Existing tables change when they are next
    /// compacted. A `compression` in [`rocksdb_options`](Self::rocksdb_options) takes precedence.
    pub fn compression(mut self, compresses: bool) -> Self {
        self.tuning.compresses = compresses;
        self
    }

    /// Changes RocksDB's options with an option string, such as `write_buffer_size=128M;max_background_jobs=8`. Only
    /// options for memory, files, compaction and compression are accepted, because other options could lose or hide
    /// rows. This method needs `rocksdb` 0.25 or later.
    pub fn rocksdb_options(mut self, options: &str) -> Self {
        options.clone_into(&mut self.tuning.overrides);
        self
    }

    /// Keeps the store in `dir`, instead of `ranges` in the data directory. The host opens only if the store in `dir`
    /// belongs to the host's data directory.
    pub fn directory(self, dir: impl Into<PathBuf>) -> Self {
        Self { location: Location::Directory(dir.into()), ..self }
    }

    /// Uses `store` instead of RocksDB, for tests.
    pub fn in_memory(self, store: &MemoryStore) -> Self {
        let store = store.clone();
        self.on(move || Ok(store.clone()))
    }

    pub(crate) fn on<S: Store + 'static>(self, open: impl Fn() -> io::Result<S> + Send + Sync + 'static) -> Self {
        Self { location: Location::Custom(Arc::new(move || Ok(Arc::new(open()?)))), ..self }
    }

    /// Sets whether the host's [`LeadershipOptions::balance`](longboat::LeadershipOptions::balance) is turned on, and
    /// whether the leaders of busy ranges are spread by their load. Default: `true`.
    pub fn balance_leaders(mut self, balances_leaders: bool) -> Self {
        self.load.balances_leaders = balances_leaders;
        self
    }

    /// Changes the Raft settings of the ranges, such as their election timeout.
    pub fn group_config(mut self, change: impl FnOnce(&mut GroupConfig)) -> Self {
        change(&mut self.group_config);
        self
    }

    fn validate(&self) -> Result<(), ConfigError> {
        for (at, Registered { name, factory_name, .. }) in self.spaces.iter().enumerate() {
            let is_repeated = self.spaces[..at].iter().any(|earlier| earlier.name == *name);
            let checked =
                if is_repeated { Err("must be added only once".to_owned()) } else { check_names(name, factory_name) };
            checked.map_err(|limit| ConfigError { field: "key space", value: format!("{name:?}"), limit })?;
        }
        if let Some(name) = self.extras.keys().find(|name| self.spaces.iter().all(|space| space.name != **name)) {
            let limit = "has settings, so it must be added to the store".to_owned();
            return Err(ConfigError { field: "key space", value: format!("{name:?}"), limit });
        }
        let Limits { split_bytes, log_bytes, merge_bytes, merge_delay } = self.limits;
        if merge_bytes > MERGE_BYTES_MAX {
            let limit = format!("must be at most {MERGE_BYTES_MAX}");
            return Err(ConfigError { field: "merge_bytes", value: merge_bytes.to_string(), limit });
        }
        if !MERGE_DELAYS.contains(&merge_delay) {
            let limit = "must be from 10 ms to a day".to_owned();
            return Err(ConfigError { field: "merge_delay", value: format!("{merge_delay:?}"), limit });
        }
        let limits = [("split_bytes", split_bytes), ("log_bytes", log_bytes)];
        if let Some((field, bytes)) = limits.into_iter().find(|(_, bytes)| *bytes < LIMIT_BYTES_MIN) {
            return Err(ConfigError {
                field,
                value: bytes.to_string(),
                limit: format!("must be at least {LIMIT_BYTES_MIN}"),
            });
        }
        GroupConfig { group: longboat::GroupId(1), replica: longboat::ReplicaId(1), ..self.group_config.clone() }
            .validate()
    }

    /// Fails if the host has replicas of a key space that this store lacks. Those replicas would stay stopped.
    fn check_has_stored_spaces(&self, node: &Node) -> StartResult {
        let Some(file) = node.host().factories.catalog() else { return Ok(()) };
        for factory in file.groups().into_iter().filter_map(|group| Some(file.replica(group)?.machine)) {
            let Some(name) = KeySpace::name_in(&factory) else { continue };
            let problem = match self.spaces.iter().find(|space| space.name == name) {
                Some(own) if own.factory_name == factory => continue,
                None if factory == factory_name::<Kv>(name) => {
                    "which this host lacks; add that name to ranges.plain_key_spaces".into()
                }
                Some(_) if factory == factory_name::<Kv>(name) => {
                    "which has plain keys and values; move that name to ranges.plain_key_spaces".into()
                }
                None => format!(
                    "which this host lacks ({factory:?}); add that name to ranges.key_spaces, and run the program that \
                     created the key space"
                ),
                Some(_) => {
                    format!("with another machine than this host's ({factory:?}); run the program that created it")
                }
            };
            return Err(format!("the data directory has the key space {name:?}, {problem}").into());
        }
        Ok(())
    }

    /// The key spaces, with only the details that are needed to create them.
    pub(super) fn wanted(&self) -> impl Iterator<Item = Wanted> {
        self.spaces.iter().map(|it| Wanted {
            name: it.name.clone(),
            factory: it.factory_name.clone(),
            create: it.create,
        })
    }

    fn open_storage(&self, node: &Node, data_dir: &Path, options: rocksdb::Options) -> io::Result<Storage> {
        let host = node.host();
        let garbage = Arc::<Garbage>::default();
        let open = |store: Arc<dyn Store>, marker: Option<Marker>| {
            let pairing = Pairing::check(&*store, host.incarnations.store(), marker)?;
            // A replica is recorded as managed before a split creates its state.
            let is_managed = |group| host.factories.catalog().is_some_and(|file| file.replica(group).is_some());
            let is_known = |group| is_managed(group) || host.hosted_replica(group).is_some();
            Storage::open(store, pairing, Arc::clone(&garbage), is_known, |group| {
                node.placement().replaces_storage(group)
            })
        };
        let dir = match &self.location {
            Location::Custom(store) => return open(store()?, None),
            Location::Directory(dir) => dir.clone(),
            Location::DataDirectory => data_dir.join(DEFAULT_DIR),
        };
        let opened = Marker::read(data_dir).and_then(|marker| {
            if !Rocks::exists(&dir)? {
                marker.allow_empty_store()?;
            }
            let (store, marker_path) = (dir.clone(), marker.path().to_owned());
            let files = Arc::<damage::Files>::default();
            let (tuning, measured) = (self.tuning.clone(), Arc::clone(&files));
            let rocks =
                Rocks::open(&dir, options, tuning, Arc::clone(&garbage), Arc::clone(&files), host.store_writes())?;
            node.monitor().watch_store(move || measured.stats());
            let opened = OpenDirectory::new(dir.clone());
            node.add_file_check(Arc::new(move || {
                damage::check(&files, &store, &marker_path).or_else(|| opened.check())
            }));
            open(Arc::new(rocks), Some(marker))
        });
        opened.map_err(|error| {
            io::Error::other(format!("cannot open the store of the ranges in {}: {error}", dir.display()))
        })
    }
}

impl Extension for RangeStore {
    fn prepare(&self, config: &NodeHostConfig, options: &mut HostOptions) -> Result<ExtensionParts, ConfigError> {
        options.validate()?;
        self.clone().with_options(options.ranges.clone()).parts(config, options)
    }
}

impl RangeStore {
    /// Overrides each setting that the host's options specify.
    fn with_options(mut self, options: RangeOptions) -> Self {
        for name in &options.plain_key_spaces {
            if self.spaces.iter().all(|space| space.name != *name) {
                self = self.space::<Kv>(name);
            }
        }
        let Self { limits, tuning, load, .. } = &mut self;
        load.split_rate = options.split_requests_per_second.unwrap_or(load.split_rate);
        tuning.compresses = options.compression.unwrap_or(tuning.compresses);
        limits.split_bytes = options.split_bytes.unwrap_or(limits.split_bytes);
        limits.merge_bytes = options.merge_bytes.unwrap_or(limits.merge_bytes);
        limits.merge_delay = options.merge_delay_ms.map_or(limits.merge_delay, Duration::from_millis);
        limits.log_bytes = options.log_bytes.unwrap_or(limits.log_bytes);
        tuning.cache_bytes = options.cache_bytes.map_or(tuning.cache_bytes, |bytes| bytes as usize);
        tuning.overrides = options.rocksdb_options.unwrap_or_else(|| tuning.overrides.clone());
        load.balances_leaders = options.balance_leaders.unwrap_or(load.balances_leaders);
        self.location = options.directory.map_or(self.location, Location::Directory);
        self
    }

    fn parts(&self, config: &NodeHostConfig, options: &mut HostOptions) -> Result<ExtensionParts, ConfigError> {
        self.validate()?;
        let named = [&options.ranges.key_spaces[..], &options.ranges.plain_key_spaces].concat();
        if let Some(name) = named.iter().find(|name| self.spaces.iter().all(|space| space.name != **name)) {
            let limit = "must name only key spaces that the program adds to its store; for plain keys and values, use \
                         ranges.plain_key_spaces";
            return Err(ConfigError {
                field: "ranges.key_spaces",
                value: format!("{name:?}"),
                limit: limit.to_owned(),
            });
        }
        let invalid =
            |limit| ConfigError { field: "rocksdb_options", value: format!("{:?}", self.tuning.overrides), limit };
        let rocks_options = self.tuning.options().map_err(invalid)?;
        options.leadership.balance |= self.load.balances_leaders;
        // Leaders are not balanced by load if a preferred leader is configured, because it would take the leadership
        // back.
        let balances_leaders = self.load.balances_leaders && self.group_config.preferred_leader.is_zero();
        let load = load::Settings { balances_leaders, ..self.load };

        let slots = Vec::from_iter(self.spaces.iter().map(|_| Slot::default()));
        let factories = self.spaces.iter().zip(&slots).map(|(space, slot)| {
            let config = self.group_config.clone();
            (space.factory)(&space.factory_name, Arc::clone(slot)).config(move |_| config.clone())
        });
        let (factories, this, data_dir) = (factories.collect(), self.clone(), config.data_dir.clone());
        let names_key_spaces = !named.is_empty();
        let start = move |cluster: &Cluster| {
            let node = Arc::clone(cluster.node());
            if names_key_spaces {
                this.check_has_stored_spaces(&node)?;
            }
            let storage = Arc::new(this.open_storage(&node, &data_dir, rocks_options)?);
            lookup::serve(&node, &storage);
            split::serve(&node, &storage);
            let recorders = Recorders::start(&node);
            let (mut spaces, mut started, meters) = (Vec::new(), Vec::new(), Arc::<Meters>::default());
            for (Registered { name, factory_name, start, .. }, slot) in this.spaces.iter().zip(slots) {
                let new = || {
                    Arc::new(Space::new(
                        name,
                        factory_name,
                        this.limits,
                        Arc::clone(&storage),
                        Arc::clone(&meters),
                        Arc::clone(&recorders),
                        Arc::downgrade(node.host()),
                    ))
                };
                let space = slot.get_or_init(new);
                spaces.push(Arc::downgrade(space));
                node.monitor().watch_events(name, Arc::clone(&space.events));
                let extras = this.extras.get(name).cloned().unwrap_or_default();
                started.push((Arc::clone(space), start(&node, Arc::clone(space), extras)?));
            }
            let expected = this.spaces.iter().map(|Registered { name, factory_name, .. }| KeySpace {
                name: name.clone(),
                factory: factory_name.clone(),
                first: first_group(name),
            });
            KeySpace::announce(&node, expected.collect());
            changes::serve(&node, &recorders, spaces.clone());
            merge::serve(&node, spaces);
            let runners = this.spaces.iter().map(|it| (it.name.clone(), it.factory_name.clone(), it.run_delegated));
            driver::serve(&node, runners.collect());
            load::start(&node, load, meters, started);
            reclaim::start(&node, storage);
            StartResult::Ok(())
        };
        let wanted = self.wanted().filter(|space| named.contains(&space.name)).collect();
        let opened = Box::new(|cluster: &Cluster| creation::start(cluster, wanted));
        Ok(ExtensionParts { factories, start: Box::new(start), opened })
    }
}

pub(crate) fn factory<M: RangeMachine>(name: &str, slot: Slot) -> Factory {
    let space =
        move || slot.get().cloned().ok_or_else(|| MachineError::user("the store of the ranges is not open yet"));
    let (to_delete, to_adopt) = (space.clone(), space.clone());
    let factory = Factory::new(name, move |group, _| Ok(OnDisk(Replica::<M>::new(space()?, group))));
    let factory = factory.adopts(move |group| to_adopt().is_ok_and(|space| space.adopts(group)));
    factory.version(M::VERSION, Entry::<M>::version).on_delete(move |group, _| {
        let space = to_delete()?;
        space.storage.replace(group, None)?;
        space.resized.add(group);
        Ok(space.storage.sync()?)
    })
}

fn start<M: RangeMachine>(node: &Arc<Node>, space: Arc<Space>, extras: Extras) -> StartResult<Started> {
    merge::start(Driver::<M>::new(node, &space.name)?, &space);
    rest::start(node, Arc::clone(&space));
    extras.tasks.iter().try_for_each(|start| start(node, LocalRanges(Arc::clone(&space))))?;
    let splitter = Splitter::start(node, space, extras.partition.unwrap_or(M::partition));
    Ok((M::SPLITS_BY_LOAD || extras.splits_by_load).then_some(splitter))
}

impl Default for RangeStore {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for RangeStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spaces = Vec::from_iter(self.spaces.iter().map(|space| &space.name));
        f.debug_struct("RangeStore").field("spaces", &spaces).field("limits", &self.limits).finish_non_exhaustive()
    }
}
