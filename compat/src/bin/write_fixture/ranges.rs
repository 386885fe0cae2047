//! The `range_kv` cluster of a fixture, shared by the generator and the test. Committed fixtures depend on these values:
//! add to them, but do not change them.
//!
//! | path in `ranges/` | content |
//! | --- | --- |
//! | `host-1` to `host-3`, `store-1` to `store-3` | hosts with a catalog and leases, and their shared stores |
//! | `backup` | a backup of the cluster from before the recovery, with every key at [`VALUE`] |
//! | `hash-G` | the state machine's hash of each of [`RANGES`] |
//! | `session-KEY` | the ID of the client session that put each of [`SESSION_KEYS`] |
//!
//! Group 1 has split off group 2 in place, and then group 3. The first split is in snapshots, the second in the log.
//! Group 4 was on hosts 1 and 4, and has been recovered.

use crate::layout::{Result, TIMEOUT, host_config};
use longboat::{ClientSession, Factory, GroupConfig, GroupId, NodeHost, NodeHostConfig, OnDisk, Postcard};
use longboat_examples::range::{Command, RangeKv, Reply, Store};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Kv = OnDisk<RangeKv>;

/// The root for [`config`].
pub(crate) const DIR: &str = "ranges";
pub(crate) const FACTORY: &str = "range";
pub(crate) const LEASE: Duration = Duration::from_millis(500);
/// Each group, with the key at which it begins in the end.
pub(crate) const RANGES: [(GroupId, &str); 4] =
    [(GroupId(1), ""), (GroupId(2), "m"), (GroupId(3), "f"), (GroupId(4), "t")];
/// The value of those keys, and of [`SESSION_KEYS`], which were overwritten with it.
pub(crate) const VALUE: &str = "last";
/// Keys of group 1. The first one's output is in a snapshot, and the second one's command is only in the log.
pub(crate) const SESSION_KEYS: [&str; 2] = ["a", "b"];

pub(crate) fn config(root: &Path, host: u64) -> NodeHostConfig {
    NodeHostConfig { deployment_id: 34_012, ..host_config(root, host) }
}

pub(crate) fn open(root: &Path, host: u64, store: &Arc<Store>) -> Result<NodeHost> {
    let (to_build, to_delete) = (Arc::clone(store), Arc::clone(store));
    let factory = Factory::new(FACTORY, move |group, _| Ok(OnDisk(RangeKv::new(&to_build, group))))
        .config(|_| GroupConfig { compaction_overhead: 0, ..GroupConfig::default() })
        .on_delete(move |group, _| to_delete.delete(group));
    let builder = NodeHost::builder(config(root, host)).factory(factory);
    Ok(builder.read_leases(LEASE, |_| true).open()?)
}

/// Proposes a put as the first command of `session`.
pub(crate) fn put(
    host: &NodeHost,
    group: GroupId,
    mut session: ClientSession,
    [key, value]: [&str; 2],
) -> Result<Reply> {
    let series = session.begin().expect("the session has no request in flight");
    let command = Postcard(Command::Put(key.to_owned(), value.to_owned()));
    Ok(host.group::<Kv>(group)?.propose_in(&session, series, command, TIMEOUT)?.wait()?.0)
}
