//! Settings and member lists. A replica has the ID of its host.

use longboat::{GroupConfig, GroupId, HostId, InitialMembers, NodeHostConfig, ReplicaId, ReplicaStart};
use std::collections::BTreeMap;
use std::path::Path;

/// A host with a small journal, on a free port.
pub fn host_config(dir: impl AsRef<Path>, id: u64) -> NodeHostConfig {
    NodeHostConfig {
        data_dir: dir.as_ref().to_owned(),
        host_id: HostId(id),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 64 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    }
}

/// A replica with fast elections.
pub fn group_config(group: u64, replica: u64) -> GroupConfig {
    let (group, replica) = (GroupId(group), ReplicaId(replica));
    GroupConfig { group, replica, election_timeout_ms: 500, heartbeat_interval_ms: 40, ..GroupConfig::default() }
}

/// One replica on each of the hosts 1 to `hosts`.
pub fn members(hosts: u64) -> BTreeMap<ReplicaId, HostId> {
    (1..=hosts).map(|id| (ReplicaId(id), HostId(id))).collect()
}

/// One voter on each of these hosts.
pub fn voters(hosts: impl IntoIterator<Item = u64>) -> InitialMembers {
    InitialMembers::voters(hosts.into_iter().map(|id| (ReplicaId(id), HostId(id))))
}

/// Starts a new group with one voter on each of these hosts.
pub fn bootstrap(hosts: impl IntoIterator<Item = u64>) -> ReplicaStart {
    ReplicaStart::Bootstrap(voters(hosts))
}
