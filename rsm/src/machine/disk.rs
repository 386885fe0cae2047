//! State machines that keep their state in their own storage.
//!
//! Invariants: entries are applied without duplicates or gaps; applied and durable progress are tracked separately.

use super::apply::{Applier, Applies, Commands, late_deferral};
use super::{
    DynMachine, Lookups, Machine, MachineError, MachineKind, SavePart, SaveView, StopSignal, StorageState, SyncRequest,
};
use crate::codec::{Codec, OutputCodec};
use crate::completion::{AnyCompletion, Pending};
use crate::cursor::Cursors;
use crate::descriptor::RangeDescriptor;
use crate::error::RequestError;
use crate::files::{RecoveredFiles, SnapshotFiles};
use crate::lineage::Lineage;
use crate::reads::{AnyReads, Reads};
use crate::slice::TimeSlice;
use crate::split::{Split, SplitMethod, SplitRefusal, not_implemented};
use longboat_raft::{EntryKind, GroupEpoch, Index, Run};
use parking_lot::RwLock;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A replicated state machine that persists its own state, for example in a key-value store shared by many groups.
///
/// The state machine must be deterministic, like a [`StateMachine`](super::StateMachine). It must also **store the
/// index of the last applied command in the same atomic write as the state**. After a restart, [`open`](Self::open)
/// returns that index and only later commands are applied.
///
/// Local snapshots hold only metadata. The full state is written for exports and for followers that need a snapshot.
/// `examples/src/range.rs` shows groups that share one RocksDB, and `examples/src/shared.rs` a shared RocksDB without a
/// write-ahead log.
///
/// Wrap the state machine in [`OnDisk`] to start it.
///
/// # Groups that share one store
///
/// If all groups of a host keep their rows in one store, a split moves no data, and a move can ship SST files. The
/// range store of `longboat-ranges` does this for you.
///
/// | Need | Use |
/// | --- | --- |
/// | Give a new group its range | `NewGroup::first_command` |
/// | Split without copying | `split_in_place` |
/// | Move without rewriting keys | Write SST files in `save_part`, list them in `save_files`, and ingest them in `recover_files` |
/// | Keep writes to moved keys out of change streams | `is_refused`, `was_refused` and `forget_refusals` |
/// | Compact logs without one sync per group | `request_sync` |
///
/// Store each group's range and applied index in a row of its own.
///
/// ## Overlapping ranges
///
/// A host that lags can get a child's snapshot while the parent on that host still has the child's keys. A host can
/// also get an old snapshot of the parent when it already has the child. So before `recover` or a first command changes
/// anything, compare the new range with the stored ranges of the other groups. Check and claim the range under one
/// lock. Ranges only shrink, so the wider of two overlapping ranges is the older.
///
/// | The new range | Return | Longboat then |
/// | --- | --- | --- |
/// | overlaps none | nothing: delete the group's old range, and recover | continues |
/// | lies inside another | `MachineError::RecoveryDeferred` | repeats the call until the parent has split or was removed. The replica reports `machine_stalled` meanwhile |
/// | covers another | `MachineError::StateObsolete` | asks the leader for a newer snapshot |
///
/// While a replica waits for its state, it votes and acknowledges writes, but with these limits:
///
/// - The replica is not promoted automatically, replaces no voter in a move, and does not count towards the quorum that
///   a drain needs.
/// - The replica cannot apply a split of its group, so the child needs a quorum on the other hosts.
/// - If the leader fails and only this replica has a write, the replica leads just to pass its log to the other
///   members.
///
/// Create a wider range only after `delete_group` has succeeded for the narrower ranges. Otherwise every replica finds
/// the first command obsolete: `create_group` times out, and the replicas report `state_lost`. Once no other range has
/// those keys, restart one of their hosts, which repeats the command.
///
/// **Do not merge such ranges.** These rules are correct only because a range's span of keys never widens. After a
/// merge, a lagging host would mistake the newer range for the older, or delete the merged keys together with the group
/// that they came from. The host would then lose those keys without an error.
///
/// `on_delete` is also called for a child that was split off in place on this host but never started there. Delete only
/// the range that is stored for the group, because keys that a parent once had may now be its child's.
///
/// ## Looking after the store
///
/// - **Keep the store with the data directory.** If only one of the two is replaced, the host serves ranges that lack
///   keys, or keeps ranges that no replica owns. If the store is elsewhere, check before the host opens that the two
///   belong together. For example, write a token to both that changes at each start. `StoreReader::needs_own_storage`
///   distinguishes a restored replica from a replica that has lost its state. `storage_bounds` gives the applied
///   indexes that an intact range can have.
/// - **Delete refusals row by row.** If each `forget_refusals` deletes a range from index 0, those deletions overlap,
///   and RocksDB needs quadratic memory for them.
/// - **Use a specified hash** in `state_hash`. `DefaultHasher` may change with the toolchain, so replicas would seem to
///   differ during an upgrade.
pub trait DiskMachine: Send + 'static {
    /// A write operation, replicated through the log.
    type Command: Codec;
    /// The result of a command, returned to its proposer.
    type Output: Send + 'static;
    /// A read operation.
    type Query: Send + 'static;
    /// The result of a query.
    type Answer: Send + 'static;
    /// A handle that reads the storage concurrently with applies.
    type Reader: Send + Sync + 'static;
    /// A point-in-time view of the state, with a position that tracks how much of it has been saved.
    type View: Send + 'static;

    /// Whether this machine's groups take over each other's keys, as the groups of `longboat-ranges` do. The value must
    /// never change.
    ///
    /// With merges, a group's lineage does not show which group owns a key. A group and its cursors remember only the
    /// group's last 64 children. A recovery does not follow the splits of a group if no surviving replica has that
    /// group's state. So [in a new epoch](Self::enter_epoch), each group must verify that no other group owns its keys
    /// before it serves them.
    const MERGES: bool = false;

    /// Opens or creates the storage and returns the index of its last command, or zero if it has none. Called once,
    /// before any other method. `stop` is set if the host closes in the meantime. Several groups may be opened at once,
    /// on threads that the host starts.
    ///
    /// The application must delete the storage of removed replicas. A joining or imported replica overwrites leftover
    /// state from a snapshot, but a new group requires empty storage.
    ///
    /// # Errors
    /// An error stops this replica.
    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError>;

    /// Returns a reader for lookups. Called after [`DiskMachine::open`] and after each successful
    /// [`DiskMachine::recover`]. During a recovery, lookups use the previous reader, which must not expose partial
    /// state.
    fn reader(&self) -> Self::Reader;

    /// Answers a query. Runs concurrently with applies and other lookups.
    ///
    /// # Errors
    /// An error fails only this query.
    fn lookup(reader: &Self::Reader, query: Self::Query) -> Result<Self::Answer, MachineError>;

    /// Applies a batch of committed commands. Must consume every command, push one output for each in order, and store
    /// the last index atomically with the changes. The write need not be durable on return.
    ///
    /// # Errors
    /// A group's first command may claim keys, and fail like [`DiskMachine::recover`] before it changes anything. Any
    /// other error stops this replica. No output of a failed batch is delivered.
    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Self::Command>,
        outputs: &mut Vec<Self::Output>,
    ) -> Result<(), MachineError>;

    /// Makes all applied commands durable.
    ///
    /// A crash may lose the batches after the last call, but must not keep a batch and lose an earlier batch. RocksDB's
    /// default writes do not ensure this order; `docs/guide/state-machines.md` lists the methods that do.
    ///
    /// # Errors
    /// An error stops this replica.
    fn sync(&mut self) -> Result<(), MachineError>;

    /// Asks for a [`DiskMachine::sync`] that may end later. Snapshots use this method, and the default calls `sync`.
    ///
    /// Override this method if many groups share a store: keep the requests, and complete each of them after a sync
    /// or flush that **began after the request**. The group applies commands meanwhile, and only the snapshot and the
    /// compaction of the log wait. So a store needs no write-ahead log of its own. If a request
    /// [is awaited](SyncRequest::is_awaited), begin the sync soon. Otherwise the sync may wait, but no longer than you
    /// can accept: a restart replays the log since the last sync.
    ///
    /// A replica that stops does not wait for its requests, and does not sync.
    fn request_sync(&mut self, request: SyncRequest) {
        request.complete(self.sync());
    }

    /// Returns the index of the last command that would survive a power loss, if the storage tracks it.
    ///
    /// A periodic snapshot is then taken at this index without a sync, under three conditions: the index has advanced
    /// since the last snapshot, only commands follow the index, and the group has no session or change stream.
    /// [`DiskMachine::request_sync`] has none of these limits.
    fn durable_applied(&self) -> Option<Index> {
        None
    }

    /// Captures a view of the current state, which [`DiskMachine::save_part`] writes while applies continue.
    ///
    /// # Errors
    /// An error fails only the export or snapshot transfer that needed the view.
    fn prepare(&mut self) -> Result<Self::View, MachineError>;

    /// Writes the next part of the view. Called repeatedly until it returns [`SavePart::Done`].
    ///
    /// The saved state must include the index of its last command. Aim for a few hundred kilobytes per part: a part is
    /// buffered in memory while it is sent to a follower, and must not exceed 32 MiB.
    ///
    /// # Errors
    /// Propagate errors from `out`: the engine also cancels a save through such an error.
    fn save_part(view: &mut Self::View, out: &mut dyn io::Write) -> Result<SavePart, MachineError>;

    /// Writes a part like [`DiskMachine::save_part`], which the default implementation calls. The engine calls only
    /// this method.
    ///
    /// Override this method if a part can take long to produce. `stop` is set when the export is aborted, the view is
    /// obsolete or the replica stops. Return early then, with any result: the partial snapshot is discarded.
    ///
    /// # Errors
    /// As [`DiskMachine::save_part`].
    fn save_part_with_stop_signal(
        view: &mut Self::View,
        out: &mut dyn io::Write,
        _stop: &StopSignal,
    ) -> Result<SavePart, MachineError> {
        Self::save_part(view, out)
    }

    /// Lists immutable files that belong to the view, such as SST files. Called after the last part. The files must
    /// exist until the view is dropped.
    ///
    /// # Errors
    /// An error fails only the export or snapshot transfer that needed the view.
    fn save_files(_view: &mut Self::View, _files: &mut SnapshotFiles) -> Result<(), MachineError> {
        Ok(())
    }

    /// Durably replaces the whole state with a state written by [`DiskMachine::save_part`], possibly on another host.
    ///
    /// If this call is interrupted, [`DiskMachine::open`] must find the old state, the new state, or an empty state at
    /// index zero. If the snapshot proves corrupt, this method is called again with another snapshot before any command
    /// is applied.
    ///
    /// # Errors
    /// A group must not overwrite keys that another group in the same store owns. If the snapshot has such keys, return
    /// [`MachineError::RecoveryDeferred`] or [`MachineError::StateObsolete`] before changing anything. Any other error
    /// stops this replica.
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError>;

    /// See [`StateMachine::recover_with_stop_signal`](super::StateMachine::recover_with_stop_signal). An early return
    /// must leave the storage as an interrupted [`DiskMachine::recover`] would.
    ///
    /// # Errors
    /// As [`DiskMachine::recover`].
    fn recover_with_stop_signal(&mut self, input: &mut dyn io::Read, _stop: &StopSignal) -> Result<(), MachineError> {
        self.recover(input)
    }

    /// Receives the files of [`DiskMachine::save_files`], verified and synced, after [`DiskMachine::recover`]. Ingest,
    /// link or rename them: they are deleted when this method returns.
    ///
    /// A state that has files is complete only after this call. So this call, not `recover`, must store the state's
    /// index and make the state durable.
    ///
    /// # Errors
    /// An error stops this replica. The default implementation fails if the snapshot has any files.
    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        files.none_expected()
    }

    /// Tells the state machine the epoch of the entries that follow. Called whenever the state machine resumes or
    /// recovers from a snapshot, before any command or lookup. A group without a snapshot is in its first epoch.
    ///
    /// An epoch that differs from the machine's stored epoch means an import, a restore or a recovery, which may have
    /// undone commands, or applied commands that were never committed. The machine may change its state in response,
    /// deterministically. The write need not be durable on return.
    ///
    /// # Errors
    /// An error stops this replica.
    fn enter_epoch(&mut self, _epoch: GroupEpoch) -> Result<(), MachineError> {
        Ok(())
    }

    /// See [`StateMachine::check_split`](super::StateMachine::check_split).
    ///
    /// # Errors
    /// A refusal changes nothing. The default refuses every split.
    fn check_split(&self, _split: &Split) -> Result<(), SplitRefusal> {
        Err(SplitRefusal::Unsupported)
    }

    /// Splits without copying, for groups that share a store. The default declines with [`SplitMethod::Copy`].
    ///
    /// One atomic write must shrink this state and create the child's state. Both states must have [`Split::index`] as
    /// the index of their last command. The engine then calls [`DiskMachine::sync`], which must make both states
    /// durable, and opens the child.
    ///
    /// This method is called only if this host needs the child's state. Otherwise [`DiskMachine::apply_split`] drops
    /// the child's part, so implement that method too. After a split in place, the ranges of the parent and the child
    /// can overlap on a lagging host: see the errors of [`DiskMachine::recover`].
    ///
    /// # Errors
    /// An error stops this replica.
    fn split_in_place(&mut self, _split: &Split) -> Result<SplitMethod, MachineError> {
        Ok(SplitMethod::Copy)
    }

    /// See [`StateMachine::save_split`](super::StateMachine::save_split). The saved state must have [`Split::index`] as
    /// the index of its last command.
    ///
    /// # Errors
    /// An error stops this replica.
    fn save_split(&self, _split: &Split, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(not_implemented("save_split"))
    }

    /// See [`StateMachine::apply_split`](super::StateMachine::apply_split). Must store [`Split::index`] as the index of
    /// the last command, atomically with the change. The write need not be durable on return.
    ///
    /// # Errors
    /// An error stops this replica.
    fn apply_split(&mut self, _split: &Split) -> Result<(), MachineError> {
        Err(not_implemented("apply_split"))
    }

    /// See [`StateMachine::range_descriptor`](super::StateMachine::range_descriptor).
    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        None
    }

    /// See [`StateMachine::state_hash`](super::StateMachine::state_hash).
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::session_results`](super::StateMachine::session_results). The engine stores the session
    /// table.
    ///
    /// A restart loses the outputs of the commands since the last snapshot. A retry of such a command is not applied
    /// again. The retry fails with [`RequestError::OutputUnavailable`], or with [`RequestError::CommandRefused`] if
    /// [`DiskMachine::was_refused`] returns `true`. Implement [`DiskMachine::stored_output`] to avoid these errors.
    fn session_results() -> Option<OutputCodec<Self::Output>> {
        None
    }

    /// See [`StateMachine::is_refused`](super::StateMachine::is_refused). Implement [`DiskMachine::was_refused`] too.
    fn is_refused(_output: &Self::Output) -> bool {
        false
    }

    /// Returns whether the stored command at `index` was refused, so that a restart can rebuild change streams and
    /// sessions. [`DiskMachine::apply_batch`] must store each refusal in its atomic write.
    ///
    /// # Errors
    /// An error stops this replica.
    fn was_refused(&self, _index: Index) -> Result<bool, MachineError> {
        Ok(false)
    }

    /// Returns the output of the stored command at `index`, if [`DiskMachine::apply_batch`] keeps outputs in its atomic
    /// write. After a restart, the engine uses that output to answer a retry in a session.
    ///
    /// # Errors
    /// An error stops this replica.
    fn stored_output(&self, _index: Index) -> Result<Option<Self::Output>, MachineError> {
        Ok(None)
    }

    /// Deletes the stored refusals and outputs through this index, because their entries have been compacted from the
    /// log. Called before each snapshot.
    ///
    /// # Errors
    /// An error fails only that snapshot.
    fn forget_refusals(&mut self, _through: Index) -> Result<(), MachineError> {
        Ok(())
    }

    /// Closes the storage. Called exactly once if [`DiskMachine::open`] succeeded, after all readers and views have
    /// been dropped. See [`StateMachine::close_state_machine`](super::StateMachine::close_state_machine).
    ///
    /// # Errors
    /// An error is reported, and the replica stops regardless.
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}

/// Wraps a [`DiskMachine`] so that a host can run it as a [`Machine`].
#[derive(Clone, Debug)]
pub struct OnDisk<M>(pub M);

impl<M: DiskMachine> Machine for OnDisk<M> {
    type Command = M::Command;
    type Output = M::Output;
    type Query = M::Query;
    type Answer = M::Answer;
    const KIND: MachineKind = MachineKind::OnDisk;
    const MERGES: bool = M::MERGES;

    fn session_results() -> Option<OutputCodec<M::Output>> {
        M::session_results()
    }

    fn into_dyn(self) -> Box<dyn DynMachine> {
        Box::new(TypedDisk::new(self))
    }
}

impl<M: DiskMachine> Applies for OnDisk<M> {
    type Command = M::Command;
    type Output = M::Output;
    const HAS_STORAGE: bool = true;
    const MERGES: bool = M::MERGES;

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, M::Command>,
        outputs: &mut Vec<M::Output>,
    ) -> Result<(), MachineError> {
        self.0.apply_batch(commands, outputs)
    }

    fn is_refused(output: &M::Output) -> bool {
        M::is_refused(output)
    }

    fn was_refused(&self, index: Index) -> Result<bool, MachineError> {
        self.0.was_refused(index)
    }

    fn stored_output(&self, index: Index) -> Result<Option<M::Output>, MachineError> {
        self.0.stored_output(index)
    }
}

/// The reader, once the storage is open.
struct ReaderCell<M: DiskMachine>(RwLock<Option<Arc<M::Reader>>>);

impl<M: DiskMachine> Lookups for ReaderCell<M> {
    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        let reader = self.0.read().clone();
        Reads::<OnDisk<M>>::answer(reads, slice, |query| {
            let reader = reader.as_ref().ok_or_else(|| RequestError::LookupFailed("storage is not open".to_owned()))?;
            M::lookup(reader, query).map_err(|e| RequestError::LookupFailed(e.to_string()))
        })
    }
}

struct TypedDisk<M: DiskMachine> {
    machine: OnDisk<M>,
    applier: Applier<M::Output>,
    reader: Arc<ReaderCell<M>>,
    state: StorageState,
    /// Every entry applied after this index is a command without a session.
    commands_after: Index,
    opened: bool,
    /// A recovery has started but not succeeded: the storage holds the old state, the new state, or none.
    half_recovered: bool,
}

impl<M: DiskMachine> TypedDisk<M> {
    fn new(machine: OnDisk<M>) -> Self {
        let reader = Arc::new(ReaderCell(RwLock::new(None)));
        Self {
            machine,
            applier: Applier::new(M::session_results()),
            reader,
            state: StorageState::default(),
            commands_after: Index::ZERO,
            opened: false,
            half_recovered: false,
        }
    }

    fn check_open(&self) -> Result<(), MachineError> {
        if self.opened { Ok(()) } else { Err(MachineError::user("storage was used before it was opened")) }
    }

    fn publish_reader(&self) {
        let reader = Arc::new(self.machine.0.reader());
        let old = self.reader.0.write().replace(reader);
        // Dropped outside the lock, because the last handle to the old storage may close files.
        drop(old);
    }
}

impl<M: DiskMachine> DynMachine for TypedDisk<M> {
    fn kind(&self) -> MachineKind {
        MachineKind::OnDisk
    }

    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        self.check_open()?;
        let through = self.state.applied;
        if after > through {
            return Err(MachineError::Behind { applied: through, needed: through.next() });
        }
        let applied = self.applier.apply(&mut self.machine, run, after, through, slice);
        if let Err(MachineError::RecoveryDeferred(reason)) = &applied
            && self.applier.has_results()
        {
            return Err(late_deferral(reason));
        }
        if let Ok(last) = applied {
            self.state.applied = through.max(last);
            self.state.last_command = self.state.last_command.max(self.applier.last_command());
            let entries = run.entries().take_while(|entry| entry.index <= last);
            for entry in entries.filter(|entry| entry.kind != EntryKind::Command || entry.session.is_some()) {
                self.commands_after = self.commands_after.max(entry.index);
            }
        }
        applied
    }

    fn deliver(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        self.applier.complete(results);
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.reader.lookup(reads);
    }

    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        self.reader.lookup_slice(reads, slice)
    }

    fn lookups(&self) -> Option<Arc<dyn Lookups>> {
        Some(Arc::clone(&self.reader) as Arc<dyn Lookups>)
    }

    fn cursors(&self) -> Option<Cursors> {
        self.applier.cursors()
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        self.machine.0.range_descriptor()
    }

    fn lineage(&self) -> Lineage {
        self.applier.lineage()
    }

    fn sessions(&self) -> Vec<u8> {
        self.applier.sessions()
    }

    fn restore_sessions(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        if M::session_results().is_none() && !crate::cursor::split_tables(Lineage::split_off(bytes)?.1)?.0.is_empty() {
            return Err(MachineError::Sessions("sessions are not enabled".to_owned()));
        }
        self.applier.restore_sessions(bytes)
    }

    fn prepare(&mut self) -> Result<Option<Box<dyn SaveView>>, MachineError> {
        self.check_open()?;
        Ok(Some(Box::new(DiskSave::<M>(self.machine.0.prepare()?))))
    }

    fn save(&self, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(MachineError::user("an on-disk state machine can only be saved from a view"))
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.recover_until(input, &StopSignal::default())
    }

    fn recover_until(&mut self, input: &mut dyn io::Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.check_open()?;
        let before = (std::mem::take(&mut self.state), std::mem::replace(&mut self.half_recovered, true));
        let recovered = self.machine.0.recover_with_stop_signal(input, stop);
        if let Err(MachineError::RecoveryDeferred(_) | MachineError::StateObsolete(_)) = recovered {
            (self.state, self.half_recovered) = before;
        }
        recovered
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        self.machine.0.recover_files(files)
    }

    fn forget_refusals(&mut self, through: Index) -> Result<(), MachineError> {
        self.machine.0.forget_refusals(through)
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod, MachineError> {
        self.check_open()?;
        let method = self.machine.0.split_in_place(split)?;
        if method == SplitMethod::InPlace {
            (self.state.applied, self.state.last_command) = (split.index(), split.index());
        }
        Ok(method)
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.machine.0.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.machine.0.save_split(split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.check_open()?;
        self.machine.0.apply_split(split)?;
        (self.state.applied, self.state.last_command) = (split.index(), split.index());
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.0.state_hash()
    }

    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError> {
        if self.opened {
            return Err(MachineError::user("storage is already open"));
        }
        let applied = self.machine.0.open(stop)?;
        self.opened = true;
        self.state = StorageState { applied, last_command: applied, durable: Index::ZERO };
        self.publish_reader();
        Ok(applied)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.check_open()?;
        self.machine.0.sync()?;
        self.state.durable = self.state.applied;
        Ok(())
    }

    fn request_sync(&mut self, is_awaited: bool) -> Result<Option<Pending<()>>, MachineError> {
        self.check_open()?;
        let (request, outcome) = SyncRequest::new(is_awaited);
        self.machine.0.request_sync(request);
        match outcome.wait_timeout(Duration::ZERO) {
            Ok(Ok(())) => self.state.durable = self.state.applied,
            Ok(Err(RequestError::Snapshot(text))) => return Err(MachineError::user(text)),
            Ok(Err(error)) => unreachable!("a sync request has failed with {error}"),
            Err(outcome) => return Ok(Some(outcome)),
        }
        Ok(None)
    }

    fn storage(&self) -> Option<StorageState> {
        let mut state = self.state;
        if let Some(durable) = self.machine.0.durable_applied() {
            // Entries after the last command write nothing, so they are durable when that command is durable.
            let through = if durable >= state.last_command { state.applied } else { durable };
            state.durable = state.durable.max(through);
        }
        Some(state)
    }

    fn durable_command(&self) -> Option<Index> {
        let has_fixed_tables = self.applier.has_fixed_tables();
        self.machine.0.durable_applied().filter(|durable| has_fixed_tables && *durable > self.commands_after)
    }

    fn resume_at(&mut self, index: Index, last_command: Index) -> Result<(), MachineError> {
        self.check_open()?;
        let applied = self.state.applied;
        if self.half_recovered || applied < last_command {
            return Err(MachineError::Behind { applied, needed: last_command });
        }
        (self.state.applied, self.commands_after) = (applied.max(index), index);
        Ok(())
    }

    fn recovered_at(&mut self, index: Index, last_command: Index) {
        self.state = StorageState { applied: index, last_command, durable: index };
        (self.commands_after, self.half_recovered) = (index, false);
        self.publish_reader();
    }

    fn enter_epoch(&mut self, epoch: GroupEpoch) -> Result<(), MachineError> {
        self.machine.0.enter_epoch(epoch)
    }

    /// Drops the reader first, so that remaining lookup handles do not prevent the storage from being reopened.
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        let reader = self.reader.0.write().take();
        drop(reader);
        if std::mem::take(&mut self.opened) { self.machine.0.close_state_machine() } else { Ok(()) }
    }
}

impl<M: DiskMachine> Drop for TypedDisk<M> {
    /// Closes storage that was opened for a start that then failed.
    fn drop(&mut self) {
        if let Err(error) = self.close_state_machine() {
            tracing::error!(%error, "cannot close the state machine of a replica that did not start");
        }
    }
}

struct DiskSave<M: DiskMachine>(M::View);

impl<M: DiskMachine> SaveView for DiskSave<M> {
    fn write_part(&mut self, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        self.write_part_until(out, &StopSignal::default())
    }

    fn write_part_until(&mut self, out: &mut dyn io::Write, stop: &StopSignal) -> Result<SavePart, MachineError> {
        M::save_part_with_stop_signal(&mut self.0, out, stop)
    }

    fn files(&mut self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        M::save_files(&mut self.0, files)
    }
}
