//! Slow, stuck and partly connected hosts, from public reports of other Raft implementations. Each test cites its
//! report.

use longboat::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use testkit::*;

/// Hosts on an in-memory network, each with a voter of every group.
struct Gray {
    hosts: Hosts,
    disks: Vec<SlowDisk>,
}

impl Gray {
    fn start(hosts: u64, groups: u64) -> Self {
        Self::start_with(hosts, groups, |_| {})
    }

    fn start_with(count: u64, groups: u64, configure: fn(&mut Setup)) -> Self {
        let disks: Vec<SlowDisk> = (0..count).map(|_| SlowDisk::default()).collect();
        let of_hosts = disks.clone();
        let hosts = Hosts::in_memory(count, move |setup| {
            let disk = Arc::new(of_hosts[setup.id as usize - 1].clone());
            setup.builder(|builder| builder.file_system(disk));
            configure(setup);
        });
        hosts.finalized();
        for id in 1..=count {
            let config = |group| GroupConfig { quiesce_after_ms: 1000, ..group_config(group, id) };
            let replicas = (1..=groups).map(|group| (bootstrap(1..=count), config(group), Sum::default()));
            hosts[id].start_replicas(replicas).unwrap();
        }
        let gray = Self { hosts, disks };
        (1..=groups).for_each(|group| write(&gray.group(1, group), 0));
        gray
    }

    fn group(&self, id: u64, group: u64) -> Group<Sum> {
        self.hosts.group(id, GroupId(group))
    }

    fn disk(&self, id: u64) -> &SlowDisk {
        &self.disks[id as usize - 1]
    }

    /// Makes a host the leader of a group.
    fn lead(&self, id: u64, group: u64) {
        let replica = self.group(id, group);
        until("the transfer", || replica.transfer_leader(ReplicaId(id), TIMEOUT).ok()?.wait().ok());
    }

    /// The number of groups that a host leads.
    fn leaders(&self, id: u64) -> usize {
        let host = &self.hosts[id];
        host.replicas().iter().filter(|info| host.replica(info.group).is_ok_and(|group| group.is_leader())).count()
    }

    /// Silently drops all frames except those on these links, in both directions.
    fn keep_links(&self, links: &'static [(u64, u64)]) {
        self.hosts.network().intercept(|from, to, _| !links.contains(&(from, to)) && !links.contains(&(to, from)));
    }

    fn heal_network(&self) {
        self.hosts.network().intercept(|_, _, _| false);
    }

    fn wait_for_quiescence(&self) {
        wait_for("quiescence", || self.hosts.iter().all(|host| host.info().quiesced as usize == host.replicas().len()));
    }

    /// Writes to a group, and compacts the log of the replicas on `ids`, so that the others need a snapshot.
    fn write_and_compact(&self, ids: &[u64], group: u64) {
        let others = self.hosts.ids().into_iter().filter(|id| !ids.contains(id));
        let stored = others.map(|id| self.group(id, group).info().last_index.0).max().unwrap();
        for replica in ids.iter().map(|id| self.group(*id, group)) {
            wait_for("compaction", || {
                write(&replica, 1);
                let options = SnapshotOptions::default().with_compaction_overhead(0);
                replica.request_snapshot(options, TIMEOUT).unwrap().wait().unwrap();
                replica.info().first_index.0 > stored + 1
            });
        }
    }
}

impl Drop for Gray {
    /// A host cannot stop while its disk hangs.
    fn drop(&mut self) {
        self.disks.iter().for_each(SlowDisk::recover);
    }
}

/// <https://github.com/databendlabs/openraft/issues/2080>
#[test]
fn quorum_elects_although_the_old_leader_still_reaches_one_of_its_voters() {
    let gray = Gray::start(5, 1);
    gray.lead(1, 1);
    gray.keep_links(&[(1, 2), (2, 3), (2, 4), (3, 4)]);
    write(&gray.group(3, 1), 1);
}

/// <https://github.com/tikv/tikv/issues/16429>
#[test]
fn quiesced_group_elects_after_its_leader_loses_one_follower_and_then_the_other() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    gray.wait_for_quiescence();
    gray.keep_links(&[(1, 3), (2, 3)]);
    write(&gray.group(3, 1), 5);
    wait_for("quiescence", || gray.hosts[3].info().quiesced == 1);
    gray.keep_links(&[(2, 3)]);
    assert!(read(&gray.group(2, 1)) >= 5);
}

/// <https://github.com/tikv/tikv/issues/18916>
#[test]
fn quiesced_groups_leave_a_leader_whose_disk_hangs() {
    let gray = Gray::start(3, 4);
    (1..=4).for_each(|group| gray.lead(1, group));
    gray.wait_for_quiescence();
    gray.disk(1).hang();
    // Only one group has requests.
    wait_for("new leaders", || {
        write(&gray.group(2, 1), 1);
        gray.leaders(2) + gray.leaders(3) == 4
    });
}

/// <https://github.com/hashicorp/raft/issues/612>
#[test]
fn replication_to_a_follower_resumes_after_its_disk_stalled() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    gray.disk(3).hang();
    (0..50).for_each(|_| write(&gray.group(1, 1), 1));
    gray.disk(3).recover();
    // The quorum now needs the acknowledgement of host 3.
    gray.keep_links(&[(1, 3)]);
    write(&gray.group(1, 1), 1);
    assert!(read(&gray.group(3, 1)) > 50);
}

/// <https://github.com/etcd-io/etcd/issues/20418>
#[test]
fn paused_leader_serves_no_stale_read_from_delayed_responses() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    let held = Arc::new(Mutex::new(Vec::new()));
    let hold = |sends: bool| {
        let held = Arc::clone(&held);
        gray.hosts.network().intercept(move |from, to, frame| {
            held.lock().unwrap().extend((to == 1).then(|| (from, frame.clone())));
            to == 1 || (from == 1 && !sends)
        });
    };
    hold(true);
    let _early = gray.group(1, 1).read((), TIMEOUT).unwrap();
    wait_for("responses", || held.lock().unwrap().len() >= 4);
    hold(false);
    write(&gray.group(2, 1), 7);
    let late = gray.group(1, 1).read((), TIMEOUT).unwrap();
    let frames = std::mem::take(&mut *held.lock().unwrap());
    frames.into_iter().for_each(|(from, frame)| gray.hosts.network().deliver(from, 1, frame));
    gray.heal_network();
    assert!(late.wait().unwrap_or_else(|_| read(&gray.group(1, 1))) >= 7);
}

/// <https://github.com/etcd-io/etcd/issues/13464>
#[test]
fn follower_with_a_hung_disk_returns_no_old_value() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    gray.disk(3).hang();
    write(&gray.group(1, 1), 7);
    let answer = gray.group(3, 1).read((), Duration::from_millis(500)).and_then(Pending::wait);
    assert!(!matches!(answer, Ok(0)), "a stale read");
    gray.disk(3).recover();
    assert!(read(&gray.group(3, 1)) >= 7);
}

/// <https://github.com/scylladb/scylladb/issues/11262>
#[test]
fn read_that_was_sent_to_a_vanished_leader_is_answered_by_the_next() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    write(&gray.group(2, 1), 7);
    gray.keep_links(&[(2, 3)]);
    assert!(read_once(&gray.group(2, 1)) >= 7);
}

/// <https://github.com/scylladb/scylladb/issues/15167>
#[test]
fn leader_steps_down_when_its_followers_stop_on_live_hosts() {
    let gray = Gray::start(3, 2);
    gray.lead(1, 1);
    gray.wait_for_quiescence();
    [2, 3].into_iter().for_each(|id| gray.hosts[id].stop_replica(GroupId(1)).unwrap());
    wait_for("the leader to step down", || !gray.group(1, 1).is_leader());
}

/// <https://github.com/redpanda-data/redpanda/issues/2592>
#[test]
fn transfer_to_a_follower_that_cannot_catch_up_does_not_block_writes() {
    let gray = Gray::start(3, 1);
    gray.lead(1, 1);
    gray.disk(3).hang();
    (0..20).for_each(|_| write(&gray.group(1, 1), 1));
    let transfer = gray.group(1, 1).transfer_leader(ReplicaId(3), 10 * TIMEOUT).unwrap();
    (0..20).for_each(|_| write(&gray.group(2, 1), 1));
    assert!(transfer.wait().is_err());
    assert!(!gray.group(3, 1).is_leader());
}

/// <https://github.com/redpanda-data/redpanda/issues/2092>
#[test]
fn leaders_are_balanced_between_the_hosts_that_are_left() {
    let gray = Gray::start_with(3, 12, |setup| setup.options.leadership.balance = true);
    gray.keep_links(&[(1, 2)]);
    (1..=12).for_each(|group| gray.lead(1, group));
    wait_for("a balance", || (gray.leaders(1), gray.leaders(2)) == (6, 6));
}

/// <https://github.com/tikv/pd/issues/10057>
#[test]
fn leaders_return_to_a_disk_that_has_recovered() {
    let gray = Gray::start(3, 1);
    (1..=3).for_each(|id| gray.group(id, 1).set_preferred_leader(Some(ReplicaId(1))).unwrap().wait().unwrap());
    wait_for("the preferred leader", || gray.leaders(1) == 1);
    gray.disk(1).delay(Duration::from_secs(2));
    wait_for("the leader to leave", || {
        write(&gray.group(2, 1), 1);
        gray.leaders(1) == 0
    });
    // No write shows that the disk is fast again.
    gray.disk(1).recover();
    wait_for("the leader to return", || gray.leaders(1) == 1);
}

/// <https://github.com/cockroachdb/cockroach/issues/31947>
#[test]
fn snapshots_for_a_hung_disk_do_not_hold_up_those_for_another_host() {
    const GROUPS: u64 = 6;
    let gray = Gray::start_with(5, GROUPS + 1, |setup| setup.config.snapshot_sends_max = 2);
    (1..=GROUPS).for_each(|group| gray.lead(1, group));
    gray.keep_links(&[(1, 2), (1, 3), (2, 3)]);
    (1..=GROUPS).for_each(|group| gray.write_and_compact(&[1, 2, 3], group));
    gray.disk(4).hang();
    gray.keep_links(&[(1, 2), (1, 3), (2, 3), (1, 4), (2, 4), (3, 4)]);
    // Lets the transfers to host 4 occupy all permits for sending snapshots. The test passes in either order.
    std::thread::sleep(Duration::from_secs(1));
    gray.heal_network();
    // Host 4 learns of its stall from a log write.
    write(&gray.group(1, GROUPS + 1), 1);
    wait_for("host 5", || (1..=GROUPS).all(|group| gray.group(5, group).info().snapshots_installed > 0));
}
