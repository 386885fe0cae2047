//! In-memory state machines whose lookups and saves use point-in-time views and do not block applies.
//!
//! Invariant: a batch's view is published before its results are delivered, so clients read their own writes.

use super::apply::{Applier, Applies, Commands};
use super::{DynMachine, Lookups, Machine, MachineError, MachineKind, SavePart, SaveView, StopSignal};
use crate::codec::{Codec, OutputCodec};
use crate::completion::AnyCompletion;
use crate::cursor::Cursors;
use crate::descriptor::RangeDescriptor;
use crate::error::RequestError;
use crate::files::{RecoveredFiles, SnapshotFiles};
use crate::lineage::Lineage;
use crate::reads::{AnyReads, Reads};
use crate::slice::TimeSlice;
use crate::split::{Split, SplitRefusal, not_implemented};
use longboat_raft::{Index, Run};
use parking_lot::RwLock;
use std::io;
use std::sync::Arc;

/// An in-memory replicated state machine that serves lookups and saves snapshots while commands are applied.
///
/// After each batch, the engine takes an immutable [`View`](Self::View) for lookups and saves to read. The view is
/// published before the batch's outputs are delivered, so a client that has an output can read its effect.
///
/// The state machine must be deterministic, like a [`StateMachine`](super::StateMachine). Wrap it in [`Concurrent`] to
/// start it.
pub trait ConcurrentMachine: Send + 'static {
    /// A write operation, replicated through the log.
    type Command: Codec;
    /// The result of a command, returned to its proposer.
    type Output: Send + 'static;
    /// A read operation.
    type Query: Send + 'static;
    /// The result of a query.
    type Answer: Send + 'static;
    /// A point-in-time view of the state. Later commands must not change what it shows.
    type View: Send + Sync + 'static;

    /// Applies the committed command at `index`.
    ///
    /// # Errors
    /// An error stops this replica. Report a rejected command, such as a failed compare-and-swap, in the `Output`.
    fn apply(&mut self, index: Index, command: Self::Command) -> Result<Self::Output, MachineError>;

    /// Applies commands that were committed together. See
    /// [`StateMachine::apply_batch`](super::StateMachine::apply_batch).
    ///
    /// # Errors
    /// As [`ConcurrentMachine::apply`].
    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Self::Command>,
        outputs: &mut Vec<Self::Output>,
    ) -> Result<(), MachineError> {
        for (index, command) in commands {
            outputs.push(self.apply(index, command)?);
        }
        Ok(())
    }

    /// Returns a view of the current state. Called after every batch, so it must be cheap: use a persistent or
    /// multi-version data structure instead of copying the state.
    fn view(&self) -> Self::View;

    /// Answers a query. Runs concurrently with applies and other lookups.
    ///
    /// # Errors
    /// An error fails only this query.
    fn lookup(view: &Self::View, query: Self::Query) -> Result<Self::Answer, MachineError>;

    /// Writes the view's whole state to a snapshot. Runs concurrently with applies.
    ///
    /// # Errors
    /// Propagate errors from `out`: the engine also cancels a save through such an error.
    fn save(view: &Self::View, out: &mut dyn io::Write) -> Result<(), MachineError>;

    /// See [`StateMachine::save_with_stop_signal`](super::StateMachine::save_with_stop_signal).
    ///
    /// # Errors
    /// As [`ConcurrentMachine::save`].
    fn save_with_stop_signal(
        view: &Self::View,
        out: &mut dyn io::Write,
        _stop: &StopSignal,
    ) -> Result<(), MachineError> {
        Self::save(view, out)
    }

    /// Lists external files to copy into the snapshot. The files must not change while the view exists.
    ///
    /// # Errors
    /// An error fails only this snapshot.
    fn save_files(_view: &Self::View, _files: &mut SnapshotFiles) -> Result<(), MachineError> {
        Ok(())
    }

    /// Replaces the whole state with a state written by [`ConcurrentMachine::save`], possibly on another host. Lookups
    /// use the previous view until both this method and [`ConcurrentMachine::recover_files`] have succeeded.
    ///
    /// # Errors
    /// An error stops this replica, unless the error is caused by a corrupt snapshot: then another snapshot is tried.
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError>;

    /// See [`StateMachine::recover_with_stop_signal`](super::StateMachine::recover_with_stop_signal).
    ///
    /// # Errors
    /// As [`ConcurrentMachine::recover`].
    fn recover_with_stop_signal(&mut self, input: &mut dyn io::Read, _stop: &StopSignal) -> Result<(), MachineError> {
        self.recover(input)
    }

    /// See [`StateMachine::recover_files`](super::StateMachine::recover_files).
    ///
    /// # Errors
    /// An error stops this replica.
    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        files.none_expected()
    }

    /// See [`StateMachine::check_split`](super::StateMachine::check_split).
    ///
    /// # Errors
    /// A refusal changes nothing. The default refuses every split.
    fn check_split(&self, _split: &Split) -> Result<(), SplitRefusal> {
        Err(SplitRefusal::Unsupported)
    }

    /// See [`StateMachine::save_split`](super::StateMachine::save_split).
    ///
    /// # Errors
    /// An error stops this replica.
    fn save_split(&self, _split: &Split, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(not_implemented("save_split"))
    }

    /// See [`StateMachine::apply_split`](super::StateMachine::apply_split). The next view must not show the dropped
    /// part.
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

    /// See [`StateMachine::session_results`](super::StateMachine::session_results).
    fn session_results() -> Option<OutputCodec<Self::Output>> {
        None
    }

    /// See [`StateMachine::is_refused`](super::StateMachine::is_refused).
    fn is_refused(_output: &Self::Output) -> bool {
        false
    }

    /// See [`StateMachine::close_state_machine`](super::StateMachine::close_state_machine). No lookup or save is
    /// running. The last view is dropped later, with the state machine.
    ///
    /// # Errors
    /// An error is reported, and the replica stops regardless.
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}

/// Wraps a [`ConcurrentMachine`] so that a host can run it as a [`Machine`].
#[derive(Clone, Debug)]
pub struct Concurrent<M>(pub M);

impl<M: ConcurrentMachine> Machine for Concurrent<M> {
    type Command = M::Command;
    type Output = M::Output;
    type Query = M::Query;
    type Answer = M::Answer;
    const KIND: MachineKind = MachineKind::Concurrent;

    fn session_results() -> Option<OutputCodec<M::Output>> {
        M::session_results()
    }

    fn into_dyn(self) -> Box<dyn DynMachine> {
        Box::new(TypedConcurrent::new(self))
    }
}

impl<M: ConcurrentMachine> Applies for Concurrent<M> {
    type Command = M::Command;
    type Output = M::Output;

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
}

/// The newest view. The lock is held only to clone or replace the `Arc`.
struct ViewCell<M: ConcurrentMachine>(RwLock<Arc<M::View>>);

impl<M: ConcurrentMachine> Lookups for ViewCell<M> {
    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        let view = Arc::clone(&self.0.read());
        Reads::<Concurrent<M>>::answer(reads, slice, |query| {
            M::lookup(&view, query).map_err(|e| RequestError::LookupFailed(e.to_string()))
        })
    }
}

struct TypedConcurrent<M: ConcurrentMachine> {
    machine: Concurrent<M>,
    applier: Applier<M::Output>,
    newest: Arc<ViewCell<M>>,
}

impl<M: ConcurrentMachine> TypedConcurrent<M> {
    fn new(machine: Concurrent<M>) -> Self {
        let newest = Arc::new(ViewCell(RwLock::new(Arc::new(machine.0.view()))));
        Self { machine, applier: Applier::new(M::session_results()), newest }
    }

    fn publish(&self) {
        let view = Arc::new(self.machine.0.view());
        let old = std::mem::replace(&mut *self.newest.0.write(), view);
        // Dropped outside the lock, because the last handle to a view may free a lot of memory.
        drop(old);
    }
}

impl<M: ConcurrentMachine> DynMachine for TypedConcurrent<M> {
    fn kind(&self) -> MachineKind {
        MachineKind::Concurrent
    }

    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        let applied = self.applier.apply(&mut self.machine, run, after, Index::ZERO, slice);
        self.publish();
        applied
    }

    fn deliver(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        self.applier.complete(results);
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.newest.lookup(reads);
    }

    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        self.newest.lookup_slice(reads, slice)
    }

    fn lookups(&self) -> Option<Arc<dyn Lookups>> {
        Some(Arc::clone(&self.newest) as Arc<dyn Lookups>)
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
        self.applier.restore_sessions(bytes)
    }

    fn prepare(&mut self) -> Result<Option<Box<dyn SaveView>>, MachineError> {
        Ok(Some(Box::new(ConcurrentSave::<M>(Arc::clone(&self.newest.0.read())))))
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        M::save(&self.machine.0.view(), out)
    }

    fn save_files(&self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        M::save_files(&self.machine.0.view(), files)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.recover_until(input, &StopSignal::default())
    }

    fn recover_until(&mut self, input: &mut dyn io::Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.machine.0.recover_with_stop_signal(input, stop)
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        self.machine.0.recover_files(files)
    }

    fn recovered_at(&mut self, _index: Index, _last_command: Index) {
        self.publish();
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.machine.0.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.machine.0.save_split(split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.applier.accept_split(split);
        self.machine.0.apply_split(split)?;
        self.publish();
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        self.applier.state_hash(self.machine.0.state_hash())
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.machine.0.close_state_machine()
    }
}

struct ConcurrentSave<M: ConcurrentMachine>(Arc<M::View>);

impl<M: ConcurrentMachine> SaveView for ConcurrentSave<M> {
    fn write_part(&mut self, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        self.write_part_until(out, &StopSignal::default())
    }

    fn write_part_until(&mut self, out: &mut dyn io::Write, stop: &StopSignal) -> Result<SavePart, MachineError> {
        M::save_with_stop_signal(&self.0, out, stop)?;
        Ok(SavePart::Done)
    }

    fn files(&mut self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        M::save_files(&self.0, files)
    }
}
