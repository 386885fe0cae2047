//! Builds runs from chunks of entries.
//!
//! A host with thousands of groups seals many runs of one small entry. Both the chunk and the run store such an entry
//! inline, without allocating. A somewhat larger run takes one allocation for its bytes and reference count.

use super::memory::{Memory, SMALL_BYTES};
use super::{
    DESCRIPTOR_BYTES, EntryKind, Origin, RUN_ENTRIES_MAX, RUN_HEADER_BYTES, RUN_PAYLOAD_BYTES_MAX, RUN_VERSION,
};
use super::{Run, SUMMED_BYTES, le32, le64};
use crate::crc::{crc32c_through, crc32c_words};
use crate::ids::{Index, LogPos, Term};
use crate::log::payload::PayloadCodec;
use crate::log::session::{FLAG_SESSION, SESSION_BYTES, SessionCall};
use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use std::cell::RefCell;

/// Descriptors that a chunk stores inline.
const INLINE_ENTRIES: usize = 1;
/// The descriptor capacity reserved at the second entry. More entries are then likely, and sealing frees unused
/// capacity.
const FIRST_ENTRIES: usize = 16;
/// The initial capacity for a first entry's payload, in bytes.
const FIRST_PAYLOAD_BYTES: usize = 256;
/// The payload capacity reserved at the second entry, in bytes.
const MANY_PAYLOAD_BYTES: usize = 512;
/// The most capacity that the thread-local scratch buffer retains, in bytes.
const KEPT_BYTES_MAX: usize = 4096;
/// The payload size up to which a run's head (header and descriptors) and its payloads share one allocation. Copying
/// this much is cheaper than keeping a second allocation, with its unused capacity, for the run's lifetime.
pub(super) const TOGETHER_BYTES_MAX: usize = 1024;
/// The most payload bytes that a single-entry chunk stores inline. `TINY_BYTES` is the same limit for a run.
const FEW_BYTES: usize = MEDIUM_BYTES - RUN_HEADER_BYTES - DESCRIPTOR_BYTES;
const TINY_BYTES: usize = SMALL_BYTES - RUN_HEADER_BYTES - DESCRIPTOR_BYTES;
/// Size classes of runs stored next to their reference count. Each size plus the reference count and the allocator's
/// header is a power of two.
const MEDIUM_BYTES: usize = 228;
const LARGE_BYTES: usize = 484;

/// The bytes of a run of moderate length.
struct Together<const N: usize> {
    len: u32,
    bytes: [u8; N],
}

impl<const N: usize> AsRef<[u8]> for Together<N> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len as usize]
    }
}

thread_local! {
    /// Scratch buffer for a chunk's first payload, whose length is not known in advance.
    static FIRST: RefCell<BytesMut> = RefCell::default();
}

/// The payloads of a chunk.
#[derive(Debug)]
enum Payloads {
    /// The payload of at most one entry, stored inline.
    Few { len: u8, bytes: [u8; FEW_BYTES] },
    /// Any number of payloads, in a heap buffer.
    Many(BytesMut),
}

impl Default for Payloads {
    fn default() -> Self {
        Self::Few { len: 0, bytes: [0; FEW_BYTES] }
    }
}

impl Payloads {
    #[inline]
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Few { len, bytes } => &bytes[..usize::from(*len)],
            Self::Many(bytes) => bytes,
        }
    }

    fn truncate(&mut self, to: usize) {
        match self {
            Self::Few { len, .. } => *len = to as u8,
            Self::Many(bytes) => bytes.truncate(to),
        }
    }

    /// Empties the payloads, and returns their heap buffer if they have one.
    #[inline]
    fn take(&mut self) -> Option<BytesMut> {
        if let Self::Few { len, .. } = self {
            *len = 0;
            return None;
        }
        let many = std::mem::take(self.many());
        *self = Self::default();
        Some(many)
    }

    /// Stores the payload of the chunk's first entry. Copies it inline if it is short, and otherwise takes over the
    /// buffer `written`.
    #[inline]
    fn set_first(&mut self, written: &mut BytesMut) {
        if let Self::Few { len, bytes } = self
            && let Some(few) = bytes.get_mut(..written.len())
        {
            few.copy_from_slice(written);
            *len = written.len() as u8;
        } else {
            *self = Self::Many(std::mem::take(written));
        }
    }

    /// Returns the heap buffer, after moving an inline payload into it.
    fn many(&mut self) -> &mut BytesMut {
        if let Self::Few { .. } = self {
            let mut many = BytesMut::with_capacity(MANY_PAYLOAD_BYTES);
            many.put_slice(self.as_slice());
            *self = Self::Many(many);
        }
        let Self::Many(many) = self else { unreachable!("converted above") };
        many
    }
}

/// A guard that truncates a payload area to `from` when dropped, even if the code that writes to the area panics.
struct Undo<'a> {
    payload: &'a mut BytesMut,
    from: usize,
}

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        self.payload.truncate(self.from);
    }
}

/// An open chunk: entries gathered before they are assigned a term and log indexes. Sealing turns it into a [`Run`].
#[derive(Debug, Default)]
pub struct RunBuilder {
    pub(super) descriptors: SmallVec<[u8; DESCRIPTOR_BYTES], INLINE_ENTRIES>,
    payloads: Payloads,
    sessions: Vec<u8>,
}

impl RunBuilder {
    /// An empty chunk.
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    /// The payloads of the chunk's entries.
    #[inline]
    pub(super) fn payload(&self) -> &[u8] {
        self.payloads.as_slice()
    }

    /// A chunk with the entries of `run`, to propose them again.
    pub fn reopen(run: &Run) -> Self {
        let mut chunk = Self::new();
        for entry in run.entries() {
            let write = |out: &mut BytesMut| out.put_slice(entry.payload);
            let pushed = chunk.push_entry(entry.kind, (entry.session, entry.codec), entry.sequence, usize::MAX, write);
            pushed.expect("there is no length limit");
        }
        if run.is_control() {
            chunk.descriptors[0][0] = super::control::KIND_CONTROL;
        }
        chunk
    }

    /// The number of entries so far.
    #[inline]
    pub fn count(&self) -> usize {
        self.descriptors.len()
    }

    /// Whether there is no entry yet.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.descriptors.is_empty()
    }

    /// The encoded size of the run that sealing this chunk would produce, in bytes.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let header = if self.is_empty() { 0 } else { RUN_HEADER_BYTES };
        header + self.descriptors.len() * DESCRIPTOR_BYTES + self.sessions.len() + self.payload_bytes()
    }

    /// Reserves capacity for `entries` more entries like the last entry, up to `encoded_bytes_max`. Growing by doubling
    /// would copy the payloads again and take twice the memory.
    pub fn expect_more(&mut self, entries: usize, encoded_bytes_max: usize) {
        let Some(last) = self.descriptors.last() else { return };
        let len = le32(last, 4) as usize;
        let left = encoded_bytes_max.saturating_sub(self.encoded_len());
        if left == 0 {
            return;
        }
        if matches!(&self.payloads, Payloads::Many(payload) if payload.capacity() - payload.len() >= len) {
            return;
        }
        // Add one, because the chunk's last entry is allowed to exceed the byte limit.
        let entries = entries.min(left / (len + DESCRIPTOR_BYTES) + 1);
        self.payloads.many().reserve(entries * len);
        self.descriptors.reserve(entries);
    }

    /// Adds an entry whose payload `write` appends to the buffer that it is given. Returns the payload's length.
    ///
    /// When the payload is longer than `bytes_max`, or `write` panics, the chunk is as it was before.
    ///
    /// # Errors
    /// The length of a payload that is too long.
    ///
    /// Panics when the chunk is full: callers bound chunks far below [`RUN_ENTRIES_MAX`] and [`RUN_PAYLOAD_BYTES_MAX`].
    pub fn push_with(
        &mut self,
        kind: EntryKind,
        sequence: u64,
        bytes_max: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<usize, usize> {
        self.push_entry(kind, (None, PayloadCodec::Plain), sequence, bytes_max, write)
    }

    /// Adds a command, with or without a session, whose payload is already encoded with `codec`.
    pub fn push_coded(&mut self, call: Option<SessionCall>, codec: PayloadCodec, sequence: u64, payload: &[u8]) {
        let write = |out: &mut BytesMut| out.put_slice(payload);
        let pushed = self.push_entry(EntryKind::Command, (call, codec), sequence, RUN_PAYLOAD_BYTES_MAX, write);
        assert!(pushed.is_ok(), "payload too large: {} bytes", payload.len());
    }

    /// Adds a command that belongs to a session. See [`RunBuilder::push_with`].
    ///
    /// # Errors
    /// The length of a payload that is too long.
    pub fn push_session_with(
        &mut self,
        call: SessionCall,
        sequence: u64,
        bytes_max: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<usize, usize> {
        self.push_entry(EntryKind::Command, (Some(call), PayloadCodec::Plain), sequence, bytes_max, write)
    }

    fn push_entry(
        &mut self,
        kind: EntryKind,
        (call, codec): (Option<SessionCall>, PayloadCodec),
        sequence: u64,
        bytes_max: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<usize, usize> {
        assert!(self.count() < RUN_ENTRIES_MAX, "chunk is full: {} entries", self.count());
        let len = match &mut self.payloads {
            Payloads::Few { .. } if self.descriptors.is_empty() => self.write_first(bytes_max, write)?,
            payloads => {
                let payload = payloads.many();
                let mut undo = Undo { from: payload.len(), payload };
                write(undo.payload);
                let len = undo.payload.len() - undo.from;
                if len > bytes_max {
                    return Err(len);
                }
                undo.from = undo.payload.len();
                len
            }
        };
        assert!(self.payload_bytes() <= RUN_PAYLOAD_BYTES_MAX, "chunk too large: {} bytes", self.payload_bytes());
        if let Some(call) = call {
            self.sessions.put_slice(&call.encode());
        }
        self.describe(kind, (call.map_or(0, |call| call.flags()), codec), sequence, len);
        Ok(len)
    }

    /// Adds the descriptor of an entry whose payload has already been written.
    #[inline]
    fn describe(&mut self, kind: EntryKind, (flags, codec): (u8, PayloadCodec), sequence: u64, len: usize) {
        // The descriptor is assembled as one integer, because copying it right after bytewise writes would stall the
        // CPU's store forwarding.
        let front = u64::from(kind as u8) | u64::from(flags) << 8 | u64::from(codec as u8) << 16 | (len as u64) << 32;
        let d = (u128::from(front) | u128::from(sequence) << 64).to_le_bytes();
        if self.descriptors.len() == INLINE_ENTRIES && !self.descriptors.spilled() {
            self.descriptors.reserve(FIRST_ENTRIES);
        }
        self.descriptors.push(d);
    }

    /// Writes the payload of the chunk's first entry. Leaves the chunk unchanged if `write` panics.
    fn write_first(&mut self, bytes_max: usize, write: impl FnOnce(&mut BytesMut)) -> Result<usize, usize> {
        FIRST.with(|first| {
            // The shared buffer is already in use only if a `write` callback fills another chunk.
            let (mut shared, mut own) = (first.try_borrow_mut(), BytesMut::new());
            let written = shared.as_deref_mut().unwrap_or(&mut own);
            written.clear();
            if written.capacity() < FIRST_PAYLOAD_BYTES {
                *written = BytesMut::with_capacity(FIRST_PAYLOAD_BYTES);
            }
            write(written);
            let len = written.len();
            if len <= bytes_max {
                self.payloads.set_first(written);
            }
            if written.capacity() > KEPT_BYTES_MAX {
                *written = BytesMut::new();
            }
            if len <= bytes_max { Ok(len) } else { Err(len) }
        })
    }

    /// Adds an entry with a copy of `payload`.
    pub fn push(&mut self, kind: EntryKind, sequence: u64, payload: &[u8]) {
        if self.is_empty() {
            if let Payloads::Few { len, bytes } = &mut self.payloads
                && let Some(few) = bytes.get_mut(..payload.len())
            {
                few.copy_from_slice(payload);
                *len = payload.len() as u8;
                return self.describe(kind, (0, PayloadCodec::Plain), sequence, payload.len());
            }
            if payload.len() > FIRST_PAYLOAD_BYTES {
                self.payloads = Payloads::Many(BytesMut::with_capacity(payload.len()));
            }
        }
        let pushed = self.push_with(kind, sequence, RUN_PAYLOAD_BYTES_MAX, |out| out.put_slice(payload));
        assert!(pushed.is_ok(), "payload too large: {} bytes", payload.len());
    }

    /// Cuts the chunk back to its first `count` entries, whose payloads have `payload_bytes` in all.
    pub fn truncate(&mut self, count: usize, payload_bytes: usize) {
        assert!(count <= self.count() && payload_bytes <= self.payload_bytes(), "cannot truncate past the chunk's end");
        if count < self.count() {
            self.descriptors.truncate(count);
            if !self.sessions.is_empty() {
                let kept = self.descriptors.iter().filter(|d| d[1] & FLAG_SESSION != 0);
                self.sessions.truncate(kept.count() * SESSION_BYTES);
            }
            self.payloads.truncate(payload_bytes);
        }
    }

    /// Bytes of all payloads so far.
    #[inline]
    pub fn payload_bytes(&self) -> usize {
        self.payloads.as_slice().len()
    }

    /// The payload capacity, in bytes.
    #[cfg(test)]
    pub(super) fn payload_room(&self) -> usize {
        match &self.payloads {
            Payloads::Few { .. } => FEW_BYTES,
            Payloads::Many(bytes) => bytes.capacity(),
        }
    }

    /// Assigns the entries their log position and empties the chunk. Panics if the chunk is already empty.
    ///
    /// Takes a reference, because moving a freshly written chunk would stall store forwarding.
    pub fn seal(&mut self, term: Term, first: Index, origin: Origin) -> Run {
        assert!(!self.is_empty(), "sealing an empty chunk");
        if let (Payloads::Few { len, bytes }, [descriptor], true) =
            (&mut self.payloads, &self.descriptors[..], self.sessions.is_empty())
            && usize::from(*len) <= TINY_BYTES
        {
            let words = [le64(descriptor, 0), le64(descriptor, 8)];
            let len = usize::from(std::mem::take(len));
            self.descriptors.clear();
            return one(words, bytes, len, LogPos::new(term, first), origin);
        }
        let run = self.seal_many(LogPos::new(term, first), origin);
        (self.descriptors, self.sessions) = Default::default();
        run
    }

    fn seal_many(&mut self, at: LogPos, origin: Origin) -> Run {
        let parts = [self.descriptors.as_flattened(), &self.sessions[..], self.payloads.as_slice()];
        let (session_bytes, payload_len) = (self.sessions.len(), parts[2].len());
        let head_len = RUN_HEADER_BYTES + parts[0].len() + session_bytes;
        let (has_config, bytes) = match head_len + payload_len {
            len if len <= SMALL_BYTES => {
                let run = small(parts, at, origin);
                self.payloads.take();
                return run;
            }
            len if len <= MEDIUM_BYTES => together::<MEDIUM_BYTES>(parts, at, origin),
            len if len <= LARGE_BYTES => together::<LARGE_BYTES>(parts, at, origin),
            len => {
                let is_together = payload_len <= TOGETHER_BYTES_MAX;
                let mut bytes = Vec::with_capacity(if is_together { len } else { head_len });
                bytes.resize(RUN_HEADER_BYTES, 0);
                parts[..if is_together { 3 } else { 2 }].iter().for_each(|part| bytes.extend_from_slice(part));
                let has_config = fill_in(&mut bytes[..head_len], session_bytes, at, origin, parts[2]);
                (has_config, Bytes::from(bytes))
            }
        };
        let apart = self.payloads.take().filter(|_| payload_len > 0 && bytes.len() == head_len).map(BytesMut::freeze);
        Run { memory: Memory::shared(head_len, has_config, bytes, apart) }
    }
}

/// Writes a run's head, session side array and payload into `bytes`. Returns the length of the head, and whether the
/// run has a config entry.
fn fill_together(bytes: &mut [u8], parts: [&[u8]; 3], first: LogPos, origin: Origin) -> (usize, bool) {
    let mut at = RUN_HEADER_BYTES;
    for part in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    let [_, sessions, payload] = parts;
    let has_config = fill_in(&mut bytes[..at - payload.len()], sessions.len(), first, origin, payload);
    (at, has_config)
}

/// Builds the run of one small entry from whole words at fixed offsets. Reading in larger pieces than were written
/// would stall store forwarding.
fn one([front, sequence]: [u64; 2], payload: &[u8; FEW_BYTES], len: usize, first: LogPos, origin: Origin) -> Run {
    const HEAD_BYTES: usize = RUN_HEADER_BYTES + DESCRIPTOR_BYTES;
    const { assert!(TINY_BYTES == 21, "two words, half of one, and a byte") };
    let has_config = front as u8 == EntryKind::Config as u8;
    let LogPos { term, index } = first;
    let start = u64::from(RUN_VERSION) | 1 << 32;
    let head = [start, term.0, index.0, origin.replica.0, origin.start, len as u64, front, sequence];
    let (payload_sum, head_sum) = crc32c_words(&payload[..len], &head);
    let [start, term, index, replica, origin, lengths, ..] = head;
    let sums = u64::from(payload_sum) | u64::from(head_sum) << 32;
    let mut bytes = [0; SMALL_BYTES];
    let words =
        [start, term, index, replica, origin, lengths, sums, front, sequence, le64(payload, 0), le64(payload, 8)];
    for (place, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
        *place = word.to_le_bytes();
    }
    bytes[HEAD_BYTES + 16..HEAD_BYTES + 20].copy_from_slice(&le32(payload, 16).to_le_bytes());
    bytes[HEAD_BYTES + 20] = payload[20];
    Run { memory: Memory::of_small(bytes, HEAD_BYTES + len, has_config) }
}

/// Builds a small run, without allocating.
fn small(parts: [&[u8]; 3], first: LogPos, origin: Origin) -> Run {
    let mut bytes = [0; SMALL_BYTES];
    let (len, has_config) = fill_together(&mut bytes, parts, first, origin);
    Run { memory: Memory::of_small(bytes, len, has_config) }
}

/// Builds a run of moderate length, with one allocation.
fn together<const N: usize>(parts: [&[u8]; 3], first: LogPos, origin: Origin) -> (bool, Bytes) {
    let mut together = Together { len: 0, bytes: [0; N] };
    let (len, has_config) = fill_together(&mut together.bytes, parts, first, origin);
    together.len = len as u32;
    (has_config, Bytes::from_owner(together))
}

/// Builds a run from `head` and `payload`, after appending the session side array to `head`.
pub(super) fn finish(mut head: BytesMut, sessions: &[u8], first: LogPos, origin: Origin, payload: Bytes) -> Run {
    if head.len() + sessions.len() + payload.len() <= SMALL_BYTES {
        // The header is copied only for its flags. All its other fields are filled in again.
        let mut bytes = [0; SMALL_BYTES];
        bytes[..RUN_HEADER_BYTES].copy_from_slice(&head[..RUN_HEADER_BYTES]);
        let (len, has_config) =
            fill_together(&mut bytes, [&head[RUN_HEADER_BYTES..], sessions, &payload], first, origin);
        return Run { memory: Memory::of_small(bytes, len, has_config) };
    }
    head.put_slice(sessions);
    let has_config = fill_in(&mut head, sessions.len(), first, origin, &payload);
    Run { memory: Memory::shared(head.len(), has_config, head.freeze(), Some(payload)) }
}

/// Fills in the header at the start of `head`. `head` must already hold the run's flags, all descriptors, and a session
/// side array of `session_bytes`. Returns whether the run has a config entry.
fn fill_in(head: &mut [u8], session_bytes: usize, first: LogPos, origin: Origin, payload: &[u8]) -> bool {
    let LogPos { term, index: first } = first;
    let (h, rest) = head.split_first_chunk_mut::<RUN_HEADER_BYTES>().expect("the head includes the header");
    let descriptors = &rest[..rest.len() - session_bytes];
    let count = (descriptors.len() / DESCRIPTOR_BYTES) as u32;
    let has_config = descriptors.as_chunks::<DESCRIPTOR_BYTES>().0.iter().any(|d| d[0] == EntryKind::Config as u8);
    // Write the header in place as whole words, because it is next read as words.
    let fields = [
        u64::from(RUN_VERSION) | u64::from(h[1]) << 8 | u64::from(count) << 32,
        term.0,
        first.0,
        origin.replica.0,
        origin.start,
        payload.len() as u64 | (session_bytes as u64) << 32,
    ];
    for (place, field) in h.as_chunks_mut::<8>().0.iter_mut().zip(fields) {
        *place = field.to_le_bytes();
    }
    let (payload_sum, head_sum) = crc32c_through(payload, [&h[..SUMMED_BYTES], rest]);
    h[SUMMED_BYTES..].copy_from_slice(&(u64::from(payload_sum) | u64::from(head_sum) << 32).to_le_bytes());
    has_config
}
