//! Runs one task for each replica that is flagged in a `Notes` set, and limits how many tasks work at a time.

use crate::host::machine::Space;
use crate::model::notes::Notes;
use longboat::GroupId;
use longboat_cluster::Node;
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The pause after draining the set of flagged replicas. A replica may flag itself after every command, and must not
/// wake this task each time.
const PAUSE: Duration = Duration::from_millis(20);

/// Starts `task` for each group in `notes`. If the group is noted while its task runs, the task is repeated.
pub(super) fn for_each_noted<F: Future<Output = Option<()>> + Send + 'static>(
    node: &Arc<Node>,
    space: Arc<Space>,
    notes: fn(&Space) -> &Notes<GroupId>,
    task: impl Fn(GroupId) -> F + Send + Sync + 'static,
) {
    let (own, running) = (Arc::clone(node), Arc::new(Mutex::new(BTreeMap::new())));
    node.spawn(async move {
        loop {
            for group in notes(&space).take().await {
                let is_repeat = *running.lock().entry(group).and_modify(|again| *again = true).or_insert(false);
                if is_repeat {
                    continue;
                }
                let (space, running, task) = (Arc::clone(&space), Arc::clone(&running), task(group));
                own.spawn(async move {
                    task.await;
                    if running.lock().remove(&group) == Some(true) {
                        notes(&space).add(group);
                    }
                });
            }
            if own.sleep(PAUSE).await.is_err() {
                return;
            }
        }
    });
}

/// The free permits, and the tasks that wait for a permit.
pub(super) struct Permits(Mutex<(usize, VecDeque<Reply<()>>)>);

pub(super) struct Permit<'a>(&'a Permits);

impl Permits {
    pub(super) fn new(count: usize) -> Self {
        Self(Mutex::new((count, VecDeque::new())))
    }

    /// Only a closing host drops the future, so it does not matter that cancelling the wait could lose a permit.
    pub(super) async fn acquire(&self) -> Permit<'_> {
        let turn = {
            let (free, waiting) = &mut *self.0.lock();
            if *free > 0 {
                *free -= 1;
                return Permit(self);
            }
            let (turn, reply) = Reply::new(NEVER);
            waiting.push_back(reply);
            turn
        };
        _ = turn.await;
        Permit(self)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut permits = self.0.0.lock();
        let next = permits.1.pop_front();
        permits.0 += usize::from(next.is_none());
        drop(permits);
        if let Some(mut next) = next {
            next.resolve(Ok(()));
        }
    }
}
