//! Runs seeds: singly, in campaigns, reduced, or with planted bugs.

pub mod campaign;
#[cfg(feature = "plant")]
pub mod mutants;
pub mod reduce;
pub mod report;
pub mod timeline;
