//! A host of the key-value server: one `NodeHost`, with a replica of every group.

mod admin;
mod group_count;

use crate::kv::{Answer, Command, Kv, Output, Query};
use crate::server::Shards;
use crate::server::admin::{Admin, Answering};
use crate::slots::SLOTS;
use longboat::{
    ConfigFile, Group, GroupConfig, GroupId, GroupInfo, HostId, Listeners, NodeHost, NodeHostConfig, PendingBatch,
    ReplicaId, ReplicaKind, ReplicaStart, RequestError, StartError,
};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The deployment ID, which keeps out other applications that use the same ports.
const DEPLOYMENT: u64 = 0x6b76;

/// A host's settings. All but `host_id` and `data` are the same on every host.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This host.
    pub host_id: u64,
    /// The raft addresses of all hosts, this one included.
    pub peers: BTreeMap<u64, SocketAddr>,
    /// The hosts that bootstrap every group, or all hosts if empty. Others must be told to join. A host that lost its
    /// directory must not list itself: see [`ReplicaStart::Bootstrap`].
    pub members: BTreeSet<u64>,
    /// The number of groups. The data directory records it, and refuses another.
    pub groups: u16,
    /// The data directory.
    pub data: PathBuf,
    /// See [`GroupConfig::snapshot_entries`].
    pub snapshot_entries: u64,
    /// See [`GroupConfig::compaction_overhead`].
    pub compaction_overhead: u64,
    /// See [`GroupConfig::election_timeout_ms`].
    pub election_timeout_ms: u64,
}

impl Settings {
    /// The configuration file that these settings stand for.
    ///
    /// # Errors
    /// Fails if `peers` lacks this host.
    pub fn config(&self) -> Result<ConfigFile, String> {
        let own = self
            .peers
            .get(&self.host_id)
            .ok_or_else(|| format!("peers contains no host {}; add this host's address", self.host_id))?;
        let others = self.peers.iter().filter(|(id, _)| **id != self.host_id);
        let mut file = ConfigFile::default();
        file.host = NodeHostConfig {
            data_dir: self.data.clone(),
            host_id: HostId(self.host_id),
            deployment_id: DEPLOYMENT,
            listen_address: *own,
            peers: others.map(|(id, address)| (HostId(*id), *address)).collect(),
            ..NodeHostConfig::default()
        };
        file.group = GroupConfig {
            election_timeout_ms: self.election_timeout_ms,
            heartbeat_interval_ms: (self.election_timeout_ms / 10).max(1),
            snapshot_entries: self.snapshot_entries,
            compaction_overhead: self.compaction_overhead,
            ..GroupConfig::default()
        };
        Ok(file)
    }
}

/// The replicas of this host.
#[derive(Debug)]
pub struct KvHost {
    host: NodeHost,
    file: ConfigFile,
    /// The file from which `LONGBOAT TLS RELOAD` takes the TLS settings.
    config_path: Option<PathBuf>,
    /// The hosts that bootstrap every group.
    members: BTreeSet<u64>,
    group_count: u16,
    /// Caches `HostInfo::upgrade_finalized`, which never reverts.
    upgraded: AtomicBool,
    /// The local replica of each group, if any.
    groups: RwLock<Vec<Option<Group<Kv>>>>,
}

impl KvHost {
    /// Opens the host and starts or restarts a replica of every group, skipping quarantined replicas.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or the directory or address cannot be used.
    pub fn open(settings: &Settings) -> Result<Self, Box<dyn Error>> {
        Self::open_with(settings.config()?, settings.groups, settings.members.clone(), Listeners::default())
    }

    /// Like [`KvHost::open`], from a configuration file and with event listeners. `groups` and `members` are as in
    /// [`Settings`].
    ///
    /// # Errors
    /// As [`KvHost::open`].
    pub fn open_with(
        file: ConfigFile,
        groups: u16,
        mut members: BTreeSet<u64>,
        listeners: Listeners,
    ) -> Result<Self, Box<dyn Error>> {
        if !(1..=SLOTS).contains(&groups) {
            return Err(format!("groups is {groups}: must be from 1 to {SLOTS}").into());
        }
        if members.is_empty() {
            if file.options.discovery.gossip {
                return Err("--members is required with gossip, which does not tell the initial members".into());
            }
            let peers = file.host.peers.keys().chain(file.options.discovery.peers.keys());
            members.extend(peers.chain([&file.host.host_id]).map(|host| host.0));
        }
        let host = NodeHost::builder(file.host.clone()).options(file.options.clone()).listeners(listeners).open()?;
        let kv = Self {
            host,
            file,
            config_path: None,
            members,
            group_count: groups,
            upgraded: AtomicBool::new(false),
            groups: RwLock::new(vec![None; groups.into()]),
        };
        kv.check_group_count()?;
        kv.start()?;
        Ok(kv)
    }

    /// Makes `LONGBOAT TLS RELOAD` apply the `[tls]` table of this file. Without one it only reloads the certificates.
    #[must_use]
    pub fn reloading_from(self, config_path: Option<PathBuf>) -> Self {
        Self { config_path, ..self }
    }

    fn config(&self, group: GroupId) -> GroupConfig {
        GroupConfig { group, replica: ReplicaId(self.file.host.host_id.0), ..self.file.group.clone() }
    }

    fn is_initial_member(&self) -> bool {
        self.members.contains(&self.file.host.host_id.0)
    }

    /// Restarts stored replicas in their roles and, on an initial member, bootstraps the remaining groups.
    fn start(&self) -> Result<(), StartError> {
        let bootstrap = ReplicaStart::bootstrap(self.members.iter().map(|id| (ReplicaId(*id), HostId(*id))));
        let here: BTreeMap<GroupId, ReplicaId> = self.host.stopped_replicas().into_iter().collect();
        for n in 0..usize::from(self.group_count) {
            let group = GroupId(n as u64 + 1);
            let (start, config) = match here.get(&group) {
                Some(&replica) => (ReplicaStart::Restart, GroupConfig { replica, ..self.config(group) }),
                None if self.is_initial_member() => (bootstrap.clone(), self.config(group)),
                None => continue,
            };
            match self.host.start_replica(start, config.clone(), Kv::default) {
                Ok(started) => self.groups.write()[n] = Some(started),
                Err(StartError::OtherKind { kind: ReplicaKind::Witness, .. }) => {
                    self.host.start_witness(ReplicaStart::Restart, config)?;
                }
                // An initial member that has since been removed.
                Err(StartError::Removed { .. }) => {}
                // This replica's log is corrupt. Other groups are unaffected.
                Err(error @ (StartError::Rotten { .. } | StartError::RottenUnknown { .. })) => {
                    tracing::error!(%error, "skipping a corrupt replica; replace it under a new ID");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn group(&self, shard: usize) -> Result<Group<Kv>, RequestError> {
        self.groups.read()[shard].clone().ok_or(RequestError::NotHere(GroupId(shard as u64 + 1)))
    }

    /// Shuts the host down cleanly. Killing it instead also loses no acknowledged write.
    ///
    /// # Errors
    /// Fails if in-flight work does not finish in time.
    pub fn close(&self, deadline: Duration) -> Result<(), Box<dyn Error>> {
        Ok(self.host.close(deadline)?)
    }

    fn write_totals(&self, infos: &[GroupInfo], out: &mut String) -> std::fmt::Result {
        let info = self.host.info();
        let sum = |figure: fn(&GroupInfo) -> u64| infos.iter().map(figure).sum::<u64>();
        write!(
            out,
            "# Longboat\r\nhost_id:{}\r\ngroups:{}\r\ngroups_led:{}\r\n",
            info.host, info.groups, info.leaders
        )?;
        write!(out, "applied_index:{}\r\n", sum(|i| i.applied.0))?;
        write!(out, "snapshots_saved:{}\r\n", sum(|i| i.snapshots_saved))?;
        write!(out, "snapshots_installed:{}\r\n", sum(|i| i.snapshots_installed))?;
        write!(out, "entries_truncated:{}\r\n", sum(|i| i.entries_truncated))?;
        write!(out, "log_bytes:{}\r\njournal_segments:{}\r\n", info.log.log_bytes, info.log.segments)?;
        write!(out, "journal_bytes_written:{}\r\nlog_syncs:{}\r\n", info.log.journal_bytes_written, info.log.syncs)?;
        write!(out, "log_entries:{}\r\nframes_refused:{}\r\n\r\n", info.log.entries, info.transport.closed_bad)
    }

    fn write_groups(infos: &[GroupInfo], out: &mut String) -> std::fmt::Result {
        out.push_str("# Groups\r\n");
        for i in infos {
            let leader = i.leader.map_or(0, |replica| replica.0);
            write!(
                out,
                "group{}:leader={leader},term={},commit={},applied={},first={},last={},snapshot={}\r\n",
                i.group, i.term, i.commit, i.applied, i.first_index, i.last_index, i.snapshot_index
            )?;
        }
        out.push_str("\r\n");
        Ok(())
    }
}

impl Shards for KvHost {
    fn count(&self) -> usize {
        usize::from(self.group_count)
    }

    fn propose(
        &self,
        shard: usize,
        commands: impl ExactSizeIterator<Item = Command>,
        timeout: Duration,
    ) -> Result<PendingBatch<Output>, RequestError> {
        self.group(shard)?.propose_batch(commands, timeout)
    }

    fn read(
        &self,
        shard: usize,
        queries: impl ExactSizeIterator<Item = Query>,
        timeout: Duration,
    ) -> Result<PendingBatch<Answer>, RequestError> {
        self.group(shard)?.read_batch(queries, timeout)
    }

    fn is_upgraded(&self) -> bool {
        if !self.upgraded.load(Ordering::Relaxed) {
            // Only clusters of several hosts finalize by themselves.
            let is_alone =
                self.host.hosts().iter().all(|known| known.host == self.file.host.host_id) && self.members.len() == 1;
            let upgraded = self.host.info().upgrade_finalized || (is_alone && self.host.finalize_upgrade().is_ok());
            self.upgraded.fetch_or(upgraded, Ordering::Relaxed);
        }
        self.upgraded.load(Ordering::Relaxed)
    }

    fn admin(&self, admin: Admin, timeout: Duration) -> Answering {
        self.admin(admin, timeout)
    }

    fn info(&self, section: Option<&str>, out: &mut String) {
        let infos: Vec<GroupInfo> = self.groups.read().iter().flatten().map(|group| group.info()).collect();
        let wanted = |name| section.is_none_or(|section| matches!(section, "all" | "everything") || section == name);
        let mut written = Ok(());
        if wanted("longboat") {
            written = self.write_totals(&infos, out);
        }
        if wanted("groups") {
            written = written.and(Self::write_groups(&infos, out));
        }
        written.expect("writing to a string can't fail");
    }
}
