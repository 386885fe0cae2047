//! Finds a replica of a group that can serve a cursor request, and retries on the others.
//!
//! An attempt with an unknown outcome may still arrive after its call has returned. Creations and deletions therefore
//! carry the cursor state that the caller has read, so that a late attempt is refused as stale.

use super::service::PAGE_TRANSFER_MAX;
use super::{CursorCall, Gap, StreamError};
use crate::locate::{ABSENT_PASSES, OUTSIDE_CLUSTER, backoff, knows_all_hosts};
use crate::retry::AttemptTimeout;
use crate::rpc::{Call, Requester};
use bytes::Bytes;
use longboat_engine::calls::{CallError, Service};
use longboat_raft::{GroupId, HostId, Time};
use longboat_rsm::cursor::wire::{Read, Request, Response};
use longboat_rsm::cursor::{CursorInfo, Page, Refusal, StreamPosition, Update, Updated};
use longboat_rsm::lineage::Remains;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The most time that one replica has to serve a request.
const ATTEMPT_MAX: Duration = Duration::from_secs(8);

/// The routing state for cursor requests to one group.
#[derive(Clone)]
pub(crate) struct Route {
    rpc: Requester,
    group: GroupId,
    /// The host that responded last.
    hint: Arc<Mutex<Option<HostId>>>,
    /// What the hosts remember of the group, if the last request found it deleted.
    remains: Arc<Mutex<Option<Remains>>>,
}

/// The state of one request across its attempts.
struct Attempts {
    deadline: Time,
    timeout: AttemptTimeout,
    last_error: String,
    /// An update that failed may have taken effect.
    may_have_applied: bool,
    /// The passes in a row in which every host denied having a replica.
    absent_passes: u32,
}

/// What the hosts have said in one pass, none of which served the request.
#[derive(Default)]
struct Pass {
    /// The hosts that have no replica.
    denials: usize,
    /// Whether any host has a replica.
    is_found: bool,
    remains: Option<Remains>,
}

impl Pass {
    fn note(&mut self, response: &Response) {
        match response {
            Response::GroupNotFound => self.denials += 1,
            Response::Deleted(remains) => {
                self.denials += 1;
                self.remains.get_or_insert_default().merge_from(remains.clone());
            }
            _ => self.is_found = true,
        }
    }

    /// Why the group may exist although no host has served it.
    fn doubt(&self) -> Option<&'static str> {
        (self.is_found && self.remains.is_none()).then_some("none of its replicas is running")
    }

    /// What the hosts remember of the group, if it was deleted. This needs answers from a majority of the `hosts`,
    /// because a minority may not know where the group's log ended.
    fn deleted(self, hosts: usize) -> Option<Remains> {
        self.remains.filter(|_| !self.is_found && 2 * self.denials > hosts)
    }
}

impl Route {
    pub(crate) fn new(rpc: &Requester, group: GroupId) -> Self {
        Self { rpc: rpc.clone(), group, hint: Arc::default(), remains: Arc::default() }
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    /// The route to a child of this group, which starts on the same hosts.
    pub(super) fn to_child(&self, group: GroupId) -> Self {
        Self { group, hint: Arc::new(Mutex::new(*self.hint.lock())), remains: Arc::default(), ..self.clone() }
    }

    /// What the hosts remember of the group, after an [`StreamError::UnknownGroup`] that its deletion has caused.
    pub(super) fn remains(&self) -> Option<Remains> {
        self.remains.lock().clone()
    }

    /// Runs `task` on the host's poller.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, StreamError>> + Send + 'static,
    ) -> CursorCall<T> {
        CursorCall::spawn(self.rpc.calls(), task)
    }

    /// Like [`Self::spawn`], for a task that a closing host or connection need not wait for.
    pub(super) fn listen<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, StreamError>> + Send + 'static,
    ) -> CursorCall<T> {
        let (pending, mut reply) = longboat_engine::Reply::new(longboat_engine::util::NEVER);
        self.rpc.calls().spawn_listener(async move { reply.resolve(Ok(task.await)) });
        CursorCall(pending)
    }

    pub(crate) async fn list(&self, timeout: Duration) -> Result<Vec<CursorInfo>, StreamError> {
        let accept = |response| if let Response::Cursors(cursors) = response { Some(cursors) } else { None };
        self.send(&mut self.attempts(timeout), |_| Request::List, accept).await
    }

    pub(super) async fn read(&self, name: &str, read: Read, timeout: Duration) -> Result<Page, StreamError> {
        let accept = |response| match response {
            Response::Page(page) => Some(Ok(page)),
            Response::Refused(refusal) => Some(Err(self.error(name, refusal))),
            _ => None,
        };
        let attempts = &mut self.attempts(timeout.saturating_add(read.wait));
        self.send(attempts, |_| Request::Read(name.to_owned(), read), accept).await?
    }

    pub(super) async fn create(
        &self,
        name: &str,
        lag_bytes_max: u64,
        timeout: Duration,
    ) -> Result<CursorInfo, StreamError> {
        let attempts = &mut self.attempts(timeout);
        loop {
            let (_, fence) = self.prepare(attempts).await?;
            let create = |is_retry| Update::CreateOnce { lag_bytes_max, fence, is_retry };
            match self.update(attempts, name, create).await? {
                Err(Refusal::Stale) => {}
                updated => return updated.map_err(|refusal| self.error(name, refusal)),
            }
        }
    }

    pub(super) async fn ack(&self, name: &str, ack: Update, timeout: Duration) -> Result<Updated, StreamError> {
        self.update(&mut self.attempts(timeout), name, |_| ack).await
    }

    pub(super) async fn delete(&self, name: &str, timeout: Duration) -> Result<(), StreamError> {
        let attempts = &mut self.attempts(timeout);
        let (cursors, _) = self.prepare(attempts).await?;
        let cursor =
            cursors.iter().find(|cursor| cursor.name == name).ok_or_else(|| self.error(name, Refusal::Unknown))?;
        match self.update(attempts, name, |_| Update::DeleteGeneration(cursor.generation)).await? {
            Ok(_) => Ok(()),
            Err(Refusal::Unknown | Refusal::Stale) if attempts.may_have_applied => Ok(()),
            Err(refusal) => Err(self.error(name, refusal)),
        }
    }

    /// Reads the group's cursors, and the fence position that a creation must carry so that stale creations are
    /// refused.
    async fn prepare(&self, attempts: &mut Attempts) -> Result<(Vec<CursorInfo>, StreamPosition), StreamError> {
        let accept = |response| match response {
            Response::Prepared(cursors, fence) => Some(Ok((cursors, fence))),
            // Release 0.1.4 gives this response below feature level 2.
            Response::Cursors(_) => Some(Err(StreamError::NotFinalized)),
            _ => None,
        };
        self.send(attempts, |_| Request::Prepare, accept).await?
    }

    /// `update` is told whether an earlier attempt may have been applied.
    async fn update(
        &self,
        attempts: &mut Attempts,
        name: &str,
        update: impl Fn(bool) -> Update,
    ) -> Result<Updated, StreamError> {
        let accept = |response| match response {
            Response::Cursors(mut cursors) => cursors.pop().map(Ok),
            Response::Refused(refusal) => Some(Err(refusal)),
            _ => None,
        };
        self.send(attempts, |is_retry| Request::Update(name.to_owned(), update(is_retry)), accept).await
    }

    pub(super) fn error(&self, name: &str, refusal: Refusal) -> StreamError {
        let group = self.group;
        match refusal {
            Refusal::Unknown | Refusal::Stale => StreamError::UnknownCursor { group, name: name.to_owned() },
            Refusal::TooMany => StreamError::TooManyCursors(group),
            Refusal::Ahead => StreamError::PositionAhead(group),
            Refusal::Gap { after, resume } => StreamError::Gap(Gap { group, after, resume }),
        }
    }

    fn attempts(&self, timeout: Duration) -> Attempts {
        Attempts {
            deadline: self.rpc.after(timeout),
            timeout: AttemptTimeout::FIRST,
            last_error: "no host was tried".to_owned(),
            may_have_applied: false,
            absent_passes: 0,
        }
    }

    /// Tries the hosts in turn, until `accept` takes a response. `request` is told whether an earlier attempt may have
    /// been applied.
    async fn send<T>(
        &self,
        attempts: &mut Attempts,
        request: impl Fn(bool) -> Request,
        accept: impl Fn(Response) -> Option<T>,
    ) -> Result<T, StreamError> {
        let began = self.rpc.now();
        let timeout = |attempts: &Attempts| {
            let reason = self.rpc.isolation().unwrap_or_else(|| attempts.last_error.clone());
            StreamError::Timeout { group: self.group, reason }
        };
        attempts.absent_passes = 0;
        loop {
            attempts.absent_passes += 1;
            let (hosts, mut pass) = (self.candidates(), Pass::default());
            for &host in &hosts {
                if self.remaining(attempts).is_zero() {
                    (attempts.absent_passes, pass) = (attempts.absent_passes.saturating_sub(1), Pass::default());
                    break;
                }
                let response = self.attempt(host, &request(attempts.may_have_applied), attempts).await?;
                if let Some(accepted) = response.inspect(|response| pass.note(response)).and_then(&accept) {
                    *self.hint.lock() = Some(host);
                    return Ok(accepted);
                }
            }
            let mut doubt = pass.doubt().or_else(|| self.rpc.is_outside_cluster().then_some(OUTSIDE_CLUSTER));
            let seems_absent = doubt.is_none() && attempts.absent_passes >= ABSENT_PASSES;
            if seems_absent && self.rpc.local().is_none() && !knows_all_hosts(&self.rpc).await {
                doubt = Some("the client has yet to reach a new host");
            }
            if let Some(doubt) = doubt.filter(|_| attempts.absent_passes > 0) {
                (attempts.absent_passes, attempts.last_error) = (0, doubt.to_owned());
            }
            let remains = pass.deleted(hosts.len());
            let is_deleted = remains.is_some();
            *self.remains.lock() = remains;
            // A group that has responded before may only be restarting.
            let (is_absent, is_late) = (attempts.absent_passes >= ABSENT_PASSES, self.remaining(attempts).is_zero());
            if is_deleted || (is_absent && (is_late || self.hint.lock().is_none())) {
                return Err(StreamError::UnknownGroup(self.group));
            }
            if is_late {
                return Err(timeout(attempts));
            }
            let pause = backoff(Duration::from_nanos(self.rpc.now().nanos_since(began))).min(self.remaining(attempts));
            self.rpc.calls().sleep(pause).await.map_err(|_| StreamError::Closed)?;
        }
    }

    /// Returns the response of `host`, if there is one.
    async fn attempt(
        &self,
        host: HostId,
        request: &Request,
        attempts: &mut Attempts,
    ) -> Result<Option<Response>, StreamError> {
        let wait = if let Request::Read(_, read) = request { read.wait } else { Duration::ZERO };
        let start = self.rpc.now();
        let remaining = self.remaining(attempts);
        let timeout = attempts.timeout.within(ATTEMPT_MAX);
        let call = (self.group, request);
        // Only a stream's reads wait for changes. Give their pages longer to arrive, because after a timeout the stream
        // would only request the same page again.
        let limit = if wait.is_zero() { remaining } else { remaining.max(PAGE_TRANSFER_MAX) };
        let response = self.rpc.attempt(host, &call, remaining.min(wait + timeout), limit).await;
        let (reason, may_have_run) = match &response {
            Ok(Some(Response::NotFinalized)) => return Err(StreamError::NotFinalized),
            Ok(Some(Response::Unavailable { reason, may_have_applied })) => (reason.clone(), *may_have_applied),
            Ok(Some(_)) => return Ok(response.ok().flatten()),
            Ok(None) => ("invalid response".to_owned(), true),
            Err(CallError::Closed) => return Err(StreamError::Closed),
            Err(CallError::Denied) => ("it does not serve the group's type to clients".to_owned(), false),
            Err(error) => (error.to_string(), error.may_have_run()),
        };
        if Duration::from_nanos(self.rpc.now().nanos_since(start)) > timeout / 2 {
            attempts.timeout.double();
        }
        // A last attempt that ran out of time says nothing about the group.
        if !self.remaining(attempts).is_zero() || attempts.absent_passes <= ABSENT_PASSES {
            attempts.absent_passes = 0;
        }
        attempts.last_error = format!("host {host}: {reason}");
        attempts.may_have_applied |= may_have_run && matches!(request, Request::Update(..));
        Ok(response.ok().flatten())
    }

    fn remaining(&self, attempts: &Attempts) -> Duration {
        self.rpc.until(attempts.deadline)
    }

    /// The host that responded last, then this host, then the remaining hosts in an order that spreads the groups over
    /// them.
    fn candidates(&self) -> Vec<HostId> {
        let (hint, local) = (*self.hint.lock(), self.rpc.local_id());
        let mut hosts = Vec::from_iter(self.rpc.hosts());
        let first = self.group.0.checked_rem(hosts.len() as u64).unwrap_or(0);
        hosts.rotate_left(first as usize);
        hosts.sort_by_key(|&host| (Some(host) != hint, Some(host) != local));
        hosts
    }
}

/// A request about a group. Its reply is `None` if it is malformed.
impl Call for (GroupId, &Request) {
    const SERVICE: Service = Service::ChangeStream;
    type Reply = Option<Response>;

    fn encode(&self) -> Bytes {
        self.1.encode(self.0)
    }

    fn decode_reply(bytes: Bytes) -> Option<Self::Reply> {
        Some(Response::decode(bytes))
    }
}

impl std::fmt::Debug for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Route").field("group", &self.group).finish_non_exhaustive()
    }
}
