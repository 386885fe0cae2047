//! What a range knows about itself. It is replicated state, which only its group's log changes.
//!
//! Invariant: of two descriptors that overlap, the later one has the higher generation.

use crate::span::Span;
use longboat::{GroupId, Index};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) span: Span,
    pub(crate) generation: u64,
    pub(crate) state: State,
    /// The application has asked for the boundary at the span's start.
    pub(crate) is_fixed: bool,
    /// The group that it split off, and the index of that split.
    pub(crate) parent: Option<(GroupId, Index)>,
}

/// Which requests a range accepts. It is stored, so new variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    Serving,
}

impl Descriptor {
    /// The only range of a new key space.
    pub(crate) const FIRST: Self =
        Self { span: Span::ALL, generation: 1, state: State::Serving, is_fixed: true, parent: None };

    /// Whether a request for `span` belongs here. An empty span belongs to the range of its start.
    pub(crate) fn owns(&self, span: &Span) -> bool {
        self.span.contains(span.start()) && self.span.covers(span)
    }

    /// The two halves after the entry of `group` at `index` has split it at `key`.
    pub(crate) fn split(&self, key: &[u8], group: GroupId, index: Index) -> (Self, Self) {
        let next = Self { generation: self.generation + 1, ..self.clone() };
        let left = Self { span: self.span.before(key), ..next.clone() };
        (left, Self { span: self.span.starting_at(key), is_fixed: false, parent: Some((group, index)), ..next })
    }
}

/// One range of a key space, from [`Ranges::list`](crate::Ranges::list).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeInfo {
    /// The Raft group that replicates it.
    pub group: GroupId,
    /// Its keys.
    pub span: Span,
    /// Whether its start is a fixed boundary. See [`Ranges::split_at`](crate::Ranges::split_at).
    pub is_fixed: bool,
    /// The size of its keys and values when it was last measured, unless it has split since.
    pub bytes: Option<u64>,
}
