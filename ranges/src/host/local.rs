//! `LocalRanges`: what a key space's task knows about the replicas of its host.

use super::machine::Space;
use crate::model::span::Span;
use longboat::{GroupId, Index};
use std::fmt;
use std::sync::Arc;

/// The replicas of one key space on one host. A [task](crate::RangeStore::task) uses them to share work between hosts.
pub struct LocalRanges(pub(super) Arc<Space>);

/// A range that the host leads.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LedRange {
    /// The range's group.
    pub group: GroupId,
    /// The range's keys.
    pub span: Span,
    /// The last log entry that the replica has applied. While the index stays the same, no row has changed.
    pub applied: Index,
}

impl LocalRanges {
    /// Lists the ranges that this host leads and that currently serve requests. The call reads only the host's memory.
    /// After an election, two hosts may briefly list the same range.
    pub fn led(&self) -> Vec<LedRange> {
        let led = |group| {
            let replica = self.0.replica(group)?;
            let range = replica.descriptor().filter(|range| range.state.serves())?;
            let span = Span::new(range.start.clone(), range.end.clone());
            Some(LedRange { group, span, applied: replica.published.applied() })
        };
        self.0.groups().into_iter().filter(|group| self.0.leads(*group)).filter_map(led).collect()
    }
}

impl fmt::Debug for LocalRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalRanges").field("space", &self.0.name).finish_non_exhaustive()
    }
}
