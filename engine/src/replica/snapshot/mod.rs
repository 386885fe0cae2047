//! A replica's side of snapshots, with one file per step.
//!
//! 1. `request`: a request is refused, ignored, or queued as a save behind the preceding applies.
//! 2. `snapshot::save` writes the file on the snapshot pool. In `unsynced` it may then wait for the state machine's
//!    sync.
//! 3. `record`: the snapshot's record is made durable, the request completes and older files are deleted.
//! 4. `compact`: the log is compacted behind the snapshot, in the same journal frame as the record or later.
//!
//! A leader serves a lagging follower in `stream`; the follower installs the snapshot and recovers from it in
//! `install`. Meanwhile `spill` keeps new entries out of its memory.

mod compact;
mod install;
mod record;
mod request;
pub(super) mod spill;
pub mod state;
mod stream;
pub(crate) mod transfers;
pub(super) mod unsynced;
