//! Each test causes a finding, runs the commands that its remedy prints, and checks that the finding disappears.

use crate::cert::cert;
use crate::cluster::{json, on, refusal, text};
use crate::said;
use longboat::*;
use serde_json::Value;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);

/// Hosts with a catalog, and a group on the first three.
fn start_with(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Hosts {
    let hosts = start_unattended(count, configure);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts
}

fn start(count: u64) -> Hosts {
    start_with(count, |_| {})
}

/// Starts hosts without a catalog, so that no controller applies a remedy before the test does.
fn start_unattended(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Hosts {
    let hosts = Hosts::with_default_timing(count, move |setup| {
        setup.options.admin.enabled = true;
        setup.factory::<Sum>("sum");
        configure(setup);
    });
    hosts.finalized();
    hosts.create(GROUP, "sum", &[1, 2, 3]).unwrap();
    hosts
}

/// Starts group 2 by hand.
fn start_by_hand(hosts: &Hosts, on: &[u64]) {
    for &id in on {
        hosts[id].start_replica(bootstrap(on.iter().copied()), group_config(2, id), Sum::default).unwrap();
    }
}

fn on_disk(id: u64, disk: &SlowDisk) -> impl Fn(&mut Setup) + Send + Sync + use<> {
    let disk = disk.clone();
    move |setup| {
        let disk = Arc::new(disk.clone());
        if setup.id == id {
            setup.builder(|builder| builder.file_system(disk));
        }
    }
}

/// The TLS files in `dir`, which the host reads only when it is told to.
fn tls(dir: &Path, id: u64) -> Option<TlsOptions> {
    let mut options = TlsOptions::in_dir(dir, HostId(id));
    options.reload_interval_ms = 0;
    Some(options)
}

fn start_tls() -> (Hosts, tempfile::TempDir) {
    let files = temp_dir();
    cert(files.path(), "init --hosts 1,2,3").unwrap();
    let dir = files.path().to_owned();
    (start_with(3, move |setup| setup.options.tls = tls(&dir, setup.id)), files)
}

fn findings(dir: &Path) -> Vec<Value> {
    let health: Value = serde_json::from_slice(&on(dir, "cluster health --timeout 5s --json").stdout).unwrap();
    health["findings"].as_array().cloned().unwrap_or_else(|| vec![health])
}

/// Waits for a finding of this kind whose cause has `part`.
#[track_caller]
fn finding(dir: &Path, kind: &str, part: &str) -> Value {
    let is_it = |finding: &Value| finding["kind"] == kind && finding["cause"].as_str().unwrap().contains(part);
    until(&format!("the finding {kind}"), || findings(dir).into_iter().find(is_it))
}

#[track_caller]
fn await_clean(dir: &Path) {
    await_clean_except(dir, "");
}

#[track_caller]
fn await_clean_except(dir: &Path, kind: &str) {
    let start = std::time::Instant::now();
    wait_for("clean health", || {
        let left = Vec::from_iter(findings(dir).into_iter().filter(|finding| finding["kind"] != kind));
        assert!(left.is_empty() || start.elapsed() < TIMEOUT * 9 / 10, "{left:#?}");
        left.is_empty()
    });
}

/// The commands that a remedy names, without `longboat`.
fn commands(remedy: &str) -> impl Iterator<Item = &str> {
    remedy.split('`').skip(1).step_by(2).filter_map(|command| command.strip_prefix("longboat "))
}

/// Runs the first command of a finding's remedy, with `more` words, until it succeeds.
#[track_caller]
fn follow(dir: &Path, finding: &Value, more: &str) {
    let command = commands(finding["remedy"].as_str().unwrap()).next().unwrap();
    run_until_done(dir, &format!("{}{more}", command.replace("GROUP", &finding["groups"][0].to_string())));
}

/// Runs all commands of a finding's remedy.
#[track_caller]
fn follow_all(dir: &Path, finding: &Value) {
    for command in commands(finding["remedy"].as_str().unwrap()) {
        let command = command.replace("GROUP", &finding["groups"][0].to_string());
        run_until_done(dir, &command);
    }
}

#[track_caller]
fn assert_advises(finding: &Value, advice: &str) {
    assert_has(finding["remedy"].as_str().unwrap(), advice);
}

#[track_caller]
fn run_until_done(dir: &Path, command: &str) {
    let start = std::time::Instant::now();
    wait_for(command, || {
        let output = on(dir, command);
        assert!(output.status.success() || start.elapsed() < TIMEOUT * 9 / 10, "{command}: {}", said(&output));
        output.status.success()
    });
}

#[test]
fn tls_files_that_do_not_load_are_a_warning_of_health_status_and_drain() {
    let (hosts, files) = start_tls();
    let key = files.path().join("host-2.key");
    let intact = fs::read(&key).unwrap();
    fs::write(&key, "truncated").unwrap();
    let found = finding(hosts.dir(1), "tls_files", "host 2: its TLS files do not load");
    assert_eq!(found["severity"], "warning");
    assert_has(&text(hosts.dir(2), "status"), "could not start again");
    let drained = on(hosts.dir(2), "drain");
    assert!(!drained.status.success() && said(&drained).contains("host-2.key"), "{}", said(&drained));

    fs::write(&key, intact).unwrap();
    follow(hosts.dir(2), &found, "");
    follow(hosts.dir(2), &finding(hosts.dir(1), "host_draining", "host 2"), "");
    await_clean(hosts.dir(1));
}

/// Issues a certificate with the CA of `cert init`, whose name follows from its key.
fn issue(dir: &Path, host: u64, age_hours: u64, hours_left: u64) {
    let ca_key = rcgen::KeyPair::from_pem(&fs::read_to_string(dir.join("ca.key")).unwrap()).unwrap();
    let mut ca = rcgen::CertificateParams::default();
    let id: String = ca.key_identifier(&ca_key).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    ca.distinguished_name.push(rcgen::DnType::CommonName, format!("Longboat CA {id}"));
    let mut params = rcgen::CertificateParams::new([certificate_name(HostId(host), 0)]).unwrap();
    let now = rcgen::date_time_ymd(1970, 1, 1) + std::time::UNIX_EPOCH.elapsed().unwrap();
    params.not_before = now - Duration::from_secs(3600 * age_hours);
    params.not_after = now + Duration::from_secs(3600 * hours_left);
    let (key, files) = (rcgen::KeyPair::generate().unwrap(), TlsOptions::in_dir(dir, HostId(host)));
    fs::write(files.certificate_file, params.signed_by(&key, &rcgen::Issuer::new(ca, ca_key)).unwrap().pem()).unwrap();
    fs::write(files.key_file, key.serialize_pem()).unwrap();
}

#[test]
fn certificates_that_expire_soon_share_one_warning() {
    let (hosts, files) = start_tls();
    // Host 2's certificate is short-lived, and has a third of its lifetime left.
    for (id, age_hours, hours_left) in [(1, 300 * 24, 13 * 24), (2, 16, 8), (3, 19, 5)] {
        issue(files.path(), id, age_hours, hours_left);
        text(hosts.dir(id), "cert reload");
    }
    let found = finding(hosts.dir(2), "certificate_expiry", "also on hosts");
    assert_eq!(found["hosts"], serde_json::json!([1, 3]));
    let drained = on(hosts.dir(3), "drain");
    assert_has(&said(&drained), "warning: its TLS certificate or CA expires at");
    assert_eq!(said(&drained).contains("drained, and safe to stop"), drained.status.success(), "{}", said(&drained));
    text(hosts.dir(3), "drain --undo");

    cert(files.path(), "issue --hosts 1,3 --deployment-id 0 --renew").unwrap();
    [1, 3].into_iter().for_each(|id| follow(hosts.dir(id), &found, ""));
    await_clean(hosts.dir(2));
}

/// Restarts hosts 2 and 3 with a mistake, and returns the finding of the lost quorum. No advice gives a host up.
fn misconfigure(hosts: &mut Hosts, cause: &str, mistake: impl Fn(&mut Setup)) -> Value {
    for id in [2, 3] {
        hosts.abort(id);
        hosts.open_with(id, &mistake);
    }
    let dir = hosts.dir(1);
    let gives_up = |text: &str| ["recover", "decommission", "restore"].iter().any(|word| text.contains(word));
    wait_for("advice that keeps the hosts", || {
        let (health, group) = (said(&on(dir, "cluster health --timeout 5s")), text(dir, "group 1"));
        [health, group].iter().all(|text| text.contains("no_quorum") && text.contains(cause) && !gives_up(text))
    });
    wait_for("the refusal", || said(&on(dir, "cluster recover --lost 2,3 --dry-run")).contains("still answers"));
    wait_for("the status", || said(&on(hosts.dir(3), "status")).contains(": disconnected: host "));
    assert_has(&refusal(hosts.dir(3), "status --check"), "disconnected");
    assert_has(&text(dir, "cluster groups --timeout 5s"), cause);
    finding(dir, "no_quorum", cause)
}

#[test]
fn another_ca_is_named_and_no_recovery_is_advised() {
    let ((mut hosts, files), other) = (start_tls(), temp_dir());
    cert(other.path(), "init --hosts 2,3").unwrap();
    let others = [other.path(), &other.path().join("third")].map(Path::to_owned);
    cert(&others[1], "init --hosts 3").unwrap();
    let found = misconfigure(&mut hosts, "TLS fails", |setup| {
        setup.options.tls = tls(&others[setup.id as usize - 2], setup.id)
    });
    for (id, dir) in (2..).zip(&others) {
        copy_dir(files.path(), dir);
        follow(hosts.dir(id), &found, "");
    }
    await_clean(hosts.dir(1));
}

#[test]
fn tls_that_is_off_is_named_and_no_recovery_is_advised() {
    let (mut hosts, _files) = start_tls();
    misconfigure(&mut hosts, "TLS fails", |setup| (setup.options.tls, setup.config.deployment_id) = (None, setup.id));
    (2..=3).for_each(|id| hosts.restart(id));
    await_clean(hosts.dir(1));
}

#[test]
fn another_deployment_id_is_named_and_no_recovery_is_advised() {
    let mut hosts = start(3);
    misconfigure(&mut hosts, "deployment ID", |setup| setup.config.deployment_id = setup.id);
    (2..=3).for_each(|id| hosts.restart(id));
    await_clean(hosts.dir(1));
}

#[test]
fn a_host_that_advertises_the_address_of_another_fails_its_check() {
    let mut hosts =
        start_with(3, |setup| (setup.options.discovery.gossip, setup.options.discovery.insecure) = (true, true));
    let (seed, id) = (hosts[1].local_address(), hosts.add_closed());
    let join = move |advertised: Option<std::net::SocketAddr>| {
        move |setup: &mut Setup| {
            (setup.is_introduced, setup.options.discovery.seeds) = (false, vec![seed.into()]);
            setup.options.discovery.advertised_address = advertised.map(Into::into);
        }
    };
    for (owner, named) in [(1, ", the address of host 1"), (2, "")] {
        let address = hosts[owner].local_address();
        hosts.open_with(id, join(Some(address)));
        let part = format!("this host advertises {address}{named}");
        wait_for("the cause", || refusal(hosts.dir(id), "status --check").contains(&part));
        let cause = format!("host 4 runs, but cannot be reached at its address: host {owner} answers there");
        assert_has(finding(hosts.dir(1), "host_down", &cause)["remedy"].as_str().unwrap(), "advertised_address");
        assert_has(&text(hosts.dir(1), "status"), "wrong address");
        hosts.close(id);
    }
    hosts.open_with(id, join(None));
    run_until_done(hosts.dir(id), "status --check");
    await_clean(hosts.dir(1));
}

#[test]
fn a_cluster_without_a_catalog_is_warned_of() {
    let hosts = Hosts::with_default_timing(3, |setup| setup.options.admin.enabled = true);
    let found = finding(hosts.dir(1), "no_catalog", "nothing is repaired");
    assert_eq!(found["severity"], "warning");
    wait_for("the warning", || text(hosts.dir(2), "status").contains("there is no catalog"));
    follow(hosts.dir(1), &found, "");
    await_clean(hosts.dir(1));
    wait_for("the status", || json(hosts.dir(2), "status")["has_catalog"] == true);
}

#[test]
fn a_dead_host_is_decommissioned() {
    let mut hosts = start(4);
    hosts.abort(3);
    follow(hosts.dir(1), &finding(hosts.dir(1), "host_down", "host 3"), "");
    await_clean(hosts.dir(1));
}

#[test]
fn a_lost_quorum_is_recovered_and_a_missing_group_is_deleted() {
    let mut hosts = start(5);
    hosts.create(GroupId(2), "sum", &[3]).unwrap();
    hosts.put::<Sum>(1, GROUP, 7);
    (2..=3).for_each(|id| hosts.abort(id));
    let dir = hosts.dir(1);
    let found = finding(dir, "no_quorum", "host 2 does not answer; host 3 does not answer");
    // The recovery reports the group that is gone as a failure.
    let recover = format!("{} --yes", commands(found["remedy"].as_str().unwrap()).next().unwrap());
    wait_for("the recovery", || said(&on(dir, &recover)).contains("1 gone, 0 not"));
    let missing = finding(dir, "missing", "declared lost");
    let delete = commands(missing["remedy"].as_str().unwrap()).last().unwrap();
    run_until_done(dir, &format!("{} --yes", delete.replace("GROUP", "2")));
    for id in 2..=3 {
        follow(dir, &finding(dir, "host_lost", &format!("host {id}")), "");
    }
    await_clean(dir);
    assert_eq!(hosts.read::<Sum>(1, GROUP), 7);
}

#[test]
fn a_replica_that_differs_is_found_and_rebuilt() {
    let hosts = start_with(3, |setup| {
        let is_wrong = std::sync::atomic::AtomicBool::new(setup.id == 2);
        let build = move |_, _| {
            let is_wrong = is_wrong.swap(false, std::sync::atomic::Ordering::Relaxed);
            Ok(if is_wrong { Sum::with_wrong_hash() } else { Sum::default() })
        };
        setup.factories = vec![Factory::new("sum", build).config(|group| group_config(group.0, 0))];
    });
    let report = until("the difference", || {
        Some(refusal(hosts.dir(1), "cluster verify"))
            .filter(|report| report.contains("1 equal, 0 with a single replica, 1 differs"))
    });
    assert_eq!(report.lines().nth(1).unwrap().split_whitespace().nth(3), Some("2"), "{report}");
    let backup = temp_dir();
    for command in commands(&report) {
        let command = command.replace("GROUP", "1").replace("HOST", "2");
        run_until_done(hosts.dir(2), &command.replace("DIR", backup.path().to_str().unwrap()));
    }
    wait_for("equal replicas", || said(&on(hosts.dir(1), "cluster verify")).starts_with("verified: 2 equal"));
    assert_has(&refusal(hosts.dir(1), "cluster verify 9"), "no host that answers has group 9");
    await_clean(hosts.dir(1));
}

#[test]
fn the_replica_of_the_catalog_is_not_stopped() {
    let hosts = start_unattended(3, |_| {});
    hosts.finalized();
    run_until_done(hosts.dir(1), "cluster init");
    let catalog = hosts[1].cluster().record().unwrap().group;
    assert_has(&refusal(hosts.dir(1), &format!("stop-replica {catalog}")), "cannot be stopped");
}

#[test]
fn stopping_a_replica_that_a_quorum_needs_warns_of_it() {
    let hosts = start_unattended(3, |_| {});
    hosts.put::<Sum>(3, GROUP, 7);
    text(hosts.dir(3), "stop-replica 1");
    assert_has(&said(&on(hosts.dir(2), "stop-replica 1 --timeout 1s")), "are no quorum");
}

#[test]
fn an_under_replicated_group_is_restarted_or_repaired() {
    let mut hosts = start_unattended(3, |_| {});
    hosts.put::<Sum>(3, GROUP, 7);
    text(hosts.dir(3), "stop-replica 1");
    let stopped = finding(hosts.dir(1), "under_replicated", "the replica on host 3 is stopped");
    assert_advises(&stopped, "restart the application on host 3");
    hosts.restart(3);
    await_clean_except(hosts.dir(1), "no_catalog");

    text(hosts.dir(3), "stop-replica 1");
    run_until_done(hosts.dir(3), "remove-data 1 --yes");
    follow(hosts.dir(1), &finding(hosts.dir(1), "under_replicated", "host 3 does not have its replica"), "");
    await_clean_except(hosts.dir(1), "no_catalog");

    hosts.wipe(3);
    hosts.open(3);
    follow(hosts.dir(1), &finding(hosts.dir(1), "under_replicated", "host 3 has lost its data directory"), "");
    await_clean_except(hosts.dir(1), "no_catalog");
    assert_eq!(hosts.read::<Sum>(3, GROUP), 7);
}

#[test]
fn a_hung_disk_that_prevents_an_election_is_found_and_repaired() {
    let disk = SlowDisk::default();
    let hosts = start_unattended(3, on_disk(2, &disk));
    start_by_hand(&hosts, &[2, 3]);
    let group = hosts.group::<Sum>(3, GroupId(2));
    wait_for("host 3 to lead", || group.transfer_leader(ReplicaId(3), TIMEOUT).is_ok_and(|to| to.wait().is_ok()));
    disk.hang();
    hosts[3].stop_replica(GroupId(2)).unwrap();
    hosts[3].start_replica(ReplicaStart::Restart, group_config(2, 3), Sum::default).unwrap();
    let _write = hosts.group::<Sum>(1, GROUP).propose(1, TIMEOUT);
    let (dir, voter) = (hosts.dir(1), hosts.dir(3));
    follow(voter, &finding(dir, "no_leader", "no election has succeeded"), "");
    assert_advises(&finding(dir, "host_unfit", "host 2 is unfit (disk_stalled)"), "check its disk");
    disk.recover();
    await_clean_except(dir, "no_catalog");
}

#[test]
fn a_host_with_a_slow_disk_is_decommissioned() {
    let disk = SlowDisk::default();
    let hosts = start_with(4, on_disk(3, &disk));
    disk.delay(Duration::from_millis(300));
    let found = until("the finding", || {
        hosts.put::<Sum>(3, GROUP, 1);
        findings(hosts.dir(1)).into_iter().find(|found| found["kind"] == "host_degraded" && found["hosts"][0] == 3)
    });
    let decommission = commands(found["remedy"].as_str().unwrap()).next().unwrap();
    run_until_done(hosts.dir(1), &decommission.replace("HOST", "3"));
    await_clean(hosts.dir(1));
    disk.recover();
}

#[test]
fn a_stalled_state_machine_is_found_and_unblocked() {
    let hosts = start_unattended(3, |setup| setup.config.apply_stall_ms = 200);
    hosts.put::<Sum>(3, GROUP, 1);
    hosts.probe(3).hang(Call::Apply);
    wait_for("a stall", || {
        drop(hosts.group::<Sum>(1, GROUP).propose(1, Duration::from_secs(1)).map(|pending| pending.wait()));
        findings(hosts.dir(1)).iter().any(|found| found["kind"] == "impaired" && found["hosts"][0] == 3)
    });
    let found = finding(hosts.dir(1), "impaired", "host 3 reports");
    assert_advises(&found, "find out what blocks the state machine");
    follow(hosts.dir(3), &found, "");
    hosts.probe(3).release();
    await_clean_except(hosts.dir(1), "no_catalog");
}

#[test]
fn a_failed_host_is_verified_and_started_again() {
    let mut hosts = start_unattended(3, |_| {});
    hosts[3].cluster().node().host().fail("planned");
    let found = finding(hosts.dir(1), "host_failed", "host 3 has stopped serving");
    let mut steps = commands(found["remedy"].as_str().unwrap());
    assert_has(&said(&on(hosts.dir(3), steps.next().unwrap())), "planned");
    drop(hosts.take(3).close(TIMEOUT));
    assert!(on(hosts.dir(3), steps.next().unwrap()).status.success());
    hosts.open(3);
    await_clean_except(hosts.dir(1), "no_catalog");
}

#[test]
fn the_catalog_regains_its_quorum() {
    let mut hosts = start(3);
    (2..=3).for_each(|id| hosts.abort(id));
    let found = finding(hosts.dir(1), "catalog_unavailable", "does not answer");
    let members = said(&on(hosts.dir(1), commands(found["remedy"].as_str().unwrap()).next().unwrap()));
    assert_has(&members, &hosts[1].cluster().record().unwrap().group.to_string());
    (2..=3).for_each(|id| hosts.open(id));
    await_clean(hosts.dir(1));
}

#[test]
fn an_interrupted_decommission_is_undone_or_finished() {
    let hosts = start(4);
    for more in [" --undo", ""] {
        let outcome =
            hosts[1].cluster().decommission(HostId(3), &RebalanceOptions::default(), |_| ControlFlow::Break(())).wait();
        assert_eq!(outcome, Err(RebalanceError::Cancelled));
        follow(hosts.dir(1), &finding(hosts.dir(1), "host_leaving", "host 3"), more);
        await_clean(hosts.dir(1));
    }
}

#[test]
fn one_of_two_groups_with_one_id_is_given_up() {
    for (mut hosts, accepted) in [(start_unattended(3, |_| {}), "no_catalog"), (start(3), "")] {
        start_by_hand(&hosts, &[2]);
        hosts.open_without_seats(4, |hosts| start_by_hand(hosts, &[4]));
        hosts.connected();
        // A catalog keeps the group that it has recorded first.
        drop(hosts[1].cluster().stray_replicas(TIMEOUT).wait());
        let found = finding(hosts.dir(1), "clash", "a different group with the same ID");
        follow_all(hosts.dir(found["hosts"][0].as_u64().unwrap()), &found);
        await_clean_except(hosts.dir(1), accepted);
        assert_eq!(hosts.holders(GroupId(2)).len(), 1);
    }
}

#[test]
fn a_replica_that_has_missed_its_removal_is_deleted() {
    for (mut hosts, accepted) in [(start_unattended(3, |_| {}), "no_catalog"), (start(3), "")] {
        start_by_hand(&hosts, &[1, 2, 3]);
        hosts.put::<Sum>(3, GroupId(2), 1);
        hosts.abort(3);
        let group = hosts.group::<Sum>(1, GroupId(2));
        wait_for("the removal", || {
            drop(group.remove(ReplicaId(3), TIMEOUT).map(|removal| removal.wait()));
            group.membership().removed.contains(&ReplicaId(3))
        });
        hosts.open(3);
        let command = if accepted == "no_catalog" { "remove-data" } else { "cleanup" };
        let is_final = |found: &Value| found["remedy"].to_string().contains(command);
        let found = until("the remedy", || Some(finding(hosts.dir(1), "stale_replica", "host 3")).filter(is_final));
        let delete = commands(found["remedy"].as_str().unwrap()).last().unwrap();
        run_until_done(hosts.dir(3), &delete.replace("GROUP", "2"));
        await_clean_except(hosts.dir(1), accepted);
    }
}

#[test]
fn a_long_log_is_compacted() {
    let hosts = Hosts::with_default_timing(1, |setup| setup.options.admin.enabled = true);
    let config = GroupConfig { snapshot_entries: 5000, disable_auto_compaction: true, ..group_config(1, 1) };
    let group = hosts[1].start_replica(bootstrap([1]), config, Sum::default).unwrap();
    put(&group, 1);
    (0..111).for_each(|_| put_batch(&group, [0; 1000]));
    finding(hosts.dir(1), "log_not_compacted", "host 1");
    assert_has(&String::from_utf8_lossy(&on(hosts.dir(1), "group 1").stdout), "run `longboat compact GROUP`");
    run_until_done(hosts.dir(1), "compact 1");
    await_clean_except(hosts.dir(1), "no_catalog");
}

fn without_storage(setup: &mut Setup) {
    setup.factories = vec![Factory::new("sum", |_, _| Err::<Sum, _>(MachineError::user("no storage")))];
}

#[test]
fn a_group_that_serves_is_judged_although_its_creation_is_stuck() {
    let mut hosts = start(3);
    hosts.open_with(4, without_storage);
    hosts.create(GroupId(2), "sum", &[1, 2, 4]).unwrap_err();
    hosts.put::<Sum>(1, GroupId(2), 7);
    let is_named = |found: &Value| found["kind"] == "under_replicated" && found["groups"][0] == 2;
    wait_for("the finding", || findings(hosts.dir(1)).iter().any(is_named));
    refusal(hosts.dir(1), "cluster verify --timeout 2s");
    hosts.restart(4);
    await_clean(hosts.dir(1));
}

#[test]
fn a_moved_replica_that_cannot_start_is_named_and_no_recovery_is_advised() {
    let mut hosts = start_unattended(4, |_| {});
    hosts.create(GroupId(2), "sum", &[4]).unwrap();
    hosts[1].cluster().move_replica(GroupId(2), ReplicaId(1), HostId(3), None, TIMEOUT).wait().unwrap();
    hosts.put::<Sum>(3, GroupId(2), 7);
    (3..=4).for_each(|id| hosts.abort(id));
    hosts.open_with(3, without_storage);
    let found = finding(hosts.dir(1), "no_quorum", "host 3 could not restart its replica");
    assert_advises(&found, "fix what the log of host 3 names, and restart it");
    assert!(!found["remedy"].to_string().contains("recover"), "{found}");
    hosts.restart(3);
    hosts.open(4);
    await_clean_except(hosts.dir(1), "no_catalog");
}
