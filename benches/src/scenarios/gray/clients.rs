//! Repeats a request for each group while a fault lasts, and watches the leaders.

use longboat::{Group, Machine, ReplicaId};
use serde::Serialize;
use std::thread;
use std::time::{Duration, Instant};

/// The timeout of a write, which may have been forwarded to a leader that never answers.
pub(super) const ATTEMPT: Duration = Duration::from_millis(500);
/// The time between two requests of a client, and between two polls for leaders.
const INTERVAL: Duration = Duration::from_millis(50);
/// A longer pause counts as a stall.
const STALL: Duration = Duration::from_secs(1);

/// Makes one request, and returns whether it succeeded.
pub(super) type Write<'a> = Box<dyn Fn() -> bool + Sync + 'a>;

/// The times are from the start of the fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) served_s: Option<f64>,
    pub(super) longest_pause_s: f64,
    pub(super) stalls: usize,
    pub(super) leaders_left_s: Option<f64>,
    pub(super) elections: u64,
}

/// Runs one client per element of `writes`. `replicas` are those of a healthy host.
pub(super) fn measure<S: Machine>(writes: Vec<Write<'_>>, replicas: &[Group<S>], duration: Duration) -> Outcome {
    let terms = || replicas.iter().map(|group| group.info().term.0).sum::<u64>();
    let (began, terms_before, mut left) = (Instant::now(), terms(), None);
    let pauses: Vec<Vec<Duration>> = thread::scope(|scope| {
        let clients: Vec<_> = writes.iter().map(|write| scope.spawn(move || pauses(write, began, duration))).collect();
        while began.elapsed() < duration {
            let has_left =
                replicas.iter().all(|group| group.info().leader.is_some_and(|leader| leader != ReplicaId(1)));
            left = has_left.then(|| left.unwrap_or_else(|| began.elapsed()));
            thread::sleep(INTERVAL);
        }
        clients.into_iter().map(|client| client.join().expect("a client thread panicked")).collect()
    });
    let served = pauses.iter().try_fold(Duration::ZERO, |last, pauses| (pauses.len() > 1).then(|| last.max(pauses[0])));
    Outcome {
        served_s: served.map(|time| time.as_secs_f64()),
        longest_pause_s: pauses.iter().flatten().max().map_or(0.0, Duration::as_secs_f64),
        stalls: pauses.iter().map(|pauses| pauses.iter().filter(|pause| **pause > STALL).count()).max().unwrap_or(0),
        leaders_left_s: left.map(|time| time.as_secs_f64()),
        elections: terms() - terms_before,
    }
}

/// Returns the time before each success, and the time after the last.
fn pauses(write: &Write<'_>, began: Instant, duration: Duration) -> Vec<Duration> {
    let (mut pauses, mut last) = (Vec::new(), began);
    while began.elapsed() < duration {
        if write() {
            pauses.push(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
        thread::sleep(INTERVAL);
    }
    pauses.push(last.elapsed());
    pauses
}
