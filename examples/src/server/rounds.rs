//! Batches the tasks of all connections per group and round, and returns their outcomes.
//!
//! A round is routed by one slot map, and a group's writes are sent in order. So the writes of one key in one round keep
//! their order, also while its slot moves.

use super::admin::{Admin, Answering, Said};
use super::commands::Work;
use super::conn::Place;
use super::{Failure, Results, Shards};
use crate::kv::{Answer, Command, Output, Query, Step};
use crate::slot_map::SlotMap;
use longboat::GroupId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

/// Tasks in one batch: more are split, so that a batch always fits a group's queue.
const BATCH_TASKS_MAX: usize = 1024;
/// Bytes in one batch, for the same reason.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a command may take in all. Redis clients commonly time out after 5 seconds, and then send it again.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long one attempt may take: after this time, the leader has most likely failed.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// The least time for an attempt. A shorter one would make unknown outcomes likely, for its whole batch.
const ATTEMPT_MIN: Duration = Duration::from_secs(1);
/// The time for an admin command, so that it can report its own failure before [`COMMAND_TIMEOUT`].
const ADMIN_TIMEOUT: Duration = Duration::from_millis(3_500);
/// How long a write is retried for a client that has ended its side. One that does so at once usually still reads,
/// while one that does so later has given up, and may have sent the command again.
const HALF_CLOSED_RETRY: Duration = Duration::from_millis(250);
/// Between two attempts: a fraction of an election.
const RETRY_DELAY: Duration = Duration::from_millis(20);

const OVERDUE: &str = "UNKNOWN the command is still in progress; repeat it to wait for its result";
const CROSS_SLOT: &str = "CROSSSLOT the keys of a transaction must be in one group; give them a common {tag}";

/// A connection's slot, and which use of the slot it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnId {
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}

/// A task and its connection.
#[derive(Clone, Debug)]
pub(crate) struct Op<W> {
    pub(crate) conn: ConnId,
    pub(crate) place: Place,
    pub(crate) deadline: Instant,
    pub(crate) work: W,
}

impl<W> Op<W> {
    /// Whether there is time for another attempt.
    pub(crate) fn has_time(&self, now: Instant) -> bool {
        now + RETRY_DELAY + ATTEMPT_MIN <= self.deadline
    }

    /// Whether a client that has ended its side probably still waits for this task.
    pub(crate) fn is_recent(&self, now: Instant) -> bool {
        now + COMMAND_TIMEOUT < self.deadline + HALF_CLOSED_RETRY
    }
}

/// The timeout of an attempt at these tasks.
fn attempt_timeout<W>(ops: &[Op<W>], now: Instant) -> Duration {
    let deadline = ops.iter().map(|op| op.deadline).min().unwrap_or(now);
    deadline.saturating_duration_since(now).clamp(ATTEMPT_MIN, ATTEMPT_MAX)
}

/// A completed batch and its results.
pub(crate) type Finished<W, T> = (Vec<Op<W>>, Vec<Result<T, Failure>>);

/// Completed batches.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    pub(crate) writes: Vec<Finished<Command, Output>>,
    pub(crate) reads: Vec<Finished<Query, Answer>>,
    /// Admin replies.
    pub(crate) said: Vec<(ConnId, Place, Result<Said, String>)>,
}

/// A round's writes to one group. They are proposed in batches that keep to the limits, each after the previous one.
struct Writes {
    group: GroupId,
    ops: Vec<Op<Command>>,
    /// How many of them have been proposed.
    proposed: usize,
    results: Vec<Result<Output, Failure>>,
    batch: Option<Results<Output>>,
}

impl Writes {
    fn poll(&mut self, shards: &impl Shards, cx: &mut Context<'_>) -> Poll<Finished<Command, Output>> {
        loop {
            let now = Instant::now();
            if let Some(batch) = &mut self.batch {
                let outputs = ready!(batch.as_mut().poll(cx));
                self.results.extend(outputs.into_iter().map(|result| unless(&Output::Moved, result)));
                let is_late = !self.ops[self.proposed..].iter().all(|op| op.has_time(now));
                // A group that is unavailable would cost a timeout per batch.
                match self.results.last().cloned() {
                    Some(failure @ Err(Failure::Transient(_))) => self.results.resize(self.ops.len(), failure),
                    Some(last) if is_late || last.is_err() => {
                        let failure = Failure::Transient(format!("group {} is slow or unavailable", self.group));
                        self.results.resize(self.ops.len(), Err(failure));
                    }
                    _ => {}
                }
            }
            let rest = &self.ops[self.results.len()..];
            if rest.is_empty() {
                return Poll::Ready((mem::take(&mut self.ops), mem::take(&mut self.results)));
            }
            let mut bytes = 0;
            let fits = |op: &&Op<Command>| {
                bytes += op.work.bytes();
                bytes <= BATCH_BYTES_MAX
            };
            let ops = &rest[..rest.iter().take(BATCH_TASKS_MAX).take_while(fits).count().max(1)];
            let commands: Vec<_> = ops.iter().map(|op| op.work.clone()).collect();
            self.proposed += ops.len();
            self.batch = Some(shards.propose(self.group, &commands, attempt_timeout(rest, now)));
        }
    }
}

enum InFlight {
    Writes(Writes, Waker),
    Reads(Vec<Op<Query>>, Results<Answer>, Waker),
    Admin(ConnId, Place, Answering, Waker),
}

pub(crate) struct Rounds<S> {
    pub(crate) shards: Arc<S>,
    /// The tasks of the round being gathered.
    writes: Vec<Op<Command>>,
    reads: Vec<Op<Query>>,
    /// The number of the round being gathered.
    pub(crate) number: u64,
    in_flight: Vec<Option<InFlight>>,
    free: Vec<u32>,
    ready: Arc<Ready>,
    /// Failed tasks that are tried again, in the order in which they failed.
    retries: VecDeque<(Instant, Op<Work>)>,
    /// The deadlines of admin commands, in order. Those that have a reply by then ignore the second one.
    admin_deadlines: VecDeque<(Instant, ConnId, Place)>,
    collected: Collected,
}

impl<S: Shards> Rounds<S> {
    pub(crate) fn new(shards: Arc<S>, waker: mio::Waker) -> Self {
        Self {
            shards,
            writes: Vec::new(),
            reads: Vec::new(),
            number: 1,
            in_flight: Vec::new(),
            free: Vec::new(),
            ready: Arc::new(Ready { ids: Mutex::default(), signaled: AtomicBool::new(false), waker }),
            retries: VecDeque::new(),
            admin_deadlines: VecDeque::new(),
            collected: Collected::default(),
        }
    }

    /// Wakes the loop when a batch completes or [`Ready::signal`] is called.
    pub(crate) fn ready(&self) -> &Arc<Ready> {
        &self.ready
    }

    /// Adds a task to the round.
    pub(crate) fn add(&mut self, conn: ConnId, place: Place, work: Work, now: Instant) {
        self.add_op(Op { conn, place, deadline: now + COMMAND_TIMEOUT, work });
    }

    fn add_op(&mut self, Op { conn, place, deadline, work }: Op<Work>) {
        match work {
            Work::Write(work) => self.writes.push(Op { conn, place, deadline, work }),
            Work::Read(work) => self.reads.push(Op { conn, place, deadline, work }),
            Work::Admin(admin) => {
                // Repeating a snapshot starts it over, so a large one could never report its result.
                if !matches!(admin, Admin::Snapshot { .. }) {
                    self.admin_deadlines.push_back((deadline, conn, place));
                }
                let answering = self.shards.admin(admin, ADMIN_TIMEOUT);
                self.start(|waker| InFlight::Admin(conn, place, answering, waker));
            }
        }
    }

    /// Tries a failed task again in a little while.
    pub(crate) fn retry(&mut self, op: Op<Work>, now: Instant) {
        self.retries.push_back((now + RETRY_DELAY, op));
    }

    /// Drops the tasks of a closed connection that have not been proposed.
    pub(crate) fn abandon(&mut self, conn: ConnId) {
        self.writes.retain(|op| op.conn != conn);
        self.retries.retain(|(_, op)| op.conn != conn);
        for in_flight in &mut self.in_flight {
            if let Some(InFlight::Writes(writes, _)) = in_flight {
                writes.ops.extract_if(writes.proposed.., |op| op.conn == conn).for_each(drop);
            }
        }
    }

    /// Adds the failed tasks whose time has come to the round, and answers the admin commands that are overdue.
    pub(crate) fn handle_timers(&mut self, now: Instant) {
        while self.retries.front().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, op)) = self.retries.pop_front() {
                self.add_op(op);
            }
        }
        while let Some(&(_, conn, place)) = self.admin_deadlines.front().filter(|(at, ..)| *at <= now) {
            self.admin_deadlines.pop_front();
            self.collected.said.push((conn, place, Err(OVERDUE.to_owned())));
        }
    }

    /// When [`Rounds::handle_timers`] has work.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        let retry = self.retries.front().map(|(at, _)| *at);
        retry.into_iter().chain(self.admin_deadlines.front().map(|(at, ..)| *at)).min()
    }

    /// Ends the round: gives every group its batch of writes and its batch of reads.
    pub(crate) fn send(&mut self) {
        if self.writes.is_empty() && self.reads.is_empty() {
            return;
        }
        self.number += 1;
        let (map, now) = (self.shards.slot_map(), Instant::now());
        let mut writes = BTreeMap::<GroupId, Vec<_>>::new();
        for op in mem::take(&mut self.writes) {
            match route(&map, &op.work) {
                Some(group) => writes.entry(group).or_default().push(op),
                None => {
                    self.shards.refresh_slot_map();
                    self.collected.writes.push((vec![op], vec![Err(Failure::Final(CROSS_SLOT.to_owned()))]));
                }
            }
        }
        for (group, ops) in writes {
            let writes = Writes { group, results: Vec::with_capacity(ops.len()), ops, proposed: 0, batch: None };
            self.start(|waker| InFlight::Writes(writes, waker));
        }
        let mut reads = BTreeMap::<GroupId, Vec<_>>::new();
        for op in mem::take(&mut self.reads) {
            match op.work.key() {
                Some(key) => reads.entry(map.owner_of(key)).or_default().push(op),
                None => {
                    let results = count(&*self.shards, &map, attempt_timeout(std::slice::from_ref(&op), now));
                    self.start(|waker| InFlight::Reads(vec![op], results, waker));
                }
            }
        }
        for (group, ops) in reads {
            let queries: Vec<_> = ops.iter().map(|op| op.work.clone()).collect();
            let results = read(&*self.shards, group, &queries, attempt_timeout(&ops, now));
            self.start(|waker| InFlight::Reads(ops, results, waker));
        }
    }

    fn start(&mut self, batch: impl FnOnce(Waker) -> InFlight) {
        let id = self.free.pop().unwrap_or_else(|| {
            self.in_flight.push(None);
            (self.in_flight.len() - 1) as u32
        });
        let waker = Waker::from(Arc::new(BatchWaker { id, ready: Arc::clone(&self.ready) }));
        self.in_flight[id as usize] = Some(batch(waker));
        self.poll(id);
    }

    fn poll(&mut self, id: u32) {
        let Some(batch) = &mut self.in_flight[id as usize] else { return };
        match batch {
            InFlight::Writes(writes, waker) => match writes.poll(&*self.shards, &mut Context::from_waker(waker)) {
                Poll::Ready(finished) => self.collected.writes.push(finished),
                Poll::Pending => return,
            },
            InFlight::Reads(ops, results, waker) => match results.as_mut().poll(&mut Context::from_waker(waker)) {
                Poll::Ready(results) => self.collected.reads.push((mem::take(ops), results)),
                Poll::Pending => return,
            },
            InFlight::Admin(conn, place, answering, waker) => {
                match answering.as_mut().poll(&mut Context::from_waker(waker)) {
                    Poll::Ready(said) => self.collected.said.push((*conn, *place, said)),
                    Poll::Pending => return,
                }
            }
        }
        self.in_flight[id as usize] = None;
        self.free.push(id);
    }

    /// Returns the batches completed since the last call.
    pub(crate) fn collect(&mut self) -> Collected {
        for id in self.ready.take() {
            self.poll(id);
        }
        mem::take(&mut self.collected)
    }
}

/// Returns the group of a command, or `None` if a transaction spans several.
fn route(map: &SlotMap, command: &Command) -> Option<GroupId> {
    let Command::Transaction(steps) = command else { return command.key().map(|key| map.owner_of(key)) };
    let group_of = |step: &Step| match step.key() {
        Some(key) => Some(map.owner_of(key)),
        None => (map.ranges().count() == 1).then(|| map.owner(0)),
    };
    let first = steps.first().map_or(Some(map.owner(0)), group_of)?;
    steps.iter().all(|step| group_of(step) == Some(first)).then_some(first)
}

/// Treats the result `moved` as a failure, so that its task is routed again.
fn unless<T: PartialEq>(moved: &T, result: Result<T, Failure>) -> Result<T, Failure> {
    match result {
        Ok(value) if value == *moved => Err(Failure::Transient("the slot is moving to another group".to_owned())),
        result => result,
    }
}

/// Reads in concurrent batches that keep to the limit.
fn read(shards: &impl Shards, group: GroupId, queries: &[Query], timeout: Duration) -> Results<Answer> {
    let batches: Vec<_> = queries.chunks(BATCH_TASKS_MAX).map(|batch| shards.read(group, batch, timeout)).collect();
    Box::pin(async move {
        let mut results = Vec::new();
        for batch in batches {
            results.extend(batch.await.into_iter().map(|result| unless(&Answer::Moved, result)));
        }
        results
    })
}

/// Counts all keys. Each group confirms its range, so that no slot is missed or counted twice.
fn count(shards: &impl Shards, map: &SlotMap, timeout: Duration) -> Results<Answer> {
    let counts: Vec<_> =
        map.ranges().map(|(slots, group)| read(shards, group, &[Query::CountIn(slots)], timeout)).collect();
    Box::pin(async move {
        let mut total = 0;
        for count in counts {
            let results = count.await;
            let [Ok(Answer::Number(keys))] = results[..] else { return results };
            total += keys;
        }
        vec![Ok(Answer::Number(total))]
    })
}

/// The list of completed batches, and the waker of the loop.
#[derive(Debug)]
pub(crate) struct Ready {
    ids: Mutex<Vec<u32>>,
    /// Set from the first signal until the loop looks.
    signaled: AtomicBool,
    waker: mio::Waker,
}

impl Ready {
    /// Wakes the loop.
    pub(crate) fn signal(&self) {
        if !self.signaled.swap(true, Ordering::AcqRel)
            && let Err(error) = self.waker.wake()
        {
            tracing::error!(%error, "cannot wake a RESP thread");
        }
    }

    fn take(&self) -> Vec<u32> {
        // Clear before reading the list, so that any later addition signals again.
        self.signaled.store(false, Ordering::Release);
        mem::take(&mut *self.ids.lock())
    }
}

struct BatchWaker {
    id: u32,
    ready: Arc<Ready>,
}

impl Wake for BatchWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ready.ids.lock().push(self.id);
        self.ready.signal();
    }
}
