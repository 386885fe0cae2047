//! Subscribers keep caches at random hosts and front ends. In the end, no cache may have an outdated list.
//!
//! A later write would hide a lost notice. So the clients avoid a key while some cache awaits a notice for that key.

use super::checker::{Contents, KEYS};
use super::workload::Workload;
use crate::support::key;
use longboat_range_sim::{MILLI, RETRY_NANOS};
use longboat_ranges::{ErrorKind, Span, Subscription};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const CACHES: usize = 2;
/// The mean time between two steps of a subscriber.
const PAUSE_NANOS: u64 = 10 * MILLI;

/// Lists by the number of their key.
pub(super) type Cache = BTreeMap<usize, Cached>;

#[derive(Debug)]
pub(super) struct Cached {
    /// `None` while the read is in progress.
    list: Option<Vec<u64>>,
    /// The list lacks an acknowledged write.
    awaits_notice: bool,
}

impl Workload {
    pub(super) async fn run_subscriber(&self, at: usize) {
        while !self.is_finished.get() {
            self.keep_cache(at).await;
            self.caches.borrow_mut()[at].clear();
            self.sim.pause(RETRY_NANOS).await;
        }
    }

    /// Keeps a cache of some keys, until its host or front end stops.
    async fn keep_cache(&self, at: usize) -> Option<()> {
        let caller = self.any_caller()?;
        let numbers = if at == 0 { 0..KEYS } else { self.any_key() / 2..KEYS - self.any_key() / 2 };
        let span = Span::from(key(numbers.start)..key(numbers.end));
        let mut subscription = self.at(&caller, caller.handle.subscribe(span)).await?.ok()?;
        while !self.is_finished.get() {
            self.at(&caller, self.sim.pause(PAUSE_NANOS)).await?;
            self.take_notices(at, &mut subscription)?;
            let Some(number) = numbers.clone().find(|number| !self.caches.borrow()[at].contains_key(number)) else {
                continue;
            };
            self.caches.borrow_mut()[at].insert(number, Cached { list: None, awaits_notice: false });
            let list = self.at(&caller, caller.handle.read(key(number))).await?;
            // A notice that has come during the read is taken afterwards, and so removes the list again.
            let cache = &mut self.caches.borrow_mut()[at];
            match list {
                Ok(list) => cache.get_mut(&number).unwrap().list = Some(list),
                Err(_) => drop(cache.remove(&number)),
            }
        }
        None
    }

    /// Returns `None` if the subscriber gives up. The cache survives an error, since a notice must follow the error.
    fn take_notices(&self, at: usize, subscription: &mut Subscription) -> Option<()> {
        while let Some(item) = subscription.next_timeout(Duration::ZERO) {
            self.sim.say(format!("cache {at} gets {item:?}"));
            match item {
                Ok(changed) => {
                    assert!(subscription.span().covers(&changed), "{changed} is outside {subscription:?}");
                    self.caches.borrow_mut()[at].retain(|number, _| !changed.contains(key(*number)));
                    self.count("notices", 1);
                }
                Err(error) if error.kind == ErrorKind::Closed || self.chance(200) => return None,
                Err(_) => self.count("errors of subscriptions", 1),
            }
        }
        Some(())
    }

    pub(super) fn note_acknowledged(&self, number: usize, item: u64) {
        for cached in self.caches.borrow_mut().iter_mut().filter_map(|cache| cache.get_mut(&number)) {
            cached.awaits_notice |= cached.list.as_ref().is_some_and(|list| !list.contains(&item));
        }
    }

    /// Draws a key for a write.
    pub(super) fn key_to_write(&self) -> usize {
        let first = self.any_key();
        let caches = self.caches.borrow();
        let is_free = |number: &usize| caches.iter().filter_map(|cache| cache.get(number)).all(|it| !it.awaits_notice);
        (first..KEYS).chain(0..first).find(is_free).unwrap_or(0)
    }

    /// Returns once every cached list is current.
    pub(super) async fn await_current_caches(&self) {
        while let Some(outdated) = self.find_outdated(&self.read_all_keys().await) {
            self.sim.awaits(outdated);
            self.sim.pause(RETRY_NANOS).await;
        }
        self.count("current lists in caches", self.caches.borrow().iter().flatten().count() as u64);
    }

    fn find_outdated(&self, contents: &Contents) -> Option<String> {
        let caches = self.caches.borrow();
        let differs = |(number, cached): &(&usize, &Cached)| cached.list.iter().any(|list| *list != contents[**number]);
        let (number, cached) = caches.iter().flatten().find(differs)?;
        Some(format!("no notice has come for key {number}: a cache has {cached:?}, not {:?}", contents[*number]))
    }
}
