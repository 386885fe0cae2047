//! The settings with which a cluster begins. A data directory records them and refuses others, because they decide the
//! group of every key, the origin of every group and the kind of state machine. Joining hosts learn them by gossip, and
//! all hosts state them in the name of a factory, which reaches peers without gossip too.

use super::epochs::Epochs;
use super::machines::{DATABASE, Machines};
use crate::slot_map::{MAP_GROUP_MIN, is_map};
use crate::slots::SLOTS;
use longboat::{ConfigFile, GroupId, MachineKind, NodeHost, ReplicaId, ReplicaStart, StartError, StoreReader};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

// Files in the data directory that hold one decimal number, and keys of gossiped metadata. `GROUPS` is written last.
const GROUPS: &str = "kv-groups";
const ON_DISK: &str = "kv-on-disk";
const REPLICAS: &str = "kv-replicas";
const JOINED: &str = "kv-joined";
const FOUNDER: &str = "kv-founder";

/// The start of a [`Layout::statement`].
const STATEMENT: &str = "kv-layout ";

/// How often a joining host looks for the settings, and how often it reports that it is waiting.
const JOIN_POLL: Duration = Duration::from_millis(20);
const JOIN_WARNING: Duration = Duration::from_secs(5);

/// How a cluster begins, and this host's part in that.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The initial number of groups.
    pub groups: u16,
    /// The hosts that bootstrap the initial groups, or all peers if empty.
    pub members: BTreeSet<u64>,
    /// How many of the members bootstrap each group, or `None` for all.
    pub replicas: Option<usize>,
    /// Whether the keys are in RocksDB.
    pub on_disk: bool,
    /// Whether this host bootstraps nothing, and takes `groups` and `on_disk` from the cluster.
    pub join: bool,
    /// Initial groups that a restore lacks, and that start again without keys.
    pub recreate: BTreeSet<u64>,
}

/// The settings that every host must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Keyspace {
    pub(super) groups: u16,
    pub(super) on_disk: bool,
}

impl Keyspace {
    fn new(groups: &str, on_disk: bool) -> Option<Self> {
        Some(Self { groups: groups.parse().ok().filter(|groups| (1..=SLOTS).contains(groups))?, on_disk })
    }

    pub(super) fn from_metadata(metadata: &BTreeMap<String, String>) -> Option<Self> {
        Self::new(metadata.get(GROUPS)?, metadata.contains_key(ON_DISK))
    }

    pub(super) fn from_statement(name: &str) -> Option<Self> {
        let mut words = name.strip_prefix(STATEMENT)?.split(' ');
        Self::new(words.next()?, words.next()? == "disk")
    }
}

impl fmt::Display for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--groups {} {} --on-disk", self.groups, if self.on_disk { "with" } else { "without" })
    }
}

/// What a data directory has recorded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Record {
    pub(super) has_layout: bool,
    /// Whether the host bootstraps nothing, even if it is one of the members.
    pub(super) joined: bool,
    /// Whether the host found the cluster without groups, and so creates its catalog.
    pub(super) is_founder: bool,
}

impl Layout {
    pub(super) fn keyspace(&self) -> Keyspace {
        Keyspace { groups: self.groups, on_disk: self.on_disk }
    }

    /// The number of groups, `disk` or `memory`, and a hash of the initial placement.
    pub(super) fn statement(&self) -> String {
        let numbers = self.members.iter().copied().chain([self.replicas.unwrap_or(self.members.len()) as u64]);
        let placement = numbers.fold(0_u64, |hash, number| (hash ^ number).wrapping_mul(0x0100_0000_01b3));
        format!("{STATEMENT}{} {} {placement:x}", self.groups, if self.on_disk { "disk" } else { "memory" })
    }

    /// Checks the settings, also against those that the data directory has recorded, and fills in the defaults.
    pub(super) fn prepare(&mut self, file: &ConfigFile) -> Result<Record, Box<dyn Error>> {
        if self.join {
            self.members.clear();
        } else if self.members.is_empty() {
            if file.options.discovery.gossip {
                return Err("with gossip, the peers do not tell which hosts began the cluster: to add this host to a running \
                            cluster, pass --join SEED; on the hosts that begin one, pass the same --members and --groups"
                    .into());
            }
            let peers = file.host.peers.keys().chain(file.options.discovery.peers.keys());
            self.members.extend(peers.chain([&file.host.host_id]).map(|host| host.0));
        }
        if !self.join && !(1..=SLOTS).contains(&self.groups) {
            return Err(format!("groups is {}: must be from 1 to {SLOTS}", self.groups).into());
        }
        if let Some(replicas) = self.replicas.filter(|replicas| !(1..=self.members.len()).contains(replicas)) {
            return Err(format!("replicas is {replicas}: must be from 1 to {}, the members", self.members.len()).into());
        }
        if let Some(group) = self.recreate.iter().find(|group| !(1..=self.groups.into()).contains(*group)) {
            return Err(format!("recreate has group {group}: must be from 1 to {}", self.groups).into());
        }
        let dir = &file.host.data_dir;
        let Some(groups) = read(dir, GROUPS)? else { return Ok(Record::default()) };
        let (on_disk, replicas) = (read::<u64>(dir, ON_DISK)?.is_some(), read(dir, REPLICAS)?);
        if self.join {
            (self.groups, self.on_disk) = (groups, on_disk);
        } else if groups != self.groups {
            return Err(self.mismatch(dir, groups.into()).into());
        } else if on_disk != self.on_disk {
            let with = if on_disk { "with" } else { "without" };
            return Err(format!("{} was created {with} --on-disk; restart {with} it", dir.display()).into());
        } else if replicas != self.replicas {
            let with = replicas.map_or("without --replicas".to_owned(), |n| format!("with --replicas {n}"));
            return Err(format!("{} was created {with}; restart {with}", dir.display()).into());
        }
        let (joined, is_founder) = (read::<u64>(dir, JOINED)?.is_some(), read::<u64>(dir, FOUNDER)?.is_some());
        Ok(Record { has_layout: true, joined, is_founder })
    }

    fn mismatch(&self, dir: &Path, stored: u64) -> String {
        let (asked, dir) = (self.groups, dir.display());
        format!(
            "--groups is {asked}, but {dir} has {stored} groups; restart with the original number, or if that is \
             {asked}, write it to {dir}/{GROUPS}"
        )
    }

    /// Waits until a host gossips the settings. Fails in a restored cluster whose hosts all wait for them.
    pub(super) fn learn(&mut self, host: &NodeHost) -> Result<(), Box<dyn Error>> {
        let mut warned = Instant::now();
        loop {
            if let Some(found) = host.hosts().iter().find_map(|known| Keyspace::from_metadata(&known.metadata)) {
                (self.groups, self.on_disk) = (found.groups, found.on_disk);
                return Ok(());
            }
            if warned.elapsed() > JOIN_WARNING {
                let hosts = Vec::from_iter(host.hosts().into_iter().filter(|known| !known.retired));
                if host.cluster().record().is_some() && hosts.len() > 1 && hosts.iter().all(|known| known.connected) {
                    return Err("no host knows the settings; after a restore, start one with --members and --groups \
                                instead of --join"
                        .into());
                }
                tracing::warn!(
                    "waiting for a seed; check that it runs with --gossip at the address in --join or in `seeds`"
                );
                warned = Instant::now();
            }
            std::thread::sleep(JOIN_POLL);
        }
    }

    /// Gossips the settings, for hosts that join.
    pub(super) fn publish(&self, file: &ConfigFile, host: &NodeHost) {
        let mut metadata = file.options.discovery.metadata.clone();
        metadata.insert(GROUPS.to_owned(), self.groups.to_string());
        metadata.extend(self.on_disk.then(|| (ON_DISK.to_owned(), "1".to_owned())));
        if file.options.discovery.gossip
            && let Err(error) = host.set_host_metadata(metadata)
        {
            tracing::warn!(%error, "cannot gossip the settings that joining hosts need");
        }
    }

    /// Refuses an `--on-disk` that does not match a restored directory, or one of release 0.1.0.
    pub(super) fn check_storage(
        &self,
        file: &ConfigFile,
        host: &NodeHost,
        record: Record,
        snapshots: &BTreeMap<GroupId, MachineKind>,
    ) -> Result<(), Box<dyn Error>> {
        let dir = &file.host.data_dir;
        let replicas = Vec::from_iter(host.replicas().into_iter().filter(|replica| !is_map(replica.group)));
        let stored = replicas.iter().filter_map(|replica| snapshots.get(&replica.group).copied());
        // Only the replicas whose factory is recorded run so far.
        let running = replicas.iter().filter(|replica| replica.running && !record.has_layout);
        let mut kinds = stored.chain(running.filter_map(|replica| replica.machine));
        if kinds.any(|kind| (kind == MachineKind::OnDisk) != self.on_disk) {
            let flag = if self.on_disk { "without" } else { "with" };
            let remedy = if record.has_layout { "restore them into an empty directory, and start" } else { "restart" };
            let dir = dir.display();
            return Err(format!("{dir} has groups that were created {flag} --on-disk; {remedy} {flag} it").into());
        }
        let is_in_memory =
            !record.has_layout && self.on_disk && !replicas.is_empty() && !dir.join(DATABASE).try_exists()?;
        if is_in_memory && Epochs::local(host, file.host.host_id)?.is_empty() {
            return Err(format!("{} was created without --on-disk; restart without it", dir.display()).into());
        }
        Ok(())
    }

    /// Compares the number of groups with a directory that has not recorded it. Returns whether that proves it.
    pub(super) fn check_groups(
        &self,
        file: &ConfigFile,
        host: &NodeHost,
        machines: &Machines,
    ) -> Result<bool, Box<dyn Error>> {
        let (asked, had) = (u64::from(self.groups), initial_groups(file, host, machines));
        let Some(&highest) = had.last() else { return Ok(false) };
        let has_all = self.replicas.is_none()
            && self.members.contains(&file.host.host_id.0)
            && !was_resharded(host)
            && had.len() as u64 == highest;
        if highest > asked || has_all && highest < asked {
            return Err(self.mismatch(&file.host.data_dir, highest).into());
        }
        Ok(has_all)
    }

    pub(super) fn record(&self, dir: &Path, record: Record) -> Result<(), String> {
        // A host that joins keeps the record that its earlier flags need.
        let replicas = if self.join { read(dir, REPLICAS)? } else { self.replicas.map(|replicas| replicas as u64) };
        let numbers = [
            (ON_DISK, self.on_disk.then_some(1)),
            (REPLICAS, replicas),
            (JOINED, record.joined.then_some(1)),
            (FOUNDER, record.is_founder.then_some(1)),
            (GROUPS, Some(self.groups.into())),
        ];
        numbers.into_iter().try_for_each(|(name, number)| write(dir, name, number))
    }

    /// The hosts that bootstrap a group. Consecutive groups take the members in turn.
    pub(super) fn initial_hosts(&self, group: GroupId) -> BTreeSet<u64> {
        let replicas = self.replicas.unwrap_or(self.members.len());
        let first = ((group.0 as usize - 1) * replicas).checked_rem(self.members.len()).unwrap_or(0);
        self.members.iter().cycle().skip(first).take(replicas).copied().collect()
    }
}

/// The kinds of state machine that wrote the snapshots which no entry follows, as after a restore. The host must be stopped.
pub(super) fn snapshot_kinds(file: &ConfigFile) -> BTreeMap<GroupId, MachineKind> {
    // Opening the host reports an unreadable store.
    let Ok(store) = StoreReader::open(&file.host.data_dir, file.host.journal_dir.as_deref()) else {
        return BTreeMap::new();
    };
    let unused = store.groups().filter(|stored| stored.last_index == stored.snapshot_index);
    unused.filter_map(|stored| Some((stored.group, store.snapshot_kind(stored.group)?))).collect()
}

/// Whether this host has a replica of the slot map or of the child of a split, or its backup knew one.
pub(super) fn was_resharded(host: &NodeHost) -> bool {
    host.replicas()
        .into_iter()
        .map(|replica| replica.group)
        .chain(host.unrestored_groups())
        .any(|id| id >= MAP_GROUP_MIN)
}

/// The initial groups that have had a replica here, or that a restored backup knew.
fn initial_groups(file: &ConfigFile, host: &NodeHost, machines: &Machines) -> BTreeSet<u64> {
    let groups = host.replicas().into_iter().map(|replica| replica.group).chain(host.stopped_groups());
    let groups = groups.chain(host.unrestored_groups());
    let mut had: BTreeSet<_> = groups.filter(|group| *group < MAP_GROUP_MIN).map(|group| group.0).collect();
    // These groups have no replica, so nothing starts.
    let was_deleted = |group: &u64| {
        let started = machines.start(host, ReplicaStart::Restart, GroupId(*group), ReplicaId(file.host.host_id.0));
        matches!(started, Err(StartError::Removed { .. }))
    };
    let highest = had.last().copied().unwrap_or(0);
    let gaps: Vec<_> = (1..highest).filter(|group| !had.contains(group)).filter(was_deleted).collect();
    had.extend(gaps.into_iter().chain((highest + 1..).take_while(was_deleted)));
    had
}

pub(super) fn read<T: FromStr<Err: fmt::Display>>(dir: &Path, name: &str) -> Result<Option<T>, String> {
    let path = dir.join(name);
    match std::fs::read_to_string(&path) {
        Ok(text) => {
            text.trim().parse().map(Some).map_err(|error| format!("invalid count in {}: {error}", path.display()))
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

/// Durably writes a value, or removes the file that an interrupted start has left.
pub(super) fn write(dir: &Path, name: &str, value: Option<impl fmt::Display>) -> Result<(), String> {
    let path = dir.join(name);
    let replace = || -> io::Result<()> {
        let Some(value) = value else { return if path.try_exists()? { std::fs::remove_file(&path) } else { Ok(()) } };
        let next = path.with_extension("tmp");
        let mut file = File::create(&next)?;
        writeln!(file, "{value}")?;
        file.sync_all()?;
        std::fs::rename(next, &path)?;
        File::open(dir)?.sync_all()
    };
    replace().map_err(|error| format!("cannot write {}: {error}", path.display()))
}
