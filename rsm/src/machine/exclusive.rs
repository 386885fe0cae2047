//! In-memory state machines with exclusive access: one call at a time.

use super::apply::{Applier, Applies, Commands};
use super::{DynMachine, Machine, MachineError, MachineKind, StopSignal};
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
use std::io;

/// An in-memory replicated state machine. The engine calls one of its methods at a time.
///
/// A replica starts from its latest snapshot, if any, with [`recover`](Self::recover), and then [applies](Self::apply)
/// each later committed command in log order. Lookups and saves block applies; see [`Machine`] for the alternatives. An
/// error or panic in `apply` stops this replica and no other group.
///
/// # Determinism
/// The same commands in the same order must produce the same state and outputs on every replica. Do not depend on
/// clocks, random numbers or hash map iteration order. Put timestamps and random values in the command instead.
///
/// # Slow calls
///
/// Groups take turns on a thread in slices of 2 ms. A turn can end only between two commands or queries, so one slow
/// command delays the other groups. If slow commands follow cheap commands in a batch, the other groups can wait for up
/// to 16 slow commands. An `apply_batch` that collects all its commands first cannot end early. Longboat sizes the
/// batches of such a state machine to take about 8 ms plus twice the fixed cost of a call.
///
/// When a call exceeds `apply_stall_ms`, the other groups move to one of four spare threads. If the next call stalls
/// too, the host transfers the leadership of its groups to other hosts. One slow call causes no election in another
/// group.
///
/// The lookup of a `read` pauses the group's writes, and so does `state_hash`. After 6 ms, the other groups continue on
/// another thread. The host does that for up to 16 such calls at once. To scan a `ConcurrentMachine` or a `DiskMachine`
/// without pausing its writes, call `read_index` and then `local_read`, which runs on the caller's thread.
///
/// Do not wait for the host in `apply`. Host calls that would have to wait fail inside `apply`. Examples are a start
/// right after `stop_replica`, and `remove_data` right after a removal.
pub trait StateMachine: Send + 'static {
    /// A write operation, replicated through the log.
    type Command: Codec;
    /// The result of a command. Computed on every replica and returned to the proposer. Serialized only for sessions.
    type Output: Send + 'static;
    /// A read operation. Queries run on the local replica and are never serialized.
    type Query: Send + 'static;
    /// The result of a query.
    type Answer: Send + 'static;

    /// Applies the committed command at `index`. Indexes increase but have gaps, as not every entry is a command.
    ///
    /// # Errors
    /// An error stops this replica. Report a rejected command, such as a failed compare-and-swap, in the `Output`.
    fn apply(&mut self, index: Index, command: Self::Command) -> Result<Self::Output, MachineError>;

    /// Applies a batch of committed commands. Override this if batching is cheaper than [`StateMachine::apply`].
    ///
    /// The method must consume every command and push one output for each, in order. Batch boundaries differ between
    /// replicas, so they must not affect the result.
    ///
    /// # Errors
    /// An error stops this replica. Commands whose outputs were already pushed count as applied.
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

    /// Answers a query. Must not modify the replicated state.
    ///
    /// # Errors
    /// An error or panic fails only this query, with [`RequestError::LookupFailed`].
    fn lookup(&self, query: Self::Query) -> Result<Self::Answer, MachineError>;

    /// Writes the whole state to a snapshot. `out` buffers, checksums and, if configured, compresses the data.
    ///
    /// # Errors
    /// Propagate errors from `out`: the engine also cancels a save through such an error.
    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError>;

    /// Saves like [`StateMachine::save`], which the default implementation calls. The engine calls only this method.
    ///
    /// Override this method if a save can run for long without writing to `out`. `stop` is set when the snapshot is
    /// aborted or the replica stops. Return early then, with any result: the partial snapshot is discarded.
    ///
    /// # Errors
    /// As [`StateMachine::save`].
    fn save_with_stop_signal(&self, out: &mut dyn io::Write, _stop: &StopSignal) -> Result<(), MachineError> {
        self.save(out)
    }

    /// Lists external files to copy into the snapshot. Called after [`StateMachine::save`]. The files must not change
    /// until the next call of this method.
    ///
    /// # Errors
    /// An error fails only this snapshot.
    fn save_files(&self, _files: &mut SnapshotFiles) -> Result<(), MachineError> {
        Ok(())
    }

    /// Replaces the whole state with a state written by [`StateMachine::save`], possibly on another host.
    ///
    /// Also called on a running replica that has fallen behind, so this method must discard the existing state. `input`
    /// yields only bytes whose checksum has been verified.
    ///
    /// # Errors
    /// An error stops this replica, unless the error is caused by a corrupt snapshot: then another snapshot is tried.
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError>;

    /// Recovers like [`StateMachine::recover`], which the default implementation calls. The engine calls only this
    /// method.
    ///
    /// Override this method if a recovery can run for long without reading from `input`. `stop` is set when the replica
    /// stops. Return early then, with any result: the state machine is closed without further use.
    ///
    /// # Errors
    /// As [`StateMachine::recover`].
    fn recover_with_stop_signal(&mut self, input: &mut dyn io::Read, _stop: &StopSignal) -> Result<(), MachineError> {
        self.recover(input)
    }

    /// Receives the snapshot's external files, after [`StateMachine::recover`]. Rename the files that you want to keep;
    /// the rest are deleted when this method returns.
    ///
    /// # Errors
    /// An error stops this replica. The default implementation fails if the snapshot has any files.
    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        files.none_expected()
    }

    /// Decides whether to accept a committed split. To support splits, implement this method,
    /// [`StateMachine::save_split`] and [`StateMachine::apply_split`]. Like `apply`, this method must give the same
    /// answer on every replica.
    ///
    /// # Errors
    /// A refusal changes nothing and is returned to the requester. The default refuses every split.
    fn check_split(&self, _split: &Split) -> Result<(), SplitRefusal> {
        Err(SplitRefusal::Unsupported)
    }

    /// Writes the child's whole state, in the format that the child's [`StateMachine::recover`] reads. The parent
    /// applies no commands during this call.
    ///
    /// A replica whose host already has the child skips this call, and a replica that crashes may repeat it.
    ///
    /// # Errors
    /// Propagate errors from `out`. Any other error stops this replica before the parent changes.
    fn save_split(&self, _split: &Split, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(not_implemented("save_split"))
    }

    /// Deletes the part of the state that the split moves to the child. From now on, `apply` and `lookup` must reject
    /// requests for that part.
    ///
    /// # Errors
    /// An error stops this replica.
    fn apply_split(&mut self, _split: &Split) -> Result<(), MachineError> {
        Err(not_implemented("apply_split"))
    }

    /// Returns the keys that the group owns, if the group is one range of an ordered key space. The descriptor is
    /// replicated state.
    ///
    /// `longboat cluster ranges` lists the descriptors. Health checks and backups use them to verify that each key has
    /// exactly one owner. This method is called after each batch, so keep the descriptor in a field. Raise the
    /// descriptor's generation whenever the descriptor changes.
    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        None
    }

    /// Returns a hash of the replicated state, which consistency checks compare across replicas at the same index.
    /// Equal states must hash equally on every host. The default, `None`, opts out.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Enables client sessions, which answer a retried command from a cache instead of applying it again.
    ///
    /// Return `Some(OutputCodec::new())`, which requires `Output` to implement [`Codec`]. The default, `None`, disables
    /// sessions.
    fn session_results() -> Option<OutputCodec<Self::Output>> {
        None
    }

    /// Returns whether the command with this output was refused, such as a failed compare-and-swap or a write to a key
    /// that has moved. Change streams omit refused commands. Like `apply`, this method must give the same answer on
    /// every replica.
    fn is_refused(_output: &Self::Output) -> bool {
        false
    }

    /// Releases the state machine's resources. Unlike a destructor, this method can report a failure.
    ///
    /// Called exactly once when the replica has stopped for any reason, after every other call has returned. The state
    /// may be partial, after a failed call or an interrupted recovery.
    ///
    /// # Errors
    /// An error or panic is reported as an event, and to the caller of `NodeHost::close_replica` or `NodeHost::close`.
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}

impl<S: StateMachine> Machine for S {
    type Command = S::Command;
    type Output = S::Output;
    type Query = S::Query;
    type Answer = S::Answer;
    const KIND: MachineKind = MachineKind::Exclusive;

    fn session_results() -> Option<OutputCodec<S::Output>> {
        <S as StateMachine>::session_results()
    }

    fn into_dyn(self) -> Box<dyn DynMachine> {
        Box::new(Typed::new(self))
    }
}

impl<S: StateMachine> Applies for S {
    type Command = S::Command;
    type Output = S::Output;

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, S::Command>,
        outputs: &mut Vec<S::Output>,
    ) -> Result<(), MachineError> {
        StateMachine::apply_batch(self, commands, outputs)
    }

    fn is_refused(output: &S::Output) -> bool {
        <S as StateMachine>::is_refused(output)
    }
}

/// Adapts a [`StateMachine`] to [`DynMachine`].
#[derive(Debug)]
pub struct Typed<S: StateMachine> {
    machine: S,
    applier: Applier<S::Output>,
    /// A recovery has started but not succeeded. A blocked read may get the lock before the replica learns of a
    /// failure.
    half_recovered: bool,
}

impl<S: StateMachine> Typed<S> {
    /// Wraps `machine`.
    pub fn new(machine: S) -> Self {
        Self { machine, applier: Applier::new(<S as StateMachine>::session_results()), half_recovered: false }
    }
}

impl<S: StateMachine> DynMachine for Typed<S> {
    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        self.applier.apply(&mut self.machine, run, after, Index::ZERO, slice)
    }

    fn deliver(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        self.applier.complete(results);
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.lookup_slice(reads, TimeSlice::UNLIMITED);
    }

    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        if self.half_recovered {
            reads.fail(&RequestError::StateLost);
            return None;
        }
        Reads::<S>::answer(reads, slice, |query| {
            self.machine.lookup(query).map_err(|e| RequestError::LookupFailed(e.to_string()))
        })
    }

    fn cursors(&self) -> Option<Cursors> {
        self.applier.cursors()
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        self.machine.range_descriptor()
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

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.save_until(out, &StopSignal::default())
    }

    fn save_until(&self, out: &mut dyn io::Write, stop: &StopSignal) -> Result<(), MachineError> {
        self.machine.save_with_stop_signal(out, stop)
    }

    fn save_files(&self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        self.machine.save_files(files)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.recover_until(input, &StopSignal::default())
    }

    fn recover_until(&mut self, input: &mut dyn io::Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.half_recovered = true;
        self.machine.recover_with_stop_signal(input, stop)
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        self.machine.recover_files(files)
    }

    fn recovered_at(&mut self, _index: Index, _last_command: Index) {
        self.half_recovered = false;
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.machine.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.machine.save_split(split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.applier.accept_split(split);
        self.machine.apply_split(split)
    }

    fn state_hash(&self) -> Option<u64> {
        self.applier.state_hash(self.machine.state_hash())
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.machine.close_state_machine()
    }
}
