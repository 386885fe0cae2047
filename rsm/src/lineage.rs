//! The splits that link a group to its parent and its children, and the group's lease setting, which is stored with them.
//!
//! Like the cursors, the lineage is replicated state that snapshots include: it precedes their session section. Builds
//! below feature level 2 cannot read it, so the engine omits it until that level is finalized, and a lineage may lack
//! the splits that were applied before then.
//!
//! Invariant: children are sorted by the index of their split. A child stays listed after its deletion.

mod remains;
#[cfg(test)]
mod tests;

pub use remains::Remains;

use crate::descriptor::RangeDescriptor;
use crate::machine::MachineError;
use bytes::{Buf, BufMut};
use longboat_raft::{GroupId, Index, LEASE_NANOS_MAX};
use std::sync::Arc;

/// The feature level from which a lineage may be stored.
pub const LINEAGE_LEVEL: u32 = 2;
/// The number of children at which a group refuses to split again. They take 1 MiB in each snapshot.
pub const CHILDREN_MAX: usize = 65_536;
/// The first bytes of a session section that starts with a lineage.
const VERSION: [u8; 4] = 3u32.to_le_bytes();
/// The same, if a lease setting precedes the links.
const LEASE_VERSION: [u8; 4] = 4u32.to_le_bytes();
/// The size of an encoded group ID and index.
const LINK_BYTES: usize = 16;

/// A group that split off another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitChild {
    /// The new group.
    pub child: GroupId,
    /// The index of the split in the parent's log.
    pub index: Index,
}

/// The group that another one split off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitParent {
    /// The group that split.
    pub parent: GroupId,
    /// The index of the split in its log.
    pub index: Index,
}

/// A group's parent and children. Cheap to clone, and one word for a group that has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(Option<Arc<Links>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Links {
    parent: Option<SplitParent>,
    children: Vec<SplitChild>,
    lease_nanos: u64,
}

impl Lineage {
    /// The lineage with which a child of `parent` begins.
    pub(crate) fn of_child(parent: GroupId, index: Index) -> Self {
        Self(Some(Arc::new(Links { parent: Some(SplitParent { parent, index }), ..Links::default() })))
    }

    /// Whether it names no group and has no lease setting.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The group that this one split off.
    pub fn parent(&self) -> Option<SplitParent> {
        self.0.as_ref()?.parent
    }

    /// The groups that split off this one, oldest first.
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

    /// Records an accepted split. Replaying it changes nothing.
    pub fn add(&mut self, child: GroupId, index: Index) {
        if let Err(at) = self.find(index) {
            Arc::make_mut(self.0.get_or_insert_default()).children.insert(at, SplitChild { child, index });
        }
    }

    /// Forgets the split at `index`, which was assumed to be accepted but was refused.
    pub fn remove(&mut self, index: Index) {
        if let (Ok(at), Some(links)) = (self.find(index), &mut self.0) {
            Arc::make_mut(links).children.remove(at);
            self.0.take_if(|links| **links == Links::default());
        }
    }

    fn find(&self, index: Index) -> Result<usize, usize> {
        self.children().binary_search_by_key(&index, |child| child.index)
    }

    /// The session section that has this lineage before `tables`. An empty lineage adds nothing.
    pub(crate) fn prepend_to(&self, mut tables: Vec<u8>) -> Vec<u8> {
        let Some(links) = &self.0 else { return tables };
        let mut out = match links.lease_nanos {
            0 => VERSION.to_vec(),
            nanos => [&LEASE_VERSION[..], &nanos.to_le_bytes()].concat(),
        };
        out.put_u32_le(links.children.len() as u32);
        let parent = links.parent.map(|link| (link.parent, link.index)).unwrap_or_default();
        for (group, index) in std::iter::once(parent).chain(links.children.iter().map(|link| (link.child, link.index)))
        {
            out.put_u64_le(group.0);
            out.put_u64_le(index.0);
        }
        tables.splice(..0, out);
        tables
    }

    /// The lineage of a session section, and the tables that follow it. Skips a descriptor.
    pub(crate) fn split_off(section: &[u8]) -> Result<(Self, &[u8]), MachineError> {
        let (_, section) = RangeDescriptor::split_off(section)?;
        let invalid = |reason: &str| MachineError::Sessions(format!("lineage: {reason}"));
        let (lease_nanos, mut rest) = match section.split_first_chunk() {
            Some((&VERSION, rest)) => (0, rest),
            Some((&LEASE_VERSION, mut rest)) => {
                let nanos = rest.try_get_u64_le().ok().filter(|nanos| (1..=LEASE_NANOS_MAX).contains(nanos));
                (nanos.ok_or_else(|| invalid("invalid lease setting"))?, rest)
            }
            _ => return Ok((Self::default(), section)),
        };
        let bytes =
            rest.try_get_u32_le().ok().and_then(|count| (count as usize).checked_add(1)?.checked_mul(LINK_BYTES));
        let (links, tables) =
            bytes.and_then(|bytes| rest.split_at_checked(bytes)).ok_or_else(|| invalid("truncated"))?;
        let mut links =
            links.chunks_exact(LINK_BYTES).map(|mut link| (GroupId(link.get_u64_le()), Index(link.get_u64_le())));
        let parent = links.next().filter(|link| *link != Default::default());
        let links = Links {
            parent: parent.map(|(parent, index)| SplitParent { parent, index }),
            children: links.map(|(child, index)| SplitChild { child, index }).collect(),
            lease_nanos,
        };
        if links == Links::default() || !links.children.is_sorted_by(|one, next| one.index < next.index) {
            return Err(invalid("it is empty, or its children are not in order"));
        }
        Ok((Self(Some(Arc::new(links))), tables))
    }
}
