//! The limits of the send and receive queues.

use crate::cluster::{PATIENCE, config, members, until};
use crate::reclaim::Sink;
use longboat::*;
use std::time::Duration;
use tempfile::TempDir;

const GROUPS: u64 = 8;

#[test]
fn commands_larger_than_every_queue_are_replicated() {
    let mut options = HostOptions::default();
    let queues = &mut options.transport;
    queues.control_queue_bytes_max = 1 << 20;
    queues.bulk_queue_bytes_max = 1 << 20;
    queues.snapshot_queue_bytes_max = 1 << 20;
    queues.receive_queue_bytes_max = 1 << 20;
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let hosts = [1, 2, 3].map(|id| {
        let config = NodeHostConfig {
            payload_bytes_max: 2 << 20,
            journal_segment_bytes: 8 << 20,
            journal_bytes_max: 128 << 20,
            ..config(&dirs[id - 1], id as u64)
        };
        NodeHost::builder(config).options(options.clone()).open().unwrap()
    });
    for host in &hosts {
        hosts.iter().for_each(|peer| host.set_peer_address(peer.info().host, peer.local_address()));
        let replica = ReplicaId(host.info().host.0);
        let config = |group| GroupConfig { group: GroupId(group), replica, ..GroupConfig::default() };
        host.start_replicas((1..=GROUPS).map(|group| (ReplicaStart::bootstrap(members()), config(group), Sink)))
            .unwrap();
    }
    let group = |host: &NodeHost, id| host.group::<Sink>(GroupId(id)).unwrap();
    std::thread::scope(|scope| {
        for id in 1..=GROUPS {
            let group = group(&hosts[0], id);
            // A full queue may drop a forwarded proposal.
            let propose = move || group.propose(vec![7; 3 << 19], Duration::from_secs(5)).ok()?.wait().ok();
            scope.spawn(move || until("a large command to commit", propose));
        }
    });
    for host in &hosts {
        (1..=GROUPS).for_each(|id| group(host, id).read((), PATIENCE).unwrap().wait().unwrap());
    }
}
