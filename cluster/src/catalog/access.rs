//! Reads and changes the catalog from any host.

use super::machine::{CatalogMachine, versioned};
use super::rollback::{ROLLBACK_LEVEL, Rollback};
use super::state::{Command, Intent, Query, Unfinished};
use super::{Contents, GroupPage, GroupRecord, HostState, Policy, PolicyChange, RETRY_PAUSE, Result, Summary};
use crate::client::{ClientError, ClientErrorKind};
use crate::identity::ClusterRecord;
use crate::planner::PlanOptions;
use crate::{ClusterError, Node};
use longboat_raft::{GroupId, HostId, Term};
use longboat_rsm::Reads;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const REPAIR_AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(366 * 24 * 3600);
/// The longest that recording an outcome may delay its operation. If the outcome is lost, the catalog's leader records
/// it.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);

/// One host's handle to the catalog. A rebuilt or restored catalog needs a new handle. Reads are linearizable.
///
/// A call fails with [`ClusterError::CatalogUnavailable`] if the catalog has no quorum, and has then changed nothing.
/// After [`ClusterError::Timeout`] the change may have been made.
#[derive(Clone, Debug)]
pub struct Catalog {
    pub(crate) node: Arc<Node>,
    record: ClusterRecord,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents them")]
impl Catalog {
    pub(crate) fn new(node: &Arc<Node>, record: ClusterRecord) -> Self {
        Self { node: Arc::clone(node), record }
    }

    /// The catalog's identity.
    pub fn record(&self) -> ClusterRecord {
        self.record
    }

    /// The catalog's group.
    pub fn id(&self) -> GroupId {
        self.record.group
    }

    /// The term in which this host leads the catalog, if it does.
    pub fn leader_term(&self) -> Option<Term> {
        let shared = self.node.host().group(self.id())?;
        shared.leader().filter(|(_, leader)| *leader == shared.replica).map(|(term, _)| term)
    }

    /// Reads everything except the groups.
    pub async fn summary(&self, timeout: Duration) -> Result<Summary> {
        let mut summary: Summary = self.read(&Query::Summary, timeout).await?;
        // A restore in place can raise the hosts' generation above the generation in the catalog's state.
        summary.record.generation = summary.record.generation.max(self.record().generation);
        Ok(summary)
    }

    /// Reads one group's record.
    pub async fn group(&self, group: GroupId, timeout: Duration) -> Result<Option<GroupRecord>> {
        self.read(&Query::Group(group), timeout).await
    }

    /// Reads the page of groups that follows `after`.
    pub async fn groups(&self, after: Option<GroupId>, timeout: Duration) -> Result<GroupPage> {
        self.read(&Query::Groups(after), timeout).await
    }

    /// Like [`Self::groups`], from what this host's replica has applied. It needs no quorum.
    pub(crate) async fn local_groups(&self, after: Option<GroupId>) -> Result<GroupPage> {
        self.read_locally(&Query::Groups(after)).await
    }

    /// Like [`Self::summary`], from what this host's replica has applied. The call needs no quorum.
    pub(crate) async fn local_summary(&self) -> Result<Summary> {
        self.read_locally(&Query::Summary).await
    }

    pub(crate) async fn read_locally<T: DeserializeOwned>(&self, query: &Query) -> Result<T> {
        let unavailable = |reason: String| ClusterError::CatalogUnavailable { reason };
        let replica = self.node.host().group(self.id()).ok_or_else(|| unavailable("its replica is stopped".into()))?;
        let mut reads = Reads::<CatalogMachine>::new();
        let answer = reads.add(versioned(query));
        self.node.on_pool(move || replica.lookup(None, Box::new(reads))).await?;
        decode(&answer.await.map_err(|error| unavailable(error.to_string()))?)
    }

    /// Reads everything.
    pub async fn contents(&self, timeout: Duration) -> Result<Contents> {
        let (rpc, mut groups, mut after) = (self.node.rpc(), BTreeMap::new(), None);
        let deadline = rpc.after(timeout);
        loop {
            let page = self.groups(after, rpc.until(deadline)).await?;
            groups.extend(page.groups);
            after = page.next;
            if after.is_none() {
                // The summary is read last, so that `next_id` is above the IDs of these groups.
                return Ok(Contents { summary: self.summary(rpc.until(deadline)).await?, groups });
            }
        }
    }

    /// Reads the operations that have begun. The timeout applies to each page.
    pub(crate) async fn unfinished(&self, timeout: Duration) -> Result<Vec<Unfinished>> {
        let mut all = Vec::<Unfinished>::new();
        loop {
            let page: Vec<Unfinished> = self.read(&Query::Intents(all.last().map(|last| last.group)), timeout).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Reads the rollback that has begun. Call this after another request, whose reply tells this host the cluster's
    /// finalized feature level.
    pub(crate) async fn rollback(&self, timeout: Duration) -> Result<Option<Rollback>> {
        if self.node.host().finalized_level() < ROLLBACK_LEVEL {
            return Ok(None);
        }
        self.read(&Query::Rollback, timeout).await
    }

    /// Changes the policy, and returns the result.
    pub async fn set_policy(&self, change: PolicyChange, timeout: Duration) -> Result<Policy> {
        let options = PlanOptions { replicas: change.replicas.flatten(), ..PlanOptions::default() };
        options.validate().map_err(|error| ClusterError::Invalid(error.to_string()))?;
        if change.repair_after.flatten().is_some_and(|delay| !REPAIR_AFTER.contains(&delay)) {
            return Err(ClusterError::Invalid("the repair delay must be between one second and one year".to_owned()));
        }
        self.change(&Command::SetPolicy(change), timeout).await
    }

    /// Records whether a host is active, leaving or retired.
    pub async fn set_host_state(&self, host: HostId, state: HostState, timeout: Duration) -> Result<()> {
        self.change(&Command::SetHostState(host, state), timeout).await
    }

    /// Marks `host` as leaving. Returns false instead if a host outside `seen` has begun to leave.
    pub(crate) async fn begin_leaving(&self, host: HostId, seen: BTreeSet<HostId>, timeout: Duration) -> Result<bool> {
        self.change(&Command::Leave(host, seen), timeout).await
    }

    /// Commits an intent, or returns the record that prevents it.
    pub(crate) async fn begin(
        &self,
        group: GroupId,
        record: GroupRecord,
        intent: Intent,
        timeout: Duration,
    ) -> Result<Option<GroupRecord>> {
        self.change(&Command::Begin(group, record, intent), timeout).await
    }

    /// Tries to commit the outcome of an intent.
    pub(crate) async fn finish(&self, outcome: Command) {
        if let Err(error) = self.propose::<()>(&outcome, OUTCOME_TIMEOUT).await {
            tracing::debug!(?outcome, %error, "leaving an outcome to the catalog's leader");
        }
    }

    /// Proposes a command only after a linearizable read has shown that the catalog has a quorum. A leader without a
    /// quorum would still append the entry, and might commit it long after the call has failed.
    pub(crate) async fn change<T: DeserializeOwned>(&self, command: &Command, timeout: Duration) -> Result<T> {
        let deadline = self.node.rpc().after(timeout);
        self.group(GroupId::ZERO, timeout).await?;
        self.propose(command, self.node.rpc().until(deadline)).await
    }

    pub(crate) async fn propose<T: DeserializeOwned>(&self, command: &Command, timeout: Duration) -> Result<T> {
        let (command, deadline) = (versioned(command), self.node.rpc().after(timeout));
        let mut may_have_applied = false;
        loop {
            let remaining = self.node.rpc().until(deadline);
            let mut error = match self.node.local().client.propose(self.id(), &command, remaining).await {
                Ok(output) => return decode(&output),
                Err(error) => error,
            };
            may_have_applied |= error.may_have_applied;
            error.may_have_applied = may_have_applied;
            if error.kind != ClientErrorKind::Interrupted {
                return Err(failure(&error));
            }
            self.node.sleep(RETRY_PAUSE).await?;
        }
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, query: &Query, timeout: Duration) -> Result<T> {
        let answer = self.node.local().client.read(self.id(), &versioned(query), timeout).await;
        decode(&answer.map_err(|error| failure(&error))?)
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let malformed = |error| ClusterError::CatalogUnavailable { reason: format!("its answer is malformed: {error}") };
    postcard::from_bytes(bytes).map_err(malformed)
}

fn failure(error: &ClientError) -> ClusterError {
    let reason = match error.kind {
        ClientErrorKind::Closed => return ClusterError::Closed,
        _ if error.may_have_applied => {
            return ClusterError::Timeout(format!("the catalog may or may not have made the change: {}", error.detail));
        }
        ClientErrorKind::UnknownGroup => "no known host has a replica of it".to_owned(),
        _ => format!("no leader with a quorum answered ({})", error.detail),
    };
    ClusterError::CatalogUnavailable { reason }
}
