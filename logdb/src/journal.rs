//! The journal: a write-ahead log shared by all groups of a host.
//!
//! The journal is a chain of segments. A segment holds records, each made durable by one write and one sync, and a
//! record holds one frame per [`crate::Update`]. A full segment is sealed with a footer that indexes and summarizes its
//! frames. Segment files are recycled; each *use* of a file has its own number and random ID.

mod arena;
mod buffer;
pub(crate) mod effect;
pub(crate) mod format;
pub(crate) mod frame;
pub(crate) mod in_place;
pub(crate) mod pool;
pub(crate) mod prealloc;
pub(crate) mod segment;
pub(crate) mod writer;
