//! The errors of cursors and change streams.

use longboat_raft::GroupId;
use longboat_rsm::CodecError;
use longboat_rsm::cursor::{CURSORS_MAX, LAG_BYTES_LIMIT, NAME_BYTES_MAX, StreamPosition};

/// The reason why a call on a cursor failed, or a change stream could not deliver its next change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// Changes are missing from the stream.
    #[error(transparent)]
    Gap(Gap),
    /// The cursor was never created, or was deleted.
    #[error("group {group} has no cursor {name:?}; create it first")]
    UnknownCursor {
        /// The group.
        group: GroupId,
        /// The cursor's name.
        name: String,
    },
    /// The group was deleted, or every known host denies having a replica of it.
    #[error("no known host has a replica of group {0}")]
    UnknownGroup(GroupId),
    /// The name is empty or too long, or has a character that is not allowed.
    #[error("invalid cursor name {name:?}; use 1 to {NAME_BYTES_MAX} ASCII letters, digits, '.', '-' and '_'")]
    InvalidName {
        /// The name, cut to 100 characters.
        name: String,
    },
    /// [`CursorOptions::lag_bytes_max`](super::CursorOptions::lag_bytes_max) is out of range.
    #[error("lag_bytes_max is {0}; it must be between 1 and {LAG_BYTES_LIMIT}")]
    InvalidBound(u64),
    /// The group has as many cursors as it may have.
    #[error("group {0} already has {CURSORS_MAX} cursors; delete one")]
    TooManyCursors(GroupId),
    /// The position is beyond the end of the group's stream.
    #[error("the position is beyond the end of the change stream of group {0}")]
    PositionAhead(GroupId),
    /// The codec could not decode a command. To skip the command, acknowledge its position with
    /// [`Cursor::ack`](super::Cursor::ack).
    #[error("change {position} of group {group}: {source}")]
    Decode {
        /// The group.
        group: GroupId,
        /// The command's position.
        position: StreamPosition,
        /// The codec's error.
        source: CodecError,
    },
    /// An external client has called hosts that run release 0.1.4, but have not finalized their upgrade to that
    /// release.
    #[error("cursors need a finalized upgrade; upgrade every host, then run `longboat upgrade finalize`")]
    NotFinalized,
    /// No replica served the request in time. An update may still take effect, and is safe to repeat.
    #[error("no replica of group {group} responded in time; the last attempt failed with: {reason}")]
    Timeout {
        /// The group.
        group: GroupId,
        /// Why the last attempt failed.
        reason: String,
    },
    /// The consumer's host or connection has closed.
    #[error("the host or connection is closed")]
    Closed,
}

/// A range of changes that a cursor can no longer deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes of group {group} after {after} are gone: {}", cause(*.resume))]
#[non_exhaustive]
pub struct Gap {
    /// The group.
    pub group: GroupId,
    /// The last position before the gap.
    pub after: StreamPosition,
    /// The position after which changes are available again. Another consumer has acknowledged that position, or the
    /// cursor was deleted and created again there. `None` if the cursor has expired, because its unacknowledged changes
    /// exceeded `lag_bytes_max`.
    pub resume: Option<StreamPosition>,
}

fn cause(resume: Option<StreamPosition>) -> String {
    match resume {
        Some(resume) => format!("the cursor has moved to {resume}"),
        None => "the cursor exceeded its lag bound; delete it, create it again and copy the group's state".to_owned(),
    }
}
