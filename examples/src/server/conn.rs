//! One client connection: reads pipelined commands and writes their replies in order.
//!
//! Commands on the same key take effect in order. A command waits for an earlier in-flight one on its key, unless both
//! are reads or both are writes in the same round, which keeps their order.

use super::commands::{Outcome, Request, Shape, Work, error, interpret};
use super::input::{BACKLOG_BYTES_MAX, Input};
use super::transaction::Transaction;
use crate::resp::{self, Protocol};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

/// Commands of one connection that wait for their replies; further ones wait in its input.
const PIPELINE_MAX: usize = 256;
/// The size of those commands at which no further one is taken. A command's timeout starts when it is taken, so it must
/// not queue behind many batches.
const WORK_BYTES_MAX: usize = 4 << 20;
/// What a task counts towards that size, besides its keys and values.
const TASK_BYTES: usize = 512;
/// Replies that wait for the client to read them; no further command is taken beyond.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// How long a client may neither read nor be able to write, before the rest of its pipeline is refused.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long input is discarded after the last reply. Closing with unread input would reset the connection, and a client
/// that is still writing would never read that reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a task within its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The number of the command on its connection.
    pub(crate) command: u64,
    /// The number of the task in its command.
    pub(crate) task: u32,
}

#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) stream: TcpStream,
    input: Input,
    output: Vec<u8>,
    sent: usize,
    /// Commands without a reply yet, oldest first.
    queue: VecDeque<Entry>,
    /// The sum of their sizes.
    work_bytes: usize,
    /// The number of the oldest.
    first: u64,
    /// A command that waits for others about its keys.
    held: Option<(Shape, SmallVec<[Work; 1]>)>,
    /// No more commands are taken: the client quit or broke the protocol.
    ending: bool,
    /// The pipeline exceeded the limit, so commands are refused until all have their replies.
    overflowed: bool,
    /// When a stall or the lingering ends.
    deadline: Option<Instant>,
    /// The client ended its side; what it sent before is still carried out.
    end_of_input: bool,
    /// The socket may have input that no new event will announce.
    readable: bool,
    /// The socket has received the end of the input, which a short read leaves unread.
    read_closed: bool,
    protocol: Protocol,
    /// From `CLIENT SETNAME`, or empty.
    name: Vec<u8>,
    /// Present between `MULTI` and `EXEC`.
    transaction: Option<Transaction>,
}

/// A command that waits for its reply.
#[derive(Debug)]
struct Entry {
    reply: Reply,
    /// The protocol when the command was received.
    protocol: Protocol,
    /// Tasks that are not done.
    open: usize,
    /// The size of its tasks.
    bytes: usize,
}

#[derive(Debug)]
enum Reply {
    Ready(Vec<u8>),
    /// The errors of this many commands beyond the limit of a pipeline.
    Overflow(u64),
    Made(Shape, SmallVec<[Part; 1]>),
}

#[derive(Debug)]
struct Part {
    key: Option<u64>,
    write: bool,
    /// The round in which it was given to its group.
    round: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    UnderWay,
    /// It failed without effect, and is tried again.
    Retried,
    Done(Outcome),
}

/// Receives the work parsed from a connection.
pub(crate) trait Sink {
    /// The number of the round that is being gathered.
    fn round(&self) -> u64;
    /// Whether every host can decode the task's command.
    fn may_propose(&self, task: &Work) -> bool;
    /// Takes a task for its group.
    fn task(&mut self, place: Place, task: Work);
    /// The report that `INFO` shows.
    fn info(&mut self, section: Option<&str>) -> String;
    /// Counts a command.
    fn command(&mut self);
    /// Counts a connection that broke the protocol.
    fn protocol_error(&mut self);
}

impl Conn {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            input: Input::default(),
            output: Vec::new(),
            sent: 0,
            queue: VecDeque::new(),
            work_bytes: 0,
            first: 0,
            held: None,
            ending: false,
            overflowed: false,
            deadline: None,
            end_of_input: false,
            readable: false,
            read_closed: false,
            protocol: Protocol::default(),
            name: Vec::new(),
            transaction: None,
        }
    }

    /// Records that the socket has new input, which may include its end.
    pub(crate) fn input_arrived(&mut self, closed: bool) {
        self.readable = true;
        self.read_closed |= closed;
    }

    /// Whether the socket may have input, and there is room for it.
    pub(crate) fn can_read(&self) -> bool {
        self.readable && !self.end_of_input && self.input.room() > 0
    }

    /// Whether the client has ended its side. It may have closed, or may still read: only a reply tells.
    pub(crate) fn may_have_closed(&self) -> bool {
        self.read_closed || self.end_of_input
    }

    /// Whether every command that was taken has its reply in the socket.
    pub(crate) fn is_answered(&self) -> bool {
        self.queue.is_empty() && self.held.is_none() && self.sent == self.output.len()
    }

    /// Returns whether the connection is finished.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        self.is_answered() && (self.end_of_input || self.ending && self.deadline.is_some_and(|at| at <= now))
    }

    fn is_output_full(&self) -> bool {
        self.output.len() - self.sent >= OUTPUT_BYTES_MAX
    }

    fn can_take(&self) -> bool {
        let has_room = self.queue.len() < PIPELINE_MAX && self.work_bytes < WORK_BYTES_MAX && !self.is_output_full();
        !self.ending && self.held.is_none() && (has_room || self.overflowed && self.input.room() == 0)
    }

    /// Reads what the socket has, at most a buffer full.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let wanted = buffer.len().min(self.input.room());
        loop {
            match self.stream.read(&mut buffer[..wanted]) {
                Ok(0) => self.end_of_input = true,
                Ok(bytes) => {
                    if !self.ending {
                        self.input.push(&buffer[..bytes]);
                    }
                    self.readable = bytes == wanted || self.read_closed;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.readable = false,
                Err(error) => return Err(error),
            }
            return Ok(());
        }
    }

    /// Begins to time a stall or the lingering. Returns when the connection must be processed again, if that is new.
    pub(crate) fn start_timer(&mut self, now: Instant) -> Option<Instant> {
        let timeout = match self.deadline {
            None if self.ending && self.is_answered() => {
                // A failure shows in the next read.
                let _ = self.stream.shutdown(Shutdown::Write);
                LINGER_TIMEOUT
            }
            None if self.input.room() == 0 && self.is_output_full() => STALL_TIMEOUT,
            _ => return None,
        };
        self.deadline = Some(now + timeout);
        self.deadline
    }

    /// Takes commands off the input until one has to wait. Returns whether to flush and call it again.
    pub(crate) fn advance(&mut self, sink: &mut impl Sink, now: Instant) -> bool {
        let before = self.queue.len();
        if let Some((shape, tasks)) = self.held.take() {
            self.work(shape, tasks, sink);
        }
        self.overflowed |= self.deadline.is_some_and(|at| at <= now);
        // Refusals share an entry, so the queue does not limit them.
        for _ in 0..PIPELINE_MAX {
            self.overflowed &= !(self.input.is_empty() && self.queue.is_empty());
            if !self.can_take() {
                return self.queue.len() > before;
            }
            match self.input.parse() {
                Ok(Some(args)) => self.command(&args, sink),
                Ok(None) => return self.queue.len() > before,
                Err(error) => {
                    sink.protocol_error();
                    let mut reply = Vec::new();
                    resp::write_error(&mut reply, &format!("ERR Protocol error: {}", error.0));
                    self.end_with(reply);
                }
            }
        }
        true
    }

    fn end_with(&mut self, reply: Vec<u8>) {
        self.reply(reply);
        (self.ending, self.input, self.deadline) = (true, Input::default(), None);
    }

    fn command(&mut self, args: &[Bytes], sink: &mut impl Sink) {
        sink.command();
        let ok = || Request::Reply(b"+OK\r\n".to_vec());
        let request = interpret(args, self.protocol);
        if self.overflowed {
            return self.refuse(&request);
        }
        let request = match (request, &mut self.transaction) {
            (Request::Multi, None) => {
                self.transaction = Some(Transaction::default());
                ok()
            }
            (Request::Discard, Some(_)) => {
                self.transaction = None;
                ok()
            }
            (Request::Exec, Some(_)) => self.transaction.take().expect("matched").execute(),
            (Request::Multi, Some(_)) => error("ERR MULTI calls can not be nested"),
            (request @ Request::Quit(_), _) | (request, None) => request,
            (request, Some(transaction)) => transaction.queue(request),
        };
        match request {
            Request::Multi | Request::Exec | Request::Discard => self.reply(b"-ERR no MULTI is open\r\n".to_vec()),
            Request::Hello(protocol, name) => {
                self.protocol = protocol;
                if let Some(name) = name {
                    self.name = name;
                }
                self.reply(protocol.hello());
            }
            Request::SetName(name) => {
                self.name = name;
                self.reply(b"+OK\r\n".to_vec());
            }
            Request::GetName => {
                let mut reply = Vec::new();
                self.protocol.write_value(&mut reply, Some(&self.name[..]).filter(|name| !name.is_empty()));
                self.reply(reply);
            }
            Request::Work(_, tasks) if !tasks.iter().all(|task| sink.may_propose(task)) => {
                self.reply(b"-ERR this command needs a finalized upgrade; see LONGBOAT FINALIZE\r\n".to_vec());
            }
            Request::Reply(reply) => self.reply(reply),
            Request::Quit(reply) => self.end_with(reply),
            Request::Info(section) => {
                let mut reply = Vec::new();
                resp::write_bulk(&mut reply, Some(sink.info(section.as_deref()).as_bytes()));
                self.reply(reply);
            }
            Request::Work(shape, tasks) => self.work(shape, tasks, sink),
        }
    }

    /// Answers a command beyond the limit, in constant memory. Closing instead would make the client send it all again.
    fn refuse(&mut self, request: &Request) {
        let is_open = match request {
            Request::Multi => true,
            Request::Exec | Request::Discard => false,
            _ => self.transaction.is_some(),
        };
        self.transaction = is_open.then(Transaction::aborted);
        match self.queue.back_mut() {
            Some(Entry { reply: Reply::Overflow(count), .. }) => *count += 1,
            _ => self.queue.push_back(Entry { reply: Reply::Overflow(1), protocol: self.protocol, open: 0, bytes: 0 }),
        }
    }

    fn reply(&mut self, reply: Vec<u8>) {
        self.queue.push_back(Entry { reply: Reply::Ready(reply), protocol: self.protocol, open: 0, bytes: 0 });
    }

    fn work(&mut self, shape: Shape, tasks: SmallVec<[Work; 1]>, sink: &mut impl Sink) {
        let round = sink.round();
        if tasks.iter().any(|task| self.must_wait(task, round)) {
            self.held = Some((shape, tasks));
            return;
        }
        let command = self.first + self.queue.len() as u64;
        let bytes = tasks.iter().map(|task| TASK_BYTES + task.bytes()).sum();
        self.work_bytes += bytes;
        let mut parts = SmallVec::with_capacity(tasks.len());
        for (n, task) in tasks.into_iter().enumerate() {
            parts.push(Part { key: task.key_hash(), write: task.is_write(), round, state: State::UnderWay });
            sink.task(Place { command, task: n as u32 }, task);
        }
        self.queue.push_back(Entry {
            open: parts.len(),
            bytes,
            protocol: self.protocol,
            reply: Reply::Made(shape, parts),
        });
    }

    /// Whether an earlier command about the same key has to be over first.
    fn must_wait(&self, task: &Work, round: u64) -> bool {
        let (key, write) = (task.key_hash(), task.is_write());
        // The tasks of a command have one kind and one round.
        let keeps_order = |part: &Part| part.write == write && (!write || part.round == round);
        let others =
            self.queue.iter().filter(|entry| entry.open > 0 && !entry.parts().first().is_some_and(keeps_order));
        others.flat_map(Entry::parts).any(|part| part.concerns(key) && !matches!(part.state, State::Done(_)))
    }

    /// The outcome of a task. A task of a command that is not waiting any more is ignored.
    pub(crate) fn done(&mut self, place: Place, outcome: Outcome) {
        let Some(entry) = self.entry(place) else { return };
        let Reply::Made(_, parts) = &mut entry.reply else { return };
        if let Some(part) = parts.get_mut(place.task as usize)
            && !matches!(part.state, State::Done(_))
        {
            part.state = State::Done(outcome);
            entry.open -= 1;
        }
    }

    /// The task failed without effect and could be tried again.
    pub(crate) fn failed_without_effect(&mut self, place: Place) {
        if let Some(Reply::Made(_, parts)) = self.entry(place).map(|entry| &mut entry.reply)
            && let Some(part) = parts.get_mut(place.task as usize)
        {
            part.state = State::Retried;
        }
    }

    /// Whether trying a failed task again keeps the order of effects: not once a later write of its key is, or may be, carried out.
    pub(crate) fn may_retry(&self, place: Place) -> bool {
        let Some(entry) = place.command.checked_sub(self.first).and_then(|n| self.queue.get(n as usize)) else {
            return false;
        };
        let Some(key) = entry.parts().get(place.task as usize).map(|part| part.key) else { return false };
        let from = (place.command - self.first) as usize;
        let later = self.queue.iter().enumerate().skip(from).flat_map(|(n, entry)| {
            let skip = if n == from { place.task as usize + 1 } else { 0 };
            entry.parts().iter().skip(skip)
        });
        later.filter(|part| part.write && part.concerns(key)).all(|part| matches!(part.state, State::Retried))
    }

    fn entry(&mut self, place: Place) -> Option<&mut Entry> {
        self.queue.get_mut(place.command.checked_sub(self.first)? as usize)
    }

    /// Writes the replies that are complete, in order, as far as the socket takes them.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        loop {
            while !self.is_output_full()
                && let Some(entry) = self.queue.front_mut().filter(|entry| entry.open == 0)
            {
                entry.write(&mut self.output);
                if let Reply::Overflow(count @ 2..) = &mut entry.reply {
                    *count -= 1;
                } else {
                    self.work_bytes -= entry.bytes;
                    self.queue.pop_front();
                    self.first += 1;
                }
            }
            if !self.write_output()? {
                return Ok(());
            }
        }
    }

    /// Returns whether the socket took anything.
    fn write_output(&mut self) -> io::Result<bool> {
        let before = self.sent;
        while self.sent < self.output.len() {
            match self.stream.write(&self.output[self.sent..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.sent += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.sent == before {
            return Ok(false);
        }
        self.deadline = None;
        if self.sent >= self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.sent));
        }
        // A client that has closed answers with a reset, which must stop its next commands.
        if self.may_have_closed()
            && let Some(error) = self.stream.take_error()?
        {
            return Err(error);
        }
        Ok(true)
    }
}

impl Entry {
    fn parts(&self) -> &[Part] {
        match &self.reply {
            Reply::Ready(_) | Reply::Overflow(_) => &[],
            Reply::Made(_, parts) => parts,
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        match &self.reply {
            Reply::Ready(reply) => out.extend_from_slice(reply),
            Reply::Overflow(_) => resp::write_error(
                out,
                &format!(
                    "ERR not executed: the pipeline is above the limit of {BACKLOG_BYTES_MAX} bytes; read replies sooner"
                ),
            ),
            Reply::Made(shape, parts) => shape.write(parts.iter().map(Part::outcome), self.protocol, out),
        }
    }
}

impl Part {
    /// `None` stands for any key.
    fn concerns(&self, key: Option<u64>) -> bool {
        self.key.is_none() || key.is_none() || self.key == key
    }

    fn outcome(&self) -> &Outcome {
        match &self.state {
            State::Done(outcome) => outcome,
            State::UnderWay | State::Retried => unreachable!("a reply is written when all its tasks are done"),
        }
    }
}
