//! A restore takes exports and partial backups, restores groups without a factory, and keeps the roles of members.

use longboat::OnlineRestoreError as Refusal;
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use tempfile::TempDir;
use testkit::*;

pub(super) const G: GroupId = GroupId(1);
pub(super) const OTHER: GroupId = GroupId(2);

/// Empty hosts with the factory "m".
pub(super) fn empty<M: TestMachine>(count: u64) -> Hosts {
    let hosts = Hosts::in_memory(count, |setup| {
        setup.options.cluster.strict = true;
        setup.factory::<M>("m");
    });
    hosts.connected();
    hosts
}

pub(super) fn founded<M: TestMachine>(count: u64) -> Hosts {
    let hosts = empty::<M>(count);
    hosts[1].cluster().init(InitOptions::default().new_cluster()).wait().unwrap();
    hosts
}

/// Bootstraps the group's replicas, as an application without a factory does at every start.
pub(super) fn start_by_hand<M: TestMachine>(hosts: &Hosts, group: GroupId, on: &[u64]) {
    for &id in on {
        let start = bootstrap(on.iter().copied());
        hosts[id].start_replica(start, group_config(group.0, id), || hosts.machine::<M>(id, group)).unwrap();
    }
}

pub(super) fn back_up(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let dir = temp_dir();
        let report = hosts[1].cluster().backup(&dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait();
        report.ok()?.manifest.is_complete().then_some(dir)
    })
}

pub(super) fn options() -> OnlineRestoreOptions {
    OnlineRestoreOptions::default().timeout(TIMEOUT)
}

fn found_from(hosts: &Hosts, dir: &Path, options: OnlineRestoreOptions) -> Result<OnlineRestoreReport, Refusal> {
    hosts[1].cluster().init_from_backup_with(dir, options, |_| {}).wait().map(|report| report.restore)
}

fn resume<M: TestMachine>(hosts: &Hosts) {
    for id in hosts.ids() {
        let resumed = hosts[id].resume_all(&group_config(0, 0), |group, _| hosts.machine::<M>(id, group));
        assert!(resumed.failed.is_empty() && resumed.unknown.is_empty(), "{:?}", resumed.failed);
    }
}

/// Exports of `G`, which has the value 5, and of `OTHER`, which has the value 7. No factory has managed them.
fn exports<M: TestMachine>() -> TempDir {
    let (hosts, dir) = (founded::<M>(3), temp_dir());
    for (group, value) in [(G, 5), (OTHER, 7)] {
        start_by_hand::<M>(&hosts, group, &[1, 2, 3]);
        hosts.put::<M>(1, group, value);
        export(&hosts[1].replica(group).unwrap(), &dir);
    }
    dir
}

for_each_kind! { Sum: exports_found_a_cluster_whose_application_starts_the_groups, }

fn exports_found_a_cluster_whose_application_starts_the_groups<M: TestMachine<Query = (), Answer = u64>>() {
    let (dir, mut hosts) = (exports::<M>(), empty::<M>(4));
    let report = found_from(&hosts, dir.path(), options().hosts([2, 3, 4].map(HostId))).unwrap();
    assert!(report.is_complete());
    assert_eq!(Vec::from_iter(report.groups.iter().map(|it| (it.group, it.stored.len()))), [(G, 3), (OTHER, 3)]);
    assert_eq!(
        (hosts.holders(G), hosts[4].stopped_replicas()),
        (vec![2, 3, 4], vec![(G, ReplicaId(4)), (OTHER, ReplicaId(4))])
    );
    hosts.restart(3);
    resume::<M>(&hosts);
    assert_eq!((hosts.put::<M>(4, G, 1), hosts.read::<M>(3, OTHER)), (6, 7));
    assert!(matches!(found_from(&hosts, dir.path(), options()), Err(Refusal::AlreadyRestored)));
    let empty = hosts[1].start_replica(bootstrap([1, 2, 3]), group_config(G.0, 1), || hosts.machine::<M>(1, G));
    assert!(matches!(empty, Err(StartError::Removed { group: G, .. })), "{empty:?}");
    // A host that has missed the restore has no local record of the group, so only the catalog can refuse its
    // bootstrap.
    let new = hosts.add_host();
    hosts.connected();
    let empty = hosts[new].start_replica(bootstrap([new]), group_config(G.0, new), || hosts.machine::<M>(new, G));
    assert!(matches!(empty, Err(StartError::SeatTaken(G))), "{empty:?}");
    assert!(hosts[1].cluster().allocate_group_ids(1, TIMEOUT).wait().unwrap()[0] > OTHER);
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings.is_empty());
}

#[test]
fn one_export_is_restored_under_a_named_factory_and_a_repeat_keeps_later_writes() {
    let (dir, hosts) = (exports::<Sum>(), founded::<Sum>(3));
    let one = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    let restore = |factory| hosts[2].cluster().restore(&one, options().factory(factory)).wait();
    assert!(matches!(restore("other"), Err(Refusal::MissingFactory { group: G, .. })));
    for (outcome, sum) in [(RestoreOutcome::Restored, 6), (RestoreOutcome::Resumed, 7)] {
        let report = restore("m").unwrap();
        assert_eq!(
            Vec::from_iter(report.groups.iter().map(|it| (it.group, it.outcome, it.stored.len()))),
            [(G, outcome, 0)]
        );
        assert_eq!(hosts.put::<Sum>(3, G, 1), sum);
    }
}

#[test]
fn a_forgotten_factory_is_added_by_a_rollback() {
    let (dir, hosts) = (exports::<Sum>(), empty::<Sum>(1));
    let _ = found_from(&hosts, dir.path(), options()).unwrap();
    let restore =
        |options: OnlineRestoreOptions| hosts[1].cluster().restore(&dir, options.factory("m")).wait().unwrap();
    assert_eq!(restore(options()).groups[0].stored, [HostId(1)]);
    assert_eq!(restore(options().groups([G]).rollback(true)).groups[0].stored, []);
    assert_eq!(hosts.read::<Sum>(1, G), 5);
}

#[test]
fn bad_exports_and_options_found_nothing() {
    let (dir, hosts) = (exports::<Sum>(), empty::<Sum>(2));
    let refusal = |options| {
        let error = found_from(&hosts, dir.path(), options).unwrap_err().to_string();
        assert_eq!(hosts[1].cluster().record(), None, "{error}");
        error
    };
    assert_has(&refusal(options().groups([G])), "all groups");
    assert_has(&refusal(options().hosts([HostId(9)])), "9");
    assert_has(&refusal(options().factory("other")), "lacks the backup's factory");
    let one = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    std::fs::create_dir(dir.path().join("copy")).unwrap();
    copy_dir(&one, &dir.path().join("copy"));
    assert_has(&refusal(options()), "both exports of group 1");
    std::fs::remove_dir_all(dir.path().join("copy")).unwrap();
    std::fs::remove_file(one.join("snapshot.meta")).unwrap();
    assert_has(&refusal(options()), "snapshot.meta");
}

#[test]
fn a_partial_backup_founds_a_cluster_on_request_and_its_missing_group_does_not_begin_empty() {
    let (old, dir) = (founded::<Sum>(1), temp_dir());
    old.create(G, "m", &[1]).unwrap();
    old.put::<Sum>(1, G, 5);
    start_by_hand::<Sum>(&old, OTHER, &[1]);
    old[1].close_replica(OTHER).unwrap().wait().unwrap();
    let mut brief = BackupOptions::default();
    brief.barrier_timeout = std::time::Duration::from_secs(2);
    brief.allow_inconsistent = true;
    let report = old[1].cluster().backup(&dir, brief, |_| ControlFlow::Continue(())).wait().unwrap();
    assert_eq!(report.manifest.skipped.len(), 1);

    let hosts = empty::<Sum>(1);
    assert!(matches!(found_from(&hosts, dir.path(), options()), Err(Refusal::IncompleteBackup(_))));
    assert_eq!(found_from(&hosts, dir.path(), options().allow_partial(true)).unwrap().groups.len(), 1);
    assert_eq!(hosts.read::<Sum>(1, G), 5);
    assert!(hosts[1].start_replica(bootstrap([1]), group_config(OTHER.0, 1), Sum::default).is_err());
    assert!(hosts.create(OTHER, "m", &[1]).is_err());
    let findings = || hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
    assert_has(&format!("{:?}", findings()), "Missing");
    hosts[1].cluster().delete_group(OTHER, TIMEOUT).wait().unwrap();
    wait_for("clean health", || findings().is_empty());
}

#[test]
fn a_group_is_not_unknown_before_the_founding_or_while_it_awaits_its_restore() {
    // The last group is beyond the first batch.
    let (old, last) = (founded::<Sum>(1), GroupId(65));
    old[1].cluster().create_shards("m", (1..=last.0).map(GroupId), 1, TIMEOUT).wait().unwrap();
    let (dir, hosts) = (back_up(&old), empty::<Sum>(1));
    let client = hosts[1].client::<Sum>("m").unwrap();
    let failure = |group, timeout| client.read(group, &(), timeout).wait().unwrap_err();
    let says = |text| failure(last, std::time::Duration::from_millis(500)).detail.contains(text);
    wait_for("the remedy", || says("init --new"));
    hosts.probe(1).fail(Call::Recover);
    assert!(matches!(found_from(&hosts, dir.path(), options()), Err(Refusal::Interrupted(_))));
    wait_for("the cause", || says("no host has restored it"));
    assert_eq!(failure(GroupId(99), TIMEOUT).kind, ClientErrorKind::UnknownGroup);
}

#[test]
fn a_group_is_not_unknown_while_the_catalog_does_not_answer() {
    let hosts = empty::<Sum>(1);
    let catalog = hosts[1].cluster().init(InitOptions::default().new_cluster()).wait().unwrap().record.group;
    let client = hosts[1].client::<Sum>("m").unwrap();
    hosts[1].close_replica(catalog).unwrap().wait().unwrap();
    wait_for("the cause", || {
        let error = client.read(G, &(), std::time::Duration::from_secs(2)).wait().unwrap_err();
        error.kind == ClientErrorKind::Timeout && error.detail.contains("the catalog does not say")
    });
}

#[test]
fn witnesses_and_non_voting_members_keep_their_roles_and_the_calling_host_stores_nothing() {
    let old = founded::<Sum>(4);
    let new = NewGroup::new(G, "m", [1, 3].map(HostId)).and_witness(HostId(2)).and_non_voting(HostId(4));
    old[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
    old.put::<Sum>(1, G, 5);
    let (dir, hosts) = (back_up(&old), empty::<Sum>(5));
    let group = &found_from(&hosts, dir.path(), options().hosts([2, 3, 4, 5].map(HostId))).unwrap().groups[0];
    assert_eq!((&group.voters[..], &group.witnesses[..]), (&[2, 3, 5].map(HostId)[..], &[HostId(2)][..]));
    assert_eq!(hosts[4].replicas()[0].kind, Some(ReplicaKind::NonVoting));
    assert_eq!((hosts.put::<Sum>(5, G, 1), hosts.read::<Sum>(4, G), hosts.holders(G)), (6, 6, vec![2, 3, 4, 5]));
    assert_eq!(hosts.probe(2).count(Call::Recover), 0);
    assert!(!hosts.dir(1).join("restores").exists());
    assert!(hosts.ids().into_iter().all(|id| !has_files(&hosts.dir(id).join("restores"))));
}

#[test]
fn an_export_of_many_parts_arrives_whole() {
    let (old, dir) = (founded::<List>(1), temp_dir());
    old.create(G, "m", &[1]).unwrap();
    let values = Vec::from_iter((0..600_000u64).map(|at| at.wrapping_mul(0x9E37_79B9_7F4A_7C15)));
    values.chunks(10_000).for_each(|part| put_batch(&old.group::<List>(1, G), part.iter().copied()));
    export(&old[1].replica(G).unwrap(), &dir);
    let hosts = empty::<List>(2);
    let _ = found_from(&hosts, dir.path(), options().factory("m").hosts([HostId(2)])).unwrap();
    assert!(hosts.read::<List>(2, G) == values);
}
