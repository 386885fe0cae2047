//! The apply path shared by all kinds of state machine: decoding, session deduplication and results.
//!
//! Invariants: each command reaches the state machine once and in order; a session's command reaches the state machine
//! only if the session table allows; entries without a session incur no session overhead.

use super::MachineError;
use crate::codec::{Codec, CodecError, OutputCodec, Payload};
use crate::completion::{AnyCompletion, Completion};
use crate::cursor::{self, Cursors, Updated};
use crate::error::RequestError;
use crate::lineage::{Lineage, MERGING_CHILDREN_MAX};
use crate::packed;
use crate::session::{EncodedResult, SessionAnswer, SessionTable, Verdict};
use crate::slice::TimeSlice;
use crate::split::{Split, SplitEntry};
use bytes::Bytes;
use longboat_raft::prefetch::prefetch;
use longboat_raft::run::Entries;
use longboat_raft::{EntryKind, EntryRef, Index, PayloadCodec, Run, SessionCall, SessionId, plant, sometimes};
use std::any::Any;
use std::cell::Cell;

/// The most entries that are checked against the session table in advance, so that commands with sessions can be
/// applied in one batch.
const PREVIEWED_MAX: usize = 1_024;

/// An iterator over a batch of committed commands and their log indexes, in log order.
///
/// The iterator is passed to `apply_batch`. It yields at least one command and must be consumed completely. The
/// iterator ends early when the group has used its time slice; the remaining commands come in later batches. To build
/// an iterator in a test, use `longboat::testing::CommandBatch`.
#[derive(Debug)]
pub struct Commands<'a, C> {
    run: &'a Run,
    /// The remaining entries; `None` in a single-entry batch.
    entries: Option<Entries<'a>>,
    /// The next command, decoded in advance so that a batch is known to have a command.
    ahead: Option<(Index, C)>,
    /// The session entry at which the batch ended, if any.
    session: Option<EntryRef<'a>>,
    /// The session table is known to admit the session entries through this index, so those entries do not end the
    /// batch.
    admitted_through: Index,
    error: Option<MachineError>,
    slice: TimeSlice<'a>,
    given: usize,
    last: Index,
    has_cursors: bool,
}

impl<'a, C: Codec> Commands<'a, C> {
    #[inline(always)]
    fn new(run: &'a Run, entries: Option<Entries<'a>>, slice: TimeSlice<'a>) -> Self {
        let last = run.first().prev();
        Self {
            run,
            entries,
            ahead: None,
            session: None,
            admitted_through: Index::ZERO,
            error: None,
            slice,
            given: 0,
            last,
            has_cursors: false,
        }
    }

    /// Whether the group has a change stream cursor, expired or not, when this batch is applied. Every replica gets the
    /// same answer.
    #[doc(hidden)]
    pub fn has_cursors(&self) -> bool {
        self.has_cursors
    }

    /// Returns all commands in a run of log entries that uses no client sessions. Used by
    /// `longboat::testing::CommandBatch`.
    #[doc(hidden)]
    pub fn of_run(run: &'a Run) -> Self {
        Self::new(run, Some(run.entries()), TimeSlice::UNLIMITED)
    }

    /// Creates a single-entry batch.
    #[inline(always)]
    fn only(run: &'a Run, entry: &EntryRef<'a>) -> Self {
        let mut commands = Self::new(run, None, TimeSlice::UNLIMITED);
        commands.ahead = commands.decode(entry);
        commands
    }

    fn entries_left(&self) -> usize {
        self.entries.as_ref().map_or(0, |entries| entries.size_hint().0)
    }

    /// Starts the time slice as the first command begins. If the batch's setup time counted, every batch would end
    /// after one command.
    fn start_slice(&mut self) {
        if self.entries_left() > 0 {
            self.slice.start();
        }
    }

    #[inline(always)]
    fn decode(&mut self, entry: &EntryRef<'a>) -> Option<(Index, C)> {
        let decoded = match entry.codec {
            PayloadCodec::Plain => C::decode(match self.run.payload_memory() {
                Some((memory, area)) => {
                    let at = area + entry.payload_offset;
                    Payload::new(memory, at..at + entry.payload.len())
                }
                None => Payload::borrowed(entry.payload),
            }),
            _ => decode_packed(entry),
        };
        match decoded {
            Ok(command) => {
                self.given += 1;
                self.last = entry.index;
                Some((entry.index, command))
            }
            Err(source) => {
                self.error = Some(MachineError::Decode { index: entry.index, source });
                None
            }
        }
    }

    #[inline]
    fn advance(&mut self) -> Option<(Index, C)> {
        if self.entries_left() > 0 { self.decode_next() } else { None }
    }

    fn decode_next(&mut self) -> Option<(Index, C)> {
        while self.session.is_none() && self.error.is_none() && self.entries_left() > 0 && self.slice.admit() {
            let entry = self.entries.as_mut()?.next()?;
            if entry.session.is_some() && entry.index > self.admitted_through {
                self.session = Some(entry);
            } else if entry.kind == EntryKind::Command {
                return self.decode(&entry);
            }
        }
        None
    }
}

impl<C: Codec> Iterator for Commands<'_, C> {
    type Item = (Index, C);

    #[inline]
    fn next(&mut self) -> Option<(Index, C)> {
        if self.ahead.is_some() {
            self.start_slice();
            return self.ahead.take();
        }
        self.advance()
    }
}

/// Decodes a command that its proposer compressed.
#[inline(never)]
fn decode_packed<C: Codec>(entry: &EntryRef<'_>) -> Result<C, CodecError> {
    let unpacked = packed::unpack(entry)?.expect("the payload is compressed");
    sometimes!("payload-unpacked");
    C::decode(Payload::new(&unpacked, 0..unpacked.len()))
}

/// Drops the outputs from `first` on. Their batch is one atomic write, which has failed.
#[cold]
fn discard_batch<O>(outputs: &mut Vec<O>, first: usize, error: MachineError) -> MachineError {
    let has_begun = outputs.len() > first;
    outputs.truncate(first);
    match error {
        MachineError::RecoveryDeferred(reason) if has_begun => late_deferral(&reason),
        error => error,
    }
}

/// The error for a state machine that defers after it has applied some command. A deferral would make the engine repeat
/// the whole slice.
pub(super) fn late_deferral(reason: &str) -> MachineError {
    MachineError::user(format!("only a group's first command can be deferred: {reason}"))
}

/// The part of a state machine that [`Applier`] needs.
pub(super) trait Applies {
    type Command: Codec;
    type Output: Send + 'static;
    /// Whether the state machine's state outlives the process, and so may be ahead of the session table and the
    /// cursors.
    const HAS_STORAGE: bool = false;
    /// See [`DiskMachine::MERGES`](super::DiskMachine::MERGES).
    const MERGES: bool = false;

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Self::Command>,
        outputs: &mut Vec<Self::Output>,
    ) -> Result<(), MachineError>;

    fn is_refused(output: &Self::Output) -> bool;

    /// Called only if the state machine has storage.
    fn was_refused(&self, _index: Index) -> Result<bool, MachineError> {
        Ok(false)
    }

    /// Called only if the state machine has storage.
    fn stored_output(&self, _index: Index) -> Result<Option<Self::Output>, MachineError> {
        Ok(None)
    }
}

/// The session table's decision on an entry.
enum Admission<O> {
    /// Apply the command, which has this sequence number in this session.
    Apply(SessionId, u64),
    /// The command is not applied, and has this result.
    Skip(Result<O, RequestError>),
    /// The entry registers or closes a session.
    Answer(SessionAnswer),
}

/// The results of the run being applied.
#[derive(Debug)]
struct Results<O> {
    outputs: Vec<O>,
    /// The results of a run with sessions, which may include rejections. Otherwise empty.
    mixed: Vec<Result<O, RequestError>>,
    /// The results of session registrations and closes, by position in the run.
    answers: Vec<(usize, Result<SessionAnswer, RequestError>)>,
    /// The entries that change streams omit, in order. Collected only if there are cursors.
    omitted: Vec<Index>,
    /// The last command that reached the state machine, or zero.
    last_command: Index,
    /// The result of a cursor entry.
    updated: Option<Updated>,
}

thread_local! {
    /// The result buffers of this thread's previous run, reused so that the steady state does not allocate. A thread
    /// applies one run at a time. Per-replica buffers would hold cache-cold memory for thousands of replicas.
    static BUFFERS: Cell<Option<Box<dyn Any>>> = const { Cell::new(None) };
}

impl<O: Send + 'static> Results<O> {
    /// Returns empty buffers, reusing this thread's buffers if they have the same type.
    #[inline(always)]
    fn empty() -> Box<Self> {
        let buffers = BUFFERS.take().and_then(|buffers| buffers.downcast().ok());
        buffers.unwrap_or_else(|| {
            Box::new(Self {
                outputs: Vec::new(),
                mixed: Vec::new(),
                answers: Vec::new(),
                omitted: Vec::new(),
                last_command: Index::ZERO,
                updated: None,
            })
        })
    }

    #[inline(never)]
    fn complete(&mut self, completion: &dyn AnyCompletion, first: u32) {
        if let Some(completion) = completion.as_any().downcast_ref::<Completion<O>>() {
            if self.mixed.is_empty() {
                completion.complete(first, self.outputs.drain(..).map(Ok));
            } else {
                self.mixed.extend(self.outputs.drain(..).map(Ok));
                completion.complete(first, self.mixed.drain(..));
            }
        } else if let Some(completion) = completion.as_any().downcast_ref::<Completion<SessionAnswer>>() {
            for (at, answer) in self.answers.drain(..) {
                completion.complete(first + at as u32, std::iter::once(answer));
            }
        } else if let Some(completion) = completion.as_any().downcast_ref::<Completion<Updated>>() {
            completion.complete(first, self.updated.take().map(Ok).into_iter());
        } else {
            unreachable!("a group's completions are made by its own typed handle");
        }
    }

    /// Discards undelivered results and keeps the buffers for the next run.
    fn done(mut self: Box<Self>) {
        self.outputs.clear();
        self.mixed.clear();
        self.answers.clear();
        self.omitted.clear();
        self.last_command = Index::ZERO;
        self.updated = None;
        // `try_with` fails only while the thread is exiting, and the buffers are then dropped.
        let _ = BUFFERS.try_with(|buffers| buffers.set(Some(self)));
    }
}

/// Applies runs, and owns the session table, the cursors and the lineage.
#[derive(Debug)]
pub(super) struct Applier<O> {
    /// The results that are buffered between [`Applier::apply`] and [`Applier::complete`].
    results: Option<Box<Results<O>>>,
    codec: Option<OutputCodec<O>>,
    table: Option<Box<SessionTable>>,
    cursors: Option<Cursors>,
    lineage: Lineage,
}

impl<O: Send + 'static> Applier<O> {
    pub(super) fn new(codec: Option<OutputCodec<O>>) -> Self {
        Self { results: None, codec, table: None, cursors: None, lineage: Lineage::default() }
    }

    /// See [`DynMachine::apply_slice`](super::DynMachine::apply_slice). Skips the entries through `stored`, which the
    /// state machine already has. Results are buffered until [`Applier::complete`].
    #[inline]
    pub(super) fn apply<M>(
        &mut self,
        machine: &mut M,
        run: &Run,
        after: Index,
        stored: Index,
        slice: TimeSlice<'_>,
    ) -> Result<Index, MachineError>
    where
        M: Applies<Output = O>,
    {
        self.table.as_deref().into_iter().for_each(prefetch);
        // With many groups most runs are one command, which needs neither the time slice nor the session and cursor
        // tables.
        let is_alone = run.count() == 1 && after.max(stored) < run.first() && self.cursors.is_none();
        if is_alone
            && let Some(entry) = run.entries().next()
            && entry.kind == EntryKind::Command
            && entry.session.is_none()
        {
            let mut results = Results::empty();
            let applied = self.batch(machine, &mut Commands::only(run, &entry), &mut results);
            self.results = Some(results);
            return applied.map(|()| entry.index);
        }
        self.apply_entries(machine, run, (after, stored), slice)
    }

    #[inline(never)]
    fn apply_entries<M: Applies<Output = O>>(
        &mut self,
        machine: &mut M,
        run: &Run,
        (after, stored): (Index, Index),
        slice: TimeSlice<'_>,
    ) -> Result<Index, MachineError> {
        let mut results = Results::empty();
        let mut commands = Commands::new(run, Some(run.entries()), slice);
        let skipped = stored.clamp(after, run.last());
        if skipped >= run.first() {
            commands.entries.as_mut().and_then(|entries| entries.nth((skipped.0 - run.first().0) as usize));
            results.mixed.extend((after.0..skipped.0).map(|_| Err(RequestError::OutcomeUnknown)));
            self.replay(machine, run, (after, skipped), &mut results.omitted)?;
        }
        let applied = self.apply_to(machine, &mut commands, &mut results).and_then(|()| {
            let last = Index(run.last().0 - commands.entries_left() as u64);
            // Skipped entries are recorded too, because cursors follow the log, not the state machine's storage.
            if self.cursors.is_some() || run.is_control() {
                results.updated = Cursors::applied(&mut self.cursors, run, (after, last), &results.omitted, stored)?;
                self.note_split(run, stored);
                run.lease_nanos().into_iter().for_each(|nanos| self.lineage.set_lease_nanos(nanos));
            }
            if M::MERGES && run.is_control() {
                self.lineage.keep_last_children(MERGING_CHILDREN_MAX);
                self.cursors.iter().for_each(|cursors| cursors.keep_last_children(MERGING_CHILDREN_MAX));
            }
            Ok(last)
        });
        self.results = Some(results);
        applied
    }

    /// Whether an entry of the slice has a result.
    pub(super) fn has_results(&self) -> bool {
        self.results.as_ref().is_some_and(|results| !results.outputs.is_empty() || !results.mixed.is_empty())
    }

    /// The last command of the slice that reached the state machine, or zero.
    pub(super) fn last_command(&self) -> Index {
        self.results.as_ref().map_or(Index::ZERO, |results| results.last_command)
    }

    /// Updates the session table with the entries in `(after, last]`, which the state machine already stores. Also
    /// lists the entries that change streams omit.
    #[inline(never)]
    fn replay<M: Applies<Output = O>>(
        &mut self,
        machine: &M,
        run: &Run,
        (after, last): (Index, Index),
        omitted: &mut Vec<Index>,
    ) -> Result<(), MachineError> {
        let entries = run.entries().skip_while(|entry| entry.index <= after).take_while(|entry| entry.index <= last);
        for entry in entries.filter(|entry| entry.kind == EntryKind::Command) {
            let admission = entry.session.map(|call| self.admit(entry.index, call)).transpose()?;
            let is_omitted = match admission {
                Some(Admission::Apply(session, series)) => {
                    let is_refused = machine.was_refused(entry.index)?;
                    let output = self.codec.zip(machine.stored_output(entry.index)?);
                    let encoded = output.map(|(codec, output)| codec.encode(&output));
                    self.keep_applied::<M>(session, series, encoded, is_refused);
                    is_refused
                }
                Some(_) => true,
                None => self.cursors.is_some() && machine.was_refused(entry.index)?,
            };
            if is_omitted && self.cursors.is_some() {
                omitted.push(entry.index);
            }
        }
        Ok(())
    }

    /// Updates the lineage if `run` is an entry of a split. Storage that has reached the split is assumed to have
    /// accepted the split, until the split's second entry says otherwise.
    #[inline(never)]
    fn note_split(&mut self, run: &Run, stored: Index) {
        match SplitEntry::of(run) {
            Some(SplitEntry::Begin(begin)) if stored >= run.first() => {
                self.lineage.add(begin.child, run.first(), begin.nonce)
            }
            Some(SplitEntry::End { index, accepted: false }) => self.lineage.remove(index),
            _ => {}
        }
    }

    fn apply_to<M>(
        &mut self,
        machine: &mut M,
        commands: &mut Commands<'_, M::Command>,
        results: &mut Results<O>,
    ) -> Result<(), MachineError>
    where
        M: Applies<Output = O>,
    {
        loop {
            if commands.session.is_none() {
                commands.given = 0;
                commands.ahead = commands.advance();
                self.batch(machine, commands, results)?;
            }
            let Some(entry) = commands.session.take() else { return Ok(()) };
            commands.start_slice();
            results.mixed.extend(results.outputs.drain(..).map(Ok));
            if M::HAS_STORAGE
                && commands.entries_left() > 0
                && self.session_batch(machine, commands, &entry, results)?
            {
                continue;
            }
            let result = self.session_entry(machine, commands.run, &entry, results)?;
            results.mixed.push(result);
        }
    }

    /// Applies `first` and the entries that follow it as one batch, since each batch costs an on-disk state machine a
    /// write. Returns false, and does nothing, unless the session table is certain to admit `first`.
    ///
    /// The table is updated only after the batch, with the same result as if each entry had been applied alone.
    #[inline(never)]
    fn session_batch<'a, M: Applies<Output = O>>(
        &mut self,
        machine: &mut M,
        commands: &mut Commands<'a, M::Command>,
        first: &EntryRef<'a>,
        results: &mut Results<O>,
    ) -> Result<bool, MachineError> {
        let entries = std::iter::once(*first).chain(commands.entries.clone().into_iter().flatten());
        let Some((table, codec)) = self.table.as_ref().zip(self.codec) else { return Ok(false) };
        commands.admitted_through = table.applies_through(entries.clone().take(PREVIEWED_MAX));
        if commands.admitted_through < first.index {
            return Ok(false);
        }
        commands.given = 0;
        commands.ahead = commands.decode(first);
        self.batch(machine, commands, results)?;
        for (output, entry) in results.outputs.iter().zip(entries.filter(|entry| entry.kind == EntryKind::Command)) {
            let Some(call) = entry.session else { continue };
            let Admission::Apply(session, series) = self.admit(entry.index, call)? else {
                unreachable!("the table has refused entry {}, which it had admitted", entry.index)
            };
            self.keep_applied::<M>(session, series, Some(codec.encode(output)), M::is_refused(output));
        }
        Ok(true)
    }

    /// Applies one batch. The batch ends at a session entry that is not yet admitted, or when the time slice ends.
    #[inline(always)]
    fn batch<M>(
        &self,
        machine: &mut M,
        commands: &mut Commands<'_, M::Command>,
        results: &mut Results<O>,
    ) -> Result<(), MachineError>
    where
        M: Applies<Output = O>,
    {
        let Results { outputs, omitted, last_command, .. } = results;
        let (before, first) = (outputs.len(), commands.ahead.as_ref().map(|(index, _)| *index));
        if first.is_some() {
            commands.has_cursors = self.cursors.as_ref().is_some_and(|cursors| !cursors.is_empty());
            if let Err(error) = machine.apply_batch(commands, outputs) {
                return Err(if M::HAS_STORAGE { discard_batch(outputs, before, error) } else { error });
            }
        }
        // Replicas would diverge if a state machine skipped or miscounted commands.
        let results = outputs.len() - before;
        if results != commands.given || commands.ahead.is_some() || commands.next().is_some() {
            let Commands { given, last, .. } = *commands;
            // These outputs cannot be matched to commands.
            outputs.truncate(before);
            return Err(MachineError::Results { results, commands: given, last });
        }
        if let Some(first) = first {
            *last_command = commands.last;
            if self.cursors.is_some() && outputs[before..].iter().any(M::is_refused) {
                Self::omit_refused(machine, commands.run, first, &outputs[before..], omitted)?;
            }
        }
        commands.error.take().map_or(Ok(()), Err)
    }

    /// Lists the refused commands at or after the index `first`. `outputs` has the outputs of the commands from that
    /// index on.
    #[inline(never)]
    fn omit_refused<M: Applies<Output = O>>(
        machine: &M,
        run: &Run,
        first: Index,
        outputs: &[O],
        omitted: &mut Vec<Index>,
    ) -> Result<(), MachineError> {
        let commands = run.entries().filter(|entry| entry.index >= first && entry.kind == EntryKind::Command);
        for (EntryRef { index, .. }, _) in commands.zip(outputs).filter(|(_, output)| M::is_refused(output)) {
            // If the storage has not recorded the refusal, this replica would deliver the command to change streams
            // after a restart.
            if M::HAS_STORAGE && !machine.was_refused(index)? {
                let text = format!("command {index} is refused, but was_refused denies it; store each refusal");
                return Err(MachineError::user(text));
            }
            omitted.push(index);
        }
        Ok(())
    }

    /// Applies one session entry.
    #[inline(never)]
    fn session_entry<M>(
        &mut self,
        machine: &mut M,
        run: &Run,
        entry: &EntryRef<'_>,
        results: &mut Results<O>,
    ) -> Result<Result<O, RequestError>, MachineError>
    where
        M: Applies<Output = O>,
    {
        let skipped = match self.admit(entry.index, entry.session.expect("called for entries of sessions"))? {
            Admission::Apply(session, series) => {
                self.batch(machine, &mut Commands::only(run, entry), results)?;
                let output = results.outputs.pop().expect("a batch of one command has one result, that was checked");
                let encoded = self.codec.expect("an admitted entry has a codec").encode(&output);
                if M::HAS_STORAGE {
                    self.keep_applied::<M>(session, series, Some(encoded), M::is_refused(&output));
                } else {
                    SessionTable::keep_result(&mut self.table, session, series, encoded);
                }
                return Ok(Ok(output));
            }
            Admission::Skip(result) => result,
            Admission::Answer(answer) => {
                results.answers.push((results.mixed.len(), Ok(answer)));
                Err(RequestError::OutcomeUnknown)
            }
        };
        if self.cursors.is_some() {
            results.omitted.push(entry.index);
        }
        Ok(skipped)
    }

    /// Records in the session table that an on-disk state machine has applied a command. If the cache is full, the
    /// command's result evicts older results, which a retry is less likely to need.
    fn keep_applied<M>(&mut self, session: SessionId, series: u64, result: Option<EncodedResult>, is_refused: bool)
    where
        M: Applies<Output = O>,
    {
        if let Some((codec, result)) = self.codec.zip(result.as_ref()) {
            let is_refusal =
                |old: &[u8]| codec.decode(Bytes::copy_from_slice(old)).is_ok_and(|output| M::is_refused(&output));
            SessionTable::make_room(&mut self.table, result.len(), is_refusal);
        }
        SessionTable::keep_applied(&mut self.table, session, series, result, is_refused);
    }

    /// Updates the session table with the entry at `index`, and decides whether the entry's command is applied.
    fn admit(&mut self, index: Index, call: SessionCall) -> Result<Admission<O>, MachineError> {
        let Some(codec) = self.codec else {
            // The proposer runs a version of this state machine that supports sessions and applies the entry. Skipping
            // the entry here would make the replicas diverge.
            let text = format!("entry {index} uses a session; implement session_results on every replica");
            return Err(MachineError::Sessions(text));
        };
        Ok(match call {
            SessionCall::Propose { session, series, responded_to } => {
                match SessionTable::propose(&mut self.table, index, session, series, responded_to) {
                    Verdict::Apply => Admission::Apply(session, series),
                    Verdict::Answered(_) if plant::is("session-retry-applied") => Admission::Apply(session, series),
                    Verdict::Expired if plant::is("evicted-session-applied") => Admission::Apply(session, series),
                    Verdict::Answered(bytes) => Admission::Skip(codec.decode(bytes)),
                    refused => {
                        sometimes!(matches!(refused, Verdict::Expired), "command-of-an-evicted-session");
                        Admission::Skip(Err(refused.error()))
                    }
                }
            }
            SessionCall::Register { sessions_max, history } => {
                let session = SessionTable::register(&mut self.table, index, history, sessions_max);
                Admission::Answer(SessionAnswer::Registered(session))
            }
            SessionCall::Close { session } => {
                Admission::Answer(SessionAnswer::Closed { existed: SessionTable::close(&mut self.table, session) })
            }
        })
    }

    /// Delivers the last slice's results. Registrations and closes use a completion of their own type.
    pub(super) fn complete(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        let Some(mut of_run) = self.results.take() else { return };
        if let Some((completion, first)) = results {
            of_run.complete(completion, first);
        }
        of_run.done();
    }

    /// Whether the group has neither a session table nor cursors, so that applying commands changes neither.
    pub(super) fn has_fixed_tables(&self) -> bool {
        self.table.is_none() && self.cursors.is_none()
    }

    /// The lineage, the session table and the cursors, encoded; empty when there are none.
    pub(super) fn sessions(&self) -> Vec<u8> {
        if plant::is("sessions-not-saved") {
            return Vec::new();
        }
        let sessions = self.table.as_ref().map(|table| table.encode()).unwrap_or_default();
        self.lineage.prepend_to(cursor::join_tables(sessions, self.cursors.as_ref()))
    }

    /// Notes that an in-memory state machine has accepted `split`.
    pub(super) fn accept_split(&mut self, split: &Split) {
        self.cursors.iter().for_each(|cursors| cursors.accept_split(split.index()));
        self.lineage.add(split.child(), split.index(), split.nonce.0);
    }

    pub(super) fn lineage(&self) -> Lineage {
        self.lineage.clone()
    }

    pub(super) fn cursors(&self) -> Option<Cursors> {
        self.cursors.clone()
    }

    pub(super) fn restore_sessions(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        let (lineage, tables) = Lineage::split_off(bytes)?;
        let (sessions, cursors) = cursor::split_tables(tables)?;
        self.table = if sessions.is_empty() { None } else { Some(Box::new(SessionTable::decode(sessions)?)) };
        (self.cursors, self.lineage) = (cursors, lineage);
        Ok(())
    }

    /// Combines the state machine's hash with the session table's hash.
    pub(super) fn state_hash(&self, machine: Option<u64>) -> Option<u64> {
        let hash = machine?;
        Some(self.table.as_ref().map_or(hash, |table| hash.rotate_left(17) ^ table.hash()))
    }
}
