//! Opens a starting replica's state machine and chooses the state that it starts from.
//!
//! Invariants: storage is opened before the core is created, never on a step worker, and by one incarnation of the
//! replica at a time. A state machine never starts from incomplete state.

use crate::config::FIRST_EPOCH;
use longboat_logdb::{GroupState, SnapshotRecord};
use longboat_raft::{GroupEpoch, GroupId, Guard, Index, ReplicaId, SnapshotMeta};
use longboat_rsm::snapshot::{Content, SnapshotStore, empty_file_bytes};
use longboat_rsm::{DynMachine, MachineError, MachineKind, StopSignal, panic_text};
use std::panic::AssertUnwindSafe;

/// What a new replica expects of its storage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewStorage {
    /// The storage is empty, because the group is new.
    Empty,
    /// A snapshot replaces whatever is in the storage.
    Replaced,
    /// The storage has the state that an in-place split has left there.
    Seeded,
}

/// A state machine after the attempt to open its storage.
pub(crate) struct Opened {
    pub(crate) machine: Box<dyn DynMachine>,
    /// The index of the last command in the state machine's storage.
    pub(crate) has: Index,
    /// The error, if any. A failed state machine must not be called.
    pub(crate) failed: Option<String>,
    /// The state with which the replica begins a new epoch, after a lost quorum.
    pub(crate) recovered: Option<Box<GroupState>>,
}

impl Opened {
    /// Opens the storage, if there is any. An error or panic in user code affects only this replica.
    pub(crate) fn open(mut machine: Box<dyn DynMachine>, stop: &StopSignal) -> Self {
        if machine.kind() != MachineKind::OnDisk {
            return Self { machine, has: Index::ZERO, failed: None, recovered: None };
        }
        let opened = std::panic::catch_unwind(AssertUnwindSafe(|| machine.open(stop)));
        let (has, failed) = match opened {
            Ok(Ok(has)) => (has, None),
            Ok(Err(error)) => (Index::ZERO, Some(format!("cannot open the storage: {error}"))),
            Err(panic) => (Index::ZERO, Some(format!("opening the storage panicked: {}", panic_text(&*panic)))),
        };
        Self { machine, has, failed, recovered: None }
    }

    /// Checks a new replica's storage before its first record is written. Existing state is of unknown origin: it must
    /// be replaced if the replica gets its state from elsewhere, and must be absent in a new group. Overrides any
    /// marker left by an earlier failed start.
    ///
    /// # Errors
    /// The reason why the replica must not start.
    pub(crate) fn prepare_new(
        &self,
        store: &SnapshotStore,
        (group, replica): (GroupId, ReplicaId),
        storage: NewStorage,
    ) -> Result<(), String> {
        if self.machine.kind() != MachineKind::OnDisk {
            return Ok(());
        }
        if storage == NewStorage::Empty && !self.has.is_zero() {
            return Err(format!(
                "the group is new, but the storage holds commands through index {} from another history; use empty storage",
                self.has
            ));
        }
        if storage == NewStorage::Empty
            && let Some(failed) = &self.failed
        {
            // The storage may hold commands from an unrelated log, which the group's next start would mistake for its
            // own.
            return Err(format!("cannot verify that the new group's storage is empty: {failed}"));
        }
        // Storage that cannot be opened may contain anything.
        let is_unknown = self.failed.is_some();
        let may_have_state = is_unknown || !self.has.is_zero();
        let marked = match storage == NewStorage::Replaced && may_have_state {
            true => store.distrust_storage(group, replica, FIRST_EPOCH),
            false => store.trust_storage(group, replica),
        };
        marked.map_err(|error| format!("cannot record the storage's history marker: {error}"))
    }

    /// Whether the state machine keeps its state on disk, and its storage was opened successfully.
    fn is_on_disk(&self) -> bool {
        self.failed.is_none() && self.machine.kind() == MachineKind::OnDisk
    }
}

/// The state that a replica starts from.
#[derive(Debug, Default)]
pub(crate) struct StartPoint {
    /// The snapshot that the state machine must recover from before it is given entries.
    pub(crate) recover: Option<SnapshotMeta>,
    /// The state machine is at or past the newest snapshot.
    pub(crate) is_current: bool,
    /// What the Raft core must not do until the replica has its state again.
    pub(crate) guard: Guard,
    /// The index that the state machine reports. It is committed, and may be past the end of the log.
    pub(crate) machine: Index,
    /// The storage holds data from another epoch or origin of the group, and must not be read until a snapshot replaces
    /// it.
    pub(crate) former: bool,
}

impl StartPoint {
    /// The start point of a new replica. If the replica starts from a snapshot, it recovers that snapshot only once it
    /// has its seat.
    pub(crate) fn of_unseated(opened: &Opened) -> Self {
        Self { former: !opened.has.is_zero(), ..Self::default() }
    }

    /// An in-memory state machine starts from the newest snapshot. An on-disk state machine continues from its storage
    /// if the storage covers the snapshot, or else from the snapshot if the snapshot holds the full state. Otherwise
    /// the storage is lost and the log is compacted, so the replica needs a leader's snapshot.
    pub(crate) fn find(
        opened: &mut Opened,
        store: &SnapshotStore,
        (group, replica, epoch): (GroupId, ReplicaId, GroupEpoch),
        newest: Option<&SnapshotRecord>,
    ) -> Self {
        let meta = newest.map(|s| s.meta.clone());
        if !opened.is_on_disk() {
            return Self { recover: meta, ..Self::default() };
        }
        let former = match store.distrusts_storage(group, replica, epoch) {
            Ok(former) => former,
            Err(error) => {
                opened.failed = Some(format!("cannot read the storage's history marker: {error}"));
                return Self::default();
            }
        };
        let machine = if former { Index::ZERO } else { opened.has };
        let lost = Guard::NeedsSnapshot { through: Index::ZERO };
        if former && meta.is_none() {
            return Self { guard: lost, former, ..Self::default() };
        }
        let Some(meta) = meta else { return Self { machine, ..Self::default() } };
        let index = meta.pos.index;
        let read = store.open(group, replica, index).and_then(|mut reader| {
            let sessions = if reader.header().session_bytes > 0 { reader.sessions()? } else { Vec::new() };
            Ok((reader.header().clone(), sessions))
        });
        // Cursors are stored only in the snapshot file. If that file is unreadable, the replica can resume from its
        // storage only if the storage has reached the snapshot's index and the file was too small to hold cursors.
        let is_empty = newest.is_some_and(|record| record.bytes <= empty_file_bytes(&meta));
        if let Err(error) = &read
            && !error.is_unusable()
            && (machine < index || !is_empty)
        {
            // A transient error, such as too many open files, says nothing about the snapshot.
            opened.failed = Some(format!("cannot read the snapshot: {error}"));
            return Self::default();
        }
        let members = &meta.membership;
        let is_alone = members.replicas().all(|other| other == replica || members.is_witness(other));
        let (needed, is_full, sessions) = match &read {
            // A snapshot that an in-memory state machine saved records no last command, but empty storage must still be
            // loaded from it.
            Ok((header, _))
                if header.kind != MachineKind::OnDisk && header.content == Content::Full && machine.is_zero() =>
            {
                (index, true, None)
            }
            Ok((header, sessions)) => (header.last_command, header.content == Content::Full, Some(&sessions[..])),
            // A replica with no peer to ask for a snapshot keeps its state, and gives up its cursors.
            Err(_) => (index, false, (is_empty || is_alone).then_some(&[][..])),
        };
        if let Some(sessions) = sessions.filter(|_| machine >= needed && !former) {
            return Self::resume(opened, (epoch, index), needed, sessions);
        }
        if is_full {
            return Self { recover: Some(meta), machine, former, ..Self::default() };
        }
        let why = read.err().map(|e| e.to_string()).unwrap_or_default();
        tracing::warn!(%group, %replica, storage = %machine, snapshot = %index, why, "storage cannot resume at the newest snapshot; requesting one from the leader");
        Self { guard: lost, machine, former, ..Self::default() }
    }

    fn resume(opened: &mut Opened, (epoch, index): (GroupEpoch, Index), last_command: Index, sessions: &[u8]) -> Self {
        let machine = opened.has;
        let resume = || {
            opened.machine.resume_at(index, last_command)?;
            opened.machine.restore_sessions(sessions)?;
            opened.machine.enter_epoch(epoch)
        };
        let resumed = std::panic::catch_unwind(AssertUnwindSafe(resume));
        match resumed {
            Ok(Ok(())) => return Self { is_current: true, machine, ..Self::default() },
            Ok(Err(MachineError::Behind { .. })) => {
                return Self { guard: Guard::NeedsSnapshot { through: Index::ZERO }, machine, ..Self::default() };
            }
            Ok(Err(error)) => opened.failed = Some(format!("cannot resume the storage at index {index}: {error}")),
            Err(panic) => opened.failed = Some(format!("resuming at index {index} panicked: {}", panic_text(&*panic))),
        }
        Self::default()
    }
}
