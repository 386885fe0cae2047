//! Finds a replica of a group that can serve a cursor request, and retries on the others.
//!
//! Every request is idempotent, so an attempt with an unknown outcome is simply repeated.

use super::{CursorCall, Gap, StreamError};
use longboat_engine::calls::{CallError, Service};
use longboat_engine::{HostShared, Reply};
use longboat_raft::{GroupId, HostId, Time};
use longboat_rsm::cursor::wire::{Read, Request, Response};
use longboat_rsm::cursor::{CursorInfo, Page, Refusal, Update};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The time that a host has to respond at first. It doubles after each slow failure.
const FIRST_ATTEMPT: Duration = Duration::from_secs(1);
/// The most time that one host has to respond.
const ATTEMPT_MAX: Duration = Duration::from_secs(8);
/// The first and the longest pause between two passes.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A group is unknown once this many passes in a row have found no replica. One pass can miss a group that moves.
const ABSENT_PASSES: u32 = 3;

/// Lists the hosts of the cluster.
pub(super) type Hosts = Arc<dyn Fn() -> Vec<HostId> + Send + Sync>;

/// The way from this host to one group.
#[derive(Clone)]
pub(crate) struct Route {
    host: Arc<HostShared>,
    hosts: Hosts,
    group: GroupId,
    /// The host that responded last.
    hint: Arc<Mutex<Option<HostId>>>,
}

/// The state of one request across its attempts.
struct Attempts {
    deadline: Time,
    patience: Duration,
    last_error: String,
    /// An update that failed may have taken effect.
    may_have_applied: bool,
    /// The passes in a row in which every host denied having a replica.
    absent_passes: u32,
}

impl Route {
    pub(crate) fn new(host: Arc<HostShared>, hosts: Hosts, group: GroupId) -> Self {
        Self { host, hosts, group, hint: Arc::default() }
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    /// The route to a child of this group, which starts on the same hosts.
    pub(super) fn to_child(&self, group: GroupId) -> Self {
        Self { group, hint: Arc::new(Mutex::new(*self.hint.lock())), ..self.clone() }
    }

    /// Runs `task` on the host's poller.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, StreamError>> + Send + 'static,
    ) -> CursorCall<T> {
        let (pending, mut reply) = Reply::new(Time(u64::MAX));
        self.host.calls.spawn(async move { reply.resolve(Ok(task.await)) });
        CursorCall(pending)
    }

    pub(crate) async fn list(&self, timeout: Duration) -> Result<Vec<CursorInfo>, StreamError> {
        let accept = |response, _| if let Response::Cursors(cursors) = response { Some(cursors) } else { None };
        self.send(&Request::List, timeout, accept).await
    }

    pub(super) async fn read(&self, name: &str, read: Read, timeout: Duration) -> Result<Page, StreamError> {
        let accept = |response, _| match response {
            Response::Page(page) => Some(Ok(page)),
            Response::Refused(refusal) => Some(Err(self.error(name, refusal))),
            _ => None,
        };
        self.send(&Request::Read(name.to_owned(), read), timeout.saturating_add(read.wait), accept).await?
    }

    /// Creates or advances a cursor.
    pub(super) async fn update(
        &self,
        name: &str,
        update: Update,
        timeout: Duration,
    ) -> Result<CursorInfo, StreamError> {
        let accept = |response, _| match response {
            Response::Cursors(mut cursors) => cursors.pop().map(Ok),
            Response::Refused(refusal) => Some(Err(self.error(name, refusal))),
            _ => None,
        };
        self.send(&Request::Update(name.to_owned(), update), timeout, accept).await?
    }

    pub(super) async fn delete(&self, name: &str, timeout: Duration) -> Result<(), StreamError> {
        let accept = |response, may_have_applied| match response {
            Response::Cursors(_) => Some(Ok(())),
            Response::Refused(Refusal::Unknown) if may_have_applied => Some(Ok(())),
            Response::Refused(refusal) => Some(Err(self.error(name, refusal))),
            _ => None,
        };
        self.send(&Request::Update(name.to_owned(), Update::Delete), timeout, accept).await?
    }

    pub(super) fn error(&self, name: &str, refusal: Refusal) -> StreamError {
        let group = self.group;
        match refusal {
            Refusal::Unknown => StreamError::UnknownCursor { group, name: name.to_owned() },
            Refusal::TooMany => StreamError::TooManyCursors(group),
            Refusal::Ahead => StreamError::PositionAhead(group),
            Refusal::Gap { after, resume } => StreamError::Gap(Gap { group, after, resume }),
        }
    }

    /// Tries the hosts in turn, until `accept` takes a response. It is also told whether an earlier attempt may have
    /// been applied.
    async fn send<T>(
        &self,
        request: &Request,
        timeout: Duration,
        accept: impl Fn(Response, bool) -> Option<T>,
    ) -> Result<T, StreamError> {
        let mut attempts = Attempts {
            deadline: self.host.clock.now().plus_nanos(timeout.as_nanos().try_into().unwrap_or(u64::MAX)),
            patience: FIRST_ATTEMPT,
            last_error: "no host was tried".to_owned(),
            may_have_applied: false,
            absent_passes: 0,
        };
        let mut backoff = BACKOFF_MIN;
        loop {
            attempts.absent_passes += 1;
            for host in self.candidates() {
                if self.remaining(&attempts).is_zero() {
                    attempts.absent_passes = attempts.absent_passes.saturating_sub(1);
                    break;
                }
                let response = self.attempt(host, request, &mut attempts).await?;
                if let Some(accepted) = response.and_then(|response| accept(response, attempts.may_have_applied)) {
                    *self.hint.lock() = Some(host);
                    return Ok(accepted);
                }
            }
            // A group that has responded before may only be restarting.
            let (is_absent, is_late) = (attempts.absent_passes >= ABSENT_PASSES, self.remaining(&attempts).is_zero());
            if is_absent && (is_late || self.hint.lock().is_none()) {
                return Err(StreamError::UnknownGroup(self.group));
            }
            if is_late {
                return Err(StreamError::Timeout { group: self.group, reason: attempts.last_error });
            }
            self.host.calls.sleep(backoff.min(self.remaining(&attempts))).await.map_err(|_| StreamError::Closed)?;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// Returns the response of `host`, or `None` if another host must be tried.
    async fn attempt(
        &self,
        host: HostId,
        request: &Request,
        attempts: &mut Attempts,
    ) -> Result<Option<Response>, StreamError> {
        let wait = if let Request::Read(_, read) = request { read.wait } else { Duration::ZERO };
        let start = self.host.clock.now();
        let timeout = self.remaining(attempts).min(wait + attempts.patience);
        let reply = self.host.calls.call(host, Service::ChangeStream, request.encode(self.group), timeout).await;
        let (reason, may_have_applied) = match reply.map(Response::decode) {
            Ok(Some(Response::NotHere)) => return Ok(None),
            Ok(Some(Response::NotFinalized)) => return Err(StreamError::NotFinalized),
            Ok(Some(Response::Unavailable { reason, may_have_applied })) => (reason, may_have_applied),
            Ok(Some(response)) => return Ok(Some(response)),
            Ok(None) => ("invalid response".to_owned(), true),
            Err(CallError::Closed) => return Err(StreamError::Closed),
            Err(error) => (error.to_string(), error.may_have_run()),
        };
        if Duration::from_nanos(self.host.clock.now().nanos_since(start)) > attempts.patience / 2 {
            attempts.patience = ATTEMPT_MAX.min(2 * attempts.patience);
        }
        // A last attempt that ran out of time says nothing about the group.
        if !self.remaining(attempts).is_zero() || attempts.absent_passes <= ABSENT_PASSES {
            attempts.absent_passes = 0;
        }
        attempts.last_error = format!("host {host}: {reason}");
        attempts.may_have_applied |= may_have_applied;
        Ok(None)
    }

    fn remaining(&self, attempts: &Attempts) -> Duration {
        Duration::from_nanos(attempts.deadline.nanos_since(self.host.clock.now()))
    }

    /// The host that responded last, then this one, then the others in an order that spreads the groups over them.
    fn candidates(&self) -> Vec<HostId> {
        let (hint, local) = (*self.hint.lock(), self.host.config.host);
        let mut hosts = (self.hosts)();
        let first = self.group.0.checked_rem(hosts.len() as u64).unwrap_or(0);
        hosts.rotate_left(first as usize);
        if !hosts.contains(&local) {
            hosts.push(local);
        }
        hosts.sort_by_key(|&host| (Some(host) != hint, host != local));
        hosts
    }
}

impl std::fmt::Debug for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Route").field("group", &self.group).finish_non_exhaustive()
    }
}
