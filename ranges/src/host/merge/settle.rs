//! The duties of a range's leader while the range is not idle. The leader ends a merge whose driver has failed, checks
//! that the range still owns its keys, and deletes the range once it is merged.

use super::STEP_TIMEOUT;
use super::tasks::{Permits, for_each_noted};
use super::verdict::verdicts;
use crate::client::route::Deadline;
use crate::host::driver::Driver;
use crate::host::machine::{Local, Space};
use crate::model::descriptor::{Descriptor, State};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::Query;
use crate::model::step::{Step, Verdict};
use longboat::GroupId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit of a request's timeout. The timeout grows by the time for which the range is overdue, so that a slow group
/// can eventually answer.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// The bounds of the interval at which a task looks at its replica. The interval grows with the age of the replica's
/// state.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(500);
/// The longest pause between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// The most merged ranges of one key space that a host seals or deletes at a time.
const DELETIONS_MAX: usize = 16;
/// The most verdicts in flight.
const VERDICTS_MAX: usize = 256;
/// A check reads every range, and each batch of a restore asks for another check. So the pause after a check is a
/// multiple of the check's duration. The factor is one plus the number of ranges divided by this constant, up to
/// [`PAUSE_FACTOR_MAX`].
const RANGES_PER_PAUSE: usize = 64;
const PAUSE_FACTOR_MAX: usize = 16;

struct Settler<M: RangeMachine> {
    driver: Arc<Driver<M>>,
    space: Arc<Space>,
    deletions: Permits,
    /// When the next check may begin. One check of key ownership produces the verdicts for all ranges.
    next_check: Mutex<Duration>,
}

pub(super) fn start<M: RangeMachine>(driver: Arc<Driver<M>>, space: Arc<Space>) {
    let (node, deletions) = (Arc::clone(&driver.node), Permits::new(DELETIONS_MAX));
    let settler = Arc::new(Settler { driver, space: Arc::clone(&space), deletions, next_check: Mutex::default() });
    for_each_noted(&node, space, |space| &space.unsettled, move |group| Arc::clone(&settler).tend(group));
}

impl<M: RangeMachine> Settler<M> {
    /// Runs until the replica is idle or closed.
    async fn tend(self: Arc<Self>, group: GroupId) -> Option<()> {
        let (space, mut retry) = (&self.space, None);
        loop {
            let Local { state, version, changed_at, .. } = space.local(group)?;
            let patience = match &state {
                State::Serving => return None,
                // The driver may still be at work.
                State::Reserved(merge) => 2 * merge.timeout,
                State::Frozen(_) => STEP_TIMEOUT,
                State::Committed(merge) | State::Aborted(merge) => merge.timeout,
                // Clients may still retry their commands.
                State::Retired | State::Superseded => space.limits.merge_delay,
                State::Checking | State::Sealed => Duration::ZERO,
            };
            let age = space.now().saturating_sub(changed_at);
            let is_due = age >= patience && retry.is_none_or(|(failed, at)| failed != version || space.now() >= at);
            if is_due && space.leads(group) {
                let timeout = REQUEST_TIMEOUT_MAX.min(REQUEST_TIMEOUT + (age - patience));
                // This large future is boxed, so that the many tasks that only sleep stay small.
                match Box::pin(self.advance(group, &state, timeout)).await {
                    Err(error) if error.kind != ErrorKind::Closed && age > patience + BACKOFF_MAX => {
                        tracing::warn!(%group, state = ?state.published(), %error, "a range cannot leave its state");
                    }
                    _ => {}
                }
                retry = Some((version, space.now() + BACKOFF_MAX.min((age - patience) / 4)));
            }
            self.driver.node.sleep((age / 4).clamp(POLL_MIN, POLL_MAX)).await.ok()?;
        }
    }

    async fn advance(&self, group: GroupId, state: &State, timeout: Duration) -> Result<()> {
        if *state == State::Checking {
            return self.check().await;
        }
        let permit = if state.claims() { None } else { Some(self.deletions.acquire().await) };
        let Some(range) = self.status(group, timeout).await?.filter(|range| range.state() == state) else {
            return Ok(());
        };
        match state {
            State::Frozen(merge) => {
                // Ask the merge's target first. A check of key ownership needs every range to answer, whereas a target
                // that still knows of the merge needs only the source to end it.
                match self.status(merge.target, timeout).await? {
                    Some(target) if target.state().merge() == Some(merge) => Ok(()),
                    Some(_) => self.obey(group, &range, Verdict::Doubt).await,
                    None => self.check().await,
                }
            }
            State::Retired | State::Superseded if self.space.is_held() => Ok(()),
            State::Retired | State::Superseded => {
                if self.confirm_served(&range).await.is_ok() {
                    return self.obey(group, &range, Verdict::Seal).await;
                }
                drop(permit);
                self.check().await
            }
            State::Sealed => self.delete(group, &range, timeout).await,
            _ => self.driver.conclude(&range, timeout).await,
        }
    }

    async fn status(&self, group: GroupId, timeout: Duration) -> Result<Option<Descriptor>> {
        self.driver.ranges.query(group, Query::Status, timeout).await
    }

    async fn obey(&self, group: GroupId, range: &Descriptor, verdict: Verdict) -> Result<()> {
        self.driver.step(group, Step::Obey(range.version(), verdict), REQUEST_TIMEOUT).await.map(drop)
    }

    /// Succeeds if other ranges serve all keys of a retired range. Seeing a key served once proves its retired copy
    /// obsolete, so the ranges need not all serve at the same moment.
    async fn confirm_served(&self, retired: &Descriptor) -> Result<()> {
        let mut last = None;
        while let Some(rest) = retired.span.rest_after(last.as_ref()) {
            let deadline = &mut Deadline::after(&self.driver.ranges.router.rpc, REQUEST_TIMEOUT);
            last = Some(self.driver.ranges.describe_until(rest.start(), deadline).await?.1.descriptor.span);
        }
        Ok(())
    }

    /// Deletes the group, but only in the epoch in which it was read as sealed.
    async fn delete(&self, group: GroupId, sealed: &Descriptor, lock_timeout: Duration) -> Result<()> {
        let node = &self.driver.node;
        let Some(own) = node.host().hosted_replica(group).filter(|own| own.epoch == sealed.standing.epoch) else {
            return Ok(());
        };
        let _lock = self.driver.exclude_backups(lock_timeout).await?;
        node.delete_merged(own.identity(), REQUEST_TIMEOUT).await.map_err(Error::of_cluster)
    }

    /// Reads all descriptors of the key space and sends the resulting verdicts to the ranges, unless another task is
    /// already checking.
    async fn check(&self) -> Result<()> {
        let began = self.space.now();
        {
            let mut next_check = self.next_check.lock();
            if began < *next_check {
                return Ok(());
            }
            *next_check = Duration::MAX;
        }
        let checked = self.send_verdicts().await;
        let (now, took) = (self.space.now(), self.space.now().saturating_sub(began));
        let factor = checked.as_ref().map_or(1, |ranges| (1 + ranges / RANGES_PER_PAUSE).min(PAUSE_FACTOR_MAX));
        *self.next_check.lock() = now + (took.clamp(POLL_MIN, POLL_MAX) * factor as u32).min(BACKOFF_MAX);
        checked.map(drop)
    }

    /// Returns the number of ranges in the view.
    async fn send_verdicts(&self) -> Result<usize> {
        let view = self.driver.view().await?;
        let unix_micros = self.driver.node.host().clock.unix_nanos() / 1000;
        for batch in verdicts(&view, unix_micros).chunks(VERDICTS_MAX) {
            let send = |(group, verdict): &(GroupId, Verdict)| {
                tracing::info!(%group, span = %view[group].span, ?verdict, "a range has checked its keys");
                self.driver.step(*group, Step::Obey(view[group].version(), verdict.clone()), REQUEST_TIMEOUT)
            };
            let sent = Vec::from_iter(batch.iter().map(send));
            for sent in sent {
                sent.await?;
            }
        }
        Ok(view.len())
    }
}
