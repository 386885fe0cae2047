//! Runs copies of stopped hosts on loopback, so that Raft decides which entries of their logs are committed.
//!
//! Invariant: the originals are only read. The copies have neither gossip nor the cluster's addresses, so they reach
//! only each other.

use crate::Result;
use longboat::{
    Factory, GroupEpoch, GroupId, MachineKind, NodeHost, NodeHostConfig, PlacementError, RequestError, StoreReader,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long to wait for a replica before asking the next replica of its group.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(1);
/// The largest `payload_bytes_max` that a host can have had.
const PAYLOAD_BYTES_MAX: usize = 15 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A temporary copy of one host's directories.
pub(crate) struct HostCopy {
    /// The data directory that was copied.
    pub(crate) original: PathBuf,
    pub(crate) config: NodeHostConfig,
    /// Whether an on-disk state machine wrote any of the host's snapshots.
    pub(crate) has_disk_snapshot: bool,
    epochs: BTreeMap<GroupId, GroupEpoch>,
    dir: TempDir,
}

impl HostCopy {
    pub(crate) fn new(data: &PathBuf, journal: Option<&PathBuf>, store: Option<&PathBuf>) -> Result<Self> {
        // Opening the reader fails if the host runs. The open reader keeps the host from starting during the copy.
        let reader = StoreReader::open(data, journal.map(PathBuf::as_path))?;
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        for (name, from) in [("data", Some(data)), ("journal", journal), ("store", store)] {
            let Some(from) = from else { continue };
            copy_dir(from, &dir.path().join(name))
                .map_err(|error| format!("cannot copy {} to {}: {error}", from.display(), dir.path().display()))?;
        }
        let config = NodeHostConfig {
            data_dir: dir.path().join("data"),
            journal_dir: journal.map(|_| dir.path().join("journal")),
            host_id: reader.info().host,
            payload_bytes_max: PAYLOAD_BYTES_MAX,
            disk_reserve_bytes: 0,
            ..NodeHostConfig::default()
        };
        let epochs: BTreeMap<_, _> = reader.groups().map(|stored| (stored.group, stored.epoch)).collect();
        let has_disk_snapshot = epochs.keys().any(|group| reader.snapshot_kind(*group) == Some(MachineKind::OnDisk));
        Ok(Self { original: data.clone(), config, has_disk_snapshot, epochs, dir })
    }

    /// The copy of the store of `range_kv`.
    pub(crate) fn store(&self) -> PathBuf {
        self.dir.path().join("store")
    }
}

/// Copies a directory, without its sockets. Symbolic links are resolved, or the copied host would write to the original
/// files.
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let metadata = fs::metadata(entry.path())?;
        if metadata.is_dir() {
            copy_dir(&entry.path(), &to.join(entry.file_name()))?;
        } else if metadata.is_file() {
            io::copy(&mut File::open(entry.path())?, &mut File::create(to.join(entry.file_name()))?)?;
        }
    }
    Ok(())
}

/// The running copies.
pub(crate) struct Hosts<'a>(Vec<(&'a HostCopy, NodeHost)>);

impl<'a> Hosts<'a> {
    pub(crate) fn open(copies: &'a [HostCopy], factory: impl Fn(&HostCopy) -> Result<Factory>) -> Result<Self> {
        let mut hosts = Self(Vec::new());
        for copy in copies {
            let opened = NodeHost::builder(copy.config.clone()).factory(factory(copy)?).open();
            let host =
                opened.map_err(|error| format!("cannot open the copy of {}: {error}", copy.original.display()))?;
            for (other_copy, other) in &hosts.0 {
                let names = format!("{} and {}", other_copy.original.display(), copy.original.display());
                if other_copy.config.host_id == copy.config.host_id {
                    return Err(format!("{names} are of the same host; name each host once").into());
                }
                if other.info().timeline.id.zip(host.info().timeline.id).is_some_and(|(one, two)| one != two) {
                    return Err(format!("one of {names} has missed a restore; leave it out").into());
                }
                host.set_peer_address(other_copy.config.host_id, other.local_address());
                other.set_peer_address(copy.config.host_id, host.local_address());
            }
            hosts.0.push((copy, host));
        }
        Ok(hosts)
    }

    /// Calls `read` for a linearizable read of each group that has keys and is not deleted. Then stops the hosts.
    pub(crate) fn read_all<T>(
        self,
        has_keys: impl Fn(GroupId) -> bool,
        timeout: Duration,
        read: impl Fn(&'a HostCopy, &NodeHost, GroupId) -> std::result::Result<T, RequestError>,
    ) -> Result<BTreeMap<GroupId, T>> {
        let mut asked = BTreeSet::new();
        let mut answers = BTreeMap::new();
        // A group that applies a split starts its child before it answers, so the next round finds the child.
        loop {
            let groups = self.0.iter().flat_map(|(_, host)| host.replicas()).map(|replica| replica.group);
            let groups: Vec<_> = groups.filter(|group| has_keys(*group) && asked.insert(*group)).collect();
            if groups.is_empty() {
                self.0.iter().try_for_each(|(_, host)| host.abort())?;
                return Ok(answers);
            }
            for group in groups {
                answers.extend(self.read_one(group, timeout, &read)?.map(|answer| (group, answer)));
            }
        }
    }

    /// Returns `None` if the group is deleted.
    fn read_one<T>(
        &self,
        group: GroupId,
        timeout: Duration,
        read: impl Fn(&'a HostCopy, &NodeHost, GroupId) -> std::result::Result<T, RequestError>,
    ) -> Result<Option<T>> {
        let started = Instant::now();
        // The replicas that a recovery or a restore has replaced may still form a quorum of their own.
        let epoch = self.0.iter().filter_map(|(copy, _)| copy.epochs.get(&group)).max();
        let is_current = |copy: &HostCopy| copy.epochs.get(&group).is_none_or(|stored| Some(stored) == epoch);
        loop {
            let mut errors = String::new();
            for (copy, host) in self.0.iter().filter(|(copy, _)| is_current(copy)) {
                match read(copy, host, group) {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(error) => errors += &format!("\n  {}: {error}", copy.original.display()),
                }
                if let Err(PlacementError::GroupDeleted(_)) = host.cluster().locate_group(group, ATTEMPT).wait() {
                    return Ok(None);
                }
            }
            if started.elapsed() > timeout {
                let remedy = "name the directories of all hosts, or raise --timeout";
                return Err(format!("group {group} has no working quorum; {remedy}{errors}").into());
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}
