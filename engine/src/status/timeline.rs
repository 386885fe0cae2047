//! What a host reports about its timeline: the history that the last offline restore of its cluster has started.

use crate::status::named_enum;
use longboat_raft::HostId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The random ID of a cluster that a release up to 0.1.4 has restored offline. It is zero for any other cluster, and
/// serializes as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TimelineId(pub(crate) u64);

impl TimelineId {
    /// The timeline of a cluster that was never restored offline.
    pub const ZERO: Self = Self(0);

    /// The ID as a number.
    pub fn bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<TimelineId> for String {
    fn from(id: TimelineId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for TimelineId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

named_enum! {
    /// Whether a host's timeline lets it serve.
    TimelineState {
        /// The host serves together with the other hosts of its timeline.
        Serving = "serving",
        /// An earlier release has begun to restore the host offline, and has not finished. The host does not serve.
        Waiting = "waiting",
        /// The host has missed a restore, and has stopped serving.
        Replaced = "replaced",
    }
}

/// Why a host takes no part in a timeline. The texts are for people, and may change between releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimelineProblem {
    /// The host.
    pub host: HostId,
    /// What is wrong.
    pub cause: String,
    /// What to do about the problem.
    pub remedy: String,
}

impl fmt::Display for TimelineProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

/// A host's timeline, and the peers that are on another timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimelineStatus {
    /// The timeline. `None` if the host was restored, and has never joined a timeline.
    pub id: Option<TimelineId>,
    /// Whether the host serves.
    pub state: TimelineState,
    /// Why the host does not serve.
    pub problem: Option<TimelineProblem>,
    /// The peers with which the host exchanges nothing, sorted.
    pub refused: Vec<TimelineProblem>,
}

impl Default for TimelineStatus {
    fn default() -> Self {
        Self { id: Some(TimelineId::ZERO), state: TimelineState::Serving, problem: None, refused: Vec::new() }
    }
}
