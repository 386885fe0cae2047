//! The initialized cluster of a fixture, shared by the generator and the test. Committed fixtures depend on these
//! values: add to them, but do not change them.
//!
//! | path in `catalog/cluster/` | content |
//! | --- | --- |
//! | `host-1` to `host-3` | the voters of the catalog, whose state is in their logs |
//! | `host-4` | a host that a recovery has declared lost |
//! | `host-5` | the backup, restored and never started, so the catalog's state is in a snapshot |
//! | `backup` | a backup of the cluster from before the recovery |
//!
//! Group 1 is older than the catalog, and has split off group 2. Both are on hosts 1 to 3. Group 3 was on hosts 1 and 4,
//! and has been recovered. Group 4 is deleted. Each key has count 1.

use std::time::Duration;

/// The root for [`crate::cluster::open`].
pub(crate) const DIR: &str = "catalog";
pub(crate) const REPAIR_AFTER: Duration = Duration::from_secs(3600);
/// The highest allocated group ID.
pub(crate) const LAST_ID: u64 = 7;
pub(crate) const LOST: u64 = 4;
pub(crate) const RESTORED: u64 = 5;
