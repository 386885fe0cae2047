//! A client in a process of its own, so that it can be killed or paused between any two steps of a transaction.
//!
//! The process reads requests and writes replies, as lines of JSON. Only its parent reads the clock.

use super::request::{Reply, Request};
use super::{KEY_SPACE, TIMEOUT};
use longboat::{ConnectOptions, Connection};
use longboat_drivers::{Result, retry};
use longboat_txn::Db;
use parking_lot::Mutex;
use rustix::process::Signal;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{ChildStdin, Stdio};
use testkit::process::{Process, tied};

/// The main function of a client's process. It writes an empty line once it is connected.
pub(crate) fn serve(endpoints: &[String]) -> Result {
    let connection = retry("a connection", || Ok(Connection::open(ConnectOptions::new(endpoints))?))?;
    let db = Db::connect(&connection, KEY_SPACE)?.with_timeout(TIMEOUT);
    println!();
    for line in std::io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        println!("{}", serde_json::to_string(&request.run(&db))?);
    }
    Ok(())
}

/// The latest process of a client.
pub(super) struct Client {
    endpoints: String,
    process: Mutex<Option<Process>>,
}

/// The pipes of a client's process.
pub(super) struct Pipes {
    requests: ChildStdin,
    replies: Box<dyn Iterator<Item = String>>,
}

impl Client {
    pub(super) fn new(endpoints: &[String]) -> Self {
        Self { endpoints: endpoints.join(","), process: Mutex::default() }
    }

    /// Starts a process, and waits until it is connected or killed. Call this only after the pipes of the last process
    /// have closed. Fails if that process was not killed.
    pub(super) fn start(&self) -> Result<Pipes> {
        let last = self.process.lock().take();
        let status = last.map(|mut process| process.0.wait()).transpose()?;
        if let Some(status) = status.filter(|status| status.signal() != Some(Signal::KILL.as_raw())) {
            return Err(format!("a client has ended by itself: {status}").into());
        }
        let mut command = tied(std::env::current_exe()?);
        command.args(["--transaction-client", &self.endpoints]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process(command.spawn()?);
        let requests = process.0.stdin.take().expect("the input is piped");
        let mut replies = Box::new(process.take_lines());
        *self.process.lock() = Some(process);
        replies.next();
        Ok(Pipes { requests, replies })
    }

    pub(super) fn signal(&self, signal: Signal) -> Result {
        Ok(self.process.lock().as_mut().map_or(Ok(()), |process| process.signal(signal))?)
    }
}

impl Pipes {
    /// Returns `None` if the process has ended.
    pub(super) fn ask(&mut self, request: &Request) -> Result<Option<Reply>> {
        let line = serde_json::to_string(request)? + "\n";
        let reply = self.requests.write_all(line.as_bytes()).ok().and_then(|()| self.replies.next());
        Ok(reply.map(|reply| serde_json::from_str(&reply)).transpose()?)
    }
}
