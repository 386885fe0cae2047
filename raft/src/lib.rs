//! Longboat's Raft protocol: one pure state machine per replica, without I/O, threads, clocks or unseeded randomness.
//!
//! Every input is an argument of a [`Core`] method, and every action that the caller must take is returned in an
//! [`Output`]. This crate must not depend on disks, sockets, host addresses, workers or user state machines.
//!
//! | directory | contents |
//! | --- | --- |
//! | `core/` | the protocol: [`Core`], whose fields are private to that directory |
//! | `log/` | the in-memory log and the encoding of its entries ([`Run`]) |
//! | `membership/` | [`Membership`], membership changes and quorum arithmetic |
//! | `testing/` | planted bugs and coverage points |
//!
//! "Paper" refers to Ongaro and Ousterhout's Raft paper, and "thesis" to Ongaro's dissertation.
#![deny(unsafe_code)]

#[allow(unsafe_code, reason = "calls the processor's CRC instructions")]
pub mod crc;
mod identity;
pub mod ids;
mod ids_serde;
pub mod in_place;
pub mod lazy_box;
pub mod membership;
pub mod message;
#[allow(unsafe_code, reason = "calls the processor's prefetch instruction")]
pub mod prefetch;

mod core;
mod error;
mod history;
mod log;
mod rng;
mod testing;

pub use crate::core::config::{ChangeChecks, CoreConfig};
pub use crate::core::durability::PersistToken;
pub use crate::core::lease::LEASE_NANOS_MAX;
pub use crate::core::output::{
    ClosedForwards, Event, Fetch, FetchError, Output, Persist, ProposeOptions, Proposed, ReadReady, Refused,
    RefusedForward, RefusedWhy,
};
pub use crate::core::pacing::Demand;
pub use crate::core::progress::{Progress, ProgressState};
pub use crate::core::{Core, Guard, Restored, Role, Willingness};
pub use error::Violation;
pub use history::{Fingerprint, History, stable_hash};
pub use identity::{GroupIdentity, Relation};
pub use ids::{GroupEpoch, GroupId, HardState, HostId, Index, LogPos, ReplicaId, SessionId, StoreId, Term, Time};
pub use log::payload::PayloadCodec;
pub use log::run::{self, ControlKind, EntryKind, EntryRef, Origin, Run, RunBuilder, RunError};
pub use log::session::{self, SessionCall};
pub use membership::changer::{self, Change, ChangeError, ChangeKind, ConfigChange, Promotion, Transition};
pub use membership::{DecodeError, Member, Membership, ReplicaKind, quorum};
pub use message::{
    Body, CheckAnswer, Forwards, Message, RefusedReason, SnapshotMeta, TransferAnswer, TransferOutcome, TransferRefused,
};
pub use rng::Rng;
pub use testing::plants::PLANTS;
pub use testing::{plant, sometimes};
