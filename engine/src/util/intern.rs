//! Interns values that many replicas of a host have in common.
//!
//! Invariants: the returned value equals the given value. Unused entries last only until the next sweep.

use ahash::{AHashMap, RandomState};
use longboat_raft::{CoreConfig, Membership};
use parking_lot::Mutex;
use std::hash::Hash;
use std::sync::{Arc, Weak};

/// The table size that triggers the first sweep for unused entries.
const SWEEP_FIRST: usize = 64;

/// The interned values of one host.
#[derive(Debug, Default)]
pub struct Interner {
    memberships: Table<Membership>,
    configs: Table<CoreConfig>,
}

impl Interner {
    /// Interns a membership.
    pub fn membership(&self, membership: Arc<Membership>) -> Arc<Membership> {
        self.memberships.share(membership)
    }

    /// Interns a core configuration.
    pub fn config(&self, config: &Arc<CoreConfig>) -> Arc<CoreConfig> {
        self.configs.share(Arc::clone(config))
    }
}

/// Values by hash. On a collision the newer value wins, and the older value is simply no longer shared.
#[derive(Debug)]
struct Table<T>(Mutex<(AHashMap<u64, Weak<T>>, usize)>, RandomState);

impl<T> Default for Table<T> {
    fn default() -> Self {
        // Fixed seeds keep runs deterministic. The keys are not controlled by external input.
        Self(Mutex::new((AHashMap::new(), SWEEP_FIRST)), RandomState::with_seeds(1, 2, 3, 4))
    }
}

impl<T: Hash + Eq> Table<T> {
    fn share(&self, value: Arc<T>) -> Arc<T> {
        let hash = self.1.hash_one(&*value);
        let mut table = self.0.lock();
        let (held, sweep_at) = &mut *table;
        if let Some(known) = held.get(&hash).and_then(Weak::upgrade).filter(|known| *known == value) {
            return known;
        }
        if held.len() >= *sweep_at {
            held.retain(|_, value| value.strong_count() > 0);
            *sweep_at = SWEEP_FIRST.max(2 * held.len());
        }
        held.insert(hash, Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_one_in_memory_and_go_with_their_last_holder() {
        let table = Table::<String>::default();
        let held: Vec<_> = (0..100).map(|i| table.share(Arc::new((i % 10).to_string()))).collect();
        assert!(
            held.iter()
                .enumerate()
                .all(|(i, value)| Arc::ptr_eq(value, &held[i % 10]) && **value == (i % 10).to_string())
        );
        drop(held);
        for i in 0..1_000 {
            drop(table.share(Arc::new(i.to_string())));
        }
        assert!(table.0.lock().0.len() <= SWEEP_FIRST, "unused entries are dropped");
    }
}
