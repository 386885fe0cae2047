//! Longboat's environment as small traits with real implementations: disk, clock and background jobs.
//!
//! Higher crates reach files, time and thread pools only through these traits, so the simulator can run the production
//! code. This crate knows nothing about Raft logs, groups or hosts.

#![deny(unsafe_code)]

pub mod clock;
pub mod descriptors;
pub mod disk;
pub mod file_system;
pub mod heap;
pub mod job;
mod job_pool;
mod limited;
mod line;
mod local_path;
mod plants;
#[allow(unsafe_code)]
pub mod platform;
pub mod private;
#[cfg(feature = "sim")]
pub mod sim;
mod sync;
pub mod throttle;

pub use clock::{Clock, MonotonicClock};
pub use disk::{
    Disk, DiskFile, DiskLock, Interceptor, NamedDisk, ReadOnlyDisk, RealDisk, SharedDisk, allow_open_files,
    is_lost_on_disk, random, says_lost_on_disk,
};
pub use job::{Job, JobState, Progress, Replaced, Spawner};
pub use job_pool::{RayonSpawner, SPARES_MAX, STEP_BYTES};
pub use limited::{read_limited, read_short_text};
pub use local_path::check_local_path;
pub use plants::PLANTS;
pub use throttle::Throttle;
