//! Independent clients: tokio tasks that each have one `propose` or `read` at a time in flight to a random group.
//!
//! Each thread has its own runtime, clients and tally, so threads never contend for a lock. A successful request costs
//! the generator no allocation and no timer.

use crate::harness::cluster::{HOSTS, leader_of};
use crate::machines::counter::Load;
use crate::report::Latencies;
use fastrand::Rng;
use longboat::{Client, ClientError, ClientErrorKind, Group, GroupId, Machine, Pending, PendingRequest, RequestError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A closed-loop client's pause after a failure. Without it, refused clients would spin.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The open loop sends all requests that are due, then sleeps for the shortest time that tokio allows.
const TICK: Duration = Duration::from_micros(1);
/// The most requests that are sent on a schedule before results are collected again.
const BURST_MAX: u64 = 4096;
/// The delay in sending a request that the open loop's timer alone can cause. Any further delay counts as the request's
/// latency, so that a stall is not hidden.
const TIMER_LAG: Duration = Duration::from_millis(2);

/// Running clients. Dropping the generator stops them and abandons their requests.
#[derive(Debug)]
pub struct Generator {
    threads: Vec<(Arc<ClientThread>, JoinHandle<()>)>,
}

/// When requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Arrivals {
    /// Each client sends its next request when the last one has completed.
    Closed {
        /// The number of clients.
        clients: usize,
    },
    /// Requests are sent on a schedule, whether or not earlier ones have completed.
    Open {
        /// Requests per second.
        per_s: f64,
        /// How long requests are sent.
        lasts: Duration,
        /// A request that is due while this many are in flight fails as `unsent`.
        inflight_max: usize,
    },
    /// Like `Open`, but without latencies. That is cheap enough to overload hosts that share the generator's cores.
    Flood {
        /// Requests per second.
        per_s: f64,
        /// How long requests are sent. Those that are overdue at the end fail as `unsent`.
        lasts: Duration,
        /// As for `Open`.
        inflight_max: usize,
    },
}

/// What clients ask for.
#[derive(Clone, Copy, Debug)]
pub struct Requests {
    /// The command of every proposal.
    pub payload: &'static [u8],
    /// The percentage of linearizable reads.
    pub reads_percent: u32,
    /// The timeout of each request.
    pub timeout: Duration,
}

/// A state machine that takes the generator's requests.
pub trait Loadable: Machine<Command = Load, Output = u64, Query = (), Answer = u64> {}

impl<S: Machine<Command = Load, Output = u64, Query = (), Answer = u64>> Loadable for S {}

/// Where requests are submitted.
#[derive(Debug)]
pub enum Entry<S> {
    /// At the group's leader.
    Leader,
    /// At the group's leader, with `read_inline` for reads.
    LeaderInline,
    /// At any of its replicas.
    AnyReplica,
    /// At any of these clients. The group at position n, from 1, must have the ID n.
    Clients(Vec<Client<S>>),
}

/// Submits a command, or else a read, to the group at a position.
type Submit = dyn Fn(usize, Option<Load>, Duration, &mut Rng) -> Result<Reply, RequestError> + Send + Sync;

/// The groups under load.
pub struct Targets {
    submit: Box<Submit>,
    popularity: Popularity,
}

/// The outcomes of the requests that ended in an interval.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Completed proposals.
    pub proposals: u64,
    /// Completed reads.
    pub reads: u64,
    /// The latencies of proposals and reads.
    pub latencies: Latencies,
    /// Failed requests by cause.
    pub errors: BTreeMap<&'static str, u64>,
}

/// What the clients of one thread share.
#[derive(Debug)]
struct ClientThread {
    targets: Arc<Targets>,
    requests: Requests,
    tally: Mutex<Tally>,
    /// Open-loop clients without a request. The last one is reused first, because it is still in the CPU cache.
    idle: Mutex<Vec<Arc<PooledClient>>>,
    stop: Notify,
}

/// The mailbox of an open-loop client.
#[derive(Debug, Default)]
struct PooledClient {
    /// The request to await, and when it was due.
    request: Mutex<Option<(Request, Instant)>>,
    assigned: Notify,
}

/// A request in flight.
#[derive(Debug)]
struct Request {
    reply: Reply,
    is_read: bool,
}

#[derive(Debug)]
enum Reply {
    Local(Pending<u64>),
    Remote(PendingRequest<u64>),
}

/// Success, or the cause of a failure.
type Outcome = Result<(), &'static str>;

/// How requests are distributed over the groups.
#[derive(Debug)]
enum Popularity {
    Uniform(usize),
    /// The running sums of the groups' weights.
    Weighted(Vec<f64>),
}

impl Generator {
    /// Divides `arrivals` among `threads` threads and starts them.
    ///
    /// # Errors
    /// If a thread or its runtime cannot be created.
    pub fn start(
        targets: &Arc<Targets>,
        requests: Requests,
        arrivals: Arrivals,
        threads: usize,
    ) -> std::io::Result<Self> {
        let mut generator = Self { threads: Vec::new() };
        for n in 0..threads {
            let shared = Arc::new(ClientThread {
                targets: Arc::clone(targets),
                requests,
                tally: Mutex::default(),
                idle: Mutex::default(),
                stop: Notify::new(),
            });
            let mut builder = tokio::runtime::Builder::new_current_thread();
            if matches!(arrivals, Arrivals::Open { .. }) {
                // Completed requests wake their tasks through tokio's global queue. By default tokio polls that queue
                // only once in 31 turns, so new requests would starve the completed ones.
                builder.global_queue_interval(1);
            }
            let runtime = builder.enable_time().build()?;
            let share = |total: usize| (total + n) / threads;
            let mut random = Rng::with_seed(n as u64);
            match arrivals {
                Arrivals::Closed { clients } => {
                    for _ in 0..share(clients) {
                        runtime.spawn(Arc::clone(&shared).closed_loop(random.fork()));
                    }
                }
                Arrivals::Open { per_s, lasts, inflight_max } => {
                    runtime.spawn(Arc::clone(&shared).open_loop(
                        per_s / threads as f64,
                        lasts,
                        share(inflight_max),
                        random,
                    ));
                }
                Arrivals::Flood { per_s, lasts, inflight_max } => {
                    runtime.spawn(Arc::clone(&shared).flood(
                        per_s / threads as f64,
                        lasts,
                        share(inflight_max),
                        random,
                    ));
                }
            }
            let own = Arc::clone(&shared);
            let thread =
                thread::Builder::new().name("clients".into()).spawn(move || runtime.block_on(own.stop.notified()))?;
            generator.threads.push((shared, thread));
        }
        Ok(generator)
    }

    /// Returns the outcomes since the last call.
    pub fn take(&self) -> Tally {
        let mut sum = Tally::default();
        for (shared, _) in &self.threads {
            let mut tally = Tally::default();
            std::mem::swap(&mut tally, &mut shared.tally.lock());
            sum.merge(&tally);
        }
        sum
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        for (shared, thread) in self.threads.drain(..) {
            shared.stop.notify_one();
            thread.join().expect("the runtime catches panics of its tasks");
        }
    }
}

impl ClientThread {
    async fn closed_loop(self: Arc<Self>, mut random: Rng) {
        let mut begun = Instant::now();
        loop {
            begun = match async { self.finish(self.send(&mut random)?, begun).await }.await {
                Some(completed) => completed,
                None => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    Instant::now()
                }
            };
            // A client whose requests complete without waiting must not starve the others.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Sends each request that is due, and hands it to an idle client, which awaits it. Adds clients as needed.
    async fn open_loop(self: Arc<Self>, per_s: f64, lasts: Duration, clients_max: usize, mut random: Rng) {
        let begun = Instant::now();
        let (mut sent, mut clients) = (0, 0);
        loop {
            let now = Instant::now();
            let due = ((now - begun).min(lasts).as_secs_f64() * per_s) as u64;
            for _ in 0..BURST_MAX.min(due - sent) {
                if clients == clients_max && self.idle.lock().is_empty() {
                    self.tally.lock().fail("unsent", due - sent);
                    sent = due;
                    break;
                }
                sent += 1;
                let Some(request) = self.send(&mut random) else { continue };
                let client = self.idle.lock().pop().unwrap_or_else(|| {
                    clients += 1;
                    let client = Arc::<PooledClient>::default();
                    tokio::spawn(Arc::clone(&self).pooled(Arc::clone(&client)));
                    client
                });
                let due_at = now.min(begun + Duration::from_secs_f64(sent as f64 / per_s) + TIMER_LAG);
                *client.request.lock() = Some((request, due_at));
                client.assigned.notify_one();
            }
            if now - begun >= lasts && sent == due {
                return;
            }
            pause(sent < due).await;
        }
    }

    async fn pooled(self: Arc<Self>, client: Arc<PooledClient>) {
        loop {
            client.assigned.notified().await;
            let (request, due) = client.request.lock().take().expect("the request is set before the notification");
            self.finish(request, due).await;
            self.idle.lock().push(Arc::clone(&client));
        }
    }

    /// Sends on a schedule, and collects the results in the same order without being woken.
    async fn flood(self: Arc<Self>, per_s: f64, lasts: Duration, inflight_max: usize, mut random: Rng) {
        let (begun, mut sent, mut inflight) = (Instant::now(), 0, VecDeque::new());
        loop {
            let elapsed = begun.elapsed();
            let due = (elapsed.min(lasts).as_secs_f64() * per_s) as u64;
            if elapsed >= lasts || inflight.len() >= inflight_max {
                self.tally.lock().fail("unsent", due - sent);
                sent = due;
            }
            let burst = (due - sent).min(BURST_MAX).min((inflight_max - inflight.len()) as u64);
            inflight.extend((0..burst).filter_map(|_| self.send(&mut random)));
            sent += burst;
            while let Some(request) = inflight.front_mut()
                && let Poll::Ready(outcome) = request.poll(&mut Context::from_waker(Waker::noop()))
            {
                self.tally.lock().count(request.is_read, outcome);
                inflight.pop_front();
            }
            if elapsed >= lasts && inflight.is_empty() {
                return;
            }
            pause(sent < due).await;
        }
    }

    /// Sends one request. Returns `None` if it was refused, and counts that.
    fn send(&self, random: &mut Rng) -> Option<Request> {
        let Requests { payload, reads_percent, timeout } = self.requests;
        let (group, is_read) = (self.targets.popularity.sample(random), random.u32(..100) < reads_percent);
        let reply = (self.targets.submit)(group, (!is_read).then_some(Load::Sent(payload)), timeout, random);
        let reply = reply.inspect_err(|error| self.tally.lock().fail(cause(error), 1)).ok()?;
        Some(Request { reply, is_read })
    }

    /// Awaits a request and counts its outcome. Returns when it completed, or `None` if it failed.
    async fn finish(&self, mut request: Request, begun: Instant) -> Option<Instant> {
        let outcome = std::future::poll_fn(|context| request.poll(context)).await;
        let (now, mut tally) = (Instant::now(), self.tally.lock());
        tally.count(request.is_read, outcome);
        outcome.ok()?;
        tally.latencies.record((now - begun).as_nanos() as u64, 1);
        Some(now)
    }
}

/// Lets the runtime's other tasks run, and waits for the next tick unless requests are overdue.
async fn pause(is_behind: bool) {
    if is_behind { tokio::task::yield_now().await } else { tokio::time::sleep(TICK).await }
}

impl Request {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Outcome> {
        match &mut self.reply {
            Reply::Local(pending) => Pin::new(pending).poll(context).map_ok(drop).map_err(|error| cause(&error)),
            Reply::Remote(pending) => {
                Pin::new(pending).poll(context).map_ok(drop).map_err(|error| client_cause(&error))
            }
        }
    }
}

impl Targets {
    /// The group at position n, from 1, gets requests in proportion to n to the power of `-zipf`.
    pub fn new<S: Loadable>(entry: Entry<S>, groups: Vec<[Group<S>; HOSTS]>, zipf: f64) -> Arc<Self> {
        let leaders: Vec<_> =
            groups.iter().map(|handles| AtomicU8::new(leader_of(handles).unwrap_or(0) as u8)).collect();
        let popularity = Popularity::new(groups.len(), zipf);
        let submit = move |at: usize, command: Option<Load>, timeout, random: &mut Rng| {
            let group = match &entry {
                Entry::LeaderInline if command.is_none() => {
                    return leader(&groups[at], &leaders[at]).read_inline((), timeout).map(Reply::Local);
                }
                Entry::Leader | Entry::LeaderInline => leader(&groups[at], &leaders[at]),
                Entry::AnyReplica => &groups[at][random.usize(..HOSTS)],
                Entry::Clients(clients) => {
                    let (client, id) = (&clients[random.usize(..clients.len())], GroupId(at as u64 + 1));
                    let read = || client.read(id, &(), timeout);
                    return Ok(Reply::Remote(
                        command.map_or_else(read, |command| client.propose(id, &command, timeout)),
                    ));
                }
            };
            command.map_or_else(|| group.read((), timeout), |command| group.propose(command, timeout)).map(Reply::Local)
        };
        Arc::new(Self { submit: Box::new(submit), popularity })
    }
}

impl std::fmt::Debug for Targets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Targets").finish_non_exhaustive()
    }
}

/// Returns a group's leader, or else its last known leader, whose position is in `known`.
fn leader<'a, S: Machine>(handles: &'a [Group<S>; HOSTS], known: &AtomicU8) -> &'a Group<S> {
    let last = &handles[usize::from(known.load(Ordering::Relaxed))];
    if last.is_leader() {
        return last;
    }
    let Some(leader) = leader_of(handles) else { return last };
    known.store(leader as u8, Ordering::Relaxed);
    &handles[leader]
}

impl Popularity {
    fn new(groups: usize, zipf: f64) -> Self {
        if zipf == 0.0 {
            return Self::Uniform(groups);
        }
        let add = |sum: &mut f64, rank: usize| {
            *sum += (rank as f64).powf(-zipf);
            Some(*sum)
        };
        Self::Weighted((1..=groups).scan(0.0, add).collect())
    }

    fn sample(&self, random: &mut Rng) -> usize {
        match self {
            Self::Uniform(groups) => random.usize(..*groups),
            Self::Weighted(sums) => {
                let point = random.f64() * sums.last().expect("there is a group");
                sums.partition_point(|&sum| sum < point)
            }
        }
    }
}

impl Tally {
    /// Completed proposals and reads.
    pub fn completed(&self) -> u64 {
        self.proposals + self.reads
    }

    /// Adds the outcomes of another interval or thread.
    pub fn merge(&mut self, other: &Self) {
        self.proposals += other.proposals;
        self.reads += other.reads;
        self.latencies.merge(&other.latencies);
        other.errors.iter().for_each(|(cause, &count)| self.fail(cause, count));
    }

    fn count(&mut self, is_read: bool, outcome: Outcome) {
        match outcome {
            Ok(()) if is_read => self.reads += 1,
            Ok(()) => self.proposals += 1,
            Err(cause) => self.fail(cause, 1),
        }
    }

    fn fail(&mut self, cause: &'static str, count: u64) {
        if count > 0 {
            *self.errors.entry(cause).or_default() += count;
        }
    }
}

fn cause(error: &RequestError) -> &'static str {
    match error {
        RequestError::Busy => "busy",
        RequestError::DiskFull { .. } => "disk_full",
        RequestError::Dropped => "dropped",
        RequestError::HostFailed(_) => "host_failed",
        RequestError::NoLeader => "no_leader",
        RequestError::OutcomeUnknown => "outcome_unknown",
        RequestError::PayloadTooLarge { .. } => "payload_too_large",
        RequestError::Stopped => "stopped",
        RequestError::Timeout { .. } => "timeout",
        _ => "other",
    }
}

fn client_cause(error: &ClientError) -> &'static str {
    match error.kind {
        ClientErrorKind::Interrupted | ClientErrorKind::SessionExpired => "outcome_unknown",
        ClientErrorKind::Timeout => "timeout",
        ClientErrorKind::TooLarge => "payload_too_large",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_chosen_in_proportion_to_their_weights() {
        for (zipf, expected) in [(0.0, [11, 11, 11]), (1.0, [18, 9, 6])] {
            let (popularity, mut random) = (Popularity::new(3, zipf), Rng::with_seed(1));
            let mut counts = [0; 3];
            (0..33_000).for_each(|_| counts[popularity.sample(&mut random)] += 1);
            assert_eq!(counts.map(|count| (count + 500) / 1000), expected, "exponent {zipf}");
        }
    }
}
