//! Snapshot files: saving, publishing, recovering and transferring them. See `docs/internals/snapshot-format.md`.
//!
//! Invariants: a directory with its final name holds a complete, durable file. Unfinished directories end in `.tmp` and
//! are removed when their job fails or stops, or when the replica restarts. Checksums are verified before data reaches
//! a state machine and before a received file is made durable.
//!
//! A snapshot takes effect only once the log store records it. The caller writes that record after publication, and
//! only then compacts the log or acknowledges an install.

mod compression;
mod digest;
mod encoder;
mod error;
mod export;
mod external;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzzing;
mod import;
mod jobs;
mod live;
mod publish;
mod reader;
mod recover;
mod save;
mod spool;
mod stale_storage;
mod state_check;
mod store;
mod transfer;
mod verify;
mod writeback;
mod writer;

pub use digest::export_digest;
pub use error::SnapshotError;
pub use export::{
    Inspection, export_lineage, export_path, inspect_export, open_export, open_export_anywhere, open_export_with,
    verify_export,
};
pub use format::{
    BLOCK_BYTES, BLOCK_BYTES_MAX, Compression, Content, HEADER_BYTES_MAX, MachineKind, SESSION_TABLE_BYTES_MAX,
    SnapshotHeader, empty_file_bytes,
};
pub use import::{Keep, StagedImport};
pub use jobs::SharedMachine;
pub use live::LiveSnapshot;
pub use publish::{Publication, PublishJob};
pub use reader::{FileEntry, SnapshotReader};
pub use recover::{RecoverJob, RecoverTask};
pub use save::{Prepared, SaveJob, SaveTask, SavedSnapshot};
pub use spool::SpoolLimits;
pub use state_check::StateProof;
pub use store::SnapshotStore;
pub use transfer::{Appended, Chunk, IncomingSnapshot, OutgoingSnapshot, TransferKey};
pub use verify::Verifier;
pub use writer::SnapshotWriter;

#[cfg(test)]
mod tests;
