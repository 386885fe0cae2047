//! A client thread that keeps operations in flight in many groups, through the public API.
//!
//! Each group has a [`Lane`] of proposal and read batches in submission order. In a closed loop, completed operations
//! are replaced immediately. In an open loop, operations are submitted on a schedule and their latency counts from the
//! scheduled time. Each lane has one waker: when its oldest batch completes, the lane joins the ready list and the
//! thread is unparked, once for any number of ready lanes.
//!
//! A failed operation does not count as completed; a new one goes to the group's current leader.

use crate::harness::cluster::{HOSTS, leader_of};
use crate::machines::counter::{Counter, Load};
use crate::report::Latencies;
use longboat::{Group, PendingBatch, RequestError};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// How long a lane waits after a refusal before it calls again.
const REFUSED_PAUSE: Duration = Duration::from_micros(500);
/// How often an open loop submits the operations that have become due.
const PACE: Duration = Duration::from_micros(200);
/// The deadline of every operation.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a client does.
#[derive(Clone, Copy, Debug)]
pub struct ClientConfig {
    /// Operations under way per group.
    pub inflight: usize,
    /// The most operations of one call.
    pub call_max: usize,
    /// Linearizable reads among a hundred operations.
    pub reads_percent: usize,
    /// The command.
    pub payload: &'static [u8],
    /// The operations per second of one client thread, spread over its groups in turn. With `None`, each operation is
    /// replaced as soon as it completes.
    pub rate: Option<f64>,
}

/// The flags that tell clients when to count and when to stop.
#[derive(Debug, Default)]
pub struct Phase {
    /// Completions are counted while this flag is set.
    pub counting: AtomicBool,
    /// Tells the clients to stop.
    pub stop: AtomicBool,
}

/// What a client has counted.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Completed proposals.
    pub proposals: u64,
    /// Completed reads.
    pub reads: u64,
    /// Operations that ended in an error, or were refused when called.
    pub errors: u64,
    /// The last of these errors.
    pub last_error: Option<RequestError>,
    /// From call to completion, proposals and reads together.
    pub latencies: Latencies,
}

impl Counts {
    /// Adds the counts of another client.
    pub fn merge(&mut self, other: Self) {
        self.proposals += other.proposals;
        self.reads += other.reads;
        self.errors += other.errors;
        self.last_error = other.last_error.or(self.last_error.take());
        self.latencies.merge(&other.latencies);
    }
}

/// Runs load on `groups` from this thread until the phase says stop.
pub fn run(groups: Vec<[Group<Counter>; HOSTS]>, config: ClientConfig, phase: &Phase) -> Counts {
    Client::new(groups, config).run(phase)
}

#[derive(Debug)]
struct ReadyList {
    lanes: Mutex<Vec<u32>>,
    client: Thread,
}

#[derive(Debug)]
struct LaneWaker {
    lane: u32,
    /// The lane is on the ready list.
    ready: AtomicBool,
    list: Arc<ReadyList>,
}

impl Wake for LaneWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.ready.swap(true, Ordering::AcqRel) {
            return;
        }
        let first = {
            let mut lanes = self.list.lanes.lock();
            lanes.push(self.lane);
            lanes.len() == 1
        };
        // The waker that finds the list empty unparks the client. The client takes the whole list before it parks
        // again.
        if first {
            self.list.client.unpark();
        }
    }
}

struct Call {
    results: PendingBatch<u64>,
    called: Instant,
}

struct Lane {
    handles: [Group<Counter>; HOSTS],
    leader: usize,
    proposals: VecDeque<Call>,
    reads: VecDeque<Call>,
    /// The number of operations that are due but not submitted yet.
    owed: usize,
    due: Option<Instant>,
    /// The number of operations submitted so far, modulo 100. It decides which operations are reads.
    turn: usize,
    waker: Waker,
    notified: Arc<LaneWaker>,
}

struct Client {
    lanes: Vec<Lane>,
    list: Arc<ReadyList>,
    config: ClientConfig,
    counts: Counts,
    /// Lanes whose last call was refused.
    refused: Vec<u32>,
    /// The start time of an open loop. `paced` counts the operations that have become due.
    began: Instant,
    paced: u64,
}

impl Client {
    fn new(groups: Vec<[Group<Counter>; HOSTS]>, config: ClientConfig) -> Self {
        assert!(config.call_max > 0 && config.inflight > 0 && config.reads_percent <= 100, "{config:?}");
        let list = Arc::new(ReadyList { lanes: Mutex::new(Vec::new()), client: thread::current() });
        let lane = |(lane, handles): (usize, [Group<Counter>; HOSTS])| {
            let notified =
                Arc::new(LaneWaker { lane: lane as u32, ready: AtomicBool::new(false), list: Arc::clone(&list) });
            Lane {
                leader: leader_of(&handles).unwrap_or(0),
                handles,
                proposals: VecDeque::new(),
                reads: VecDeque::new(),
                owed: if config.rate.is_some() { 0 } else { config.inflight },
                due: None,
                turn: 0,
                waker: Waker::from(Arc::clone(&notified)),
                notified,
            }
        };
        let lanes = groups.into_iter().enumerate().map(lane).collect();
        let (counts, refused, began) = (Counts::default(), Vec::new(), Instant::now());
        Self { lanes, list, config, counts, refused, began, paced: 0 }
    }

    fn run(mut self, phase: &Phase) -> Counts {
        let mut due: Vec<u32> = (0..self.lanes.len() as u32).collect();
        while !phase.stop.load(Ordering::Acquire) {
            let counting = phase.counting.load(Ordering::Acquire);
            for lane in due.drain(..) {
                self.visit(lane, counting);
            }
            std::mem::swap(&mut due, &mut *self.list.lanes.lock());
            self.pace(&mut due);
            if !due.is_empty() {
                continue;
            }
            if self.config.rate.is_some() {
                thread::park_timeout(PACE);
                due.append(&mut self.refused);
            } else if self.refused.is_empty() {
                thread::park();
            } else {
                thread::park_timeout(REFUSED_PAUSE);
                due.append(&mut self.refused);
            }
        }
        self.counts
    }

    /// Assigns the operations whose scheduled time has come to the lanes in turn.
    fn pace(&mut self, due: &mut Vec<u32>) {
        let Some(rate) = self.config.rate else { return };
        let now = Instant::now();
        let target = (now.saturating_duration_since(self.began).as_secs_f64() * rate) as u64;
        for number in self.paced..target {
            let at = (number % self.lanes.len() as u64) as usize;
            let lane = &mut self.lanes[at];
            if lane.owed == 0 {
                lane.due = Some(self.began + Duration::from_secs_f64(number as f64 / rate));
                due.push(at as u32);
            }
            lane.owed += 1;
        }
        self.paced = self.paced.max(target);
    }

    /// Collects a lane's completed operations, and submits as many new operations.
    fn visit(&mut self, number: u32, counting: bool) {
        let lane = &mut self.lanes[number as usize];
        // Cleared before the batches are polled: a completion after this puts the lane on the list again.
        lane.notified.ready.store(false, Ordering::Release);
        let now = Instant::now();
        loop {
            let failed = lane.take_completed(now, counting, self.config.rate.is_none(), &mut self.counts);
            if failed {
                lane.leader = leader_of(&lane.handles).unwrap_or(lane.leader);
            }
            if lane.owed == 0 {
                return; // each queue's oldest batch has the waker
            }
            if let Err(error) = lane.call(&self.config) {
                self.counts.last_error = Some(error);
                self.counts.errors += u64::from(counting);
                lane.leader = leader_of(&lane.handles).unwrap_or(lane.leader);
                self.refused.push(number);
                return;
            }
        }
    }
}

/// Takes the oldest batch if it has completed, and otherwise gives it the waker. Batches complete in order, so later
/// batches need no waker.
fn next_completed(calls: &mut VecDeque<Call>, waker: &Waker) -> Option<(Vec<Result<u64, RequestError>>, Instant)> {
    let oldest = calls.front_mut()?;
    match Pin::new(&mut oldest.results).poll(&mut Context::from_waker(waker)) {
        Poll::Pending => None,
        Poll::Ready(results) => {
            let called = oldest.called;
            calls.pop_front();
            Some((results, called))
        }
    }
}

impl Lane {
    /// Counts the completed operations, and registers the waker for the rest. Returns whether any operation failed.
    fn take_completed(&mut self, now: Instant, counting: bool, replace: bool, counts: &mut Counts) -> bool {
        let mut any_failed = false;
        let queues = [(&mut self.proposals, &mut counts.proposals), (&mut self.reads, &mut counts.reads)];
        for (calls, completed_sum) in queues {
            while let Some((results, called)) = next_completed(calls, &self.waker) {
                self.owed += if replace { results.len() } else { 0 };
                let mut failed = 0;
                for error in results.iter().filter_map(|r| r.as_ref().err()) {
                    failed += 1;
                    counts.last_error = Some(error.clone());
                }
                any_failed |= failed > 0;
                if counting {
                    let completed = results.len() as u64 - failed;
                    *completed_sum += completed;
                    counts.errors += failed;
                    counts.latencies.record(now.saturating_duration_since(called).as_nanos() as u64, completed);
                }
            }
        }
        any_failed
    }

    /// Calls all operations that are owed, in batches of at most `call_max`.
    fn call(&mut self, config: &ClientConfig) -> Result<(), RequestError> {
        while self.owed > 0 {
            let count = self.owed.min(config.call_max);
            let turns = |lane: &Self| (lane.turn..lane.turn + count).filter(|t| t % 100 < config.reads_percent).count();
            let reads = turns(self);
            // After a refusal, the operations that were not submitted stay due.
            self.call_reads(reads)?;
            self.owed -= reads;
            self.call_proposals(count - reads, config.payload)?;
            self.owed -= count - reads;
            self.turn = (self.turn + count) % 100;
        }
        Ok(())
    }

    fn call_reads(&mut self, count: usize) -> Result<(), RequestError> {
        if count == 0 {
            return Ok(());
        }
        let called = self.due.unwrap_or_else(Instant::now);
        let results = self.handles[self.leader].read_batch(std::iter::repeat_n((), count), TIMEOUT)?;
        self.reads.push_back(Call { results, called });
        Ok(())
    }

    fn call_proposals(&mut self, count: usize, payload: &'static [u8]) -> Result<(), RequestError> {
        if count == 0 {
            return Ok(());
        }
        let called = self.due.unwrap_or_else(Instant::now);
        let commands = std::iter::repeat_n(Load::Sent(payload), count);
        let results = self.handles[self.leader].propose_batch(commands, TIMEOUT)?;
        self.proposals.push_back(Call { results, called });
        Ok(())
    }
}
