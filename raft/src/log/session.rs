//! The encoding of client session operations in a run.
//!
//! An entry that belongs to a session has [`FLAG_SESSION`] in its descriptor's flags, the operation in the next two
//! bits, and a record of [`SESSION_BYTES`] in the run's session side array, in entry order. Other entries take no space
//! there.
//!
//! The session table is replicated state and lives outside this crate.

use crate::ids::{Index, SessionId};

/// Bytes of one record of the session side array.
pub const SESSION_BYTES: usize = 24;
/// Descriptor flag: the entry has a record in the session side array.
pub(crate) const FLAG_SESSION: u8 = 1;
const OP_SHIFT: u32 = 1;
/// The flags that this build knows. Unknown flags are refused, because they may change what an entry means.
const FLAGS_KNOWN: u8 = 0b111;

/// An entry's operation on its group's session table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SessionCall {
    /// A command that is applied once, however often it is in the log.
    Propose {
        /// The session.
        session: SessionId,
        /// The command's number within the session, counted from 1. A retry has the number of the first attempt.
        series: u64,
        /// The client has received the results of all commands through this number, so the group need not keep those
        /// results.
        responded_to: u64,
    },
    /// Registers a session. The session's ID is derived from this entry's index and from `history`.
    Register {
        /// The most sessions that the group keeps from this entry on. The limit is in the entry, so that every replica
        /// keeps the same sessions.
        sessions_max: u32,
        /// Keeps session IDs unique when an import makes the group use the same log indexes again. The value is a
        /// random number from [`SessionCall::random_history`], or the number of times that the group was imported.
        history: u64,
    },
    /// Closes the session.
    Close {
        /// The session.
        session: SessionId,
    },
}

/// The bit position of the import count in a session ID. Log indexes stay below this bit.
const HISTORY_SHIFT: u32 = 48;

impl SessionId {
    /// The ID of the session registered by the entry at `index`. An import reuses indexes, so `history` keeps an old
    /// client from being mistaken for a new client. `history` is the number of imports or, above 65,535, a random
    /// number.
    pub const fn registered(index: Index, history: u64) -> Self {
        match history > u16::MAX as u64 {
            true => Self(history.wrapping_add(index.0)),
            false => Self(index.0 | history << HISTORY_SHIFT),
        }
    }
}

impl SessionCall {
    /// A value for the `history` field of a session registration, with 61 random bits. The resulting session IDs stay
    /// positive when converted to `i64`.
    #[doc(hidden)]
    pub const fn random_history(random: u64) -> u64 {
        1 << 62 | random >> 3
    }

    /// The flags of the entry's descriptor.
    pub(crate) const fn flags(self) -> u8 {
        let op = match self {
            Self::Propose { .. } => 0,
            Self::Register { .. } => 1,
            Self::Close { .. } => 2,
        };
        FLAG_SESSION | op << OP_SHIFT
    }

    pub(crate) fn encode(self) -> [u8; SESSION_BYTES] {
        let words = match self {
            Self::Propose { session, series, responded_to } => [session.0, series, responded_to],
            Self::Register { sessions_max, history } => [0, u64::from(sessions_max), history],
            Self::Close { session } => [session.0, 0, 0],
        };
        let mut out = [0; SESSION_BYTES];
        for (at, word) in words.into_iter().enumerate() {
            out[at * 8..at * 8 + 8].copy_from_slice(&word.to_le_bytes());
        }
        out
    }

    /// Decodes the call from an entry's flags and its record. Returns `None` if they are invalid.
    pub(crate) fn decode(flags: u8, record: &[u8]) -> Option<Self> {
        let word = |at: usize| {
            u64::from_le_bytes(record[at * 8..at * 8 + 8].try_into().expect("a record has three words of eight bytes"))
        };
        let session = SessionId(word(0));
        match (flags >> OP_SHIFT, word(1), word(2)) {
            (0, series, responded_to) => Some(Self::Propose { session, series, responded_to }),
            (1, max, history) if session.is_zero() => {
                Some(Self::Register { sessions_max: u32::try_from(max).ok()?, history })
            }
            (2, 0, 0) => Some(Self::Close { session }),
            _ => None,
        }
    }
}

/// Whether this build knows all of a descriptor's flags.
pub(crate) const fn are_known(flags: u8) -> bool {
    flags & !FLAGS_KNOWN == 0 && (flags & FLAG_SESSION != 0 || flags == 0) && flags >> OP_SHIFT < 3
}
