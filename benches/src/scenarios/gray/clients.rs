//! Repeats a request for each group while a fault lasts, and watches the leaders.

use crossbeam_channel::{Receiver, RecvTimeoutError};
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
    #[serde(flatten)]
    pub(super) detail: Detail,
}

/// What happened while the clients wrote.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Detail {
    Failover { leaders_left_s: Option<f64>, elections: u64 },
    Operation { done_s: Option<f64>, snapshots: u64 },
}

/// Runs one client per element of `writes` for `duration`. `replicas` are those of a healthy host.
pub(super) fn measure<S: Machine>(writes: Vec<Write<'_>>, replicas: &[Group<S>], duration: Duration) -> Outcome {
    let terms = || replicas.iter().map(|group| group.info().term.0).sum::<u64>();
    let (terms_before, mut left) = (terms(), None);
    measure_during(writes, |began| {
        while began.elapsed() < duration {
            let has_left =
                replicas.iter().all(|group| group.info().leader.is_some_and(|leader| leader != ReplicaId(1)));
            left = has_left.then(|| left.unwrap_or_else(|| began.elapsed().as_secs_f64()));
            thread::sleep(INTERVAL);
        }
        Detail::Failover { leaders_left_s: left, elections: terms() - terms_before }
    })
}

/// Runs one client per element of `writes`, until `work` returns. `work` is given the clients' start time.
pub(super) fn measure_during(writes: Vec<Write<'_>>, work: impl FnOnce(Instant) -> Detail) -> Outcome {
    let began = Instant::now();
    let (pauses, detail): (Vec<Vec<Duration>>, _) = thread::scope(|scope| {
        // The clients end when the sender is dropped, also by a panic.
        let (working, ended) = crossbeam_channel::bounded(0);
        let spawn = |write| {
            let ended = ended.clone();
            scope.spawn(move || pauses(write, began, &ended))
        };
        let clients: Vec<_> = writes.iter().map(spawn).collect();
        let detail = work(began);
        drop(working);
        (clients.into_iter().map(|client| client.join().expect("a client thread panicked")).collect(), detail)
    });
    let served = pauses.iter().try_fold(Duration::ZERO, |last, pauses| (pauses.len() > 1).then(|| last.max(pauses[0])));
    Outcome {
        served_s: served.map(|time| time.as_secs_f64()),
        longest_pause_s: pauses.iter().flatten().max().map_or(0.0, Duration::as_secs_f64),
        stalls: pauses.iter().map(|pauses| pauses.iter().filter(|pause| **pause > STALL).count()).max().unwrap_or(0),
        detail,
    }
}

/// Returns the time before each success, and the time after the last.
fn pauses(write: &Write<'_>, began: Instant, ended: &Receiver<()>) -> Vec<Duration> {
    let (mut pauses, mut last) = (Vec::new(), began);
    loop {
        if write() {
            pauses.push(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
        if ended.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
            pauses.push(last.elapsed());
            return pauses;
        }
    }
}
