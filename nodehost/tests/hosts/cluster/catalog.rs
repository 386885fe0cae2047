//! The catalog: initialization, intents, cleanup, decommissions and the lock.

use longboat::*;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use testkit::*;

const BRIEF: Duration = Duration::from_millis(600);

fn start(count: u64) -> Hosts {
    Hosts::start(count, |s: &mut Setup| {
        s.factory::<Sum>("sum");
        s.factory::<Counters>("counters");
    })
}

fn init(hosts: &Hosts, id: u64) -> InitReport {
    hosts[id].cluster().init(InitOptions::default()).wait().expect("initializes")
}

fn initialized(count: u64) -> Hosts {
    let hosts = start(count);
    init(&hosts, 1);
    hosts
}

fn state(host: &NodeHost, group: u64) -> Option<GroupState> {
    host.cluster().group_record(GroupId(group), TIMEOUT).wait().expect("reads").map(|record| record.state)
}

fn new_group(group: u64, on: &[u64]) -> NewGroup {
    NewGroup::new(GroupId(group), "sum", on.iter().copied().map(HostId))
}

fn by_hand(host: &NodeHost, group: u64, replica: u64, on: &[u64]) -> Group<Sum> {
    let start = ReplicaStart::bootstrap((1..).map(ReplicaId).zip(on.iter().copied().map(HostId)));
    host.start_replica(start, group_config(group, replica), Sum::default).expect("starts")
}

/// Lets a host rejoin once it has stopped for having missed a rebuild.
fn rejoin(hosts: &mut Hosts, id: u64) {
    wait_for("the exclusion", || hosts.dir(id).join("excluded").exists());
    hosts.abort(id);
    std::fs::write(hosts.dir(id).join("rejoin"), "").expect("writes");
    hosts.open(id);
}

fn strays(host: &NodeHost) -> Vec<(u64, u64, StrayReason)> {
    let report = host.cluster().stray_replicas(TIMEOUT).wait().expect("lists");
    report.remaining.iter().map(|stray| (stray.host.0, stray.group.0, stray.reason)).collect()
}

#[test]
fn init_takes_in_existing_groups_is_repeatable_and_stays_out_of_listings() {
    let mut hosts = start(3);
    hosts.create(GroupId(5), "sum", &[1, 2, 3]).expect("creates");
    hosts.create(GroupId(9), "sum", &[2]).expect("creates");
    hosts[1].cluster().delete_group(GroupId(9), TIMEOUT).wait().expect("deletes");
    by_hand(&hosts[3], 7, 1, &[3]);
    assert_eq!(hosts[1].cluster().policy(TIMEOUT).wait(), Err(ClusterError::NoCatalog));

    let first = init(&hosts, 2);
    assert_eq!((first.created, first.groups, first.voters.len(), first.record.generation), (true, 2, 3, 1));
    let contents = hosts[1].cluster().catalog(TIMEOUT).wait().expect("reads");
    let groups = Vec::from_iter(contents.groups.iter().map(|(id, r)| (id.0, r.state, r.factory.as_deref(), r.voters)));
    let live = GroupState::Live;
    assert_eq!(groups, [(5, live, Some("sum"), 3), (7, live, None, 1), (9, GroupState::Deleted, None, 0)]);
    let allocate = |hosts: &Hosts, id| hosts[id].cluster().allocate_group_ids(2, TIMEOUT).wait().expect("allocates");
    assert_eq!(allocate(&hosts, 1), [1_000_000_000, 1_000_000_001].map(GroupId));

    (1..=3).for_each(|id| hosts.restart(id));
    let again = init(&hosts, 3);
    assert_eq!((again.created, again.record), (false, first.record));
    assert!(allocate(&hosts, 2)[0] > GroupId(1_000_000_001));

    let (host, catalog) = (&hosts[1], first.record.group);
    assert_eq!((host.replicas().len(), host.info().groups), (1, 1));
    let page = host.cluster().list_replicas(HostId(1), None, TIMEOUT).wait().expect("lists");
    assert_eq!((page.replicas.len(), page.machines.len()), (1, 2));
    assert!(matches!(host.cluster().delete_group(catalog, TIMEOUT).wait(), Err(PlacementError::Invalid(_))));
    assert!(matches!(
        host.cluster().create_group(new_group(catalog.0, &[1]), TIMEOUT).wait(),
        Err(PlacementError::Invalid(_))
    ));
    assert!(host.cluster().split_group(catalog, GroupId(50), "sum", &[], TIMEOUT).wait().is_err());
    let joined = host.start_replica(ReplicaStart::Join, group_config(catalog.0, 9), Sum::default);
    assert!(matches!(joined, Err(StartError::Config(_))));
}

#[test]
fn the_ids_from_which_a_catalog_draws_are_the_applications_before_and_after_init() {
    let (mut hosts, first) = (start(3), longboat_engine::config::CATALOG_GROUPS.start);
    let [manual, parent, child] = [0, 1, 2].map(|at| GroupId(first + at));
    hosts.finalized();
    put(&by_hand(&hosts[1], manual.0, 1, &[1]), 5);
    hosts.create(parent, "counters", &[1, 2, 3]).expect("creates");
    hosts[1].cluster().split_group(parent, child, "counters", &[50], TIMEOUT).wait().expect("splits");
    assert_eq!(hosts.put::<Counters>(1, child, 60), 1);
    let listed = |hosts: &Hosts| Vec::from_iter(hosts[1].replicas().iter().map(|replica| replica.group));
    assert_eq!(listed(&hosts), [manual, parent, child]);

    assert_eq!(init(&hosts, 2).groups, 3);
    hosts.restart(1);
    assert_eq!((hosts[1].stopped_groups(), listed(&hosts)), (vec![manual], vec![manual, parent, child]));
    assert_eq!(read(&by_hand(&hosts[1], manual.0, 1, &[1])), 5);
    hosts[1].cluster().delete_group(child, TIMEOUT).wait().expect("deletes");
    assert_eq!((state(&hosts[2], manual.0), listed(&hosts)), (Some(GroupState::Live), vec![manual, parent]));
}

#[test]
fn a_host_records_no_deletion_while_it_writes_its_record() {
    let (mut hosts, disk, group) = (start(1), SlowDisk::default(), GroupId(5));
    hosts.create(group, "sum", &[1]).expect("creates");
    let (second, slow) = (hosts.add_closed(), Arc::new(disk.clone()));
    hosts.open_with(second, |s| s.builder(|builder| builder.file_system(slow)));
    hosts.connected();
    hosts.finalized();
    disk.restrict_to("cluster.tmp");
    disk.hang();
    let initialization = hosts[1].cluster().init(InitOptions::default());
    wait_for("the write", || hosts.dir(second).join("cluster.tmp").exists());
    let deletion = hosts[1].cluster().delete_group(group, TIMEOUT).wait();
    let is_recorded = hosts[second].cluster().node().host().factories.is_deleted(group);
    disk.recover();
    assert_eq!((deletion, is_recorded), (Ok(()), false));
    initialization.wait().expect("initializes");
    assert_eq!(state(&hosts[second], group.0), Some(GroupState::Deleted));
}

#[test]
fn concurrent_inits_agree_on_hosts_without_factories() {
    let hosts = Hosts::start(3, |_: &mut Setup| {});
    let calls = [1, 2, 3].map(|id| hosts[id].cluster().init(InitOptions::default()));
    let reports = calls.map(|call| call.wait().expect("initializes"));
    for id in 1..=3 {
        assert_eq!(hosts[id].cluster().record(), Some(reports[0].record));
        assert_eq!((reports[id as usize - 1].record, reports[id as usize - 1].voters.len()), (reports[0].record, 3));
    }
}

#[test]
fn init_with_a_host_down_changes_nothing() {
    let mut hosts = start(3);
    hosts.finalized();
    hosts.abort(3);
    let error = hosts[1].cluster().init(InitOptions::default().timeout(BRIEF)).wait().expect_err("refused");
    assert!(matches!(&error, ClusterError::HostsUnreachable { hosts } if hosts.contains(&HostId(3))), "{error}");
    assert!(!hosts.dir(1).join("cluster").exists() && !hosts.dir(2).join("cluster").exists());
}

#[test]
fn init_resumes_after_its_caller_is_wiped() {
    let mut hosts = start(3);
    let interrupted = hosts[1].cluster().init(InitOptions::default());
    wait_for("a proposal", || hosts.dir(2).join("cluster").exists());
    hosts.wipe(1);
    drop(interrupted);
    hosts.open(1);
    let report = init(&hosts, 3);
    assert_eq!(report.voters.len(), 3);
    assert_eq!(hosts[1].cluster().record(), Some(report.record));
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).expect("creates");
}

#[test]
fn one_of_two_concurrent_creations_wins_and_the_other_leaves_nothing() {
    let hosts = initialized(3);
    for group in 1..=10 {
        let calls = [1, 2].map(|id| hosts[id].cluster().create_group(new_group(group, &[id]), TIMEOUT));
        let (winner, lost) = match calls.map(PendingPlacement::wait) {
            [Ok(_), Err(error)] => (1, error),
            [Err(error), Ok(_)] => (2, error),
            results => panic!("{results:?}"),
        };
        assert!(matches!(lost, PlacementError::GroupExists { .. }), "{lost}");
        assert_eq!((hosts.holders(GroupId(group)), state(&hosts[3], group)), (vec![winner], Some(GroupState::Live)));
    }
    for call in [1, 2, 3].map(|id| hosts[id].cluster().create_group(new_group(11, &[1, 2, 3]), TIMEOUT)) {
        call.wait().expect("equal calls all succeed");
    }
}

#[test]
fn a_group_that_lost_its_data_is_not_created_again_even_by_a_new_host() {
    let mut hosts = initialized(3);
    hosts.create(GroupId(1), "sum", &[3]).expect("creates");
    hosts.wipe(3);
    hosts.open(3);
    let again = hosts[3].cluster().create_group(new_group(1, &[3]).unreachable_hosts_max(0), TIMEOUT).wait();
    assert!(matches!(again, Err(PlacementError::GroupExists { .. })), "{again:?}");
    hosts[3].cluster().delete_group(GroupId(1), TIMEOUT).wait().expect("deletes");
    assert_eq!(state(&hosts[1], 1), Some(GroupState::Deleted));
}

#[test]
fn the_leader_finishes_a_creation_that_its_caller_left() {
    let broken = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let is_broken = Arc::clone(&broken);
    let mut hosts = Hosts::start(3, move |s: &mut Setup| {
        let is_broken = Arc::clone(&is_broken);
        s.factories.push(Factory::new("sum", move |_, _| match is_broken.load(std::sync::atomic::Ordering::SeqCst) {
            true => Err(MachineError::user("broken".to_owned())),
            false => Ok(Sum::default()),
        }));
    });
    init(&hosts, 1);
    assert!(matches!(
        hosts[1].cluster().create_group(new_group(1, &[2, 3]), TIMEOUT).wait(),
        Err(PlacementError::Failed { .. })
    ));
    assert_eq!(state(&hosts[2], 1), Some(GroupState::Creating));
    hosts.abort(1);
    broken.store(false, std::sync::atomic::Ordering::SeqCst);
    wait_for("the creation", || state(&hosts[2], 1) == Some(GroupState::Live));
    assert_eq!(hosts.holders(GroupId(1)), [2, 3]);
}

#[test]
fn a_split_is_recorded_and_a_refused_one_frees_its_id() {
    let hosts = initialized(3);
    hosts.create(GroupId(1), "counters", &[1, 2, 3]).expect("creates");
    let split =
        |child, factory| hosts[2].cluster().split_group(GroupId(1), GroupId(child), factory, &[50], TIMEOUT).wait();
    assert!(matches!(split(2, "missing"), Err(RequestError::SplitRefused(SplitError::NoFactory { .. }))));
    assert_eq!(state(&hosts[1], 2), None);
    split(2, "counters").expect("splits");
    let child = hosts[3].cluster().group_record(GroupId(2), TIMEOUT).wait().expect("reads").expect("is recorded");
    assert_eq!((child.state, child.parent), (GroupState::Live, Some(GroupId(1))));
    assert!(matches!(split(2, "counters"), Err(RequestError::SplitRefused(SplitError::ChildExists { .. }))));

    let replica = hosts[1].replica(GroupId(1)).expect("runs");
    replica.split(GroupId(3), "counters", &[20], TIMEOUT).expect("is valid").wait().expect("splits");
    wait_for("the mirror", || state(&hosts[1], 3) == Some(GroupState::Live));
}

#[test]
fn without_the_catalogs_quorum_data_is_served_and_operations_change_nothing() {
    let mut hosts = initialized(3);
    hosts.create(GroupId(1), "counters", &[1]).expect("creates");
    hosts.abort(2);
    hosts.abort(3);
    hosts.restart(1);
    assert_eq!(hosts.put::<Counters>(1, GroupId(1), 7), 1);
    let (host, timeout) = (&hosts[1], 4 * BRIEF);
    let created = host.cluster().create_group(new_group(2, &[1]).unreachable_hosts_max(2), timeout);
    let deleted = host.cluster().delete_group(GroupId(1), timeout);
    let split = host.cluster().split_group(GroupId(1), GroupId(3), "counters", &[50], timeout);
    let policy = host.cluster().set_policy(PolicyChange::default().balance(true), timeout);
    assert!(matches!(created.wait(), Err(PlacementError::CatalogUnavailable(_))));
    assert!(matches!(deleted.wait(), Err(PlacementError::CatalogUnavailable(_))));
    assert!(matches!(split.wait(), Err(RequestError::SplitRefused(SplitError::CatalogUnavailable(_)))));
    assert!(matches!(policy.wait(), Err(ClusterError::CatalogUnavailable { .. })));
    hosts.open(2);
    let contents = hosts[1].cluster().catalog(TIMEOUT).wait().expect("reads");
    assert_eq!((contents.groups.len(), contents.summary.groups, contents.summary.policy.balance), (1, 1, false));
}

#[test]
fn a_rebuild_takes_in_the_group_of_a_host_that_returns() {
    let mut hosts = initialized(3);
    let old = hosts[1].cluster().record().expect("has one");
    hosts.create(GroupId(1), "sum", &[1]).expect("creates");
    hosts.create(GroupId(2), "sum", &[3]).expect("creates");
    let rebuild = |lost: &[u64]| InitOptions::default().rebuild(lost.iter().copied().map(HostId));
    assert!(matches!(hosts[1].cluster().init(rebuild(&[3])).wait(), Err(ClusterError::Invalid(_))));
    assert!(!hosts[1].cluster().init(rebuild(&[])).wait().expect("finds the catalog").created);
    hosts.abort(2);
    hosts.abort(3);
    let report = hosts[1].cluster().init(rebuild(&[2, 3])).wait().expect("rebuilds");
    assert_eq!((report.record.cluster, report.record.generation, report.groups), (old.cluster, 2, 1));
    assert!(hosts[1].cluster().allocate_group_ids(1, TIMEOUT).wait().expect("allocates")[0] > GroupId(2));
    wait_for("its deletion on the host that has seen it replaced", || !hosts[1].has_replica(old.group));
    for id in [2, 3] {
        hosts.open(id);
        rejoin(&mut hosts, id);
    }
    wait_for("the returned group", || state(&hosts[1], 2) == Some(GroupState::Live));
    wait_for("the old catalog's deletion", || (1..=3).all(|id| !hosts[id].has_replica(old.group)));
    assert_eq!(hosts[3].cluster().record(), Some(report.record));
}

/// Host 4 acts as if it had been invited to the rebuilt catalog before it received the record of the rebuild.
#[test]
fn a_replica_of_an_unknown_catalog_is_kept_while_the_hosts_that_know_it_are_down() {
    let mut hosts = initialized(3);
    let old = hosts[1].cluster().record().expect("has one");
    for id in [(); 3].map(|()| hosts.add_host()) {
        wait_for("the record", || hosts[id].cluster().record() == Some(old));
    }
    let file = hosts.dir(4).join("cluster");
    let old_file = std::fs::read(&file).expect("reads");
    (1..=3).for_each(|id| hosts.abort(id));
    let rebuild = InitOptions::default().rebuild([1, 2, 3].map(HostId));
    let new = hosts[5].cluster().init(rebuild).wait().expect("rebuilds").record;
    (4..=6).for_each(|id| hosts.close(id));
    std::fs::write(&file, old_file).expect("writes");
    (1..=4).for_each(|id| hosts.open(id));
    // The catalog records the second group only after the round that recorded the first group has ended.
    for group in [1, 2] {
        by_hand(&hosts[4], group, 1, &[4]);
        wait_for("the mirror", || state(&hosts[1], group) == Some(GroupState::Live));
    }
    assert!(hosts[4].has_replica(new.group));

    hosts.open(5);
    wait_for("the exclusion of the old catalog's hosts", || (1..=3).all(|id| hosts[id].info().failed.is_some()));
}

#[test]
fn a_deletion_finishes_when_the_only_host_of_the_group_returns() {
    let mut hosts = initialized(3);
    hosts.create(GroupId(1), "sum", &[3]).expect("creates");
    hosts.abort(3);
    assert!(hosts[1].cluster().policy(TIMEOUT).wait().is_ok());
    let deleted = hosts[1].cluster().delete_group(GroupId(1), TIMEOUT).wait();
    assert_eq!(
        (deleted, state(&hosts[1], 1)),
        (Err(PlacementError::Incomplete(vec![HostId(3)])), Some(GroupState::Deleting))
    );
    hosts.open(3);
    wait_for("the deletion", || state(&hosts[1], 1) == Some(GroupState::Deleted) && !hosts[3].has_replica(GroupId(1)));
}

#[test]
fn strays_keep_their_data_until_they_are_removed_and_a_clash_is_only_reported() {
    let mut hosts = initialized(3);
    by_hand(&hosts[1], 1, 1, &[1]);
    let first = by_hand(&hosts[1], 2, 1, &[1, 2, 3]);
    drop([2, 3].map(|id| by_hand(&hosts[id], 2, id, &[1, 2, 3])));
    put(&first, 1);
    assert_eq!(strays(&hosts[1]), []);
    hosts.open_without_seats(4, |hosts| drop(by_hand(&hosts[4], 1, 1, &[4])));
    hosts.abort(3);
    hosts[1].cluster().remove_replica(GroupId(2), ReplicaId(3), None, TIMEOUT).wait().expect("removes");
    hosts.open(3);
    let expected = [(3, 2, StrayReason::Removed), (4, 1, StrayReason::Clash)];
    wait_for("the strays", || strays(&hosts[1]) == expected);
    assert!(hosts[3].has_replica(GroupId(2)));
    let report = hosts[2].cluster().remove_stray_replicas(TIMEOUT).wait().expect("removes");
    assert_eq!((report.removed.len(), report.remaining.len()), (1, 1));
    assert!(!hosts[3].has_replica(GroupId(2)) && hosts[4].replica(GroupId(1)).is_ok());
}

#[test]
fn of_two_decommissions_where_only_one_host_can_go_one_succeeds() {
    let hosts = initialized(4);
    hosts.create(GroupId(1), "sum", &[2, 3, 4]).expect("creates");
    let results = std::thread::scope(|scope| {
        let calls = [(1, 3), (2, 4)].map(|(at, leaving)| {
            let (host, options) = (hosts[at].clone(), RebalanceOptions::default());
            scope.spawn(move || {
                host.cluster().decommission(HostId(leaving), &options, |_| ControlFlow::Continue(())).wait()
            })
        });
        calls.map(|call| call.join().expect("no panic"))
    });
    let (gone, stays) = match &results {
        [Ok(_), Err(RebalanceError::Plan(_))] => (HostId(3), HostId(4)),
        [Err(RebalanceError::Plan(_)), Ok(_)] => (HostId(4), HostId(3)),
        _ => panic!("{results:?}"),
    };
    let summary = hosts[1].cluster().catalog(TIMEOUT).wait().expect("reads").summary;
    assert_eq!([gone, stays].map(|id| summary.hosts[&id].state), [HostStanding::Retired, HostStanding::Active]);
    let members = hosts[1].cluster().locate_group(summary.record.group, TIMEOUT).wait().expect("locates").membership;
    assert_eq!(BTreeSet::from_iter(members.hosts.values().map(|m| m.host)), [HostId(1), HostId(2), stays].into());
}

#[test]
fn the_policy_changes_field_by_field_and_bad_input_changes_nothing() {
    let hosts = initialized(1);
    let cluster = hosts[1].cluster();
    let set = |change| cluster.set_policy(change, TIMEOUT).wait();
    assert_eq!(cluster.policy(TIMEOUT).wait().expect("reads").repair_after, Some(Duration::from_secs(600)));
    set(PolicyChange::default().repair_after(None)).expect("sets");
    let policy = set(PolicyChange::default().replicas(Some(1))).expect("sets");
    assert_eq!((policy.replicas, policy.repair_after, policy.balance), (Some(1), None, false));
    let change = PolicyChange::default().balance(true);
    for bad in [change.replicas(Some(0)), change.repair_after(Some(Duration::ZERO))] {
        assert!(matches!(set(bad), Err(ClusterError::Invalid(_))));
    }
    assert!(matches!(cluster.allocate_group_ids(0, TIMEOUT).wait(), Err(ClusterError::Invalid(_))));
    assert!(matches!(cluster.exclude_backups("", TIMEOUT).wait(), Err(ClusterError::Invalid(_))));
    assert_eq!(cluster.policy(TIMEOUT).wait(), Ok(policy));
}

#[test]
fn the_lock_excludes_backups_until_it_is_released_or_expires() {
    let hosts = Hosts::in_memory(3, |_: &mut Setup| {});
    init(&hosts, 1);
    let backup = |hosts: &Hosts, timeout| {
        let node = Arc::clone(hosts[1].cluster().node());
        let catalog = node.catalog().expect("has one");
        node.run(async move { catalog.lock(LockKind::Backup, "backup", timeout).await })
    };
    let [first, second] =
        [2, 3].map(|id| hosts[id].cluster().exclude_backups("merge", TIMEOUT).wait().expect("shares"));
    until("a refusal", || matches!(backup(&hosts, BRIEF).wait(), Err(ClusterError::Locked { .. })).then_some(()));
    first.release(TIMEOUT).wait().expect("was held");
    hosts.partition(&[3]);
    let held = backup(&hosts, TIMEOUT).wait().expect("the other hold expires");
    hosts.partition(&[]);
    assert_eq!(second.release(TIMEOUT).wait(), Err(ClusterError::LockLost));
    held.release(TIMEOUT).wait().expect("was held");
    assert_eq!(hosts[1].cluster().catalog(TIMEOUT).wait().expect("reads").summary.operations, 2);
}

#[test]
fn no_replica_is_planned_for_a_host_with_a_stray_until_that_is_removed() {
    let mut hosts = Hosts::start(3, |s: &mut Setup| s.factory_with::<Sum>("sum", |factory| factory.adopts(|_| true)));
    init(&hosts, 1);
    let set = |hosts: &Hosts, count| {
        hosts[3].cluster().set_policy(PolicyChange::default().replicas(Some(count)), TIMEOUT).wait()
    };
    set(&hosts, 1).expect("sets");
    let (dir, group) = (temp_dir(), GroupId(1));
    hosts.create(group, "sum", &[1]).expect("creates");
    hosts.put::<Sum>(1, group, 5);
    let exported = export(&hosts[1].replica(group).expect("runs"), dir.path());
    hosts.roll_back_without(1, group, &exported, &[2]);
    hosts.open(1);
    wait_for("the stop", || hosts[1].stopped_groups() == [group]);

    set(&hosts, 3).expect("sets");
    wait_for("the controller to name the stray", || {
        let status = hosts[3].cluster().controller_status(TIMEOUT).wait().expect("answers");
        let is_named = status.waiting.iter().any(|wait| wait.to_string().contains("`longboat cluster cleanup`"));
        is_named && status.running + status.remaining == 0 && hosts[3].has_replica(group)
    });
    wait_for("the removal", || {
        hosts[3].cluster().remove_stray_replicas(TIMEOUT).wait().expect("answers").removed.len() == 1
    });
    wait_for("the new member", || hosts[1].replica(group).is_ok());
    assert_eq!(hosts.read::<Sum>(1, group), 5);
}

#[test]
fn a_restore_supersedes_old_replicas_and_brings_a_deleted_group_back() {
    let mut hosts = Hosts::start(3, |s: &mut Setup| s.factory_with::<Sum>("sum", |factory| factory.adopts(|_| true)));
    init(&hosts, 1);
    // Otherwise the controller grows the restored groups.
    let policy = PolicyChange::default().replicas(Some(1)).repair_after(None);
    hosts[1].cluster().set_policy(policy, TIMEOUT).wait().expect("sets");
    let dir = temp_dir();
    let exports = [1, 2].map(GroupId).map(|group| {
        hosts.create(group, "sum", &[1]).expect("creates");
        hosts.put::<Sum>(1, group, 5);
        export(&hosts[1].replica(group).expect("runs"), dir.path())
    });
    hosts[1].cluster().delete_group(GroupId(2), TIMEOUT).wait().expect("deletes");
    hosts.roll_back(GroupId(2), &exports[1], &[2]);
    hosts.roll_back_without(1, GroupId(1), &exports[0], &[2]);
    hosts.open(1);
    wait_for("the stop", || hosts[1].stopped_groups() == [GroupId(1)]);
    assert_eq!(strays(&hosts[3]), [(1, 1, StrayReason::Superseded)]);
    assert_eq!((state(&hosts[1], 2), hosts.read::<Sum>(2, GroupId(2))), (Some(GroupState::Live), 5));

    hosts[2].stop_replica(GroupId(1)).expect("stops");
    let remove = || hosts[3].cluster().remove_stray_replicas(TIMEOUT).wait().expect("answers").removed.len();
    assert_eq!(remove(), 0, "the later epoch has no leader");
    assert!(hosts[2].resume_managed().is_empty());
    wait_for("the removal", || remove() == 1);
    assert_eq!((hosts.holders(GroupId(1)), hosts.read::<Sum>(2, GroupId(1))), (vec![2], 5));
}

#[test]
fn a_repeated_init_needs_only_the_catalogs_quorum_and_repairs_a_wiped_voter() {
    let mut hosts = initialized(3);
    hosts.wipe(3);
    assert_eq!(init(&hosts, 1).hosts, [HostId(1), HostId(2)]);
    hosts.open(3);
    wait_for("the record", || hosts[3].cluster().record().is_some());
    wait_for("the repair", || hosts[3].has_replica(init(&hosts, 3).record.group));
    hosts.abort(1);
    assert!(hosts[3].cluster().allocate_group_ids(1, TIMEOUT).wait().is_ok());
}

#[test]
fn init_takes_in_more_groups_than_one_request_holds() {
    let hosts = start(1);
    let spec = |group| (bootstrap([1]), group_config(group, 1), Sum::default());
    hosts[1].start_replicas((1..=2_500).map(spec)).expect("starts");
    assert_eq!(init(&hosts, 1).groups, 2_500);
}

#[test]
fn the_first_version_of_the_cluster_file_is_read_and_a_corrupt_one_is_refused() {
    let mut hosts = initialized(1);
    hosts.close(1);
    let file = hosts.dir(1).join("cluster");
    std::fs::write(&file, include_bytes!("../../../../cluster/tests/fixtures/cluster-1")).expect("writes");
    hosts.open(1);
    let record = hosts[1].cluster().record().expect("has one");
    assert_eq!((record.cluster.to_string().as_str(), record.generation), ("6595f4123624695b25a4f670bdfb283c", 1));
    hosts.close(1);
    flip_a_bit(&file);
    assert_has(&hosts.try_open_with(1, |_| {}).expect_err("refuses").to_string(), "delete it");
}

#[test]
fn hosts_of_two_clusters_are_refused_an_init_and_keep_their_records() {
    let mut hosts = start(0);
    let records = [1, 2].map(|id| {
        hosts.open_with(id, |s| s.is_introduced = false);
        Some(hosts[id].cluster().init(InitOptions::default().new_cluster()).wait().expect("founds").record)
    });
    connect(hosts.iter());
    wait_for("the refusal", || {
        let rebuilt = hosts[1].cluster().init(InitOptions::default().rebuild([])).wait();
        matches!(rebuilt.unwrap_err(), ClusterError::Refused { host: HostId(2), .. })
    });
    assert_eq!(init(&hosts, 1).hosts, [HostId(1)]);
    assert_eq!([1, 2].map(|id| hosts[id].cluster().record()), records);
}
