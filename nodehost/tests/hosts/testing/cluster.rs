use super::machines::{Bug, Command, Exclusive, Query, Stored};
use longboat::testing::{Cluster, ClusterError};
use longboat::*;
use std::time::Duration;
use testkit::{until, wait_for};

const GROUP: GroupId = GroupId(1);

trait Ledger: Machine<Command = Postcard<Command>, Output = u64, Query = Query, Answer = u64> {}

impl<S: Machine<Command = Postcard<Command>, Output = u64, Query = Query, Answer = u64>> Ledger for S {}

/// Deposits into a new account until that is acknowledged. A slow machine can cause elections, and so unknown outcomes.
fn open_account<S: Ledger>(cluster: &Cluster<S>, group: GroupId, account: u64) {
    until("a deposit", || match cluster.propose(group, Postcard(Command::Deposit(account, 1))) {
        Err(ClusterError::Request(error)) if error.may_have_applied() => None,
        result => Some(result.unwrap()),
    });
}

fn has_account<S: Ledger>(cluster: &Cluster<S>, host: HostId, account: u64) -> bool {
    cluster.group(host, GROUP).unwrap().stale_read(Query::Balance(account)).unwrap() > 0
}

#[test]
fn a_partitioned_leader_is_replaced_and_catches_up_after_healing() {
    let cluster = Cluster::start(3, |_| Exclusive::new(Bug::None)).unwrap();
    let old = cluster.leader(GROUP).unwrap();
    cluster.partition([old]).unwrap();
    assert_ne!(cluster.leader(GROUP).unwrap(), old);
    open_account(&cluster, GROUP, 1);
    assert!(cluster.read(GROUP, Query::Balance(1)).unwrap() > 0);
    assert!(!has_account(&cluster, old, 1));
    cluster.heal();
    cluster.converge(GROUP).unwrap();
    assert!(has_account(&cluster, old, 1));
}

#[test]
fn a_crashed_host_restarts_into_its_partition_and_then_installs_a_snapshot() {
    let builder =
        Cluster::builder(3).group_config(|config| (config.snapshot_entries, config.compaction_overhead) = (3, 0));
    let mut cluster = builder.start(|_| Exclusive::new(Bug::None)).unwrap();
    let host = cluster.leader(GROUP).unwrap();
    cluster.crash(host).unwrap();
    cluster.partition([host]).unwrap();
    cluster.restart(host).unwrap();
    let others: Vec<_> = cluster.host_ids().into_iter().filter(|other| *other != host).collect();
    let last = cluster.group(host, GROUP).unwrap().info().last_index;
    wait_for("compaction", || {
        open_account(&cluster, GROUP, 1);
        others.iter().all(|other| cluster.group(*other, GROUP).unwrap().info().first_index > last.next())
    });
    assert!(!has_account(&cluster, host, 1));
    cluster.heal();
    cluster.converge(GROUP).unwrap();
    assert!(has_account(&cluster, host, 1));
    wait_for("an installed snapshot", || cluster.group(host, GROUP).unwrap().info().snapshots_installed > 0);
}

#[test]
fn on_disk_groups_keep_acknowledged_commands_when_every_host_crashes() {
    let machine = |storage: &testing::Storage| match storage.group() {
        GROUP => Stored::simulated(storage, Bug::None),
        _ => Stored::real(storage, Bug::None),
    };
    let mut cluster = Cluster::builder(3).groups(2).start(machine).unwrap();
    open_account(&cluster, GroupId(1), 1);
    open_account(&cluster, GroupId(2), 2);
    cluster.stop(HostId(1)).unwrap();
    cluster.crash(HostId(2)).unwrap();
    cluster.crash(HostId(3)).unwrap();
    cluster.host_ids().into_iter().for_each(|host| cluster.restart(host).unwrap());
    let exists = |group, account| cluster.read(GroupId(group), Query::Balance(account)).unwrap() > 0;
    assert_eq!([exists(1, 1), exists(1, 2), exists(2, 1), exists(2, 2)], [true, false, false, true]);
}

#[test]
fn mistakes_and_a_lost_quorum_are_errors() {
    let machine = |_: &testing::Storage| Exclusive::new(Bug::None);
    assert!(matches!(Cluster::start(0, machine), Err(ClusterError::Size)));
    assert!(matches!(Cluster::builder(1).groups(10_001).start(machine), Err(ClusterError::Size)));
    let invalid = Cluster::builder(1).host_config(|config| config.queue_reads_max = 0).start(machine);
    assert!(matches!(invalid, Err(ClusterError::Open(OpenError::Config(_)))));

    let mut cluster = Cluster::builder(2).timeout(Duration::from_millis(100)).start(machine).unwrap();
    assert!(matches!(cluster.restart(HostId(1)), Err(ClusterError::Running(HostId(1)))));
    assert!(matches!(cluster.partition([HostId(1), HostId(3)]), Err(ClusterError::UnknownHost(HostId(3)))));
    assert!(matches!(cluster.leader(GroupId(2)), Err(ClusterError::Request(RequestError::GroupNotFound(GroupId(2))))));
    cluster.crash(HostId(1)).unwrap();
    assert!(matches!(cluster.crash(HostId(1)), Err(ClusterError::Down(HostId(1)))));
    assert!(matches!(cluster.propose(GROUP, Postcard(Command::Close(1))), Err(ClusterError::NoLeader(GROUP))));
}
