//! A stalled state machine occupies one thread while a thousand other groups continue.

use crate::many_groups::{GROUPS, ManyGroups, Summing};
use crate::wakers;
use longboat::*;
use std::time::Duration;
use testkit::*;

/// The groups whose state machines stall, each in a different call.
const APPLY: u64 = 1;
const LOOKUP: u64 = 2;
const SAVE: u64 = 3;
const RECOVER: u64 = 4;
/// The groups that start from the export of `RECOVER`, or empty.
const NEW: u64 = GROUPS + 1;
const OPENED: u64 = GROUPS + 2;

fn stalled<M: Summing>(many: &ManyGroups<M>) -> Vec<(u64, bool)> {
    many.host.info().stalled.iter().map(|s| (s.group.0, s.isolated)).collect()
}

/// All groups except the groups that tests single out, so that the returned groups have equal states.
fn others() -> impl Iterator<Item = u64> {
    10..=GROUPS
}

fn hangs_anywhere_and_holds_up_no_other_group<M: Summing>(threads: Threads) {
    let many = ManyGroups::<M>::open(threads, |_| {});
    assert!(many.add_one(1..=GROUPS).into_iter().all(|count| count == 1));

    many.probe(APPLY).hang(Call::Apply);
    let hanging = many.group(APPLY).propose(1, TIMEOUT).unwrap();
    many.probe(APPLY).wait_until_held();
    assert!(many.add_one(others()).into_iter().all(|count| count == 2));
    wait_for("the only stall", || stalled(&many) == [(APPLY, true)]);
    let behind = many.group(APPLY).propose(1, TIMEOUT).unwrap();

    many.probe(LOOKUP).hang(Call::Lookup);
    let looking = many.group(LOOKUP).read((), TIMEOUT).unwrap();
    many.probe(LOOKUP).wait_until_held();
    assert!(many.add_one(others()).into_iter().all(|count| count == 3));
    // A long lookup releases its worker before it counts as stalled.
    wait_for("the lookup's stall", || stalled(&many) == [(APPLY, true), (LOOKUP, true)]);

    many.probe(SAVE).hang(Call::Save);
    let options = SnapshotOptions::export_to(many.export_dir(SAVE));
    let saving = many.group(SAVE).request_snapshot(options, TIMEOUT).unwrap();
    many.probe(SAVE).wait_until_held();
    many.export(RECOVER).expect("exported");
    many.probe(NEW).hang(Call::Recover);
    many.begin_from(RECOVER, NEW);
    many.probe(NEW).wait_until_held();
    assert!(many.add_one(others()).into_iter().all(|count| count == 4));

    many.probe(APPLY).release();
    assert_eq!((hanging.wait(), behind.wait()), (Ok(2), Ok(3)), "applied once, and in order");
    many.probe(LOOKUP).release();
    assert_eq!(looking.wait(), Ok(1));
    many.probe(SAVE).release();
    saving.wait().expect("exported");
    many.probe(NEW).release();
    assert_eq!(many.add_one([APPLY, LOOKUP, SAVE, NEW].into_iter()), [4, 2, 2, 2]);
    wait_for("end of all stalls", || stalled(&many).is_empty());
    many.close();
}

#[test]
fn a_state_machine_that_hangs_anywhere_holds_up_no_other_group() {
    hangs_anywhere_and_holds_up_no_other_group::<Sum>(Threads::Compact);
}

#[test]
fn a_concurrent_state_machine_that_hangs_anywhere_holds_up_no_other_group() {
    hangs_anywhere_and_holds_up_no_other_group::<Viewed<Sum>>(Threads::Separate);
}

#[test]
fn a_state_machine_on_disk_that_hangs_anywhere_holds_up_no_other_group() {
    let many = ManyGroups::<Filed<Sum>>::open(Threads::Compact, |_| {});
    let (counts, started) = while_storage_is_opened(&many, || many.add_one(1..=GROUPS));
    assert!(counts.into_iter().all(|count| count == 1));
    started.expect("starts");
    assert_eq!(many.add_one(std::iter::once(OPENED)), [1]);
    many.close();
    hangs_anywhere_and_holds_up_no_other_group::<Filed<Sum>>(Threads::Compact);
}

/// Runs an action while another thread is stalled in the start of a replica. Returns the results of both.
fn while_storage_is_opened<T>(many: &ManyGroups<Filed<Sum>>, work: impl FnOnce() -> T) -> (T, Result<(), StartError>) {
    many.probe(OPENED).hang(Call::Open);
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            let machine = || Filed::<Sum>::probed(many.probe(OPENED));
            many.host.start_replica(bootstrap([1]), group_config(OPENED, 1), machine).map(drop)
        });
        many.probe(OPENED).wait_until_held();
        let done = work();
        many.probe(OPENED).release();
        (done, starting.join().expect("no panic"))
    })
}

#[test]
fn a_host_does_not_close_in_order_while_a_start_holds_its_directory() {
    let many = ManyGroups::<Filed<Sum>>::open(Threads::Compact, |_| {});
    let (closed, started) = while_storage_is_opened(&many, || many.host.close(Duration::from_secs(1)));
    // On a slow machine a thread may also miss the deadline, and the error then names that thread instead.
    assert!(matches!(closed, Err(CloseError::InUse | CloseError::Hung(_))), "{closed:?}");
    assert!(matches!(started, Err(StartError::Closed(_))), "{started:?}");
}

#[test]
fn when_five_state_machines_hang_the_others_wait_until_one_returns() {
    let events = Events::default();
    let many = ManyGroups::<Sum>::open(Threads::Compact, |host| host.listeners = events.listeners());
    many.add_one(1..=GROUPS);
    let mut hanging = Vec::new();
    for group in 1..=5 {
        many.probe(group).hang(Call::Apply);
        hanging.push(many.group(group).propose(1, TIMEOUT).unwrap());
        many.probe(group).wait_until_held();
        let isolated = group < 5;
        wait_for("event", || events.of(group).contains(&ReplicaEvent::MachineStalled { isolated }));
        // On a busy machine an ordinary call can count as stalled for a moment.
        wait_for("the stalls", || stalled(&many) == Vec::from_iter((1..=group).map(|g| (g, g < 5))));
    }
    let mut others: Vec<_> = others().map(|g| many.group(g).propose(1, TIMEOUT).unwrap()).collect();
    let first = others.remove(0).wait_timeout(Duration::from_millis(200));
    let first = first.expect_err("whoever shares the fifth one's worker waits for it");
    // The step workers continue, so the host can report it and give up its leaders.
    wait_for("an unfit host", || many.host.health_of(HostId(1)) == HostHealth::Unfit(HealthCause::WorkerStalled));
    let rows = many.host.group_summaries();
    assert_eq!(rows.iter().filter(|row| row.problem == Some(Problem::MachineStalled)).count(), 5);

    many.probe(2).release();
    assert_eq!(hanging.remove(1).wait(), Ok(2));
    assert_eq!(first.wait(), Ok(2));
    assert!(others.into_iter().all(|p| p.wait() == Ok(2)));
    wait_for("the freed spare", || events.of(5).contains(&ReplicaEvent::MachineStalled { isolated: true }));
    for group in [1, 3, 4, 5] {
        many.probe(group).release();
    }
    assert!(hanging.into_iter().all(|p| p.wait() == Ok(2)));
    wait_for("end of all stalls", || stalled(&many).is_empty());
    wait_for("event", || (1..=5).all(|g| events.of(g).contains(&ReplicaEvent::MachineResumed)));
    many.close();
}

#[test]
fn the_replicas_of_a_blocked_step_worker_are_reported_as_stalled() {
    let many = ManyGroups::<Sum>::open(Threads::Compact, |_| {});
    let (stopped, (gate, gated)) = (start_alone(&many.host, NEW, Sum::default()), crossbeam_channel::bounded(0));
    let mut waiting = stopped.wait_applied(Index(u64::MAX), TIMEOUT).unwrap();
    wakers::poll(&mut waiting, move || gated.iter().for_each(drop));
    put(&stopped, 1);
    // The step worker fails the request, and so calls its waker.
    many.host.stop_replica(GroupId(NEW)).unwrap();
    gate.send_timeout((), TIMEOUT).unwrap();
    let rows = many.host.group_summaries();
    assert!(rows[..GROUPS as usize].iter().all(|row| row.problem == Some(Problem::WorkerStalled)));
    drop(gate);
    assert_eq!(many.add_one(1..=1), [1]);
    many.close();
}

/// The call never counts as stalled, so no spare thread takes over.
#[test]
fn other_groups_keep_committing_in_their_terms_while_an_apply_blocks_the_compact_thread() {
    let hosts = Hosts::start(3, |host| (host.config.threads, host.config.apply_stall_ms) = (Threads::Compact, 600_000));
    let mut cluster = Groups::<Sum>::new(hosts, Hosts::machine);
    cluster.template.election_timeout_ms = 4_000;
    let mut cluster = cluster.with_groups(31);
    cluster.iter().for_each(|host| host.wait_caught_up(TIMEOUT).unwrap());
    let others = Vec::from_iter((2..=31).map(|group| cluster.group(cluster.leader(group), group)));
    let terms = || Vec::from_iter(others.iter().map(|group| group.info().term));
    let before = terms();
    for round in 1..=2 {
        (1..=3).for_each(|id| cluster.probe(id).hang(Call::Apply));
        let blocked = cluster.group(cluster.leader(1), 1).propose(1, TIMEOUT).unwrap();
        (1..=3).for_each(|id| cluster.probe(id).wait_until_held());
        let write = |group: &Group<Sum>| (group.info().commit, group.propose(1, TIMEOUT).unwrap());
        let (commits, writes): (Vec<_>, Vec<_>) = others.iter().map(write).unzip();
        wait_for("the commits", || others.iter().zip(&commits).all(|(group, old)| group.info().commit > *old));
        (1..=3).for_each(|id| cluster.probe(id).release());
        assert!(writes.into_iter().chain([blocked]).all(|write| write.wait() == Ok(round)));
        cluster.iter().for_each(|host| host.wait_caught_up(TIMEOUT).unwrap());
    }
    assert_eq!(terms(), before);
    cluster.close_all();
}

#[test]
fn a_paused_group_does_not_wait_for_a_snapshot_thread() {
    let hosts = Hosts::start(1, |host| (host.config.snapshot_workers, host.config.snapshot_stall_ms) = (1, 600_000));
    let viewed = start_alone(&hosts[1], 1, Viewed::<Sum>::probed(hosts.probe(1)));
    let exclusive = start_alone(&hosts[1], 2, Sum::default());
    put(&viewed, 1);
    put(&exclusive, 1);
    hosts.probe(1).hold(Call::Save);
    let slow = viewed.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap();
    hosts.probe(1).wait_until_held();
    exclusive.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().expect("saved");
    hosts.probe(1).release();
    slow.wait().expect("saved");
}

#[test]
fn a_host_closes_without_a_state_machine_that_hangs_and_names_its_group() {
    // In the last case, no spare thread replaces the stalled thread before the host closes.
    type Change = fn(&mut NodeHostConfig);
    let patient: Change = |config| config.apply_stall_ms = 60_000;
    let cases: [(Threads, Call, Change); 4] = [
        (Threads::Compact, Call::Apply, |_| {}),
        (Threads::Separate, Call::Apply, |_| {}),
        (Threads::Compact, Call::Save, |_| {}),
        (Threads::Compact, Call::Apply, patient),
    ];
    for (threads, at, change) in cases {
        let many = ManyGroups::<Sum>::open(threads, |host| change(&mut host.config));
        many.add_one(1..=GROUPS);
        many.probe(7).hang(at);
        let hanging = (at == Call::Apply).then(|| many.group(7).propose(1, TIMEOUT).unwrap());
        let saving = (at == Call::Save).then(|| {
            let options = SnapshotOptions::default();
            many.group(7).request_snapshot(options, TIMEOUT).unwrap()
        });
        many.probe(7).wait_until_held();
        let beside = (at == Call::Apply).then(|| many.group(8).propose(1, TIMEOUT).unwrap());
        let error = many.host.close(Duration::from_millis(300)).expect_err("it hangs");
        // Each waiter gets a result, whether or not its command was applied.
        drop(beside.map(Pending::wait));
        assert!(matches!(error, CloseError::Machine { group: GroupId(7), replica: ReplicaId(1) }), "{at:?}: {error}");
        assert!(error.to_string().contains("group 7"), "{error}");
        if let Some(hanging) = hanging {
            let error = hanging.wait().expect_err("it was not applied before the host closed");
            assert!(error.may_have_applied(), "{error}");
        }
        many.probe(7).release();
        drop(saving);
    }
}

/// Four saves stall on the pool's own threads, and spare threads replace those threads. Four more stalled saves use up
/// the spares. Until then, other groups save snapshots and compact their logs. Afterwards, further saves are refused
/// instead of being queued behind the stalled saves.
#[test]
fn others_are_saved_while_state_machines_hang_in_their_saves() {
    let events = Events::default();
    let many = ManyGroups::<Viewed<Sum>>::open(Threads::Compact, |host| host.listeners = events.listeners());
    many.add_one(1..=GROUPS);
    let ask = |group| {
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        many.group(group).request_snapshot(options, TIMEOUT).unwrap()
    };
    let mut hanging = Vec::new();
    for group in 1..=8 {
        many.probe(group).hang(Call::Save);
        hanging.push(ask(group));
        many.probe(group).wait_until_held();
        let isolated = group <= 4;
        wait_for("event", || events.of(group).contains(&ReplicaEvent::SnapshotStalled { isolated }));
        if group == 4 {
            let saving: Vec<_> = (10..60).map(ask).collect();
            assert!(saving.into_iter().all(|s| matches!(s.wait(), Ok(SnapshotOutcome::Saved { .. }))));
            assert!((10..60).all(|g| many.group(g).info().entries_truncated > 0), "their log has gone");
        }
    }
    let hang: Vec<_> = (1..=8).map(|g| (g, g <= 4)).collect();
    wait_for("all of them", || {
        let mut stalled = stalled(&many);
        stalled.sort_unstable();
        stalled == hang
    });
    assert!(many.host.info().stalled.iter().all(|s| s.in_snapshot));
    let refused = ask(70).wait();
    assert_eq!(refused, Err(RequestError::SnapshotRefused(SnapshotRefusal::PoolStalled)));
    assert!(
        many.add_one(others()).into_iter().all(|count| count == 2),
        "whoever saves nothing has nothing to do with it"
    );

    many.probe(1).release();
    assert!(matches!(hanging.remove(0).wait(), Ok(SnapshotOutcome::Saved { .. })));
    // The spare that was freed is given to another stalled save, so that save's thread is the pool's again.
    wait_for("a save", || matches!(ask(70).wait(), Ok(SnapshotOutcome::Saved { .. })));
    (2..=8).for_each(|group| many.probe(group).release());
    assert!(hanging.into_iter().all(|s| matches!(s.wait(), Ok(SnapshotOutcome::Saved { .. }))));
    wait_for("end of all stalls", || stalled(&many).is_empty());
    wait_for("event", || (1..=8).all(|g| events.of(g).contains(&ReplicaEvent::SnapshotResumed)));
    many.close();
}

/// A save that waits for a thread must not keep the closed host's store open.
#[test]
fn a_host_closes_beside_saves_that_hang_on_all_threads() {
    let many = ManyGroups::<Sum>::open(Threads::Compact, |_| {});
    many.add_one(1..=GROUPS);
    let mut asked = Vec::new();
    for group in 1..=8 {
        many.probe(group).hang(Call::Save);
        asked.push(many.group(group).request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap());
        many.probe(group).wait_until_held();
    }
    let error = many.host.close(Duration::from_millis(300)).expect_err("they hang");
    assert!(matches!(error, CloseError::Machine { replica: ReplicaId(1), .. }), "{error}");
    (1..=8).for_each(|group| many.probe(group).release());
    for asked in asked {
        let ended = asked.wait().expect_err("the host has closed");
        assert!(matches!(ended, RequestError::Stopped | RequestError::SnapshotAborted), "{ended}");
    }
}

/// Opens a second host, with a non-voting member of each of these groups that has yet to start. Each member will be
/// sent its group's state.
fn beside(many: &ManyGroups<Filed<Sum>>, groups: &[u64]) -> NodeHost {
    let other = NodeHost::open(host_config(many.hosts.storage(1).join("beside"), 2)).unwrap();
    connect([&other, &many.host]);
    for &group in groups {
        let group = many.group(group);
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        group.request_snapshot(options, TIMEOUT).unwrap().wait().expect("saved");
        group.add_non_voting(ReplicaId(2), HostId(2), TIMEOUT).unwrap().wait().expect("added");
    }
    other
}

/// The host has one snapshot thread, and one permit for sending snapshots.
#[test]
fn a_state_machine_that_hangs_while_it_is_sent_holds_up_no_other_group() {
    let events = Events::default();
    let many = ManyGroups::<Filed<Sum>>::open(Threads::Compact, |host| {
        host.listeners = events.listeners();
        (host.config.snapshot_workers, host.config.snapshot_sends_max) = (1, 1);
    });
    many.add_one(1..=GROUPS);
    let other = beside(&many, &[1, 2, 3]);
    let join = |group| {
        let machine = || Filed::<Sum>::probed(&Probe::default());
        other.start_replica(ReplicaStart::Join, group_config(group, 2), machine).expect("starts")
    };
    let hangs = |group| {
        many.probe(group).hang(Call::Save);
        let follower = join(group);
        many.probe(group).wait_until_held();
        let stalled = ReplicaEvent::SnapshotStalled { isolated: true };
        wait_for("event", || events.of(group).contains(&stalled));
        follower
    };
    let has = |group: &Group<Filed<Sum>>, count| wait_for("the state", || read(group) == count);
    let follower = hangs(1);
    assert!(many.add_one(1..=GROUPS).into_iter().all(|count| count == 2), "its own group goes on, too");
    has(&join(2), 2);
    many.export(4).expect("exported");
    assert_eq!(stalled(&many), [(1, true)]);
    many.probe(1).release();
    has(&follower, 2);
    wait_for("end of the stall", || stalled(&many).is_empty());

    // No call waits for a stalled replica that is stopped meanwhile. This covers a restart, the removal of its data and
    // the close of the host.
    let _follower = hangs(3);
    many.host.stop_replica(GroupId(3)).expect("it runs");
    let removed = many.host.remove_data(GroupId(3)).expect("it is stopping").wait();
    assert_eq!(removed, Err(RequestError::MachineStalled(GroupId(3))));
    let machine = || Filed::<Sum>::probed(many.probe(3));
    let again = many.host.start_replica(ReplicaStart::Restart, group_config(3, 1), machine);
    assert!(matches!(again, Err(StartError::MachineStalled(GroupId(3)))), "{again:?}");
    let error = many.host.close(Duration::from_millis(300)).expect_err("it hangs");
    assert!(matches!(error, CloseError::Machine { group: GroupId(3), replica: ReplicaId(1) }), "{error}");
    many.probe(3).release();
    other.close(Duration::from_secs(10)).expect("closes in order");
}

/// A stalled leader can answer no request and apply no membership change.
#[test]
fn a_leader_whose_state_machine_hangs_hands_over_to_another_host() {
    let mut cluster = Groups::<Sum>::of_kind(1, 0, |host| host.config.apply_stall_ms = 50);
    let leader = || (1..=3).find(|id| cluster.group(*id, 1).is_leader());
    let first = until("a leader", leader);
    cluster.probe(first).hang(Call::Apply);
    let hanging = cluster.group(first, 1).propose(1, TIMEOUT).unwrap();
    cluster.probe(first).wait_until_held();
    let next = until("another leader", || leader().filter(|next| *next != first));
    cluster.group(next, 1).propose(1, TIMEOUT).unwrap().wait().expect("the group continues");
    cluster.probe(first).release();
    assert_eq!(hanging.wait(), Ok(1));
    wait_for("the stalled replica to catch up", || cluster.group(first, 1).stale_read(()) == Ok(2));
    cluster.close_all();
}
