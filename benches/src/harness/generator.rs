//! Independent clients: tokio tasks that each have one `propose` or `read` at a time in flight to a random group.
//!
//! Each thread has its own runtime, clients and tally, so threads never contend for a lock. A successful request costs
//! the generator no allocation and no timer.

use crate::harness::cluster::{HOSTS, leader_of};
use crate::machines::counter::{Counter, Load};
use crate::report::Latencies;
use fastrand::Rng;
use longboat::{Client, ClientError, ClientErrorKind, Group, GroupId, RequestError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A closed-loop client's pause after a failure. Without it, refused clients would spin.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The open loop sends all requests that are due, then sleeps for the shortest time that tokio allows.
const TICK: Duration = Duration::from_micros(1);
/// The lag that the open loop's timer explains. Any more counts as latency, so that a stall is not hidden.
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

/// The groups under load.
#[derive(Debug)]
pub struct Targets {
    groups: Vec<[Group<Counter>; HOSTS]>,
    /// Each group's last known leader, as a position in its handles.
    leaders: Vec<AtomicU8>,
    popularity: Popularity,
    /// If set, requests go through it instead of the leaders' handles.
    client: Option<Client<Counter>>,
}

/// The outcomes of the requests that ended in an interval.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Completed proposals.
    pub proposals: u64,
    /// Completed reads.
    pub reads: u64,
    /// The latencies of both.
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
#[derive(Debug)]
struct PooledClient {
    due: Mutex<Instant>,
    send: Notify,
}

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
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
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
            begun = match self.request(begun, &mut random).await {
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

    /// Hands each request that is due to an idle client, and adds clients as needed.
    async fn open_loop(self: Arc<Self>, per_s: f64, lasts: Duration, clients_max: usize, mut random: Rng) {
        let begun = Instant::now();
        let (mut sent, mut clients) = (0, 0);
        loop {
            let now = Instant::now();
            let due = ((now - begun).min(lasts).as_secs_f64() * per_s) as u64;
            while sent < due {
                let idle = self.idle.lock().pop();
                let client = match idle {
                    Some(client) => client,
                    None if clients < clients_max => {
                        clients += 1;
                        let client = Arc::new(PooledClient { due: Mutex::new(now), send: Notify::new() });
                        tokio::spawn(Arc::clone(&self).pooled(Arc::clone(&client), random.fork()));
                        client
                    }
                    None => {
                        self.tally.lock().fail("unsent", due - sent);
                        sent = due;
                        break;
                    }
                };
                sent += 1;
                *client.due.lock() = now.min(begun + Duration::from_secs_f64(sent as f64 / per_s) + TIMER_LAG);
                client.send.notify_one();
            }
            if now - begun >= lasts {
                return;
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn pooled(self: Arc<Self>, client: Arc<PooledClient>, mut random: Rng) {
        loop {
            client.send.notified().await;
            let due = *client.due.lock();
            self.request(due, &mut random).await;
            self.idle.lock().push(Arc::clone(&client));
        }
    }

    /// Makes one request and counts its outcome. Returns when it completed, or `None` if it failed.
    async fn request(&self, begun: Instant, random: &mut Rng) -> Option<Instant> {
        let Requests { payload, reads_percent, timeout } = self.requests;
        let (group, is_read) = (self.targets.popularity.sample(random), random.u32(..100) < reads_percent);
        let command = Load::Sent(payload);
        let outcome = if let Some(client) = &self.targets.client {
            let id = GroupId(group as u64 + 1);
            let pending = if is_read { client.read(id, &(), timeout) } else { client.propose(id, &command, timeout) };
            pending.await.map_err(|error| client_cause(&error))
        } else {
            let group = self.targets.leader(group);
            let pending = if is_read { group.read((), timeout) } else { group.propose(command, timeout) };
            async { pending?.await }.await.map_err(|error| cause(&error))
        };
        if let Err(cause) = outcome {
            self.tally.lock().fail(cause, 1);
            return None;
        }
        let (now, mut tally) = (Instant::now(), self.tally.lock());
        *(if is_read { &mut tally.reads } else { &mut tally.proposals }) += 1;
        tally.latencies.record((now - begun).as_nanos() as u64, 1);
        Some(now)
    }
}

impl Targets {
    /// The group at position n, from 1, gets requests in proportion to n to the power of `-zipf`.
    pub fn new(groups: Vec<[Group<Counter>; HOSTS]>, zipf: f64) -> Arc<Self> {
        Self::through(None, groups, zipf)
    }

    /// Like [`Targets::new`]. With a client, requests go through it; the group at position n must have the ID n.
    pub fn through(client: Option<Client<Counter>>, groups: Vec<[Group<Counter>; HOSTS]>, zipf: f64) -> Arc<Self> {
        let leaders = groups.iter().map(|handles| AtomicU8::new(leader_of(handles).unwrap_or(0) as u8)).collect();
        Arc::new(Self { popularity: Popularity::new(groups.len(), zipf), groups, leaders, client })
    }

    /// The leader of a group, or its last known leader if it has none.
    fn leader(&self, group: usize) -> &Group<Counter> {
        let (handles, known) = (&self.groups[group], &self.leaders[group]);
        let last = &handles[usize::from(known.load(Ordering::Relaxed))];
        if last.is_leader() {
            return last;
        }
        let Some(leader) = leader_of(handles) else { return last };
        known.store(leader as u8, Ordering::Relaxed);
        &handles[leader]
    }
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

    fn fail(&mut self, cause: &'static str, count: u64) {
        *self.errors.entry(cause).or_default() += count;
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
