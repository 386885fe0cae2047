//! Decides whether this store may start a member of a group that was created by a split.
//!
//! A split records no store ID for a host that its proposer has never connected to. The member then belongs with the
//! parent's replica of the same ID. The parent's replica may have skipped the split by a snapshot, have been removed
//! since, or never have started.
//!
//! Ranges that merge forget their splits. But only the restore of a whole cluster leaves their members without a
//! recorded store ID, so those members belong on the store that the restore has written.

use super::Placement;
use crate::survey::{Links, recorded_store};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{GroupShared, HostedReplica, STORE_NOT_KNOWN, Starter};
use longboat_raft::{GroupId, History, Member, ReplicaId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most members that are remembered.
const MEMBERS_MAX: usize = 16 << 10;

/// The members without a recorded store ID that this store may start if they exist, although no replica of their parent
/// runs here.
#[derive(Default)]
pub(super) struct InheritedMembers(Mutex<BTreeSet<(GroupId, ReplicaId)>>);

impl InheritedMembers {
    fn insert(&self, group: GroupId, replica: ReplicaId) {
        let mut members = self.0.lock();
        // Most of these members were split off before their parent's replica joined. The lowest IDs tend to be the
        // oldest.
        if members.len() >= MEMBERS_MAX {
            members.pop_first();
        }
        members.insert((group, replica));
    }

    fn contains(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.0.lock().contains(&(group, replica))
    }
}

/// Whether a split has recorded no store ID for this member of a group.
pub(super) fn is_unnamed(history: History, member: Member) -> bool {
    member.store == STORE_NOT_KNOWN && history.epoch() == FIRST_EPOCH
}

impl Placement {
    /// Whether a member belongs on this store.
    pub(super) fn is_own(&self, (group, history): (GroupId, History), replica: ReplicaId, member: Member) -> bool {
        let is_parent = |local: &Arc<GroupShared>| {
            local.replica == replica && local.lineage().children().iter().any(|split| split.child == group)
        };
        let is_inherited =
            || self.inherited.contains(group, replica) || self.host.registry.running().iter().any(is_parent);
        member.host == self.id()
            && (member.store == self.host.incarnations.store() || (is_unnamed(history, member) && is_inherited()))
    }

    /// Notes the children that a replica has not started, before it is deleted. Blocks.
    pub(super) fn note_unstarted_children(&self, starter: &Starter, parent: GroupId, replica: ReplicaId) {
        for split in starter.readable_lineage(parent).unwrap_or_default().children() {
            if matches!(self.host.registry.find(split.child), (None, None)) {
                self.inherited.insert(split.child, replica);
            }
        }
    }

    /// Notes an inherited member of the group of `other`, whose lineage is `links`. A member is inherited if the same
    /// member of a more distant ancestor runs here and has made the split towards the group. A range's member is also
    /// inherited if this store was restored.
    pub(super) fn note_if_inherited(&self, other: &HostedReplica, replica: ReplicaId, links: &Links) {
        let is_inherited = links.ancestry().any(|(child, (parent, index), nonce)| {
            let Some(local) = self.host.group(parent).filter(|local| local.replica == replica) else { return false };
            // If the ancestor's member had a recorded store ID, the split would have copied it to the child. In that
            // case the child's member only happens to have the same ID.
            recorded_store(&local.membership(), replica).is_none()
                && Links::new(&local.lineage(), None).has_split(child, index, nonce)
        });
        if is_inherited || other.machine.as_ref().is_some_and(|machine| self.has_restored_range(machine)) {
            self.inherited.insert(other.group, replica);
        }
    }

    /// Whether a range of this factory runs here as a restore has imported it. The first range of a key space never
    /// merges away.
    fn has_restored_range(&self, machine: &str) -> bool {
        let factories = &self.host.factories;
        let is_restored = |local: &Arc<GroupShared>| {
            local.epoch() > FIRST_EPOCH
                && local.membership().hosts.get(&local.replica).is_some_and(|own| own.store == STORE_NOT_KNOWN)
                && factories.machine_of(local.group, local.replica).is_some_and(|own| own == machine)
        };
        factories.merges(machine) && self.host.registry.running().iter().any(is_restored)
    }
}
