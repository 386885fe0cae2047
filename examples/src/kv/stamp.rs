//! Marks results with the state machine that gave them, so that a host can tell which incarnation of a group has
//! answered.
//!
//! A restored group can have exactly the state of an earlier incarnation, so nothing that is replicated tells the two
//! apart. Invariant: a stamp is never stored, and all results with one stamp come from one epoch of one group.

use super::{Answer, Output};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};

/// The mark of one state machine. The default marks nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    id: u64,
    switch: Option<Arc<OnceLock<()>>>,
}

impl Stamp {
    /// A new stamp, which marks results once `switch` is set. Only hosts of feature level 3 can decode them.
    pub fn new(switch: &Arc<OnceLock<()>>) -> Self {
        Self { id: RandomState::new().hash_one(()), switch: Some(Arc::clone(switch)) }
    }

    /// The stamp for the state of a snapshot, which may begin another epoch.
    pub(super) fn renewed(&self) -> Self {
        self.switch.as_ref().map(Self::new).unwrap_or_default()
    }

    fn is_on(&self) -> bool {
        self.switch.as_ref().is_some_and(|switch| switch.get().is_some())
    }

    pub(super) fn output(&self, output: Output) -> Output {
        if self.is_on() { Output::Stamped(self.id, Box::new(output)) } else { output }
    }

    /// Marks only the answers about keys.
    pub(super) fn answer(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Value(_) | Answer::Number(_) if self.is_on() => Answer::Stamped(self.id, Box::new(answer)),
            answer => answer,
        }
    }
}

/// A result that may have a stamp.
pub trait Stamped: PartialEq + Sized {
    /// The result of a request that the group has refused.
    const MOVED: Self;

    /// Separates the stamp from the result.
    fn unstamp(self) -> (Option<u64>, Self);
}

impl Stamped for Output {
    const MOVED: Self = Self::Moved;

    fn unstamp(self) -> (Option<u64>, Self) {
        match self {
            Self::Stamped(stamp, output) => (Some(stamp), *output),
            output => (None, output),
        }
    }
}

impl Stamped for Answer {
    const MOVED: Self = Self::Moved;

    fn unstamp(self) -> (Option<u64>, Self) {
        match self {
            Self::Stamped(stamp, answer) => (Some(stamp), *answer),
            answer => (None, answer),
        }
    }
}
