//! Tells which of the next entries a table is certain to let through, without changing it.

use super::{SESSION_WINDOW, SessionTable};
use longboat_raft::{EntryRef, Index, SessionCall, SessionId};
use smallvec::SmallVec;

/// What the table and the entries so far say about a session.
struct Seen {
    id: SessionId,
    responded_to: u64,
    /// No later sequence number has been applied.
    highest: u64,
}

impl SessionTable {
    /// The last index up to which each of the `entries` with a session gets [`Verdict::Apply`](super::Verdict::Apply),
    /// or zero. Holds only for a table that results cannot evict sessions from.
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
        // The kept results all lie between the two numbers, so they leave room in the window.
        let is_in_window = (1..=SESSION_WINDOW as u64).contains(&series.checked_sub(seen.responded_to)?);
        (is_in_window && series > std::mem::replace(&mut seen.highest, series)).then_some(())
    }
}
