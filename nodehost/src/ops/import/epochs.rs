//! Keeps a group that is imported into an existing cluster out of the epochs that it has used.
//!
//! A replica shows its own epoch. Without one, a directory may still know of the group's deletion or of its recovery.
//!
//! Invariant: the epoch rises without the operator only if no other host has a member. Hosts differ in what they
//! record, and members in different epochs would lose the writes of the earlier one.

use super::{Import, ImportError, read_header};
use longboat_engine::{PeerStores, PlacementFile};
use longboat_io::SharedDisk;
use longboat_logdb::GroupState;
use longboat_raft::{GroupEpoch, HostId};

/// What a data directory records of the earlier incarnations of groups.
pub(crate) struct UsedEpochs<'a> {
    pub(crate) host: HostId,
    pub(crate) placement: &'a PlacementFile,
    pub(crate) peers: &'a PeerStores,
}

impl UsedEpochs<'_> {
    /// Gives an epoch to each import that has none, and refuses those that are used.
    pub(crate) fn assign(&self, disk: &SharedDisk, imports: &mut [Import]) -> Result<(), ImportError> {
        let mut taken = Vec::new();
        for import in imports {
            let header = read_header(disk, &import.dir)?;
            let deleted = self.placement.deleted(header.group).map(|deleted| deleted.history().epoch());
            let recovered = self.peers.recoveries.order(header.group).map(|order| order.used_epoch());
            let is_alone = import.members.membership.hosts.values().all(|member| member.host == self.host);
            let last = deleted.filter(|_| is_alone).unwrap_or_default().max(header.epoch);
            let asked = *import.epoch.get_or_insert(GroupEpoch(last.0.saturating_add(1)));
            taken.extend(deleted.max(recovered).filter(|used| *used >= asked).map(|used| (used, header.group, asked)));
        }
        // The highest is named, so that one later epoch suits all.
        let Some(&(found, group, asked)) = taken.iter().max() else { return Ok(()) };
        let others = taken.into_iter().map(|(_, other, _)| other).filter(|other| *other != group).collect();
        Err(ImportError::EpochTaken { group, found, asked, others })
    }
}

/// Whether the replica belongs to a later incarnation of a group that is recorded as deleted.
pub(crate) fn outlives_deletion(placement: &PlacementFile, state: &GroupState) -> bool {
    let deleted = placement.deleted(state.group).map(|deleted| deleted.history().epoch());
    !state.removed && state.snapshot.is_some() && deleted.is_some_and(|epoch| epoch < state.bootstrap.epoch)
}

/// Forgets the deletions of the groups that an import or a restore has brought back, as an invitation does.
///
/// This waits until the host opens, so that an import which is repeated or resumed chooses the same epoch.
pub(crate) fn end_deletions(placement: &PlacementFile, groups: &[GroupState]) {
    for state in groups.iter().filter(|state| outlives_deletion(placement, state)) {
        placement.forget_deletion(state.group);
    }
    // A host must open on a full disk. The next flush includes the change.
    if let Err(error) = placement.flush() {
        tracing::warn!(%error, "cannot record yet that deleted groups have been brought back");
    }
}
