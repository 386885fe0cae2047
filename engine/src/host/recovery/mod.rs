//! A host's part in the recovery from a lost quorum. The cluster layer decides which replica continues a group.
//!
//! The chosen replica begins its new epoch during an ordinary start: `replay` applies its whole log and saves the
//! result as a snapshot that names the replica as the only voter. The replica then starts from that snapshot, as the
//! child of a split does.
//!
//! Invariants:
//! - The snapshot file is the point of no return. Without the file, a start repeats the replay. With the file, a start
//!   only writes the journal records again. The cleanup of orphaned snapshots does not delete the file while those
//!   records are not durable yet.
//! - Once this host has accepted a recovery order that ends a replica's epoch, the replica never runs in that epoch
//!   again.

mod import;
mod remains;
mod replay;
mod report;

pub use import::Import;
pub use remains::StoppedState;
pub use report::ReplicaLog;

use crate::config::ReplicaConfig;
use crate::error::StartError;
use crate::events::ReplicaEvent;
use crate::group::GroupShared;
use crate::host::open_machine::Opened;
use crate::host::start::{Start, StartSpec, Starter};
use crate::host::stored::is_blank;
use crate::state::peers::recoveries::NewEpoch;
use crate::state::registry::placement_file::Managed;
use longboat_logdb::{Bootstrap, GroupState, SnapshotRecord};
use longboat_raft::{Fingerprint, GroupId, HardState, stable_hash};
use longboat_rsm::snapshot::SnapshotError;

impl Starter {
    /// Starts the group's managed replica, if it is stopped and has an epoch to begin. Blocks while its log is applied.
    ///
    /// # Errors
    /// [`StartError::NoMachine`] if no factory manages it: the application's next start begins the epoch.
    pub fn start_recovered(&self, group: GroupId) -> Result<(), StartError> {
        let state = self.host.registry.stored(group);
        let pending = self.host.stores.recoveries.pending(group, state.as_ref());
        let Some(new) = pending.filter(|_| self.host.group(group).is_none()) else { return Ok(()) };
        if new.is_child && self.first_snapshot(group, new).map_err(|error| failed(group, error))?.is_none() {
            return Ok(());
        }
        let machine = self.host.factories.machine_of(group, new.replica).ok_or(StartError::NoMachine(group))?;
        let managed = Managed { replica: new.replica, machine, witness: false, deleting: None };
        self.start(vec![StartSpec::of(Start::Restart, self.host.factories.build(group, &managed)?)]).map(drop)
    }

    /// The state in which a starting replica begins a new epoch, if it has one to begin.
    pub(super) fn begin_epoch(
        &self,
        config: &ReplicaConfig,
        opened: &mut Opened,
    ) -> Result<Option<GroupState>, StartError> {
        let (group, old) = (config.group, self.host.registry.stored(config.group));
        let pending = self.host.stores.recoveries.pending(group, old.as_ref());
        let Some(new) = pending.filter(|new| new.replica == config.replica && !config.witness) else { return Ok(None) };
        let record = match (self.first_snapshot(group, new).map_err(|error| failed(group, error))?, &old) {
            (Some(record), _) => record,
            (None, Some(old)) if !new.is_child => {
                self.replay(config, opened, old, new).map_err(|e| failed(group, e))?
            }
            (None, _) => return Ok(None),
        };
        let (pos, epoch, replica) = (record.meta.pos, new.epoch, new.replica);
        tracing::warn!(%group, %replica, %epoch, index = %pos.index, "recovered from a lost quorum as the only voter");
        let fingerprint = Fingerprint::of(&record.meta.membership, Some(stable_hash([pos.term.0, pos.index.0])));
        let gone = old.map(|old| old.bootstrap.gone).unwrap_or_default();
        Ok(Some(GroupState {
            group,
            bootstrap: Bootstrap { replica, epoch, fingerprint, gone, ..Bootstrap::default() },
            hard_state: HardState { term: pos.term, commit: pos.index, ..HardState::default() },
            snapshot: Some(record),
            start: pos,
            last: pos,
            ..GroupState::default()
        }))
    }

    /// The snapshot that begins the new epoch, if it was saved. It is the replica's newest.
    fn first_snapshot(&self, group: GroupId, new: NewEpoch) -> Result<Option<SnapshotRecord>, SnapshotError> {
        let store = self.snapshots.store();
        let Some(index) = store.list(group, new.replica)?.pop() else { return Ok(None) };
        match store.open(group, new.replica, index) {
            Ok(reader) => Ok((reader.header().epoch == new.epoch).then(|| SnapshotRecord {
                meta: reader.header().meta.clone(),
                bytes: reader.file_bytes(),
                resets_log: true,
            })),
            Err(error) if error.is_unusable() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a starting replica stop at once, if a recovery order has ended its epoch.
    pub(super) fn stop_if_superseded(&self, shared: &GroupShared, state: &GroupState) {
        let order = self.host.stores.recoveries.order(state.group);
        let Some(order) = order.filter(|order| order.epoch > state.bootstrap.epoch && !is_blank(state)) else { return };
        let (group, replica) = (state.group, state.bootstrap.replica);
        tracing::warn!(%group, %replica, "a recovery has ended the replica's epoch; run `longboat cluster recover` again");
        shared.begin_stopping();
        if order.host != self.host.config.host {
            shared.emit(|| ReplicaEvent::Superseded { by: order.epoch });
        }
    }
}

fn failed(group: GroupId, reason: impl std::fmt::Display) -> StartError {
    StartError::Machine { group, reason: format!("cannot recover from a lost quorum: {reason}") }
}
