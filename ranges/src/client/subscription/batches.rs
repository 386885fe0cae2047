//! `Batches`: gathers the parts of all subscriptions that have the same destination, so that one call can carry many
//! parts.
//!
//! Invariant: only a task owns the items, so a closing host or connection drops them.

use super::part::Part;
use super::protocol::{MESSAGE_BYTES_MAX, weight};
use longboat_cluster::rpc::Requester;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A part of a subscription, and the other data that the part's call needs.
type Items<T> = Vec<(Part, T)>;

/// The batch that is being gathered for each key `K`.
pub(super) struct Batches<K, T>(Mutex<BTreeMap<K, Weak<Mutex<Items<T>>>>>);

impl<K: Copy + Ord + Send + 'static, T: Send + 'static> Batches<K, T> {
    /// Adds to the batch of `key`. If there is no such batch, begins a batch that `send` sends after `pause`.
    pub(super) fn add<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        rpc: &Requester,
        key: K,
        items: Items<T>,
        pause: Duration,
        send: impl Fn(Items<T>) -> F + Send + 'static,
    ) {
        if items.is_empty() {
            return;
        }
        let mut batches = self.0.lock();
        if let Some(batch) = batches.get(&key).and_then(Weak::upgrade) {
            return batch.lock().extend(items);
        }
        let batch = Arc::new(Mutex::new(items));
        batches.insert(key, Arc::downgrade(&batch));
        drop(batches);
        let this = Arc::clone(self);
        let own = rpc.clone();
        rpc.calls().spawn_listener(async move {
            if own.calls().sleep(pause).await.is_err() || own.is_closing() {
                return;
            }
            this.0.lock().remove(&key);
            let items = std::mem::take(&mut *batch.lock());
            messages(items).into_iter().for_each(|items| own.calls().spawn_listener(send(items)));
        });
    }
}

impl<K, T> Default for Batches<K, T> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

/// Divides the parts whose subscriptions still exist among requests.
fn messages<T>(items: Items<T>) -> Vec<Items<T>> {
    let mut messages = Vec::<Items<T>>::new();
    let mut bytes = 0;
    for item in items.into_iter().filter(|(part, _)| part.is_wanted()) {
        let item_bytes = weight(item.0.span());
        bytes += item_bytes;
        match messages.last_mut() {
            Some(last) if bytes <= MESSAGE_BYTES_MAX => last.push(item),
            _ => {
                bytes = item_bytes;
                messages.push(vec![item]);
            }
        }
    }
    messages
}
