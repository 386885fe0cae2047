//! One replica of a range, as an on-disk state machine.
//!
//! Invariants: a request runs only if the descriptor covers its span. One batch stores a command's writes, its index and its
//! reply, so a retry gets the same reply after a restart. No reply and no row depends on a measured size.

use super::message::{Description, Entry, Operation, Page, Query, Reply, Target};
use super::rows::Effects;
use super::snapshot::{self, View};
use super::{KEY_BYTES_MAX, RangeMachine, Rows, Space};
use crate::codec::{Blob, decode, encode, encode_output};
use crate::descriptor::Descriptor;
use crate::error::{Error, ErrorKind};
use crate::span::{Shown, Span};
use crate::store::{Order, Progress, ReadStore, Size, StoredRange};
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, OutputCodec, Postcard, RangeDescriptor, SavePart};
use longboat::{Split, SplitMethod, SplitRefusal, StopSignal};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;

/// The largest encoded output. Sessions keep outputs in memory.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The size at which a page of a scan ends.
const PAGE_BYTES: usize = 1 << 20;
/// What a log entry counts besides its command.
const ENTRY_BYTES: u64 = 64;
/// A replica reconsiders its size this many times while it writes `split_bytes`. A large span deletion counts as one.
const SIZE_STEPS: u64 = 1_024;

pub(crate) struct Replica<M> {
    space: Arc<Space>,
    group: GroupId,
    /// `None` until the group's first command or snapshot. Its size is not kept current.
    range: Option<StoredRange>,
    published: Option<RangeDescriptor>,
    progress: Progress,
    /// `progress.written` when the size was last reconsidered.
    noted: u64,
    /// The index through which the log is compacted next, and the size of the entries after it.
    log_tail: (Index, u64),
    /// No reply through this index is stored.
    forgotten: Index,
    machine: PhantomData<fn() -> M>,
}

impl<M: RangeMachine> Replica<M> {
    pub(crate) fn new(space: Arc<Space>, group: GroupId) -> Self {
        let (range, published, progress, noted, log_tail, forgotten) = Default::default();
        Self { space, group, range, published, progress, noted, log_tail, forgotten, machine: PhantomData }
    }

    /// Continues from a stored state.
    fn resume(&mut self, range: Option<StoredRange>, progress: Progress) {
        (self.progress, self.log_tail, self.forgotten) = (progress, (progress.applied, 0), Index::ZERO);
        self.set_range(range);
    }

    fn set_range(&mut self, range: Option<StoredRange>) {
        self.published =
            range.as_ref().map(|StoredRange { space, descriptor: Descriptor { span, generation, .. }, .. }| {
                RangeDescriptor::new(space, span.start().to_vec(), span.end().map(<[u8]>::to_vec), *generation)
            });
        self.range = range;
        self.note_resized();
    }

    fn note_resized(&mut self) {
        self.noted = self.progress.written;
        self.space.note_resized(self.group);
    }

    fn apply(&mut self, index: Index, operation: Operation<M::Command>) -> io::Result<Reply> {
        self.progress.applied = index;
        let storage = &self.space.storage;
        let (reply, effects) = match (operation, &self.range) {
            (Operation::Write(command), Some(range)) => write::<M>(storage.latest(), range, command)?,
            (Operation::Create, None) => return self.create(),
            (Operation::FixStart(key), Some(range)) if range.descriptor.span.start() == key => {
                let descriptor = Descriptor { is_fixed: true, ..range.descriptor.clone() };
                self.range = Some(storage.amend(self.group, descriptor, self.progress, encode(&Reply::NOTHING))?);
                return Ok(Reply::NOTHING);
            }
            (_, range) => (Reply::NotOwner(range.as_ref().map(|range| range.descriptor.clone())), Effects::default()),
        };
        let step = self.space.limits.split_bytes.div_ceil(SIZE_STEPS);
        let is_whole = |span: &Span| self.range.as_ref().is_some_and(|range| span.covers(&range.descriptor.span));
        let deleted = effects.deleted.iter().map(|span| if is_whole(span) { step * SIZE_STEPS } else { step });
        self.progress.written = deleted.chain([effects.bytes]).fold(self.progress.written, u64::wrapping_add);
        storage.apply(self.group, effects.batch, self.progress, (reply != Reply::DEFAULT).then(|| encode(&reply)))?;
        if self.progress.written.wrapping_sub(self.noted) >= step {
            self.note_resized();
        }
        Ok(reply)
    }

    /// The first entry of a group, which no session or change stream precedes.
    fn create(&mut self) -> io::Result<Reply> {
        let (space, storage) = (self.space.name.clone(), &self.space.storage);
        let (prefix, size) = (storage.new_prefix(), Some(Size::default()));
        let range = StoredRange { space, descriptor: Descriptor::FIRST, prefix, size };
        storage.replace(self.group, Some((range.clone(), self.progress)))?;
        self.set_range(Some(range));
        Ok(Reply::DEFAULT)
    }

    /// Keeps between half of `log_bytes` and all of it in the log.
    fn retain_log(&mut self, entry_bytes: usize) {
        let (through, bytes) = &mut self.log_tail;
        *bytes += entry_bytes as u64 + ENTRY_BYTES;
        if *bytes >= self.space.limits.log_bytes / 2 && self.space.compact_log(self.group, *through) {
            self.log_tail = (self.progress.applied, 0);
        }
    }

    fn split(&mut self, split: &Split, child: Option<GroupId>) -> Result<(), MachineError> {
        self.progress.applied = split.index();
        let range = self.space.storage.split(self.group, split.argument(), child, self.progress)?;
        self.set_range(Some(range));
        Ok(())
    }

    fn stored_reply(&self, index: Index) -> Result<Reply, MachineError> {
        let row = self.space.storage.reply(self.group, index)?;
        row.map_or(Ok(Reply::DEFAULT), |row| decode(&row).map_err(MachineError::user))
    }
}

fn write<M: RangeMachine>(
    store: &dyn ReadStore,
    range: &StoredRange,
    command: M::Command,
) -> io::Result<(Reply, Effects)> {
    let span = M::command_span(&command);
    if !range.descriptor.owns(&span) {
        return Ok((Reply::NotOwner(Some(range.descriptor.clone())), Effects::default()));
    }
    let mut rows = Rows::new(store, range.prefix, span);
    let output = M::apply(&mut rows, command);
    let outcome = rows.finish(output)?.and_then(|(output, effects)| match encode_output(&output)? {
        output if output.len() > OUTPUT_BYTES_MAX => {
            let detail = format!("the output has {} bytes, and the limit is {OUTPUT_BYTES_MAX}", output.len());
            Err(Error::new(ErrorKind::TooLarge, detail))
        }
        output if effects.batch.is_empty() => Ok((Reply::Unchanged(Blob(output)), effects)),
        output => Ok((Reply::Changed(Blob(output)), effects)),
    });
    Ok(outcome.unwrap_or_else(|error| (Reply::refused(error), Effects::default())))
}

/// Returns the encoded answer, or `None` if the range does not own the query's keys.
fn read<M: RangeMachine>(
    store: &dyn ReadStore,
    range: &StoredRange,
    query: Query,
) -> io::Result<Option<Result<Vec<u8>, Error>>> {
    let StoredRange { descriptor, prefix, size, .. } = range;
    Ok(match query {
        Query::Lookup(Blob(query)) => {
            let query: M::Query = match decode(&query) {
                Ok(query) => query,
                Err(error) => return Ok(Some(Err(error))),
            };
            let span = M::query_span(&query);
            if !descriptor.owns(&span) {
                return Ok(None);
            }
            let rows = Rows::new(store, *prefix, span);
            let answer = M::lookup(&rows, query);
            Some(rows.finish(answer)?.and_then(|(answer, _)| encode_output(&answer)))
        }
        Query::Describe(key) if descriptor.span.contains(&key) => {
            Some(encode_output(&Description { descriptor: descriptor.clone(), bytes: size.map(|size| size.bytes) }))
        }
        Query::Scan { span, is_reverse, rows_max } if Target::of(&span, is_reverse).is_in(&descriptor.span) => {
            Some(encode_output(&page(store, range, &span, is_reverse, rows_max as usize)?))
        }
        Query::Describe(_) | Query::Scan { .. } => None,
    })
}

fn page(
    store: &dyn ReadStore,
    range: &StoredRange,
    span: &Span,
    is_reverse: bool,
    rows_max: usize,
) -> io::Result<Page> {
    let (own, order) = (&range.descriptor.span, if is_reverse { Order::Descending } else { Order::Ascending });
    let mut rest = if is_reverse { Some(span.before(own.start())) } else { span.beyond(own) };
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in range.prefix.scan(store, &span.intersection(own), order) {
        let (key, value) = row?;
        bytes += key.len() + value.len() + 2;
        let is_last = rows.len() + 1 >= rows_max || bytes >= PAGE_BYTES;
        if is_last {
            rest = Some(if is_reverse { span.before(&key) } else { span.after(&key) });
        }
        rows.push((Blob(key), Blob(value)));
        if is_last {
            break;
        }
    }
    Ok(Page { rows, rest: rest.filter(|rest| !rest.is_empty()) })
}

/// Describes why no range may start at `key`, if so.
pub(crate) fn check_boundary<M: RangeMachine>(key: &[u8]) -> Result<(), String> {
    // One more, for the end of the longest key's span.
    if key.len() > KEY_BYTES_MAX + 1 {
        return Err(format!("the boundary has {} bytes, and a key at most {KEY_BYTES_MAX}", key.len()));
    }
    match M::partition(key) {
        partition if partition == key => Ok(()),
        partition => Err(format!("the boundary {} is inside the partition {}", Shown(key), Shown(partition))),
    }
}

impl<M: RangeMachine> DiskMachine for Replica<M> {
    type Command = Entry<M>;
    type Output = Postcard<Reply>;
    type Query = Postcard<Query>;
    type Answer = Postcard<Reply>;
    type Reader = (Arc<Space>, GroupId);
    type View = View;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        let view = self.space.storage.view();
        let (range, progress) = (StoredRange::read(&*view, self.group)?, Progress::read(&*view, self.group)?);
        self.space.set_open(self.group, true);
        self.resume(range, progress);
        Ok(self.progress.applied)
    }

    fn reader(&self) -> Self::Reader {
        (Arc::clone(&self.space), self.group)
    }

    fn lookup((space, group): &Self::Reader, Postcard(query): Self::Query) -> Result<Self::Answer, MachineError> {
        let view = space.storage.view();
        let Some(range) = StoredRange::read(&*view, *group)? else { return Ok(Postcard(Reply::NotOwner(None))) };
        Ok(Postcard(match read::<M>(&*view, &range, query)? {
            Some(Ok(answer)) => Reply::Unchanged(Blob(answer)),
            Some(Err(error)) => Reply::refused(error),
            None => Reply::NotOwner(Some(range.descriptor)),
        }))
    }

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Entry<M>>,
        outputs: &mut Vec<Self::Output>,
    ) -> Result<(), MachineError> {
        for (index, Entry { operation, bytes }) in commands {
            outputs.push(Postcard(self.apply(index, operation)?));
            self.retain_log(bytes.len());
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
        let (range, progress) = snapshot::recover(&self.space, self.group, input)?.unzip();
        self.resume(range, progress.unwrap_or_default());
        Ok(())
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        let key = split.argument();
        match self.range.as_ref().map(|range| &range.descriptor.span) {
            Some(span) if span.contains(key) && span.start() != key => {
                check_boundary::<M>(key).map_err(SplitRefusal::rejected)
            }
            _ => Err(SplitRefusal::rejected(format!("the key {} is not inside the range", Shown(key)))),
        }
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod, MachineError> {
        self.split(split, Some(split.child())).map(|()| SplitMethod::InPlace)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.split(split, None)
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        self.published.as_ref()
    }

    /// Hosts of different builds compare this, so neither the function nor its input may ever change.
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

    /// Watches omit every command that wrote nothing.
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
        self.space.set_open(self.group, false);
        Ok(())
    }
}
