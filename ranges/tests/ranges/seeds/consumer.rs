//! Consumes a watch of all keys at random hosts and front ends. After a restore or a recovery it starts over, as the
//! guide says.

use super::checker::Contents;
use super::workload::Workload;
use crate::history::Watched;
use crate::support::key;
use longboat_range_sim::{MILLI, RETRY_NANOS};
use longboat_ranges::ErrorKind;
use longboat_sim::workload::splits::until;
use std::time::Duration;

/// The mean time between two acknowledgements. Ranges merge only while the watch has caught up.
const ACK_NANOS: u64 = 20 * MILLI;

/// A watch that no restore or recovery has disturbed.
pub(super) struct Subscription {
    watched: Watched,
    /// The writes with higher numbers began after the watch's creation.
    last_item: u64,
}

impl Subscription {
    /// Describes a key for which the watch has yet to deliver some items. Panics unless it has delivered the other
    /// items in order.
    pub(super) fn lacks(&self, contents: &Contents) -> Option<String> {
        let expected = contents.iter().enumerate().map(|(number, list)| {
            let first = self.watched.lists().get(&key(number)).and_then(|seen| seen.first());
            let later = list.iter().skip_while(|item| **item <= self.last_item && Some(*item) != first);
            (key(number), later.copied().collect())
        });
        self.watched.lacks(&expected.collect())
    }
}

impl Workload {
    pub(super) async fn run_consumer(&self) {
        let mut names = Vec::new();
        while !self.is_finished.get() {
            until(|| self.undisturbed_since.get().is_some()).await;
            if self.subscribe(&mut names).await.is_some() {
                while self.is_watch_wanted() {
                    self.sim.pause(RETRY_NANOS).await;
                    self.consume(&names[names.len() - 1]).await;
                }
            }
            self.sim.pause(RETRY_NANOS).await;
        }
    }

    fn is_watch_wanted(&self) -> bool {
        !self.is_finished.get() && (self.subscription.borrow().is_some() || self.undisturbed_since.get().is_none())
    }

    /// Removes the earlier watches, which a backup may have brought back. The new watch has another name, because a
    /// removal that has timed out may still take effect.
    async fn subscribe(&self, names: &mut Vec<String>) -> Option<()> {
        let since = self.undisturbed_since.get();
        for name in names.iter() {
            self.insist("the watch's removal", async |host| host.handle.unwatch(name, ..).await).await;
        }
        let name = format!("watch-{}", names.len());
        names.push(name.clone());
        self.attempt("the watch's creation", async |host| host.handle.watch(&name, ..).await).await?;
        let subscription = Subscription { watched: Watched::default(), last_item: self.sim.fresh_number() };
        self.subscription.replace((self.undisturbed_since.get() == since).then_some(subscription));
        Some(())
    }

    /// Opens the watch at one host or front end, and consumes it for a while.
    async fn consume(&self, name: &str) -> Option<()> {
        let record = |what: &dyn Fn(&mut Watched)| {
            self.subscription.borrow_mut().iter_mut().for_each(|subscription| what(&mut subscription.watched));
        };
        let caller = self.any_caller()?;
        let opened = self.at(&caller, caller.handle.watch(name, ..)).await?;
        let mut watch = opened.inspect_err(|error| self.sim.say(format!("opening {name} gave {error:?}"))).ok()?;
        record(&Watched::reopened);
        while self.is_watch_wanted() {
            match watch.next_timeout(Duration::ZERO) {
                Some(Ok(change)) => record(&|watched| watched.saw(change.clone())),
                Some(Err(error)) if error.kind == ErrorKind::Timeout => {}
                // A late acknowledgement of an earlier consumer can cause such an error. A lost change fails the final
                // check.
                Some(Err(error)) => {
                    self.sim.say(format!("{name} gave {error:?}"));
                    break;
                }
                None if self.chance(10) => break,
                None => {
                    if self.at(&caller, watch.ack()).await?.is_ok() {
                        record(&Watched::acknowledged);
                    }
                    self.at(&caller, self.sim.pause(ACK_NANOS)).await?;
                }
            }
        }
        None
    }
}
