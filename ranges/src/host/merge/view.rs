//! Reads the descriptors of a key space as of one moment, by reading all groups until two passes are equal.
//!
//! Invariant: a group is left out only if it is sealed, the catalog records its deletion, or every host denies having
//! it. The catalog's list stands in for the hosts that do not answer. A recovery makes the catalog list the ranges of
//! those hosts before any range starts a check.

use crate::host::driver::Driver;
use crate::host::machine::Space;
use crate::model::descriptor::{Descriptor, State};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::Query;
use longboat::{GroupEpoch, GroupId};
use longboat_cluster::Node;
use longboat_cluster::catalog::{GroupState, HostState};
use longboat_cluster::rpc::Method;
use longboat_engine::HostShared;
use longboat_engine::calls::CallError;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The most reads in flight.
const READS_MAX: usize = 256;
const PASSES_MAX: u32 = 8;
/// After two unequal passes, each further pass keeps the hosts from splitting and merging. That suspension lasts this
/// long, multiplied by the number of earlier passes.
const HOLD: Duration = Duration::from_secs(1);

/// Each group's descriptor, or `None` for a group that may exist but has no running replica.
type Pass = BTreeMap<GroupId, Option<Descriptor>>;

/// Asks a host for every group of a key space that has any state on that host.
#[derive(Serialize, Deserialize)]
struct ListRanges {
    space: String,
    /// See [`Space::hold`].
    hold: Duration,
}

impl Method for ListRanges {
    const ID: u8 = 164;
    /// `None` if the host is closing.
    type Reply = Option<Vec<(GroupId, GroupEpoch)>>;
}

/// The node outlives its host, so it must not keep the store open.
pub(crate) fn serve(node: &Node, spaces: Vec<Weak<Space>>) {
    node.serve(move |node, ListRanges { space: name, hold }, _| {
        let spaces = spaces.iter().map(Weak::upgrade).collect::<Option<Vec<_>>>();
        async move {
            let Some(space) = spaces?.into_iter().find(|space| space.name == name) else { return Some(Vec::new()) };
            space.hold(hold.min(HOLD * PASSES_MAX));
            let host = Arc::clone(node.host());
            node.on_pool(move || list(&host, &space)).await.ok()
        }
    });
}

/// Lists the groups that have rows or a replica on this host. Both are needed: a split creates the child's rows before
/// its replica, whereas an import creates the replica before its rows.
fn list(host: &HostShared, space: &Space) -> Vec<(GroupId, GroupEpoch)> {
    let mut groups = BTreeMap::new();
    let stored = |((name, _, group), range): (&(String, _, GroupId), &Descriptor)| {
        (*name == space.name).then_some((*group, range.standing.epoch))
    };
    groups.extend(space.storage.directory().iter().filter_map(stored));
    let machine = Some(space.factory.clone());
    for group in host.factories.catalog().map(|file| file.groups()).unwrap_or_default() {
        let replica = host.hosted_replica(group).filter(|own| own.machine == machine && !own.is_blank());
        groups.extend(replica.map(|own| (group, own.epoch)));
    }
    Vec::from_iter(groups)
}

impl<M: RangeMachine> Driver<M> {
    pub(super) async fn view(&self) -> Result<BTreeMap<GroupId, Descriptor>> {
        let mut last = self.pass(&Pass::new(), Duration::ZERO).await?;
        for earlier in 0..PASSES_MAX {
            let next = self.pass(&last, HOLD * earlier).await?;
            if next == last {
                let stopped = |group| Error::new(ErrorKind::Timeout, format_args!("no replica of group {group} runs"));
                return next
                    .into_iter()
                    .map(|(group, range)| Ok((group, range.ok_or_else(|| stopped(group))?)))
                    .collect();
            }
            last = next;
        }
        Err(Error::new(ErrorKind::Timeout, "the ranges keep changing"))
    }

    /// Fails while a host lists `group`, or the catalog records it as live. The group may be on a host that nobody
    /// knows.
    pub(super) async fn confirm_deleted(&self, group: GroupId) -> Result<()> {
        if self.groups(&Pass::new(), Duration::ZERO).await?.contains_key(&group) {
            let remedy = format!(
                "if it is gone, run `longboat cluster delete-group {group}`, and then restore any keys that lack an owner"
            );
            return Err(Error::new(ErrorKind::Timeout, format_args!("no replica of group {group} answers; {remedy}")));
        }
        Ok(())
    }

    async fn pass(&self, previous: &Pass, hold: Duration) -> Result<Pass> {
        let (groups, mut pass) = (Vec::from_iter(self.groups(previous, hold).await?), Pass::new());
        for batch in groups.chunks(READS_MAX) {
            let read =
                |(group, _): &(GroupId, bool)| self.ranges.query::<Descriptor>(*group, Query::Status, REQUEST_TIMEOUT);
            let reads = Vec::from_iter(batch.iter().map(read));
            for (&(group, may_be_gone), read) in batch.iter().zip(reads) {
                let range = read.await?;
                if range.as_ref().map_or(!may_be_gone, |range| *range.state() != State::Sealed) {
                    pass.insert(group, range);
                }
            }
        }
        Ok(pass)
    }

    /// The groups that may exist, each with whether every host has denied having it.
    async fn groups(&self, previous: &Pass, hold: Duration) -> Result<BTreeMap<GroupId, bool>> {
        let (node, space) = (&self.node, &self.ranges.router.space);
        let mut catalog = self.catalog(REQUEST_TIMEOUT).await?;
        // A host that has just started may not have discovered the other hosts.
        let mut hosts = node.hosts();
        hosts.extend(catalog.summary.hosts.keys());
        let is_retired = |host| catalog.summary.hosts.get(&host).is_some_and(|it| it.state == HostState::Retired);
        hosts.retain(|host| *host == node.rpc().id() || !(is_retired(*host) || node.host().is_banned(*host)));

        let request = ListRanges { space: space.clone(), hold };
        let (mut listed, mut have_all_answered) = (BTreeSet::new(), true);
        for answer in node.rpc().call_all(hosts, &request, REQUEST_TIMEOUT).all().await.into_values() {
            have_all_answered &= matches!(answer, Ok(Some(_)) | Err(CallError::NoService));
            listed.extend(answer.ok().flatten().unwrap_or_default());
        }
        // The catalog's list omits the merged ranges, whose rows a host may still have.
        let unrecorded = listed.iter().map(|(group, _)| *group).filter(|group| !catalog.groups.contains_key(group));
        for group in BTreeSet::from_iter(unrecorded) {
            let record = self.cluster().group_record(group, REQUEST_TIMEOUT).await;
            catalog
                .groups
                .extend(record.map_err(Error::of_cluster)?.filter(|it| it.is_deleted()).map(|it| (group, it)));
        }
        listed.retain(|(group, epoch)| {
            !catalog.groups.get(group).is_some_and(|it| it.is_deleted() && it.epoch >= *epoch)
        });
        let named = BTreeSet::from_iter(previous.values().flatten().filter_map(|range| range.standing.last_child));
        let (mut groups, machine) = (BTreeMap::new(), Some(self.ranges.router.factory.clone()));
        for (group, record) in catalog.groups.iter().filter(|(_, record)| record.factory == machine) {
            if record.state == GroupState::Live || (named.contains(group) && !record.is_deleted()) {
                groups.insert(*group, have_all_answered);
            }
        }
        groups.extend(listed.into_iter().map(|(group, _)| (group, false)));
        Ok(groups)
    }
}
