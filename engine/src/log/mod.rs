//! Access to the log store: the write pipeline, the log writer, and reads that run off the step workers.

pub(crate) mod fetch;
pub mod inbox;
pub(crate) mod rewrite;
pub mod writer;
