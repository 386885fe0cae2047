//! The calls with which a backup takes its moment. Each goes to a host, and covers all of that host's replicas.

use crate::backup::SkippedGroup;
use crate::backup::service::Token;
use crate::rpc::Method;
use longboat_raft::{GroupEpoch, GroupId, Index};
use longboat_rsm::RangeState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The longest write pause that one `Hold` call can request. It bounds how long writes wait if the backup's coordinator
/// dies.
pub(super) const HOLD_LEASE: Duration = Duration::from_secs(1);

/// Gets a read index for each of these groups, and pins the state there unless an earlier pin has that state.
#[derive(Serialize, Deserialize)]
pub(super) struct Pin {
    pub(super) moment: Token,
    /// Rises with each call, so that a late call replaces no pin.
    pub(super) round: u32,
    /// The groups to pin, sorted.
    pub(super) groups: Vec<GroupId>,
    /// How long the read indexes may take.
    pub(super) patience: Duration,
}

impl Method for Pin {
    const ID: u8 = 180;
    type Reply = Result<Listing, String>;
}

/// A host's running replicas, except the catalog's.
#[derive(Serialize, Deserialize)]
pub(super) struct Listing {
    /// The full replicas of the requested groups.
    pub(super) rows: Vec<Row>,
    /// The groups that were not requested, with their histories.
    pub(super) others: Vec<(GroupId, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) group: GroupId,
    pub(super) history: u64,
    /// The state of the replica's range, if it has one.
    pub(super) state: Option<RangeState>,
    pub(super) leads: bool,
    pub(super) has_views: bool,
    pub(super) outcome: Outcome,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The entries through `through` are committed, and include all that were committed when the call arrived. None of
    /// them after `index` is a command or a split.
    Pinned {
        index: Index,
        through: Index,
    },
    /// The replica has its read index, but is in the middle of a split or an install.
    Busy,
    Failed(Box<SkippedGroup>),
}

/// Delays new commands of these groups, or of all groups if `groups` is `None`. A duration of zero ends the delay.
#[derive(Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) moment: Token,
    pub(super) groups: Option<BTreeSet<GroupId>>,
    pub(super) duration: Duration,
}

impl Method for Hold {
    const ID: u8 = 181;
    type Reply = ();
}

/// Makes the pins at these indexes outlast later changes. The reply lists the groups whose pin was kept.
#[derive(Serialize, Deserialize)]
pub(super) struct Keep {
    pub(super) moment: Token,
    pub(super) round: u32,
    pub(super) pins: Vec<(GroupId, Index)>,
}

impl Method for Keep {
    const ID: u8 = 182;
    type Reply = Vec<GroupId>;
}

/// Extends the life of a moment's pins, and releases the pins of the groups that the backup has already exported.
#[derive(Serialize, Deserialize)]
pub(super) struct Renew {
    pub(super) moment: Token,
    pub(super) exported: Vec<GroupId>,
}

impl Method for Renew {
    const ID: u8 = 183;
    type Reply = ();
}

/// Releases all pins of a moment.
#[derive(Serialize, Deserialize)]
pub(super) struct End(pub(super) Token);

impl Method for End {
    const ID: u8 = 184;
    type Reply = ();
}

/// The indexes at which a group has the state that it had at a moment.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::backup) struct PinnedSpan {
    pub(super) moment: Token,
    pub(in crate::backup) epoch: GroupEpoch,
    pub(in crate::backup) first: Index,
    pub(in crate::backup) last: Index,
}

impl PinnedSpan {
    pub(in crate::backup) fn contains(&self, epoch: GroupEpoch, index: Index) -> bool {
        epoch == self.epoch && (self.first..=self.last).contains(&index)
    }
}
