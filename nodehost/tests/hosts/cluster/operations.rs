//! The placement operations of a `Cluster`, as futures.

use longboat::*;
use std::ops::ControlFlow;
use std::sync::mpsc::channel;
use testkit::*;

const GROUP: GroupId = GroupId(1);

fn start(count: u64) -> Hosts {
    let hosts = Hosts::in_memory(count, |setup| setup.factory::<Sum>("sum"));
    hosts.finalized();
    hosts
}

fn go_on(_: &RebalanceProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

#[test]
fn a_task_creates_moves_rebalances_and_deletes_without_blocking() {
    let hosts = start(4);
    let cluster = hosts[1].cluster();
    let task = async move {
        let hosts_of = async || {
            let members = cluster.locate_group(GROUP, TIMEOUT).await.unwrap().membership;
            let mut hosts: Vec<_> = members.hosts.values().map(|member| member.host.0).collect();
            hosts.sort_unstable();
            hosts
        };
        cluster.create_group(NewGroup::new(GROUP, "sum", [1, 2, 3].map(HostId)), TIMEOUT).await.unwrap();
        cluster.move_replica(GROUP, ReplicaId(3), HostId(4), None, TIMEOUT).await.unwrap();
        assert_eq!(hosts_of().await, [1, 2, 4]);
        let options = RebalanceOptions::default();
        assert!(cluster.decommission(HostId(4), &options, go_on).await.unwrap().complete);
        assert_eq!(hosts_of().await, [1, 2, 3]);
        assert!(cluster.rebalance(&options, go_on).await.unwrap().steps.is_empty());
        assert!(cluster.repair(HostId(2), &options, go_on).await.unwrap().complete);
        assert_eq!(cluster.layout().await.unwrap().groups.len(), 1);
        assert_eq!(cluster.decommission(HostId(1), &options, go_on).await, Err(RebalanceError::LocalHost(HostId(1))));
        assert!(cluster.split_group(GROUP, GROUP, "sum", &[], TIMEOUT).await.is_err());
        cluster.delete_group(GROUP, TIMEOUT).await.unwrap();
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(runtime.spawn(task)).unwrap();
    wait_for("the deletion", || hosts.holders(GROUP).is_empty());
}

#[test]
fn dropping_a_rebalance_cancels_it() {
    let hosts = start(2);
    (1..=2).for_each(|group| drop(hosts.create(GroupId(group), "sum", &[1]).unwrap()));
    (1..=2).for_each(|group| _ = hosts.put::<Sum>(1, GroupId(group), 1));
    // No move can finish, so only the cancellation ends the operation.
    [Call::Apply, Call::Recover].into_iter().for_each(|call| hosts.probe(2).fail(call));
    let (calling, calls) = channel();
    let pending = hosts[1].cluster().rebalance(&RebalanceOptions::default(), move |_| {
        calling.send(()).unwrap();
        ControlFlow::Continue(())
    });
    calls.recv().unwrap();
    drop(pending);
    wait_for("the callback's end", || calls.try_recv() == Err(std::sync::mpsc::TryRecvError::Disconnected));
}

#[test]
fn a_client_deletes_from_any_host_while_the_disk_is_below_its_reserve() {
    let hosts = Hosts::in_memory(2, |setup| {
        let free = OsFileSystem::default().free_bytes(&setup.config.data_dir).unwrap().unwrap();
        setup.config.disk_reserve_bytes = if setup.id == 1 { free / 2 * 3 } else { 0 };
    });
    hosts.finalized();
    let group = start_alone(&hosts[1], 1, Sum::default());
    wait_for("the refusal", || matches!(group.propose(0, TIMEOUT), Err(RequestError::DiskFull { .. })));
    for id in 1..=2 {
        let client = hosts[id].client::<Sum>("sum").unwrap();
        assert!(client.without_sessions().propose(GROUP, &100, std::time::Duration::from_millis(50)).wait().is_err());
        assert_eq!(client.propose_deletion(GROUP, &1, TIMEOUT).wait(), Ok(id));
    }
}
