//! Reports to and from older releases.
//!
//! Release 0.1.1 lists its replicas through the placement service, without the catalog's. Release 0.1.2 also examines
//! them, in a reply that lacks their factories, fences and former members.

use super::Scope;
use super::report::{self, Facts, Fault, Report, Row, Shape};
use crate::catalog::FACTORY;
use crate::placement::PlacementError;
use crate::upkeep::StrayReason;
use crate::{Node, rpc};
use longboat_engine::calls::CallError;
use longboat_engine::{Problem, ReplicaRole, STORE_NOT_KNOWN};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, Member, Membership, ReplicaId, StoreId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Release 0.1.2's form of [`report::Describe`].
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

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, Examine { after, budget }, _| async move {
        let request = report::Describe { after, examination: Some(budget), only: None };
        let Report { facts, shapes, rows, strays, next, .. } = report::describe(&node, request).await;
        let examined = |row: Row| {
            let Row { group, replica, shape: layout, change_id, role, term, applied, lag, under_replicated, .. } = row;
            let (epoch, problem) = (row.epoch(), row.problem);
            Examined { group, replica, epoch, layout, change_id, role, term, applied, lag, under_replicated, problem }
        };
        let known = |reason| if reason == StrayReason::RestoreRefused { StrayReason::Superseded } else { reason };
        let strays = strays.into_iter().map(|(group, reason)| (group, known(reason))).collect();
        let layouts = shapes.iter().map(|shape| seats(&shape.members)).collect();
        Examination { facts, layouts, rows: rows.into_iter().map(examined).collect(), strays, next }
    });
}

/// The report of a host that does not know [`report::Describe`].
pub(super) async fn report_of(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    let (mut report, mut listed) = (Report::default(), BTreeMap::new());
    if scope.only_catalog.is_some() {
        examine(node, host, scope, &mut report, listed).await?;
        report.setup.is_ready = !report.facts.has_failed;
        return Ok(report);
    }
    match list(node, host, scope, &mut report, &mut listed).await {
        Ok(()) => report.setup.is_ready = true,
        // A host that is starting or has failed lists nothing, but can be examined.
        Err(CallError::Busy) if scope.examination.is_some() => {}
        Err(error) => return Err(error),
    }
    match scope.examination {
        Some(_) => examine(node, host, scope, &mut report, listed).await?,
        None => listed.into_values().for_each(|(row, shape)| _ = report.push(row, shape)),
    }
    Ok(report)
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
    mut listed: Listed,
) -> Result<(), CallError> {
    let (mut after, budget) = (None, scope.examination.unwrap_or_default());
    loop {
        let page = node.rpc().ask(host, &Examine { after, budget }, scope.timeout).await?;
        for examined in page.rows.iter().filter(|row| scope.only_catalog.is_none_or(|only| only == row.group)) {
            let Examined { group, replica, epoch, layout, role, term, applied, lag, under_replicated, problem, .. } =
                *examined;
            let (history, change_id, shape) = match listed.remove(&group) {
                Some((row, shape)) if (row.replica, row.epoch()) == (replica, epoch) => {
                    (row.history, row.change_id, shape)
                }
                _ => {
                    let members = membership(page.layouts.get(layout).map_or(&[], Vec::as_slice));
                    let machine = node.host().factories.is_catalog(group).then(|| FACTORY.to_owned());
                    (History::from(epoch).0, examined.change_id, Shape { members, machine, fenced: Vec::new() })
                }
            };
            let fault = match problem {
                Some(Problem::MachineFailed) => Some(Fault::Machine),
                // It does not tell corruption from a violation.
                Some(Problem::Quarantined) => Some(Fault::Violation),
                _ => None,
            };
            let row = Row {
                group,
                replica,
                history,
                shape: 0,
                change_id,
                role,
                applied,
                term,
                lag,
                under_replicated,
                problem,
                fault,
            };
            report.push(row, shape);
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
        store: Some(member.store).filter(|store| !store.is_zero() && *store != STORE_NOT_KNOWN),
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
