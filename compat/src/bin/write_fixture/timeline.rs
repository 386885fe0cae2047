//! The restored cluster of a fixture, shared by the generator and the test. Committed fixtures depend on these values: add
//! to them, but do not change them.
//!
//! | path in `timeline/` | content |
//! | --- | --- |
//! | `host-1`, `host-2` | hosts that were restored in place, and have served on a timeline |
//! | `host-3` | the same restore into an empty directory, never started |
//! | `host-4` | [`UNCHECKED`] alone, restored into an empty directory, with the file `sources`; from `level-3-sources` on |
//! | `forgotten/host-3` | the store that missed the restore, and has learned of it |
//! | `id` | the ID of the timeline |
//! | `allocated` | the only group ID that was allocated since the restore |
//!
//! [`KEY`] had count 1 in both groups at the backup, and was incremented once on the timeline. Then [`UNCHECKED`] alone was
//! restored again, in [`UNCHECKED_EPOCH`], and its host has not started since. The files `refused` and `together` list it too.

use crate::cluster::{Counters, FACTORY};
use crate::layout::{Result, TIMEOUT, host_config, wait_for};
use longboat::{Factory, GroupEpoch, GroupId, NodeHost, NodeHostConfig};
use std::path::Path;

/// The root for [`open`].
pub(crate) const DIR: &str = "timeline";
/// The root of the forgotten host, within [`DIR`].
pub(crate) const FORGOTTEN: &str = "forgotten";
/// On hosts 1 to 3.
pub(crate) const SHARED: GroupId = GroupId(1);
/// On host 2.
pub(crate) const UNCHECKED: GroupId = GroupId(2);
pub(crate) const UNCHECKED_EPOCH: GroupEpoch = GroupEpoch(3);
pub(crate) const KEY: u64 = 10;

pub(crate) fn config(root: &Path, host: u64) -> NodeHostConfig {
    NodeHostConfig { deployment_id: 34_014, ..host_config(root, host) }
}

pub(crate) fn open(root: &Path, host: u64) -> Result<NodeHost> {
    let factory = Factory::new(FACTORY, |_, _| Ok(Counters::default()));
    Ok(NodeHost::builder(config(root, host)).factory(factory).open()?)
}

/// Waits until the group serves, and checks the count of [`KEY`].
pub(crate) fn assert_count(host: &NodeHost, group: GroupId, count: u64) {
    wait_for(&format!("a read of group {group}"), || {
        let read = host.group::<Counters>(group).and_then(|group| group.read((), TIMEOUT)?.wait());
        read.inspect(|counts| assert_eq!(*counts, [(KEY, count)], "group {group}")).is_ok()
    });
}
