//! `Ranges`: the handle to a key space, and its writes and reads.
//!
//! This layer runs on a host and in an external client alike. The layer knows a range only by its messages, and leaves
//! all work that needs the catalog to its [`Home`]. The layer must not depend on the module `host`.

mod backup;
mod batch;
mod boundaries;
mod building_blocks;
pub(crate) mod call;
mod create;
pub(crate) mod delegate;
pub(crate) mod home;
mod kv;
pub(crate) mod route;
mod scan;
pub(crate) mod subscription;
mod watch;

pub use backup::BackupRows;
pub use batch::{BATCH_ITEMS_MAX, Outcomes};
pub use scan::Scan;
pub use subscription::Subscription;
pub use watch::{Change, Watch, WatchInfo};

use crate::model::codec::{Blob, decode_output, try_encode};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Entry, Operation, Proposal, Query, Reply, Target, is_for_clients};
use crate::model::names::{check_names, factory_name};
use crate::model::span::Span;
use call::{Access, Call};
use delegate::Task;
use home::Home;
use longboat::{Client, ClientErrorKind, Connection, GroupId, PendingRequest, Postcard, RemoteMachine};
use longboat_cluster::client::Messages;
use longboat_cluster::external::ExternalClient;
use longboat_raft::Time;
use route::{ATTEMPT_TIMEOUT, Deadline, Router};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The commands, outputs, queries and answers of a range whose machine is `M`.
type RangeMessages<M> = Messages<Entry<M>, Postcard<Reply>, Postcard<Query>, Postcard<Reply>>;

/// A handle to a key space whose machine is `M`. It works on any host of the cluster, and in an
/// [external client](Ranges::connect).
///
/// A handle finds the range of each request, follows splits, merges and moves, and retries while a retry is safe.
/// Handles are cheap, share their host's cache of which range owns which keys, and do not keep the host open. A call
/// that starts after another call has succeeded takes effect after that call.
pub struct Ranges<M: RangeMachine> {
    pub(crate) router: Arc<Router>,
    pub(crate) client: Client<RangeMessages<M>>,
    pub(crate) timeout: Duration,
    staleness_max: Option<Duration>,
}

impl<M: RangeMachine> Ranges<M> {
    /// Like [`Ranges::new`], for a process that is not a host. The handle does not keep the connection open.
    ///
    /// Writes, reads, batches, scans, subscriptions and watches go straight to the ranges. The handle delegates splits,
    /// merges and the creation of the key space to a host that is configured with the key space and can reach the
    /// catalog. Only [`Ranges::fill_gaps`] is refused.
    ///
    /// # Errors
    /// Fails if `name` is invalid, or if this connection already uses `name` with another Rust type of the same machine
    /// name.
    ///
    /// # Examples
    /// ```no_run
    /// # use longboat::{ConnectOptions, Connection, TlsOptions};
    /// # use longboat_ranges::{Kv, Ranges};
    /// let tls = TlsOptions::new("ca.pem", "client-web.pem", "client-web.key");
    /// let connection = Connection::open(ConnectOptions::new(["db-1:7100", "db-2:7100"]).tls(tls))?;
    /// let users = Ranges::<Kv>::connect(&connection, "users")?;
    /// users.put("ada", "Ada Lovelace").wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn connect(connection: &Connection, name: &str) -> Result<Self> {
        Self::of_client(connection.external_client(), name)
    }

    /// Like [`Ranges::connect`], for the simulator.
    #[doc(hidden)]
    pub fn of_client(client: &Arc<ExternalClient>, name: &str) -> Result<Self> {
        Self::at::<RangeMessages<M>>(Arc::<ExternalClient>::clone(client), name)
    }

    /// On a host, `S` is the state machine of the replicas. A home accepts only one `S` under the key space's factory.
    pub(crate) fn at<S>(home: Arc<dyn Home>, name: &str) -> Result<Self>
    where
        S: RemoteMachine<
                Command = Entry<M>,
                Output = Postcard<Reply>,
                Query = Postcard<Query>,
                Answer = Postcard<Reply>,
            >,
    {
        let factory = factory_name::<M>(name);
        let client =
            check_names(name, &factory).and_then(|()| home.clients().client_with_alias::<S>(&factory, is_for_clients));
        let invalid = |limit| Error::new(ErrorKind::Invalid, format_args!("the key space's name {name:?} {limit}"));
        let client = client.map_err(invalid)?;
        let router = Arc::new(Router::new(home, name, factory));
        // Limit the retries within one group, because a group that accepts no command may no longer own the keys.
        client.limit_unapplied_retries(ATTEMPT_TIMEOUT);
        // Declaring a version makes each request take a lock.
        if M::VERSION > 1 {
            client.declare_version(&router.factory, M::VERSION, Entry::<M>::version);
        }
        Ok(Self { router, client, timeout: DEFAULT_TIMEOUT, staleness_max: None })
    }

    /// Returns a handle whose calls time out after `timeout`. The default is 10 seconds. If a call visits several
    /// ranges, the timeout applies to each range separately.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a handle whose reads and scans may miss the writes that completed up to `staleness_max` earlier. A local
    /// replica can then often answer alone. By default, reads are linearizable.
    #[must_use]
    pub fn with_staleness(&self, staleness_max: Duration) -> Self {
        Self { staleness_max: Some(staleness_max), ..self.clone() }
    }

    /// Applies a command in the range that contains the command's span. The command is applied exactly once if the call
    /// succeeds, and otherwise at most once.
    pub fn write(&self, command: M::Command) -> Call<M::Output> {
        self.write_then(command, |output| output)
    }

    /// Answers a query in the range that contains the query's span.
    pub fn read(&self, query: M::Query) -> Call<M::Answer> {
        let (target, this) = (Target::of(&M::query_span(&query), false), self.clone());
        let group = self.router.cached_group(&target);
        let task = move || async move { this.lookup(&target, try_encode(&query)?).await };
        Call::spawn(&self.router.rpc, group, Access::Read, task)
    }

    /// Applies one command in each range of `span`, in ascending order. The closure `command` receives the part of
    /// `span` that is in the range, and must return a command that stays within that part. The closure runs on the
    /// host's threads, and must not block.
    ///
    /// The commands are not atomic together. After an error, the first commands may have been applied.
    pub fn write_across(
        &self,
        span: impl Into<Span>,
        command: impl Fn(Span) -> M::Command + Send + 'static,
    ) -> Call<Vec<M::Output>> {
        self.write_across_then(span.into(), command, |outputs| outputs)
    }

    /// Answers one query in each range of `span`, like [`Ranges::write_across`]. The ranges are read at different
    /// moments.
    pub fn read_across(
        &self,
        span: impl Into<Span>,
        query: impl Fn(Span) -> M::Query + Send + 'static,
    ) -> Call<Vec<M::Answer>> {
        let read = move |this: Self, part: Span| {
            let query = query(part.clone());
            let target = target_within(&M::query_span(&query), &part);
            async move { this.lookup(&target?, try_encode(&query)?).await }
        };
        self.call(Access::Read, self.clone().across(span.into(), Access::Read, read))
    }

    /// Returns the rows of `span`, page by page and across ranges. The scan sends no request until it is used.
    pub fn scan(&self, span: impl Into<Span>) -> Scan<M> {
        Scan::new(self.clone(), span.into())
    }

    pub(crate) fn write_then<T: Send + 'static>(&self, command: M::Command, finish: fn(M::Output) -> T) -> Call<T> {
        let (target, this) = (Target::of(&M::command_span(&command), false), self.clone());
        let group = self.router.cached_group(&target);
        let task = move || {
            let proposal = Proposal::new(Operation::Write(command));
            async move { this.apply(&target, proposal?).await.map(finish) }
        };
        Call::spawn(&self.router.rpc, group, Access::Write, task)
    }

    pub(crate) fn write_across_then<T: Send + 'static>(
        &self,
        span: Span,
        command: impl Fn(Span) -> M::Command + Send + 'static,
        finish: fn(Vec<M::Output>) -> T,
    ) -> Call<T> {
        let write = move |this: Self, part: Span| {
            let command = command(part.clone());
            let target = target_within(&M::command_span(&command), &part);
            async move { this.apply(&target?, Proposal::new(Operation::Write(command))?).await }
        };
        let outputs = self.clone().across(span, Access::Write, write);
        self.call(Access::Write, async move { outputs.await.map(finish) })
    }

    pub(crate) fn call<T: Send + 'static>(
        &self,
        access: Access,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Call<T> {
        Call::spawn(&self.router.rpc, None, access, || task)
    }

    /// The call that consists of `task`.
    fn administer(&self, task: Task) -> Call<()> {
        let this = self.clone();
        self.call(Access::Write, async move { this.router.run(task, &mut this.deadline()).await })
    }

    pub(crate) fn deadline(&self) -> Deadline<'_> {
        Deadline::after(&self.router.rpc, self.timeout)
    }

    async fn apply(&self, target: &Target, proposal: Proposal<M>) -> Result<M::Output> {
        let (_, output) = self.propose(target, proposal, &mut self.deadline()).await?;
        decode_output(&output).map_err(|error| error.after_effects(true))
    }

    /// Returns the group that has applied the command, and the encoded result.
    async fn propose(
        &self,
        target: &Target,
        proposal: Proposal<M>,
        deadline: &mut Deadline<'_>,
    ) -> Result<(GroupId, Vec<u8>)> {
        let attempt = move |group, deadline: &Deadline<'_>| {
            let timeout = deadline.remaining();
            let pending = match &proposal {
                Proposal::FreesSpace(entry) if self.router.may_lack_space(group) => {
                    self.client.propose_deletion(group, entry, timeout)
                }
                _ => self.client.propose_unless_retired(group, proposal.encoded().clone(), timeout),
            };
            let frees_space = matches!(proposal, Proposal::FreesSpace(_));
            let ends_at = deadline.end();
            async move {
                let result = pending.await;
                if result.as_ref().is_err_and(|error| error.kind == ClientErrorKind::Timeout)
                    && let Some(check) = self.check_space(group, ends_at).filter(|_| frees_space)
                {
                    // Wait for the check of disk space, or the deletion's next attempt would time out in the same way.
                    let _ = check.await;
                }
                result
            }
        };
        self.router.send(target, Access::Write, deadline, attempt).await
    }

    /// Finds out, for later attempts, whether the group's host is below its disk reserve. Deletions that have queued
    /// behind other writes can then be sent separately.
    ///
    /// Returns the running check, if the caller has time to wait for it before `ends_at`.
    fn check_space(&self, group: GroupId, ends_at: Time) -> Option<Call<()>> {
        if let Some(noted_at) = self.router.lack_of_space_noted_at() {
            self.router.reroute_queued(group, noted_at);
            return None;
        }
        if !self.router.may_check_space() {
            return None;
        }
        let remaining = self.router.rpc.until(ends_at);
        let timeout = if remaining.is_zero() { ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT.min(remaining) };
        let answer = self.query::<bool>(group, Query::LacksSpace, timeout);
        let router = Arc::clone(&self.router);
        let check = self.spawn(async move {
            if answer.await == Ok(Some(true)) {
                router.note_lack_of_space();
                router.reroute_queued(group, router.rpc.now());
            }
        });
        (!remaining.is_zero()).then_some(check)
    }

    async fn lookup(&self, target: &Target, query: Vec<u8>) -> Result<M::Answer> {
        Ok(self.ask(target, Query::Lookup(Blob(query)), self.staleness_max, &mut self.deadline()).await?.1)
    }

    /// Returns the group that has answered, and its answer.
    async fn ask<T: DeserializeOwned + 'static>(
        &self,
        target: &Target,
        query: Query,
        staleness_max: Option<Duration>,
        deadline: &mut Deadline<'_>,
    ) -> Result<(GroupId, T)> {
        let (group, answer) = self.ask_encoded(target, query, staleness_max, deadline).await?;
        Ok((group, decode_output(&answer)?))
    }

    fn ask_encoded(
        &self,
        target: &Target,
        query: Query,
        staleness_max: Option<Duration>,
        deadline: &mut Deadline<'_>,
    ) -> impl Future<Output = Result<(GroupId, Vec<u8>)>> {
        let query = Postcard(query);
        let attempt = move |group, deadline: &Deadline<'_>| {
            self.client.read_unless_unserved(
                group,
                &query,
                staleness_max,
                deadline.attempt_timeout(),
                deadline.remaining(),
            )
        };
        self.router.send(target, Access::Read, deadline, attempt)
    }

    /// Sends a linearizable read to `group` at once. Resolves to `None` if no known host has the group.
    pub(crate) fn query<T: DeserializeOwned + 'static>(
        &self,
        group: GroupId,
        query: Query,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<T>>> + Send + use<M, T> {
        result_of(self.client.read(group, &Postcard(query), timeout))
    }

    /// Makes one request for each range's part of `span`.
    async fn across<T, F: Future<Output = Result<T>>>(
        self,
        span: Span,
        access: Access,
        request: impl Fn(Self, Span) -> F,
    ) -> Result<Vec<T>> {
        let (mut rest, mut results) = (Some(span).filter(|span| !span.is_empty()), Vec::new());
        while let Some(span) = &rest {
            let has_effects = access == Access::Write && !results.is_empty();
            let route = self.router.locate(&Target::of(span, false), &mut self.deadline()).await;
            let part = span.intersection(&route.map_err(|error| error.after_effects(has_effects))?.span);
            let pending = request(self.clone(), part.clone());
            match pending.await {
                Ok(result) => results.push(result),
                // The range has split. Its refusal has updated the cached route, so try again.
                Err(error) if error.kind == ErrorKind::CrossesRanges => continue,
                Err(error) => return Err(error.after_effects(has_effects)),
            }
            rest = span.beyond(&part);
        }
        Ok(results)
    }
}

/// The result of a request to a given group, or `None` if no known host has the group.
pub(crate) async fn result_of<T: DeserializeOwned + 'static>(
    request: PendingRequest<Postcard<Reply>>,
) -> Result<Option<T>> {
    match request.await {
        Ok(Postcard(Reply::Changed(Blob(result)) | Reply::Unchanged(Blob(result)))) => decode_output(&result).map(Some),
        Ok(Postcard(Reply::Refused(kind, detail))) => Err(Error::new(kind, detail)),
        // The group has yet to apply its first command.
        Ok(Postcard(Reply::NotOwner(_) | Reply::Paused)) => {
            Err(Error::new(ErrorKind::Timeout, "a group has no keys yet"))
        }
        Err(error) => match error.kind {
            ClientErrorKind::UnknownGroup => Ok(None),
            // These requests are safe to repeat, so report a timeout, which callers retry.
            ClientErrorKind::Interrupted | ClientErrorKind::NotServed => {
                Err(Error { kind: ErrorKind::Timeout, ..Error::of_client(error) })
            }
            _ => Err(Error::of_client(error)),
        },
    }
}

fn target_within(span: &Span, part: &Span) -> Result<Target> {
    if part.contains(span.start()) && part.covers(span) {
        return Ok(Target::of(span, false));
    }
    Err(Error::new(ErrorKind::OutsideSpan, format_args!("the request for the part {part} has the span {span}")))
}

impl<M: RangeMachine> Clone for Ranges<M> {
    fn clone(&self) -> Self {
        Self { router: Arc::clone(&self.router), client: self.client.clone(), ..*self }
    }
}

impl<M: RangeMachine> std::fmt::Debug for Ranges<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ranges").field("space", &self.router.space).finish_non_exhaustive()
    }
}
