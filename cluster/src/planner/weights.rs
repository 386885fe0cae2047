//! Converts the sizes of groups into the load that their replicas put on a host, and the disk space that they take.
//!
//! If no group has a size, every replica weighs 1. Otherwise weights are relative to the mean size, so that no sum
//! overflows, whatever unit the application uses.

use super::{GroupLayout, Layout};
use longboat_raft::{HostId, ReplicaKind};
use std::collections::BTreeMap;

/// The weight of a group of the mean size.
const MEAN: usize = 64;
/// The weight of a witness or an empty group, which still costs memory and messages.
const LEAST: usize = 4;
/// If groups have sizes, hosts count as balanced while their loads differ by at most the highest load divided by this
/// number. So growing groups do not cause constant moves.
const TOLERANCE_SHARE: usize = 10;

/// Keeps the sums of sizes from overflowing.
const BYTES_MAX: u64 = 1 << 42;

/// A group's reported size.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    reported: Option<u64>,
    /// Only the range store is known to report bytes.
    is_in_bytes: bool,
}

/// The load and disk space that one replica adds to its host.
#[derive(Clone, Copy)]
pub(super) struct Footprint {
    pub(super) weight: usize,
    /// The replica's size in bytes, or zero if the size is unknown.
    pub(super) bytes: i64,
}

impl Size {
    pub(super) fn of(group: &GroupLayout) -> Self {
        Self { reported: group.size, is_in_bytes: group.is_range() }
    }
}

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

    pub(super) fn footprint(self, size: Size, kind: ReplicaKind) -> Footprint {
        let mean = || (self.total / self.reported.max(1)) as u64;
        let bytes =
            if size.is_in_bytes && kind != ReplicaKind::Witness { size.reported.unwrap_or_else(mean) } else { 0 };
        Footprint { weight: self.weight(size.reported, kind), bytes: bytes.min(BYTES_MAX) as i64 }
    }

    fn weight(self, size: Option<u64>, kind: ReplicaKind) -> usize {
        match size {
            _ if self.total == 0 => 1,
            _ if kind == ReplicaKind::Witness => LEAST,
            Some(size) => LEAST.max((u128::from(size) * self.reported * MEAN as u128 / self.total) as usize),
            None => MEAN,
        }
    }

    /// The largest difference in load between two hosts that is not worth a move.
    pub(super) fn tolerance(self, highest_load: usize) -> usize {
        if self.total == 0 { 1 } else { highest_load / TOLERANCE_SHARE }
    }

    /// The load of each host, as it will be once the changes under way have finished.
    pub(super) fn loads(self, layout: &Layout) -> BTreeMap<HostId, usize> {
        layout.sum_by_host(|group, member| self.weight(group.size, member.kind))
    }

    /// The bytes of each host's ranges, once the changes under way have finished.
    pub(super) fn range_bytes(self, layout: &Layout) -> BTreeMap<HostId, i64> {
        let mut sums = BTreeMap::new();
        for group in layout.groups.values().filter(|group| group.is_range()) {
            for member in group.members.iter().filter(|member| !group.is_outgoing(member)) {
                *sums.entry(member.host).or_default() += self.footprint(Size::of(group), member.kind).bytes;
            }
        }
        sums
    }
}
