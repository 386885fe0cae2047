//! One view of the cluster: its health, hosts and groups, from any host.
//!
//! All hosts and the catalog are asked at once, and none is waited for beyond the timeout. A view needs neither a
//! catalog nor any quorum, and its [`Coverage`] says what it lacks. It is not from one instant, so an election or a
//! change of members can appear in it.
//!
//! Invariant: a host that does not answer never makes a group look healthy.

mod finding;
mod health;
mod host;
mod host_findings;
#[doc(hidden)]
pub mod host_warnings;
mod lineage;
mod ownership;
mod repair_findings;
mod timeline;

pub use crate::survey::{CatalogAccess, Condition, Coverage, GroupView, MemberCondition, MemberView};
pub use finding::{Finding, FindingKind, Severity};
pub use health::Health;
pub use host::{HostCondition, HostView};

use crate::survey::{Consult, Detail, Scope, Survey};
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// A timeout with which `health`, `hosts` and `groups` take less than 2 seconds, even if a host is paused.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(1200);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The result of [`Cluster::hosts`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Hosts {
    /// Which hosts did not answer, and whether the catalog did.
    pub coverage: Coverage,
    /// All hosts, including retired ones, sorted by ID.
    pub hosts: Vec<HostView>,
}

/// Selects the groups that [`Cluster::groups`] lists. By default, the first 1,000.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupFilter {
    /// Only groups with a higher ID. Pass [`Groups::next`] for the next page.
    pub after: Option<GroupId>,
    /// Only groups that are [unhealthy](Condition::is_unhealthy).
    pub unhealthy: bool,
    /// Only groups with a member on this host.
    pub host: Option<HostId>,
    /// The maximum number of groups to list, from 1 to [`Self::LIMIT_MAX`].
    pub limit: usize,
}

impl GroupFilter {
    /// The highest `limit`.
    pub const LIMIT_MAX: usize = 1_000_000;
}

impl Default for GroupFilter {
    fn default() -> Self {
        Self { after: None, unhealthy: false, host: None, limit: 1000 }
    }
}

/// The result of [`Cluster::groups`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Groups {
    /// Which hosts did not answer, and whether the catalog did.
    pub coverage: Coverage,
    /// The selected groups, sorted by ID.
    pub groups: Vec<GroupView>,
    /// The number of further groups that the limit has left out.
    pub remaining: u64,
    /// The group after which the remaining groups begin, if there are any.
    pub next: Option<GroupId>,
}

impl Cluster {
    /// Checks every host and group, and names the causes and remedies of what is wrong. This wakes no quiesced group,
    /// except the catalog's.
    ///
    /// `timeout` is how long each host and the catalog may take to answer, from 1 ms to an hour. [`DEFAULT_TIMEOUT`]
    /// suits most clusters. A host that does not answer is a finding, not an error.
    ///
    /// # Errors
    /// Fails if `timeout` is out of range, or this host closes.
    pub fn health(&self, timeout: Duration) -> PendingCluster<Health> {
        let node = Arc::clone(&self.node);
        let controller = node.catalog_record().map(|_| self.controller_status(timeout.min(TIMEOUT_MAX)));
        let warnings = node.rpc().call_all(node.hosts(), &host_warnings::ListWarnings, timeout.min(TIMEOUT_MAX));
        let warnings = node.run(async move { Ok(warnings.all().await) });
        let asker = Arc::clone(&node);
        let foreign = node.run(async move { asker.foreign_hosts(timeout.min(TIMEOUT_MAX)).await });
        self.node.run(async move {
            let survey = examine(&node, Detail::Ranges, timeout).await?;
            let faults = crate::ownership::faults(&node, &survey, timeout).await?;
            let overlaps = lineage::overlaps(&node, &survey, timeout).await?;
            let controller = match controller {
                Some(status) => status.await.ok(),
                None => None,
            };
            let health = Health::of(&survey, controller, foreign.await?).await.with_ownership(faults);
            let mut health = health.with_overlaps(overlaps).with_timeline(node.host().timeline_status(), &survey);
            if survey.listing.awaits_import() {
                health.findings.iter_mut().for_each(Finding::suggest_resuming);
            }
            for finding in host_warnings::findings(&survey, warnings.await?) {
                // The other remedies may restart a host, so an error among the hosts' warnings comes first.
                let is_error = finding.severity == Severity::Error;
                health.healthy &= !is_error;
                health.findings.insert(if is_error { 0 } else { health.findings.len() }, finding);
            }
            Ok(health)
        })
    }

    /// Lists the hosts, with their condition and the replicas that they hold.
    ///
    /// # Errors
    /// See [`health`](Self::health), also for `timeout`.
    pub fn hosts(&self, timeout: Duration) -> PendingCluster<Hosts> {
        let health = self.health(timeout);
        self.node.run(async move { health.await.map(|Health { coverage, hosts, .. }| Hosts { coverage, hosts }) })
    }

    /// Lists groups with their condition, leader and members. Without a catalog, a group that exists only on hosts
    /// that do not answer is not listed.
    ///
    /// # Errors
    /// Fails if the filter's limit is out of range. See [`health`](Self::health) for the other errors, and for
    /// `timeout`.
    pub fn groups(&self, filter: GroupFilter, timeout: Duration) -> PendingCluster<Groups> {
        let node = Arc::clone(&self.node);
        self.node.run(async move {
            if !(1..=GroupFilter::LIMIT_MAX).contains(&filter.limit) {
                return Err(ClusterError::Invalid(format!("the limit must be from 1 to {}", GroupFilter::LIMIT_MAX)));
            }
            let (survey, mut groups, mut remaining) = (examine(&node, Detail::Rows, timeout).await?, Vec::new(), 0);
            let listing = survey.each_group(|group| {
                let is_selected = Some(group.group) > filter.after
                    && (!filter.unhealthy || group.condition.is_unhealthy())
                    && filter.host.is_none_or(|host| group.members.iter().any(|member| member.host == host));
                if is_selected && groups.len() < filter.limit {
                    let is_catalog = node.host().factories.is_catalog(group.group);
                    groups.push(group.into_view(&survey, is_catalog));
                } else if is_selected {
                    remaining += 1;
                }
            });
            listing.await;
            let next = groups.last().map(|last| last.group).filter(|_| remaining > 0);
            Ok(Groups { coverage: survey.coverage(), groups, remaining, next })
        })
    }
}

/// Takes a survey in which each host has `timeout` for a reply, half of it for its step workers.
pub(crate) async fn examine(node: &Arc<Node>, detail: Detail, timeout: Duration) -> Result<Survey, ClusterError> {
    if !(Duration::from_millis(1)..=TIMEOUT_MAX).contains(&timeout) {
        return Err(ClusterError::Invalid("the timeout must be from 1 ms to 1 h".to_owned()));
    }
    let scope = Scope::new(timeout, Consult::Always(timeout));
    let scope = Scope { examination: Some(timeout / 2), detail, checks_links: true, relays: true, ..scope };
    Survey::take(node, &scope).await
}
