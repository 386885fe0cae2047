//! What a range knows about itself. The descriptor is replicated state. Only the group's log or a new epoch changes it.
//!
//! Invariants: every change raises the version. A range's first key never changes.

use crate::model::span::Span;
use longboat::{GroupEpoch, GroupId, Index, RangeDescriptor, RangeState, StreamPosition};
use serde::{Deserialize, Serialize};
use std::time::Duration;

pub(crate) const FIRST_EPOCH: GroupEpoch = GroupEpoch(1);
/// Precedes every epoch.
const NO_EPOCH: GroupEpoch = GroupEpoch(0);
/// A range that passes the check of key ownership gets a higher tenure (see `Standing::tenure`) than this value.
/// Without a check, billions of merges would be needed to reach this value.
pub(crate) const CHECKED_TENURE: u64 = 1 << 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) span: Span,
    pub(crate) generation: u64,
    #[serde(with = "unless_first")]
    pub(crate) standing: Standing,
    /// The application has asked for the boundary at the span's start.
    pub(crate) is_fixed: bool,
    /// The group that this range was split off from, and the index of that split.
    pub(crate) parent: Option<(GroupId, Index)>,
}

/// The part of a descriptor that says whether the range may serve its keys, and how it ranks against other ranges that
/// claim them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) state: State,
    pub(crate) epoch: GroupEpoch,
    /// The *tenure* is a number that ranks the copies of a key after a recovery. It rises when keys return to service
    /// or change groups in a merge.
    pub(crate) tenure: u64,
    /// The first key and the tenure of the span that a Commit has added, until the Commit is known to be final.
    pub(crate) annex: Option<(Vec<u8>, u64)>,
    /// The parent's epoch at their split. The value is [`NO_EPOCH`] after a revival, since watches no longer reach this
    /// range through that split.
    parent_epoch: GroupEpoch,
    /// The child of the range's latest split. Other hosts may not know of this child yet.
    pub(crate) last_child: Option<GroupId>,
}

/// Which requests a range accepts. The state is stored, so new variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    /// Only in this state does a range split, change its boundary or enter a merge.
    Serving,
    /// The target of a merge, before and after its decision. The target keeps serving.
    Reserved(Box<Merge>),
    Committed(Box<Merge>),
    Aborted(Box<Merge>),
    /// The source of a merge.
    Frozen(Box<Merge>),
    /// The range does not serve until a check has shown that no other range owns its keys.
    Checking,
    /// Another range has taken this range's keys. This range keeps its rows and sessions.
    Retired,
    /// The range will never serve again, and may be deleted.
    Sealed,
    /// The range is retired, and a check has found that another range has newer rows for this range's first key.
    Superseded,
}

/// Identifies one state of a descriptor, for conditional steps. It includes the epoch, because a recovery can reuse
/// generation numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) epoch: GroupEpoch,
    pub(crate) generation: u64,
}

/// One attempt of the *target* to absorb its right neighbour, the *source*. The whole value is the merge's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Merge {
    pub(crate) target: GroupId,
    pub(crate) target_version: Version,
    pub(crate) source: GroupId,
    pub(crate) source_version: Version,
    pub(crate) source_span: Span,
    pub(crate) source_tenure: u64,
    /// How long the merge's driver may take for each step.
    pub(crate) timeout: Duration,
}

impl Standing {
    const FIRST: Self = Self {
        state: State::Serving,
        epoch: FIRST_EPOCH,
        tenure: 0,
        annex: None,
        parent_epoch: FIRST_EPOCH,
        last_child: None,
    };
}

impl State {
    /// The state as the cluster's tools see it.
    pub(crate) fn published(&self) -> RangeState {
        match self {
            Self::Serving => RangeState::Serving,
            Self::Reserved(_) | Self::Committed(_) | Self::Aborted(_) => RangeState::Merging,
            Self::Frozen(_) => RangeState::Frozen,
            Self::Checking => RangeState::Checking,
            Self::Retired | Self::Superseded | Self::Sealed => RangeState::Retired,
        }
    }

    /// Whether the range serves its keys, or may resume serving them without first being revived.
    pub(crate) fn claims(&self) -> bool {
        self.published() != RangeState::Retired
    }

    /// The merge that the range takes part in.
    pub(crate) fn merge(&self) -> Option<&Merge> {
        match self {
            Self::Reserved(merge) | Self::Committed(merge) | Self::Aborted(merge) | Self::Frozen(merge) => Some(merge),
            Self::Serving | Self::Checking | Self::Retired | Self::Superseded | Self::Sealed => None,
        }
    }
}

impl Descriptor {
    /// The only range of a new key space.
    pub(crate) const FIRST: Self =
        Self { span: Span::ALL, generation: 1, standing: Standing::FIRST, is_fixed: true, parent: None };

    /// An empty range for the gap at `start`. The range has the lowest tenure, so its check makes it give up the keys
    /// from the next range on.
    pub(crate) fn for_gap(start: Vec<u8>) -> Self {
        let standing = Standing { state: State::Checking, ..Standing::FIRST };
        Self { span: Span::new(start, None), standing, ..Self::FIRST }
    }

    /// Whether some of the range's keys have returned to service through a check, as after a restore, a recovery or a
    /// gap. The tenure shows this, because splits and merges pass the tenure on.
    pub(crate) fn has_checked_keys(&self) -> bool {
        self.highest_tenure() > CHECKED_TENURE
    }

    pub(crate) fn state(&self) -> &State {
        &self.standing.state
    }

    pub(crate) fn is_idle(&self) -> bool {
        *self.state() == State::Serving
    }

    pub(crate) fn version(&self) -> Version {
        Version { epoch: self.standing.epoch, generation: self.generation }
    }

    /// The range's parent, and the position of their split in the parent's change stream.
    pub(crate) fn origin(&self) -> Option<(GroupId, StreamPosition)> {
        self.parent.map(|(parent, index)| (parent, StreamPosition::new(self.standing.parent_epoch, index)))
    }

    /// Whether a restore, a recovery or a revival has brought the range back. No split announces such a range.
    pub(crate) fn has_returned(&self) -> bool {
        self.standing.epoch > FIRST_EPOCH || self.standing.parent_epoch == NO_EPOCH
    }

    pub(crate) fn note_revival(&mut self) {
        self.standing.parent_epoch = NO_EPOCH;
    }

    /// Whether a request for `span` belongs here. An empty span belongs to the range of its start.
    pub(crate) fn owns(&self, span: &Span) -> bool {
        self.span.contains(span.start()) && self.span.covers(span)
    }

    pub(crate) fn published(&self, space: &str) -> RangeDescriptor {
        let (start, end) = (self.span.start().to_vec(), self.span.end().map(<[u8]>::to_vec));
        RangeDescriptor::new(space, start, end, self.generation).with_state(self.state().published())
    }

    /// The two halves after the entry of `group` at `index` has split the range at `key`.
    pub(crate) fn split(&self, key: &[u8], (group, index): (GroupId, Index), child: GroupId) -> (Self, Self) {
        let (generation, Standing { epoch, tenure, .. }) = (self.generation + 1, &self.standing);
        let kept = Standing { last_child: Some(child), ..self.standing.clone() };
        let left = Self { span: self.span.before(key), generation, standing: kept, ..*self };
        let standing = Standing { tenure: *tenure, parent_epoch: *epoch, ..Standing::FIRST };
        let (span, parent) = (self.span.starting_at(key), Some((group, index)));
        (left, Self { span, generation, standing, is_fixed: false, parent })
    }

    /// A recovery or a restore may have undone a step of a merge, or committed a step that was never committed before.
    /// So in a new epoch the range forgets its merge, and checks that it still owns its keys.
    pub(crate) fn in_epoch(&self, epoch: GroupEpoch) -> Self {
        let state = if self.state().claims() { State::Checking } else { self.state().clone() };
        Self { standing: Standing { state, epoch, ..self.standing.clone() }, ..self.clone() }
    }
}

/// Stores the standing of most ranges in one byte.
mod unless_first {
    use super::Standing;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(standing: &Standing, serializer: S) -> Result<S::Ok, S::Error> {
        Some(standing).filter(|standing| **standing != Standing::FIRST).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Standing, D::Error> {
        Ok(Option::deserialize(deserializer)?.unwrap_or(Standing::FIRST))
    }
}

/// One range of a key space, from [`Ranges::list`](crate::Ranges::list).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeInfo {
    /// The Raft group that replicates the range.
    pub group: GroupId,
    /// The range's keys.
    pub span: Span,
    /// Whether the range starts at a fixed boundary. See [`Ranges::split_at`](crate::Ranges::split_at).
    pub is_fixed: bool,
    /// The last measured size of the range's keys and values. `None` if the range has not been measured since its last
    /// split.
    pub bytes: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::codec::encode;

    #[test]
    fn states_are_read_and_written_unchanged() {
        let version = |epoch, generation| Version { epoch: GroupEpoch(epoch), generation };
        let merge = Box::new(Merge {
            target: GroupId(1),
            target_version: version(2, 3),
            source: GroupId(4),
            source_version: version(5, 6),
            source_span: Span::new(b"m".to_vec(), None),
            source_tenure: 7,
            timeout: Duration::from_secs(8),
        });
        let in_merge = |variant| vec![variant, 1, 2, 3, 4, 5, 6, 1, b'm', 0, 7, 8, 0];
        for (state, stored) in [
            (State::Serving, vec![0]),
            (State::Reserved(merge.clone()), in_merge(1)),
            (State::Committed(merge.clone()), in_merge(2)),
            (State::Aborted(merge.clone()), in_merge(3)),
            (State::Frozen(merge), in_merge(4)),
            (State::Checking, vec![5]),
            (State::Retired, vec![6]),
            (State::Sealed, vec![7]),
            (State::Superseded, vec![8]),
        ] {
            assert_eq!(encode(&state), stored);
            assert_eq!(postcard::from_bytes(&stored), Ok(state));
        }
    }
}
