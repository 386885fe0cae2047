//! The nonce of a split. It is random except for its highest bit, which says that the parent was no longer in its first
//! epoch.
//!
//! A group has only one first epoch, so the children whose nonce lacks this bit own disjoint key spans, even if their
//! parent is forgotten.

use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::group::GroupShared;
use longboat_rsm::lineage::Lineage;

const LATER_LIFE: u32 = 1 << 31;

/// Never zero, which stands for a split without a nonce.
pub(crate) fn draw(parent: &GroupShared) -> u32 {
    let random = (parent.host.nonce() as u32 & !LATER_LIFE).max(1);
    if parent.epoch() > FIRST_EPOCH { random | LATER_LIFE } else { random }
}

pub(crate) fn is_of_later_life(nonce: u32) -> bool {
    nonce & LATER_LIFE != 0
}

/// Whether the group descends from a split by a restored or recovered group.
pub(crate) fn may_be_forked(lineage: &Lineage) -> bool {
    lineage.ancestors().any(|split| is_of_later_life(split.nonce))
}
