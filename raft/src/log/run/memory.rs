//! Storage for a run's bytes: inline if small, otherwise reference-counted.
//!
//! Hosts with thousands of groups pass around many runs of one small entry. Copying such a run is cheaper than updating
//! a reference count, and needs no allocation or cross-thread free.
//!
//! This module interprets only the few header fields that are read constantly.

use super::{RUN_HEADER_BYTES, le32, le64};
use crate::ids::{Index, LogPos, Term};
use bytes::Bytes;

/// The most bytes stored inline: as many as fit in the space of a larger run's handles.
pub(super) const SMALL_BYTES: usize = 93;

/// The bytes of a run. The payload area either follows the head or has a separate buffer.
#[derive(Clone)]
pub(super) enum Memory {
    /// Stored inline.
    Small(Small),
    /// In memory that clones share.
    Shared(Shared),
}

/// A run stored inline. `bytes` is the first field, so that the run's 8-byte words are aligned.
#[derive(Clone)]
#[repr(C)]
pub(super) struct Small {
    bytes: [u8; SMALL_BYTES],
    len: u8,
    kinds: Kinds,
}

/// `count`, `term`, `first` and `kinds` are at the same offsets as in [`Small`], so reading them needs no branch on the
/// variant. The last field provides the niche for `Memory`'s discriminant, which leaves all earlier bytes to `Small`.
#[derive(Clone)]
#[repr(C)]
pub(super) struct Shared {
    head_len: u32,
    count: u32,
    term: Term,
    first: Index,
    /// The head, followed by the payload area unless that is in `apart`.
    bytes: Bytes,
    /// The payload area, if it is not empty and has a separate buffer.
    apart: Option<Bytes>,
    /// The total length of the head and the payload area, in bytes.
    len: u32,
    unused: [u8; 2],
    kinds: Kinds,
    niche: bool,
}

/// A summary of the kinds of a run's entries. Every stage of processing needs the summary, and reading it from the
/// run's head would often miss the CPU cache.
#[derive(Clone, Copy)]
pub(super) struct Kinds(u8);

impl Kinds {
    /// Set if an entry is a membership change. The other bits are the kind of the only entry, or `SEVERAL`.
    const CONFIG: u8 = 0x80;
    const SEVERAL: u8 = 0x7f;

    /// Summarizes the entry kinds of the run that begins with `head`. The kinds in `head` must be valid.
    #[inline]
    fn of(head: &[u8], has_config: bool) -> Self {
        let sole = if le32(head, 4) == 1 { head[RUN_HEADER_BYTES] } else { Self::SEVERAL };
        Self(sole | if has_config { Self::CONFIG } else { 0 })
    }

    #[inline]
    pub(super) fn has_config(self) -> bool {
        self.0 & Self::CONFIG != 0
    }

    /// Whether there is one entry, with this kind byte.
    #[inline]
    pub(super) fn is_only(self, kind: u8) -> bool {
        self.0 & !Self::CONFIG == kind
    }
}

const _: () = assert!(size_of::<Memory>() == 96 && size_of::<Small>() == 95);

impl Memory {
    /// Copies an encoded run into inline storage. Returns `None` if the run is too large.
    #[inline]
    pub(super) fn small(run: &[u8], has_config: bool) -> Option<Self> {
        (run.len() <= SMALL_BYTES).then(|| {
            let mut bytes = [0; SMALL_BYTES];
            bytes[..run.len()].copy_from_slice(run);
            Self::of_small(bytes, run.len(), has_config)
        })
    }

    /// Creates an inline run from the first `len` bytes of `bytes`.
    #[inline]
    pub(super) fn of_small(bytes: [u8; SMALL_BYTES], len: usize, has_config: bool) -> Self {
        debug_assert!(len <= SMALL_BYTES, "{len} bytes");
        Self::Small(Small { kinds: Kinds::of(&bytes, has_config), len: len as u8, bytes })
    }

    /// A run whose head is the first `head_len` of `bytes`.
    #[inline]
    pub(super) fn shared(head_len: usize, has_config: bool, bytes: Bytes, apart: Option<Bytes>) -> Self {
        let (LogPos { term, index: first }, count) = (place(&bytes), le32(&bytes, 4));
        let (kinds, apart) = (Kinds::of(&bytes, has_config), apart.filter(|apart| !apart.is_empty()));
        let (head_len, len) = (head_len as u32, (bytes.len() + apart.as_ref().map_or(0, Bytes::len)) as u32);
        Self::Shared(Shared { head_len, count, term, first, bytes, apart, len, unused: [0; 2], kinds, niche: false })
    }

    /// The bytes of a small run.
    pub(super) fn small_mut(&mut self) -> Option<&mut [u8]> {
        match self {
            Self::Small(small) => Some(&mut small.bytes[..usize::from(small.len)]),
            Self::Shared(_) => None,
        }
    }

    /// The position of the first entry.
    #[inline]
    pub(super) fn place(&self) -> LogPos {
        match self {
            Self::Small(small) => place(&small.bytes),
            Self::Shared(shared) => LogPos { term: shared.term, index: shared.first },
        }
    }

    /// The number of entries.
    #[inline]
    pub(super) fn count(&self) -> u32 {
        match self {
            Self::Small(small) => le32(&small.bytes, 4),
            Self::Shared(shared) => shared.count,
        }
    }

    #[inline]
    pub(super) fn kinds(&self) -> Kinds {
        match self {
            Self::Small(small) => small.kinds,
            Self::Shared(shared) => shared.kinds,
        }
    }

    /// The total length of the run's head and payload area, in bytes.
    #[inline]
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Small(small) => usize::from(small.len),
            Self::Shared(shared) => shared.len as usize,
        }
    }

    #[inline]
    pub(super) fn head(&self) -> &[u8] {
        match self {
            Self::Small(small) => &small.bytes[..small.head_len()],
            Self::Shared(shared) => &shared.bytes[..shared.head_len as usize],
        }
    }

    #[inline]
    pub(super) fn payload(&self) -> &[u8] {
        match self {
            Self::Small(small) => &small.bytes[small.head_len()..usize::from(small.len)],
            Self::Shared(Shared { apart: Some(apart), .. }) => apart,
            Self::Shared(shared) => &shared.bytes[shared.head_len as usize..],
        }
    }

    /// The shareable buffer that holds the payload area, and the area's offset in that buffer.
    #[inline]
    pub(super) fn shared_payload(&self) -> Option<(&Bytes, usize)> {
        match self {
            Self::Small(_) => None,
            Self::Shared(Shared { apart: Some(apart), .. }) => Some((apart, 0)),
            Self::Shared(shared) => Some((&shared.bytes, shared.head_len as usize)),
        }
    }

    /// The run's bytes in two slices. The second slice is the payload area if that area has a separate buffer, and is
    /// otherwise empty.
    #[inline]
    pub(super) fn parts(&self) -> [&[u8]; 2] {
        match self {
            Self::Small(small) => [&small.bytes[..usize::from(small.len)], &[]],
            Self::Shared(shared) => [&shared.bytes, shared.apart.as_deref().unwrap_or_default()],
        }
    }

    /// Like `parts`, but shares the memory where possible.
    pub(super) fn shared_parts(&self) -> [Bytes; 2] {
        match self {
            Self::Small(small) => [Bytes::copy_from_slice(&small.bytes[..usize::from(small.len)]), Bytes::new()],
            Self::Shared(shared) => [shared.bytes.clone(), shared.apart.clone().unwrap_or_default()],
        }
    }
}

impl Small {
    #[inline]
    fn head_len(&self) -> usize {
        usize::from(self.len) - le32(&self.bytes, 40) as usize
    }
}

#[inline]
fn place(head: &[u8]) -> LogPos {
    let head: &[u8; RUN_HEADER_BYTES] = head.first_chunk().expect("a run has a header");
    LogPos { term: Term(le64(head, 8)), index: Index(le64(head, 16)) }
}
