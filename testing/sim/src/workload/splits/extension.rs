//! What a mixed run needs if an extension takes the place of the sharded store.
//!
//! The extension's tasks keep the reference history. Its groups are those whose state machines have a range descriptor.

use super::{Backup, Context};
use longboat_cluster::ownership::ownership_faults;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;

impl Context {
    /// The groups that have or have had keys. There is always at least one such group.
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

    /// Whether [`Self::live_groups`] is complete. That list omits a range whose hosts are all down.
    pub(super) fn sees_all_groups(&self) -> bool {
        let claims = self.claims();
        let faults = ownership_faults(claims.iter().map(|(group, descriptor)| (*group, &**descriptor)));
        !self.is_extension || (!claims.is_empty() && faults.iter().all(|fault| !fault.owners.is_empty()))
    }

    /// The extension's groups that have a running replica which is not retired.
    fn ranges(&self) -> Vec<GroupId> {
        Vec::from_iter(BTreeSet::from_iter(self.claims().into_iter().map(|(group, _)| group)))
    }

    /// The descriptors of the extension's running replicas that are not retired.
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

    /// Deletes all directories, calls `roll_back` while all hosts are down, and founds a new cluster from the backup.
    pub async fn found_cluster_from(&self, backup: &Backup, roll_back: impl FnOnce()) {
        let roll_back = || {
            self.oracle.begin_anew(backup.manifest.groups.iter().map(|export| export.group));
            roll_back();
        };
        self.found_anew(backup, roll_back).await;
        // Set the policy again, since the backup may predate the run's change to a short repair delay.
        self.set_policy().await;
    }

    /// The saved state of each range in a backup.
    pub fn saved_states(&self, backup: &Backup) -> Result<BTreeMap<GroupId, Vec<u8>>, Box<dyn Error>> {
        let mut states = self.exported_states(backup)?;
        for described in backup.manifest.cluster.iter().flat_map(|cluster| &cluster.groups) {
            if described.factory.as_deref() == Some(super::catalog::LEDGER) {
                states.remove(&described.group);
            }
        }
        Ok(states)
    }
}
