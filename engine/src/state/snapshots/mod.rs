//! The limits on the snapshot jobs of a host, and their progress.

pub(crate) mod disk_calls;
pub mod save_permits;
pub(crate) mod save_turns;
pub mod send_permits;
pub mod stalls;
pub mod transfers;
