//! One replica of a range, as an on-disk state machine.
//!
//! Invariants: a request runs only if the range serves its whole span. One batch stores a command's writes, its index
//! and its reply, so a retry gets the same reply after a restart. No reply and no row depends on a measured size.

use super::log_size::LogSize;
use super::request::{Request, Shared};
use super::snapshot::{self, View};
use super::{Space, command, query};
use crate::host::changes::Recorder;
use crate::host::rest;
use crate::host::store::{Progress, Size, StoredRange};
use crate::model::codec::{Blob, decode, encode};
use crate::model::descriptor::Descriptor;
use crate::model::error::ErrorKind;
use crate::model::machine::{RangeMachine, check_boundary};
use crate::model::message::{Entry, Operation, Query, Reply};
use crate::model::rows::Effects;
use crate::model::span::Shown;
use crate::model::step::{MERGE_BYTES_MAX, Step, Verdict};
use crate::model::store::{Order, Row, size_of_rows};
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, OutputCodec, Postcard, RangeDescriptor, SavePart};
use longboat::{GroupEpoch, Split, SplitMethod, SplitRefusal, StopSignal};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;

/// A replica reconsiders its size this many times while it writes `split_bytes`.
const SIZE_STEPS: u64 = 1_024;
/// Each deleted byte counts as this many written bytes towards the next measurement, so that a range's reported size is
/// at most a third too large.
const DELETION_WEIGHT: u64 = 2;

pub(crate) struct Replica<M> {
    space: Arc<Space>,
    group: GroupId,
    shared: Arc<Shared>,
    recorder: Arc<Recorder>,
    /// `None` until the group's first command or snapshot. The size in this field is not kept current.
    range: Option<StoredRange>,
    published: Option<RangeDescriptor>,
    progress: Progress,
    /// `progress.written` when the size was last reconsidered.
    noted: u64,
    log: LogSize,
    /// The stored replies to all commands up to this index have been deleted.
    forgotten: Index,
    /// The index at which the replica last reported its activity to [`rest`].
    active_at: Index,
    machine: PhantomData<fn() -> M>,
}

impl<M: RangeMachine> Replica<M> {
    pub(crate) fn new(space: Arc<Space>, group: GroupId) -> Self {
        let (range, published, progress, noted, log, forgotten, active_at) = Default::default();
        let shared = Arc::new(Shared::new(Arc::clone(&space), group));
        Self {
            space,
            group,
            shared,
            recorder: Arc::default(),
            range,
            published,
            progress,
            noted,
            log,
            forgotten,
            active_at,
            machine: PhantomData,
        }
    }

    /// Continues from a stored state.
    fn resume(&mut self, range: Option<StoredRange>, progress: Progress) {
        (self.progress, self.log, self.forgotten) = (progress, LogSize::after(progress.applied), Index::ZERO);
        self.noted = progress.written;
        self.shared.start_mark(range.as_ref(), progress.applied);
        self.set_range(range);
        self.note_active();
    }

    fn note_active(&mut self) {
        self.active_at = self.progress.applied;
        self.space.written.add(self.group);
    }

    fn set_range(&mut self, range: Option<StoredRange>) {
        self.published = range.as_ref().map(|range| range.descriptor.published(&range.space));
        match &range {
            Some(range) => self.space.changed(self.group, &range.descriptor),
            None => self.space.closed(self.group),
        }
        self.space.recorders.reset(self.group, &self.recorder, range.as_ref().map(|range| &range.descriptor));
        self.range = range;
    }

    fn apply(&mut self, index: Index, operation: Operation<M::Command>, is_watched: bool) -> io::Result<Reply> {
        self.progress.applied = index;
        let Some(range @ StoredRange { descriptor, .. }) = &self.range else {
            return match operation {
                Operation::Create => self.create(Descriptor::FIRST),
                Operation::FixStart(key) => self.create(Descriptor::for_gap(key)),
                _ => self.refuse(Reply::NotOwner(None)),
            };
        };
        let is_fixed = matches!(operation, Operation::FixStart(_));
        let request = Request { replica: &self.shared, store: self.space.storage.latest(), range, index: Some(index) };
        match (operation, Reply::unless_serving(descriptor)) {
            (Operation::Step(step), _) => self.step(range.clone(), *step),
            (_, Some(refusal)) => self.refuse(refusal),
            (Operation::Write(command), None) => {
                let (reply, effects) = command::write::<M>(request, command)?;
                self.store(reply, effects)
            }
            // A watch's consumer tells changes apart by their log index.
            (Operation::WriteMany(_), None) if is_watched => {
                self.refuse(Reply::Refused(ErrorKind::Failed, "a range with a watch takes single commands".to_owned()))
            }
            (Operation::WriteMany(commands), None) => {
                let (reply, effects) = command::write_many::<M>(request, commands)?;
                self.store(reply, effects)
            }
            (Operation::FixStart(key) | Operation::ReleaseStart(key), None) if descriptor.span.start() == key => {
                if !descriptor.is_idle() {
                    return self.refuse(Reply::Paused);
                }
                let descriptor = Descriptor { is_fixed, generation: descriptor.generation + 1, ..descriptor.clone() };
                self.amend(descriptor, None, Reply::NOTHING)
            }
            (_, None) => self.refuse(Reply::NotOwner(Some(Box::new(descriptor.clone())))),
        }
    }

    fn refuse(&mut self, reply: Reply) -> io::Result<Reply> {
        self.store(reply, Effects::default())
    }

    fn store(&mut self, reply: Reply, effects: Effects) -> io::Result<Reply> {
        let space = &self.space;
        let split_bytes = space.limits.split_bytes;
        let deletions = effects.batch.deletions(space.storage.latest());
        let (deleted, size_before) = match &deletions {
            // A span deletion may have removed all rows of the range, so it counts as a change of `split_bytes`.
            Some(deletions) if deletions.has_spans => (split_bytes, self.estimate_size()?),
            Some(deletions) => (DELETION_WEIGHT * deletions.row_bytes, 0),
            None => (0, 0),
        };
        self.progress.written = self.progress.written.wrapping_add(effects.bytes).wrapping_add(deleted);
        let stored = (reply != Reply::DEFAULT).then(|| encode(&reply));
        self.log.add_reply(stored.as_ref().map_or(0, Vec::len));
        if let Some(range) = &self.range {
            self.recorder.record(range.prefix, &effects.batch);
        }
        space.storage.apply(self.group, effects.batch, self.progress, stored)?;
        if let Some((deletions, range)) = deletions.zip(self.range.as_ref()) {
            space.storage.garbage.add_deleted(
                self.group,
                range.prefix,
                deletions.span,
                deletions.row_bytes,
                size_before,
            );
            space.note_shrunk(self.group);
        }
        if self.progress.written.wrapping_sub(self.noted) >= split_bytes.div_ceil(SIZE_STEPS) {
            self.noted = self.progress.written;
            space.note_busy(self.group);
        }
        Ok(reply)
    }

    fn measured_size(&self) -> io::Result<Option<Size>> {
        Ok(StoredRange::read(self.space.storage.latest(), self.group)?.and_then(|range| range.size))
    }

    /// The last measurement plus the later writes, unless those writes include a span deletion.
    fn estimate_size(&self) -> io::Result<u64> {
        let split_bytes = self.space.limits.split_bytes;
        let Some(size) = self.measured_size()? else { return Ok(split_bytes) };
        let written = self.progress.written.wrapping_sub(size.written);
        Ok(if written < split_bytes { size.bytes + written } else { size.bytes })
    }

    fn step(&mut self, range: StoredRange, step: Step) -> io::Result<Reply> {
        let reply = |descriptor: &Descriptor| Reply::Unchanged(Blob(encode(descriptor)));
        let Some(next) = range.descriptor.after(&step) else { return self.refuse(reply(&range.descriptor)) };
        let (reply, group) = (reply(&next), self.group);
        match &step {
            Step::FinishCommit(merge) => {
                tracing::info!(%group, source = %merge.source, span = %next.span, "a merge has finished");
            }
            Step::FinishAbort(merge) => tracing::info!(%group, source = %merge.source, "a merge was aborted"),
            // The revived range's rows may be older than the changes that a watch has delivered, so the reply is
            // `Changed`, which watches report.
            Step::Obey(_, Verdict::Revive) => {
                return self.amend(next.clone(), None, Reply::Changed(Blob(encode(&next))));
            }
            _ => {}
        }
        let Step::Commit(merge, added) = step else { return self.amend(next, None, reply) };
        let added = Vec::from_iter(added.into_iter().map(|(Blob(key), Blob(value))| (key, value)));
        let room = MERGE_BYTES_MAX.checked_sub(size_of_rows(&added));
        match room.map(|room| range.rows(self.space.storage.latest(), room)).transpose()?.flatten() {
            Some(own) => self.amend(next, Some(own.into_iter().chain(added).collect()), reply),
            None => self.step(range, Step::Abort(merge)),
        }
    }

    fn amend(&mut self, descriptor: Descriptor, rows: Option<Vec<Row>>, reply: Reply) -> io::Result<Reply> {
        let range = self.space.storage.amend(self.group, descriptor, rows, self.progress, Some(encode(&reply)))?;
        self.set_range(Some(range));
        Ok(reply)
    }

    /// Applies the first entry of a group. No session or change stream precedes this entry.
    fn create(&mut self, descriptor: Descriptor) -> io::Result<Reply> {
        let (space, storage) = (self.space.name.clone(), &self.space.storage);
        let (prefix, size) = (storage.new_prefix(), Some(Size::default()));
        let range = StoredRange { space, descriptor, prefix, size };
        storage.replace(self.group, Some((range.clone(), self.progress)))?;
        self.set_range(Some(range));
        Ok(Reply::DEFAULT)
    }

    /// Keeps between half of `log_bytes` and all of `log_bytes` in the log. The engine keeps more for a follower that
    /// needs the entries, up to the size of the range.
    fn retain_log(&mut self, entry_bytes: usize) -> io::Result<()> {
        self.log.add_entry(entry_bytes);
        let Some(through) = self.log.due(self.space.limits.log_bytes / 2) else { return Ok(()) };
        let Some(replica) = self.space.replica(self.group) else { return Ok(()) };
        // Writes since the last measurement may only have overwritten rows, so they are not added to the range's size
        // here.
        let range_bytes = self.measured_size()?.map_or(self.space.limits.split_bytes / 2, |size| size.bytes);
        replica.published.prefer_log_after(self.log.start_of_last(range_bytes, replica.published.start()));
        if self.space.snapshot(self.group, Some(through)) {
            self.log.close_segment(self.progress.applied);
            self.note_active();
        }
        Ok(())
    }

    fn split(&mut self, split: &Split, keeps_child: bool) -> Result<(), MachineError> {
        self.progress.applied = split.index();
        let range = self.space.storage.split(self.group, split, keeps_child, self.progress)?;
        self.space.note_busy(self.group);
        self.set_range(Some(range));
        Ok(())
    }

    fn stored_reply(&self, index: Index) -> Result<Reply, MachineError> {
        let row = self.space.storage.reply(self.group, index)?;
        row.map_or(Ok(Reply::DEFAULT), |row| decode(&row).map_err(MachineError::user))
    }
}

impl<M: RangeMachine> DiskMachine for Replica<M> {
    type Command = Entry<M>;
    type Output = Postcard<Reply>;
    type Query = Postcard<Query>;
    type Answer = Postcard<Reply>;
    type Reader = Arc<Shared>;
    type View = View;
    const MERGES: bool = true;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        let view = self.space.storage.view();
        let (range, progress) = (StoredRange::read(&*view, self.group)?, Progress::read(&*view, self.group)?);
        self.resume(range, progress);
        Ok(self.progress.applied)
    }

    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.shared)
    }

    fn lookup(replica: &Self::Reader, Postcard(query): Self::Query) -> Result<Self::Answer, MachineError> {
        let answer = query::answer::<M>(replica, query);
        Ok(Postcard(answer.inspect_err(|error| replica.space.lookup_failed(replica.group, error))?))
    }

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Entry<M>>,
        outputs: &mut Vec<Self::Output>,
    ) -> Result<(), MachineError> {
        let is_watched = commands.has_cursors();
        for (index, Entry { operation, bytes }) in commands {
            outputs.push(Postcard(self.apply(index, operation, is_watched)?));
            self.retain_log(bytes.len())?;
        }
        // Activity is reported more often than a snapshot is worthwhile, so that few entries follow the last report.
        if self.progress.applied.0 >= self.active_at.0 + rest::ENTRIES_MIN / 4 {
            self.note_active();
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(self.space.storage.sync()?)
    }

    fn prepare(&mut self) -> Result<View, MachineError> {
        Ok(View::new(self.space.storage.view(), self.range.as_ref(), self.progress.applied))
    }

    fn save_part(view: &mut View, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        Ok(view.save_part(out)?)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.shared.suspend_mark();
        let (range, progress) = snapshot::recover(&self.space, self.group, input)?.unzip();
        self.resume(range, progress.unwrap_or_default());
        Ok(())
    }

    fn enter_epoch(&mut self, epoch: GroupEpoch) -> Result<(), MachineError> {
        if let Some(range) = self.range.as_ref().filter(|range| range.descriptor.standing.epoch != epoch) {
            let descriptor = range.descriptor.in_epoch(epoch);
            let range = self.space.storage.amend(self.group, descriptor, None, self.progress, None)?;
            self.set_range(Some(range));
        }
        Ok(())
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        let key = split.argument();
        match self.range.as_ref().map(|range| &range.descriptor) {
            Some(descriptor) if !descriptor.is_idle() => {
                Err(SplitRefusal::rejected("the range is merging, or checking its keys"))
            }
            Some(Descriptor { span, .. }) if span.contains(key) && span.start() != key => {
                check_boundary::<M>(key).map_err(SplitRefusal::rejected)
            }
            _ => Err(SplitRefusal::rejected(format!("the key {} is not inside the range", Shown(key)))),
        }
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod, MachineError> {
        self.split(split, true).map(|()| SplitMethod::InPlace)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.split(split, false)
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        self.published.as_ref()
    }

    /// Hosts of different builds compare this hash, so neither the function nor its input may ever change.
    fn state_hash(&self) -> Option<u64> {
        let (StoredRange { descriptor, prefix, .. }, mut hasher) = (self.range.as_ref()?, SipHasher13::new());
        hasher.write(&encode(descriptor));
        for row in prefix.scan(self.space.storage.latest(), &descriptor.span, Order::Bulk) {
            for bytes in <[_; 2]>::from(row.ok()?) {
                hasher.write(&(bytes.len() as u64).to_le_bytes());
                hasher.write(&bytes);
            }
        }
        Some(hasher.finish())
    }

    fn session_results() -> Option<OutputCodec<Self::Output>> {
        Some(OutputCodec::new())
    }

    /// Watches omit every command that wrote nothing, and every step but a revival.
    fn is_refused(output: &Self::Output) -> bool {
        !matches!(output.0, Reply::Changed(_))
    }

    fn was_refused(&self, index: Index) -> Result<bool, MachineError> {
        Ok(Self::is_refused(&Postcard(self.stored_reply(index)?)))
    }

    fn stored_output(&self, index: Index) -> Result<Option<Self::Output>, MachineError> {
        Ok(Some(Postcard(self.stored_reply(index)?)))
    }

    fn forget_refusals(&mut self, through: Index) -> Result<(), MachineError> {
        self.space.storage.forget_replies(self.group, self.forgotten, through)?;
        self.forgotten = self.forgotten.max(through);
        Ok(())
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.space.closed(self.group);
        self.space.recorders.reset(self.group, &self.recorder, None);
        Ok(())
    }
}
