//! What a mixed run needs if an extension takes the place of the sharded store.
//!
//! The extension's tasks keep the reference history. Its groups are those whose state machines have a range descriptor.

use super::{Backup, Context};
use longboat_cluster::ownership::ownership_faults;
use longboat_logdb::SharedLog;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::Read;
use std::sync::Arc;

impl Context {
    /// The groups that have or have had keys. There is always one.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        Some(self.ranges()).filter(|ranges| !ranges.is_empty()).unwrap_or_else(|| self.oracle.groups())
    }

    /// The groups that have keys.
    pub fn live_groups(&self) -> Vec<GroupId> {
        if self.is_extension { self.ranges() } else { self.oracle.live_groups() }
    }

    /// Draws a group that has keys.
    pub fn any_group(&self) -> GroupId {
        let range = self.pick(&self.ranges());
        range.unwrap_or_else(|| self.oracle.owner(self.any_key()))
    }

    /// Whether [`Self::live_groups`] lacks none. It has no range whose hosts are all down.
    pub(super) fn sees_all_groups(&self) -> bool {
        let claims = self.claims();
        let faults = ownership_faults(claims.iter().map(|(group, descriptor)| (*group, &**descriptor)));
        !self.is_extension || (!claims.is_empty() && faults.iter().all(|fault| !fault.owners.is_empty()))
    }

    /// The extension's groups of which a replica runs that is not retired.
    fn ranges(&self) -> Vec<GroupId> {
        Vec::from_iter(BTreeSet::from_iter(self.claims().into_iter().map(|(group, _)| group)))
    }

    /// The descriptors of those replicas.
    fn claims(&self) -> Vec<(GroupId, Arc<RangeDescriptor>)> {
        let hosts = if self.is_extension { self.hosts() } else { Vec::new() };
        let replicas = hosts.iter().flat_map(|host| host.shared.registry.running());
        let described = replicas.filter_map(|replica| Some((replica.group, replica.descriptor()?)));
        described.filter(|(_, descriptor)| descriptor.state != RangeState::Retired).collect()
    }

    /// Lets the episodes and the faults begin, once the catalog is initialized too.
    pub fn finish_set_up(&self) {
        self.facts.has_root.set(true);
    }

    /// Keeps a host down until `meanwhile` has ended.
    pub async fn without_host(&self, host: HostId, meanwhile: impl Future<Output = ()>) {
        self.hold([host]).await;
        meanwhile.await;
        self.outcomes.borrow_mut().outages += 1;
        self.facts.held.take();
    }

    /// Ends the checks of Raft's invariants for a group that an online restore may give another history.
    pub fn exempt(&self, group: GroupId) {
        self.oracle.unchecked_group(group);
    }

    /// Restores the cluster, and calls `roll_back` while all hosts are down. Returns the hosts that were emptied later.
    pub async fn restore_cluster_from(&self, backup: &Backup, roll_back: impl FnOnce()) -> BTreeSet<HostId> {
        let roll_back = |stores: &_| {
            self.oracle.restored(stores);
            roll_back();
        };
        let emptied = self.restore_hosts(backup, true, roll_back).await;
        // The backup may be older than the run's short repair delay.
        self.set_policy().await;
        emptied
    }

    /// Restores a complete backup into a new directory, and returns the saved state of each range there.
    pub fn saved_states(&self, backup: &Backup) -> Result<BTreeMap<GroupId, Vec<u8>>, Box<dyn Error>> {
        let (disk, log) = self.restore_on_new_disk(&self.swarm, backup)?.ok_or("its restore is refused")?;
        let (store, mut states) = (SnapshotStore::new(disk.process(), log.data_dir.join("snapshots")), BTreeMap::new());
        let described = Vec::from_iter(backup.manifest.cluster.iter().flat_map(|cluster| &cluster.groups));
        let is_range = |group| {
            described.iter().any(|it| it.group == group && it.factory.as_deref() != Some(super::catalog::LEDGER))
        };
        for state in SharedLog::open(disk.process(), log)?.groups.into_iter().filter(|state| is_range(state.group)) {
            let snapshot = state.snapshot.ok_or("a restored group has no snapshot")?;
            let mut reader = store.open(state.group, state.bootstrap.replica, snapshot.meta.pos.index)?;
            reader.sessions()?;
            reader.read_to_end(states.entry(state.group).or_default())?;
        }
        Ok(states)
    }
}
