//! The settings with which a cluster begins. A data directory records them and refuses others, because they decide the
//! group of every key, the origin of every group and the kind of state machine. Joining hosts learn them by gossip.

use super::machines::Machines;
use crate::slot_map::MAP_GROUP;
use crate::slots::SLOTS;
use longboat::{ConfigFile, GroupId, NodeHost, ReplicaId, ReplicaStart, StartError};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

// Files in the data directory that hold one decimal number, and keys of gossiped metadata. `GROUPS` is written last.
const GROUPS: &str = "kv-groups";
const ON_DISK: &str = "kv-on-disk";
const REPLICAS: &str = "kv-replicas";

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
}

impl Layout {
    /// Checks the settings and fills in the defaults. Returns whether the data directory has recorded them.
    pub(super) fn prepare(&mut self, file: &ConfigFile) -> Result<bool, Box<dyn Error>> {
        if self.join {
            self.members.clear();
        } else if self.members.is_empty() {
            if file.options.discovery.gossip {
                return Err("--members is required with gossip, which does not tell the initial members".into());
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
        let dir = &file.host.data_dir;
        let Some(groups) = read(dir, GROUPS)? else { return Ok(false) };
        let (on_disk, replicas) = (read(dir, ON_DISK)?.is_some(), read(dir, REPLICAS)?.map(usize::from));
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
        Ok(true)
    }

    fn mismatch(&self, dir: &Path, stored: u64) -> String {
        let (asked, dir) = (self.groups, dir.display());
        format!("--groups is {asked}, but {dir} has {stored} groups; restart with the original number")
    }

    /// Waits until a host gossips the settings.
    pub(super) fn learn(&mut self, host: &NodeHost) {
        let settings = |metadata: &BTreeMap<String, String>| {
            let groups = metadata.get(GROUPS)?.parse().ok().filter(|groups| (1..=SLOTS).contains(groups))?;
            Some((groups, metadata.contains_key(ON_DISK)))
        };
        let mut warned = Instant::now();
        loop {
            if let Some(found) = host.hosts().iter().find_map(|known| settings(&known.metadata)) {
                (self.groups, self.on_disk) = found;
                return;
            }
            if warned.elapsed() > JOIN_WARNING {
                tracing::warn!("waiting for a seed; check that it runs with --gossip at the address in --join");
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

    /// Records the settings in a directory that is new, or was written by release 0.1.0 or by an import.
    pub(super) fn record(&self, file: &ConfigFile, host: &NodeHost, machines: &Machines) -> Result<(), Box<dyn Error>> {
        let (dir, asked) = (&file.host.data_dir, u64::from(self.groups));
        let highest = if self.join { 0 } else { highest_initial_group(file, host, machines) };
        if highest != 0 && highest != asked {
            let has_all =
                self.replicas.is_none() && self.members.contains(&file.host.host_id.0) && !was_resharded(host);
            if highest > asked || has_all {
                let (mismatch, path) = (self.mismatch(dir, highest), dir.join(GROUPS));
                return Err(format!("{mismatch}, or if that is {asked}, write it to {}", path.display()).into());
            }
            tracing::warn!(asked, highest, "cannot verify --groups: this host may have only some groups");
            return Ok(());
        }
        let numbers =
            [(ON_DISK, self.on_disk.then_some(1)), (REPLICAS, self.replicas), (GROUPS, Some(self.groups.into()))];
        for (name, number) in numbers {
            write(dir, name, number).map_err(|error| format!("cannot write {}: {error}", dir.join(name).display()))?;
        }
        Ok(())
    }

    /// The hosts that bootstrap a group. Consecutive groups take the members in turn.
    pub(super) fn initial_hosts(&self, group: GroupId) -> BTreeSet<u64> {
        let replicas = self.replicas.unwrap_or(self.members.len());
        let first = ((group.0 as usize - 1) * replicas).checked_rem(self.members.len()).unwrap_or(0);
        self.members.iter().cycle().skip(first).take(replicas).copied().collect()
    }
}

/// Whether this host has a replica of the slot map, or of the child of a split.
pub(super) fn was_resharded(host: &NodeHost) -> bool {
    host.replicas().last().is_some_and(|replica| replica.group >= MAP_GROUP)
}

/// The highest initial group that has had a replica here, or 0.
fn highest_initial_group(file: &ConfigFile, host: &NodeHost, machines: &Machines) -> u64 {
    let groups = host.replicas().into_iter().map(|replica| replica.group).chain(host.stopped_groups());
    let stored = groups.filter(|group| *group < MAP_GROUP).max().map_or(0, |group| group.0);
    // These groups have no replica, so nothing starts.
    let was_deleted = |group: &u64| {
        let started = machines.start(host, ReplicaStart::Restart, GroupId(*group), ReplicaId(file.host.host_id.0));
        matches!(started, Err(StartError::Removed { .. }))
    };
    (stored + 1..).take_while(was_deleted).last().unwrap_or(stored)
}

fn read(dir: &Path, name: &str) -> Result<Option<u16>, String> {
    let path = dir.join(name);
    match std::fs::read_to_string(&path) {
        Ok(text) => {
            text.trim().parse().map(Some).map_err(|error| format!("invalid count in {}: {error}", path.display()))
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

/// Durably writes a number, or removes the file that an interrupted start has left.
fn write(dir: &Path, name: &str, number: Option<usize>) -> io::Result<()> {
    let path = dir.join(name);
    let Some(number) = number else { return if path.try_exists()? { std::fs::remove_file(path) } else { Ok(()) } };
    let next = path.with_extension("tmp");
    let mut file = File::create(&next)?;
    writeln!(file, "{number}")?;
    file.sync_all()?;
    std::fs::rename(next, path)?;
    File::open(dir)?.sync_all()
}
