//! Predicts which of the next entries a session table is certain to admit, without changing the table.

use super::{SESSION_WINDOW, SessionTable};
use longboat_raft::{EntryRef, Index, SessionCall, SessionId};
use smallvec::SmallVec;

/// A session's state according to the table and the entries previewed so far.
struct Seen {
    id: SessionId,
    responded_to: u64,
    /// No later sequence number has been applied.
    highest: u64,
}

impl SessionTable {
    /// The last index up to which every session entry in `entries` gets [`Verdict::Apply`](super::Verdict::Apply), or
    /// zero. The prediction is valid only if the size of results cannot evict sessions from the table.
    pub(crate) fn applies_through<'a>(&self, entries: impl Iterator<Item = EntryRef<'a>>) -> Index {
        let mut sessions = SmallVec::<Seen, 8>::new();
        let applies =
            |entry: &EntryRef<'_>| entry.session.is_none_or(|call| self.preview(&mut sessions, call).is_some());
        entries.take_while(applies).last().map_or(Index::ZERO, |entry| entry.index)
    }

    /// `sessions` is ordered by ID.
    fn preview(&self, sessions: &mut SmallVec<Seen, 8>, call: SessionCall) -> Option<()> {
        let SessionCall::Propose { session: id, series, responded_to } = call else { return None };
        let at = match sessions.binary_search_by_key(&id, |seen| seen.id) {
            Ok(at) => at,
            Err(at) => {
                let session = self.sessions.get(id)?;
                let highest = session.results.last().map_or(0, |(series, _)| *series);
                sessions.insert(at, Seen { id, responded_to: session.responded_to, highest });
                at
            }
        };
        let seen = &mut sessions[at];
        seen.responded_to = seen.responded_to.max(responded_to);
        // The kept results all lie between `responded_to` and `series`, so the window has room.
        let is_in_window = (1..=SESSION_WINDOW as u64).contains(&series.checked_sub(seen.responded_to)?);
        (is_in_window && series > std::mem::replace(&mut seen.highest, series)).then_some(())
    }
}
