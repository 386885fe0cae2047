//! One voter has the state, while the others have acknowledged snapshots that they cannot use.

use super::shared_store::{Keys, Store, own};
use longboat::*;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};
use testkit::*;

const GROUP: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
/// Ranges of occupied keys. The first range defers the group's snapshots, and the second makes them obsolete.
const DEFERS: Range<u8> = 0..200;
const OBSOLETES: Range<u8> = 50..60;
const ELECTION: Duration = Duration::from_millis(800);

struct Scene {
    hosts: Hosts,
    stores: Vec<Store>,
    /// The first leader, which has the only copy of the state.
    holder: u64,
    others: [u64; 2],
}

fn start() -> (Hosts, Vec<Store>) {
    let stores = Vec::from_iter((0..=3).map(|_| Store::default()));
    let of_hosts = stores.clone();
    let hosts = Hosts::in_memory(3, move |setup| {
        let config = |group: GroupId| GroupConfig {
            compaction_overhead: 0,
            election_timeout_ms: ELECTION.as_millis() as u64,
            ..group_config(group.0, 0)
        };
        setup.factories.push(of_hosts[setup.id as usize].factory("keys").config(config));
    });
    hosts.finalized();
    (hosts, stores)
}

fn create(hosts: &Hosts) {
    let new = NewGroup::new(GROUP, "keys", (1..=3).map(HostId)).first_command::<Keys>(&own(0..100));
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
}

impl Scene {
    /// Both followers fall behind in turn. Each gets a snapshot that it cannot recover while the `occupied` keys are
    /// taken.
    fn new(occupied: Range<u8>) -> Self {
        let (hosts, stores) = start();
        create(&hosts);
        (1..=3).for_each(|id| drop(hosts.read::<Keys>(id, GROUP)));
        let holder = hosts.leader(GROUP);
        let scene = Self { hosts, stores, holder, others: [1, 2].map(|n| nth_after(holder, n)) };
        scene.write(10);
        for (follower, key) in scene.others.into_iter().zip([20, 30]) {
            scene.hosts.partition(&[follower]);
            scene.stores[follower as usize].occupy(Some(occupied.clone()));
            (0..3).for_each(|_| scene.write(key));
            // Sleep until the leader keeps no log for the follower.
            sleep(Duration::from_millis(3500));
            scene.write(key);
            let compact = SnapshotOptions::default().with_compaction_overhead(0);
            scene.replica().request_snapshot(compact, TIMEOUT).unwrap().wait().unwrap();
            sleep(Duration::from_millis(300));
            scene.hosts.partition(&[]);
            sleep(Duration::from_millis(1500));
            // Leaves the follower time to acknowledge the snapshot.
            scene.write(key);
        }
        scene
    }

    fn replica(&self) -> Replica {
        self.hosts[self.holder].replica(GROUP).unwrap()
    }

    fn write(&self, key: u64) {
        let attempt = || self.hosts.group::<Keys>(self.holder, GROUP).propose(key, 3 * ELECTION).ok()?.wait().ok();
        assert_eq!(until("a write", attempt), 1);
    }

    fn occupy(&self, keys: Option<Range<u8>>) {
        self.others.iter().for_each(|id| self.stores[*id as usize].occupy(keys.clone()));
    }

    /// Partitions the only replica with the state until the other replicas have led, and then makes their snapshots
    /// obsolete.
    fn let_others_lead(&self) {
        self.hosts.partition(&[self.holder]);
        sleep(8 * ELECTION);
        self.occupy(Some(OBSOLETES));
        sleep(2 * ELECTION);
    }

    /// Ends all faults. The holder's frames take longer than those between the others.
    fn must_come_back(&self) {
        let (holder, (sender, frames)) = (self.holder, mpsc::channel());
        self.hosts.network().intercept(move |from, to, frame| {
            let due = Instant::now() + Duration::from_millis(10);
            (from == holder || to == holder) && sender.send((due, from, to, frame.clone())).is_ok()
        });
        self.occupy(None);
        self.hosts.partition(&[]);
        let answers = std::thread::scope(|scope| {
            scope.spawn(move || {
                for (due, from, to, frame) in frames {
                    sleep(due.saturating_duration_since(Instant::now()));
                    self.hosts.network().deliver(from, to, frame);
                }
            });
            let answers = scope.spawn(|| self.others.map(|id| self.hosts.read::<Keys>(id, GROUP))).join();
            self.hosts.network().intercept(|_, _, _| false);
            answers
        });
        assert_eq!(answers.unwrap(), [[10, 20, 30]; 2]);
    }
}

#[test]
fn a_voter_without_state_leads_until_the_one_with_state_has_its_log() {
    let scene = Scene::new(DEFERS);
    scene.let_others_lead();
    scene.must_come_back();
}

fn survives(occupied: Range<u8>, change: impl Fn(&Scene, ReplicaId)) {
    let scene = Scene::new(occupied);
    change(&scene, ReplicaId(scene.holder));
    scene.let_others_lead();
    scene.must_come_back();
}

#[test]
fn remove_replica_waits_for_another_voter_to_have_the_state() {
    survives(OBSOLETES, |scene, id| {
        drop(scene.hosts[id.0].cluster().remove_replica(GROUP, id, None, 5 * ELECTION).wait())
    });
}

#[test]
fn a_removed_replica_gets_the_log_and_supplies_the_state() {
    survives(DEFERS, |scene, id| drop(scene.replica().remove(id, 5 * ELECTION).unwrap().wait()));
}

#[test]
fn a_demoted_replica_gets_the_log_and_supplies_the_state() {
    survives(DEFERS, |scene, id| {
        let demote = ConfigChange::new().add_non_voting(id, HostId(id.0));
        drop(scene.replica().change_membership(demote, 5 * ELECTION).unwrap().wait());
    });
}

/// Swaps the only voter for a new voter in one change. The new voter's snapshot is obsolete for a while.
fn swap(leave: impl FnOnce(ConfigChange) -> ConfigChange) {
    let (hosts, stores) = (Hosts::in_memory(2, |_| {}), [0; 3].map(|_| Store::default()));
    hosts.finalized();
    let start = |id: u64, start| {
        let config = GroupConfig { compaction_overhead: 0, ..group_config(GROUP.0, id) };
        hosts[id].start_replica(start, config, || stores[id as usize].machine(GROUP)).unwrap()
    };
    let old = start(1, bootstrap([1]));
    [own(0..100), 10].into_iter().for_each(|command| _ = put(&old, command));
    stores[2].occupy(Some(OBSOLETES));
    start(2, ReplicaStart::Join);
    let change = leave(ConfigChange::new().add_voter(ReplicaId(2), HostId(2)));
    drop(old.change_membership(change, 8 * ELECTION).unwrap().wait());
    sleep(4 * ELECTION);
    stores[2].occupy(None);
    assert_eq!(hosts.read::<Keys>(2, GROUP), [10]);
    wait_for("the voter to lead", || old.leader().is_none_or(|leader| leader.replica != ReplicaId(1)));
}

#[test]
fn the_only_voter_supplies_the_one_that_replaces_it() {
    swap(|change| change.remove(ReplicaId(1)));
    swap(|change| change.add_non_voting(ReplicaId(1), HostId(1)));
}

impl Scene {
    /// Host 1 has the state, and the others' first command is deferred. That command is the group's first entry or a
    /// later entry.
    fn with_deferred_claim(is_first_entry: bool) -> Self {
        let (hosts, stores) = start();
        let scene = Self { hosts, stores, holder: 1, others: [2, 3] };
        scene.occupy(Some(DEFERS));
        if is_first_entry {
            create(&scene.hosts);
        } else {
            scene.hosts.create(GROUP, "keys", &[1, 2, 3]).unwrap();
            scene.hosts.put::<Keys>(1, GROUP, own(0..100));
        }
        [10, 20, 30].into_iter().for_each(|key| scene.write(key));
        scene
    }

    /// The split may never happen, or only once the voters have the state.
    fn must_come_back_after_split(&self) {
        self.let_others_lead();
        self.occupy(None);
        self.hosts.partition(&[]);
        wait_for("every key", || {
            let read = |group| self.hosts[2].group::<Keys>(group).ok()?.read((), ELECTION).ok()?.wait().ok();
            [GROUP, CHILD].into_iter().filter_map(read).flatten().eq([10, 20, 30])
        });
    }

    fn remove_holder(&self) {
        drop(self.replica().remove(ReplicaId(self.holder), 5 * ELECTION).unwrap().wait());
        sleep(8 * ELECTION);
    }
}

#[test]
fn a_voter_whose_first_command_is_deferred_confirms_no_removal() {
    for is_first_entry in [true, false] {
        let scene = Scene::with_deferred_claim(is_first_entry);
        scene.remove_holder();
        scene.let_others_lead();
        scene.must_come_back();
    }
}

#[test]
fn no_group_splits_while_a_removed_replica_has_its_only_state() {
    let scene = Scene::with_deferred_claim(true);
    scene.remove_holder();
    scene.hosts[2].cluster().split_group(GROUP, CHILD, "keys", &[25], 4 * ELECTION).wait().unwrap_err();
    scene.must_come_back_after_split();
}

#[test]
fn a_non_voting_member_supplies_the_blank_voters_of_a_child() {
    let scene = Scene::with_deferred_claim(true);
    let demote = ConfigChange::new().add_non_voting(ReplicaId(1), HostId(1));
    drop(scene.replica().change_membership(demote, 5 * ELECTION).unwrap().wait());
    sleep(6 * ELECTION);
    drop(scene.hosts[2].cluster().split_group(GROUP, CHILD, "keys", &[25], 4 * ELECTION).wait());
    scene.must_come_back_after_split();
}

/// The leader has yet to make the claim durable, so its snapshot is at or below the follower's applied index.
fn recovers_beside_a_slow_leader(earlier_commands: u64) {
    let (stores, disks): (Vec<_>, Vec<_>) = (0..=3).map(|_| (Store::default(), SlowDisk::default())).unzip();
    let of_hosts = (stores.clone(), disks.clone());
    let hosts = Hosts::in_memory(3, move |setup| {
        setup.factories.push(of_hosts.0[setup.id as usize].factory("keys").config(|group| group_config(group.0, 0)));
        let disk = Arc::new(of_hosts.1[setup.id as usize].clone());
        setup.builder(|builder| builder.file_system(disk));
    });
    hosts.finalized();
    hosts.create(GROUP, "keys", &[1, 2, 3]).unwrap();
    (1..=3).for_each(|id| drop(hosts.read::<Keys>(id, GROUP)));
    let leader = hosts.leader(GROUP);
    let follower = nth_after(leader, 1);
    stores[follower as usize].occupy(Some(OBSOLETES));
    disks[leader as usize].delay(Duration::from_millis(700));
    (0..earlier_commands).for_each(|_| _ = hosts.put::<Keys>(follower, GROUP, 1));
    drop(hosts.group::<Keys>(follower, GROUP).propose(own(0..100), TIMEOUT).and_then(|claim| claim.wait()));
    sleep(Duration::from_millis(100));
    disks[leader as usize].recover();
    stores[follower as usize].occupy(None);
    // Both commands may be repeated.
    let write = |command| hosts.group::<Keys>(leader, GROUP).propose(command, TIMEOUT).ok()?.wait().ok();
    [own(0..100), 10].into_iter().for_each(|command| _ = until("a write", || write(command)));
    wait_for("the follower's state", || has_key(&hosts, follower, 10));
}

#[test]
fn a_follower_with_an_obsolete_claim_recovers_although_the_leader_lags() {
    (0..2).for_each(recovers_beside_a_slow_leader);
}

#[test]
fn a_decommission_waits_for_a_removed_replica_to_supply_its_state() {
    for occupied in [DEFERS, OBSOLETES] {
        let (hosts, stores) = start();
        (2..=3).for_each(|id| stores[id].occupy(Some(DEFERS)));
        create(&hosts);
        write(&hosts.group::<Keys>(1, GROUP), 10);
        let replica = hosts[1].replica(GROUP).unwrap();
        wait_for("the removal", || {
            drop(replica.remove(ReplicaId(1), ELECTION).and_then(|removal| removal.wait()));
            replica.membership().removed.contains(&ReplicaId(1))
        });
        (2..=3).for_each(|id| stores[id].occupy(Some(occupied.clone())));
        let mut options = RebalanceOptions::default();
        options.stall_timeout = 4 * ELECTION;
        let outcome = hosts[2].cluster().decommission(HostId(1), &options, |_| ControlFlow::Continue(())).wait();
        assert!(outcome.is_err(), "{outcome:?}");
        (2..=3).for_each(|id| stores[id].occupy(None));
        wait_for("the state", || has_key(&hosts, 2, 10));
    }
}

#[test]
fn a_restart_repeats_a_claim_that_all_found_obsolete() {
    let (mut hosts, stores) = start();
    (1..=3).for_each(|id| stores[id].occupy(Some(OBSOLETES)));
    let new = NewGroup::new(GROUP, "keys", (1..=3).map(HostId)).first_command::<Keys>(&own(0..100));
    let creation = hosts[1].cluster().create_group(new, TIMEOUT);
    for id in 1..=3 {
        let status = || hosts[id].replica(GROUP).ok()?.status().ok()?.wait().ok();
        let diagnosis =
            until("the problem", || status()?.diagnoses.into_iter().find(|d| d.problem == Problem::StateLost));
        assert_has(diagnosis.remedy, "restart one host");
    }
    drop(creation);
    (1..=3).for_each(|id| stores[id].occupy(None));
    hosts.restart(2);
    (1..=3).for_each(|id| drop(hosts.read::<Keys>(id, GROUP)));
    hosts.put::<Keys>(2, GROUP, 10);
    (1..=3).for_each(|id| wait_for("the state", || has_key(&hosts, id, 10)));
}

fn has_key(hosts: &Hosts, id: u64, key: u64) -> bool {
    let read = hosts[id].group::<Keys>(GROUP).and_then(|group| group.read((), TIMEOUT)?.wait());
    read.is_ok_and(|keys| keys.contains(&key))
}
