//! Takes a request to the group that owns its keys.
//!
//! On a cache miss the router asks all hosts at once, so no request depends on the catalog or on another range.
//!
//! The client of `longboat-cluster` decides when to repeat a request within a group. This module only chooses the group
//! again, after a refusal or if no replica has begun to work on the request in time.
//!
//! Invariant: a command that may have been applied goes to no other group, and is never sent again from here.

mod cache;
pub(crate) mod lookup;
mod queues;
mod search;

pub(crate) use cache::Route;

use crate::client::call::Access;
use crate::client::delegate::Task;
use crate::client::home::{Home, Running};
use crate::client::subscription::Followers;
use crate::model::codec::Blob;
use crate::model::descriptor::Descriptor;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::message::{Reply, Target};
use crate::model::rows::KEY_BYTES_MAX;
use crate::model::span::Key;
use cache::Cache;
use longboat::{ClientError, ClientErrorKind, GroupId, HealthCause, HostId, Postcard};
use longboat_cluster::client::Exit;
use longboat_cluster::rpc::Requester;
use longboat_engine::HostShared;
use longboat_engine::calls::nanos;
use longboat_raft::Time;
use parking_lot::{Mutex, RwLock};
use queues::{Obstacle, Queues, Turn};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a lookup waits for the hosts, and how long a request waits for a replica to begin work on it. The group is
/// then chosen again. The timeout doubles each time.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts grows by a quarter, so a call waits at most about a quarter longer than the failure
/// lasts.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// The minimum timeout for asking the hosts whether another group now owns the keys of a paused range.
const NEW_OWNER_TIMEOUT_MIN: Duration = Duration::from_millis(20);
/// An attempt is *brief* if it has less than this time, and less than half of the call's time. A brief attempt may fail
/// merely for lack of time.
const BRIEF_ATTEMPT: Duration = Duration::from_secs(1);
/// How long a host assumes that other hosts still lack space.
const LACK_OF_SPACE: Duration = Duration::from_secs(30);
/// The least time between two checks of the hosts' disk space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The routes of one key space.
pub(crate) struct Router {
    pub(crate) home: Arc<dyn Home>,
    pub(crate) rpc: Requester,
    pub(crate) space: String,
    pub(crate) factory: String,
    shared: Arc<Shared>,
}

/// The state that the handles of a key space share. Their home owns this state, so the state must not own the home.
#[derive(Default)]
struct Shared {
    cache: RwLock<Cache>,
    queues: Queues,
    followers: Followers,
    /// When the last report of a lack of disk space expires, on the host's clock.
    lacks_space_until_nanos: AtomicU64,
    next_space_check_nanos: AtomicU64,
}

/// The state that the handles of a [`Home`] share, indexed by the factory name of their key space.
#[derive(Default)]
pub(crate) struct Routes(Mutex<BTreeMap<String, Arc<Shared>>>);

/// The time that a call has left, and the pauses between its attempts.
pub(crate) struct Deadline<'a> {
    rpc: &'a Requester,
    began: Time,
    at: Time,
    backoff: Duration,
    attempt_timeout: Duration,
    /// See [`BRIEF_ATTEMPT`].
    brief: Duration,
    /// The error of the last attempt that was not brief. The field is set once only brief attempts remain.
    reason: Option<Error>,
}

impl Route {
    pub(crate) fn new(group: GroupId, descriptor: &Descriptor) -> Self {
        Self { group, span: descriptor.span.clone(), generation: descriptor.generation }
    }
}

impl<'a> Deadline<'a> {
    pub(crate) fn after(rpc: &'a Requester, timeout: Duration) -> Self {
        let (began, brief) = (rpc.now(), BRIEF_ATTEMPT.min(timeout / 2));
        let at = began.plus_nanos(nanos(timeout));
        Self { rpc, began, at, backoff: BACKOFF_MIN, attempt_timeout: ATTEMPT_TIMEOUT, brief, reason: None }
    }

    pub(crate) fn end(&self) -> Time {
        self.at
    }

    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_nanos(self.at.nanos_since(self.rpc.now()))
    }

    /// Pauses before another attempt. Returns the error instead if it is not a timeout, or if the deadline has passed.
    /// The timeout of a brief attempt does not hide why the earlier attempts have failed.
    pub(crate) async fn retry(&mut self, error: Error) -> Result<()> {
        if error.kind != ErrorKind::Timeout {
            return Err(error);
        }
        // Stop retrying when the host closes, because `close` waits for the requests that run on step workers.
        if self.rpc.is_closing() {
            return Err(Error::closed().after_effects(error.may_have_applied));
        }
        let error = match self.reason.take() {
            Some(reason) => reason.after_effects(error.may_have_applied),
            None => error,
        };
        if self.remaining().is_zero() {
            return Err(error);
        }
        let slept = self.rpc.calls().sleep(self.backoff.min(self.remaining())).await;
        slept.map_err(|_| Error::closed().after_effects(error.may_have_applied))?;
        self.backoff = BACKOFF_MAX.min(self.backoff + self.backoff / 4);
        let remaining = self.remaining();
        if remaining.is_zero() {
            return Err(error);
        }
        self.reason = (remaining < self.brief).then_some(error);
        Ok(())
    }

    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout.min(self.remaining())
    }

    fn extend_attempts(&mut self) {
        self.attempt_timeout = self.attempt_timeout.saturating_mul(2);
    }
}

impl Router {
    pub(crate) fn new(home: Arc<dyn Home>, space: &str, factory: String) -> Self {
        let rpc = home.rpc().clone();
        let shared = Arc::clone(home.routes().0.lock().entry(factory.clone()).or_default());
        Self { home, rpc, space: space.to_owned(), factory, shared }
    }

    pub(super) fn followers(&self) -> &Followers {
        &self.shared.followers
    }

    /// See [`Home::run`].
    pub(crate) fn run<'a>(&'a self, task: Task, deadline: &'a mut Deadline<'_>) -> Running<'a> {
        self.home.run(self, task, deadline)
    }

    /// Calls `attempt` for the owner of `target`, until a group accepts. Returns that group, and its encoded result.
    pub(crate) async fn send<F: Future<Output = Result<Postcard<Reply>, ClientError>>>(
        &self,
        target: &Target,
        access: Access,
        deadline: &mut Deadline<'_>,
        mut attempt: impl FnMut(GroupId, &Deadline<'_>) -> F,
    ) -> Result<(GroupId, Vec<u8>)> {
        check_length(target)?;
        let (mut refuted, mut paused, mut silent) = (Vec::new(), None, None);
        loop {
            let cached = self.cached_group(target).filter(|group| access != Access::Write || !self.has_retired(*group));
            let group = match cached.filter(|group| !refuted.contains(group)) {
                Some(group) => group,
                // The rare steps are boxed, because every request copies this future several times.
                None => Box::pin(self.search(target, &mut refuted, deadline)).await?.group,
            };
            if let Some(former) = silent.take().filter(|silent| *silent != group) {
                let learned_at = self.shared.cache.read().learned_at(target);
                learned_at.into_iter().for_each(|time| self.reroute_queued(former, time));
            }
            let attempted_at = self.rpc.now();
            let reply = attempt(group, deadline).await.map(|Postcard(reply)| reply);
            if let Some(turn) = paused.take_if(|_| !matches!(reply, Ok(Reply::Paused))) {
                Turn::pass_on(turn, self.rpc.now());
            }
            match reply {
                Ok(Reply::Changed(Blob(result)) | Reply::Unchanged(Blob(result))) => return Ok((group, result)),
                Ok(Reply::Refused(kind, detail)) => return Err(Error::new(kind, detail)),
                Ok(Reply::NotOwner(descriptor)) => {
                    self.correct(target, group, descriptor)?;
                    refuted.push(group);
                }
                Ok(Reply::Paused) => {
                    Box::pin(self.wait_for_paused(target, group, &mut paused, deadline)).await?;
                    refuted.clear();
                }
                Err(error) if matches!(error.kind, ClientErrorKind::Timeout | ClientErrorKind::UnknownGroup) => {
                    if error.kind == ClientErrorKind::Timeout {
                        // A group that does not answer may have given the key away long ago.
                        self.shared.cache.write().doubt(target, group, attempted_at);
                        deadline.extend_attempts();
                    } else {
                        self.shared.cache.write().evict(target, group, attempted_at);
                    }
                    silent = Some(group);
                    if error.may_have_applied {
                        return Err(Error::of_client(error));
                    }
                    Box::pin(deadline.retry(Error { kind: ErrorKind::Timeout, ..Error::of_client(error) })).await?;
                }
                Err(error) => return Err(Error::of_client(error)),
            }
        }
    }

    /// Makes the calls that queued for `group` before `time` choose their route again.
    pub(crate) fn reroute_queued(&self, group: GroupId, time: Time) {
        self.home.clients().dismiss_queued(&self.factory, group, time);
    }

    /// The group that last had `target`, if that is known.
    pub(crate) fn cached_group(&self, target: &Target) -> Option<GroupId> {
        self.shared.cache.read().find(target).map(|route| route.group)
    }

    /// The last known route of `target`.
    pub(crate) fn cached_route(&self, target: &Target) -> Option<Route> {
        self.shared.cache.read().find(target).cloned()
    }

    /// The first key of the first known range that begins after `key`.
    pub(crate) fn cached_start_after(&self, key: &[u8]) -> Option<Key> {
        self.shared.cache.read().start_after(key).cloned()
    }

    /// Pauses, and then checks whether another group has taken over from a group that is frozen for a merge, or is
    /// checking that it still owns its keys. A silent host delays the check only briefly, since the paused group will
    /// eventually name the new owner itself.
    async fn wait_for_paused(
        &self,
        target: &Target,
        group: GroupId,
        turn: &mut Option<Turn>,
        deadline: &mut Deadline<'_>,
    ) -> Result<()> {
        let detail = format!("group {group} is merging, or checking its keys; see `longboat cluster health`");
        let error = Error::new(ErrorKind::Timeout, detail);
        let turn = turn.get_or_insert_with(|| self.shared.queues.join(Obstacle::Paused(group)));
        if !turn.has_place() && matches!(turn.wait(deadline).await?, Exit::Overdue) {
            return Err(error);
        }
        deadline.retry(error).await?;
        if self.cached_group(target).is_some_and(|cached| cached != group) {
            return Ok(());
        }
        let accepts = |route: &Route| target.is_in(&route.span) && route.group != group;
        let timeout = deadline.backoff.max(NEW_OWNER_TIMEOUT_MIN).min(deadline.remaining());
        match self.ask_hosts(target, accepts, timeout).await {
            Some(route) => self.shared.cache.write().replace(route, self.rpc.now()),
            None => self.shared.cache.write().evict(target, group, self.rpc.now()),
        }
        Ok(())
    }

    /// Whether the group may be so low on disk space that it accepts only deletions. Only its leader's host matters,
    /// because the leadership would have moved if any member had space.
    pub(crate) fn may_lack_space(&self, group: GroupId) -> bool {
        let replica = self.rpc.local().and_then(|host| host.group(group));
        match replica.as_ref().and_then(|it| Some((&it.host, it.membership().host_of(it.leader()?.1)?))) {
            Some((host, leader)) => lacks_space(host, leader),
            None => self.lack_of_space_noted_at().is_some(),
        }
    }

    /// Records that a group has reported a lack of disk space. The report is needed because a host knows the health
    /// only of the hosts with which it shares a group.
    pub(crate) fn note_lack_of_space(&self) {
        self.shared.lacks_space_until_nanos.store(self.rpc.after(LACK_OF_SPACE).0, Ordering::Relaxed);
    }

    /// The time at which a group last reported a lack of space, unless that report has expired.
    pub(crate) fn lack_of_space_noted_at(&self) -> Option<Time> {
        let until = self.shared.lacks_space_until_nanos.load(Ordering::Relaxed);
        (self.rpc.now().0 < until).then(|| Time(until - nanos(LACK_OF_SPACE)))
    }

    /// Whether it is time for another check of disk space.
    pub(crate) fn may_check_space(&self) -> bool {
        let (now, next) = (self.rpc.now().0, self.rpc.after(SPACE_CHECK_INTERVAL).0);
        let advance = |due| (due <= now).then_some(next);
        self.shared.next_space_check_nanos.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).is_ok()
    }

    /// Whether the local replica has retired. A write that raced with the replica's deletion would end with an unknown
    /// outcome.
    pub(crate) fn has_retired(&self, group: GroupId) -> bool {
        self.rpc.local().and_then(|host| host.group(group)).is_some_and(|replica| replica.has_retired())
    }

    /// Updates the cache from the descriptor with which a group has refused a request. Fails if the group does have the
    /// target, because the request's span then crosses the end of the range.
    fn correct(&self, target: &Target, group: GroupId, descriptor: Option<Box<Descriptor>>) -> Result<()> {
        let mut cache = self.shared.cache.write();
        cache.evict(target, group, self.rpc.now());
        let Some(descriptor) = descriptor else { return Ok(()) };
        cache.replace(Route::new(group, &descriptor), self.rpc.now());
        if !target.is_in(&descriptor.span) {
            return Ok(());
        }
        let remedy = "keep such rows in one partition, or use write_across or read_across";
        Err(Error::new(ErrorKind::CrossesRanges, format_args!("it leaves the range {}; {remedy}", descriptor.span)))
    }

    /// The range that probably has `target`.
    pub(crate) async fn locate(&self, target: &Target, deadline: &mut Deadline<'_>) -> Result<Route> {
        check_length(target)?;
        match self.cached_route(target) {
            Some(route) => Ok(route),
            None => self.search(target, &mut Vec::new(), deadline).await,
        }
    }
}

/// Whether `other` is known to be below its disk reserve, where it takes only deletions.
pub(crate) fn lacks_space(host: &HostShared, other: HostId) -> bool {
    host.health_of(other).cause() == Some(HealthCause::LowDiskSpace)
}

pub(super) fn check_length(target: &Target) -> Result<()> {
    let bytes = target.key().unwrap_or_default().len();
    // The end of the longest key's span is one byte longer than that key.
    if bytes > KEY_BYTES_MAX + 1 {
        return Err(Error::new(
            ErrorKind::TooLarge,
            format_args!("a key has {bytes} bytes, and the limit is {KEY_BYTES_MAX}"),
        ));
    }
    Ok(())
}
