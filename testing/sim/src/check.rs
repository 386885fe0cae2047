//! The invariant checkers that run after every step.

pub(crate) mod availability;
pub(crate) mod backups;
pub(crate) mod bounds;
pub(crate) mod by_hand;
pub(crate) mod changes;
pub(crate) mod membership;
pub mod oracle;
pub(crate) mod order;
pub mod recorder;
pub mod shadow;
pub(crate) mod splits;
pub(crate) mod timelines;
pub(crate) mod traffic;
