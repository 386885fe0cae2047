//! Tools for operators: the admin socket, backups, imports, metrics, and checks of disks and stores.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod diagnostics;
pub(crate) mod disk_check;
pub(crate) mod export_reader;
pub(crate) mod import;
pub(crate) mod metrics;
pub(crate) mod store_reader;
