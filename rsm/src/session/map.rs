//! The sessions of a table, by ID. With many groups each pointer costs a cache miss, so a few sessions are inline.

use super::Session;
use longboat_raft::SessionId;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The number of sessions that are stored inline. Three usually suffice, because the clients of a host share one
/// session, and most groups are on three hosts.
const INLINE_SESSIONS: usize = 3;
/// Up to this many sessions are searched one by one.
const SEARCHED_SESSIONS_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct SessionMap {
    sessions: SmallVec<(SessionId, Session), INLINE_SESSIONS>,
    positions: BTreeMap<SessionId, usize>,
}

impl SessionMap {
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    fn position(&self, id: SessionId) -> Option<usize> {
        if self.len() <= SEARCHED_SESSIONS_MAX {
            self.sessions.iter().position(|(other, _)| *other == id)
        } else {
            self.positions.get(&id).copied()
        }
    }

    pub(super) fn get(&self, id: SessionId) -> Option<&Session> {
        Some(&self.sessions[self.position(id)?].1)
    }

    pub(super) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        let at = self.position(id)?;
        Some(&mut self.sessions[at].1)
    }

    /// Inserts a session. Returns the previous session with this ID, if any.
    pub(super) fn insert(&mut self, id: SessionId, session: Session) -> Option<Session> {
        let replaced = self.remove(id);
        self.positions.insert(id, self.len());
        self.sessions.push((id, session));
        replaced
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<Session> {
        let at = self.positions.remove(&id)?;
        let (_, session) = self.sessions.swap_remove(at);
        if let Some((moved, _)) = self.sessions.get(at) {
            self.positions.insert(*moved, at);
        }
        if self.len() < self.sessions.capacity() / 4 {
            self.sessions.shrink_to_fit();
        }
        Some(session)
    }

    /// The sessions, least recently used first. Only this order is the same on every replica.
    pub(super) fn by_last_use(&self) -> Vec<&(SessionId, Session)> {
        let mut sessions = Vec::from_iter(&self.sessions);
        sessions.sort_unstable_by_key(|(_, session)| session.used);
        sessions
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Session> {
        self.sessions.iter().map(|(_, session)| session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::Index;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_map_at_any_size(changes in prop::collection::vec((0..20_u64, any::<bool>()), 0..200)) {
            let (mut map, mut model) = (SessionMap::default(), BTreeMap::new());
            for (used, (id, adds)) in (1..).map(Index).zip(changes) {
                let (id, session) = (SessionId(id), Session { used, ..Session::default() });
                let old = if adds { map.insert(id, session) } else { map.remove(id) };
                prop_assert_eq!(old.map(|old| old.used), if adds { model.insert(id, used) } else { model.remove(&id) });
                for id in (0..20).map(SessionId) {
                    prop_assert_eq!(map.get_mut(id).map(|session| session.used), model.get(&id).copied());
                }
            }
        }
    }
}
