//! The limits of the send and receive queues.

use longboat::*;
use std::time::Duration;
use testkit::*;

const GROUPS: u64 = 8;

#[test]
fn commands_larger_than_every_queue_are_replicated() {
    let hosts = Hosts::start(3, |host| {
        let queues = &mut host.options.transport;
        queues.control_queue_bytes_max = 1 << 20;
        queues.bulk_queue_bytes_max = 1 << 20;
        queues.snapshot_queue_bytes_max = 1 << 20;
        queues.receive_queue_bytes_max = 1 << 20;
        let config = &mut host.config;
        (config.payload_bytes_max, config.journal_segment_bytes, config.journal_bytes_max) =
            (2 << 20, 8 << 20, 128 << 20);
    });
    let hosts = Groups { template: GroupConfig::default(), ..Groups::new(hosts, |_, _, _| Sink) }.with_groups(GROUPS);
    let group = |host: &NodeHost, id| host.group::<Sink>(GroupId(id)).unwrap();
    std::thread::scope(|scope| {
        for id in 1..=GROUPS {
            let group = group(&hosts[1], id);
            // A full queue may drop a forwarded proposal.
            let propose = move || group.propose(vec![7; 3 << 19], Duration::from_secs(5)).ok()?.wait().ok();
            scope.spawn(move || until("a large command to commit", propose));
        }
    });
    for host in hosts.iter() {
        (1..=GROUPS).for_each(|id| group(host, id).read((), TIMEOUT).unwrap().wait().unwrap());
    }
}
