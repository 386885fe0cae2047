//! Client sessions: a table of applied commands and their results, used to deduplicate retries.
//!
//! The table is replicated state. Only log entries change it, the registration entries carry its size limit, and
//! snapshots include it. Every replica therefore has the same table at the same index, except that a replica with an
//! on-disk state machine may lack results.
//!
//! Invariants: each (session, series) is applied at most once; session IDs are never reused, so an evicted session
//! cannot be re-created with no memory of the commands that it has applied; the table's size is bounded.

mod encoding;
mod map;
mod preview;
#[cfg(test)]
mod tests;

use crate::error::RequestError;
use bytes::Bytes;
use longboat_raft::{Index, SessionId, plant};
use map::SessionMap;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The largest configurable number of sessions per group.
pub const SESSIONS_LIMIT: u32 = 65_536;
/// The maximum number of unacknowledged results per session. Further commands are rejected.
pub const SESSION_WINDOW: usize = 64;
/// The maximum size of a group's cached results. Above this size, the least recently used sessions are evicted.
pub const SESSION_RESULT_BYTES_MAX: u64 = 64 << 20;

/// The result of registering or closing a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SessionAnswer {
    /// The session was registered with this ID.
    Registered(SessionId),
    /// The session was closed.
    Closed {
        /// Whether the session existed.
        existed: bool,
    },
}

/// The table's decision on a session's command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Apply the command, and keep its result.
    Apply,
    /// The command was already applied, with this result.
    Answered(Bytes),
    /// The command was already applied, and its result is no longer known.
    Unavailable,
    /// The state machine refused the command, and its result is no longer known.
    Refused,
    /// The session is not known.
    Expired,
    /// The client has already acknowledged the result.
    Acknowledged,
    /// The window is full, or the sequence number is invalid.
    Window,
}

impl Verdict {
    /// The error for a rejected command.
    pub(crate) fn error(&self) -> RequestError {
        match self {
            Self::Expired => RequestError::SessionExpired,
            Self::Acknowledged => RequestError::SessionAnswered,
            Self::Window => RequestError::SessionWindow,
            Self::Unavailable => RequestError::OutputUnavailable,
            Self::Refused => RequestError::CommandRefused,
            Self::Apply | Self::Answered(_) => unreachable!("not a refusal"),
        }
    }
}

/// An encoded result. With many groups each pointer costs a cache miss, so a short result is inline.
pub(crate) type EncodedResult = SmallVec<u8, 16>;

/// What a table keeps of an applied command. The result can be missing only for an on-disk state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Kept {
    /// The encoded result.
    Result(EncodedResult),
    /// The result is lost.
    Applied,
    /// The result is lost, and was a refusal.
    Refused,
}

impl Kept {
    const fn without_result(is_refused: bool) -> Self {
        if is_refused { Self::Refused } else { Self::Applied }
    }

    fn bytes(&self) -> &[u8] {
        if let Self::Result(bytes) = self { bytes } else { &[] }
    }
}

#[derive(Clone, Debug, Default)]
struct Session {
    /// The index of the session's last entry.
    used: Index,
    /// The session's key in [`SessionTable::by_use`]: the index of its last entry or of an earlier entry.
    listed: Index,
    /// The client has acknowledged all results up to this sequence number, so the table does not keep them.
    responded_to: u64,
    /// The applied commands after `responded_to`, in ascending order.
    results: SmallVec<(u64, Kept), 1>,
}

impl Session {
    fn result_bytes(&self) -> u64 {
        self.results.iter().map(|(_, kept)| kept.bytes().len() as u64).sum()
    }

    fn position(&self, series: u64) -> Result<usize, usize> {
        self.results.binary_search_by_key(&series, |(series, _)| *series)
    }

    /// Stores the outcome of the command with the sequence number `series`. Returns the size of the cached result that
    /// it replaces, or zero.
    fn keep(&mut self, series: u64, kept: Kept) -> u64 {
        match self.position(series) {
            Ok(at) => std::mem::replace(&mut self.results[at].1, kept).bytes().len() as u64,
            Err(at) => {
                self.results.insert(at, (series, kept));
                0
            }
        }
    }

    /// Drops the results through `responded_to`, and returns their size.
    fn acknowledge(&mut self, responded_to: u64) -> u64 {
        self.responded_to = responded_to;
        let count = self.results.partition_point(|(series, _)| *series <= responded_to);
        let bytes = self.results.drain(..count).map(|(_, kept)| kept.bytes().len() as u64).sum();
        if self.results.is_empty() {
            self.results.shrink_to_fit();
        }
        bytes
    }
}

/// The sessions of one group. A group without sessions has no table, so mutators take an `Option<Box<Self>>`.
#[derive(Clone, Debug, Default)]
pub struct SessionTable {
    sessions: SessionMap,
    /// The sessions, each under the index of one of its entries. An entry uses only one session, so the indexes are
    /// unique. Only evictions bring this map up to date, so the map differs between replicas.
    by_use: BTreeMap<Index, SessionId>,
    result_bytes: u64,
}

impl PartialEq for SessionTable {
    fn eq(&self, other: &Self) -> bool {
        self.encode() == other.encode()
    }
}

impl Eq for SessionTable {}

impl SessionTable {
    /// The number of sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether there is no session.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Registers a session at `index`, evicting the least recently used sessions above `sessions_max`.
    pub(crate) fn register(table: &mut Option<Box<Self>>, index: Index, history: u64, sessions_max: u32) -> SessionId {
        let table = table.get_or_insert_default();
        let id = SessionId::registered(index, history);
        table.sessions.insert(id, Session { used: index, listed: index, ..Session::default() });
        table.by_use.insert(index, id);
        let max = sessions_max.clamp(1, SESSIONS_LIMIT) as usize;
        if !plant::is("sessions-unbounded") {
            while table.sessions.len() > max {
                table.evict_oldest();
            }
        }
        id
    }

    /// Closes a session and returns whether it existed.
    pub(crate) fn close(slot: &mut Option<Box<Self>>, id: SessionId) -> bool {
        let Some(table) = slot else { return false };
        let existed = table.remove(id);
        if table.is_empty() {
            *slot = None;
        }
        existed
    }

    /// Decides, deterministically, what to do with a session's command `series` at `index`.
    pub(crate) fn propose(
        table: &mut Option<Box<Self>>,
        index: Index,
        id: SessionId,
        series: u64,
        responded_to: u64,
    ) -> Verdict {
        let Some(table) = table else { return Verdict::Expired };
        let Some(session) = table.sessions.get_mut(id) else { return Verdict::Expired };
        if !plant::is("session-use-not-counted") {
            session.used = index;
        }
        // A client cannot acknowledge a command that it is still sending.
        if responded_to >= series {
            return Verdict::Window;
        }
        if responded_to > session.responded_to {
            table.result_bytes -= session.acknowledge(responded_to);
        }
        if series <= session.responded_to {
            return Verdict::Acknowledged;
        }
        match session.position(series).ok().map(|at| &session.results[at].1) {
            Some(Kept::Result(bytes)) => Verdict::Answered(Bytes::copy_from_slice(bytes)),
            Some(Kept::Applied) => Verdict::Unavailable,
            Some(Kept::Refused) => Verdict::Refused,
            None if session.results.len() >= SESSION_WINDOW => Verdict::Window,
            None => Verdict::Apply,
        }
    }

    /// Caches the result of an applied command.
    pub(crate) fn keep_result(slot: &mut Option<Box<Self>>, id: SessionId, series: u64, result: EncodedResult) {
        let Some(table) = slot else { return };
        let Some(session) = table.sessions.get_mut(id) else { return };
        table.result_bytes += result.len() as u64;
        table.result_bytes -= session.keep(series, Kept::Result(result));
        // This session was just used, so it is evicted last. If its results alone exceed the limit, it must be evicted
        // too. Otherwise snapshots could hold a table too large to read back.
        while table.result_bytes > SESSION_RESULT_BYTES_MAX && !table.is_empty() {
            table.evict_oldest();
        }
        if table.is_empty() {
            *slot = None;
        }
    }

    /// Drops the results of the least recently used sessions, if a new result of size `bytes` would not fit. The
    /// sessions themselves are kept.
    pub(crate) fn make_room(slot: &mut Option<Box<Self>>, bytes: usize, is_refusal: impl Fn(&[u8]) -> bool) {
        let (Some(table), Some(room)) = (slot, SESSION_RESULT_BYTES_MAX.checked_sub(bytes as u64)) else { return };
        if table.result_bytes <= room {
            return;
        }
        // Freeing more than is needed keeps these passes rare.
        let target = room.min(SESSION_RESULT_BYTES_MAX / 4 * 3);
        for id in table.eviction_order() {
            for (_, kept) in table.sessions.get_mut(id).into_iter().flat_map(|session| &mut session.results) {
                if table.result_bytes <= target {
                    return;
                }
                if let Kept::Result(result) = kept {
                    table.result_bytes -= result.len() as u64;
                    *kept = Kept::without_result(is_refusal(result));
                }
            }
        }
    }

    /// Records a command that an on-disk state machine has applied, with its result if the result is known and fits.
    ///
    /// A replica that rebuilds the table from the log lacks the results. So the size of the results must not evict a
    /// session, or replicas would evict different sessions.
    pub(crate) fn keep_applied(
        slot: &mut Option<Box<Self>>,
        id: SessionId,
        series: u64,
        result: Option<EncodedResult>,
        is_refused: bool,
    ) {
        let Some(table) = slot else { return };
        let Some(session) = table.sessions.get_mut(id) else { return };
        let result = result.filter(|result| table.result_bytes + result.len() as u64 <= SESSION_RESULT_BYTES_MAX);
        let kept = result.map_or(Kept::without_result(is_refused), Kept::Result);
        table.result_bytes += kept.bytes().len() as u64;
        table.result_bytes -= session.keep(series, kept);
    }

    /// The sessions, least recently used first.
    fn eviction_order(&self) -> Vec<SessionId> {
        self.sessions.by_last_use().into_iter().map(|(id, _)| *id).collect()
    }

    fn evict_oldest(&mut self) {
        while let Some((listed, id)) = self.by_use.pop_first() {
            let Some(session) = self.sessions.get_mut(id).filter(|session| session.used != listed) else {
                self.remove(id);
                return;
            };
            session.listed = session.used;
            self.by_use.insert(session.listed, id);
        }
    }

    fn remove(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.remove(id) else { return false };
        self.by_use.remove(&session.listed);
        self.result_bytes -= session.result_bytes();
        true
    }
}
