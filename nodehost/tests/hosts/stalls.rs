//! A stalled state machine occupies one thread while a thousand other groups continue.

use crate::cluster::{PATIENCE, until};
use crate::trap::{At, Beside, Counter, GROUPS, Hall, Stored, Trap, Trapped};
use longboat::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Groups whose state machines hang here or there.
const APPLY: u64 = 1;
const LOOKUP: u64 = 2;
const SAVE: u64 = 3;
const RECOVER: u64 = 4;
/// Begin from what `RECOVER` exported, or anew.
const NEW: u64 = GROUPS + 1;
const OPENED: u64 = GROUPS + 2;

/// What was told of replicas.
#[derive(Debug, Default)]
pub(crate) struct Told(Mutex<Vec<(GroupId, ReplicaEvent)>>);

impl SystemEventListener for Told {
    fn event(&self, event: &HostEvent) {
        if let HostEvent::Replica { group, what, .. } = event
            && !matches!(what, ReplicaEvent::LeaderChanged { .. })
        {
            self.0.lock().unwrap().push((*group, what.clone()));
        }
    }
}

impl Told {
    pub(crate) fn listeners(self: &Arc<Self>) -> Listeners {
        Listeners { system: Some(Arc::clone(self) as Arc<dyn SystemEventListener>), ..Listeners::default() }
    }

    /// Whether it was told that the state machine of this group failed.
    pub(crate) fn failed(&self, group: u64) -> bool {
        let told = self.0.lock().unwrap();
        told.iter().any(|(of, what)| *of == GroupId(group) && matches!(what, ReplicaEvent::MachineFailed { .. }))
    }

    fn has(&self, group: u64, what: &ReplicaEvent) -> bool {
        self.0.lock().unwrap().iter().any(|told| *told == (GroupId(group), what.clone()))
    }
}

fn stalled<M: Trapped>(hall: &Hall<M>) -> Vec<(u64, bool)> {
    hall.host.info().stalled.iter().map(|s| (s.group.0, s.others_go_on)).collect()
}

/// All groups but those that tests begin with, so that all of these stand alike.
fn others() -> impl Iterator<Item = u64> {
    10..=GROUPS
}

fn hangs_anywhere_and_holds_up_no_other_group<M: Trapped>(threads: Threads) {
    let hall = Hall::<M>::open(threads);
    assert!(hall.add_one(1..=GROUPS).into_iter().all(|count| count == 1));

    hall.trap(APPLY).hangs(At::Apply);
    let hanging = hall.group(APPLY).propose(1, PATIENCE).unwrap();
    hall.trap(APPLY).caught();
    assert!(hall.add_one(others()).into_iter().all(|count| count == 2));
    assert_eq!(stalled(&hall), [(APPLY, true)]);
    let behind = hall.group(APPLY).propose(1, PATIENCE).unwrap();

    hall.trap(LOOKUP).hangs(At::Lookup);
    let looking = hall.group(LOOKUP).read((), PATIENCE).unwrap();
    hall.trap(LOOKUP).caught();
    assert!(hall.add_one(others()).into_iter().all(|count| count == 3));
    assert_eq!(stalled(&hall), [(APPLY, true), (LOOKUP, true)]);

    hall.trap(SAVE).hangs(At::Save);
    let options = SnapshotOptions::export_to(hall.export_dir(SAVE));
    let saving = hall.group(SAVE).request_snapshot(options, PATIENCE).unwrap();
    hall.trap(SAVE).caught();
    hall.export(RECOVER).expect("exported");
    hall.trap(NEW).hangs(At::Recover);
    hall.begin_from(RECOVER, NEW);
    hall.trap(NEW).caught();
    assert!(hall.add_one(others()).into_iter().all(|count| count == 4));

    hall.trap(APPLY).hangs(At::Nowhere);
    assert_eq!((hanging.wait(), behind.wait()), (Ok(2), Ok(3)), "applied once, and in order");
    hall.trap(LOOKUP).hangs(At::Nowhere);
    assert_eq!(looking.wait(), Ok(1));
    hall.trap(SAVE).hangs(At::Nowhere);
    saving.wait().expect("exported");
    hall.trap(NEW).hangs(At::Nowhere);
    assert_eq!(hall.add_one([APPLY, LOOKUP, SAVE, NEW].into_iter()), [4, 2, 2, 2]);
    until("end of all stalls", || stalled(&hall).is_empty().then_some(()));
    hall.close();
}

#[test]
fn a_state_machine_that_hangs_anywhere_holds_up_no_other_group() {
    hangs_anywhere_and_holds_up_no_other_group::<Counter>(Threads::Compact);
}

#[test]
fn a_concurrent_state_machine_that_hangs_anywhere_holds_up_no_other_group() {
    hangs_anywhere_and_holds_up_no_other_group::<Concurrent<Beside>>(Threads::Separate);
}

#[test]
fn a_state_machine_on_disk_that_hangs_anywhere_holds_up_no_other_group() {
    let hall = Hall::<OnDisk<Stored>>::open(Threads::Compact);
    let (counts, started) = while_storage_is_opened(&hall, || hall.add_one(1..=GROUPS));
    assert!(counts.into_iter().all(|count| count == 1));
    started.expect("starts");
    assert_eq!(hall.add_one(std::iter::once(OPENED)), [1]);
    hall.close();
    hangs_anywhere_and_holds_up_no_other_group::<OnDisk<Stored>>(Threads::Compact);
}

/// Does something while another thread hangs in the start of a replica; what came of either.
fn while_storage_is_opened<T>(hall: &Hall<OnDisk<Stored>>, work: impl FnOnce() -> T) -> (T, Result<(), StartError>) {
    hall.trap(OPENED).hangs(At::Open);
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
            let machine = || OnDisk::<Stored>::with(hall.trap(OPENED));
            hall.host.start_replica(start, Hall::<OnDisk<Stored>>::config(OPENED), machine).map(drop)
        });
        hall.trap(OPENED).caught();
        let done = work();
        hall.trap(OPENED).hangs(At::Nowhere);
        (done, starting.join().expect("no panic"))
    })
}

#[test]
fn a_host_does_not_close_in_order_while_a_start_holds_its_directory() {
    let hall = Hall::<OnDisk<Stored>>::open(Threads::Compact);
    let (closed, started) = while_storage_is_opened(&hall, || hall.host.close(Duration::from_secs(1)));
    // On a slow machine a thread may be late as well, and is named first.
    assert!(matches!(closed, Err(CloseError::InUse | CloseError::Hung(_))), "{closed:?}");
    assert!(matches!(started, Err(StartError::Closed(_))), "{started:?}");
}

#[test]
fn when_five_state_machines_hang_the_others_wait_until_one_returns() {
    let told = Arc::<Told>::default();
    let hall = Hall::<Counter>::open_with(Threads::Compact, told.listeners());
    hall.add_one(1..=GROUPS);
    let mut hanging = Vec::new();
    for group in 1..=5 {
        hall.trap(group).hangs(At::Apply);
        hanging.push(hall.group(group).propose(1, PATIENCE).unwrap());
        hall.trap(group).caught();
        let others_go_on = group < 5;
        until("event", || told.has(group, &ReplicaEvent::MachineStalled { others_go_on }).then_some(()));
        assert_eq!(stalled(&hall).len() as u64, group);
    }
    assert_eq!(stalled(&hall)[4], (5, false));
    let mut others: Vec<_> = others().map(|g| hall.group(g).propose(1, PATIENCE).unwrap()).collect();
    let first = others.remove(0).wait_timeout(Duration::from_millis(200));
    let first = first.expect_err("whoever shares the fifth one's worker waits for it");
    let rows = hall.host.group_summaries();
    assert!(rows.len() as u64 == GROUPS && rows.iter().all(|row| row.problem == Some(Problem::WorkerStalled)));

    hall.trap(2).hangs(At::Nowhere);
    assert_eq!(hanging.remove(1).wait(), Ok(2));
    assert_eq!(first.wait(), Ok(2));
    assert!(others.into_iter().all(|p| p.wait() == Ok(2)));
    assert!(told.has(5, &ReplicaEvent::MachineStalled { others_go_on: true }), "it got the spare that was freed");
    for group in [1, 3, 4, 5] {
        hall.trap(group).hangs(At::Nowhere);
    }
    assert!(hanging.into_iter().all(|p| p.wait() == Ok(2)));
    until("end of all stalls", || stalled(&hall).is_empty().then_some(()));
    until("event", || (1..=5).all(|g| told.has(g, &ReplicaEvent::MachineReturned)).then_some(()));
    hall.close();
}

#[test]
fn a_host_closes_without_a_state_machine_that_hangs_and_names_its_group() {
    // The last one's thread gets no spare before the host closes.
    type Change = fn(&mut NodeHostConfig);
    let patient: Change = |config| config.apply_stall_ms = 60_000;
    let cases: [(Threads, At, Change); 4] = [
        (Threads::Compact, At::Apply, |_| {}),
        (Threads::Separate, At::Apply, |_| {}),
        (Threads::Compact, At::Save, |_| {}),
        (Threads::Compact, At::Apply, patient),
    ];
    for (threads, at, change) in cases {
        let hall = Hall::<Counter>::open_set(threads, Listeners::default(), change);
        hall.add_one(1..=GROUPS);
        hall.trap(7).hangs(at);
        let hanging = (at == At::Apply).then(|| hall.group(7).propose(1, PATIENCE).unwrap());
        let saving = (at == At::Save).then(|| {
            let options = SnapshotOptions::default();
            hall.group(7).request_snapshot(options, PATIENCE).unwrap()
        });
        hall.trap(7).caught();
        let beside = (at == At::Apply).then(|| hall.group(8).propose(1, PATIENCE).unwrap());
        let error = hall.host.close(Duration::from_millis(300)).expect_err("it hangs");
        // Applied or not, whoever waits for it is told.
        drop(beside.map(Pending::wait));
        assert!(matches!(error, CloseError::Machine { group: GroupId(7), replica: ReplicaId(1) }), "{at:?}: {error}");
        assert!(error.to_string().contains("group 7"), "{error}");
        if let Some(hanging) = hanging {
            let error = hanging.wait().expect_err("it was not applied before the host closed");
            assert!(error.may_have_applied(), "{error}");
        }
        hall.trap(7).hangs(At::Nowhere);
        drop(saving);
    }
}

/// Four hang on the pool's own threads, and spares take their places; with four more there is none left. Others are saved, and their
/// log goes, until then; beyond it they are refused, and are not behind those that hang.
#[test]
fn others_are_saved_while_state_machines_hang_in_their_saves() {
    let told = Arc::<Told>::default();
    let hall = Hall::<Counter>::open_with(Threads::Compact, told.listeners());
    hall.add_one(1..=GROUPS);
    let ask = |group| {
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        hall.group(group).request_snapshot(options, PATIENCE).unwrap()
    };
    let mut hanging = Vec::new();
    for group in 1..=8 {
        hall.trap(group).hangs(At::Save);
        hanging.push(ask(group));
        hall.trap(group).caught();
        let others_go_on = group <= 4;
        until("event", || told.has(group, &ReplicaEvent::SnapshotStalled { others_go_on }).then_some(()));
        if group == 4 {
            let saving: Vec<_> = (10..60).map(ask).collect();
            assert!(saving.into_iter().all(|s| matches!(s.wait(), Ok(SnapshotOutcome::Saved { .. }))));
            assert!((10..60).all(|g| hall.group(g).info().entries_truncated > 0), "their log has gone");
        }
    }
    let hang: Vec<_> = (1..=8).map(|g| (g, g <= 4)).collect();
    until("all of them", || {
        let mut stalled = stalled(&hall);
        stalled.sort_unstable();
        (stalled == hang).then_some(())
    });
    assert!(hall.host.info().stalled.iter().all(|s| s.in_snapshot));
    let refused = ask(70).wait();
    assert_eq!(refused, Err(RequestError::SnapshotRefused(SnapshotRefusal::PoolStalled)));
    assert!(
        hall.add_one(others()).into_iter().all(|count| count == 2),
        "whoever saves nothing has nothing to do with it"
    );

    hall.trap(1).hangs(At::Nowhere);
    assert!(matches!(hanging.remove(0).wait(), Ok(SnapshotOutcome::Saved { .. })));
    // The spare that was freed is given to one of the others, and its thread is the pool's again.
    until("a save", || matches!(ask(70).wait(), Ok(SnapshotOutcome::Saved { .. })).then_some(()));
    for group in 2..=8 {
        hall.trap(group).hangs(At::Nowhere);
    }
    assert!(hanging.into_iter().all(|s| matches!(s.wait(), Ok(SnapshotOutcome::Saved { .. }))));
    until("end of all stalls", || stalled(&hall).is_empty().then_some(()));
    until("event", || (1..=8).all(|g| told.has(g, &ReplicaEvent::SnapshotReturned)).then_some(()));
    hall.close();
}

/// Whoever waits for a thread does not hold the closed host's store.
#[test]
fn a_host_closes_beside_saves_that_hang_on_all_threads() {
    let hall = Hall::<Counter>::open(Threads::Compact);
    hall.add_one(1..=GROUPS);
    let mut asked = Vec::new();
    for group in 1..=8 {
        hall.trap(group).hangs(At::Save);
        asked.push(hall.group(group).request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap());
        hall.trap(group).caught();
    }
    let error = hall.host.close(Duration::from_millis(300)).expect_err("they hang");
    assert!(matches!(error, CloseError::Machine { replica: ReplicaId(1), .. }), "{error}");
    for group in 1..=8 {
        hall.trap(group).hangs(At::Nowhere);
    }
    for asked in asked {
        let ended = asked.wait().expect_err("the host has closed");
        assert!(matches!(ended, RequestError::Stopped | RequestError::SnapshotAborted), "{ended}");
    }
}

/// A second host, with a non-voting member of each of these groups yet to start: what the groups were is sent to it.
fn beside(hall: &Hall<OnDisk<Stored>>, groups: &[u64]) -> NodeHost {
    let data_dir = hall.dir.path().join("beside");
    let config = NodeHostConfig {
        data_dir,
        host_id: HostId(2),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 64 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    };
    let other = NodeHost::open(config).expect("opens");
    other.set_peer_address(HostId(1), hall.host.local_address());
    hall.host.set_peer_address(HostId(2), other.local_address());
    for &group in groups {
        let group = hall.group(group);
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        group.request_snapshot(options, PATIENCE).unwrap().wait().expect("saved");
        group.add_non_voting(ReplicaId(2), HostId(2), PATIENCE).unwrap().wait().expect("added");
    }
    other
}

/// With one thread for snapshots, and one place for what is sent.
#[test]
fn a_state_machine_that_hangs_while_it_is_sent_holds_up_no_other_group() {
    let told = Arc::<Told>::default();
    let hall = Hall::<OnDisk<Stored>>::open_set(Threads::Compact, told.listeners(), |config| {
        (config.snapshot_workers, config.snapshot_sends_max) = (1, 1);
    });
    hall.add_one(1..=GROUPS);
    let other = beside(&hall, &[1, 2, 3]);
    let join = |group| {
        let config = GroupConfig { replica: ReplicaId(2), ..Hall::<OnDisk<Stored>>::config(group) };
        let machine = || OnDisk::<Stored>::with(&Arc::default());
        other.start_replica(ReplicaStart::Join, config, machine).expect("starts")
    };
    let hangs = |group| {
        hall.trap(group).hangs(At::Save);
        let follower = join(group);
        hall.trap(group).caught();
        let stalled = ReplicaEvent::SnapshotStalled { others_go_on: true };
        until("event", || told.has(group, &stalled).then_some(()));
        follower
    };
    let has = |group: &Group<OnDisk<Stored>>, count| {
        until("the state", || (group.read((), PATIENCE).ok()?.wait() == Ok(count)).then_some(()));
    };
    let follower = hangs(1);
    assert!(hall.add_one(1..=GROUPS).into_iter().all(|count| count == 2), "its own group goes on, too");
    has(&join(2), 2);
    hall.export(4).expect("exported");
    assert_eq!(stalled(&hall), [(1, true)]);
    hall.trap(1).hangs(At::Nowhere);
    has(&follower, 2);
    until("end of the stall", || stalled(&hall).is_empty().then_some(()));

    // Nobody waits for one that is stopped meanwhile: not who would start it again, nor who removes its data or closes the host.
    let _follower = hangs(3);
    hall.host.stop_replica(GroupId(3)).expect("it runs");
    let removed = hall.host.remove_data(GroupId(3)).expect("it is stopping").wait();
    assert_eq!(removed, Err(RequestError::MachineHangs(GroupId(3))));
    let machine = || OnDisk::<Stored>::with(hall.trap(3));
    let again = hall.host.start_replica(ReplicaStart::Restart, Hall::<OnDisk<Stored>>::config(3), machine);
    assert!(matches!(again, Err(StartError::MachineHangs(GroupId(3)))), "{again:?}");
    let error = hall.host.close(Duration::from_millis(300)).expect_err("it hangs");
    assert!(matches!(error, CloseError::Machine { group: GroupId(3), replica: ReplicaId(1) }), "{error}");
    hall.trap(3).hangs(At::Nowhere);
    other.close(Duration::from_secs(10)).expect("closes in order");
}

/// Whoever hangs answers nobody, and no change of members takes effect there.
#[test]
fn a_leader_whose_state_machine_hangs_hands_over_to_another_host() {
    let traps: [Arc<Trap>; 3] = std::array::from_fn(|_| Arc::default());
    let dirs: [tempfile::TempDir; 3] = std::array::from_fn(|_| tempfile::TempDir::new().unwrap());
    let open = |i: usize| {
        let config = NodeHostConfig {
            data_dir: dirs[i].path().to_path_buf(),
            host_id: HostId(i as u64 + 1),
            apply_stall_ms: 50,
            journal_segment_bytes: 4 << 20,
            journal_bytes_max: 64 << 20,
            payload_bytes_max: 1 << 20,
            ..NodeHostConfig::default()
        };
        NodeHost::open(config).expect("opens")
    };
    let hosts: [NodeHost; 3] = std::array::from_fn(open);
    for (a, b) in hosts.iter().flat_map(|a| hosts.iter().map(move |b| (a, b))) {
        a.set_peer_address(b.info().host, b.local_address());
    }
    let start = |i: usize| {
        let config = GroupConfig { replica: ReplicaId(i as u64 + 1), ..Hall::<Counter>::config(1) };
        let start = ReplicaStart::bootstrap(crate::cluster::members());
        hosts[i].start_replica(start, config, || Counter::with(&traps[i])).expect("starts")
    };
    let groups: [Group<Counter>; 3] = std::array::from_fn(start);
    let leader = || (0..3).find(|i| groups[*i].is_leader());
    let first = until("a leader", leader);
    traps[first].hangs(At::Apply);
    let hanging = groups[first].propose(1, PATIENCE).unwrap();
    traps[first].caught();
    let next = until("another leader", || leader().filter(|next| *next != first));
    groups[next].propose(1, PATIENCE).unwrap().wait().expect("the group goes on");
    traps[first].hangs(At::Nowhere);
    assert_eq!(hanging.wait(), Ok(1));
    until("the one that hung to catch up", || (groups[first].stale_read(()) == Ok(2)).then_some(()));
    hosts.iter().for_each(|host| host.close(PATIENCE).expect("closes"));
}
