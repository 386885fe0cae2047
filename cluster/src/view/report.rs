//! What one host reports about itself and its replicas.
//!
//! A replica takes about 20 bytes, because each distinct set of members is sent once per page.
//!
//! Invariant: a report sends no Raft message and wakes no quiesced group.

use super::{SLICE_GROUPS, yield_now};
use crate::upkeep::StrayReason;
use crate::{Node, rpc};
use longboat_engine::{GroupShared, GroupSummary, HostHealth, Problem, ReplicaRole, STORE_NOT_KNOWN};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Membership, ReplicaId, ReplicaKind, StoreId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most replicas on a page. It stays below the size limit of a call.
const PAGE_REPLICAS: usize = 150_000;
/// The most members in the distinct sets of a page.
const PAGE_MEMBERS: usize = 100_000;

/// Asks a host for the page of its replicas that follows `after`.
#[derive(Serialize, Deserialize)]
pub(super) struct Describe {
    pub(super) after: Option<GroupId>,
    /// How long the host may wait for its step workers.
    pub(super) budget: Duration,
}

impl rpc::Method for Describe {
    const ID: u8 = 40;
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
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) facts: Facts,
    /// The distinct sets of members.
    pub(super) layouts: Vec<Vec<Seat>>,
    /// Sorted by group.
    pub(super) rows: Vec<Row>,
    /// The replicas that the catalog has disowned. They have no rows.
    pub(super) strays: Vec<(GroupId, StrayReason)>,
    pub(super) next: Option<GroupId>,
}

/// The state of a host as a whole.
#[derive(Serialize, Deserialize)]
pub(super) struct Facts {
    pub(super) store: StoreId,
    pub(super) version: String,
    pub(super) has_failed: bool,
    pub(super) is_draining: bool,
    pub(super) is_leaving: bool,
    pub(super) health: HostHealth,
    pub(super) disk_free_bytes: Option<u64>,
    /// The replicas that their step workers did not examine in time.
    pub(super) unexamined: u64,
}

/// A member of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Seat {
    pub(super) replica: ReplicaId,
    pub(super) host: HostId,
    /// The store that held it when it joined, if that is known.
    pub(super) store: Option<StoreId>,
    /// Whether it votes in the incoming configuration, and in the outgoing one.
    pub(super) votes: [bool; 2],
    pub(super) is_witness: bool,
    /// It is being added, and will be promoted when it has caught up.
    pub(super) is_joining: bool,
}

impl Seat {
    fn all(members: &Membership) -> impl Iterator<Item = Self> {
        members.hosts.iter().map(|(replica, member)| Self {
            replica: *replica,
            host: member.host,
            store: Some(member.store).filter(|store| !store.is_zero() && *store != STORE_NOT_KNOWN),
            votes: [members.voters.contains(replica), members.outgoing.contains(replica)],
            is_witness: members.witnesses.contains(replica),
            is_joining: members.promotions.contains_key(replica),
        })
    }

    pub(super) fn kind(&self) -> ReplicaKind {
        match (self.is_witness, self.votes) {
            (true, _) => ReplicaKind::Witness,
            (false, [false, false]) => ReplicaKind::NonVoting,
            (false, _) => ReplicaKind::Voter,
        }
    }
}

/// A replica.
#[derive(Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) epoch: GroupEpoch,
    /// The index of its members in the report's layouts, and their change ID.
    pub(super) layout: usize,
    pub(super) change_id: Index,
    pub(super) role: ReplicaRole,
    pub(super) term: Term,
    pub(super) applied: Index,
    pub(super) lag: u64,
    /// As in the summary, or it votes and its state machine has yet to reach its snapshot.
    pub(super) under_replicated: bool,
    pub(super) problem: Option<Problem>,
}

impl Row {
    fn new(summary: &GroupSummary, epoch: GroupEpoch, layout: usize, change_id: Index) -> Self {
        let GroupSummary { group, replica, role, term, applied, lag, under_replicated, problem, .. } = *summary;
        Self { group, replica, epoch, layout, change_id, role, term, applied, lag, under_replicated, problem }
    }
}

impl Report {
    /// Appends the next page.
    pub(super) fn extend(&mut self, page: Self) {
        let first = self.layouts.len();
        self.layouts.extend(page.layouts);
        self.rows.extend(page.rows.into_iter().map(|row| Row { layout: row.layout.saturating_add(first), ..row }));
        self.strays.extend(page.strays);
        self.next = page.next;
    }

    /// The members that a row names. None, if its replica is still joining.
    pub(super) fn seats(&self, row: &Row) -> &[Seat] {
        self.layouts.get(row.layout).map_or(&[], Vec::as_slice)
    }
}

pub(crate) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, request: Describe, _| async move { describe(&node, request).await });
    node.serve(|node: Arc<Node>, Holds(mut groups): Holds, _| async move {
        groups.retain(|group| node.host().registry.membership(*group).is_some());
        groups
    });
}

async fn describe(node: &Node, Describe { after, budget }: Describe) -> Report {
    let host = node.host();
    let (summaries, unexamined) = host.summarize(budget).await;
    let summaries = &summaries[summaries.partition_point(|summary| Some(summary.group) <= after)..];
    let facts = Facts {
        store: host.incarnations.store(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        has_failed: host.lifecycle.has_failed(),
        is_draining: host.leadership.is_draining(),
        is_leaving: host.factories.refuses_new_replicas(),
        health: host.own_health(),
        disk_free_bytes: host.budgets.disk_free_bytes(),
        unexamined: unexamined as u64,
    };
    let mut report = Report { facts, layouts: Vec::new(), rows: Vec::new(), strays: Vec::new(), next: None };
    let (mut known, mut seats, mut members_sent) = (BTreeMap::<Vec<Seat>, usize>::new(), Vec::new(), 0);
    let strays: BTreeMap<_, _> = node.stray_replicas().into_iter().map(|stray| (stray.group, stray.reason)).collect();
    for (done, slice) in (0..).step_by(SLICE_GROUPS).zip(summaries.chunks(SLICE_GROUPS)) {
        if done >= PAGE_REPLICAS || members_sent >= PAGE_MEMBERS {
            report.next = Some(summaries[done - 1].group);
            break;
        }
        for summary in slice {
            if let Some(reason) = strays.get(&summary.group) {
                report.strays.push((summary.group, *reason));
                continue;
            }
            // Its data may have been removed since.
            let Some((epoch, members)) = host.registry.membership(summary.group) else { continue };
            seats.clear();
            seats.extend(Seat::all(&members));
            let layout = known.get(&seats).copied().unwrap_or_else(|| {
                members_sent += seats.len();
                known.insert(seats.clone(), report.layouts.len());
                report.layouts.push(seats.clone());
                report.layouts.len() - 1
            });
            let mut row = Row::new(summary, epoch, layout, members.change_id);
            let is_loading = |own: Arc<GroupShared>| own.published.snapshot() > own.published.applied();
            let seems_sound = row.problem.is_none() && members.is_voter(row.replica);
            row.under_replicated |= seems_sound && host.group(row.group).is_some_and(is_loading);
            report.rows.push(row);
        }
        yield_now().await;
    }
    report
}
