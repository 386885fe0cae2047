//! Converts the sizes of groups into the load that their replicas put on a host.
//!
//! If no group has a size, every replica weighs 1. Otherwise weights are relative to the mean size, so that no sum
//! overflows, whatever unit the application uses.

use super::Layout;
use longboat_raft::{HostId, ReplicaKind};
use std::collections::BTreeMap;

/// The weight of a group of the mean size.
const MEAN: usize = 64;
/// The weight of a witness or an empty group, which still costs memory and messages.
const LEAST: usize = 4;
/// With sizes, hosts count as even within one part in this many, so that growing groups do not cause constant moves.
const TOLERANCE_SHARE: usize = 10;

#[derive(Clone, Copy)]
pub(super) struct Weights {
    /// The sum and the number of the reported sizes.
    total: u128,
    reported: u128,
}

impl Weights {
    pub(super) fn of(layout: &Layout) -> Self {
        let sizes = || layout.groups.values().filter_map(|group| group.size);
        Self { total: sizes().map(u128::from).sum(), reported: sizes().count() as u128 }
    }

    pub(super) fn weight(self, size: Option<u64>, kind: ReplicaKind) -> usize {
        match size {
            _ if self.total == 0 => 1,
            _ if kind == ReplicaKind::Witness => LEAST,
            Some(size) => LEAST.max((u128::from(size) * self.reported * MEAN as u128 / self.total) as usize),
            None => MEAN,
        }
    }

    /// The difference between two hosts that is not worth a move.
    pub(super) fn tolerance(self, highest_load: usize) -> usize {
        if self.total == 0 { 1 } else { highest_load / TOLERANCE_SHARE }
    }

    /// The load of each host, as it will be once the changes under way have finished.
    pub(super) fn loads(self, layout: &Layout) -> BTreeMap<HostId, usize> {
        layout.sum_by_host(|group, member| self.weight(group.size, member.kind))
    }
}
