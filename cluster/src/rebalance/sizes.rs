//! The sizes of groups, which the application reports to its host, and the hosts' free space. A survey collects both.

use crate::planner::{Disk, GroupLayout, Layout};
use crate::rpc::{FanOut, Method, Rpc};
use crate::survey::service::CALL_TIMEOUT;
use crate::{Cluster, Node};
use longboat_raft::{GroupId, HostId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The most sizes in a reply: about 80 KB.
const PAGE_SIZES: usize = 4096;

/// The sizes that were reported on this host.
#[derive(Default)]
pub(crate) struct Sizes(Mutex<BTreeMap<GroupId, u64>>);

impl Sizes {
    pub(crate) fn of(&self, group: GroupId) -> Option<u64> {
        self.0.lock().get(&group).copied()
    }
}

impl Cluster {
    /// Tells the [planner](crate::planner) how large a group is, so that it evens out sizes instead of replica counts.
    ///
    /// Use any unit, but the same unit for all groups. Call this method on each host that runs the group, whenever the
    /// size has changed much. The call does not block. The planner uses the largest size that any host reports, and
    /// assumes the average size for a group without a report.
    ///
    /// A report lasts until the replica or its host stops. A report for a group that does not run here is ignored.
    pub fn report_size(&self, group: GroupId, size: u64) {
        let (is_running, mut sizes) = (self.node.host().group(group).is_some(), self.node.sizes.0.lock());
        let _ = if is_running { sizes.insert(group, size) } else { sizes.remove(&group) };
    }
}

/// Asks for a page of a host's sizes.
#[derive(Serialize, Deserialize)]
struct ListSizes {
    after: Option<GroupId>,
}

impl Method for ListSizes {
    const ID: u8 = 82;
    /// The sizes, and the group after which the next page starts.
    type Reply = (Vec<(GroupId, u64)>, Option<GroupId>);
}

/// Asks for a host's free disk space and its reserve, in bytes.
#[derive(Serialize, Deserialize)]
struct AskDisk;

impl Method for AskDisk {
    const ID: u8 = 91;
    type Reply = Option<(u64, u64)>;
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, AskDisk, _| async move {
        Some((node.host().budgets.disk_free_bytes()?, node.host().config.disk_reserve_bytes))
    });
    node.serve(|node, ListSizes { after }, _| async move {
        let mut sizes = node.sizes.0.lock();
        let following = sizes.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut page: Vec<_> = following.take(PAGE_SIZES).map(|(group, size)| (*group, *size)).collect();
        let next = page.get(PAGE_SIZES - 1).map(|(group, _)| *group);
        for (stopped, _) in page.extract_if(.., |(group, _)| node.host().group(*group).is_none()) {
            sizes.remove(&stopped);
        }
        (page, next)
    });
}

/// All sizes that `host` reports, or `None` if a page is missing.
async fn list_sizes(rpc: &Rpc, host: HostId) -> Option<Vec<(GroupId, u64)>> {
    let (mut sizes, mut after) = (Vec::new(), None);
    loop {
        let (page, next) = rpc.ask(host, &ListSizes { after }, CALL_TIMEOUT).await.ok()?;
        sizes.extend(page);
        if next <= after {
            return Some(sizes);
        }
        after = next;
    }
}

/// Adds to `layout` the largest size that its hosts report for each group, and their free space if there are ranges. A
/// host that fails to answer reports neither.
pub(super) async fn collect(rpc: &Rpc, layout: &mut Layout) {
    let has_ranges = layout.groups.values().any(GroupLayout::is_range);
    let of_host = |host| async move {
        let space = has_ranges.then(|| rpc.ask(host, &AskDisk, CALL_TIMEOUT));
        let Some(sizes) = list_sizes(rpc, host).await else { return (Vec::new(), None) };
        let Some(space) = space else { return (sizes, None) };
        (sizes, space.await.ok().flatten())
    };
    let up = Vec::from_iter(layout.hosts.iter().filter(|(_, host)| host.up).map(|(id, _)| *id));
    for (host, (sizes, space)) in FanOut::new(up, of_host).all().await {
        let mut range_bytes = 0_u64;
        for (id, size) in sizes {
            let Some(group) = layout.groups.get_mut(&id) else { continue };
            group.size = group.size.max(Some(size));
            range_bytes = range_bytes.saturating_add(if group.is_range() { size } else { 0 });
        }
        let disk = space.map(|(free_bytes, reserve_bytes)| Disk::new(range_bytes, free_bytes, reserve_bytes));
        layout.hosts.entry(host).and_modify(|host| host.disk = disk);
    }
}
