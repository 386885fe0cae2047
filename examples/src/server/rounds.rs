//! Batches the tasks of all connections per group and round, and returns their outcomes.
//!
//! A round is routed by one slot map, and a group's writes are sent in order. So the writes of one key in one round keep
//! their order, also while its slot moves.

use super::admin::{Answering, Said};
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
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// Tasks in one batch: more are split, so that a batch always fits a group's queue.
const BATCH_TASKS_MAX: usize = 1024;
/// Bytes in one batch, for the same reason.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long one attempt may take: then a leader is most likely gone.
const ATTEMPT: Duration = Duration::from_secs(2);
/// How long a command may take in all.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two attempts: a fraction of an election.
const RETRY_DELAY: Duration = Duration::from_millis(20);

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

struct Batch<W, T> {
    ops: Vec<Op<W>>,
    results: Results<T>,
}

enum InFlight {
    Writes(Batch<Command, Output>, Waker),
    Reads(Batch<Query, Answer>, Waker),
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
                let answering = self.shards.admin(admin, COMMAND_TIMEOUT);
                self.start(|waker| InFlight::Admin(conn, place, answering, waker));
            }
        }
    }

    /// Tries a failed task again in a little while.
    pub(crate) fn retry(&mut self, op: Op<Work>, now: Instant) {
        self.retries.push_back((now + RETRY_DELAY, op));
    }

    /// Adds the failed tasks whose time has come to the round.
    pub(crate) fn add_due_retries(&mut self, now: Instant) {
        while self.retries.front().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, op)) = self.retries.pop_front() {
                self.add_op(op);
            }
        }
    }

    /// When the next failed task is due.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        self.retries.front().map(|(at, _)| *at)
    }

    /// Ends the round: gives every group its batch of writes and its batch of reads.
    pub(crate) fn send(&mut self) {
        if self.writes.is_empty() && self.reads.is_empty() {
            return;
        }
        self.number += 1;
        let map = self.shards.slot_map();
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
            let commands = ops.iter().map(|op| op.work.clone()).collect();
            let results = Box::pin(write(Arc::clone(&self.shards), group, commands));
            self.start(|waker| InFlight::Writes(Batch { ops, results }, waker));
        }
        let mut reads = BTreeMap::<GroupId, Vec<_>>::new();
        for op in mem::take(&mut self.reads) {
            match op.work.key() {
                Some(key) => reads.entry(map.owner_of(key)).or_default().push(op),
                None => {
                    let results = count(&*self.shards, &map);
                    self.start(|waker| InFlight::Reads(Batch { ops: vec![op], results }, waker));
                }
            }
        }
        for (group, ops) in reads {
            let queries: Vec<_> = ops.iter().map(|op| op.work.clone()).collect();
            let results = read(&*self.shards, group, &queries);
            self.start(|waker| InFlight::Reads(Batch { ops, results }, waker));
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
            InFlight::Writes(batch, waker) => match poll_batch(batch, waker) {
                Some(finished) => self.collected.writes.push(finished),
                None => return,
            },
            InFlight::Reads(batch, waker) => match poll_batch(batch, waker) {
                Some(finished) => self.collected.reads.push(finished),
                None => return,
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

fn poll_batch<W, T>(batch: &mut Batch<W, T>, waker: &Waker) -> Option<Finished<W, T>> {
    match batch.results.as_mut().poll(&mut Context::from_waker(waker)) {
        Poll::Ready(results) => Some((mem::take(&mut batch.ops), results)),
        Poll::Pending => None,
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

/// Proposes commands in batches that keep to the limits, each after the result of the previous one.
async fn write<S: Shards>(shards: Arc<S>, group: GroupId, commands: Vec<Command>) -> Vec<Result<Output, Failure>> {
    let (mut results, mut rest) = (Vec::with_capacity(commands.len()), &commands[..]);
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |command: &&Command| {
            bytes += command.bytes();
            bytes <= BATCH_BYTES_MAX
        };
        let batch;
        (batch, rest) = rest.split_at(rest.iter().take(BATCH_TASKS_MAX).take_while(fits).count().max(1));
        let outputs = shards.propose(group, batch, ATTEMPT).await;
        results.extend(outputs.into_iter().map(|result| unless(&Output::Moved, result)));
        // A group that is unavailable would cost a timeout per batch.
        if let Some(failure @ Err(Failure::Transient(_))) = results.last().cloned() {
            results.resize(commands.len(), failure);
            break;
        }
    }
    results
}

/// Reads in concurrent batches that keep to the limit.
fn read(shards: &impl Shards, group: GroupId, queries: &[Query]) -> Results<Answer> {
    let batches: Vec<_> = queries.chunks(BATCH_TASKS_MAX).map(|batch| shards.read(group, batch, ATTEMPT)).collect();
    Box::pin(async move {
        let mut results = Vec::new();
        for batch in batches {
            results.extend(batch.await.into_iter().map(|result| unless(&Answer::Moved, result)));
        }
        results
    })
}

/// Counts all keys. Each group confirms its range, so that no slot is missed or counted twice.
fn count(shards: &impl Shards, map: &SlotMap) -> Results<Answer> {
    let counts: Vec<_> = map.ranges().map(|(slots, group)| read(shards, group, &[Query::CountIn(slots)])).collect();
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
