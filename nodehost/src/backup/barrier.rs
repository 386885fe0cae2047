//! Read barriers: each completes when the local replica has applied every write acknowledged before it began.

use super::progress::{Reporter, TICK};
use super::{BackupError, BackupPhase};
use crate::{Replica, after};
use longboat_raft::Index;
use longboat_rsm::{Pending, RequestError};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The maximum number of barriers in flight. Groups without a quorum time out together, this many at a time.
const BARRIERS_MAX: usize = 4096;
/// The pause before a refused request is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(2);

/// A replica and the read index that it has applied.
pub(super) type Outcome = (Replica, Result<Index, RequestError>);

struct Barrier {
    replica: Replica,
    deadline: Instant,
    read: Result<Pending<Index>, RequestError>,
}

impl Barrier {
    fn start(replica: Replica, deadline: Instant) -> Self {
        let read = replica.read_index(deadline.saturating_duration_since(Instant::now()));
        Self { replica, deadline, read }
    }
}

/// Runs a barrier on each replica, giving each `timeout`.
pub(super) fn run(
    replicas: Vec<Replica>,
    timeout: Duration,
    reporter: &mut Reporter<'_>,
) -> Result<Vec<Outcome>, BackupError> {
    reporter.begin(BackupPhase::Barrier, replicas.len())?;
    let (mut waiting, mut in_flight, mut outcomes) = (replicas.into_iter(), VecDeque::new(), Vec::new());
    loop {
        let room = BARRIERS_MAX - in_flight.len();
        in_flight.extend(waiting.by_ref().take(room).map(|replica| Barrier::start(replica, after(timeout))));
        let Some(Barrier { replica, deadline, read }) = in_flight.pop_front() else { return Ok(outcomes) };
        match read.map(|pending| pending.wait_timeout(TICK)).unwrap_or_else(|refused| Ok(Err(refused))) {
            Err(pending) => {
                in_flight.push_front(Barrier { replica, deadline, read: Ok(pending) });
                reporter.tick()?;
            }
            Ok(Err(error)) if is_transient(&error) && Instant::now() < deadline => {
                std::thread::sleep(RETRY_DELAY);
                in_flight.push_back(Barrier::start(replica, deadline));
                reporter.tick()?;
            }
            Ok(outcome) => {
                outcomes.push((replica, outcome));
                reporter.group_done(0)?;
            }
        }
    }
}

fn is_transient(error: &RequestError) -> bool {
    use RequestError::{Busy, Dropped, NoLeader, OutcomeUnknown};
    matches!(error, Busy | Dropped | NoLeader | OutcomeUnknown)
}
