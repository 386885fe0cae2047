//! Compares the replicas of every group, by a consistency check at one replica of each.
//!
//! Invariant: a group counts as equal only if every member that has state was compared.

use crate::rpc::Method;
use crate::survey::{Copies, Detail};
use crate::view::{Condition, Coverage, GroupView, MemberCondition, MemberView, examine};
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_engine::{ConsistencyReport, NotCompared, named_enum};
use longboat_raft::{GroupId, HostId, Index, ReplicaId, ReplicaKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// The most consistency checks in flight. Each hashes a whole state on every replica.
const CHECKS_MAX: usize = 16;
/// The number of checks in flight doubles after each quick check. The number drops to one after a check that takes this
/// long, because such a check has delayed its group's writes.
const SLOW_CHECK: Duration = Duration::from_millis(250);
/// The time limit of a check that a member cannot answer, and which therefore lasts until its limit.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for each host's list of groups, and for a check's reply after its time limit.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The options of [`Cluster::verify`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass it to `Cluster::verify`"]
pub struct VerifyOptions {
    groups: Option<BTreeSet<GroupId>>,
    timeout: Duration,
}

impl Default for VerifyOptions {
    fn default() -> Self {
        Self { groups: None, timeout: Duration::from_secs(60) }
    }
}

impl VerifyOptions {
    /// Selects groups. The default is all, including the catalog's.
    pub fn groups(self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        Self { groups: Some(groups.into_iter().collect()), ..self }
    }

    /// Sets the time limit of each group, from 1 ms to an hour. The default is one minute.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

/// The progress of [`Cluster::verify_with_progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyProgress {
    /// The groups that have been checked.
    pub done: u64,
    /// The groups to check.
    pub total: u64,
}

/// The result of [`Cluster::verify`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
#[must_use = "replicas may differ; check the report"]
pub struct VerifyReport {
    /// Whether every group passed the check: `groups` is empty, and the check cannot have overlooked a group.
    pub verified: bool,
    /// Which hosts did not answer when the groups were listed, and whether the catalog did.
    pub coverage: Coverage,
    /// The number of groups whose replicas all have the same state.
    pub equal: u64,
    /// The number of groups that have one replica with state, and so nothing to compare.
    pub single: u64,
    /// All other groups, sorted by ID.
    pub groups: Vec<UnverifiedGroup>,
}

/// A group whose replicas differ, or were not all compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct UnverifiedGroup {
    /// The group's ID.
    pub group: GroupId,
    /// What was found.
    pub outcome: VerifyOutcome,
    /// The index at which replicas were compared, if any were.
    pub index: Option<Index>,
    /// The hosts whose replicas differ from a majority of the group's replicas. Empty if there is no such majority.
    pub differing: Vec<HostId>,
    /// Whether some replicas differ from the majority, and the voters that agree with each other are a quorum. Only
    /// then may the differing replicas be deleted and repaired. The voters that agree may be copies of one wrong
    /// replica, so back up the differing replicas first.
    pub repairable: bool,
    /// The details, for people.
    pub cause: String,
}

named_enum! {
    /// Why a group is not verified.
    VerifyOutcome {
        /// The group's replicas have different states.
        Differs = "differs",
        /// The group's state machine provides no `state_hash`.
        NoHash = "no_hash",
        /// Some or all of the group's replicas were not compared. The compared replicas are equal.
        Incomplete = "incomplete",
    }
}

/// Asks a host for a consistency check at its replica.
#[derive(Serialize, Deserialize)]
struct Check {
    group: GroupId,
    timeout: Duration,
}

impl Method for Check {
    const ID: u8 = 46;
    /// The report, and the hosts of the members.
    type Reply = Result<(ConsistencyReport, BTreeMap<ReplicaId, HostId>), String>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(|node, Check { group, timeout }, _| async move {
        let replica = node.host().group(group).ok_or_else(|| node.host().not_running(group).to_string())?;
        let check = replica.enqueue_check(replica.deadline_after(timeout.min(TIMEOUT_MAX)));
        let verdict = check.map_err(|error| error.to_string())?.await.map_err(|error| error.to_string())?;
        Ok((verdict, replica.membership().hosts.iter().map(|(id, member)| (*id, member.host)).collect()))
    });
}

impl Cluster {
    /// Compares the replicas of each group at one index, as `Replica::verify` does, while they serve. This wakes the
    /// groups, and each replica hashes its whole state. Check [`VerifyReport::verified`].
    ///
    /// # Errors
    /// Fails if the options are invalid or name a group that is not found, or this host closes.
    pub fn verify(&self, options: VerifyOptions) -> PendingCluster<VerifyReport> {
        self.verify_with_progress(options, |_| ControlFlow::Continue(()))
    }

    /// Like [`verify`](Self::verify). `progress` is called after each group, and must not block. Returning `Break` ends
    /// the work, and the remaining groups are reported as incomplete.
    pub fn verify_with_progress(
        &self,
        options: VerifyOptions,
        progress: impl FnMut(VerifyProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingCluster<VerifyReport> {
        self.node.run(run(self.clone(), options, progress))
    }
}

async fn run(
    cluster: Cluster,
    VerifyOptions { groups: selected, timeout }: VerifyOptions,
    mut progress: impl FnMut(VerifyProgress) -> ControlFlow<()>,
) -> Result<VerifyReport, ClusterError> {
    if !(Duration::from_millis(1)..=TIMEOUT_MAX).contains(&timeout) {
        return Err(ClusterError::Invalid("the timeout must be from 1 ms to 1 h".to_owned()));
    } else if selected.as_ref().is_some_and(BTreeSet::is_empty) {
        return Err(ClusterError::Invalid("no group is selected".to_owned()));
    }
    let (survey, mut groups) = (examine(&cluster.node, Detail::Rows, REPLY_TIMEOUT).await?, Vec::new());
    let listing = survey.each_group(|judged| {
        if selected.as_ref().map_or(!judged.is_forming_or_ending(), |ids| ids.contains(&judged.group)) {
            groups.push(judged.into_view(&survey, false));
        }
    });
    listing.await;
    let is_lacking = |id: &&GroupId| groups.binary_search_by_key(*id, |view| view.group).is_err();
    if let Some(group) = selected.iter().flatten().find(is_lacking) {
        return Err(ClusterError::Invalid(format!("no host that answers has group {group}")));
    }
    let is_complete = selected.is_some() || (survey.has_all_groups(Copies::Quorum) && survey.unconfirmed().is_empty());
    let coverage = survey.coverage();
    let mut report = VerifyReport { verified: false, coverage, equal: 0, single: 0, groups: Vec::new() };
    let mut at = VerifyProgress { done: 0, total: groups.len() as u64 };
    let (mut waiting, mut running) = (groups.into_iter(), VecDeque::new());
    let start = |view| {
        let node = Arc::clone(&cluster.node);
        cluster.node.run(async move {
            // The check of a degraded group is slow because it waits for a member.
            let (slow_at, is_degraded) = (node.rpc().after(SLOW_CHECK), is_degraded(&view));
            let checked = check(Arc::clone(&node), view, timeout).await?;
            Ok((checked, !is_degraded && node.rpc().now() >= slow_at))
        })
    };
    let mut window = 1;
    running.extend(waiting.next().map(start));
    while let Some(checked) = running.pop_front() {
        let (checked, is_large) = checked.await?;
        window = if is_large { 1 } else { CHECKS_MAX.min(2 * window) };
        match checked {
            Checked::Equal => report.equal += 1,
            Checked::Single => report.single += 1,
            Checked::Unverified(group) => report.groups.push(group),
        }
        at.done += 1;
        if progress(at).is_continue() {
            running.extend(waiting.by_ref().take(window.saturating_sub(running.len())).map(start));
        } else {
            report.groups.extend(waiting.by_ref().map(|view| unchecked(view.group, "cancelled".to_owned())));
        }
    }
    report.groups.sort_by_key(|group| group.group);
    report.verified = is_complete && report.groups.is_empty();
    Ok(report)
}

enum Checked {
    Equal,
    Single,
    Unverified(UnverifiedGroup),
}

fn members_with_state(view: &GroupView) -> impl Iterator<Item = &MemberView> {
    view.members.iter().filter(|member| member.kind != ReplicaKind::Witness)
}

fn is_degraded(view: &GroupView) -> bool {
    members_with_state(view).any(|member| member.condition != MemberCondition::Running)
}

/// Asks the leader's host to run the check. Falls back to the other members' hosts, because the leader's host may have
/// lost its replica.
async fn check(node: Arc<Node>, view: GroupView, timeout: Duration) -> Result<Checked, ClusterError> {
    let (group, mut failure) = (view.group, view.causes.join("; "));
    let running = members_with_state(&view).filter(|member| member.condition == MemberCondition::Running);
    let mut hosts: Vec<_> = running.map(|member| member.host).collect();
    hosts.sort_by_key(|host| Some(*host) != view.leader);
    let timeout = if is_degraded(&view) { timeout.min(DEGRADED_TIMEOUT) } else { timeout };
    if matches!(view.condition, Condition::Missing | Condition::NoQuorum) {
        return Ok(Checked::Unverified(unchecked(group, format!("the group does not serve: {failure}"))));
    }
    let deadline = node.rpc().after(timeout);
    for host in hosts {
        let timeout = node.rpc().until(deadline);
        match node.rpc().ask(host, &Check { group, timeout }, timeout + REPLY_TIMEOUT).await {
            Ok(Ok((verdict, hosts))) => return Ok(judge(&view, &verdict, &hosts)),
            Ok(Err(reason)) => failure = format!("host {host}: {reason}"),
            Err(error) => match ClusterError::of_call(host, error) {
                ClusterError::Closed => return Err(ClusterError::Closed),
                error => failure = error.to_string(),
            },
        }
        if node.rpc().now() >= deadline {
            break;
        }
    }
    Ok(Checked::Unverified(unchecked(group, failure)))
}

fn unchecked(group: GroupId, cause: String) -> UnverifiedGroup {
    UnverifiedGroup {
        group,
        outcome: VerifyOutcome::Incomplete,
        index: None,
        differing: Vec::new(),
        repairable: false,
        cause,
    }
}

fn judge(view: &GroupView, verdict: &ConsistencyReport, hosts: &BTreeMap<ReplicaId, HostId>) -> Checked {
    let name = |id: &ReplicaId| hosts.get(id).map_or_else(|| format!("replica {id}"), |host| format!("host {host}"));
    let missing: Vec<_> = verdict.not_compared.iter().filter(|(_, why)| **why != NotCompared::Witness).collect();
    let members = verdict.hashes.len() + missing.len();
    let is_idle = |id| {
        let member = view.members.iter().find(|member| member.replica == id);
        member.is_some_and(|it| !matches!(it.condition, MemberCondition::Running | MemberCondition::Unanswered))
    };
    let explain = |id, why| if is_idle(id) { "does not run its replica".to_owned() } else { describe(why) };
    let mut details: Vec<_> =
        missing.iter().map(|(id, why)| format!("{} {}", name(id), explain(**id, **why))).collect();
    let mut differing = Vec::new();
    let outcome = if !verdict.is_equal() {
        let is_majority = |hash: &&u64| 2 * verdict.hashes.values().filter(|other| other == hash).count() > members;
        if let Some(common) = verdict.hashes.values().find(is_majority) {
            differing
                .extend(verdict.hashes.iter().filter(|(_, hash)| *hash != common).filter_map(|(id, _)| hosts.get(id)));
        }
        details.splice(..0, verdict.hashes.iter().map(|(id, hash)| format!("{} has hash {hash:016x}", name(id))));
        VerifyOutcome::Differs
    } else if members == 1 {
        return Checked::Single;
    } else if missing.is_empty() {
        return Checked::Equal;
    } else if missing.iter().all(|(_, why)| **why == NotCompared::NoHash) {
        VerifyOutcome::NoHash
    } else {
        VerifyOutcome::Incomplete
    };
    let voters = || view.members.iter().filter(|member| member.kind != ReplicaKind::NonVoting);
    let is_equal =
        |voter: &&MemberView| verdict.hashes.contains_key(&voter.replica) && !differing.contains(&voter.host);
    Checked::Unverified(UnverifiedGroup {
        group: view.group,
        outcome,
        index: Some(verdict.index),
        repairable: !differing.is_empty() && voters().filter(is_equal).count() > voters().count() / 2,
        differing,
        cause: details.join("; "),
    })
}

fn describe(why: NotCompared) -> String {
    match why {
        NotCompared::Behind(applied) => format!("has applied only through index {applied}"),
        NotCompared::NoHash => "provides no hash".to_owned(),
        NotCompared::Skipped => "passed the check by a snapshot or a restart".to_owned(),
        _ => "does not answer".to_owned(),
    }
}
