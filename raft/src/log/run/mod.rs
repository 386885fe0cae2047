//! Runs: contiguous spans of log entries of one term, encoded once.
//!
//! A run's bytes are sent on the wire, written to the journal, cached by followers and given to the state machine. A
//! run has two parts: the *head* (header, one fixed-size descriptor per entry, session side array) and the *payload
//! area*. Each part has its own CRC, so that a witness can be sent heads without payloads.
//!
//! Layout of the head, little-endian:
//!
//! | offset | size | field |
//! | --- | --- | --- |
//! | 0 | 1 | version, [`RUN_VERSION`] |
//! | 1 | 1 | flags: bit 0 says that the run is *stripped* |
//! | 2 | 2 | zero |
//! | 4 | 4 | count of entries, at least 1 |
//! | 8 | 8 | term |
//! | 16 | 8 | index of the first entry |
//! | 24 | 8 | origin: the replica that proposed |
//! | 32 | 8 | origin: its random start number |
//! | 40 | 4 | length of the payload area |
//! | 44 | 4 | length of the session side array |
//! | 48 | 4 | CRC-32C of the payload area |
//! | 52 | 4 | CRC-32C of bytes 0..48 and 56.. of the head, continued from that of the payload area |
//! | 56 | 16 each | descriptors |
//! | | | session side array |
//!
//! A descriptor: kind (1), flags (1), codec (1), zero (1), payload length (4), sequence number at the origin (8).
//! The flags and the side array are described in [`crate::session`]. The codec is a [`PayloadCodec`], and is 0 except
//! for commands. The kind is an [`EntryKind`], or 4 for a control entry (see [`ControlKind`]). A check or a control
//! entry is always the only entry of its run.
//!
//! Witnesses receive and store *stripped* runs, which keep all descriptors but only the payloads of membership changes.
//! A stripped run must not be replicated further or given to a state machine.
//!
//! Invariant: every `Run` has a consistent head. The descriptors' lengths add up to the payload's length, and the side
//! array has one valid record for each flagged descriptor.

mod builder;
mod control;
mod memory;

use crate::crc::{crc32c, crc32c_through};
use crate::ids::{Index, LogPos, ReplicaId, Term};
use crate::log::payload::PayloadCodec;
use crate::log::session::{self, FLAG_SESSION, SESSION_BYTES, SessionCall};
use builder::finish;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use memory::Memory;
use std::fmt;
use std::ops::{Range, RangeInclusive};

pub use builder::RunBuilder;
pub use control::ControlKind;

/// The version byte of a run's head.
pub const RUN_VERSION: u8 = 2;
/// Bytes of a run's header.
pub const RUN_HEADER_BYTES: usize = 56;
/// Bytes of one entry descriptor.
pub const DESCRIPTOR_BYTES: usize = 16;
/// Bytes of a run's header before its checksums.
const SUMMED_BYTES: usize = 48;
/// The flag of a stripped run.
const STRIPPED: u8 = 1;
/// The most entries that one run may hold: 4 MiB of descriptors would otherwise dominate a batch.
pub const RUN_ENTRIES_MAX: usize = 64 * 1024;
/// The most payload bytes that one run may hold. A batch is at most 4 MiB, but a single entry may be larger.
pub const RUN_PAYLOAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The payload size in bytes from which [`Run::rebase`] shares the buffer instead of copying.
const SHARED_BYTES_MIN: usize = 64 << 10;

/// The type of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// An entry that is not given to the state machine, such as a new leader's first entry (paper section 8) or the
    /// update of a change stream cursor.
    Empty = 0,
    /// A command for the state machine.
    Command = 1,
    /// A membership change: the payload is an encoded [`crate::ConfigChange`].
    Config = 2,
    /// A consistency check: each replica hashes its state at this index for comparison. Always the only entry of its
    /// run.
    Check = 3,
}

impl EntryKind {
    /// Returns `None` for an unknown kind. An unknown entry stops the replica and is never skipped.
    pub const fn from_u8(kind: u8) -> Option<Self> {
        match kind {
            0 => Some(Self::Empty),
            1 => Some(Self::Command),
            2 => Some(Self::Config),
            3 => Some(Self::Check),
            _ => None,
        }
    }
}

/// The replica incarnation that proposed a run.
///
/// Together with an entry's sequence number, the origin identifies a proposal uniquely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The replica where the proposal was made.
    pub replica: ReplicaId,
    /// The random number that this replica drew when it started.
    pub start: u64,
}

/// The reason why a run cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The input is shorter than the header states.
    #[error("run is truncated: {needed} bytes needed, {available} available")]
    Truncated {
        /// Bytes that the run needs.
        needed: usize,
        /// Bytes that the input has.
        available: usize,
    },
    /// A version that this build does not know.
    #[error("run version {0} is not supported")]
    Version(u8),
    /// An entry kind that this build does not know.
    #[error("unknown entry kind {0}")]
    Kind(u8),
    /// A count or length above its bound, or lengths that do not add up.
    #[error("run is malformed: {0}")]
    Malformed(&'static str),
    /// A checksum does not match.
    #[error("run checksum mismatch in its {0}")]
    Checksum(&'static str),
}

/// One entry of a run, borrowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    /// The entry's term.
    pub term: Term,
    /// The entry's index.
    pub index: Index,
    /// The entry's kind.
    pub kind: EntryKind,
    /// The entry's sequence number at the run's origin.
    pub sequence: u64,
    /// The payload's encoding.
    pub codec: PayloadCodec,
    /// The entry's payload.
    pub payload: &'a [u8],
    /// Where `payload` starts in the run's payload area, in bytes.
    pub payload_offset: usize,
    /// The entry's client session and its operation on that session, if any.
    pub session: Option<SessionCall>,
}

/// A contiguous span of log entries of one term, encoded. Cheap to clone.
pub struct Run {
    memory: Memory,
}

impl Run {
    /// The term of every entry.
    #[inline]
    pub fn term(&self) -> Term {
        self.memory.place().term
    }

    /// The index of the first entry.
    #[inline]
    pub fn first(&self) -> Index {
        self.memory.place().index
    }

    /// The index of the last entry.
    #[inline]
    pub fn last(&self) -> Index {
        Index(self.first().0 + u64::from(self.memory.count()) - 1)
    }

    /// The number of entries, at least 1.
    #[inline]
    pub fn count(&self) -> usize {
        self.memory.count() as usize
    }

    /// Whether one of the entries is a membership change. Does not scan the entries.
    #[inline]
    pub fn has_config(&self) -> bool {
        self.memory.kinds().has_config()
    }

    /// Whether this run is a consistency check, which is always the only entry of its run.
    #[inline]
    pub fn is_check(&self) -> bool {
        self.memory.kinds().is_only(EntryKind::Check as u8)
    }

    /// Whether this run is a single empty entry. A control entry does not count as empty.
    #[inline]
    pub(crate) fn is_empty_entry(&self) -> bool {
        self.memory.kinds().is_only(EntryKind::Empty as u8)
    }

    /// Whether one of the entries belongs to a session. Does not scan the entries.
    pub fn has_sessions(&self) -> bool {
        self.head().len() > self.sessions_at()
    }

    /// Where the session side array starts in the head.
    fn sessions_at(&self) -> usize {
        RUN_HEADER_BYTES + self.count() * DESCRIPTOR_BYTES
    }

    /// The number of entries with a session among the first `before` entries.
    fn sessions_before(&self, before: usize) -> usize {
        if self.has_sessions() { (0..before).filter(|&i| self.descriptor(i)[1] & FLAG_SESSION != 0).count() } else { 0 }
    }

    /// Whether this run is stripped for a witness. A stripped run keeps only the payloads of membership changes.
    #[inline]
    pub fn is_stripped(&self) -> bool {
        self.head()[1] & STRIPPED != 0
    }

    /// Returns this run as it is sent to a witness: without payloads, except those of membership changes.
    pub fn strip(&self) -> Self {
        if self.is_stripped() {
            return self.clone();
        }
        let mut payload = BytesMut::new();
        for entry in self.entries().filter(|e| self.has_config() && e.kind == EntryKind::Config) {
            payload.put_slice(entry.payload);
        }
        let mut head = BytesMut::from(&self.head()[..self.sessions_at()]);
        head[1] |= STRIPPED;
        finish(head, &self.head()[self.sessions_at()..], self.memory.place(), self.origin(), payload.freeze())
    }

    /// The replica that proposed these entries.
    pub fn origin(&self) -> Origin {
        let head = self.head();
        Origin { replica: ReplicaId(le64(head, 24)), start: le64(head, 32) }
    }

    /// Header, descriptors and session side array.
    #[inline]
    pub fn head(&self) -> &[u8] {
        self.memory.head()
    }

    /// The payload area.
    #[inline]
    pub fn payload(&self) -> &[u8] {
        self.memory.payload()
    }

    /// The buffer that holds the payload area, and its offset there. `None` for a run stored inline.
    #[inline]
    pub fn payload_memory(&self) -> Option<(&Bytes, usize)> {
        self.memory.shared_payload()
    }

    /// A part of the payload area, sharing its memory unless the run is stored inline.
    ///
    /// Panics if `range` extends beyond the payload area.
    pub fn shared_payload(&self, range: Range<usize>) -> Bytes {
        match self.payload_memory() {
            Some((memory, at)) => memory.slice(at + range.start..at + range.end),
            None => Bytes::copy_from_slice(&self.payload()[range]),
        }
    }

    /// The encoded run in two parts. The second part is the payload area if that area has a separate buffer, and is
    /// otherwise empty.
    #[inline]
    pub fn parts(&self) -> [&[u8]; 2] {
        self.memory.parts()
    }

    /// Like `parts`, but the parts share the run's memory. A small run is copied.
    pub fn shared_parts(&self) -> [Bytes; 2] {
        self.memory.shared_parts()
    }

    /// The encoded size of this run on the wire and in the journal, in bytes.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        self.memory.encoded_len()
    }

    /// Prefetches the run's first bytes, and the reference count that may precede them.
    #[inline]
    pub fn prefetch(&self) {
        const COUNT_BYTES: usize = 32;
        const PREFETCH_BYTES: usize = 256;
        if let Memory::Shared(_) = self.memory {
            let [bytes, _] = self.parts();
            crate::prefetch::prefetch_range(bytes.as_ptr().addr().wrapping_sub(COUNT_BYTES), PREFETCH_BYTES);
        }
    }

    /// Appends the encoded run to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        let [bytes, apart] = self.parts();
        out.put_slice(bytes);
        if !apart.is_empty() {
            out.put_slice(apart);
        }
    }

    /// Verifies both checksums of the run at the front of `input`, and removes that run from `input`. Shares the memory
    /// of `input` unless the run is small.
    #[inline(always)]
    pub fn decode(input: &mut Bytes) -> Result<Self, RunError> {
        let (head_len, payload_len) = Self::measure(input)?;
        let needed = head_len + payload_len;
        if input.len() < needed {
            return Err(RunError::Truncated { needed, available: input.len() });
        }
        let has_config = check(&input[..head_len], &input[head_len..needed])?;
        if let Some(memory) = Memory::small(&input[..needed], has_config) {
            input.advance(needed);
            return Ok(Self { memory });
        }
        let bytes = if needed == input.len() { std::mem::take(input) } else { input.split_to(needed) };
        Ok(Self { memory: Memory::shared(head_len, has_config, bytes, None) })
    }

    /// The lengths in bytes of the head and the payload area of the run at the front of `input`. Checks their bounds,
    /// and allocates nothing.
    #[inline]
    pub fn measure(input: &[u8]) -> Result<(usize, usize), RunError> {
        if input.len() < RUN_HEADER_BYTES {
            return Err(RunError::Truncated { needed: RUN_HEADER_BYTES, available: input.len() });
        }
        if input[0] != RUN_VERSION {
            return Err(RunError::Version(input[0]));
        }
        let count = le32(input, 4) as usize;
        let payload_len = le32(input, 40) as usize;
        let session_len = le32(input, 44) as usize;
        if count == 0 || count > RUN_ENTRIES_MAX {
            return Err(RunError::Malformed("count of entries out of bounds"));
        }
        if payload_len > RUN_PAYLOAD_BYTES_MAX || session_len > RUN_PAYLOAD_BYTES_MAX {
            return Err(RunError::Malformed("length out of bounds"));
        }
        Ok((RUN_HEADER_BYTES + count * DESCRIPTOR_BYTES + session_len, payload_len))
    }

    /// Checks the run at the front of `input` as [`Run::decode`] does, without consuming it. Returns its length in
    /// bytes.
    ///
    /// # Errors
    /// Fails in the same cases as [`Run::decode`].
    pub fn verify(input: &[u8]) -> Result<usize, RunError> {
        let (head_len, payload_len) = Self::measure(input)?;
        let needed = head_len + payload_len;
        if input.len() < needed {
            return Err(RunError::Truncated { needed, available: input.len() });
        }
        check(&input[..head_len], &input[head_len..needed])?;
        Ok(needed)
    }

    /// Recomputes the checksums of the run at the front of `bytes`, so that tests can reach the checks that follow the
    /// checksums. Returns its length in bytes, or `None` if its lengths are invalid.
    #[doc(hidden)]
    pub fn make_sums(bytes: &mut [u8]) -> Option<usize> {
        let (head_len, payload_len) = Self::measure(bytes).ok()?;
        let (head, payload) = bytes.get_mut(..head_len + payload_len)?.split_at_mut(head_len);
        let sum = crc32c(0, payload);
        head[48..52].copy_from_slice(&sum.to_le_bytes());
        let sum = crc32c(crc32c(sum, &head[..48]), &head[RUN_HEADER_BYTES..]);
        head[52..56].copy_from_slice(&sum.to_le_bytes());
        Some(head_len + payload_len)
    }

    fn descriptor(&self, i: usize) -> &[u8] {
        let at = RUN_HEADER_BYTES + i * DESCRIPTOR_BYTES;
        &self.head()[at..at + DESCRIPTOR_BYTES]
    }

    /// The length of entry `i`'s payload in the payload area, in bytes.
    fn payload_len(&self, i: usize) -> usize {
        let d = self.descriptor(i);
        if self.is_stripped() && d[0] != EntryKind::Config as u8 { 0 } else { le32(d, 4) as usize }
    }

    /// The entries in order.
    #[inline(always)]
    pub fn entries(&self) -> Entries<'_> {
        let (descriptors, sessions) = self.head()[RUN_HEADER_BYTES..].split_at(self.count() * DESCRIPTOR_BYTES);
        let (next, is_stripped) = (self.memory.place(), self.is_stripped());
        Entries { next, is_stripped, descriptors, sessions, payload: self.payload(), offset: 0 }
    }

    /// The part of this run whose indexes lie in `range`, sharing the payload's memory.
    ///
    /// Panics if the range is empty or reaches outside of the run.
    #[inline(always)]
    pub fn slice(&self, range: RangeInclusive<Index>) -> Self {
        let (lo, hi) = range.into_inner();
        if lo == self.first() && hi == self.last() { self.clone() } else { self.part(lo, hi) }
    }

    #[inline(never)]
    fn part(&self, lo: Index, hi: Index) -> Self {
        assert!(self.first() <= lo && lo <= hi && hi <= self.last(), "{lo}..={hi} is not within {self:?}");
        let (skip, take) = ((lo.0 - self.first().0) as usize, (hi.0 - lo.0 + 1) as usize);
        let lens = |r: Range<usize>| r.map(|i| self.payload_len(i)).sum::<usize>();
        let (from, len) = (lens(0..skip), lens(skip..skip + take));
        let payload = self.shared_payload(from..from + len);
        let at = RUN_HEADER_BYTES + skip * DESCRIPTOR_BYTES;
        let mut head = BytesMut::with_capacity(RUN_HEADER_BYTES + take * DESCRIPTOR_BYTES);
        head.put_slice(&self.head()[..RUN_HEADER_BYTES]);
        head.put_slice(&self.head()[at..at + take * DESCRIPTOR_BYTES]);
        let (first, end) = (self.sessions_before(skip), self.sessions_before(skip + take));
        let at = self.sessions_at();
        let sessions = &self.head()[at + first * SESSION_BYTES..at + end * SESSION_BYTES];
        finish(head, sessions, LogPos::new(self.term(), lo), self.origin(), payload)
    }

    /// Returns the same entries at another log position, for a leader that appends a forwarded run. Large payloads are
    /// shared. Smaller payloads are copied, so that they do not pin a whole receive buffer.
    pub fn rebase(&self, term: Term, first: Index) -> Self {
        let place = |head: &mut [u8]| {
            head[8..16].copy_from_slice(&term.0.to_le_bytes());
            head[16..24].copy_from_slice(&first.0.to_le_bytes());
            let crc = head_crc(head);
            head[52..56].copy_from_slice(&crc.to_le_bytes());
        };
        let head_len = self.head().len();
        let Some((payload, at)) = self.payload_memory() else {
            let mut memory = self.memory.clone();
            place(&mut memory.small_mut().expect("a run without a shared buffer is inline")[..head_len]);
            return Self { memory };
        };
        let mut head = BytesMut::from(self.head());
        place(&mut head);
        let apart = match self.payload().len() >= SHARED_BYTES_MIN {
            true => payload.slice(at..at + self.payload().len()),
            false => Bytes::copy_from_slice(self.payload()),
        };
        Self { memory: Memory::shared(head_len, self.has_config(), head.freeze(), Some(apart)) }
    }
}

/// The total encoded size of these runs on the wire and in the journal, in bytes.
#[inline]
pub fn encoded_len(runs: &[Run]) -> usize {
    match runs {
        [run] => run.encoded_len(),
        _ => runs.iter().map(Run::encoded_len).sum(),
    }
}

impl Clone for Run {
    /// If inlined, this method would split the run into the fields of both storage forms, and the caller would move
    /// those fields one by one.
    #[inline(never)]
    fn clone(&self) -> Self {
        Self { memory: self.memory.clone() }
    }
}

/// Comparing the heads also compares the term, the first index and the number of entries.
impl PartialEq for Run {
    fn eq(&self, other: &Self) -> bool {
        (self.head(), self.payload()) == (other.head(), other.payload())
    }
}

impl Eq for Run {}

/// Hashing the head's checksum is enough, because it covers the whole head, including the payload's checksum.
impl std::hash::Hash for Run {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let LogPos { term, index } = self.memory.place();
        state.write_u64(term.0);
        state.write_u64(index.0);
        state.write_u64(le64(self.head(), 48));
    }
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "run {}/{}..={} ({} B)", self.term(), self.first(), self.last(), self.payload().len())
    }
}

/// The entries of a run, in order.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    /// The position of the next entry.
    next: LogPos,
    is_stripped: bool,
    /// The descriptors of the remaining entries.
    descriptors: &'a [u8],
    /// What is left of the session side array.
    sessions: &'a [u8],
    payload: &'a [u8],
    /// Where the next entry's payload starts.
    offset: usize,
}

impl<'a> Iterator for Entries<'a> {
    type Item = EntryRef<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<EntryRef<'a>> {
        let (d, descriptors) = self.descriptors.split_first_chunk::<DESCRIPTOR_BYTES>()?;
        let kind = control::public_kind(d[0]).expect("a run's kinds were checked when it was made");
        let len = if self.is_stripped && kind != EntryKind::Config { 0 } else { le32(d, 4) as usize };
        let session = (d[1] & FLAG_SESSION != 0).then(|| {
            let (record, rest) = self.sessions.split_at(SESSION_BYTES);
            self.sessions = rest;
            SessionCall::decode(d[1], record).expect("a run's sessions were checked when it was made")
        });
        let LogPos { term, index } = self.next;
        let entry = EntryRef {
            term,
            index,
            kind,
            sequence: le64(d, 8),
            codec: PayloadCodec::from_u8(d[2]).expect("a run's codecs were checked when it was made"),
            payload: &self.payload[self.offset..self.offset + len],
            payload_offset: self.offset,
            session,
        };
        self.descriptors = descriptors;
        self.next.index = Index(index.0 + 1);
        self.offset += len;
        Some(entry)
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.descriptors.len() / DESCRIPTOR_BYTES;
        (left, Some(left))
    }
}

impl ExactSizeIterator for Entries<'_> {}

/// Validates a run, except for the lengths in its header. Returns whether the run has a config entry.
fn check(head: &[u8], payload: &[u8]) -> Result<bool, RunError> {
    let sums = crc32c_through(payload, [&head[..SUMMED_BYTES], &head[RUN_HEADER_BYTES..]]);
    if sums != (le32(head, 48), le32(head, 52)) {
        return Err(RunError::Checksum(if le32(head, 52) == head_crc(head) { "payload" } else { "head" }));
    }
    if head[1] & !STRIPPED != 0 {
        return Err(RunError::Malformed("unknown run flags"));
    }
    let count = le32(head, 4);
    if le64(head, 16).checked_add(u64::from(count)).is_none() {
        return Err(RunError::Malformed("index overflow"));
    }
    let (descriptors, records) = head[RUN_HEADER_BYTES..].split_at(count as usize * DESCRIPTOR_BYTES);
    let (records, partial_record) = records.as_chunks::<SESSION_BYTES>();
    let (mut total, mut has_config, mut sessions) = (0usize, false, records.iter());
    for d in descriptors.as_chunks::<DESCRIPTOR_BYTES>().0 {
        let Some(kind) = control::public_kind(d[0]) else { return Err(RunError::Kind(d[0])) };
        if d[0] == control::KIND_CONTROL {
            control::check(count, head[1], payload)?;
        }
        if kind == EntryKind::Check && count != 1 {
            return Err(RunError::Malformed("a check entry shares its run with other entries"));
        }
        has_config |= kind == EntryKind::Config;
        total += if head[1] & STRIPPED != 0 && kind != EntryKind::Config { 0 } else { le32(d, 4) as usize };
        if !session::are_known(d[1]) {
            return Err(RunError::Malformed("unknown entry flags"));
        }
        if (d[2], d[3]) != (0, 0) && (kind != EntryKind::Command || PayloadCodec::from_u8(d[2]).is_none() || d[3] != 0)
        {
            return Err(RunError::Malformed("invalid entry codec"));
        }
        if d[1] & FLAG_SESSION != 0 {
            let record = sessions.next().filter(|_| kind == EntryKind::Command);
            if record.and_then(|r| SessionCall::decode(d[1], r)).is_none() {
                return Err(RunError::Malformed("invalid session record"));
            }
        }
    }
    if sessions.next().is_some() || !partial_record.is_empty() {
        return Err(RunError::Malformed("session records that belong to no entry"));
    }
    if total != payload.len() {
        return Err(RunError::Malformed("entry lengths do not add up"));
    }
    Ok(has_config)
}

/// Computes the head's checksum. The CRC starts from the stored payload checksum instead of including that 4-byte field
/// in its input, so that the input consists of whole 8-byte words.
#[inline(never)]
fn head_crc(head: &[u8]) -> u32 {
    let crc = crc32c(le32(head, SUMMED_BYTES), &head[..SUMMED_BYTES]);
    crc32c(crc, &head[RUN_HEADER_BYTES..])
}

#[inline]
fn le32(b: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(b[at..at + 4].try_into().expect("four bytes"))
}

#[inline]
fn le64(b: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(b[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests;
