//! A group that was started by hand, or belongs to another cluster or timeline, is not mistaken for another group with
//! the same ID.

use super::*;

fn start_on(count: u64, on: &[u64]) -> Hosts {
    let hosts = prepare(start_beside_catalog(count), false, on);
    await_reports(&hosts);
    hosts
}

fn start_twin(hosts: &mut Hosts, id: u64) {
    let alone = ReplicaStart::bootstrap([(ReplicaId(9), HostId(id))]);
    begin_without_seat(hosts, id, alone, 9);
    hosts.read::<Counters>(id, G);
    await_reports(hosts);
}

/// Empties a host, and has it begin a replica of `G` as release 0.1.4 did.
fn begin_without_seat(hosts: &mut Hosts, id: u64, start: ReplicaStart, replica: u64) {
    hosts.wipe(id);
    hosts.open_without_seats(id, |hosts| {
        hosts[id].start_replica(start, group_config(G.0, replica), Counters::default).unwrap();
    });
    hosts.connected();
}

#[test]
fn a_backup_does_not_export_a_twin_while_the_group_is_down() {
    let (mut hosts, dir) = (start_on(5, &[5]), temp_dir());
    start_twin(&mut hosts, 4);
    hosts.abort(5);
    assert_eq!(until("a backup", || attempt(&hosts, &dir).ok()).groups, []);
    hosts.open(5);
    wait_for("a complete backup", || attempt(&hosts, &dir).is_ok_and(|manifest| manifest.is_complete()));
    roll_back(&mut hosts, &dir);
    assert_eq!(hosts.put::<Counters>(5, G, 70), 2);
}

#[test]
fn the_quorum_of_a_twin_does_not_make_a_group_healthy() {
    let mut hosts = start_on(6, &[1, 4, 5]);
    start_twin(&mut hosts, 6);
    assert_eq!(outcome(&recover_without(&hosts, &[]), G), None);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcome(&recover_without(&hosts, &[4, 5]), G), Some(NotRecovered));
    stop(&hosts, 6, G);
    hosts[6].remove_data(G).unwrap().wait().unwrap();
    assert!(recover_without(&hosts, &[4, 5]).is_complete());
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}

#[test]
fn a_restore_is_refused_while_a_host_runs_on_the_directory_of_another_cluster() {
    let (mut other, mut hosts) = (start(3, &[1, 2]), start(3, &[1, 2, 3]));
    other.close_all();
    let dir = back_up(&hosts);
    delete_whole(&hosts, G);
    hosts.close(3);
    hosts.open_with(3, |s| s.config.data_dir = other.dir(3).into());
    wait_for("the refusal", || {
        let refusal = restore(&hosts, 1, &dir, &[G]).unwrap_err();
        matches!(refusal, Refusal::Cluster(ClusterError::Refused { host: HostId(3), .. }))
    });
    assert!(hosts.holders(G).is_empty());
}

/// `G` is unsplit again on host 4. Also returns the backup of an abandoned timeline. On that timeline, `G` has the same
/// epoch and has split off `CHILD` at 80 and `THIRD` at 50.
fn abandon_split() -> (Hosts, TempDir) {
    let mut hosts = start_on(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let whole = back_up(&hosts);
    roll_back(&mut hosts, &whole);
    split_on(&hosts, 4, G, CHILD, 80);
    split_on(&hosts, 4, G, THIRD, 50);
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &whole);
    hosts.read::<Counters>(4, G);
    await_reports(&hosts);
    (hosts, abandoned)
}

#[test]
fn a_child_from_another_timeline_is_refused_while_its_parent_is_gone() {
    let (mut hosts, abandoned) = abandon_split();
    let _wrong = misdirect(&mut hosts, &[4]);
    wait_for("the refusal", || {
        let refusal = hosts[1].cluster().restore(claim(&hosts, 1, &abandoned), only(&[CHILD])).wait().unwrap_err();
        matches!(refusal, Refusal::RelativeUnavailable { group: CHILD, relative: G })
    });
}

#[test]
fn a_parent_from_another_timeline_ends_a_gone_child_with_the_id_of_its_own() {
    let (mut hosts, abandoned) = abandon_split();
    split_on(&hosts, 4, G, CHILD, 30);
    await_reports(&hosts);
    let _wrong = misdirect(&mut hosts, &[4]);
    assert!(restore_on_host_1(&hosts, &abandoned, G).other_timeline);
    hosts.restart(4);
    wait_for("the child to stop", || hosts[4].stopped_groups().contains(&CHILD));
    assert_eq!(outcome(&recover_without(&hosts, &[]), CHILD), Some(NotRecovered));
}

#[test]
fn a_child_from_another_timeline_is_refused_while_a_group_with_the_id_of_its_sibling_is_gone() {
    let (mut hosts, abandoned) = abandon_split();
    split_on(&hosts, 4, G, CHILD, 30);
    await_reports(&hosts);
    delete_whole(&hosts, G);
    let _wrong = misdirect(&mut hosts, &[4]);
    wait_for("the refusal", || {
        let refusal = hosts[1].cluster().restore(claim(&hosts, 1, &abandoned), only(&[THIRD])).wait().unwrap_err();
        matches!(refusal, Refusal::RelativeUnavailable { group: THIRD, relative: CHILD })
    });
}

#[test]
fn a_twin_without_a_quorum_is_not_recovered_in_place_of_a_gone_group() {
    let mut hosts = start_on(6, &[5]);
    // Host 4 would fence a member on a host that it has known with another store ID.
    hosts.wipe(6);
    for id in [4, 6] {
        let members = ReplicaStart::bootstrap([4, 6].map(|id| (ReplicaId(id), HostId(id))));
        begin_without_seat(&mut hosts, id, members, id);
    }
    hosts.put::<Counters>(4, G, 11);
    hosts.restart(4);
    [5, 6].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcome(&recover_without(&hosts, &[5, 6]), G), Some(NotRecovered));
}

#[test]
fn children_of_two_lives_of_a_deleted_parent_do_not_meet_on_new_disks() {
    let mut hosts = start(3, &[1, 2, 3]);
    let whole = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    delete_whole(&hosts, G);
    let first = back_up(&hosts);
    delete_whole(&hosts, CHILD);
    let _ = restore(&hosts, 1, &whole, &[G]).unwrap();
    split(&hosts, G, THIRD, 30);
    delete_whole(&hosts, G);
    let second = back_up(&hosts);
    roll_back(&mut hosts, &first);
    let refusal = restore(&hosts, 1, &second, &[THIRD]).unwrap_err();
    assert!(matches!(refusal, Refusal::KeysOwned { group: THIRD, owner: CHILD }), "{refusal}");

    let present = back_up(&hosts);
    delete_whole(&hosts, CHILD);
    let _ = restore(&hosts, 1, &second, &[THIRD]).unwrap();
    let refusal = restore(&hosts, 1, &present, &[CHILD]).unwrap_err();
    assert!(matches!(refusal, Refusal::KeysOwned { group: CHILD, owner: THIRD }), "{refusal}");
}

#[test]
fn a_sibling_that_a_backup_knows_only_as_an_ancestor_is_not_matched_by_its_id() {
    let mut hosts = start(3, &[1, 2, 3]);
    let whole = back_up(&hosts);
    split(&hosts, G, CHILD, 80);
    split(&hosts, CHILD, OTHER, 90);
    split(&hosts, G, THIRD, 50);
    delete_whole(&hosts, CHILD);
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &whole);
    split(&hosts, G, CHILD, 30);
    delete_whole(&hosts, G);
    let refusal = restore(&hosts, 1, &abandoned, &[THIRD]).unwrap_err();
    assert!(matches!(refusal, Refusal::KeysOwned { group: THIRD, owner: CHILD }), "{refusal}");
}

#[test]
fn a_gone_group_whose_ancestry_a_restored_catalog_has_forgotten_keeps_its_keys() {
    let mut hosts = start_on(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let whole = back_up(&hosts);
    split_on(&hosts, 4, G, CHILD, 30);
    split_on(&hosts, 4, CHILD, THIRD, 60);
    delete_whole(&hosts, CHILD);
    let later = back_up(&hosts);
    roll_back(&mut hosts, &later);
    let _wrong = misdirect(&mut hosts, &[4]);
    let refusal = restore(&hosts, 1, &whole, &[G]).unwrap_err();
    assert!(matches!(refusal, Refusal::KeysOwned { group: G, owner: THIRD }), "{refusal}");
    assert!(restore(&hosts, 1, &later, &[G, THIRD]).unwrap().is_complete());
}

#[test]
fn a_child_of_a_forgotten_parent_is_restored_beside_its_sibling() {
    let mut hosts = start_on(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    split_on(&hosts, 4, G, CHILD, 60);
    split_on(&hosts, 4, G, THIRD, 30);
    delete_whole(&hosts, G);
    let earlier = back_up(&hosts);
    roll_back(&mut hosts, &earlier);
    let dir = back_up(&hosts);
    delete_whole(&hosts, CHILD);
    hosts.roll_back(CHILD, &dir, &[1]);
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
}

/// Only a cluster that an earlier release has restored offline takes in the groups of another timeline.
fn begin_timeline(hosts: &mut Hosts) {
    let ids = hosts.ids();
    hosts.close_all();
    crate::cluster::timelines::restore(hosts, &ids, &ids, 1);
    ids.iter().for_each(|id| hosts.open(*id));
    hosts.connected();
}

#[test]
fn a_parent_from_the_present_timeline_ends_a_gone_child_that_came_from_another() {
    let (mut hosts, abandoned) = abandon_split();
    begin_timeline(&mut hosts);
    split_on(&hosts, 4, G, CHILD, 90);
    let present = back_up(&hosts);
    [CHILD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    let _ = restore(&hosts, 4, &abandoned, &[G, CHILD]).unwrap();
    await_reports(&hosts);
    let _wrong = misdirect(&mut hosts, &[4]);
    let _ = restore_on_host_1(&hosts, &present, G);
    hosts.restart(4);
    wait_for("the child to stop", || hosts[4].stopped_groups().contains(&CHILD));
}

#[test]
fn a_parent_from_the_present_timeline_ends_a_gone_grandchild_that_came_from_another() {
    let mut hosts = start_on(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let whole = back_up(&hosts);
    split_on(&hosts, 4, G, CHILD, 30);
    split_on(&hosts, 4, CHILD, THIRD, 40);
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &whole);
    begin_timeline(&mut hosts);
    split_on(&hosts, 4, G, CHILD, 80);
    let present = back_up(&hosts);
    [CHILD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    let _ = restore(&hosts, 4, &abandoned, &[THIRD]).unwrap();
    await_reports(&hosts);
    let _wrong = misdirect(&mut hosts, &[4]);
    let _ = restore_on_host_1(&hosts, &present, G);
    hosts.restart(4);
    wait_for("the grandchild to stop", || hosts[4].stopped_groups().contains(&THIRD));
}
