//! Strict hosts found a cluster only on request, so one command line is safe at every start.

use crate::support::*;
use longboat::view::{Finding, FindingKind};
use longboat::*;
use longboat_ranges::{ErrorKind, Row};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use testkit::*;

const SHORT: Duration = Duration::from_secs(1);

pub(crate) fn strict(setup: &mut Setup) {
    setup.options.cluster.strict = true;
    install(setup, store());
}

/// Returns three hosts of a new cluster, and the rows that all of them have.
pub(crate) fn founded() -> (Hosts, Vec<Row>) {
    let hosts = Hosts::start(3, strict);
    found(&hosts[1]).unwrap();
    create_everywhere(&hosts);
    let rows = fill(&kv(&hosts[1]), 0..300, 10);
    verify(&hosts, &kv(&hosts[1]));
    (hosts, rows)
}

pub(crate) fn found(host: &NodeHost) -> Result<InitReport, ClusterError> {
    host.cluster().init(InitOptions::default().new_cluster()).wait()
}

/// What a program does at every start.
pub(crate) fn create_everywhere(hosts: &Hosts) {
    let calls = Vec::from_iter(hosts.iter().map(|host| kv(host).create([1, 2, 3].map(HostId))));
    calls.into_iter().for_each(|call| call.wait().unwrap());
}

pub(crate) fn await_no_findings(host: &NodeHost) {
    wait_for("clean health", || findings(host).is_empty());
}

fn findings(host: &NodeHost) -> Vec<Finding> {
    host.cluster().health(2 * SHORT).wait().unwrap().findings
}

pub(crate) fn finding(host: &NodeHost, kind: FindingKind) -> Finding {
    until(&format!("{kind:?}"), || findings(host).into_iter().find(|found| found.kind == kind))
}

fn open_unmounted(hosts: &mut Hosts, id: u64, root: &Path) {
    hosts.open_with(id, |setup| setup.config.data_dir = root.join(id.to_string()));
}

fn lenient(setup: &mut Setup) {
    setup.options.cluster.strict = false;
}

/// Checks that the host begins and serves nothing, and says why.
fn assert_waits(host: &NodeHost) {
    let kv = kv(host).with_timeout(SHORT);
    for error in [kv.create([1, 2, 3].map(HostId)).wait().unwrap_err(), kv.get(key(0)).wait().unwrap_err()] {
        assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Timeout, false), "{error}");
        assert_has(&error.detail, "volumes");
    }
    assert_eq!(host.cluster().init(InitOptions::default()).wait(), Err(ClusterError::NotFounded));
    let backup = host.cluster().backup(temp_dir().path(), BackupOptions::default(), |_| ControlFlow::Continue(()));
    assert_has(&backup.wait().unwrap_err().to_string(), "volumes");

    let health = host.cluster().health(SHORT).wait().unwrap();
    assert_eq!((health.healthy, health.findings[0].kind), (false, FindingKind::NoCluster));
    assert!(health.findings.iter().all(|found| found.remedy.contains("volumes")), "{health:?}");
    assert!(!host.is_caught_up() && host.replicas().is_empty() && host.cluster().record().is_none());
}

#[test]
fn hosts_without_their_volumes_serve_nothing_until_those_return() {
    let (mut hosts, rows) = founded();
    for empty in [&[1, 2, 3][..], &[1, 2]] {
        let root = temp_dir();
        hosts.close_all();
        empty.iter().for_each(|id| open_unmounted(&mut hosts, *id, root.path()));
        hosts.connected();
        hosts.iter().for_each(assert_waits);

        hosts.close_all();
        (1..=3).for_each(|id| hosts.open(id));
        create_everywhere(&hosts);
        assert_eq!(collect(kv(&hosts[2]).scan(..)), rows);
        await_no_findings(&hosts[1]);
    }
}

#[test]
fn an_empty_majority_that_meets_its_cluster_creates_no_second_range() {
    let ((mut hosts, _), root) = (founded(), temp_dir());
    hosts.close_all();
    hosts.open(3);
    for id in [1, 2] {
        open_unmounted(&mut hosts, id, root.path());
        until("the record", || hosts[id].cluster().record());
        let kv = kv(&hosts[id]).with_timeout(SHORT);
        drop(kv.create([1, 2, 3].map(HostId)).wait());
        kv.get(key(0)).wait().unwrap_err();
        assert!(matches!(found(&hosts[id]), Err(ClusterError::AlreadyFounded(_))));
        assert!(hosts[id].replicas().is_empty());
    }
}

#[test]
fn health_warns_of_a_host_that_came_back_empty_until_an_operator_confirms_it() {
    let ((mut hosts, rows), root) = (founded(), temp_dir());
    await_no_findings(&hosts[1]);
    hosts.close(2);
    open_unmounted(&mut hosts, 2, root.path());
    wait_for("the repair", || {
        let findings = findings(&hosts[1]);
        findings.iter().map(|found| (found.kind, &found.hosts[..])).eq([(FindingKind::HostRebuilt, &[HostId(2)][..])])
    });
    assert_eq!(collect(kv(&hosts[2]).scan(..)), rows);

    hosts.close(2);
    open_unmounted(&mut hosts, 2, root.path());
    let file = root.path().join("2/rebuilt");
    assert_has(&finding(&hosts[3], FindingKind::HostRebuilt).cause, file.to_str().unwrap());
    std::fs::remove_file(file).unwrap();
    await_no_findings(&hosts[3]);
}

#[test]
fn nothing_is_balanced_onto_empty_hosts_while_a_range_needs_their_volumes() {
    let ((mut hosts, rows), root) = (founded(), temp_dir());
    let balance = |hosts: &Hosts, is_on| {
        let change = PolicyChange::default().balance(is_on);
        until("the policy", || hosts[1].cluster().set_policy(change, TIMEOUT).wait().ok());
    };
    balance(&hosts, false);
    (1..8).for_each(|number| kv(&hosts[1]).split_at(key(30 * number)).wait().unwrap());
    let group = range_of(&kv(&hosts[1]), "").group;
    for from in [2, 3] {
        let to = hosts.add_host();
        move_replica(&hosts[1], group, from, to);
    }
    await_no_findings(&hosts[1]);
    [4, 5].into_iter().for_each(|id| hosts.close(id));
    [4, 5].into_iter().for_each(|id| open_unmounted(&mut hosts, id, root.path()));
    wait_for("both fences", || {
        let cause = finding(&hosts[1], FindingKind::NoQuorum).cause;
        cause.matches("has lost its data directory").count() == 2
    });
    balance(&hosts, true);
    // Long enough for the controller to begin moves.
    std::thread::sleep(4 * SHORT);
    assert!(hosts[4].replicas().is_empty() && hosts[5].replicas().is_empty());

    [4, 5].into_iter().for_each(|id| hosts.close(id));
    [4, 5].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(collect(kv(&hosts[2]).scan(..)), rows);
}

#[test]
fn one_of_concurrent_foundings_wins_and_a_repeat_is_refused() {
    let hosts = Hosts::start(3, strict);
    let create = kv(&hosts[3]).create([1, 2, 3].map(HostId));
    let calls = Vec::from_iter(hosts.iter().map(|host| host.cluster().init(InitOptions::default().new_cluster())));
    let outcomes = Vec::from_iter(calls.into_iter().map(PendingCluster::wait));
    let record = outcomes.iter().flatten().next().unwrap().record;
    for outcome in outcomes {
        match outcome {
            Ok(report) => assert_eq!(report.record.cluster, record.cluster),
            Err(error) => assert!(matches!(error, ClusterError::AlreadyFounded(_)), "{error}"),
        }
    }
    create.wait().unwrap();
    let rows = fill(&kv(&hosts[1]), 0..10, 10);
    assert!(hosts.iter().all(|host| matches!(found(host), Err(ClusterError::AlreadyFounded(_)))));
    assert_eq!(collect(kv(&hosts[2]).scan(..)), rows);
}

#[test]
fn create_waits_for_hosts_that_join_after_the_founding() {
    let mut hosts = Hosts::start(1, strict);
    found(&hosts[1]).unwrap();
    let error = kv(&hosts[1]).with_timeout(SHORT).create([1, 2, 3].map(HostId)).wait().unwrap_err();
    assert_eq!(error.kind, ErrorKind::Timeout, "{error}");
    (2..=3).for_each(|id| hosts.open(id));
    create_everywhere(&hosts);
    await_no_findings(&hosts[3]);
}

#[test]
fn no_cluster_is_founded_beside_a_host_with_replicas() {
    let mut hosts = Hosts::start(2, strict);
    hosts.open_with(3, lenient);
    hosts[3].start_replica(bootstrap([3]), group_config(1, 3), Sum::default).unwrap();
    hosts.put::<Sum>(3, GroupId(1), 5);
    assert_eq!(found(&hosts[1]), Err(ClusterError::NotEmpty(HostId(3))));
    assert!(hosts.iter().all(|host| host.cluster().record().is_none()));
}

#[test]
fn hosts_that_are_not_strict_found_a_cluster_for_a_key_space() {
    let mut hosts = Hosts::start(1, |setup| {
        strict(setup);
        setup.waives_catalog = false;
        lenient(setup);
    });
    let create = kv(&hosts[1]).create([1, 2, 3].map(HostId));
    (2..=3).for_each(|id| hosts.open(id));
    create.wait().unwrap();
    create_everywhere(&hosts);
    await_no_findings(&hosts[3]);
}

#[test]
fn a_lone_host_founds_a_cluster_for_a_key_space() {
    let hosts = Hosts::start(1, strict);
    kv(&hosts[1]).create([HostId(1)]).wait().unwrap();
    let rows = fill(&kv(&hosts[1]), 0..10, 10);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn a_directory_without_ranges_stops_after_it_has_missed_a_rebuild() {
    let mut hosts = Hosts::start(2, strict);
    assert_eq!(found(&hosts[1]).unwrap().voters, [HostId(1)]);
    hosts.close(1);
    let rebuild = InitOptions::default().rebuild([HostId(1)]);
    until("the rebuild", || hosts[2].cluster().init(rebuild.clone()).wait().ok());
    hosts.open(1);
    assert_has(&until("the failure", || hosts[1].info().failed), "rebuilt without this data directory");
}
