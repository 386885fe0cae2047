//! Takes a request to the group that owns its keys.
//!
//! On a miss it asks all hosts at once, so no request depends on the catalog or on another range.
//!
//! Invariant: a command that may have been applied goes to no other group, and is never sent again from here.

mod cache;
mod lookup;

pub(crate) use cache::Route;
pub(crate) use lookup::serve;

use crate::call::Access;
use crate::codec::Blob;
use crate::descriptor::Descriptor;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::KEY_BYTES_MAX;
use crate::machine::message::{Reply, Target};
use crate::span::Shown;
use cache::Cache;
use longboat::{ClientErrorKind, GroupId, PendingRequest, Postcard, RangeState};
use longboat_cluster::Node;
use lookup::{FindRanges, Hint};
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;

/// How long a lookup waits for the hosts, and a read for a group, before either starts over. It doubles each time.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// The routes of one key space.
pub(crate) struct Router {
    pub(crate) node: Arc<Node>,
    pub(crate) space: String,
    cache: RwLock<Cache>,
}

/// The time that a call has left, and the pauses between its attempts.
pub(crate) struct Deadline<'a> {
    node: &'a Node,
    /// On the host's clock.
    at_nanos: u64,
    backoff: Duration,
    attempt_timeout: Duration,
}

impl Route {
    fn new(group: GroupId, descriptor: &Descriptor) -> Self {
        Self { group, span: descriptor.span.clone(), generation: descriptor.generation }
    }
}

impl<'a> Deadline<'a> {
    pub(crate) fn after(node: &'a Node, timeout: Duration) -> Self {
        Self { node, at_nanos: node.rpc().after(timeout).0, backoff: BACKOFF_MIN, attempt_timeout: ATTEMPT_TIMEOUT }
    }

    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_nanos(self.at_nanos.saturating_sub(self.node.rpc().now().0))
    }

    /// Pauses before another attempt. Returns `error` instead unless it is a timeout, and the deadline has not passed.
    pub(crate) async fn retry(&mut self, error: Error) -> Result<()> {
        if error.kind != ErrorKind::Timeout {
            return Err(error);
        }
        let slept = self.node.sleep(self.backoff.min(self.remaining())).await;
        slept.map_err(|_| Error::closed().after_effects(error.may_have_applied))?;
        self.backoff = BACKOFF_MAX.min(2 * self.backoff);
        if self.remaining().is_zero() { Err(error) } else { Ok(()) }
    }

    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout.min(self.remaining())
    }

    fn extend_attempts(&mut self) {
        self.attempt_timeout = self.attempt_timeout.saturating_mul(2);
    }
}

impl Router {
    pub(crate) fn new(node: Arc<Node>, space: &str) -> Self {
        Self { node, space: space.to_owned(), cache: RwLock::default() }
    }

    /// Calls `attempt` for the owner of `target`, until a group accepts. Returns that group, and its encoded result.
    pub(crate) async fn send(
        &self,
        target: &Target,
        access: Access,
        deadline: &mut Deadline<'_>,
        mut attempt: impl FnMut(GroupId, Duration) -> PendingRequest<Postcard<Reply>>,
    ) -> Result<(GroupId, Vec<u8>)> {
        let (mut refuted, mut paused) = (Vec::new(), None);
        loop {
            let cached = self.cache.read().find(target).map(|route| route.group);
            let cached = cached.filter(|group| access != Access::Write || !self.has_retired(*group));
            let group = match cached.filter(|group| !refuted.contains(group)) {
                Some(group) => group,
                None => {
                    self.search(target, &mut refuted, deadline).await.map_err(|error| explain(error, paused))?.group
                }
            };
            // Once a write may have been applied it cannot go elsewhere, so it gets all the time.
            let timeout = if access == Access::Write { deadline.remaining() } else { deadline.attempt_timeout() };
            match attempt(group, timeout).await.map(|Postcard(reply)| reply) {
                Ok(Reply::Changed(Blob(result)) | Reply::Unchanged(Blob(result))) => return Ok((group, result)),
                Ok(Reply::Refused(kind, detail)) => return Err(Error::new(kind, detail)),
                Ok(Reply::NotOwner(descriptor)) => {
                    self.correct(target, group, descriptor)?;
                    refuted.push(group);
                }
                // Its target may serve the key already. If no host reports that, the search pauses and finds this group again.
                Ok(Reply::Paused) => {
                    self.cache.write().evict(target, group);
                    refuted.push(*paused.insert(group));
                }
                Err(error) if matches!(error.kind, ClientErrorKind::Timeout | ClientErrorKind::UnknownGroup) => {
                    // A group that does not answer may have given the key away long ago.
                    self.cache.write().evict(target, group);
                    if error.may_have_applied {
                        return Err(Error::of_client(error));
                    }
                    if error.kind == ClientErrorKind::Timeout {
                        deadline.extend_attempts();
                    }
                    deadline.retry(Error { kind: ErrorKind::Timeout, ..Error::of_client(error) }).await?;
                }
                Err(error) => return Err(Error::of_client(error)),
            }
        }
    }

    /// Whether the local replica has retired. A write that met its deletion would end with an unknown outcome.
    fn has_retired(&self, group: GroupId) -> bool {
        let descriptor = self.node.host().group(group).and_then(|replica| replica.descriptor());
        descriptor.is_some_and(|descriptor| descriptor.state == RangeState::Retired)
    }

    /// Takes a group's own word for its keys. Fails if it has the target, and so only a part of the request's span.
    fn correct(&self, target: &Target, group: GroupId, descriptor: Option<Descriptor>) -> Result<()> {
        let mut cache = self.cache.write();
        cache.evict(target, group);
        let Some(descriptor) = descriptor else { return Ok(()) };
        cache.replace(Route::new(group, &descriptor));
        if !target.is_in(&descriptor.span) {
            return Ok(());
        }
        let remedy = "keep such rows in one partition, or use write_across or read_across";
        Err(Error::new(ErrorKind::CrossesRanges, format_args!("it leaves the range {}; {remedy}", descriptor.span)))
    }

    /// The range that probably has `target`.
    pub(crate) async fn locate(&self, target: &Target, deadline: &mut Deadline<'_>) -> Result<Route> {
        let cached = self.cache.read().find(target).cloned();
        match cached {
            Some(route) => Ok(route),
            None => self.search(target, &mut Vec::new(), deadline).await,
        }
    }

    /// Asks the hosts until one reports a range with `target`, other than the groups that have just denied having it.
    async fn search(&self, target: &Target, refuted: &mut Vec<GroupId>, deadline: &mut Deadline<'_>) -> Result<Route> {
        let key = target.key().unwrap_or_default();
        // One more, for the end of the longest key's span.
        if key.len() > KEY_BYTES_MAX + 1 {
            let detail = format!("a key has {} bytes, and the limit is {KEY_BYTES_MAX}", key.len());
            return Err(Error::new(ErrorKind::TooLarge, detail));
        }
        loop {
            let accepts = |route: &Route| target.is_in(&route.span) && !refuted.contains(&route.group);
            if let Some(route) = self.ask_hosts(target, accepts, deadline.attempt_timeout()).await {
                self.cache.write().replace(route.clone());
                return Ok(route);
            }
            let (space, key, remedy) =
                (&self.space, Shown(key), "create it if it is new, or see `longboat cluster health`");
            let detail = format!("no host reports a range of the key space {space:?} at {key}; {remedy}");
            deadline.extend_attempts();
            deadline.retry(Error::new(ErrorKind::Timeout, detail)).await?;
            refuted.clear();
        }
    }

    /// Makes one round to all hosts, and caches their answers. Returns the first accepted route whose replica knows a
    /// leader, or else the latest one.
    pub(crate) async fn ask_hosts(
        &self,
        target: &Target,
        accepts: impl Fn(&Route) -> bool,
        timeout: Duration,
    ) -> Option<Route> {
        let request = FindRanges { space: self.space.clone(), target: target.clone() };
        let (mut answers, mut latest) = (self.node.rpc().call_all(self.node.hosts(), &request, timeout), None::<Route>);
        while let Some((_, answer)) = answers.next().await {
            let (mut cache, mut settled) = (self.cache.write(), None);
            for Hint { route, leader } in answer.unwrap_or_default() {
                if accepts(&route) && latest.as_ref().is_none_or(|latest| latest.generation <= route.generation) {
                    (settled, latest) = (leader.map(|leader| (route.group, leader)), Some(route));
                } else if leader.is_some() && !target.is_in(&route.span) {
                    cache.suggest(route);
                }
            }
            drop(cache);
            if let Some((group, leader)) = settled {
                self.node.clients().suggest_leader(&crate::machine::engine_name(&self.space), group, leader);
                break;
            }
        }
        latest
    }
}

/// Names the group that has refused a request, if no other was found in time.
fn explain(error: Error, paused: Option<GroupId>) -> Error {
    let Some(group) = paused.filter(|_| error.kind == ErrorKind::Timeout) else { return error };
    let detail = format!("group {group} is merging, or checking its keys; see `longboat cluster health`");
    Error { detail, ..error }
}
