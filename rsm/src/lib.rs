//! Replicated state machines: the traits that users implement, request results, client sessions and snapshot files.
//!
//! This crate knows nothing of Raft messages, journals, sockets or workers.

#![forbid(unsafe_code)]

pub mod codec;
pub mod completion;
pub mod cursor;
pub mod descriptor;
pub mod error;
pub mod files;
pub mod lineage;
pub mod machine;
pub mod measure;
pub mod packed;
mod plants;
pub mod reads;
pub mod retry;
pub mod session;
mod slice;
pub mod snapshot;
pub mod split;
mod sync;

pub use codec::{Codec, CodecError, OutputCodec, Payload};
pub use completion::{AnyCompletion, Completion, Pending, PendingBatch};
pub use descriptor::{RangeDescriptor, RangeState};
pub use error::{RequestError, SnapshotRefusal, Stage, TransferError};
pub use files::{RecoveredFile, RecoveredFiles, SnapshotFiles};
pub use machine::{
    Commands, Concurrent, ConcurrentMachine, DiskMachine, DynMachine, Lookups, Machine, MachineError, MachineKind,
    OnDisk, SavePart, SaveView, StateMachine, StopSignal, StorageState, SyncRequest, Typed, WitnessMachine,
};
pub use plants::PLANTS;
pub use reads::{AnyReads, IndexReads, Reads, panic_text};
pub use session::{SessionAnswer, SessionTable};
pub use slice::TimeSlice;
pub use split::{Split, SplitDone, SplitError, SplitMethod, SplitRefusal};
