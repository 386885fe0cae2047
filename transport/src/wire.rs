//! The encoding of frame bodies: Raft messages, host messages, calls and snapshot chunks.
//! See `docs/internals/wire-format.md`.
//!
//! A body has a *head* (fixed little-endian records and small runs) and a *tail* (large runs and chunk data). The frame
//! checksum covers only the head. The tail's contents have their own checksums and are not hashed twice.
//!
//! Invariants: [`messages`] returns the messages given to [`FrameBuilder`], in order. Decoders check lengths before
//! allocating and report every failure as a [`WireError`]. A decoded run keeps its whole frame alive.
//!
//! This module knows nothing of sockets, addresses or the meaning of messages.

mod build;
mod call;
mod chunk;
mod host;
mod meta;
mod read;
pub mod timeline;

pub use build::{FrameBuilder, Parts};
pub use call::{CALL_BYTES_MAX, CallId, CallKind, CallRecord};
#[cfg(any(test, feature = "fuzz"))]
pub(crate) use chunk::make_sum;
pub use chunk::{Chunk, ChunkOutcome, ChunkStatus, SnapshotFrame};
pub use host::{
    DIGEST_BUCKETS, Digest, HOST_ITEMS_MAX, HostHeartbeat, HostMessage, OriginNotice, QuiescedGroup, QuiescedSum,
    ReadCheck, Side, Starts, StoppedReplica,
};
pub use host::{LeadershipStatus, StalledWorkers};
pub use read::{Incoming, Messages, for_each_group, is_control, messages, messages_for};

use longboat_raft::{DecodeError, RunError};

/// The version of the layouts in this module, in every body's second byte.
pub const WIRE_VERSION: u8 = 1;

/// This build's feature level, which identifies the additions to [`WIRE_VERSION`] that it understands. A peer is sent
/// only the additions up to the peer's level.
pub const FEATURE_LEVEL: u32 = 5;

/// The level of release 0.1.4. Every host has finalized at least this level, and so refuses the builds below it.
pub const FEATURE_LEVEL_MIN: u32 = 4;

/// A [`FrameBuilder`] is full at this many bytes. Large enough that a worker's round of messages to a host fits in one
/// frame, small enough that the frames of one connection interleave with those of others at the receiver.
pub const FRAME_BYTES_MAX: usize = 8 << 20;

/// The size limit of one message. It leaves room for a run with one entry of the largest size, the message's head, and
/// the preceding runs.
pub const MESSAGE_BYTES_MAX: usize = 20 << 20;

/// The size limit of a frame's body. A builder that is almost full may take one more message of the largest size.
pub const FRAME_BYTES_LIMIT: usize = FRAME_BYTES_MAX + MESSAGE_BYTES_MAX;

/// Runs with at least this many bytes are sent as separate parts, without a copy. For a smaller run, a copy is cheaper
/// than two more entries in the vectored write.
pub const RUN_INLINE_BYTES_MAX: usize = 4 << 10;

/// The maximum number of runs in an append. Leaders enforce this limit, because tiny runs reach it before the byte
/// limit.
pub const APPEND_RUNS_MAX: usize = 4 << 10;

/// The most bytes of a snapshot's metadata: a membership with tens of thousands of removed ids.
pub const META_BYTES_MAX: usize = 1 << 20;

/// The most data bytes of one snapshot chunk.
pub const CHUNK_DATA_BYTES_MAX: usize = 1 << 20;

/// The reason why a frame body is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The body has fewer bytes than a length field requires.
    #[error("frame is truncated: {needed} bytes needed, {available} available")]
    Truncated {
        /// Bytes that are needed.
        needed: usize,
        /// Bytes that are there.
        available: usize,
    },
    /// A layout version that this build does not know.
    #[error("wire version {found} is not supported, this build knows {WIRE_VERSION}")]
    Version {
        /// The version found.
        found: u8,
    },
    /// A body or record of a kind that this build does not know, or that does not belong here.
    #[error("unknown {what} kind {kind}")]
    Kind {
        /// The item whose kind is unknown.
        what: &'static str,
        /// The kind.
        kind: u8,
    },
    /// A field has an invalid value.
    #[error("frame is malformed: {0}")]
    Malformed(&'static str),
    /// A run is invalid.
    #[error("frame carries a bad run")]
    Run(#[from] RunError),
    /// The membership in snapshot metadata is invalid.
    #[error("frame carries a bad membership")]
    Membership(#[from] DecodeError),
    /// Chunk data that does not match its checksum.
    #[error("chunk checksum mismatch")]
    ChunkChecksum,
}

/// The kinds of body.
const BODY_MESSAGES: u8 = 1;
const BODY_CHUNK: u8 = 2;
const BODY_CHUNK_STATUS: u8 = 3;
const BODY_HOST: u8 = 4;
pub(crate) const BODY_GOSSIP: u8 = 5;
const BODY_CALLS: u8 = 6;
const BODY_SEALED: u8 = 7;
const BODY_STATEMENT: u8 = 8;

/// Bytes before the first record: kind, version, zero (2), length of the records (4), length of the tail (4), zero (4).
const BODY_HEADER_BYTES: usize = 16;

/// The size of a record's header: kind, flags, count (2), length after this header (4), group, history (epoch and
/// fingerprint), from, to, term.
const RECORD_HEADER_BYTES: usize = 48;

/// A record of packed commits: kind, zero (3), count of commits (4); then the commits.
const COMMITS_HEADER_BYTES: usize = 8;

/// A packed commit: group, history, from, to, term, commit.
const COMMIT_BYTES: usize = 48;

/// The kinds of record.
mod kind {
    pub(super) const APPEND: u8 = 1;
    pub(super) const APPEND_ACCEPTED: u8 = 2;
    pub(super) const APPEND_REJECTED: u8 = 3;
    pub(super) const HEARTBEAT: u8 = 4;
    pub(super) const HEARTBEAT_RESPONSE: u8 = 5;
    pub(super) const COMMITS: u8 = 6;
    pub(super) const REQUEST_VOTE: u8 = 7;
    pub(super) const VOTE_RESPONSE: u8 = 8;
    pub(super) const SNAPSHOT: u8 = 9;
    pub(super) const READ_INDEX: u8 = 10;
    pub(super) const READ_INDEX_RESPONSE: u8 = 11;
    pub(super) const FORWARD: u8 = 12;
    pub(super) const FORWARD_REFUSED: u8 = 13;
    pub(super) const TIMEOUT_NOW: u8 = 14;
    pub(super) const APPEND_PAUSED: u8 = 15;
    pub(super) const WITNESS_SNAPSHOT: u8 = 16;
    pub(super) const SNAPSHOT_NEEDED: u8 = 17;
    pub(super) const REMOVED: u8 = 18;
    pub(super) const TRANSFER: u8 = 19;
    pub(super) const TRANSFER_ANSWER: u8 = 20;
    pub(super) const CLOSE_FORWARDS: u8 = 21;
    pub(super) const FORWARDS_CLOSED: u8 = 22;
    pub(super) const CHECK: u8 = 23;
    pub(super) const CHECK_ANSWER: u8 = 24;
    pub(super) const QUIESCE: u8 = 32;
    pub(super) const QUIESCE_RESPONSE: u8 = 33;
}

/// Record flags; their meaning depends on the kind.
mod flag {
    /// A vote request or response is about a pre-vote.
    pub(super) const PRE: u8 = 1;
    /// The leader asked for this election.
    pub(super) const TRANSFER: u8 = 2;
    /// The vote was granted, or the quiesce request accepted.
    pub(super) const GRANTED: u8 = 4;
    /// The sender of a heartbeat response cannot accept more entries.
    pub(super) const OVERLOADED: u8 = 1;
    /// In a heartbeat, offers to let the follower stop its election timer. In a response, reports that the follower has
    /// done so. Builds that do not know this flag ignore it.
    pub(super) const DELEGATE: u8 = 2;
    /// A read index response carries an index.
    pub(super) const SOME: u8 = 1;
}

/// The bit in a run's length field that marks the run as part of the frame's tail.
const RUN_IN_TAIL: u32 = 1 << 31;

/// Bytes of the fixed part of an append: prev term, prev index, commit.
const APPEND_FIXED_BYTES: usize = 24;

/// Reads fixed fields off the front of a slice.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    #[inline]
    fn take(&mut self, n: usize) -> Result<&'a [u8], WireError> {
        match self.0.split_at_checked(n) {
            Some((front, rest)) => {
                self.0 = rest;
                Ok(front)
            }
            None => Err(WireError::Truncated { needed: n, available: self.0.len() }),
        }
    }

    #[inline]
    fn u8(&mut self) -> Result<u8, WireError> {
        Ok(self.take(1)?[0])
    }

    #[inline]
    fn u16(&mut self) -> Result<u16, WireError> {
        Ok(u16::from_le_bytes(self.take(2)?.try_into().expect("two bytes")))
    }

    #[inline]
    fn u32(&mut self) -> Result<u32, WireError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes")))
    }

    #[inline]
    fn u64(&mut self) -> Result<u64, WireError> {
        Ok(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes")))
    }

    #[inline]
    fn end(&self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Malformed("trailing bytes in a record")) }
    }
}

#[cfg(test)]
mod tests;
