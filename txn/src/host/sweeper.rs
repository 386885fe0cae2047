//! Clears the abandoned locks, the abandoned commit records and the expired keys that no reader comes across.
//!
//! Each host sweeps the ranges that it leads, a page of each range in turn. The host begins a pass over a range only if
//! the range has changed or if an earlier pass has scheduled another, as for a key that expires later. No read depends
//! on the sweeper.

use crate::client::Db;
use crate::client::resolve::{clear, complete};
use crate::client::sender::Sender;
use crate::error::{Error, Result};
use crate::machine::Machine;
use crate::machine::queries::{Answer, Query, Swept};
use futures_util::future::join_all;
use longboat::{GroupId, Index};
use longboat_ranges::{LedRange, LocalRanges, Ranges, Span};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How often the sweeper looks for ranges that need a pass.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for reading and clearing one page, so that an unavailable range delays the other ranges only briefly.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the sweeper waits after a failure before it sweeps the range again.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The longest wait before a range with a future deadline is swept again, in case the wall clock has jumped.
const DUE_DELAY_MAX: Duration = Duration::from_secs(3600);
/// The pause after a page is the sum of these pauses, so a host sweeps at most 100 pages, 5,000 rows or 2 MiB per
/// second.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
const ROW_PAUSE: Duration = Duration::from_micros(200);
const MIB_PAUSE: Duration = Duration::from_millis(500);
/// Each row that is cleaned up cancels the pause that visiting this many rows would cause. So the sweeper keeps up with
/// any rate of expiry, once about a fifth of the rows have expired.
const ROWS_PER_CLEARED_ROW: usize = 5;
/// After a pass that has found nothing to clear or to wait for, the range rests this many times as long as the pass has
/// taken, up to [`REST_MAX`]. Otherwise a busy range of plain keys would be scanned without a break.
const REST_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(10);

/// The last pass over a range.
struct Pass {
    /// The range's applied index when the pass began.
    applied: Index,
    began_at: Duration,
    /// `None` while the pass runs.
    ended_at: Option<Duration>,
    /// Whether the pass has found something to clear.
    has_cleared: bool,
    /// When the range needs a pass even without a change, on the host's clock.
    due_at: Option<Duration>,
}

impl Pass {
    /// Whether the range, which is now at the index `applied`, needs another pass.
    fn is_outdated(&self, applied: Index, now: Duration) -> bool {
        let Some(ended_at) = self.ended_at else { return false };
        let was_idle = !self.has_cleared && self.due_at.is_none();
        let is_resting = was_idle && now < ended_at + REST_MAX.min((ended_at - self.began_at) * REST_FACTOR);
        self.due_at.is_some_and(|due_at| due_at <= now) || (applied != self.applied && !is_resting)
    }
}

struct Sweeper {
    ranges: Ranges<Machine>,
    passes: BTreeMap<GroupId, Pass>,
    /// The keys that each running pass has yet to visit.
    queue: VecDeque<(GroupId, Span)>,
}

/// Runs until the host closes.
pub(super) async fn run(ranges: Ranges<Machine>, local: LocalRanges) {
    let mut sweeper = Sweeper { ranges: ranges.clone(), passes: BTreeMap::new(), queue: VecDeque::new() };
    let mut surveyed_at = ranges.now();
    let mut pause = SURVEY_INTERVAL;
    while ranges.sleep(pause).await.is_ok() {
        if ranges.now() >= surveyed_at + SURVEY_INTERVAL {
            surveyed_at = ranges.now();
            sweeper.survey(local.led());
        }
        pause = match sweeper.queue.pop_front() {
            Some((group, span)) => sweeper.advance(group, span).await,
            None => SURVEY_INTERVAL,
        };
    }
}

impl Sweeper {
    /// Forgets the ranges that the host no longer leads, and begins the passes that are needed.
    fn survey(&mut self, led: Vec<LedRange>) {
        let now = self.ranges.now();
        let mut earlier = std::mem::take(&mut self.passes);
        for LedRange { group, span, applied, .. } in led {
            let pass = earlier.remove(&group).filter(|pass| !pass.is_outdated(applied, now)).unwrap_or_else(|| {
                self.queue.push_back((group, span));
                Pass { applied, began_at: now, ended_at: None, has_cleared: false, due_at: None }
            });
            self.passes.insert(group, pass);
        }
        self.queue.retain(|(group, _)| self.passes.contains_key(group));
    }

    /// Sweeps the first page of `span`, and returns the pause that must follow the page.
    async fn advance(&mut self, group: GroupId, span: Span) -> Duration {
        let sender = Sender::new(Db::over(self.ranges.clone()).with_timeout(PAGE_TIMEOUT));
        let mut rest = None;
        let mut has_cleared = false;
        let (pause, due_in) = match read_page(&sender, span).await {
            Ok(mut swept) => {
                rest = swept.rest.take();
                has_cleared = !swept.obstacles.is_empty() || !swept.records.is_empty();
                let pause = pause_after(&swept);
                let due_in = swept.due_in;
                match clear_page(&sender, swept).await {
                    Ok(()) => (pause, due_in),
                    Err(error) => failed(group, &error),
                }
            }
            Err(error) => failed(group, &error),
        };
        if let Some(pass) = self.passes.get_mut(&group) {
            let due_at = due_in.map(|due_in| self.ranges.now() + due_in.min(DUE_DELAY_MAX));
            pass.due_at = pass.due_at.into_iter().chain(due_at).min();
            pass.has_cleared |= has_cleared;
            pass.ended_at = rest.is_none().then(|| self.ranges.now());
            match rest {
                // A range with much to clear must not wait for the pauses of the other ranges.
                Some(rest) if pause.is_zero() => self.queue.push_front((group, rest)),
                Some(rest) => self.queue.push_back((group, rest)),
                None => {}
            }
        }
        pause
    }
}

async fn read_page(sender: &Sender, span: Span) -> Result<Swept> {
    match sender.read(Query::Sweep(span)).await? {
        Some(Answer::Swept(swept)) => Ok(swept),
        Some(_) => Err(Error::unexpected_reply()),
        // The range has split. Both halves have changed, so they get new passes.
        None => Ok(Swept::default()),
    }
}

async fn clear_page(sender: &Sender, swept: Swept) -> Result<()> {
    let cleared = clear(sender, swept.obstacles).await;
    let completed = join_all(swept.records.into_iter().map(|(id, keys)| complete(sender, id, keys, false)));
    completed.await.into_iter().chain([cleared]).collect()
}

fn pause_after(swept: &Swept) -> Duration {
    let locks = swept.obstacles.locks.values().map(Vec::len).sum::<usize>();
    let cleared = locks + swept.obstacles.expired.len() + swept.records.len();
    let whole = PAGE_PAUSE + ROW_PAUSE * swept.rows as u32 + MIB_PAUSE.mul_f64(swept.bytes as f64 / f64::from(1 << 20));
    let waived = (ROWS_PER_CLEARED_ROW * cleared) as f64 / swept.rows.max(1) as f64;
    whole.mul_f64(1.0 - waived.min(1.0))
}

/// Returns the pause, and when the range is due again.
fn failed(group: GroupId, error: &Error) -> (Duration, Option<Duration>) {
    tracing::debug!(%group, %error, "a sweep has failed, and will be repeated");
    (PAGE_PAUSE, Some(RETRY_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_with_nothing_to_clear_rests_between_passes() {
        let at = Duration::from_secs;
        let idle = Pass { applied: Index(1), began_at: at(0), ended_at: Some(at(2)), has_cleared: false, due_at: None };
        let next_at = |pass: Pass, applied| (0..100).find(|now| pass.is_outdated(Index(applied), at(*now)));
        assert_eq!(next_at(Pass { ..idle }, 1), None);
        assert_eq!(next_at(Pass { ..idle }, 2), Some(10));
        assert_eq!(next_at(Pass { ended_at: Some(at(50)), ..idle }, 2), Some(60));
        assert_eq!(next_at(Pass { ended_at: None, ..idle }, 2), None);
        assert_eq!(next_at(Pass { has_cleared: true, ..idle }, 2), Some(0));
        assert_eq!(next_at(Pass { due_at: Some(at(30)), ..idle }, 2), Some(0));
        assert_eq!(next_at(Pass { due_at: Some(at(30)), ..idle }, 1), Some(30));
    }
}
