//! `MULTI` and `EXEC`: queues a connection's commands, and turns them into one log entry of one group.

use super::commands::{Outcome, Request, Shape, Work, error};
use crate::kv::{Command, Output, Step};
use crate::resp::{self, Protocol};

/// The most commands in a transaction, counting each key of a command with several.
const STEPS_MAX: usize = 2048;
/// The most bytes of keys, values and replies in a transaction.
const BYTES_MAX: usize = 2 << 20;

/// The commands since `MULTI`.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    tasks: Vec<Work>,
    replies: Vec<Queued>,
    bytes: usize,
    /// A command was refused, so `EXEC` must fail.
    aborted: bool,
}

/// How to reply to a queued command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Queued {
    Ready(Vec<u8>),
    /// From the results of this many steps.
    Steps(Shape, usize),
}

impl Transaction {
    /// A transaction of which a command was refused.
    pub(crate) fn aborted() -> Self {
        Self { aborted: true, ..Self::default() }
    }

    /// Queues a command, and returns the immediate reply.
    pub(crate) fn queue(&mut self, request: Request) -> Request {
        let refusal = match self.push(request) {
            Ok(()) => return Request::Reply(b"+QUEUED\r\n".to_vec()),
            Err(refusal) => refusal,
        };
        *self = Self::aborted();
        refusal
    }

    fn push(&mut self, request: Request) -> Result<(), Request> {
        match request {
            Request::Reply(ref reply) if reply.starts_with(b"-") => return Err(request),
            Request::Reply(reply) => {
                self.bytes += reply.len();
                self.replies.push(Queued::Ready(reply));
            }
            Request::Work(shape, tasks) if shape != Shape::Said => {
                self.bytes += tasks.iter().map(Work::bytes).sum::<usize>();
                self.replies.push(Queued::Steps(shape, tasks.len()));
                self.tasks.extend(tasks);
            }
            _ => return Err(error("ERR command is not allowed in a transaction")),
        }
        if self.tasks.len().max(self.replies.len()) > STEPS_MAX || self.bytes > BYTES_MAX {
            return Err(error(&format!("ERR a transaction is limited to {STEPS_MAX} commands and {BYTES_MAX} bytes")));
        }
        Ok(())
    }

    /// Returns the request that `EXEC` stands for.
    pub(crate) fn execute(self) -> Request {
        if self.aborted {
            return error("EXECABORT Transaction discarded because of previous errors.");
        }
        let step = |task| match task {
            Work::Write(command) => Step::Write(command),
            Work::Read(query) => Step::Read(query),
            Work::Admin(_) => unreachable!("refused when queued"),
        };
        let work = Work::Write(Command::Transaction(self.tasks.into_iter().map(step).collect()));
        Request::Work(Shape::Transaction(self.replies), [work].into())
    }
}

/// Appends the reply of `EXEC`: an array with the reply of each queued command.
pub(crate) fn write_reply(replies: &[Queued], outputs: &[Output], protocol: Protocol, out: &mut Vec<u8>) {
    let mut outcomes = outputs.iter().cloned().map(|output| match output {
        Output::Read(answer) => Outcome::Answered(answer),
        output => Outcome::Written(output),
    });
    resp::write_array(out, replies.len());
    for reply in replies {
        match reply {
            Queued::Ready(reply) => out.extend_from_slice(reply),
            Queued::Steps(shape, count) => {
                shape.write(outcomes.by_ref().take(*count).collect::<Vec<_>>().iter(), protocol, out);
            }
        }
    }
}
