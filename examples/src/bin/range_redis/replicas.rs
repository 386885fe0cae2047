//! The commands that need a host, and not only a handle to the store.

use crate::commands::number;
use crate::{Result, TIMEOUT};
use longboat::{GroupId, HostId, NodeHost, ReplicaId};
use longboat_examples::resp;

/// The replicas of this process.
pub(crate) struct Replicas(pub(crate) NodeHost);

impl Replicas {
    pub(crate) fn list(&self, out: &mut Vec<u8>) {
        let replicas = self.0.replicas();
        resp::write_array(out, replicas.len());
        for replica in replicas {
            resp::write_simple(out, &format!("{} {}", replica.group, replica.replica));
        }
    }

    pub(crate) async fn move_one(&self, [group, replica, to]: [&[u8]; 3]) -> Result {
        let group = GroupId(number(group)?);
        let replica = ReplicaId(number(replica)?);
        self.0.cluster().move_replica(group, replica, HostId(number(to)?), None, TIMEOUT).await?;
        Ok(())
    }
}
