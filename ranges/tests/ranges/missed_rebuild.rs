//! A data directory with ranges stops when it hears of a catalog that was rebuilt without it.

use crate::recovery_gaps::with_empty_second_host;
use crate::support::*;
use longboat::{GroupEpoch, GroupId, HostId, InitOptions, NodeHost, RecoverOptions, ReplicaId, ReplicaKind};
use longboat_io::{RealDisk, SharedDisk};
use longboat_ranges::Kv;
use longboat_rsm::snapshot::{Keep, SnapshotStore, open_export};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, restore_with_deleted, temp_dir, until, wait_for};

/// Host 1 has the catalog and the range of "x". Host 2 has the first range.
fn with_a_range_each() -> Hosts {
    let hosts = with_empty_second_host();
    move_replica(&hosts[2], range_of(&kv(&hosts[1]), "").group, 1, 2);
    hosts
}

fn rebuild(hosts: &Hosts, lost: &[u64]) {
    let options = InitOptions::default().rebuild(lost.iter().copied().map(HostId));
    until("the rebuild", || hosts[2].cluster().init(options.clone()).wait().ok());
}

fn rebuild_without_host_1(hosts: &mut Hosts) {
    hosts.close(1);
    rebuild(hosts, &[1]);
}

/// Host 1 must be closed. Returns the new, empty directory.
fn rebuild_with_host_1_on_an_empty_directory(hosts: &mut Hosts) -> impl Drop + use<> {
    let empty = temp_dir();
    hosts.open_with(1, |s| s.config.data_dir = empty.path().join("1"));
    rebuild(hosts, &[]);
    empty
}

fn await_no_ranges_on_host_1(hosts: &Hosts) {
    let placement = || hosts[1].cluster().node().host().factories.catalog().unwrap().groups();
    wait_for("the catalog to be its only replica", || placement().len() == 1);
}

/// A restore may have put the only replica on any host.
fn move_to(hosts: &Hosts, group: GroupId, to: u64) {
    let [from] = until("a single replica", || <[u64; 1]>::try_from(hosts.holders(group)).ok());
    if from != to {
        move_replica(&hosts[to], group, from, to);
    }
    wait_for("the move", || hosts.holders(group) == [to]);
}

/// Adds a host, and waits until it knows the catalog.
fn add_member(hosts: &mut Hosts) {
    let id = hosts.add_host();
    until("the record", || hosts[id].cluster().record());
}

fn restore(host: &NodeHost, dir: &Path) {
    let _ = until("the restore", || restore_with_deleted(host, dir).ok());
}

/// Backs up all ranges in an epoch above the epochs that a restore skips. A restore after a rebuild then reuses an
/// epoch.
fn back_up_in_a_high_epoch(hosts: &mut Hosts, dir: &Path) {
    let (first, scratch, exports) = (testkit::complete_backup(&hosts[1]), temp_dir(), temp_dir());
    let (disk, replica): (SharedDisk, _) = (Arc::new(RealDisk), ReplicaId(1));
    let store = SnapshotStore::new(Arc::clone(&disk), scratch.path().into());
    for export in longboat::inspect_backup(&first).unwrap().groups {
        let reader = open_export(&disk, &export.export_dir(first.path())).unwrap();
        let staged = store.import_opened(Keep::All, reader, replica, |header| header.epoch = GroupEpoch(60_000));
        staged.unwrap().publish().unwrap();
        store.export((export.group, replica), export.index, exports.path()).unwrap();
    }
    // An import has no descriptor, from which a restore would take the factory.
    let options = longboat::OnlineRestoreOptions::default().factory("ranges.kv");
    let _ = hosts.try_found_from(&hosts.ids(), &exports, options).unwrap();
    collect(kv(&hosts[1]).scan(..));
    back_up_whole(hosts, dir);
}

fn delete(host: &NodeHost, group: GroupId) {
    until("the deletion", || host.cluster().delete_group(group, TIMEOUT).wait().ok());
}

/// A host that is off may keep the deletion from finishing.
fn begin_deletion(host: &NodeHost, group: GroupId) {
    let attempt = || host.cluster().delete_group(group, Duration::from_secs(2)).wait();
    wait_for("the deletion to begin", || attempt().is_ok() || is_deleted(host, group));
}

fn is_deleted(host: &NodeHost, group: GroupId) -> bool {
    host.cluster().group_record(group, TIMEOUT).wait().unwrap().is_some_and(|it| it.is_deleted())
}

fn fill_and_write(hosts: &Hosts, via: u64) {
    kv(&hosts[via]).fill_gaps([HostId(2)]).wait().unwrap();
    kv(&hosts[via]).put("x", "new").wait().unwrap();
}

fn assert_is_excluded_on_return(hosts: &mut Hosts) {
    hosts.open(1);
    wait_for("the file `excluded`", || hosts.dir(1).join("excluded").exists());
    assert_does_not_serve(hosts);
    assert_ne!(hosts[1].cluster().record(), hosts[2].cluster().record());
}

fn assert_does_not_serve(hosts: &Hosts) {
    assert_has(&until("the failure", || hosts[1].info().failed), "rebuilt without this data directory");
    kv(&hosts[1]).with_timeout(Duration::from_secs(1)).get("x").wait().unwrap_err();
}

fn assert_reads(hosts: &Hosts, id: u64, value: &str) {
    assert_eq!(kv(&hosts[id]).get("x").wait().unwrap(), Some(value.into()));
}

fn await_exclusion(host: &NodeHost) {
    assert_has(&until("the exclusion", || host.info().failed), "rebuilt without this data directory");
}

fn begin_rejoin(hosts: &mut Hosts) {
    hosts.close(1);
    std::fs::write(hosts.dir(1).join("rejoin"), "").unwrap();
    hosts.open(1);
}

fn readmit(hosts: &mut Hosts) {
    begin_rejoin(hosts);
    wait_for("the end of the exclusion", || !hosts.dir(1).join("excluded").exists());
    hosts.restart(1);
}

#[test]
fn a_directory_stays_excluded_until_the_catalog_has_its_ranges() {
    let mut hosts = with_a_range_each();
    rebuild_without_host_1(&mut hosts);
    add_member(&mut hosts);
    assert_is_excluded_on_return(&mut hosts);
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    begin_rejoin(&mut hosts);
    until("its report to the old catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok());
    // This host has the record of the new catalog, but no replica of it.
    hosts.open(3);
    wait_for("the record", || hosts[1].cluster().record() == hosts[3].cluster().record());
    hosts.close(1);
    hosts.open(2);
    fill_and_write(&hosts, 2);
    hosts.open(1);
    assert_does_not_serve(&hosts);
    assert_reads(&hosts, 3, "new");
}

#[test]
fn a_needless_permission_to_rejoin_has_no_effect() {
    let mut hosts = start(1, |_| manual_store(NEVER));
    begin_rejoin(&mut hosts);
    hosts.restart(1);
    assert!(hosts[1].info().failed.is_none() && !hosts.dir(1).join("rejoin").exists());
}

#[test]
fn a_rejoining_directory_finishes_the_deletion_of_a_restored_range() {
    let (dir, mut hosts) = (temp_dir(), with_empty_second_host());
    let last = range_of(&kv(&hosts[1]), "x").group;
    back_up_whole(&hosts, dir.path());
    delete(&hosts[1], last);
    restore(&hosts[1], dir.path());
    move_to(&hosts, last, 2);
    hosts.close(2);
    begin_deletion(&hosts[1], last);
    kv(&hosts[1]).fill_gaps([HostId(1)]).wait().unwrap();
    kv(&hosts[1]).put("x", "new").wait().unwrap();
    let recorded = || hosts[1].cluster().node().host().factories.deleted(last);
    wait_for("its record of the deletion", || recorded().is_some_and(|it| it.history().epoch().0 == 2));
    hosts.close(1);
    hosts.open(2);
    rebuild(&hosts, &[]);
    assert_is_excluded_on_return(&mut hosts);
    readmit(&mut hosts);
    wait_for("the deletion", || hosts.holders(last).is_empty());
    assert_reads(&hosts, 2, "new");
}

#[test]
fn a_host_of_the_old_catalog_cannot_pass_a_deletion_on_to_one_of_the_new() {
    let (dir, mut hosts) = (temp_dir(), with_a_range_each());
    let last = range_of(&kv(&hosts[1]), "x").group;
    back_up_in_a_high_epoch(&mut hosts, dir.path());
    delete(&hosts[1], last);
    restore(&hosts[1], dir.path());
    move_to(&hosts, last, 1);
    hosts.close(2);
    add_member(&mut hosts);
    move_to(&hosts, last, 3);
    await_no_ranges_on_host_1(&hosts);
    hosts.wipe(3);
    add_member(&mut hosts);
    // The deletion cannot finish without host 3, so hosts 1 and 4 keep repeating it.
    begin_deletion(&hosts[1], last);
    [1, 4].into_iter().for_each(|id| hosts.close(id));
    hosts.open(2);
    let _empty = rebuild_with_host_1_on_an_empty_directory(&mut hosts);
    restore(&hosts[1], dir.path());
    move_to(&hosts, last, 2);
    kv(&hosts[2]).put("x", "new").wait().unwrap();

    hosts.close(1);
    // The pauses favour the order in which host 1 repeats the deletion just after host 4 has met the new catalog.
    let pause = || std::thread::sleep(Duration::from_millis(300));
    hosts.open_with(1, |s| s.is_introduced = false);
    pause();
    hosts.open_with(4, |s| s.is_introduced = false);
    testkit::connect([&hosts[1], &hosts[4]]);
    pause();
    testkit::connect([&hosts[2], &hosts[4]]);
    await_exclusion(&hosts[4]);
    assert!(!is_deleted(&hosts[2], last));
    assert_reads(&hosts, 2, "new");
}

#[test]
fn the_deletion_of_a_restored_range_spreads_while_the_rebuilt_catalog_is_down() {
    let (dir, mut hosts) = (temp_dir(), with_a_range_each());
    let last = range_of(&kv(&hosts[1]), "x").group;
    back_up_whole(&hosts, dir.path());
    hosts.close(1);
    let _empty = rebuild_with_host_1_on_an_empty_directory(&mut hosts);
    restore(&hosts[2], dir.path());
    add_member(&mut hosts);
    move_to(&hosts, last, 3);
    hosts.close(3);
    begin_deletion(&hosts[2], last);
    wait_for("the notice", || hosts[1].cluster().node().host().factories.is_deleted(last));
    hosts.close(2);
    hosts.open(3);
    wait_for("the deletion", || hosts.holders(last).is_empty());
}

#[test]
fn a_deletion_from_before_the_rebuild_spares_a_range_that_was_restored_since() {
    let (dir, mut hosts) = (temp_dir(), start(1, |_| manual_store(NEVER)));
    divide(&create::<Kv>(&hosts, "kv", 1), "m");
    let [first, last] = ["", "x"].map(|key| range_of(&kv(&hosts[1]), key).group);
    back_up_in_a_high_epoch(&mut hosts, dir.path());
    delete(&hosts[1], last);
    // The last deletion has a higher epoch than the restore after the rebuild.
    for _ in 0..2 {
        restore(&hosts[1], dir.path());
        delete(&hosts[1], last);
    }
    add_member(&mut hosts);
    move_replica(&hosts[2], first, 1, 2);
    await_no_ranges_on_host_1(&hosts);
    hosts.close(1);
    let _empty = rebuild_with_host_1_on_an_empty_directory(&mut hosts);
    restore(&hosts[2], dir.path());
    move_to(&hosts, last, 2);
    kv(&hosts[2]).put("x", "new").wait().unwrap();

    hosts.restart(1);
    await_exclusion(&hosts[1]);
    assert!(!is_deleted(&hosts[2], last));
    assert_reads(&hosts, 2, "new");
}

#[test]
fn a_recovery_from_before_the_rebuild_does_not_stop_a_range_that_was_restored_since() {
    let (dir, mut hosts) = (temp_dir(), with_empty_second_host());
    let last = range_of(&kv(&hosts[1]), "x").group;
    back_up_whole(&hosts, dir.path());
    // The recovery's epoch is then more than one above the backup's epoch.
    delete(&hosts[1], last);
    restore(&hosts[1], dir.path());
    move_to(&hosts, last, 1);
    hosts[1].cluster().add_replica(last, HostId(2), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    add_member(&mut hosts);
    hosts.wipe(2);
    let recover = || hosts[1].cluster().recover(RecoverOptions::new([HostId(2)])).wait().ok();
    let _ = until("the recovery", || recover().filter(|report| report.is_complete()));
    hosts.close(3);
    hosts.open(2);
    until("the record", || hosts[2].cluster().record());
    hosts.close(1);
    let _empty = rebuild_with_host_1_on_an_empty_directory(&mut hosts);
    restore(&hosts[2], dir.path());
    kv(&hosts[2]).put("x", "new").wait().unwrap();

    hosts.open(3);
    await_exclusion(&hosts[3]);
    assert_reads(&hosts, 2, "new");
}

#[test]
fn a_directory_does_not_serve_keys_that_were_filled_while_its_host_ran_on_an_empty_one() {
    let mut hosts = with_a_range_each();
    hosts.close(1);
    let _empty = rebuild_with_host_1_on_an_empty_directory(&mut hosts);
    fill_and_write(&hosts, 2);
    hosts.close(1);
    assert_is_excluded_on_return(&mut hosts);
    assert_reads(&hosts, 2, "new");

    hosts.close_all();
    hosts.open(1);
    assert_does_not_serve(&hosts);
}

#[test]
fn a_host_that_has_never_known_the_directory_excludes_it() {
    let mut hosts = with_a_range_each();
    rebuild_without_host_1(&mut hosts);
    add_member(&mut hosts);
    fill_and_write(&hosts, 3);
    hosts.close(2);
    hosts.open(1);
    assert_does_not_serve(&hosts);
    hosts.open(2);
    assert_reads(&hosts, 3, "new");
}

#[test]
fn a_restored_first_range_does_not_outlive_its_deletion_in_the_rebuilt_catalog() {
    let (dir, mut hosts) = (temp_dir(), with_empty_second_host());
    let [first, last] = ["", "x"].map(|key| range_of(&kv(&hosts[1]), key).group);
    move_replica(&hosts[2], last, 1, 2);
    back_up_whole(&hosts, dir.path());
    delete(&hosts[1], first);
    restore(&hosts[1], dir.path());
    move_to(&hosts, first, 1);
    rebuild_without_host_1(&mut hosts);
    begin_deletion(&hosts[2], first);
    fill_and_write(&hosts, 2);
    assert_is_excluded_on_return(&mut hosts);
    assert!(is_deleted(&hosts[2], first));
}

#[test]
fn an_excluded_directory_brings_its_ranges_back_once_it_is_readmitted() {
    let mut hosts = with_a_range_each();
    rebuild_without_host_1(&mut hosts);
    assert_is_excluded_on_return(&mut hosts);
    readmit(&mut hosts);
    assert_reads(&hosts, 2, "kept");
    wait_for("health", || hosts[2].cluster().health(TIMEOUT).wait().unwrap().healthy);
}

#[test]
fn the_hosts_that_an_abandoned_rebuild_has_stopped_can_give_it_up() {
    let mut hosts = with_empty_second_host();
    rebuild_without_host_1(&mut hosts);
    assert_is_excluded_on_return(&mut hosts);
    assert_has(&hosts[1].info().failed.unwrap(), "host 2 reports");
    hosts.close_all();
    std::fs::remove_file(hosts.dir(1).join("excluded")).unwrap();
    hosts.wipe(2);
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    assert_reads(&hosts, 2, "kept");
}

#[test]
fn the_remedy_for_a_corrupt_record_warns_of_a_rebuild() {
    let mut hosts = with_empty_second_host();
    hosts.close(1);
    std::fs::write(hosts.dir(1).join("cluster"), "corrupt").unwrap();
    assert_has(&hosts.try_open_with(1, |_| {}).unwrap_err().to_string(), "A host has missed a rebuild");
}

#[test]
fn a_recovery_reports_the_overlap_of_a_directory_that_was_readmitted_too_late() {
    let mut hosts = with_a_range_each();
    rebuild_without_host_1(&mut hosts);
    fill_and_write(&hosts, 2);
    assert_is_excluded_on_return(&mut hosts);
    readmit(&mut hosts);
    let recover = || hosts[2].cluster().recover(RecoverOptions::new([])).wait().ok();
    let report = until("the overlap", || recover().filter(|report| !report.overlaps.is_empty()));
    assert!(!report.is_complete() && report.overlaps[0].start == b"m", "{report:?}");
}

#[test]
fn a_directory_without_ranges_rejoins_only_on_request() {
    let mut hosts = with_a_range_each();
    let last = range_of(&kv(&hosts[1]), "x").group;
    move_replica(&hosts[2], last, 1, 2);
    await_no_ranges_on_host_1(&hosts);
    rebuild_without_host_1(&mut hosts);
    assert_is_excluded_on_return(&mut hosts);
    readmit(&mut hosts);
    assert_reads(&hosts, 1, "kept");
}
