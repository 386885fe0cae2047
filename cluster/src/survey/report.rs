//! What one host reports about itself and its replicas.
//!
//! A replica takes about 30 bytes, because each distinct set of members is sent once per page.

use super::{Inspection, SLICE_GROUPS, Sighting, StrayReason, Trace, seems_reduced, trace};
use crate::catalog::FACTORY;
use crate::{Node, rpc};
use ahash::AHashMap;
use longboat_engine::{
    Counted, GroupShared, GroupSummary, HostHealth, HostShared, HostedReplica, HostedState, Problem, ReplicaRole,
    TimelineProblem,
};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, Membership, ReplicaId, StoreId, Term};
use longboat_rsm::{MachineKind, RangeDescriptor};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most replicas on a page. Such a page stays below the size limit of a call.
const PAGE_REPLICAS: usize = 120_000;
/// A page ends once its memberships (`Shape`) and range descriptors reach this many bytes.
const PAGE_BYTES: usize = 2 << 20;
/// The bytes that each present or former member adds to a page. A range adds the same amount, plus its name and keys.
const MEMBER_BYTES: usize = 20;
const RANGE_BYTES: usize = 64;
/// How long the step workers may take to examine the replicas for a local question.
const LOCAL_EXAMINATION: Duration = Duration::from_secs(1);

/// Asks a host for the page of its replicas that follows `after`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Describe {
    pub(crate) after: Option<GroupId>,
    /// How long the host may wait for its step workers, if the request needs an examination.
    pub(crate) examination: Option<Duration>,
    pub(crate) only: Selection,
    pub(crate) detail: Detail,
}

impl rpc::Method for Describe {
    const ID: u8 = 43;
    /// `None` if the host has stopped serving, and so cannot read the traces.
    type Reply = Option<Report>;
}

/// The groups that a survey is about.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) enum Selection {
    #[default]
    All,
    Catalog(GroupId),
    Groups(BTreeSet<GroupId>),
    /// At least the groups whose membership names this host.
    Naming(HostId),
}

/// What a host tells of each group.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Detail {
    #[default]
    Rows,
    /// Rows, each with its [`Range`].
    Ranges,
    /// The traces of replicas and recoveries, with the splits that are applied.
    Survivors,
    /// Like `Survivors`, plus the traces of deletions and all splits in the log of a stopped replica. The report omits
    /// the catalog.
    Lives,
}

/// Asks a host which of these groups it has a replica of.
#[derive(Serialize, Deserialize)]
pub(crate) struct Holds(pub(crate) Vec<GroupId>);

impl rpc::Method for Holds {
    const ID: u8 = 41;
    type Reply = Vec<GroupId>;
}

/// A page of a host's replicas, or all of its pages joined.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) facts: Facts,
    pub(crate) setup: Setup,
    pub(crate) shapes: Vec<Shape>,
    /// The rows of the host's replicas, sorted by group.
    pub(crate) rows: Vec<Row>,
    /// The replicas that no longer belong to the cluster, according to the catalog. They have no rows.
    pub(crate) strays: Vec<(GroupId, StrayReason)>,
    /// The traces, sorted by group. A report has either traces or rows.
    pub(crate) traces: Vec<(GroupId, Trace)>,
    pub(crate) next: Option<GroupId>,
    /// The whole answer, in the survey of one group.
    #[serde(skip)]
    pub(crate) inspection: Option<Box<Inspection>>,
    /// The position of each shape, while rows are added.
    #[serde(skip)]
    positions: AHashMap<Shape, usize>,
}

/// The state of a host as a whole.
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

/// Which replicas a host can accept, and what it knows about its peers.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The host serves, and has restarted its replicas.
    pub(crate) is_ready: bool,
    pub(crate) has_catalog: bool,
    pub(crate) zone: Option<String>,
    /// The names of the host's factories.
    pub(crate) machines: Vec<String>,
    /// The host IDs that another machine claims, each with that machine's address.
    pub(crate) claims: Vec<(HostId, String)>,
    /// The peers that are on another timeline.
    pub(crate) refused: Vec<TimelineProblem>,
    /// The peers whose withdrawal the host passes on to the catalog.
    pub(crate) withdrawn: Vec<HostId>,
    /// The snapshots that the host sends or receives, each with the other host and the bytes so far. Every report has
    /// this list.
    pub(crate) transfers: Option<Vec<(GroupId, HostId, u64)>>,
}

/// The parts of a replica's report that many replicas have in common, which are sent once per page.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Shape {
    /// The membership, without its change ID. The membership is empty while the replica is joining.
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
    pub(crate) history: u64,
    /// The position of the replica's shape in the report's shapes.
    pub(crate) shape: usize,
    pub(crate) change_id: Index,
    pub(crate) role: ReplicaRole,
    pub(crate) applied: Index,
    /// A host of release 0.1.4 has the replica from an unfinished offline restore. A survey ignores such a row.
    pub(crate) is_unchecked: bool,
    /// The group descends from a split by a restored or recovered group. Needs [`Detail::Ranges`].
    pub(crate) may_be_forked: bool,
    /// See [`seems_reduced`].
    pub(crate) seems_reduced: bool,
    /// The replica has loaded its state, so an unset `range` means that it is not a range. This field and `range` need
    /// [`Detail::Ranges`].
    pub(crate) is_loaded: bool,
    pub(crate) range: Option<Box<Range>>,
    /// This field and the following ones are set only if the request has the step workers examine the replicas.
    pub(crate) term: Term,
    pub(crate) lag: u64,
    /// Whether the replica's summary says that it is under-replicated. Also set if the replica votes and its state
    /// machine has not reached its snapshot yet.
    pub(crate) under_replicated: bool,
    /// The number of failed snapshot saves on the replica's host. Set only while the replica leads, and has yet to save
    /// a snapshot that names a member awaiting promotion.
    pub(crate) failed_saves: Option<u64>,
    pub(crate) problem: Option<Problem>,
    pub(crate) fault: Option<Fault>,
}

/// The key span of a replica. The span is at least as new as the replica's applied index.
#[derive(Serialize, Deserialize)]
pub(crate) struct Range {
    pub(crate) descriptor: RangeDescriptor,
    /// The replica's term, if the replica leads.
    pub(crate) leads_in: Option<Term>,
    pub(crate) last: Index,
    /// The index of the split that created the group, or zero.
    pub(crate) split: Index,
    pub(crate) size: Option<u64>,
}

/// Why a replica has stopped without being asked to, on a host that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// The replica's state machine returned an error or panicked.
    Machine,
    /// The replica could not be restarted with its host.
    Start,
    /// The replica's durable state is corrupt.
    Corrupt,
    /// The replica found an invariant violation.
    Violation,
}

impl Describe {
    /// Whether the group belongs on this page or a later page.
    pub(crate) fn selects(&self, group: GroupId) -> bool {
        Some(group) > self.after && self.only.includes(group)
    }

    /// The groups that may have a replica to describe, in any order.
    pub(crate) fn groups(&self, host: &HostShared) -> Vec<GroupId> {
        match &self.only {
            Selection::Catalog(group) => vec![*group],
            Selection::Groups(groups) => groups.iter().copied().collect(),
            Selection::All | Selection::Naming(_) => host.registry.groups(),
        }
    }
}

impl Selection {
    pub(crate) fn includes(&self, group: GroupId) -> bool {
        match self {
            Self::Catalog(catalog) => *catalog == group,
            Self::Groups(groups) => groups.contains(&group),
            Self::All | Self::Naming(_) => true,
        }
    }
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

    /// Describes a replica without asking its step worker.
    pub(crate) fn of(hosted: HostedReplica) -> (Self, Shape) {
        let history = hosted.history().0;
        let HostedReplica { group, replica, state, machine, mut membership, leader, applied, fenced, .. } = hosted;
        let role = match state {
            HostedState::Running if leader == Some(replica) => ReplicaRole::Leader,
            HostedState::Running => ReplicaRole::Follower,
            _ => ReplicaRole::Stopped,
        };
        let change_id = std::mem::take(&mut membership.change_id);
        let row = Self { history, change_id, applied, ..Self::new(group, replica, role) };
        (row, Shape { members: membership, machine, fenced })
    }

    /// A replica of which nothing else is known.
    pub(crate) fn new(group: GroupId, replica: ReplicaId, role: ReplicaRole) -> Self {
        Self {
            group,
            replica,
            history: 0,
            shape: 0,
            change_id: Index::ZERO,
            role,
            applied: Index::ZERO,
            is_unchecked: false,
            may_be_forked: false,
            seems_reduced: false,
            is_loaded: false,
            range: None,
            term: Term::default(),
            lag: 0,
            under_replicated: false,
            failed_saves: None,
            problem: None,
            fault: None,
        }
    }

    fn add_range(&mut self, node: &Node) {
        // Until the replica has loaded its state, its storage may belong to an earlier epoch.
        let has_state = |own: &Arc<GroupShared>| {
            let is_recovered = !self.applied.is_zero() && self.applied >= own.published.snapshot();
            is_recovered && own.epoch() == self.epoch() && !own.witness && !own.machine.is_lost()
        };
        let Some(own) = node.host().group(self.group).filter(has_state) else { return };
        self.is_loaded = true;
        self.range = own.descriptor().map(|descriptor| {
            Box::new(Range {
                descriptor: Arc::unwrap_or_clone(descriptor),
                leads_in: own.leader().filter(|(_, leader)| *leader == own.replica).map(|(term, _)| term),
                last: own.published.last(),
                split: own.lineage().parent().map_or(Index::ZERO, |link| link.index),
                size: node.sizes.of(own.group),
            })
        });
    }

    fn examine(&mut self, node: &Node, summary: &GroupSummary, shape: &Shape) {
        let (host, GroupSummary { group, role, term, applied, lag, problem, .. }) = (node.host(), *summary);
        (self.role, self.term, self.applied, self.lag, self.problem) = (role, term, applied, lag, problem);
        // A replica without its state does not campaign, so the missing state is the cause to report.
        let lacks_state = |own: Arc<GroupShared>| own.machine.is_lost() || own.published.needs_snapshot();
        if problem == Some(Problem::NoLeader) && host.group(group).is_some_and(lacks_state) {
            self.problem = Some(Problem::StateLost);
        }
        let is_loading = |own: Arc<GroupShared>| own.published.snapshot() > own.published.applied();
        let seems_sound =
            problem.is_none_or(|it| it == Problem::LogNotCompacted) && shape.members.is_voter(self.replica);
        self.under_replicated = summary.under_replicated || (seems_sound && host.group(group).is_some_and(is_loading));
        // An on-disk state machine is streamed without a save.
        let must_save = |own: Arc<GroupShared>| {
            own.machine.kind() != MachineKind::OnDisk && own.published.snapshot() < self.change_id
        };
        let has_joiner = role == ReplicaRole::Leader && !shape.members.promotions.is_empty();
        let owes_snapshot = has_joiner && host.group(group).is_some_and(must_save);
        self.failed_saves = owes_snapshot.then(|| host.metrics.events(Counted::SnapshotSaveFailed));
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
    /// A report without groups.
    pub(crate) fn of_host(node: &Node) -> Self {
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
            has_catalog: node.catalog_record().is_some(),
            zone: directory.iter().find(|entry| entry.host == node.rpc().id()).and_then(|own| own.zone.clone()),
            machines: host.factories.names(),
            claims: directory.into_iter().filter_map(|entry| Some((entry.host, entry.claimed_at?))).collect(),
            refused: host.timeline_status().refused,
            withdrawn: node.registration.withdrawn_peers(),
            transfers: Some(host.transfers.list().iter().map(|it| (it.group, it.host, it.bytes)).collect()),
        };
        Self { facts, setup, ..Self::default() }
    }

    /// The replicas in the report, as sightings on `host`.
    pub(crate) fn sightings(&self, host: HostId) -> impl Iterator<Item = Sighting<'_>> {
        self.rows.iter().filter_map(move |row| Some(Sighting { host, row, shape: self.shapes.get(row.shape)? }))
    }

    /// The report's replica of `group`, as a sighting on `host`.
    pub(crate) fn sighting(&self, host: HostId, group: GroupId) -> Option<Sighting<'_>> {
        let row = &self.rows[self.rows.binary_search_by_key(&group, |row| row.group).ok()?];
        Some(Sighting { host, row, shape: self.shapes.get(row.shape)? })
    }

    /// Adds the next replica. Returns the bytes that the replica's range and any new shape add to the page.
    pub(crate) fn push(&mut self, row: Row, shape: Shape) -> usize {
        let size = |keys: &RangeDescriptor| keys.space.len() + keys.start.len() + keys.end.as_ref().map_or(0, Vec::len);
        let mut bytes = row.range.as_ref().map_or(0, |range| RANGE_BYTES + size(&range.descriptor));
        let position = *self.positions.entry(shape).or_insert_with_key(|shape| {
            bytes += MEMBER_BYTES * (shape.members.hosts.len() + shape.members.removed.len());
            self.shapes.push(shape.clone());
            self.shapes.len() - 1
        });
        self.rows.push(Row { shape: position, ..row });
        bytes
    }

    /// Appends the next page.
    pub(crate) fn extend(&mut self, page: Self) {
        let first = self.shapes.len();
        self.shapes.extend(page.shapes);
        self.rows.extend(page.rows.into_iter().map(|row| Row { shape: row.shape.saturating_add(first), ..row }));
        self.strays.extend(page.strays);
        self.traces.extend(page.traces);
        self.next = page.next;
    }
}

pub(crate) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, request: Describe, _| async move {
        match request.detail {
            Detail::Rows | Detail::Ranges => Some(describe(&node, request).await),
            Detail::Survivors | Detail::Lives => trace::describe(node, request).await,
        }
    });
    node.serve(|node: Arc<Node>, Holds(mut groups): Holds, _| async move {
        groups.retain(|group| node.host().registry.membership(*group).is_some());
        groups
    });
}

/// The fault of this host's replica of a group, if the local replica is the requested replica.
pub(crate) async fn fault_here(node: &Node, group: GroupId, epoch: GroupEpoch, replica: ReplicaId) -> Option<Fault> {
    let (examination, only) = (Some(LOCAL_EXAMINATION), Selection::Groups([group].into()));
    let report = describe(node, Describe { examination, only, ..Describe::default() }).await;
    report.rows.first().filter(|row| (row.epoch(), row.replica) == (epoch, replica))?.fault
}

pub(crate) async fn describe(node: &Node, request: Describe) -> Report {
    let (host, mut report) = (node.host(), Report::of_host(node));
    let mut groups: Vec<(GroupId, Option<GroupSummary>)> = match request.examination {
        Some(budget) => {
            let (summaries, unexamined) = host.summarize(budget).await;
            report.facts.unexamined = unexamined as u64;
            summaries.into_iter().map(|summary| (summary.group, Some(summary))).collect()
        }
        None => request.groups(host).into_iter().map(|group| (group, None)).collect(),
    };
    groups.retain(|(group, _)| request.selects(*group));
    groups.sort_by_key(|(group, _)| *group);
    groups.dedup_by_key(|(group, _)| *group);
    let strays: BTreeMap<_, _> = node.stray_replicas().into_iter().map(|stray| (stray.group, stray.reason)).collect();
    let is_wanted = |hosted: &HostedReplica| match request.only {
        Selection::Naming(named) => hosted.membership.hosts.values().any(|member| member.host == named),
        _ => true,
    };
    let mut bytes = 0;
    for (done, (group, summary)) in groups.iter().enumerate() {
        if done >= PAGE_REPLICAS || bytes >= PAGE_BYTES {
            report.next = Some(groups[done - 1].0);
            break;
        }
        if let Some(reason) = strays.get(group) {
            report.strays.push((*group, *reason));
        } else if let Some(hosted) = host.hosted_replica(*group).filter(is_wanted) {
            let (is_reduced, (mut row, shape)) = (seems_reduced(host, &hosted), Row::of(hosted));
            row.seems_reduced = is_reduced;
            if request.detail == Detail::Ranges {
                row.may_be_forked = host.group(*group).is_some_and(|own| crate::nonce::may_be_forked(&own.lineage()));
                row.add_range(node);
            }
            summary.iter().for_each(|summary| row.examine(node, summary, &shape));
            bytes += report.push(row, shape);
        }
        if (done + 1).is_multiple_of(SLICE_GROUPS) {
            futures_lite::future::yield_now().await;
        }
    }
    report
}
