//! Reports to and from older releases.
//!
//! Release 0.1.1 lists its replicas through the placement service, without the catalog's. Release 0.1.2 also examines
//! them, in a reply that lacks their factories, fences and former members. Its recoveries and restarts have their own calls.

use crate::catalog::FACTORY;
use crate::error::PlacementError;
use crate::survey::report::{self, Describe, Facts, Fault, Report, Row, Shape};
use crate::survey::{Detail, Links, Scope, Selection, Sighting, StrayReason, Trace, recorded_store, trace};
use crate::{ClusterError, Node, rpc};
use longboat_engine::calls::CallError;
use longboat_engine::{EpochOrder, HostedReplica, Problem, ReplicaRole};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, Member, Membership, ReplicaId, StoreId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Release 0.1.2's form of [`Describe`].
#[derive(Serialize, Deserialize)]
struct Examine {
    after: Option<GroupId>,
    budget: Duration,
}

impl rpc::Method for Examine {
    const ID: u8 = 40;
    type Reply = Examination;
}

#[derive(Serialize, Deserialize)]
struct Examination {
    facts: Facts,
    layouts: Vec<Vec<Seat>>,
    rows: Vec<Examined>,
    strays: Vec<(GroupId, StrayReason)>,
    next: Option<GroupId>,
}

/// A member of a group.
#[derive(Serialize, Deserialize)]
struct Seat {
    replica: ReplicaId,
    host: HostId,
    store: Option<StoreId>,
    /// Whether it votes in the incoming configuration, and in the outgoing one.
    votes: [bool; 2],
    is_witness: bool,
    is_joining: bool,
}

#[derive(Serialize, Deserialize)]
struct Examined {
    group: GroupId,
    replica: ReplicaId,
    epoch: GroupEpoch,
    layout: usize,
    change_id: Index,
    role: ReplicaRole,
    term: Term,
    applied: Index,
    lag: u64,
    under_replicated: bool,
    problem: Option<Problem>,
}

/// Its form of [`Detail::Survivors`]. A page that is not full is the last.
#[derive(Serialize, Deserialize)]
struct ListSurvivors {
    after: Option<GroupId>,
}

impl rpc::Method for ListSurvivors {
    const ID: u8 = 103;
    type Reply = Result<Vec<Survivor>, ClusterError>;
}

#[derive(Serialize, Deserialize)]
struct Survivor {
    group: GroupId,
    replica: Option<HostedReplica>,
    order: Option<EpochOrder>,
    parent: Option<(GroupId, Index)>,
    children: Vec<GroupId>,
}

/// Its form of [`Selection::Naming`], for the caller's host and `store`.
#[derive(Serialize, Deserialize)]
struct ListCounterparts {
    store: StoreId,
    after: Option<GroupId>,
}

impl rpc::Method for ListCounterparts {
    const ID: u8 = 120;
    /// The page, and the group after which the next starts. `None` while the host is starting its replicas.
    type Reply = Option<(Vec<Counterpart>, Option<GroupId>)>;
}

#[derive(Serialize, Deserialize)]
struct Counterpart {
    group: GroupId,
    history: u64,
    replica: ReplicaId,
    applied: Index,
    machine: Option<String>,
    invites: Option<ReplicaId>,
}

/// The most counterparts in a reply.
const PAGE_COUNTERPARTS: usize = 16_384;

pub(crate) fn serve(node: &Arc<Node>) {
    node.serve(|node, ListSurvivors { after }, _| async move {
        let request = Describe { after, detail: Detail::Survivors, ..Describe::default() };
        let survivor = |(group, trace): (GroupId, Trace)| {
            let (parent, children) = (trace.parent(), trace.children().collect());
            Survivor { group, replica: trace.replica, order: trace.order, parent, children }
        };
        let report = trace::describe(node, request).await.ok_or(ClusterError::Closed)?;
        Ok(report.traces.into_iter().map(survivor).collect())
    });
    node.serve(|node, ListCounterparts { store, after }, call| async move {
        let request = Describe { after, only: Selection::Naming(call.from), ..Describe::default() };
        let report = report::describe(&node, request).await;
        let counterpart = |sighting @ Sighting { row, shape, .. }: Sighting<'_>| {
            let Row { group, history, replica, applied, .. } = *row;
            let invites = sighting.invites(Member { host: call.from, store });
            Counterpart { group, history, replica, applied, machine: shape.machine.clone(), invites }
        };
        let running = report.sightings(node.rpc().id()).filter(Sighting::runs);
        let page = Vec::from_iter(running.take(PAGE_COUNTERPARTS).map(counterpart));
        let next = page.get(PAGE_COUNTERPARTS - 1).map(|last| last.group).or(report.next);
        report.setup.is_ready.then_some((page, next))
    });
    node.serve(|node: Arc<Node>, Examine { after, budget }, _| async move {
        let request = Describe { after, examination: Some(budget), ..Describe::default() };
        let Report { facts, shapes, rows, strays, next, .. } = report::describe(&node, request).await;
        let examined = |row: Row| {
            let Row { group, replica, shape: layout, change_id, role, term, applied, lag, under_replicated, .. } = row;
            let (epoch, problem) = (row.epoch(), row.problem);
            Examined { group, replica, epoch, layout, change_id, role, term, applied, lag, under_replicated, problem }
        };
        let known = |reason| match reason {
            StrayReason::RestoreRefused | StrayReason::RestoreWaiting => StrayReason::Superseded,
            reason => reason,
        };
        let strays = strays.into_iter().map(|(group, reason)| (group, known(reason))).collect();
        let layouts = shapes.iter().map(|shape| seats(&shape.members)).collect();
        Examination { facts, layouts, rows: rows.into_iter().map(examined).collect(), strays, next }
    });
}

/// The report of a host that does not know [`Describe`].
pub(crate) async fn report_of(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    let (mut report, mut listed) = (Report::default(), BTreeMap::new());
    match (scope.detail, &scope.only) {
        (Detail::Lives, _) => return Err(CallError::NoService),
        (Detail::Survivors, _) => return survivors(node, host, scope).await,
        (_, Selection::Catalog(_)) => {
            examine(node, host, scope, &mut report, &mut listed).await?;
            report.setup.is_ready = !report.facts.has_failed;
            return Ok(report);
        }
        _ => {}
    }
    match list(node, host, scope, &mut report, &mut listed).await {
        Ok(()) => report.setup.is_ready = true,
        // A host that is starting or has failed lists nothing, but can be examined.
        Err(CallError::Busy) if scope.examination.is_some() => {}
        Err(error) => return Err(error),
    }
    // Only an examination has the catalog's replica, which a restart needs too.
    if scope.examination.is_some() || matches!(scope.only, Selection::Naming(_)) {
        match examine(node, host, scope, &mut report, &mut listed).await {
            Err(CallError::NoService) if scope.examination.is_none() => {}
            examined => return examined.map(|()| report),
        }
    }
    listed.into_values().for_each(|(row, shape)| _ = report.push(row, shape));
    Ok(report)
}

async fn survivors(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    let mut report = Report::default();
    report.setup.is_ready = true;
    loop {
        let request = ListSurvivors { after: report.traces.last().map(|(group, _)| *group) };
        let page = node.rpc().ask(host, &request, scope.timeout).await?.map_err(|_| CallError::Unreachable)?;
        let is_last = page.len() < trace::PAGE_GROUPS;
        for Survivor { group, replica, order, parent, children } in page {
            // A recovery takes the index of a split from its child.
            let children = children.into_iter().map(|child| (child, Index::ZERO)).collect();
            let links = Some(Links { parent, children, ..Links::default() });
            report.traces.push((group, Trace { replica, order, links, ..Trace::default() }));
        }
        if is_last {
            return Ok(report);
        }
    }
}

type Listed = BTreeMap<GroupId, (Row, Shape)>;

async fn list(
    node: &Node,
    host: HostId,
    scope: &Scope,
    report: &mut Report,
    listed: &mut Listed,
) -> Result<(), CallError> {
    let mut after = None;
    loop {
        let page = node.placement().list_replicas(host, after, scope.timeout).await.map_err(|error| match error {
            PlacementError::OlderBuild(_) => CallError::OlderBuild,
            PlacementError::Closed => CallError::Closed,
            PlacementError::Busy(_) => CallError::Busy,
            _ => CallError::Unreachable,
        })?;
        (report.facts.store, report.facts.is_leaving) = (page.store, page.refuses_new_replicas);
        report.setup.machines = page.machines;
        listed.extend(page.replicas.into_iter().map(|hosted| (hosted.group, Row::of(hosted))));
        if page.next <= after {
            return Ok(());
        }
        after = page.next;
    }
}

async fn examine(
    node: &Node,
    host: HostId,
    scope: &Scope,
    report: &mut Report,
    listed: &mut Listed,
) -> Result<(), CallError> {
    let (mut after, budget) = (None, scope.examination.unwrap_or_default());
    loop {
        let page = node.rpc().ask(host, &Examine { after, budget }, scope.timeout).await?;
        for examined in page.rows.iter().filter(|row| scope.only.includes(row.group)) {
            let Examined { group, replica, epoch, layout, role, term, applied, lag, under_replicated, problem, .. } =
                *examined;
            let (history, change_id, shape) = match listed.remove(&group) {
                Some((row, shape)) if (row.replica, row.epoch()) == (replica, epoch) => {
                    (row.history, row.change_id, shape)
                }
                _ => {
                    let members = membership(page.layouts.get(layout).map_or(&[], Vec::as_slice));
                    let machine = node.host().factories.is_catalog(group).then(|| FACTORY.to_owned());
                    let shape = Shape { members, machine, fenced: Vec::new(), omits_removed: true };
                    (History::from(epoch).0, examined.change_id, shape)
                }
            };
            let fault = match problem {
                Some(Problem::MachineFailed) => Some(Fault::Machine),
                // It does not tell corruption from a violation.
                Some(Problem::Quarantined) => Some(Fault::Violation),
                _ => None,
            };
            let row = Row::new(group, replica, role);
            report.push(Row { history, change_id, applied, term, lag, under_replicated, problem, fault, ..row }, shape);
        }
        report.facts = page.facts;
        report.strays.extend(page.strays);
        if page.next <= after {
            return Ok(());
        }
        after = page.next;
    }
}

fn seats(members: &Membership) -> Vec<Seat> {
    let seat = |(replica, member): (&ReplicaId, &Member)| Seat {
        replica: *replica,
        host: member.host,
        store: recorded_store(members, *replica),
        votes: [members.voters.contains(replica), members.outgoing.contains(replica)],
        is_witness: members.is_witness(*replica),
        is_joining: members.promotions.contains_key(replica),
    };
    members.hosts.iter().map(seat).collect()
}

fn membership(seats: &[Seat]) -> Membership {
    let mut members = Membership::default();
    for &Seat { replica, host, store, votes, is_witness, is_joining } in seats {
        members.hosts.insert(replica, Member { host, store: store.unwrap_or_default() });
        members.voters.extend(votes[0].then_some(replica));
        members.outgoing.extend(votes[1].then_some(replica));
        members.learners.extend((votes == [false; 2]).then_some(replica));
        members.witnesses.extend(is_witness.then_some(replica));
        members.promotions.extend(is_joining.then_some((replica, None)));
    }
    members
}
