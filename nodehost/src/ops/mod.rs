//! Tools for operators: the admin socket, exports, metrics, and checks of disks and stores.

pub(crate) mod admin;
pub(crate) mod diagnostics;
pub(crate) mod disk_check;
pub(crate) mod export;
pub(crate) mod export_reader;
pub(crate) mod metrics;
pub(crate) mod snapshot_info;
pub(crate) mod store_reader;
