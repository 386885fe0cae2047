//! A group's lineage: the splits that link the group to its parent and its children. The group's lease setting is
//! stored with the lineage.
//!
//! Like the cursors, the lineage is replicated state that snapshots include. In a snapshot, the lineage precedes the
//! session section. The lineage may lack splits made below feature level 2, because those levels stored no splits.
//!
//! Invariant: children are sorted by the index of their split. A child stays listed after its deletion, unless the
//! group supports merges and has split many times since that child's split.

mod remains;
#[cfg(test)]
mod tests;

pub use remains::{MemberStores, Remains};

use crate::descriptor::RangeDescriptor;
use crate::machine::MachineError;
use bytes::{Buf, BufMut};
use longboat_raft::{GroupId, Index, LEASE_NANOS_MAX};
use std::sync::Arc;

/// The number of children at which a group refuses to split again. That many children take 1.25 MiB in each snapshot.
pub const CHILDREN_MAX: usize = 65_536;
/// The most ancestors that a group remembers beyond its parent.
pub const ANCESTORS_MAX: usize = 32;
/// The most [prior splits](Lineage::prior_splits) that a group remembers.
pub const PRIOR_SPLITS_MAX: usize = 256;
/// The number of children that a group remembers if it [merges](crate::DiskMachine::MERGES). Such a group may split and
/// merge any number of times.
pub const MERGING_CHILDREN_MAX: usize = 64;
/// The first bytes of a session section that starts with a lineage.
const VERSION: [u8; 4] = 3u32.to_le_bytes();
/// Replaces `VERSION` if a lease setting precedes the links.
const LEASE_VERSION: [u8; 4] = 4u32.to_le_bytes();
/// Replaces `VERSION` in the format with nonces. In that format the lease setting may be zero, the earlier ancestors
/// follow the lease setting, and each link ends with a nonce.
const NONCE_VERSION: [u8; 4] = 8u32.to_le_bytes();
/// Replaces `NONCE_VERSION` if the prior splits follow the lease setting.
const PRIOR_VERSION: [u8; 4] = 9u32.to_le_bytes();
/// The encoded size of a link: a group ID and an index. The next constant is the size of a nonce.
const LINK_BYTES: usize = 16;
const NONCE_BYTES: usize = 4;

/// The child of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitChild {
    /// The new group.
    pub child: GroupId,
    /// The index of the split in the parent's log.
    pub index: Index,
    /// A random number that identifies the split, and that the child's lineage records too. Zero if the split preceded
    /// feature level 3.
    pub nonce: u32,
}

/// The parent of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitParent {
    /// The group that split.
    pub parent: GroupId,
    /// The index of the split in the parent's log.
    pub index: Index,
    /// A random number that identifies the split, and that the parent's lineage records too. Zero if the split preceded
    /// feature level 3.
    pub nonce: u32,
}

/// Whether two split records with the same child ID may describe the same split. A restored parent can repeat both the
/// ID and the index, so only the nonces can distinguish the splits.
pub fn nonces_agree(one: u32, other: u32) -> bool {
    one == other || one == 0 || other == 0
}

/// A group's parent and children. Cheap to clone, and only one word in size for a group without either.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(Option<Arc<Links>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Links {
    parent: Option<SplitParent>,
    /// The parent's own ancestors, nearest first. A restore or a deletion can erase every other record of these
    /// ancestors.
    earlier: Vec<SplitParent>,
    prior_splits: Vec<u32>,
    children: Vec<SplitChild>,
    lease_nanos: u64,
}

impl Links {
    fn has_nonces(&self) -> bool {
        self.parent.is_some_and(|link| link.nonce != 0) || self.children.iter().any(|link| link.nonce != 0)
    }
}

impl Lineage {
    /// The lineage with which a new child begins. `self` is the lineage of `parent`.
    pub(crate) fn of_child(&self, parent: GroupId, index: Index, nonce: u32) -> Self {
        // A split without a nonce may have been made below the feature level that stores ancestors, so its child
        // records no further ancestors.
        let earlier = self.ancestors().filter(|_| nonce != 0).take(ANCESTORS_MAX).collect();
        let own = self.children().iter().filter(|split| split.index < index).map(|split| split.nonce);
        let all = self.prior_splits().iter().copied().chain(own).chain([nonce]);
        let mut prior_splits = Vec::from_iter(all.filter(|it| *it != 0 && nonce != 0).rev().take(PRIOR_SPLITS_MAX));
        prior_splits.reverse();
        let parent = Some(SplitParent { parent, index, nonce });
        Self(Some(Arc::new(Links { parent, earlier, prior_splits, ..Links::default() })))
    }

    /// The nonces of the ancestors' splits, oldest first. For each ancestor, the list ends with the split that led
    /// towards this group. Only the last [`PRIOR_SPLITS_MAX`] nonces are kept, and a group with a descriptor keeps no
    /// nonces.
    pub fn prior_splits(&self) -> &[u32] {
        self.0.as_ref().map_or(&[], |links| &links.prior_splits)
    }

    pub(crate) fn forget_prior_splits(&mut self) {
        if let Some(links) = &mut self.0 {
            Arc::make_mut(links).prior_splits = Vec::new();
        }
    }

    /// Whether the lineage names no group and records no duration for read leases.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The group from which this group was split off.
    pub fn parent(&self) -> Option<SplitParent> {
        self.0.as_ref()?.parent
    }

    /// The splits that led to this group, nearest first. The list ends after a split without a nonce, or after
    /// [`ANCESTORS_MAX`] ancestors beyond the parent.
    pub fn ancestors(&self) -> impl Iterator<Item = SplitParent> + '_ {
        self.0.iter().flat_map(|links| links.parent.iter().chain(&links.earlier).copied())
    }

    /// The [ancestors](Self::ancestors) of `group`, each with the child that the ancestor split off. `self` must be the
    /// lineage of `group`.
    pub fn descent(&self, group: GroupId) -> impl Iterator<Item = (SplitParent, GroupId)> + '_ {
        self.ancestors().scan(group, |child, link| Some((link, std::mem::replace(child, link.parent))))
    }

    /// Whether this group created `child` by the split that `link` describes, judged by their nonces. Another split
    /// into the same child ID does not count.
    pub fn has_split(&self, link: SplitParent, child: GroupId) -> bool {
        self.children().iter().any(|split| split.child == child && nonces_agree(split.nonce, link.nonce))
    }

    /// The groups that were split off this group, oldest first.
    pub fn children(&self) -> &[SplitChild] {
        self.0.as_ref().map_or(&[], |links| &links.children)
    }

    /// The duration of the group's read leases; zero if it has none.
    pub fn lease_nanos(&self) -> u64 {
        self.0.as_ref().map_or(0, |links| links.lease_nanos)
    }

    pub(crate) fn set_lease_nanos(&mut self, nanos: u64) {
        Arc::make_mut(self.0.get_or_insert_default()).lease_nanos = nanos;
        self.0.take_if(|links| **links == Links::default());
    }

    /// Records an accepted split. Replaying the split changes nothing.
    pub fn add(&mut self, child: GroupId, index: Index, nonce: u32) {
        if let Err(at) = self.find(index) {
            Arc::make_mut(self.0.get_or_insert_default()).children.insert(at, SplitChild { child, index, nonce });
        }
    }

    /// Forgets the split at `index`, which was assumed to be accepted but was refused.
    pub fn remove(&mut self, index: Index) {
        if let (Ok(at), Some(links)) = (self.find(index), &mut self.0) {
            Arc::make_mut(links).children.remove(at);
            self.0.take_if(|links| **links == Links::default());
        }
    }

    /// Forgets all but the last `count` children.
    pub(crate) fn keep_last_children(&mut self, count: usize) {
        if let Some(links) = self.0.as_mut().filter(|links| links.children.len() > count).map(Arc::make_mut) {
            links.children.drain(..links.children.len() - count);
        }
    }

    fn find(&self, index: Index) -> Result<usize, usize> {
        self.children().binary_search_by_key(&index, |child| child.index)
    }

    /// Builds a session section that has this lineage, followed by `tables`. An empty lineage adds no bytes.
    pub(crate) fn prepend_to(&self, mut tables: Vec<u8>) -> Vec<u8> {
        let Some(links) = &self.0 else { return tables };
        let has_nonces = links.has_nonces();
        let mut out = match links.lease_nanos {
            nanos if !links.prior_splits.is_empty() => {
                let mut out = [&PRIOR_VERSION[..], &nanos.to_le_bytes()].concat();
                out.put_u32_le(links.prior_splits.len() as u32);
                links.prior_splits.iter().for_each(|nonce| out.put_u32_le(*nonce));
                out
            }
            nanos if has_nonces => [&NONCE_VERSION[..], &nanos.to_le_bytes()].concat(),
            0 => VERSION.to_vec(),
            nanos => [&LEASE_VERSION[..], &nanos.to_le_bytes()].concat(),
        };
        if has_nonces {
            out.put_u32_le(links.earlier.len() as u32);
        }
        out.put_u32_le(links.children.len() as u32);
        let parent = links.parent.map(|link| (link.parent, link.index, link.nonce)).unwrap_or_default();
        let children = links.children.iter().map(|link| (link.child, link.index, link.nonce));
        let earlier = links.earlier.iter().map(|link| (link.parent, link.index, link.nonce));
        for (group, index, nonce) in std::iter::once(parent).chain(earlier).chain(children) {
            out.put_u64_le(group.0);
            out.put_u64_le(index.0);
            if has_nonces {
                out.put_u32_le(nonce);
            }
        }
        tables.splice(..0, out);
        tables
    }

    /// The lineage of a session section, and the tables that follow it. Skips a descriptor.
    pub(crate) fn split_off(section: &[u8]) -> Result<(Self, &[u8]), MachineError> {
        let (_, section) = RangeDescriptor::split_off(section)?;
        let invalid = |reason: &str| MachineError::Sessions(format!("lineage: {reason}"));
        let has_prior = section.starts_with(&PRIOR_VERSION);
        let has_nonces = has_prior || section.starts_with(&NONCE_VERSION);
        let (lease_nanos, mut rest) = match section.split_first_chunk() {
            Some((&VERSION, rest)) => (0, rest),
            Some((&LEASE_VERSION | &NONCE_VERSION | &PRIOR_VERSION, mut rest)) => {
                let valid = u64::from(!has_nonces)..=LEASE_NANOS_MAX;
                let nanos = rest.try_get_u64_le().ok().filter(|nanos| valid.contains(nanos));
                (nanos.ok_or_else(|| invalid("invalid lease setting"))?, rest)
            }
            _ => return Ok((Self::default(), section)),
        };
        let prior_splits = if has_prior { take_prior_splits(&mut rest) } else { Some(Vec::new()) };
        let link_bytes = LINK_BYTES + if has_nonces { NONCE_BYTES } else { 0 };
        let earlier = if has_nonces { rest.try_get_u32_le().ok().map(|count| count as usize) } else { Some(0) };
        let earlier = earlier.filter(|count| *count <= ANCESTORS_MAX).ok_or_else(|| invalid("invalid ancestors"))?;
        let bytes = rest
            .try_get_u32_le()
            .ok()
            .and_then(|count| (count as usize).checked_add(1 + earlier)?.checked_mul(link_bytes));
        let (links, tables) =
            bytes.and_then(|bytes| rest.split_at_checked(bytes)).ok_or_else(|| invalid("truncated"))?;
        let mut links = links
            .chunks_exact(link_bytes)
            .map(|mut link| (GroupId(link.get_u64_le()), Index(link.get_u64_le()), link.try_get_u32_le().unwrap_or(0)));
        let parent = links.next().filter(|link| *link != Default::default());
        let ancestor = |(parent, index, nonce)| SplitParent { parent, index, nonce };
        let links = Links {
            parent: parent.map(ancestor),
            earlier: links.by_ref().take(earlier).map(ancestor).collect(),
            prior_splits: prior_splits.ok_or_else(|| invalid("invalid prior splits"))?,
            children: links.map(|(child, index, nonce)| SplitChild { child, index, nonce }).collect(),
            lease_nanos,
        };
        if links == Links::default() || !links.children.is_sorted_by(|one, next| one.index < next.index) {
            return Err(invalid("it is empty, or its children are not in order"));
        }
        if links.has_nonces() != has_nonces {
            return Err(invalid("the version does not match the nonces"));
        }
        Ok((Self(Some(Arc::new(links))), tables))
    }
}

fn take_prior_splits(bytes: &mut &[u8]) -> Option<Vec<u32>> {
    let count = bytes.try_get_u32_le().ok().filter(|count| (1..=PRIOR_SPLITS_MAX).contains(&(*count as usize)))?;
    (0..count).map(|_| bytes.try_get_u32_le().ok()).collect()
}
