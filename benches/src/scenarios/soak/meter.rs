//! Repeats the requests of the soak's clients, and counts their latencies and failures.

use crate::BoxError;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::fmt::Display;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

pub(super) type Outcome<T = ()> = Result<T, BoxError>;

/// A request that fails this often ends the run.
const ATTEMPTS_MAX: u32 = 10;

pub(super) struct Meter {
    /// In microseconds.
    latencies: Mutex<Histogram<u64>>,
    failures: AtomicU64,
}

impl Meter {
    pub(super) fn new() -> Outcome<Self> {
        Ok(Self { latencies: Mutex::new(Histogram::new(2)?), failures: AtomicU64::new(0) })
    }

    /// Measures a request. A request that fails is counted and repeated, so that the client still knows which data is
    /// stored.
    pub(super) fn request<T, E: Display>(&self, mut send: impl FnMut() -> Result<T, E>) -> Outcome<T> {
        let start = Instant::now();
        for _ in 0..ATTEMPTS_MAX {
            match send() {
                Ok(result) => {
                    self.latencies.lock().record(start.elapsed().as_micros() as u64)?;
                    return Ok(result);
                }
                Err(error) => self.note_failure(&error),
            }
        }
        Err("a request keeps failing".into())
    }

    pub(super) fn note_failure(&self, error: &impl Display) {
        eprintln!("a request has failed: {error}");
        self.failures.fetch_add(1, SeqCst);
    }

    /// The latencies since the last call.
    pub(super) fn take_latencies(&self) -> Histogram<u64> {
        let mut latencies = self.latencies.lock();
        let taken = latencies.clone();
        latencies.reset();
        taken
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures.load(SeqCst)
    }
}

/// Calls `step` with 0, 1, and so on, until `is_over`.
pub(super) fn repeat(is_over: &AtomicBool, pause: Duration, mut step: impl FnMut(u64) -> Outcome) -> Outcome {
    for number in (0..).take_while(|_| !is_over.load(SeqCst)) {
        step(number).inspect_err(|_| is_over.store(true, SeqCst))?;
        std::thread::sleep(pause);
    }
    Ok(())
}
