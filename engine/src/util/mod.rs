//! Scheduling primitives and small helpers that know nothing of hosts or replicas.

pub(crate) mod backoff;
mod batch_size;
pub mod client_queue;
pub mod heap_trim;
pub mod histogram;
pub mod intern;
pub mod notify;
pub mod parallel;
pub(crate) mod rate_limit;
pub mod ready;
pub mod short_queue;
pub(crate) mod sync;
pub mod wheel;
pub mod worker;

pub(crate) use backoff::Backoff;
pub(crate) use batch_size::BatchSize;
pub(crate) use client_queue::ClientQueue;
pub(crate) use heap_trim::{HeapTrim, ShrinkSignal};
pub(crate) use intern::Interner;
pub(crate) use notify::Notifier;
pub(crate) use rate_limit::RateLimit;
pub(crate) use ready::{ReadyFlags, SlotRef};
pub(crate) use short_queue::ShortQueue;
pub(crate) use wheel::TimingWheel;
pub(crate) use worker::{Work, Worker, spread};

use longboat_raft::Time;

/// A deadline that is never reached.
pub const NEVER: Time = Time(u64::MAX);
