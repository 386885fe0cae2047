//! What one host reports about itself and its replicas.
//!
//! A replica takes about 30 bytes, because each distinct set of members is sent once per page.

use super::{SLICE_GROUPS, yield_now};
use crate::catalog::FACTORY;
use crate::upkeep::StrayReason;
use crate::{Node, rpc};
use ahash::AHashMap;
use longboat_engine::{GroupShared, GroupSummary, HostHealth, HostedReplica, HostedState, Problem, ReplicaRole};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, Membership, ReplicaId, StoreId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most replicas on a page. It stays below the size limit of a call.
const PAGE_REPLICAS: usize = 120_000;
/// The most present and former members in the shapes of a page.
const PAGE_MEMBERS: usize = 100_000;
/// How long the step workers may take to examine the replicas for a local question.
const LOCAL_EXAMINATION: Duration = Duration::from_secs(1);

/// Asks a host for the page of its replicas that follows `after`.
#[derive(Serialize, Deserialize)]
pub(super) struct Describe {
    pub(super) after: Option<GroupId>,
    /// How long the host may wait for its step workers, if it is to ask them.
    pub(super) examination: Option<Duration>,
    pub(super) only: Option<GroupId>,
}

impl rpc::Method for Describe {
    const ID: u8 = 43;
    type Reply = Report;
}

/// Asks a host which of these groups it has a replica of.
#[derive(Serialize, Deserialize)]
pub(super) struct Holds(pub(super) Vec<GroupId>);

impl rpc::Method for Holds {
    const ID: u8 = 41;
    type Reply = Vec<GroupId>;
}

/// A page of a host's replicas, or all of its pages joined.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) facts: Facts,
    pub(crate) setup: Setup,
    pub(super) shapes: Vec<Shape>,
    /// Sorted by group.
    pub(crate) rows: Vec<Row>,
    /// The replicas that the catalog has disowned. They have no rows.
    pub(crate) strays: Vec<(GroupId, StrayReason)>,
    pub(super) next: Option<GroupId>,
    /// The position of each shape, while rows are added.
    #[serde(skip)]
    positions: AHashMap<Shape, usize>,
}

/// The state of a host as a whole. Release 0.1.2 sends it too, so further facts belong in [`Setup`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Facts {
    pub(crate) store: StoreId,
    pub(crate) version: String,
    pub(crate) has_failed: bool,
    pub(crate) is_draining: bool,
    pub(crate) is_leaving: bool,
    pub(crate) health: HostHealth,
    pub(crate) disk_free_bytes: Option<u64>,
    /// The replicas that their step workers did not examine in time.
    pub(crate) unexamined: u64,
}

/// What a host can take, and whom it knows.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// It serves, and has restarted its replicas.
    pub(crate) is_ready: bool,
    pub(crate) zone: Option<String>,
    /// The names of its factories.
    pub(crate) machines: Vec<String>,
    /// The host IDs that another machine claims, each with that machine's address.
    pub(crate) claims: Vec<(HostId, String)>,
}

/// What many replicas have in common.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Shape {
    /// Without its change ID. It is empty while the replica is joining.
    pub(crate) members: Membership,
    /// The factory that manages the replica.
    pub(crate) machine: Option<String>,
    pub(crate) fenced: Vec<ReplicaId>,
}

/// A replica.
#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(super) history: u64,
    /// Its position in the report's shapes.
    pub(super) shape: usize,
    pub(crate) change_id: Index,
    pub(crate) role: ReplicaRole,
    pub(crate) applied: Index,
    /// The remaining fields need an examination.
    pub(super) term: Term,
    pub(super) lag: u64,
    /// As in the summary, or it votes and its state machine has yet to reach its snapshot.
    pub(super) under_replicated: bool,
    pub(super) problem: Option<Problem>,
    pub(super) fault: Option<Fault>,
}

/// Why a replica has stopped without being asked to, on a host that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// Its state machine returned an error or panicked.
    Machine,
    /// It could not be restarted with its host.
    Start,
    /// Its durable state is corrupt.
    Corrupt,
    /// It found an invariant violation.
    Violation,
}

impl Shape {
    pub(crate) fn is_catalog(&self) -> bool {
        self.machine.as_deref() == Some(FACTORY)
    }
}

impl Row {
    pub(crate) fn history(&self) -> History {
        History(self.history)
    }

    pub(crate) fn epoch(&self) -> GroupEpoch {
        self.history().epoch()
    }

    /// Describes a replica without an examination.
    pub(super) fn of(hosted: HostedReplica) -> (Self, Shape) {
        let history = hosted.history().0;
        let HostedReplica { group, replica, state, machine, mut membership, leader, applied, fenced, .. } = hosted;
        let role = match state {
            HostedState::Running if leader == Some(replica) => ReplicaRole::Leader,
            HostedState::Running => ReplicaRole::Follower,
            _ => ReplicaRole::Stopped,
        };
        let change_id = std::mem::take(&mut membership.change_id);
        let (shape, term, lag, under_replicated, problem, fault) = Default::default();
        let row = Self {
            group,
            replica,
            history,
            shape,
            change_id,
            role,
            applied,
            term,
            lag,
            under_replicated,
            problem,
            fault,
        };
        (row, Shape { members: membership, machine, fenced })
    }

    fn examine(&mut self, node: &Node, summary: &GroupSummary, shape: &Shape) {
        let (host, GroupSummary { group, role, term, applied, lag, problem, .. }) = (node.host(), *summary);
        (self.role, self.term, self.applied, self.lag, self.problem) = (role, term, applied, lag, problem);
        let is_loading = |own: Arc<GroupShared>| own.published.snapshot() > own.published.applied();
        let seems_sound = problem.is_none() && shape.members.is_voter(self.replica);
        self.under_replicated = summary.under_replicated || (seems_sound && host.group(group).is_some_and(is_loading));
        if role != ReplicaRole::Stopped {
            node.unstarted.lock().remove(&(group, self.replica));
        }
        self.fault = match (role, problem) {
            (ReplicaRole::Stopped, Some(Problem::MachineFailed)) => Some(Fault::Machine),
            (_, Some(Problem::Quarantined)) if host.registry.is_quarantined(group) => Some(Fault::Violation),
            (_, Some(Problem::Quarantined)) => Some(Fault::Corrupt),
            (ReplicaRole::Stopped, None) => {
                node.unstarted.lock().contains(&(group, self.replica)).then_some(Fault::Start)
            }
            _ => None,
        };
    }
}

impl Report {
    /// Adds the next replica. Returns the number of members that this has added to the shapes.
    pub(super) fn push(&mut self, row: Row, shape: Shape) -> usize {
        let known = self.positions.get(&shape).copied();
        self.rows.push(Row { shape: known.unwrap_or(self.shapes.len()), ..row });
        if known.is_some() {
            return 0;
        }
        let members = shape.members.hosts.len() + shape.members.removed.len();
        self.positions.insert(shape.clone(), self.shapes.len());
        self.shapes.push(shape);
        members
    }

    /// Appends the next page.
    pub(super) fn extend(&mut self, page: Self) {
        let first = self.shapes.len();
        self.shapes.extend(page.shapes);
        self.rows.extend(page.rows.into_iter().map(|row| Row { shape: row.shape.saturating_add(first), ..row }));
        self.strays.extend(page.strays);
        self.next = page.next;
    }
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, request: Describe, _| async move { describe(&node, request).await });
    node.serve(|node: Arc<Node>, Holds(mut groups): Holds, _| async move {
        groups.retain(|group| node.host().registry.membership(*group).is_some());
        groups
    });
}

/// The fault of this host's replica of a group, if it is that replica.
pub(crate) async fn fault_here(node: &Node, group: GroupId, epoch: GroupEpoch, replica: ReplicaId) -> Option<Fault> {
    let report =
        describe(node, Describe { after: None, examination: Some(LOCAL_EXAMINATION), only: Some(group) }).await;
    report.rows.first().filter(|row| (row.epoch(), row.replica) == (epoch, replica))?.fault
}

pub(super) async fn describe(node: &Node, Describe { after, examination, only }: Describe) -> Report {
    let (host, mut report) = (node.host(), describe_host(node));
    let mut groups: Vec<(GroupId, Option<GroupSummary>)> = match examination {
        Some(budget) => {
            let (summaries, unexamined) = host.summarize(budget).await;
            report.facts.unexamined = unexamined as u64;
            summaries.into_iter().map(|summary| (summary.group, Some(summary))).collect()
        }
        None => {
            only.map_or_else(|| host.registry.groups(), |group| vec![group]).into_iter().map(|id| (id, None)).collect()
        }
    };
    groups.retain(|(group, _)| Some(*group) > after && only.is_none_or(|only| only == *group));
    groups.sort_by_key(|(group, _)| *group);
    groups.dedup_by_key(|(group, _)| *group);
    let strays: BTreeMap<_, _> = node.stray_replicas().into_iter().map(|stray| (stray.group, stray.reason)).collect();
    let mut members = 0;
    for (done, (group, summary)) in groups.iter().enumerate() {
        if done >= PAGE_REPLICAS || members >= PAGE_MEMBERS {
            report.next = Some(groups[done - 1].0);
            break;
        }
        if let Some(reason) = strays.get(group) {
            report.strays.push((*group, *reason));
        } else if let Some((mut row, shape)) = host.hosted_replica(*group).map(Row::of) {
            summary.iter().for_each(|summary| row.examine(node, summary, &shape));
            members += report.push(row, shape);
        }
        if (done + 1).is_multiple_of(SLICE_GROUPS) {
            yield_now().await;
        }
    }
    report
}

fn describe_host(node: &Node) -> Report {
    let (host, directory) = (node.host(), node.rpc().directory());
    let facts = Facts {
        store: host.incarnations.store(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        has_failed: host.lifecycle.has_failed(),
        is_draining: host.leadership.is_draining(),
        is_leaving: host.factories.refuses_new_replicas(),
        health: host.own_health(),
        disk_free_bytes: host.budgets.disk_free_bytes(),
        unexamined: 0,
    };
    let setup = Setup {
        is_ready: node.placement().is_resumed() && !facts.has_failed && !host.lifecycle.is_closing(),
        zone: directory.iter().find(|entry| entry.host == node.rpc().id()).and_then(|own| own.zone.clone()),
        machines: host.factories.names(),
        claims: directory.into_iter().filter_map(|entry| Some((entry.host, entry.claimed_at?))).collect(),
    };
    Report { facts, setup, ..Report::default() }
}
