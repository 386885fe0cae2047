//! Access to the log store: the write pipeline, the log writer, and reads that run off the step workers.

pub(crate) mod fetch;
pub mod first_write;
pub mod inbox;
pub(crate) mod pipeline;
pub(crate) mod query;
pub(crate) mod reclaim;
pub(crate) mod rewrite;
mod sync_pace;
pub mod writer;
