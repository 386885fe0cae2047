//! Backups of a host that has only some of its cluster's groups.

use super::{Node, assert_names, back_up, causes, connect, patient, proceed};
use longboat::*;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const UNRESTORED: &[u8] = include_bytes!("../../../../fuzz/corpus/backup_manifest/unrestored-1");

/// Group `n` is on the three hosts from `n` on, of five.
fn hosts_of(group: u64) -> [u64; 3] {
    [0, 1, 2].map(|step| (group - 1 + step) % 5 + 1)
}

fn bootstrap(host: &NodeHost, group: u64, hosts: &[u64]) -> Result<Group<List>, StartError> {
    host.start_replica(testkit::bootstrap(hosts.to_vec()), group_config(group, host.info().host.0), List::default)
}

fn empty(id: u64) -> Node {
    Node::resume(temp_dir(), id)
}

/// Five hosts and five groups, each of which holds its own ID.
fn five_hosts() -> [Node; 5] {
    let nodes = [1, 2, 3, 4, 5].map(empty);
    connect(&nodes);
    for group in 1..=5 {
        for id in hosts_of(group) {
            bootstrap(&nodes[id as usize - 1].host, group, &hosts_of(group)).unwrap();
        }
        nodes[group as usize - 1].put(group, group);
    }
    nodes
}

fn back_up_partly(node: &Node) -> (TempDir, BackupManifest) {
    let dir = temp_dir();
    let manifest = node.host.backup(&dir, patient(), proceed).unwrap().manifest;
    (dir, manifest)
}

fn partial() -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.allow_partial = true;
    options
}

#[test]
fn groups_of_other_hosts_are_named_and_never_bootstrapped_until_another_backup_restores_them() {
    let nodes = five_hosts();
    let [(first, manifest), (second, _)] = [&nodes[0], &nodes[2]].map(back_up_partly);
    assert_eq!(causes(&manifest), [(2, SkipCause::Elsewhere), (3, SkipCause::Elsewhere)]);
    assert!(!manifest.is_complete() && manifest.skipped[1].reason.contains("hosts 3, 4, 5"), "{manifest:?}");
    assert_eq!(verify_backup(&first, proceed).unwrap().manifest, manifest);
    drop(nodes);
    let refused = restore_backup(&host_config(temp_dir().path(), 3), &first, RestoreOptions::default(), proceed);
    assert!(refused.unwrap_err().to_string().contains("lacks these groups: 2, 3"));

    let third = Node::restored(&first, 3, partial());
    assert_eq!(third.host.unrestored_groups(), [2, 3, 4, 5].map(GroupId));
    for group in 2..=5 {
        let refused = bootstrap(&third.host, group, &[3]);
        assert!(matches!(refused, Err(StartError::NotRestored(id)) if id.0 == group), "{refused:?}");
    }
    bootstrap(&third.host, 6, &[3]).unwrap();
    drop(third);

    let mut rest = RestoreOptions::default();
    rest.groups = Some([GroupId(2), GroupId(3)].into());
    let nodes = [2, 3, 4].map(|id| {
        let dir = temp_dir();
        restore_backup(&host_config(&dir, id), &first, partial(), proceed).unwrap();
        let report = restore_backup(&host_config(&dir, id), &second, rest.clone(), proceed).unwrap();
        assert_eq!(report.unrestored, Vec::from_iter((1..=5).filter(|g| !hosts_of(*g).contains(&id)).map(GroupId)));
        Node::resume(dir, id)
    });
    connect(&nodes);
    (1..=3).for_each(|group| assert_eq!(nodes[1].read(group), [group]));
}

#[test]
fn hosts_that_could_hide_a_group_make_the_backup_incomplete_until_they_answer() {
    let nodes = [1, 2].map(empty);
    connect(&nodes);
    for (node, id) in nodes.iter().zip(1..) {
        bootstrap(&node.host, id, &[id]).unwrap();
        node.put(id, id);
    }
    let [first, second] = nodes;
    let (backup, down, mut options) = (temp_dir(), second.close(), patient());
    options.barrier_timeout = Duration::from_millis(300);
    let manifest = until("group 1", || {
        Some(first.host.backup(&backup, options.clone(), proceed).unwrap().manifest).filter(|m| m.skipped.is_empty())
    });
    assert!(!manifest.is_complete() && manifest.unreachable == [HostId(2)], "{manifest:?}");
    let refused = restore_backup(&host_config(temp_dir().path(), 1), &backup, RestoreOptions::default(), proceed);
    assert!(matches!(refused, Err(BackupError::Unreachable(_))), "{refused:?}");

    let nodes = [first, Node::resume(down, 2)];
    connect(&nodes);
    let manifest = nodes[0].host.backup(&backup, patient(), proceed).unwrap().manifest;
    assert_eq!((causes(&manifest), manifest.unreachable), (vec![(2, SkipCause::Elsewhere)], vec![]));
    // Host 2 gets no replica, only the record of the groups.
    assert_eq!(Node::restored(&backup, 2, partial()).host.unrestored_groups(), [GroupId(1), GroupId(2)]);
}

#[test]
fn an_unrestored_group_is_named_by_later_backups_until_it_is_abandoned() {
    let mut options = RestoreOptions::default();
    options.groups = Some([GroupId(1)].into());
    let node = Node::restored(&back_up(&Node::with_groups(2).host), 1, options);
    assert_eq!(causes(&back_up_partly(&node).1), [(2, SkipCause::Missing)]);
    let own = host_config(&node.dir, 1);
    assert!(abandon_groups(&own, [GroupId(2)]).unwrap_err().to_string().contains("in use"));
    let dir = node.close();
    assert!(matches!(abandon_groups(&own, [1, 2].map(GroupId)), Err(BackupError::NotUnrestored(GroupId(1)))));
    assert_eq!(abandon_groups(&own, [GroupId(2)]).unwrap(), []);
    let node = Node::resume(dir, 1);
    back_up(&node.host);
    assert_eq!(bootstrap(&node.host, 2, &[1]).unwrap().read((), TIMEOUT).unwrap().wait(), Ok(vec![]));
}

#[test]
fn the_version_1_list_of_unrestored_groups_is_read_and_a_corrupt_one_keeps_the_host_closed() {
    let dir = empty(1).close();
    let file = dir.path().join("unrestored");
    std::fs::write(&file, &UNRESTORED[..UNRESTORED.len() - 2]).unwrap();
    assert_names(NodeHost::open(host_config(&dir, 1)).unwrap_err(), &file);
    std::fs::write(&file, UNRESTORED).unwrap();
    assert_eq!(Node::resume(dir, 1).host.unrestored_groups(), [2, 7, 65_536].map(GroupId));
}
