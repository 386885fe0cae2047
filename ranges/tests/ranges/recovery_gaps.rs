//! A recovery is incomplete while keys have no range, also if nothing names the range that had them.

use crate::merge_recovery::{catch_up, lose_hosts_2_and_3, recover_with_gaps};
use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::{BackupOptions, GroupId, HostId, InitOptions, RecoverOptions, RecoveryOutcome, RecoveryReport};
use longboat_ranges::Kv;
use std::ops::ControlFlow;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, temp_dir, until, wait_for};

/// Host 1 has the catalog, and two ranges that meet at "m". Host 2 has nothing.
pub(crate) fn with_empty_second_host() -> Hosts {
    let mut hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.put("x", "kept").wait().unwrap();
    hosts.add_host();
    until("the catalog's record", || hosts[2].cluster().record());
    hosts
}

fn recover(hosts: &Hosts, dry_run: bool) -> RecoveryReport {
    until("the recovery", || hosts[2].cluster().recover(RecoverOptions::new([HostId(1)]).dry_run(dry_run)).wait().ok())
}

fn gone(report: &RecoveryReport) -> Vec<GroupId> {
    report.groups.iter().filter(|it| it.outcome == RecoveryOutcome::Gone).map(|it| it.group).collect()
}

fn assert_cannot_create(hosts: &Hosts) {
    assert_has(&kv(&hosts[2]).create([HostId(2)]).wait().unwrap_err().to_string(), "may have been lost");
}

fn lose_the_catalog(hosts: &mut Hosts) {
    hosts.abort(1);
    assert!(!recover(hosts, false).is_complete());
    until("the rebuild", || hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)])).wait().ok());
}

#[test]
fn a_parent_that_was_lost_with_the_catalog_is_a_gap_until_that_is_filled() {
    let mut hosts = with_empty_second_host();
    divide(&kv(&hosts[1]), "t");
    let [first, last] = ["", "x"].map(|key| range_of(&kv(&hosts[1]), key).group);
    move_replica(&hosts[2], last, 1, 2);
    lose_the_catalog(&mut hosts);
    assert_eq!(gone(&recover(&hosts, false)), [first]);
    until("the deletion", || hosts[2].cluster().delete_group(first, TIMEOUT).wait().ok());
    for report in [true, false].map(|dry_run| recover(&hosts, dry_run)) {
        assert_gaps(&report, &[""]);
        assert!(report.may_omit_groups && report.gaps[0].end == Some("t".into()), "{report:?}");
    }
    kv(&hosts[2]).fill_gaps([HostId(2)]).wait().unwrap();
    assert_gaps(&recover(&hosts, false), &[]);
    assert_eq!(kv(&hosts[2]).get("x").wait().unwrap(), Some("kept".into()));
}

#[test]
fn a_key_space_that_was_lost_with_the_catalog_is_missing_until_it_is_given_up() {
    let mut hosts = with_empty_second_host();
    let first = range_of(&kv(&hosts[1]), "").group;
    lose_the_catalog(&mut hosts);
    let (dir, cluster, mut hasty) = (temp_dir(), hosts[2].cluster(), BackupOptions::default());
    hasty.barrier_timeout = Duration::from_millis(300);
    hasty.allow_inconsistent = true;
    let backup = || cluster.backup(dir.path(), hasty.clone(), |_| ControlFlow::Continue(())).wait();
    assert_eq!(until("a backup", || backup().ok()).manifest.skipped[0].group, first);
    assert_cannot_create(&hosts);
    assert_eq!(gone(&recover(&hosts, false)), [first]);
    wait_for("the gap", || !cluster.ranges(TIMEOUT).wait().unwrap().faults.is_empty());
    let findings = || cluster.health(TIMEOUT).wait().unwrap().findings;
    wait_for("the cause", || findings().iter().any(|it| it.cause.contains("since the catalog was rebuilt")));
    let refusal = kv(&hosts[2]).with_timeout(Duration::from_secs(1)).fill_gaps([HostId(2)]).wait().unwrap_err();
    assert!(!refusal.may_have_applied, "{refusal}");

    until("the deletion", || cluster.delete_group(first, TIMEOUT).wait().ok());
    assert_gaps(&recover(&hosts, false), &[""]);
    kv(&hosts[2]).fill_gaps([HostId(2)]).wait().unwrap();
    assert_gaps(&recover(&hosts, false), &[]);
}

#[test]
fn a_rebuilt_catalog_knows_the_lost_key_space_before_it_is_used() {
    let mut hosts = with_empty_second_host();
    let lost = hosts[2].cluster().record();
    hosts.abort(1);
    let _ = recover(&hosts, false);
    let _rebuild = hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)]));
    wait_for("the new catalog", || hosts[2].cluster().record() != lost);
    hosts.restart(2);
    assert_cannot_create(&hosts);
}

#[test]
fn a_whole_catalog_shows_that_a_key_space_was_never_created() {
    let hosts = start(1, |_| manual_store(NEVER).space::<Kv>("unused"));
    create::<Kv>(&hosts, "kv", 1);
    assert_gaps(&run_recovery(&hosts[1], RecoverOptions::new([])).unwrap(), &[]);
}

#[test]
fn a_key_space_whose_creation_the_recovered_catalog_has_missed_is_gone() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    await_catalog_voters(&hosts);
    hosts.close(1);
    until("the creation", || kv(&hosts[2]).create([2, 3].map(HostId)).wait().ok());
    let first = range_of(&kv(&hosts[2]), "").group;
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    hosts.connected();
    let report = run_recovery(&hosts[1], RecoverOptions::new([2, 3].map(HostId))).unwrap();
    assert_eq!(gone(&report), [first]);
    assert!(hosts[1].cluster().group_record(first, TIMEOUT).wait().unwrap().is_some());
}

#[test]
fn the_keys_that_a_recovered_range_gives_up_in_its_check_are_a_gap() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    verify(&hosts, &first);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    ["t", "m"].into_iter().for_each(|boundary| divide(&via, boundary));
    via.put("n", "new").wait().unwrap();
    let last = range_of(&via, "t").group;
    until("the deletion", || hosts[2].cluster().delete_group(last, TIMEOUT).wait().ok());
    catch_up(&hosts, hosts[1].cluster().record().unwrap().group);
    catch_up(&hosts, range_of(&via, "n").group);
    lose_hosts_2_and_3(&mut hosts);
    recover_with_gaps(&hosts, &["t"]);
}
