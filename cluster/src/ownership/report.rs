//! The call with which a host lists the descriptors of its replicas. It involves no worker, and wakes no group.

use crate::Node;
use crate::rpc::{Method, Rpc};
use longboat_engine::GroupShared;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Term};
use longboat_rsm::RangeDescriptor;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The size at which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// What a row counts besides its names and keys.
const ROW_BYTES: usize = 64;

#[derive(Serialize, Deserialize)]
struct ListRanges {
    after: Option<GroupId>,
}

impl Method for ListRanges {
    const ID: u8 = 161;
    /// The rows, and the group after which the next page starts.
    type Reply = (Vec<Row>, Option<GroupId>);
}

/// A replica that has a descriptor, or may have one.
#[derive(Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) group: GroupId,
    pub(super) factory: Option<String>,
    /// `None` if it is stopped, or has yet to load its state.
    pub(super) state: Option<State>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub(super) descriptor: RangeDescriptor,
    pub(super) epoch: GroupEpoch,
    /// Its term, if it leads.
    pub(super) leads_in: Option<Term>,
    /// The descriptor is at least this new.
    pub(super) applied: Index,
    pub(super) last: Index,
    /// The index of the split that created the group, or zero.
    pub(super) split: Index,
    pub(super) size: Option<u64>,
}

pub(crate) fn serve(node: &Node) {
    node.serve(|node, ListRanges { after }, _| async move {
        let mut groups = node.host().registry.groups();
        groups.retain(|group| Some(*group) > after && !node.host().factories.is_catalog(*group));
        groups.sort_unstable();
        groups.dedup();
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for row in groups.into_iter().filter_map(|group| row(&node, group)) {
            let keys = |it: &RangeDescriptor| it.space.len() + it.start.len() + it.end.as_ref().map_or(0, Vec::len);
            bytes += ROW_BYTES + row.state.as_ref().map_or(0, |state| keys(&state.descriptor));
            let group = row.group;
            rows.push(row);
            if bytes >= PAGE_BYTES {
                return (rows, Some(group));
            }
        }
        (rows, None)
    });
}

fn row(node: &Node, group: GroupId) -> Option<Row> {
    let host = node.host();
    let Some(replica) = host.group(group) else {
        return Some(Row { group, factory: Some(host.hosted_replica(group)?.machine?), state: None });
    };
    let factory = || host.factories.machine_of(group, replica.replica);
    let (applied, last) = (replica.published.applied(), replica.published.last());
    if replica.witness {
        return None;
    } else if !is_loaded(&replica, applied) {
        return Some(Row { group, factory: Some(factory()?), state: None });
    }
    let descriptor = RangeDescriptor::clone(&*replica.descriptor()?);
    let leads_in = replica.leader().filter(|(_, leader)| *leader == replica.replica).map(|(term, _)| term);
    let (split, size) = (replica.lineage().parent().map_or(Index::ZERO, |link| link.index), node.sizes.of(group));
    let state = State { descriptor, epoch: replica.epoch(), leads_in, applied, last, split, size };
    Some(Row { group, factory: factory(), state: Some(state) })
}

/// Until then its storage may be that of an earlier epoch.
fn is_loaded(replica: &GroupShared, applied: Index) -> bool {
    !applied.is_zero() && applied >= replica.published.snapshot() && !replica.machine.is_lost()
}

/// Returns a host's rows, or `None` unless it sends them all. A build without the call has no descriptors.
pub(super) async fn fetch(rpc: &Rpc, host: HostId, timeout: Duration) -> Option<Vec<Row>> {
    let (mut rows, mut after) = (Vec::new(), None);
    loop {
        let (page, next) = match rpc.ask(host, &ListRanges { after }, timeout).await {
            Err(CallError::NoService | CallError::OlderBuild) => Default::default(),
            page => page.ok()?,
        };
        rows.extend(page);
        if next <= after {
            return Some(rows);
        }
        after = next;
    }
}
