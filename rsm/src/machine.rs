//! The three state machine traits (compared at [`Machine`]), and [`DynMachine`], the type-erased form that the engine
//! runs.

mod apply;
mod concurrent;
mod disk;
#[cfg(test)]
pub(crate) mod echo;
mod exclusive;
mod sync_request;
mod witness;

pub use apply::Commands;
pub use concurrent::{Concurrent, ConcurrentMachine};
pub use disk::{DiskMachine, OnDisk};
pub use exclusive::{StateMachine, Typed};
pub use sync_request::SyncRequest;
pub use witness::WitnessMachine;

use crate::codec::{Codec, OutputCodec};
use crate::completion::{AnyCompletion, Pending};
use crate::cursor::Cursors;
use crate::descriptor::RangeDescriptor;
use crate::files::{RecoveredFiles, SnapshotFiles};
use crate::lineage::Lineage;
use crate::reads::AnyReads;
use crate::slice::TimeSlice;
use crate::split::{Split, SplitMethod, SplitRefusal, not_implemented};
use longboat_raft::{GroupEpoch, Index, Run};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An error in a state machine. Wrap your own errors with [`MachineError::user`]; I/O errors convert with `?`.
///
/// An error while applying or recovering stops the replica. Other groups on the host keep running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MachineError {
    /// A committed command could not be decoded.
    #[error("entry {index}: {source}")]
    Decode {
        /// The index of the entry.
        index: Index,
        /// The codec's error.
        source: crate::codec::CodecError,
    },
    /// `apply_batch` did not consume every command and push exactly one output for each.
    #[error("apply_batch returned {results} outputs for {commands} commands (through index {last}); return one each")]
    Results {
        /// The number of outputs pushed.
        results: usize,
        /// The number of commands read from the batch.
        commands: usize,
        /// The index of the last command read.
        last: Index,
    },
    /// The storage of an on-disk state machine lacks entries that have been compacted from the log.
    #[error("storage is at index {applied} and lacks compacted entry {needed}; the replica needs a full snapshot")]
    Behind {
        /// The storage's applied index.
        applied: Index,
        /// The index of a missing entry, not necessarily the first.
        needed: Index,
    },
    /// A snapshot's session table is invalid, or a state machine without session support was given session data.
    #[error("session table: {0}")]
    Sessions(String),
    /// For [`DiskMachine::recover`]: another group on this host still owns the snapshot's keys, because that group has
    /// yet to apply the split that gave them away. The engine repeats the recovery until the recovery succeeds.
    /// [`DiskMachine::apply_batch`] may also return this error for a group's first command, which the engine then
    /// repeats too. The text names the other group.
    #[error("the recovery is deferred: {0}")]
    RecoveryDeferred(String),
    /// For [`DiskMachine::recover`]: the snapshot precedes a split whose child is on this host. The replica requests a
    /// newer snapshot. [`DiskMachine::apply_batch`] may also return this error for a group's first command, if that
    /// command claims keys which such a child owns. The text names the child.
    #[error("the state is obsolete: {0}")]
    StateObsolete(String),
    /// Reading or writing a snapshot failed.
    #[error("state machine I/O failed: {0}")]
    Io(#[from] io::Error),
    /// An application error.
    #[error("{0}")]
    User(Box<dyn std::error::Error + Send + Sync>),
}

impl MachineError {
    /// Wraps an application error or message.
    pub fn user(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::User(error.into())
    }
}

/// Identifies the trait that a state machine implements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum MachineKind {
    /// In memory, exclusive access: [`StateMachine`].
    #[default]
    Exclusive = 1,
    /// In memory, concurrent lookups and saves: [`ConcurrentMachine`].
    Concurrent = 2,
    /// Backed by its own storage: [`DiskMachine`].
    OnDisk = 3,
}

/// The progress reported by [`DiskMachine::save_part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavePart {
    /// There is more to write.
    More,
    /// The whole state has been written.
    Done,
}

/// A cancellation flag that long-running calls such as [`DiskMachine::open`] and
/// [`StateMachine::save_with_stop_signal`] should poll. Once set, the flag stays set. The default signal is never set.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    /// Creates a signal that is set whenever `flag` is `true`.
    pub fn new(flag: Arc<AtomicBool>) -> Self {
        Self(flag)
    }

    /// Returns whether the call should return early because its result is no longer needed.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Any state machine that a host can run.
///
/// Do not implement this trait directly. Implement one of these:
///
/// | Trait | State | Lookups and saves | Client sessions | Start it as |
/// | --- | --- | --- | --- | --- |
/// | [`StateMachine`] | in memory | block applies | optional | `machine` |
/// | [`ConcurrentMachine`] | in memory | run alongside applies | optional | [`Concurrent(machine)`](Concurrent) |
/// | [`DiskMachine`] | in its own storage | run alongside applies | optional | [`OnDisk(machine)`](OnDisk) |
pub trait Machine: Send + Sized + 'static {
    /// A write operation, replicated through the log.
    type Command: Codec;
    /// The result of a command, returned to its proposer.
    type Output: Send + 'static;
    /// A read operation.
    type Query: Send + 'static;
    /// The result of a query.
    type Answer: Send + 'static;
    /// The trait that this state machine implements.
    const KIND: MachineKind;
    /// See [`DiskMachine::MERGES`].
    const MERGES: bool = false;

    /// The codec for outputs cached by client sessions, or `None` if sessions are not supported.
    fn session_results() -> Option<OutputCodec<Self::Output>>;

    /// Erases the state machine's types. Used by the engine.
    fn into_dyn(self) -> Box<dyn DynMachine>;
}

/// Answers queries concurrently with applies, without locking the state machine.
pub trait Lookups: Send + Sync {
    /// Answers queries.
    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.lookup_slice(reads, TimeSlice::UNLIMITED);
    }

    /// Like [`Lookups::lookup`], but returns the batch of queries if the time slice `slice` ends before all of them are
    /// answered.
    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>>;
}

/// A point-in-time view of a state machine, saved while later entries are applied.
pub trait SaveView: Send {
    /// Writes the next part: about one block, or the remainder. Not called again after [`SavePart::Done`].
    fn write_part(&mut self, out: &mut dyn io::Write) -> Result<SavePart, MachineError>;

    /// Like [`SaveView::write_part`], but may return early once `stop` is set.
    fn write_part_until(&mut self, out: &mut dyn io::Write, _stop: &StopSignal) -> Result<SavePart, MachineError> {
        self.write_part(out)
    }

    /// Lists the external files that belong to the state.
    fn files(&mut self, _files: &mut SnapshotFiles) -> Result<(), MachineError> {
        Ok(())
    }
}

/// A type-erased state machine. Fallible methods pass on the errors of the user's implementation.
pub trait DynMachine: Send {
    /// The trait that this state machine implements.
    fn kind(&self) -> MachineKind {
        MachineKind::Exclusive
    }

    /// Applies the log entries in `run` that follow the index `after`, until the time slice `slice` ends. Returns the
    /// index of the last entry applied. Results are buffered until [`DynMachine::deliver`], so that the caller can
    /// publish that index first.
    ///
    /// # Errors
    /// Stops at the first error. The commands before the error have been applied and have results.
    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError>;

    /// Delivers the results of the last `apply_slice` call, one result slot per entry from the given slot on. With
    /// `None`, discards the results.
    fn deliver(&mut self, _results: Option<(&dyn AnyCompletion, u32)>) {}

    /// Applies all log entries in `run`, and delivers their results.
    fn apply_run(&mut self, run: &Run, results: Option<(&dyn AnyCompletion, u32)>) -> Result<(), MachineError> {
        let applied = self.apply_slice(run, run.first().prev(), TimeSlice::UNLIMITED);
        self.deliver(results);
        applied.map(drop)
    }

    /// Answers queries while the caller holds the state machine's lock.
    fn lookup(&self, reads: Box<dyn AnyReads>);

    /// Like [`DynMachine::lookup`], but returns the batch of queries if the time slice `slice` ends before all of them
    /// are answered.
    fn lookup_slice(&self, reads: Box<dyn AnyReads>, _slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        self.lookup(reads);
        None
    }

    /// A handle for concurrent lookups, if this kind supports them. Valid for the state machine's lifetime.
    fn lookups(&self) -> Option<Arc<dyn Lookups>> {
        None
    }

    /// The encoded lineage, session table and cursors, for a snapshot. Empty if there are none.
    fn sessions(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Replaces the lineage, the session table and the cursors with those from [`DynMachine::sessions`]. Fails if
    /// `bytes` is invalid.
    fn restore_sessions(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        if bytes.is_empty() { Ok(()) } else { Err(MachineError::Sessions("sessions are not enabled".to_owned())) }
    }

    /// The change stream cursors, if there are any. A cursor entry or a recovery may replace the handle.
    fn cursors(&self) -> Option<Cursors> {
        None
    }

    /// The group's parent and children.
    fn lineage(&self) -> Lineage {
        Lineage::default()
    }

    /// See [`StateMachine::range_descriptor`].
    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        None
    }

    /// Captures a view to save concurrently with applies. Returns `None` if this kind needs [`DynMachine::save`].
    fn prepare(&mut self) -> Result<Option<Box<dyn SaveView>>, MachineError> {
        Ok(None)
    }

    /// See [`StateMachine::save`].
    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError>;

    /// See [`StateMachine::save_with_stop_signal`].
    fn save_until(&self, out: &mut dyn io::Write, _stop: &StopSignal) -> Result<(), MachineError> {
        self.save(out)
    }

    /// See [`StateMachine::save_files`].
    fn save_files(&self, _files: &mut SnapshotFiles) -> Result<(), MachineError> {
        Ok(())
    }

    /// See [`StateMachine::recover`].
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError>;

    /// See [`StateMachine::recover_with_stop_signal`].
    fn recover_until(&mut self, input: &mut dyn io::Read, _stop: &StopSignal) -> Result<(), MachineError> {
        self.recover(input)
    }

    /// See [`StateMachine::recover_files`].
    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        files.none_expected()
    }

    /// See [`StateMachine::check_split`].
    fn check_split(&self, _split: &Split) -> Result<(), SplitRefusal> {
        Err(SplitRefusal::Unsupported)
    }

    /// See [`DiskMachine::split_in_place`].
    fn split_in_place(&mut self, _split: &Split) -> Result<SplitMethod, MachineError> {
        Ok(SplitMethod::Copy)
    }

    /// See [`DiskMachine::forget_refusals`].
    fn forget_refusals(&mut self, _through: Index) -> Result<(), MachineError> {
        Ok(())
    }

    /// See [`StateMachine::save_split`].
    fn save_split(&self, _split: &Split, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(not_implemented("save_split"))
    }

    /// See [`StateMachine::apply_split`].
    fn apply_split(&mut self, _split: &Split) -> Result<(), MachineError> {
        Err(not_implemented("apply_split"))
    }

    /// See [`StateMachine::state_hash`]. Also covers the session table.
    fn state_hash(&self) -> Option<u64>;

    /// See [`DiskMachine::open`]. Returns zero for in-memory state machines, which start empty.
    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    /// See [`DiskMachine::sync`]. Does nothing for in-memory state machines.
    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    /// See [`DiskMachine::request_sync`]. Returns the sync's pending result, or `None` if the sync has already ended.
    fn request_sync(&mut self, _is_awaited: bool) -> Result<Option<Pending<()>>, MachineError> {
        self.sync().map(|()| None)
    }

    /// The progress of the state machine's own storage, or `None` if it is in memory.
    fn storage(&self) -> Option<StorageState> {
        None
    }

    /// The last durable command, if the storage reports that command and all later entries are commands. A metadata
    /// snapshot at that index needs no sync, and has the current term, membership, session table and cursors.
    fn durable_command(&self) -> Option<Index> {
        None
    }

    /// Resumes after the snapshot at `index` from the state machine's own storage, without reading the snapshot.
    ///
    /// # Errors
    /// Returns [`MachineError::Behind`] if the storage lacks `last_command`, the snapshot's last command.
    fn resume_at(&mut self, _index: Index, _last_command: Index) -> Result<(), MachineError> {
        Err(MachineError::user("cannot restore an in-memory state machine from a metadata-only snapshot"))
    }

    /// Completes a recovery from the snapshot at `index`, whose last command is `last_command`.
    ///
    /// Invariant: from [`DynMachine::recover`] until this call the state is partial, so lookups do not see the state
    /// and nothing resumes from it. A failed recovery leaves the state partial.
    fn recovered_at(&mut self, _index: Index, _last_command: Index) {}

    /// See [`DiskMachine::enter_epoch`].
    fn enter_epoch(&mut self, _epoch: GroupEpoch) -> Result<(), MachineError> {
        Ok(())
    }

    /// See [`StateMachine::close_state_machine`]. The caller makes this call once, and no further call afterwards.
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}

/// The progress of an on-disk state machine's storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageState {
    /// The last applied entry, including entries that are not commands.
    pub applied: Index,
    /// The last applied command. Once that command is durable, [`DiskMachine::open`] must return at least this index.
    pub last_command: Index,
    /// The last entry that would survive a power loss.
    pub durable: Index,
}
