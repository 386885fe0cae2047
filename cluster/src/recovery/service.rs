//! A survivor's side of a recovery. Every request is idempotent.

use crate::catalog::GroupPage;
use crate::catalog::state::Query;
use crate::epochs::orders::{self, POLL, on_pool, pause, stop_earlier};
use crate::rpc::{Context, FanOut, Method};
use crate::{ClusterError, Node};
use longboat_engine::calls::CallError;
use longboat_engine::state::registry::merged::MergedGroups;
use longboat_engine::{AdminRequest, EpochOrder, LogRequest, ReplicaLog, StartError, Starter};
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;

/// The most groups in a request or a reply.
pub(super) const PAGE_GROUPS: usize = 1024;
/// How long a host that is named as lost has to show that it still runs.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause before a host is told of the bans, and the attempts per connection. Each pause doubles.
const NOTICE_PAUSE: Duration = Duration::from_millis(20);
const NOTICES_MAX: u32 = 12;

macro_rules! methods {
    ($($id:literal: $name:ident -> $reply:ty = $handler:ident;)*) => {
        $(impl Method for $name {
            const ID: u8 = $id;
            type Reply = Result<$reply>;
        })*

        fn serve_methods(node: &Node) {
            $(node.serve($handler);)*
        }
    };
}

methods! {
    100: Ping -> () = ping;
    101: Check -> Checked = check;
    102: Ban -> () = ban;
    104: Inspect -> Vec<Inspected> = inspect;
    105: Accept -> Vec<EpochOrder> = accept;
    106: Execute -> Vec<(GroupId, String)> = execute;
    107: Discard -> () = discard;
    108: Peek -> GroupPage = peek;
    109: Date -> () = date;
    110: LastStarts -> Vec<(HostId, u64)> = last_starts;
    111: Minorities -> Vec<GroupId> = minorities;
    112: PeekMerged -> MergedGroups = peek_merged;
}

#[derive(Serialize, Deserialize)]
struct Ping;

/// Fails if one of the lost hosts answers the receiver.
#[derive(Serialize, Deserialize)]
pub(super) struct Check {
    pub(super) lost: BTreeSet<HostId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Checked {
    /// The hosts that the receiver knows, except banned hosts.
    pub(super) hosts: BTreeSet<HostId>,
    /// The stores of the lost hosts: the last store that the receiver has seen of each host, and the stores that the
    /// receiver's replicas record.
    pub(super) stores: Vec<(HostId, StoreId)>,
}

/// Bans stores. This also tells a banned host that its own store is banned.
#[derive(Serialize, Deserialize)]
pub(super) struct Ban {
    pub(super) stores: Vec<(HostId, StoreId)>,
}

/// Records the date of a recovery or a restore. The date decides a conflict with a different recovery or restore on
/// other hosts.
#[derive(Serialize, Deserialize)]
pub(super) struct Date {
    pub(super) unix_nanos: u64,
}

/// Asks for the last incarnation of each of these hosts that the receiver has met.
#[derive(Serialize, Deserialize)]
pub(super) struct LastStarts {
    pub(super) hosts: BTreeSet<HostId>,
}

/// Describes the logs of groups. With an epoch, first stops the replica if it is in an earlier epoch.
#[derive(Serialize, Deserialize)]
pub(super) struct Inspect {
    pub(super) groups: Vec<(GroupId, Option<GroupEpoch>)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Inspected {
    pub(super) group: GroupId,
    pub(super) log: Option<ReplicaLog>,
    /// The replicas that are corrupt or were deleted.
    pub(super) destroyed: BTreeSet<ReplicaId>,
    /// Some epoch of the group was deleted.
    pub(super) is_deleted: bool,
    /// The group's latest epoch order, or an order that only says that the replica has been superseded.
    pub(super) order: Option<EpochOrder>,
}

/// Records orders, and stops the replicas that they supersede. The reply has the orders in force, which may differ from
/// the orders sent.
#[derive(Serialize, Deserialize)]
pub(super) struct Accept {
    pub(super) orders: Vec<EpochOrder>,
}

/// Carries out orders that all survivors have accepted. The reply has the groups that do not serve, with the reasons.
#[derive(Serialize, Deserialize)]
pub(super) struct Execute {
    pub(super) orders: Vec<EpochOrder>,
}

/// Deletes the managed replicas whose epoch is earlier than the given epoch. The given epoch already has a leader.
#[derive(Serialize, Deserialize)]
pub(super) struct Discard {
    pub(super) replicas: Vec<(GroupId, ReplicaId, GroupEpoch)>,
}

/// Reads a page of groups from the receiver's replica of the catalog, which needs no quorum and may lag.
#[derive(Serialize, Deserialize)]
pub(super) struct Peek {
    pub(super) after: Option<GroupId>,
}

/// Like [`Peek`], but reads which of these groups were merged.
#[derive(Serialize, Deserialize)]
pub(super) struct PeekMerged {
    pub(super) groups: Vec<GroupId>,
}

/// A request for a host's unfinished offline restores, which a recovery coordinator of release 0.1.4 sends to every
/// survivor. The reply is always empty, since a serving host has none.
#[derive(Serialize, Deserialize)]
struct Minorities;

/// Answers recoveries, and tells each connecting host of the bans and their date. A banned host must stop, and a new
/// host lacks the bans.
pub(crate) fn serve(node: &Arc<Node>) {
    serve_methods(node);
    let weak = Arc::downgrade(node);
    node.host().calls.on_connect(move |host| weak.upgrade().into_iter().for_each(|node| notify(node, host)));
}

/// Tells `host` of the bans and their date. The notice is sent repeatedly, because a banned host's acknowledgement is
/// dropped like all its other frames.
fn notify(node: Arc<Node>, host: HostId) {
    let mut stores = node.host().stores.recoveries.bans();
    // A new host has never met the lost hosts, and so knows none of their stores. The ban of an unknown store ends once
    // its host is back with a new store.
    stores.retain(|(_, store)| !store.is_zero());
    stores.extend(node.host().banned_hosts().into_iter().map(|lost| (lost, StoreId::ZERO)));
    let date = Date { unix_nanos: node.host().stores.timeline.decided_at() };
    if (stores.is_empty() && date.unix_nanos == 0) || host == node.rpc().id() {
        return;
    }
    Arc::clone(&node).spawn(async move {
        let notice = Ban { stores };
        for attempt in 0..NOTICES_MAX {
            if node.sleep(NOTICE_PAUSE * (1 << attempt)).await.is_err() {
                return;
            }
            let (rpc, timeout) = (node.rpc(), NOTICE_PAUSE * (8 << attempt));
            let is_dated = !rpc.call(host, &date, timeout).await.is_err_and(|error| error.is_transient());
            let is_told = notice.stores.is_empty() || rpc.call(host, &notice, timeout).await == Ok(Ok(()));
            if is_dated && is_told {
                return;
            }
        }
    });
}

async fn ping(_: Arc<Node>, _: Ping, _: Context) -> Result<()> {
    Ok(())
}

async fn check(node: Arc<Node>, Check { lost }: Check, _: Context) -> Result<Checked> {
    let host = node.host();
    if let Some(problem) = host.timeline_status().problem {
        return Err(ClusterError::Failed { host: node.rpc().id(), reason: problem.to_string() });
    }
    let unbanned: Vec<_> = lost.iter().copied().filter(|lost| !host.is_banned(*lost)).collect();
    for (lost, responds) in FanOut::new(unbanned.clone(), |lost| responds(&node, lost)).all().await {
        if responds? {
            return Err(ClusterError::LostHostAnswers(lost));
        }
    }
    if host.lifecycle.has_failed() {
        let reason = host.lifecycle.failure().unwrap_or_else(|| "it has stopped serving".to_owned());
        return Err(ClusterError::Failed { host: node.rpc().id(), reason });
    }
    let mut stores = super::stores::recorded(&node, &unbanned).await?;
    stores.extend(lost.into_iter().map(|lost| (lost, host.last_store_of(lost))));
    Ok(Checked { hosts: node.hosts(), stores: stores.into_iter().collect() })
}

/// Whether a host shows any sign of life.
async fn responds(node: &Node, peer: HostId) -> Result<bool> {
    let (rpc, until) = (node.rpc(), node.rpc().after(PING_TIMEOUT));
    if matches!(rpc.call(peer, &Ping, PING_TIMEOUT).await, Ok(_) | Err(CallError::NoService)) {
        return Ok(true);
    }
    // Keep polling until the ping's deadline, because a connection that works in only one direction takes that long to
    // be recognized as faulty.
    while !node.host().responds_despite_fault(peer) {
        if node.host().peer_level(peer).is_none() || rpc.now() >= until {
            return Ok(false);
        }
        node.sleep(POLL).await?;
    }
    Ok(true)
}

async fn ban(node: Arc<Node>, Ban { stores }: Ban, _: Context) -> Result<()> {
    let host = Arc::clone(node.host());
    on_pool(&node, move |_| host.ban(&stores)).await?;
    // A banned host may have connected since the check.
    node.host().banned_hosts().into_iter().for_each(|host| notify(Arc::clone(&node), host));
    Ok(())
}

async fn date(node: Arc<Node>, Date { unix_nanos }: Date, _: Context) -> Result<()> {
    let host = Arc::clone(node.host());
    on_pool(&node, move |_| host.stores.timeline.decide(unix_nanos)).await
}

async fn last_starts(node: Arc<Node>, LastStarts { hosts }: LastStarts, _: Context) -> Result<Vec<(HostId, u64)>> {
    let start = |host| Some((host, node.host().stores.standing(host)?.incarnation));
    Ok(hosts.into_iter().filter_map(start).filter(|(_, incarnation)| *incarnation != 0).collect())
}

async fn inspect(node: Arc<Node>, Inspect { groups }: Inspect, call: Context) -> Result<Vec<Inspected>> {
    let host = Arc::clone(node.host());
    // If an order for that epoch exists, a replica in an earlier epoch may be a new member that has yet to hear from
    // the group.
    let is_new = |group, epoch| host.stores.recoveries.order(group).is_none_or(|order| order.epoch < epoch);
    let stops =
        groups.iter().filter_map(|(group, epoch)| Some((*group, epoch.filter(|epoch| is_new(*group, *epoch))?)));
    stop_earlier(&node, stops.collect(), call.deadline).await?;
    let mut states = Vec::new();
    for (group, _) in groups {
        let state = loop {
            let (running, stored) = host.registry.find(group);
            let Some(running) = running else { break stored };
            if let Ok(pending) = running.request(call.deadline, |reply| AdminRequest::Log(LogRequest::Stored(reply)))
                && let Ok(state) = pending.await
            {
                break Some(state);
            }
            // A replica whose state machine has failed is closed but stays loaded, so stop it in order to read its
            // stored state.
            if running.is_closed() {
                stop_earlier(&node, vec![(group, GroupEpoch(u64::MAX))], call.deadline).await?;
            }
            pause(&node, call.deadline, group).await?;
        };
        states.push((group, state));
    }
    let describe = move |starter: &Starter| {
        let one = |(group, state): (GroupId, Option<longboat_logdb::GroupState>)| {
            let mut destroyed = state.as_ref().map(|state| state.bootstrap.gone.clone()).unwrap_or_default();
            destroyed.extend(state.iter().filter(|s| s.quarantined.is_some()).map(|state| state.bootstrap.replica));
            let log = state.filter(|s| !s.removed && s.quarantined.is_none()).map(|state| starter.describe_log(state));
            let recoveries = &host.stores.recoveries;
            let successor = recoveries.successor(group).filter(|by| log.as_ref().is_some_and(|log| log.epoch < *by));
            let ending = successor.map(|by| EpochOrder::ending(group, by));
            let orders = ending.into_iter().chain(recoveries.order(group));
            let order = orders.max_by_key(|order| order.epoch);
            Inspected { group, log, destroyed, is_deleted: host.factories.is_deleted(group), order }
        };
        Ok(states.into_iter().map(one).collect())
    };
    on_pool(&node, describe).await
}

async fn accept(node: Arc<Node>, Accept { orders }: Accept, call: Context) -> Result<Vec<EpochOrder>> {
    orders::accept(&node, orders, call.deadline).await
}

async fn execute(node: Arc<Node>, Execute { orders }: Execute, call: Context) -> Result<Vec<(GroupId, String)>> {
    let (host, confirmed) = (Arc::clone(node.host()), orders.clone());
    on_pool(&node, move |_| host.stores.recoveries.confirm(&confirmed)).await?;
    // Start parents before their children, because a parent writes its children's snapshots.
    let parents = orders.iter().map(|order| (order.group, order.epoch));
    let groups: Vec<_> = parents.chain(orders.iter().flat_map(|order| order.children.clone())).collect();
    let is_joining = |group| node.host().hosted_replica(group).is_some_and(|own| own.membership.hosts.is_empty());
    let joining = groups[orders.len()..].iter().filter(|(child, _)| is_joining(*child));
    stop_earlier(&node, groups[..orders.len()].iter().chain(joining).copied().collect(), call.deadline).await?;
    let mut failures = Vec::new();
    for &(group, _) in &groups {
        let reason = match on_pool(&node, move |starter| Ok(starter.start_recovered(group))).await? {
            Ok(()) => continue,
            // Another coordinator is already starting the replica.
            Err(StartError::AlreadyStarted(_)) => {
                while on_pool(&node, move |starter| Ok(is_busy(starter.start_recovered(group)))).await? {
                    pause(&node, call.deadline, group).await?;
                }
                continue;
            }
            Err(StartError::NoMachine(_)) => {
                "no factory manages its replica; restart that replica or its host, then repeat the recovery".to_owned()
            }
            Err(error) => error.to_string(),
        };
        failures.push((group, reason));
    }
    for (group, epoch) in groups {
        // Wait until the group has elected a leader, because the election makes the records of the new epoch durable.
        while let Some(replica) = node.host().group(group).filter(|r| r.epoch() == epoch && r.leader().is_none()) {
            if let Some(error) = replica.refusal() {
                failures.push((group, error.to_string()));
                break;
            }
            pause(&node, call.deadline, group).await?;
        }
    }
    Ok(failures)
}

fn is_busy(started: std::result::Result<(), StartError>) -> bool {
    matches!(started, Err(StartError::AlreadyStarted(_)))
}

async fn discard(node: Arc<Node>, Discard { replicas }: Discard, call: Context) -> Result<()> {
    for (group, replica, epoch) in replicas {
        if let Some(own) = node.host().hosted_replica(group).filter(|own| own.replica == replica && own.epoch < epoch)
            && let Err(error) = node.placement().discard(group, replica, own.epoch, call.deadline).await
        {
            tracing::warn!(%group, %replica, %error, "cannot delete a replica that a recovery has superseded");
        }
    }
    Ok(())
}

async fn peek(node: Arc<Node>, Peek { after }: Peek, _: Context) -> Result<GroupPage> {
    node.catalog()?.local_groups(after).await
}

async fn peek_merged(node: Arc<Node>, PeekMerged { groups }: PeekMerged, _: Context) -> Result<MergedGroups> {
    node.catalog()?.read_locally(&Query::Merged(groups)).await
}

async fn minorities(_: Arc<Node>, _: Minorities, _: Context) -> Result<Vec<GroupId>> {
    Ok(Vec::new())
}
