//! The state shared by all threads of a host.

pub mod disk_space;
pub mod fencing;
pub mod incarnations;
pub mod memory;
pub mod peers;
pub mod save_permits;
pub mod snapshot_stalls;
pub mod stalls;
pub mod transfers;
