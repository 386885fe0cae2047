//! Merges small ranges automatically.
//!
//! A replica is examined after a deletion, after a measurement that finds it small, and after it starts, once it has
//! had no split or heavy load for a while. A small replica tries to merge at both of its boundaries. So two ranges that
//! are too large together cost nothing until either range changes.

use super::tasks::{Permits, for_each_noted};
use super::{Obstacle, STEP_TIMEOUT, Terms};
use crate::client::route::Deadline;
use crate::host::driver::Driver;
use crate::host::machine::Space;
use crate::host::store::{Progress, Size, StoredRange};
use crate::model::descriptor::{Descriptor, State};
use crate::model::machine::RangeMachine;
use crate::model::store::size_of_rows;
use longboat::GroupId;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The most ranges of one key space that a host weighs or merges at a time.
const ATTEMPTS_MAX: usize = 4;
/// The time to find both ranges, and to get the catalog's lock.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const CONFLICT_PAUSE: Duration = Duration::from_millis(200);
/// The rate at which each attempt may read ranges that prove too large.
const BYTES_PER_SECOND: f64 = (1 << 20) as f64;

struct Shrinker<M: RangeMachine> {
    driver: Arc<Driver<M>>,
    space: Arc<Space>,
    permits: Permits,
}

pub(super) fn start<M: RangeMachine>(driver: Arc<Driver<M>>, space: Arc<Space>) {
    let node = Arc::clone(&driver.node);
    let shrinker = Arc::new(Shrinker { driver, space: Arc::clone(&space), permits: Permits::new(ATTEMPTS_MAX) });
    for_each_noted(&node, space, |space| &space.shrunk, move |group| Arc::clone(&shrinker).tend(group));
}

impl<M: RangeMachine> Shrinker<M> {
    async fn tend(self: Arc<Self>, group: GroupId) -> Option<()> {
        let (space, delay) = (&self.space, self.space.limits.merge_delay);
        let (mut pause, mut has_deferred) = (delay, false);
        let mut terms = Terms {
            source: None,
            bytes_max: space.limits.merged_bytes_max(),
            needs_calm: true,
            step_timeout: STEP_TIMEOUT,
        };
        loop {
            self.driver.node.sleep(pause).await.ok()?;
            let local = space.local(group).filter(|local| local.state.claims())?;
            pause = match local.state {
                State::Serving if !space.is_held() => space.time_to_calm(group),
                State::Serving => CONFLICT_PAUSE,
                _ => CONFLICT_PAUSE.max(delay.min(space.now().saturating_sub(local.changed_at))),
            };
            if !pause.is_zero() {
                continue;
            }
            // A follower acts only if its leader has failed to act, so a follower first waits one more delay. It then
            // tries itself, rather than tracking the range for ever.
            has_deferred = !has_deferred && !space.leads(group);
            if has_deferred {
                pause = delay;
                continue;
            }
            let _permit = self.permits.acquire().await;
            // This large future is boxed, so that the many tasks that only sleep stay small.
            pause = Box::pin(self.try_boundaries(group, &mut terms)).await?;
        }
    }

    /// Returns the pause before another attempt, or `None` if no attempt can succeed until a range changes.
    async fn try_boundaries(&self, group: GroupId, terms: &mut Terms) -> Option<Duration> {
        let (node, space, limits) = (&self.driver.node, Arc::clone(&self.space), self.space.limits);
        let weighed = node.on_pool(move || weigh(&space, group)).await.ok()?;
        let Some(range) = weighed.inspect_err(|error| tracing::warn!(%group, %error, "cannot measure a range")).ok()?
        else {
            node.sleep(Duration::from_secs_f64(limits.merged_bytes_max() as f64 / BYTES_PER_SECOND)).await.ok()?;
            return None;
        };
        let (start, mut pause) = ((!range.is_fixed).then(|| range.span.start()), None::<Duration>);
        for key in start.into_iter().chain(range.span.end()) {
            let next = match self.driver.try_merge(key, *terms, &mut Deadline::after(node.rpc(), ATTEMPT_TIMEOUT)).await
            {
                // The local replica may have yet to apply the merge.
                Ok(()) => {
                    terms.step_timeout = STEP_TIMEOUT;
                    return Some(CONFLICT_PAUSE / 4);
                }
                Err(Obstacle::Fixed | Obstacle::TooLarge | Obstacle::ExceedsPayload) => continue,
                Err(Obstacle::Conflict) => CONFLICT_PAUSE,
                Err(obstacle) => {
                    *terms = terms.after(&obstacle);
                    tracing::debug!(%group, error = %obstacle.at(key), "cannot merge a small range yet");
                    CONFLICT_PAUSE.max(limits.merge_delay / 2)
                }
            };
            pause = Some(pause.map_or(next, |pause| pause.min(next)));
        }
        pause
    }
}

/// Returns the descriptor of a replica that is small enough to merge, and records its size. Blocks.
fn weigh(space: &Space, group: GroupId) -> io::Result<Option<Descriptor>> {
    let view = space.storage.view();
    let Some(range) = StoredRange::read(&*view, group)? else { return Ok(None) };
    let Some(rows) = range.rows(&*view, space.limits.merged_bytes_max())? else { return Ok(None) };
    let size = Size { bytes: size_of_rows(&rows), written: Progress::read(&*view, group)?.written };
    if range.size.is_none_or(|known| known.bytes != size.bytes) && space.storage.set_size(group, &range, size)? {
        space.resized.add(group);
    }
    Ok(Some(range.descriptor))
}
