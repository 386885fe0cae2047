//! What a read has seen, in a form that its range can test later.

use super::keys::{KEYS, Keys};
use super::store::{Id, Position, Store};
use super::{Rule, Rules};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stamp {
    Key { at: Position, exists: bool },
    Span { keys: Keys, at: Position, heads: u8 },
    Life { created: Position },
}

/// The stamps of a transaction, indexed by their first keys. A key has only one slot, so a transaction of the model
/// must not read a key twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Stamps([Option<Stamp>; KEYS]);

impl Stamps {
    pub(super) fn set(&mut self, first: usize, stamp: Stamp) {
        self.0[first] = Some(stamp);
    }

    pub(super) fn firsts(self) -> Keys {
        self.iter().map(|(first, _)| first).collect()
    }

    /// All keys that the stamps cover.
    pub(super) fn keys(self) -> Keys {
        let keys = |(first, stamp)| if let Stamp::Span { keys, .. } = stamp { keys } else { Keys::of(first) };
        self.iter().map(keys).fold(Keys::NONE, Keys::and)
    }

    pub(super) fn only(self, firsts: Keys) -> Self {
        Self(std::array::from_fn(|first| self.0[first].filter(|_| firsts.has(first))))
    }

    /// The stamps of single keys among `written`, which a Prepare tests.
    pub(super) fn of_writes(self, written: Keys) -> Self {
        self.only(written.filter(|key| !matches!(self.0[key], Some(Stamp::Span { .. }))))
    }

    /// Advances the stamps whose first keys are in `firsts` to `held_at`, a position at which they were found valid.
    pub(super) fn refresh(&mut self, firsts: Keys, held_at: Position) {
        for first in firsts.iter() {
            if let Some(Stamp::Key { at, .. } | Stamp::Span { at, .. }) = &mut self.0[first] {
                *at = held_at;
            }
        }
    }

    pub(super) fn is_unsure(self, mark: Position) -> bool {
        self.iter()
            .any(|(_, stamp)| matches!(stamp, Stamp::Key { at, exists: false } | Stamp::Span { at, .. } if mark > at))
    }

    /// Whether all stamps are still valid. Locks of the transaction `own` are ignored.
    pub(super) fn hold(self, store: &Store, own: Id, rules: Rules) -> bool {
        let is_free = |key| !rules.has(Rule::LockFailsStamp) || store.owner(key).is_none_or(|id| id == own);
        let is_unchanged = |key, at| is_free(key) && store.head(key).is_none_or(|head| head.version <= at);
        self.iter().all(|(first, stamp)| {
            let now = store.position(first);
            match stamp {
                Stamp::Key { at, .. } | Stamp::Span { at, .. } if at == now => true,
                Stamp::Key { at, .. } | Stamp::Span { at, .. }
                    if at.tenure != now.tenure && rules.has(Rule::StampNeedsTenure) =>
                {
                    false
                }
                Stamp::Key { at, exists } => is_unchanged(first, at) && store.head(first).is_some() == exists,
                Stamp::Span { keys, at, heads } => {
                    keys.iter().all(|key| is_unchanged(key, at)) && store.heads(keys) == heads
                }
                Stamp::Life { created } => {
                    is_free(first) && store.head(first).is_some_and(|head| head.created == created)
                }
            }
        })
    }

    fn iter(self) -> impl Iterator<Item = (usize, Stamp)> {
        self.0.into_iter().enumerate().filter_map(|(first, stamp)| Some((first, stamp?)))
    }
}
