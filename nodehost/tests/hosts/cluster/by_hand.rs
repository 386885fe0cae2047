//! A host bootstraps a group through `start_replica` only if the catalog permits it.

use longboat::*;
use testkit::*;

const GROUP: GroupId = GroupId(1);

fn defaults(setup: &mut Setup) {
    setup.production();
    setup.factory::<Counters>("counters");
}

/// Bootstraps the group's replica on host `id`, as an application does at every start.
pub(super) fn start(hosts: &Hosts, id: u64, members: impl IntoIterator<Item = u64>) -> Result<Group<Sum>, StartError> {
    hosts[id].start_replica(bootstrap(members), group_config(GROUP.0, id), Sum::default)
}

/// A new cluster whose first three hosts have bootstrapped the group at the same time. The group's sum is 5.
fn with_group(count: u64) -> Hosts {
    let hosts = Hosts::start(count, defaults);
    hosts.found();
    std::thread::scope(|scope| {
        for id in 1..=3 {
            let hosts = &hosts;
            scope.spawn(move || start(hosts, id, 1..=3).unwrap());
        }
    });
    hosts.put::<Sum>(1, GROUP, 5);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<Sum>(id, GROUP), 5));
    hosts
}

/// Repairs the group after host 3 was wiped, and returns the new replica there.
pub(super) fn replace_third_member(hosts: &Hosts) -> Group<Sum> {
    let joined = hosts[3].start_replica(ReplicaStart::Join, group_config(GROUP.0, 4), Sum::default).unwrap();
    wait_for("the new store", || (1..=2).all(|id| hosts[id].peer_store(HostId(3)) == Some(hosts[3].info().store)));
    let member = hosts[1].replica(GROUP).unwrap();
    until("the repair", || member.replace_replica(ReplicaId(3), ReplicaId(4), HostId(3), TIMEOUT).ok()?.wait().ok());
    joined
}

fn record(hosts: &Hosts, group: GroupId) -> Option<GroupRecord> {
    hosts[1].cluster().group_record(group, TIMEOUT).wait().unwrap()
}

#[test]
fn the_catalog_records_a_group_before_it_begins_and_a_late_member_takes_its_seat() {
    let hosts = Hosts::start(3, defaults);
    assert!(matches!(start(&hosts, 1, 1..=3), Err(StartError::NotFounded)));
    hosts.found();
    assert!(matches!(start(&hosts, 1, 2..=3), Err(StartError::NotAMember { .. })));
    assert_eq!(record(&hosts, GROUP), None);

    start(&hosts, 1, 1..=3).unwrap();
    let recorded = record(&hosts, GROUP).unwrap();
    assert_eq!((recorded.state, recorded.hosts, recorded.voters), (GroupState::Live, [1, 2, 3].map(HostId).into(), 3));
    start(&hosts, 2, 1..=3).unwrap();
    hosts.put::<Sum>(1, GROUP, 5);
    assert_eq!(read(&start(&hosts, 3, 1..=3).unwrap()), 5);
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings.is_empty());
}

#[test]
fn the_controller_gives_a_late_member_the_repair_delay() {
    let hosts = Hosts::start(4, |setup| {
        setup.production();
        setup.factory_with::<Sum>("sum", |factory| factory.adopts(|_| true));
    });
    hosts.found();
    (1..=2).for_each(|id| drop(start(&hosts, id, 1..=3).unwrap()));
    hosts.put::<Sum>(1, GROUP, 5);
    let is_delay = |wait: &ControllerWait| matches!(wait, ControllerWait::FailedReplicas { remaining_s: Some(_), .. });
    wait_for("the delay", || {
        hosts[1].cluster().controller_status(TIMEOUT).wait().is_ok_and(|status| status.waiting.iter().any(is_delay))
    });
    assert_eq!(read(&start(&hosts, 3, 1..=3).unwrap()), 5);
    assert!(hosts[1].replica(GROUP).unwrap().membership().replicas().eq([1, 2, 3].map(ReplicaId)));
}

#[test]
fn an_initial_member_that_joins_takes_its_seat_with_its_first_report() {
    // Without a leader, the joining replica stays blank.
    for others in [1..=2, 1..=1] {
        let mut hosts = Hosts::start(3, defaults);
        hosts.found();
        others.clone().for_each(|id| drop(start(&hosts, id, 1..=3).unwrap()));
        let joined = hosts[3].start_replica(ReplicaStart::Join, group_config(GROUP.0, 3), Sum::default).unwrap();
        if others.contains(&2) {
            hosts.put::<Sum>(1, GROUP, 5);
            assert_eq!(read(&joined), 5);
        }
        // This call makes the host report its replicas to the catalog.
        hosts[3].cluster().stray_replicas(TIMEOUT).wait().unwrap();
        hosts.wipe(3);
        hosts.open(3);
        hosts.connected();
        assert!(matches!(start(&hosts, 3, 1..=3), Err(StartError::SeatTaken(GROUP))));
    }
}

#[test]
fn hosts_without_their_volumes_begin_nothing() {
    for empty in [&[2, 3][..], &[1, 2, 3]] {
        let (mut hosts, root) = (with_group(3), temp_dir());
        hosts.close_all();
        for &id in empty {
            hosts.open_with(id, |setup| setup.config.data_dir = root.path().join(id.to_string()));
        }
        for &id in empty {
            let refusal = start(&hosts, id, 1..=3).unwrap_err().to_string();
            ["volumes", "cluster init --new"].into_iter().for_each(|advice| assert_has(&refusal, advice));
        }
        hosts.close_all();
        (1..=3).for_each(|id| hosts.open(id));
        (1..=3).for_each(|id| drop(start(&hosts, id, 1..=3).unwrap()));
        assert_eq!(hosts.read::<Sum>(1, GROUP), 5);
    }
}

#[test]
fn a_stored_replica_restarts_without_the_catalog() {
    let mut hosts = with_group(3);
    hosts.close_all();
    hosts.open(1);
    start(&hosts, 1, 1..=3).unwrap();
}

#[test]
fn a_wiped_host_is_refused_its_old_group_and_stays_up_for_the_repair() {
    let mut hosts = with_group(3);
    hosts.wipe(3);
    hosts.open(3);
    hosts.connected();
    assert!(matches!(start(&hosts, 3, 1..=3), Err(StartError::SeatTaken(GROUP))));
    assert_eq!(put(&start_alone(&hosts[3], 2, Sum::default()), 1), 1, "another group may begin");
    assert_eq!(read(&replace_third_member(&hosts)), 5);
}

#[test]
fn a_wiped_host_that_starts_its_groups_in_one_call_begins_only_the_new_groups_afterwards() {
    let mut hosts = with_group(3);
    hosts.wipe(3);
    hosts.open(3);
    let spec = |group, members: &[u64]| (bootstrap(members.iter().copied()), group_config(group, 3), Sum::default());
    let refused = hosts[3].start_replicas([spec(2, &[3]), spec(GROUP.0, &[1, 2, 3])]);
    assert!(matches!(refused, Err(StartError::SeatTaken(GROUP))) && hosts[3].replicas().is_empty());
    assert_eq!(put(&hosts[3].start_replicas([spec(2, &[3])]).unwrap()[0], 1), 1);
    assert_eq!(hosts.put::<Sum>(1, GROUP, 1), 6);
}

#[test]
fn an_empty_majority_that_meets_its_cluster_begins_nothing() {
    let mut hosts = with_group(3);
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    let hosts = &hosts;
    std::thread::scope(|scope| {
        for id in [2, 3] {
            scope.spawn(move || {
                let refusal = start(hosts, id, 1..=3).unwrap_err().to_string();
                ["volumes", "cluster init --new"].into_iter().for_each(|advice| assert_has(&refusal, advice));
                assert!(hosts[id].replicas().is_empty());
            });
        }
    });
}

#[test]
fn new_hosts_cannot_extend_the_initial_members() {
    let hosts = with_group(5);
    for id in [4, 5] {
        assert!(matches!(start(&hosts, id, 3..=5), Err(StartError::OriginMismatch(GROUP))));
        assert!(!hosts[id].has_replica(GROUP));
    }
}

#[test]
fn a_deleted_group_and_a_factory_group_cannot_be_begun() {
    let (hosts, created) = (Hosts::start(2, defaults), GroupId(2));
    hosts.found();
    // The controller would move a group to the empty host.
    hosts[1].cluster().set_policy(PolicyChange::default().balance(false), TIMEOUT).wait().unwrap();
    [GROUP, created].into_iter().for_each(|group| _ = hosts.create(group, "counters", &[1]).unwrap());
    hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().unwrap();
    assert!(matches!(start(&hosts, 2, [2]), Err(StartError::GroupDeleted(GROUP))));
    let refused = hosts[2].start_replica(bootstrap([2]), group_config(created.0, 2), Sum::default);
    assert!(matches!(refused, Err(StartError::OriginMismatch(_))), "{refused:?}");
}

#[test]
fn a_start_that_has_failed_after_the_answer_of_the_catalog_can_be_repeated() {
    let mut hosts = Hosts::start(1, defaults);
    hosts.found();
    let refused = hosts[1].start_witness(bootstrap([1]), group_config(GROUP.0, 1));
    assert!(matches!(refused, Err(StartError::KindMismatch { .. })) && record(&hosts, GROUP).is_some());
    hosts.abort(1);
    hosts.open(1);
    assert_eq!(put(&start(&hosts, 1, [1]).unwrap(), 5), 5);
}

#[test]
fn a_group_begins_from_an_export() {
    let (mut hosts, dir, copy) = (with_group(3), temp_dir(), GroupId(2));
    let exported = export(&hosts[1].replica(GROUP).unwrap(), &dir);
    let start = |hosts: &Hosts, id| {
        let start = ReplicaStart::from_snapshot(&exported, voters(1..=3));
        hosts[id].start_replica(start, group_config(copy.0, id), Sum::default)
    };
    (1..=3).for_each(|id| drop(start(&hosts, id).unwrap()));
    assert_eq!(hosts.put::<Sum>(2, copy, 1), 6);
    assert_eq!(record(&hosts, copy).unwrap().state, GroupState::Live);
    hosts.wipe(3);
    hosts.open(3);
    hosts.connected();
    assert!(matches!(start(&hosts, 3), Err(StartError::SeatTaken(_))));
    assert_eq!(super::founding::snapshot_files(hosts.dir(3)), 0, "the export is not copied");
}

#[test]
fn a_replica_splits_through_the_catalog() {
    let (hosts, child, taken) = (Hosts::start(2, defaults), GroupId(2), GroupId(3));
    hosts.found();
    hosts.create(taken, "counters", &[2]).unwrap();
    let parent = start_alone(&hosts[1], GROUP.0, hosts.machine::<Counters>(1, GROUP));
    put(&parent, 70);
    let split = |child| parent.split(child, "counters", &[50], TIMEOUT).unwrap().wait();
    assert!(matches!(split(taken), Err(RequestError::SplitRefused(SplitError::ChildExists { .. }))));
    split(child).unwrap();
    assert_eq!(record(&hosts, child).unwrap().parent, Some(GROUP));
    assert_eq!(hosts.put::<Counters>(1, child, 70), 2);
}

#[test]
fn more_groups_than_one_entry_of_the_catalog_holds_begin_in_one_call() {
    let hosts = Hosts::start(1, defaults);
    hosts.found();
    hosts[1].start_replicas((1..=5000).map(|group| (bootstrap([1]), group_config(group, 1), Sum::default()))).unwrap();
    assert_eq!(hosts[1].cluster().catalog(TIMEOUT).wait().unwrap().summary.groups, 5000);
}

#[test]
fn an_upgraded_cluster_must_be_finalized_first() {
    let mut hosts = Hosts::start(0, defaults);
    let id = hosts.add_closed();
    older_store(&hosts.config(id));
    hosts.open(id);
    hosts.found();
    assert!(matches!(start(&hosts, 1, [1]), Err(StartError::NotFinalized)));
    hosts[1].finalize_upgrade().unwrap();
    start(&hosts, 1, [1]).unwrap();
}
