//! The RESP server: a few threads, each running an event loop over its connections.
//!
//! Each pass reads all readable connections, submits one batch per group, and writes the replies of completed batches.
//! It never blocks on a group.

pub mod admin;
mod commands;
mod conn;
mod input;
mod rounds;
mod transaction;

use crate::kv::{Answer, Command, Output, Query};
use crate::slot_map::SlotMap;
use admin::{Admin, Answering};
use commands::{Outcome, Work};
use conn::{Conn, Place, Sink};
use longboat::GroupId;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rounds::{ConnId, Op, Ready, Rounds};
use rustix::process::{Resource, getrlimit};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Why a command or query has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It had no effect, and another attempt may succeed.
    Transient(String),
    /// The text of an error reply.
    Final(String),
}

/// The results of a batch, in order.
pub type Results<T> = Pin<Box<dyn Future<Output = Vec<Result<T, Failure>>> + Send>>;

/// The groups, as the server sees them.
pub trait Shards: Send + Sync + 'static {
    /// Returns the latest slot map that this host has seen.
    fn slot_map(&self) -> Arc<SlotMap>;

    /// Starts to fetch the slot map, which may be outdated. Does not block.
    fn refresh_slot_map(&self);

    /// Proposes commands to one group, which applies them in order. Batches have no order among each other.
    fn propose(&self, group: GroupId, commands: &[Command], timeout: Duration) -> Results<Output>;

    /// Performs linearizable reads in one group.
    fn read(&self, group: GroupId, queries: &[Query], timeout: Duration) -> Results<Answer>;

    /// Returns whether hosts of release 0.1.0 are excluded, so that commands which they cannot decode may be proposed.
    fn is_upgraded(&self) -> bool;

    /// Runs an admin command.
    fn admin(&self, admin: Admin, timeout: Duration) -> Answering;

    /// Appends sections about the groups to the report that `INFO` shows.
    fn info(&self, section: Option<&str>, out: &mut String);
}

/// Whether a descriptor is in the last eighth of the process's limit, which is left to the host. The lowest free one is used first.
pub fn is_reserved(descriptor: RawFd) -> bool {
    getrlimit(Resource::Nofile).current.is_some_and(|limit| descriptor as u64 >= limit - limit / 8)
}

/// Listens at `address`, with room for a burst of connections.
///
/// The standard library's backlog is 128, and a client that finds it full tries again only after a second.
///
/// # Errors
/// When the address can't be bound.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

/// Most connections that wait to be accepted. The system may lower it.
const BACKLOG: i32 = 4096;
/// Most connections of one thread; further ones are closed at once.
const CONNECTIONS_MAX: usize = 10_000;
/// The backoff after a failed `accept`.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);
/// Read from one connection before the next has its turn.
const READ_BYTES: usize = 64 << 10;
/// Events taken in one pass.
const EVENTS: usize = 256;
const LISTENER: Token = Token(usize::MAX);
const READY: Token = Token(usize::MAX - 1);

/// Server statistics.
#[derive(Debug, Default)]
struct Counters {
    connections: AtomicU64,
    connections_total: AtomicU64,
    commands: AtomicU64,
    protocol_errors: AtomicU64,
}

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
    loops: Vec<(Arc<Ready>, JoinHandle<io::Result<()>>)>,
}

impl Server {
    /// Serves `shards` at `address` with this many threads.
    ///
    /// # Errors
    /// When the address can't be bound, or threads can't be started.
    pub fn start<S: Shards>(address: SocketAddr, threads: usize, shards: Arc<S>) -> io::Result<Self> {
        let listener = listen(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let (stop, counters) = (Arc::new(AtomicBool::new(false)), Arc::new(Counters::default()));
        let mut loops = Vec::new();
        for n in 0..threads.max(1) {
            let mut event_loop = EventLoop::new(listener.try_clone()?, Arc::clone(&shards), Arc::clone(&counters))?;
            let (ready, stop) = (Arc::clone(event_loop.rounds.ready()), Arc::clone(&stop));
            let thread = std::thread::Builder::new().name(format!("resp-{n}")).spawn(move || {
                let mut events = Events::with_capacity(EVENTS);
                while !stop.load(Ordering::Relaxed) {
                    event_loop.pass(&mut events)?;
                }
                Ok(())
            })?;
            loops.push((ready, thread));
        }
        Ok(Self { address, stop, loops })
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until a thread fails.
    ///
    /// # Errors
    /// Why it failed.
    pub fn wait(mut self) -> io::Result<()> {
        self.loops.drain(..).try_for_each(|(_, thread)| join(thread))
    }
}

fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("a RESP thread panicked")))
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for (ready, thread) in self.loops.drain(..) {
            ready.signal();
            if let Err(error) = join(thread) {
                tracing::error!(%error, "RESP thread failed");
            }
        }
    }
}

#[derive(Debug, Default)]
struct Slot {
    conn: Option<Conn>,
    generation: u32,
    /// Whether the connection is in `listed`.
    listed: bool,
}

struct EventLoop<S> {
    poll: Poll,
    listener: TcpListener,
    /// When to accept connections, if any may be waiting.
    accept_at: Option<Instant>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Connections to process in this pass.
    listed: Vec<u32>,
    /// Connections to read in the next pass. mio reports only new input, not what is left over.
    unread: Vec<u32>,
    /// Connections to process at a given time.
    timers: BinaryHeap<Reverse<(Instant, u32)>>,
    rounds: Rounds<S>,
    counters: Arc<Counters>,
    buffer: Vec<u8>,
}

impl<S: Shards> EventLoop<S> {
    fn new(listener: TcpListener, shards: Arc<S>, counters: Arc<Counters>) -> io::Result<Self> {
        let poll = Poll::new()?;
        let rounds = Rounds::new(shards, mio::Waker::new(poll.registry(), READY)?);
        poll.registry().register(&mut SourceFd(&listener.as_raw_fd()), LISTENER, Interest::READABLE)?;
        Ok(Self {
            poll,
            listener,
            accept_at: None,
            slots: Vec::new(),
            free: Vec::new(),
            listed: Vec::new(),
            unread: Vec::new(),
            timers: BinaryHeap::new(),
            rounds,
            counters,
            buffer: vec![0; READ_BYTES],
        })
    }

    /// Waits for events and handles them.
    fn pass(&mut self, events: &mut Events) -> io::Result<()> {
        self.wait(events)?;
        for event in &*events {
            match event.token() {
                LISTENER => _ = self.accept_at.get_or_insert_with(Instant::now),
                READY => {}
                Token(slot) => self.react(slot as u32, event),
            }
        }
        self.accept();
        self.read();
        let now = Instant::now();
        self.rounds.handle_timers(now);
        while let Some(&Reverse((_, slot))) = self.timers.peek().filter(|Reverse((at, _))| *at <= now) {
            self.timers.pop();
            self.list(slot);
        }
        loop {
            self.take_commands();
            self.rounds.send();
            self.collect();
            if self.listed.is_empty() {
                return Ok(());
            }
        }
    }

    fn wait(&mut self, events: &mut Events) -> io::Result<()> {
        let next = self.timers.peek().map(|Reverse((at, _))| *at);
        let next = [next, self.rounds.next_timer(), self.accept_at].into_iter().flatten().min();
        let timeout = next.map(|at| at.saturating_duration_since(Instant::now()));
        match self.poll.poll(events, if self.unread.is_empty() { timeout } else { Some(Duration::ZERO) }) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            result => result,
        }
    }

    fn accept(&mut self) {
        while self.accept_at.is_some_and(|at| at <= Instant::now()) {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.accept_at = None;
                    return;
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    // Probably out of file descriptors. The connection is still pending, so back off.
                    self.accept_at = Some(Instant::now() + ACCEPT_DELAY);
                    return;
                }
            };
            if stream.set_nonblocking(true).is_err() || stream.set_nodelay(true).is_err() {
                continue;
            }
            if self.slots.len() - self.free.len() == CONNECTIONS_MAX || is_reserved(stream.as_raw_fd()) {
                // Best effort: the connection closes either way.
                let _ = (&stream).write(b"-ERR max number of clients reached\r\n");
                continue;
            }
            let slot = self.free.pop().unwrap_or_else(|| {
                self.slots.push(Slot::default());
                (self.slots.len() - 1) as u32
            });
            self.counters.connections.fetch_add(1, Ordering::Relaxed);
            self.counters.connections_total.fetch_add(1, Ordering::Relaxed);
            let (token, interest) = (Token(slot as usize), Interest::READABLE | Interest::WRITABLE);
            let registered = self.poll.registry().register(&mut SourceFd(&stream.as_raw_fd()), token, interest);
            self.slots[slot as usize].conn = Some(Conn::new(stream));
            if registered.is_err() {
                self.close(slot);
            }
        }
    }

    fn react(&mut self, slot: u32, event: &mio::event::Event) {
        let Some(conn) = self.slots.get_mut(slot as usize).and_then(|slot| slot.conn.as_mut()) else { return };
        if event.is_error() || (event.is_read_closed() && event.is_write_closed()) {
            return self.close(slot);
        }
        if event.is_readable() {
            conn.input_arrived(event.is_read_closed());
            self.unread.push(slot);
        }
        self.list(slot);
    }

    /// Reads once from every connection that has input and room for it.
    fn read(&mut self) {
        self.unread.sort_unstable();
        self.unread.dedup();
        while let Some(slot) = self.unread.pop() {
            let Some(conn) = self.slots[slot as usize].conn.as_mut().filter(|conn| conn.can_read()) else { continue };
            match conn.read(&mut self.buffer) {
                Ok(()) => self.list(slot),
                Err(_) => self.close(slot),
            }
        }
    }

    fn list(&mut self, slot: u32) {
        let entry = &mut self.slots[slot as usize];
        if !entry.listed {
            entry.listed = true;
            self.listed.push(slot);
        }
    }

    /// Takes the commands of every listed connection, and writes what replies it has.
    fn take_commands(&mut self) {
        let now = Instant::now();
        for n in std::mem::take(&mut self.listed) {
            let slot = &mut self.slots[n as usize];
            slot.listed = false;
            let Some(conn) = &mut slot.conn else { continue };
            let id = ConnId { slot: n, generation: slot.generation };
            let sink = &mut LoopSink { rounds: &mut self.rounds, counters: &self.counters, conn: id, now };
            // Flush first, and after each locally answered command, to free pipeline capacity.
            let mut flushed = conn.flush();
            while flushed.is_ok() && conn.advance(sink, now) {
                flushed = conn.flush();
            }
            if flushed.is_err() || conn.is_over(now) {
                self.close(n);
                continue;
            }
            self.timers.extend(conn.start_timer(now).map(|at| Reverse((at, n))));
            if conn.can_read() {
                self.unread.push(n);
            }
        }
    }

    fn close(&mut self, n: u32) {
        let slot = &mut self.slots[n as usize];
        // Closing the socket also ends its registration.
        if let Some(conn) = slot.conn.take() {
            if !conn.is_answered() {
                self.rounds.abandon(ConnId { slot: n, generation: slot.generation });
            }
            slot.generation = slot.generation.wrapping_add(1);
            self.free.push(n);
            self.counters.connections.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Hands the outcomes of finished batches to their connections.
    fn collect(&mut self) {
        let collected = self.rounds.collect();
        let now = Instant::now();
        for (ops, results) in collected.writes {
            self.deliver(ops, results, now, Work::Write, Outcome::Written);
        }
        for (id, place, said) in collected.said {
            let Some(conn) = self.conn(id) else { continue };
            conn.done(place, said.map_or_else(Outcome::Failed, Outcome::Said));
            self.list(id.slot);
        }
        for (ops, results) in collected.reads {
            self.deliver(ops, results, now, Work::Read, Outcome::Answered);
        }
    }

    fn deliver<W, T>(
        &mut self,
        ops: Vec<Op<W>>,
        results: Vec<Result<T, Failure>>,
        now: Instant,
        work: fn(W) -> Work,
        outcome: fn(T) -> Outcome,
    ) {
        let mut failed = Vec::new();
        for (op, result) in ops.into_iter().zip(results) {
            let Some(conn) = self.conn(op.conn) else { continue };
            match result {
                Ok(value) => conn.done(op.place, outcome(value)),
                Err(error @ Failure::Transient(_)) if op.has_time(now) => {
                    conn.failed_without_effect(op.place);
                    failed.push((op, error));
                    continue;
                }
                Err(error) => conn.done(op.place, error.into()),
            }
            self.list(op.conn.slot);
        }
        if !failed.is_empty() {
            self.rounds.shards.refresh_slot_map();
        }
        // Decide only after recording all the batch's failures, so that its tasks can be retried together.
        for (op, error) in failed {
            let Some(conn) = self.conn(op.conn) else { continue };
            let op = Op { conn: op.conn, place: op.place, deadline: op.deadline, work: work(op.work) };
            let is_abandoned = op.work.is_write() && conn.may_have_closed() && !op.is_recent(now);
            if !is_abandoned && conn.may_retry(op.place) {
                self.rounds.retry(op, now);
            } else {
                conn.done(op.place, error.into());
                self.list(op.conn.slot);
            }
        }
    }

    fn conn(&mut self, id: ConnId) -> Option<&mut Conn> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        if slot.generation == id.generation { slot.conn.as_mut() } else { None }
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Self {
        Self::Failed(match failure {
            Failure::Transient(why) => format!("TRYAGAIN {why}"),
            Failure::Final(reply) => reply,
        })
    }
}

/// The event loop's `Sink`.
struct LoopSink<'a, S> {
    rounds: &'a mut Rounds<S>,
    counters: &'a Counters,
    conn: ConnId,
    now: Instant,
}

impl<S: Shards> Sink for LoopSink<'_, S> {
    fn round(&self) -> u64 {
        self.rounds.number
    }

    fn may_propose(&self, task: &Work) -> bool {
        let is_new = matches!(task, Work::Write(command) if !command.is_understood_by_old_builds());
        !is_new || self.rounds.shards.is_upgraded()
    }

    fn task(&mut self, place: Place, task: Work) {
        self.rounds.add(self.conn, place, task, self.now);
    }

    fn info(&mut self, section: Option<&str>) -> String {
        let mut out = String::new();
        let wanted =
            |name| section.is_none_or(|section| section == name || section == "all" || section == "everything");
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        if wanted("clients") {
            out.push_str(&format!("# Clients\r\nconnected_clients:{}\r\n\r\n", value(&self.counters.connections)));
        }
        if wanted("stats") {
            out.push_str(&format!(
                "# Stats\r\ntotal_connections_received:{}\r\ntotal_commands_processed:{}\r\nprotocol_errors:{}\r\n\r\n",
                value(&self.counters.connections_total),
                value(&self.counters.commands),
                value(&self.counters.protocol_errors),
            ));
        }
        self.rounds.shards.info(section, &mut out);
        out
    }

    fn command(&mut self) {
        self.counters.commands.fetch_add(1, Ordering::Relaxed);
    }

    fn protocol_error(&mut self) {
        self.counters.protocol_errors.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
