//! The session table's encoding in snapshots. See `docs/internals/snapshot-format.md`.
//!
//! Invariants: equal tables have equal encodings, and only valid tables decode.

use super::{EncodedResult, Kept, SESSION_WINDOW, SESSIONS_LIMIT, Session, SessionTable};
use crate::machine::MachineError;
use longboat_raft::{Index, SessionId};

const TABLE_VERSION: u32 = 1;
/// The format version of a table in which the results of some applied commands are missing. The version numbers from 2
/// to 4 mark other parts of a session section.
const PARTIAL_VERSION: u32 = 5;
/// The version of a table that lacks the result of a refused command.
const REFUSALS_VERSION: u32 = 6;
/// The special lengths that mark a missing result, and the missing result of a refused command.
const MISSING: u32 = u32::MAX;
const REFUSED: u32 = u32::MAX - 1;

impl SessionTable {
    /// The table as bytes: sessions in the order in which they would be evicted.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(8 + self.sessions.len() * 28 + self.result_bytes as usize);
        out.extend_from_slice(&self.version().to_le_bytes());
        out.extend_from_slice(&(self.sessions.len() as u32).to_le_bytes());
        for (id, session) in self.sessions.by_last_use() {
            for word in [id.0, session.used.0, session.responded_to] {
                out.extend_from_slice(&word.to_le_bytes());
            }
            out.extend_from_slice(&(session.results.len() as u32).to_le_bytes());
            for (series, kept) in &session.results {
                let length = match kept {
                    Kept::Result(bytes) => bytes.len() as u32,
                    Kept::Applied => MISSING,
                    Kept::Refused => REFUSED,
                };
                out.extend_from_slice(&series.to_le_bytes());
                out.extend_from_slice(&length.to_le_bytes());
                out.extend_from_slice(kept.bytes());
            }
        }
        out
    }

    fn version(&self) -> u32 {
        let version = |(_, kept): &(u64, Kept)| match kept {
            Kept::Result(_) => TABLE_VERSION,
            Kept::Applied => PARTIAL_VERSION,
            Kept::Refused => REFUSALS_VERSION,
        };
        self.sessions.values().flat_map(|session| &session.results).map(version).max().unwrap_or(TABLE_VERSION)
    }

    /// Decodes and validates a table.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, MachineError> {
        let mut input = Input(bytes);
        let version = input.u32()?;
        let known = [TABLE_VERSION, PARTIAL_VERSION, REFUSALS_VERSION];
        if !known.contains(&version) {
            return Err(wrong(format!("version {version}, this build reads {known:?}")));
        }
        let count = input.u32()?;
        if count > SESSIONS_LIMIT {
            return Err(wrong(format!("{count} sessions, the limit is {SESSIONS_LIMIT}")));
        }
        let mut table = Self::default();
        for _ in 0..count {
            let (id, used) = (SessionId(input.u64()?), Index(input.u64()?));
            let session = Session { used, listed: used, ..input.session()? };
            if table.by_use.last_key_value().is_some_and(|(last, _)| *last >= used) {
                return Err(wrong("sessions are not in LRU order"));
            }
            table.result_bytes += session.result_bytes();
            table.by_use.insert(used, id);
            if table.sessions.insert(id, session).is_some() {
                return Err(wrong("duplicate session ID"));
            }
        }
        if table.version() != version {
            return Err(wrong("the version does not match the results"));
        }
        if input.0.is_empty() { Ok(table) } else { Err(wrong("trailing bytes after the last session")) }
    }

    /// A hash of the table, the same for equal tables.
    pub fn hash(&self) -> u64 {
        // FNV-1a, 64 bit: for comparing replicas, not against an adversary.
        self.encode()
            .iter()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
    }
}

fn wrong(what: impl Into<String>) -> MachineError {
    MachineError::Sessions(what.into())
}

/// The bytes that are left.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], MachineError> {
        let (taken, rest) = self.0.split_at_checked(bytes).ok_or_else(|| wrong("truncated"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn u32(&mut self) -> Result<u32, MachineError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes")))
    }

    fn u64(&mut self) -> Result<u64, MachineError> {
        Ok(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes")))
    }

    fn session(&mut self) -> Result<Session, MachineError> {
        let mut session = Session { responded_to: self.u64()?, ..Session::default() };
        let count = self.u32()? as usize;
        if count > SESSION_WINDOW {
            return Err(wrong(format!("{count} results of a session, the limit is {SESSION_WINDOW}")));
        }
        let mut before = session.responded_to;
        for _ in 0..count {
            let series = self.u64()?;
            if series <= before {
                return Err(wrong("results of a session are not in order"));
            }
            before = series;
            let result = match self.u32()? {
                MISSING => Kept::Applied,
                REFUSED => Kept::Refused,
                bytes => Kept::Result(EncodedResult::from(self.take(bytes as usize)?)),
            };
            session.results.push((series, result));
        }
        Ok(session)
    }
}
