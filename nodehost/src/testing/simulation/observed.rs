//! Wraps a replica's state machine: compares it with the reference after each change, and crashes its host during
//! calls.
//!
//! Invariant: nothing that a state machine does after its host has crashed counts as a failure.

use super::oracle::{Oracle, QUERIES};
use super::references::{References, build};
use super::{Checkable, FailureKind, Report};
use crate::GroupConfig;
use longboat_engine::{BuiltReplica, MachineFactory};
use longboat_io::SharedDisk;
use longboat_io::sim::SimDisk;
use longboat_raft::{EntryKind, GroupId, HostId, Index, ReplicaId, Rng, Run};
use longboat_rsm::{
    AnyCompletion, AnyReads, Completion, DynMachine, Lookups, MachineError, MachineKind, Pending, RecoveredFiles,
    RequestError, SavePart, SaveView, SnapshotFiles, Split, SplitRefusal, StopSignal, StorageState, TimeSlice,
    panic_text,
};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::any::TypeId;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

/// The number of queries checked after a batch. Recoveries and opens are rare and can change any part of the state, so
/// all queries are checked after them.
const BATCH_QUERIES: usize = 4;
/// The number of recent events that are kept for the report of a failure.
const EVENTS_MAX: usize = 12;
/// The chance that a host crashes during a batch, in thousandths.
const APPLY_CRASH_PERMILLE: u32 = 15;
/// The chance of a crash during `open`, `sync` or `recover`, in thousandths. These calls are much rarer than batches.
const OTHER_CRASH_PERMILLE: u32 = 100;

/// The statistics, the recent events and the first failure of one seed's run.
#[derive(Default)]
pub(super) struct Record {
    pub(super) report: Report,
    pub(super) failure: Option<(FailureKind, String)>,
    pub(super) events: VecDeque<String>,
    pub(super) now_ms: u64,
    /// Decides when to crash during a call. `None` once the faults have ended.
    pub(super) crashes: Option<Rng>,
    /// The last command that each replica's storage has claimed to be durable.
    durable: BTreeMap<(HostId, GroupId), Index>,
}

impl Record {
    pub(super) fn note(&mut self, host: HostId, event: impl std::fmt::Display) {
        if self.failure.is_none() {
            if self.events.len() == EVENTS_MAX {
                self.events.pop_front();
            }
            self.events.push_back(format!("{:>6} ms: host {host} {event}", self.now_ms));
        }
    }

    /// Keeps only the first failure, because later failures are its consequences.
    pub(super) fn fail(&mut self, kind: FailureKind, message: String) {
        self.failure.get_or_insert((kind, message));
    }
}

/// One run of a simulated host from start to crash, shared by the wrappers of its state machines and snapshot views.
#[derive(Clone)]
pub(super) struct Process {
    host: HostId,
    disk: SimDisk,
    files: SharedDisk,
    record: Arc<Mutex<Record>>,
}

impl Process {
    pub(super) fn new(host: HostId, disk: &SimDisk, record: &Arc<Mutex<Record>>) -> Self {
        Self { host, disk: disk.clone(), files: disk.process(), record: Arc::clone(record) }
    }

    fn is_alive(&self) -> bool {
        self.files.exists(Path::new("/")).is_ok()
    }

    fn fail(&self, kind: FailureKind, problem: impl std::fmt::Display) {
        if self.is_alive() {
            self.record.lock().fail(kind, format!("host {}: {problem}", self.host));
        }
    }

    /// With the given chance, crashes the host by stopping its simulated disk at one of the next writes. That write
    /// comes from the state machine if the state machine writes often enough.
    fn maybe_crash(&self, permille: u32) {
        if let Some(rng) = &mut self.record.lock().crashes
            && self.is_alive()
            && rng.chance(permille)
        {
            let bound = 2 << rng.below(5);
            self.disk.stop_after(rng.below(bound));
        }
    }

    /// Calls the state machine, and reports an error or panic. A deferred recovery or an obsolete state is not
    /// reported, because groups that share keys may have to wait for each other.
    fn call<T>(&self, name: &str, call: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
        catching(call).inspect_err(|error| {
            if !matches!(error, MachineError::RecoveryDeferred(_) | MachineError::StateObsolete(_)) {
                self.fail(FailureKind::Error, format_args!("{name} failed: {error}"));
            }
        })
    }

    /// Like [`Process::call`], but an error is expected if the stream fails or the call is stopped.
    fn stream<S, T>(
        &self,
        name: &str,
        (stream, stop): (S, &StopSignal),
        call: impl FnOnce(&mut Stream<S>) -> Result<T, MachineError>,
    ) -> Result<T, MachineError> {
        let mut stream = Stream { inner: stream, failed: false };
        let result = catching(|| call(&mut stream));
        if stream.failed || stop.is_set() { result } else { self.call(name, || result) }
    }
}

pub(super) fn catching<T>(call: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
    catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|panic| Err(MachineError::user(format!("panic: {}", panic_text(&*panic)))))
}

/// A snapshot's input or output that remembers whether it has failed.
struct Stream<S> {
    inner: S,
    failed: bool,
}

impl<S: io::Read> io::Read for Stream<S> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buf).inspect_err(|_| self.failed = true)
    }
}

impl<S: io::Write> io::Write for Stream<S> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.inner.write(buf).inspect_err(|_| self.failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush().inspect_err(|_| self.failed = true)
    }
}

/// Wraps the state machines of a host, and gives them the run's settings.
pub(super) struct Observer<S: Checkable> {
    pub(super) process: Process,
    pub(super) references: Arc<Mutex<References<S>>>,
    pub(super) config: GroupConfig,
}

impl<S: Checkable> Observer<S> {
    pub(super) fn wrap(&self, machine: Box<dyn DynMachine>, group: GroupId) -> Result<BuiltReplica, MachineError> {
        let config = GroupConfig { group, replica: ReplicaId(self.process.host.0), ..self.config.clone() };
        let (process, references) = (self.process.clone(), Arc::clone(&self.references));
        let machine =
            Box::new(Observed { machine, group, process, references, results: Vec::new(), origin: String::new() });
        Ok(BuiltReplica {
            config: config.checked().map_err(MachineError::user)?,
            machine,
            machine_type: TypeId::of::<S>(),
        })
    }
}

pub(super) struct ObservedFactory<S: Checkable>(pub(super) Arc<dyn MachineFactory>, pub(super) Observer<S>);

impl<S: Checkable> MachineFactory for ObservedFactory<S> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn build(&self, group: GroupId, replica: ReplicaId, _witness: bool) -> Result<BuiltReplica, String> {
        let built = self.1.process.call("the factory", || self.1.wrap(build::<S>(&*self.0, group, replica)?, group));
        built.map_err(|error| error.to_string())
    }

    fn delete(&self, group: GroupId, replica: ReplicaId) -> Result<(), String> {
        self.0.delete(group, replica)
    }
}

struct Observed<S: Checkable> {
    machine: Box<dyn DynMachine>,
    group: GroupId,
    process: Process,
    references: Arc<Mutex<References<S>>>,
    /// The results of the last batch, until they are delivered.
    results: Vec<Result<S::Output, RequestError>>,
    /// Text for a failure message that names another possible cause than `apply`. It is set once the state has been
    /// loaded from a snapshot or from storage.
    origin: String,
}

impl<S: Checkable> Observed<S> {
    fn oracle(&self) -> MappedMutexGuard<'_, Oracle<S>> {
        MutexGuard::map(self.references.lock(), |references| references.of(self.group))
    }

    fn replica(&self) -> (HostId, GroupId) {
        (self.process.host, self.group)
    }

    /// Names the group in a message, unless it is the run's first group.
    fn of_group(&self) -> String {
        if self.group == super::references::FIRST_GROUP { String::new() } else { format!(" (group {})", self.group) }
    }

    fn check_state(&self, index: Index, kind: FailureKind) {
        let queries = if kind == FailureKind::Apply { BATCH_QUERIES } else { QUERIES };
        match self.oracle().check_state(&*self.machine, index, queries) {
            Ok(answers) => self.process.record.lock().report.answers += answers,
            Err(difference) => self.differs(kind, &difference),
        }
    }

    fn differs(&self, kind: FailureKind, difference: &str) {
        let advice = match kind {
            FailureKind::Recover => "after a recovery; save must write, and recover must replace, the whole state",
            FailureKind::Open => "after open; store the index in the same atomic write as the data",
            _ => "after a batch; apply must not depend on clocks, randomness, hash order or batch boundaries",
        };
        let origin = if kind == FailureKind::Apply { &self.origin[..] } else { "" };
        self.process.fail(kind, format_args!("{difference}{}\nthe replica diverged {advice}{origin}", self.of_group()));
    }

    /// Takes and checks the results of the entries after `after`. The entries through `skipped` were already in the
    /// storage.
    fn check_outputs(&mut self, run: &Run, after: Index, skipped: Index, last: Index) {
        let completion = Completion::<S::Output>::new();
        self.machine.deliver(Some((&*completion, 0)));
        let has_result =
            |index, kind| index > after && index <= last && (index <= skipped || kind == EntryKind::Command);
        for (slot, entry) in (0..).zip(run.entries().filter(|entry| has_result(entry.index, entry.kind))) {
            let result = Pending::new(Arc::clone(&completion), slot).wait();
            if let Ok(output) = &result
                && let Err(difference) = self.oracle().check_output(entry.index, output)
            {
                self.differs(FailureKind::Apply, &difference);
            }
            self.results.push(result);
        }
    }

    fn note_durable(&self) {
        if let Some(storage) = self.machine.storage().filter(|_| self.process.is_alive()) {
            let command = self.oracle().last_command(storage.durable);
            let mut record = self.process.record.lock();
            let durable = record.durable.entry(self.replica()).or_default();
            *durable = command.max(*durable);
        }
    }
}

impl<S: Checkable> DynMachine for Observed<S> {
    fn kind(&self) -> MachineKind {
        self.machine.kind()
    }

    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        if let Err(error) = catching(|| self.oracle().advance(run).map_err(MachineError::user)) {
            self.process.record.lock().fail(FailureKind::Error, format!("apply failed on the reference: {error}"));
            return Err(error);
        }
        let stored = self.machine.storage().map_or(Index::ZERO, |storage| storage.applied);
        self.process.maybe_crash(APPLY_CRASH_PERMILLE);
        let last = self.process.call("apply", || self.machine.apply_slice(run, after, slice))?;
        self.check_outputs(run, after, stored, last);
        self.check_state(last.max(stored), FailureKind::Apply);
        self.note_durable();
        Ok(last)
    }

    fn deliver(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        let checked = std::mem::take(&mut self.results);
        if let Some((completion, first)) = results
            && let Some(completion) = completion.as_any().downcast_ref::<Completion<S::Output>>()
        {
            completion.complete(first, checked.into_iter());
        }
        // The wrapped state machine still has undelivered results only if its last batch failed.
        self.machine.deliver(results);
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.machine.lookup(reads);
    }

    fn lookups(&self) -> Option<Arc<dyn Lookups>> {
        self.machine.lookups()
    }

    fn prepare(&mut self) -> Result<Option<Box<dyn SaveView>>, MachineError> {
        let view = self.process.call("prepare", || self.machine.prepare())?;
        Ok(view.map(|view| Box::new(ObservedView { view, process: self.process.clone() }) as _))
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.save_until(out, &StopSignal::default())
    }

    fn save_until(&self, out: &mut dyn io::Write, stop: &StopSignal) -> Result<(), MachineError> {
        self.process.stream("save", (out, stop), |out| self.machine.save_until(out, stop))?;
        self.process.record.lock().report.saves += 1;
        Ok(())
    }

    fn save_files(&self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        self.process.call("save_files", || self.machine.save_files(files))
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.recover_until(input, &StopSignal::default())
    }

    fn recover_until(&mut self, input: &mut dyn io::Read, stop: &StopSignal) -> Result<(), MachineError> {
        // An interrupted recovery may leave the storage empty.
        self.process.record.lock().durable.remove(&self.replica());
        self.process.maybe_crash(OTHER_CRASH_PERMILLE);
        self.process.stream("recover", (input, stop), |input| self.machine.recover_until(input, stop))
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<(), MachineError> {
        self.process.call("recover_files", || self.machine.recover_files(files))
    }

    fn recovered_at(&mut self, index: Index, last_command: Index) {
        self.machine.recovered_at(index, last_command);
        let mut record = self.process.record.lock();
        record.report.recoveries += 1;
        record.note(self.process.host, format_args!("recovers from a snapshot at index {index}{}", self.of_group()));
        drop(record);
        self.origin =
            format!("\nit recovered from a snapshot at index {index}, so save or recover may also have lost state");
        self.check_state(index, FailureKind::Recover);
        self.note_durable();
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        let (checked, index) = (self.machine.check_split(split), split.index());
        match catching(|| self.references.lock().split(self.group, split)) {
            Ok(is_accepted) if is_accepted == checked.is_ok() => {}
            Ok(_) => {
                let difference = format!("at index {index}, check_split returned {checked:?}, unlike the reference");
                self.differs(FailureKind::Apply, &difference);
                // Refuse the split, because the child would have no reference state machine to be compared with.
                return Err(SplitRefusal::rejected("the replica has diverged"));
            }
            Err(error) => {
                self.process
                    .record
                    .lock()
                    .fail(FailureKind::Error, format!("a split failed on the reference: {error}"));
                return Err(SplitRefusal::rejected("the reference has failed"));
            }
        }
        let verdict = if checked.is_ok() { "accepts" } else { "refuses" };
        let event = format!("{verdict} the split of group {} at index {index}{}", split.child(), self.of_group());
        self.process.record.lock().note(self.process.host, event);
        checked
    }

    fn split_in_place(&mut self, split: &Split) -> Result<longboat_rsm::SplitMethod, MachineError> {
        self.process.maybe_crash(OTHER_CRASH_PERMILLE);
        self.process.call("split_in_place", || self.machine.split_in_place(split))
    }

    fn forget_refusals(&mut self, through: Index) -> Result<(), MachineError> {
        self.process.call("forget_refusals", || self.machine.forget_refusals(through))
    }

    fn save_split(&self, split: &Split, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.process.stream("save_split", (out, &StopSignal::default()), |out| self.machine.save_split(split, out))
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.process.maybe_crash(OTHER_CRASH_PERMILLE);
        self.process.call("apply_split", || self.machine.apply_split(split))
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.state_hash()
    }

    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError> {
        self.process.maybe_crash(OTHER_CRASH_PERMILLE);
        let index = self.process.call("open", || self.machine.open(stop))?;
        let mut record = self.process.record.lock();
        let durable = record.durable.get(&self.replica()).copied().unwrap_or_default();
        record.report.reopens += u64::from(!index.is_zero());
        record.note(self.process.host, format_args!("opens its storage at index {index}{}", self.of_group()));
        drop(record);
        if !index.is_zero() {
            self.origin = format!("\nit opened its storage at index {index}, so the storage may also have lost state");
        }
        if index < durable {
            let claim = "was reported durable by sync, recover or durable_applied";
            self.process
                .fail(FailureKind::Open, format_args!("open returned index {index}, but index {durable} {claim}"));
        } else if index > self.oracle().applied() {
            self.process.fail(FailureKind::Open, format_args!("open returned index {index}, which was never applied"));
        }
        self.check_state(index, FailureKind::Open);
        Ok(index)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.process.maybe_crash(OTHER_CRASH_PERMILLE);
        self.process.call("sync", || self.machine.sync())?;
        self.note_durable();
        Ok(())
    }

    fn storage(&self) -> Option<StorageState> {
        self.machine.storage()
    }

    fn durable_command(&self) -> Option<Index> {
        self.machine.durable_command()
    }

    fn sessions(&self) -> Vec<u8> {
        self.machine.sessions()
    }

    fn restore_sessions(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        self.machine.restore_sessions(bytes)
    }

    fn cursors(&self) -> Option<longboat_rsm::cursor::Cursors> {
        self.machine.cursors()
    }

    fn range_descriptor(&self) -> Option<&longboat_rsm::RangeDescriptor> {
        self.machine.range_descriptor()
    }

    fn lineage(&self) -> longboat_rsm::lineage::Lineage {
        self.machine.lineage()
    }

    fn resume_at(&mut self, index: Index, last_command: Index) -> Result<(), MachineError> {
        self.machine.resume_at(index, last_command)
    }

    fn enter_epoch(&mut self, epoch: longboat_raft::GroupEpoch) -> Result<(), MachineError> {
        self.machine.enter_epoch(epoch)
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.process.call("close_state_machine", || self.machine.close_state_machine())
    }
}

struct ObservedView {
    view: Box<dyn SaveView>,
    process: Process,
}

impl SaveView for ObservedView {
    fn write_part(&mut self, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        self.write_part_until(out, &StopSignal::default())
    }

    fn write_part_until(&mut self, out: &mut dyn io::Write, stop: &StopSignal) -> Result<SavePart, MachineError> {
        let part = self.process.stream("save", (out, stop), |out| self.view.write_part_until(out, stop))?;
        self.process.record.lock().report.saves += u64::from(part == SavePart::Done);
        Ok(part)
    }

    fn files(&mut self, files: &mut SnapshotFiles) -> Result<(), MachineError> {
        self.process.call("save_files", || self.view.files(files))
    }
}
