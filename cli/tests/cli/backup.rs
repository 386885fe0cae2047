//! `longboat backup` against a running host, `backup verify` and `restore`.

use crate::{expect, host, json_of, longboat, made, said, start};
use longboat::*;
use serde_json::json;
use std::process::{Command, Output};
use tempfile::TempDir;
use testkit::*;

/// Runs a command line in `dir`.
fn run_in(dir: &TempDir, line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_longboat")).current_dir(dir).args(line.split(' ')).output().unwrap()
}

/// Host 1 in `dir/data`, with its admin socket and a sum of 42 in group 3.
fn serving(dir: &TempDir) -> NodeHost {
    let mut options = HostOptions::default();
    options.admin.enabled = true;
    let config = NodeHostConfig { data_dir: dir.path().join("data"), host_id: HostId(1), ..Default::default() };
    let host = NodeHost::builder(config).options(options).waive_catalog().open().unwrap();
    let group = start(&host, ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]), 1);
    assert_eq!(group.propose(42, TIMEOUT).unwrap().wait(), Ok(42));
    host
}

#[test]
fn a_running_host_is_backed_up_verified_and_restored_under_another_id() {
    let dir = temp_dir();
    expect(&run_in(&dir, "backup --data-dir data --to copy"), false, "no host listens");
    let _source = serving(&dir);
    expect(&run_in(&dir, "backup --data-dir data --to copy --timeout 2h"), false, "from 1ms to 1h");
    let created = json_of(&run_in(&dir, "backup --data-dir data --to copy --json"));
    assert_eq!((&created["ok"], &created["complete"], &created["groups"]), (&json!(true), &json!(true), &json!(1)));
    expect(&run_in(&dir, "backup --data-dir data --to copy"), false, "already holds a finished backup");
    expect(&run_in(&dir, "backup verify copy"), true, "1 intact, 0 corrupt");
    expect(&run_in(&dir, "backup inspect copy"), true, "group 3: index");

    expect(&run_in(&dir, "restore --from copy --data-dir new --host-id 5"), false, "--hosts");
    assert_eq!(count_files(dir.path()), 2);
    let restore = "restore --from copy --data-dir new --host-id 5 --hosts 1=5";
    let restored = json_of(&run_in(&dir, &format!("{restore} --json")));
    assert_eq!((&restored["id"], &restored["restored"][0]["replica"]), (&created["id"], &json!(5)));
    expect(&run_in(&dir, restore), true, "already been restored");
    let new = host(&dir.path().join("new"), 5);
    assert_eq!(start(&new, ReplicaStart::Restart, 5).read((), TIMEOUT).unwrap().wait(), Ok(42));

    let copy = dir.path().join("copy");
    std::fs::remove_file(inspect_backup(&copy).unwrap().groups[0].export_dir(&copy).join("snapshot.meta")).unwrap();
    expect(&run_in(&dir, "backup verify copy"), false, "snapshot.meta");
    assert_eq!(json_of(&run_in(&dir, "backup verify copy --json"))["corrupt"][0]["group"], 3);
}

#[test]
fn skipped_groups_fail_the_backup_and_the_restore_unless_they_are_allowed() {
    let dir = temp_dir();
    let source = serving(&dir);
    let config = |group| GroupConfig { group: GroupId(group), replica: ReplicaId(1), ..Default::default() };
    let others = ReplicaStart::bootstrap([(ReplicaId(2), HostId(2))]);
    source.start_witness(others.clone().and_witness(ReplicaId(1), HostId(1)), config(4)).unwrap();
    expect(&run_in(&dir, "backup --data-dir data --to a"), false, "group 4 is not in the backup");
    expect(&run_in(&dir, "backup --data-dir data --to b --allow-witnesses"), true, "group 4 is not in the backup");
    expect(&run_in(&dir, "restore --from b --data-dir new --host-id 1"), false, "--allow-partial");
    expect(&run_in(&dir, "restore --from b --data-dir new --host-id 1 --allow-partial"), true, "restored 1 groups");

    source.start_replica(others.and_voter(ReplicaId(1), HostId(1)), config(5), Sum::default).unwrap();
    let output = run_in(&dir, "backup --data-dir data --to c --allow-witnesses --timeout 1s --json");
    expect(&output, false, "the backup is incomplete");
    assert_eq!(json_of(&output)["skipped"].as_array().unwrap().last().unwrap()["group"], 5);
}

#[test]
fn restoring_a_backup_again_after_its_groups_have_run_names_the_epoch_flag() {
    let dir = temp_dir();
    let _source = serving(&dir);
    expect(&run_in(&dir, "backup --data-dir data --to copy"), true, "1 groups");
    let restore = "restore --from copy --data-dir new --host-id 1";
    let add_one = || {
        let host = host(&dir.path().join("new"), 1);
        let sum = start(&host, ReplicaStart::Restart, 1).propose(1, TIMEOUT).unwrap().wait();
        host.close(TIMEOUT).unwrap();
        sum
    };
    expect(&run_in(&dir, restore), true, "restored 1 groups");
    assert_eq!(add_one(), Ok(43));
    expect(&run_in(&dir, restore), false, "--epoch 3");
    expect(&run_in(&dir, &format!("{restore} --epoch 3")), true, "restored 1 groups");
    assert_eq!(add_one(), Ok(43));
}

#[test]
fn every_command_names_the_groups_of_other_hosts() {
    let dir = temp_dir();
    let (source, other) = (serving(&dir), host(&dir.path().join("other"), 2));
    let config = GroupConfig { group: GroupId(7), replica: ReplicaId(2), ..Default::default() };
    other.start_replica(ReplicaStart::bootstrap([(ReplicaId(2), HostId(2))]), config, Sum::default).unwrap();
    source.set_peer_address(HostId(2), other.local_address());
    other.set_peer_address(HostId(1), source.local_address());
    let lacks = "group 7 is not in the backup: it is on hosts 2";
    let output = run_in(&dir, "backup --data-dir data --to a --json");
    expect(&output, false, lacks);
    let created = json_of(&output);
    assert_eq!((&created["complete"], &created["skipped"][0]["cause"]), (&json!(false), &json!("elsewhere")));
    expect(&run_in(&dir, "backup --data-dir data --to b --allow-partial"), true, "1 skipped; incomplete");
    expect(&run_in(&dir, "backup verify a"), true, lacks);
    let restore = "restore --from a --data-dir new --host-id 1";
    expect(&run_in(&dir, restore), false, lacks);
    let output = run_in(&dir, &format!("{restore} --allow-partial --json"));
    expect(&output, true, lacks);
    assert_eq!(json_of(&output)["unrestored"], json!([7]));
    let abandon = "backup abandon --data-dir new --host-id 1 --json --groups";
    expect(&run_in(&dir, &format!("{abandon} 7,8")), false, "group 8 is not recorded");
    assert_eq!(json_of(&run_in(&dir, &format!("{abandon} 7")))["unrestored"], json!([]));

    other.close(TIMEOUT).unwrap();
    let output = run_in(&dir, "backup --data-dir data --to c --allow-partial --timeout 1s --json");
    expect(&output, false, "host 2 did not list its groups");
    assert_eq!(json_of(&output)["unreachable"], json!([2]));
}

#[test]
fn offline_export_is_refused_when_the_log_extends_past_the_snapshot() {
    let (data, to) = (made(), temp_dir());
    let (data_dir, to) = (data.path().to_str().unwrap(), to.path().to_str().unwrap());
    let arguments = ["export", "--data-dir", data_dir, "--host-id", "1", "--group", "3", "--to", to, "--json"];
    let export = || longboat(&arguments);
    expect(&export(), false, "may have later writes");
    let output = longboat(&[&arguments[..], &["--allow-stale"]].concat());
    expect(&output, true, "warning: the export ends at index");
    assert_eq!(json_of(&output)["last_index"], json_of(&output)["index"].as_u64().unwrap() + 1);

    let host = host(data.path(), 1);
    let group = start(&host, ReplicaStart::Restart, 1);
    group.propose(1, TIMEOUT).unwrap().wait().unwrap();
    group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();
    let output = export();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", said(&output));
}

#[test]
fn a_cluster_is_backed_up_and_restored_with_its_catalog() {
    let dir = TempDir::new().unwrap();
    let source = serving(&dir);
    let back_up = || json_of(&run_in(&dir, "cluster backup --data-dir data --to copy --json"));
    assert_eq!(back_up()["error"]["kind"], "no_catalog");
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    let id = source.cluster().record().unwrap().cluster.to_string();
    let created = back_up();
    assert_eq!((&created["complete"], &created["groups"], &created["cluster"]), (&json!(true), &json!(1), &json!(id)));
    assert_eq!(back_up()["error"]["kind"], "already_finished");
    expect(&run_in(&dir, "backup verify copy"), true, &format!("of cluster {id}"));

    let restore = "restore --from copy --data-dir new --host-id 5";
    expect(&run_in(&dir, restore), false, "no group of the backup has a member on host 5");
    expect(
        &run_in(&dir, &format!("{restore} --onto 5,6 --zones 5=a,6=b")),
        true,
        "restore hosts 5,6 with the same flags",
    );
    let config = NodeHostConfig { data_dir: dir.path().join("new"), host_id: HostId(5), ..Default::default() };
    let restored = NodeHost::open(config).unwrap();
    assert!(restored.cluster().catalog(TIMEOUT).wait().unwrap().groups.contains_key(&GroupId(3)));
}

#[test]
fn a_cluster_backup_that_lacks_a_group_fails_verification_unless_that_is_allowed() {
    let dir = temp_dir();
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    source.stop_replica(GroupId(3)).unwrap();
    wait_for("the stop", || source.stopped_groups() == [GroupId(3)]);
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy --timeout 200ms"), false, "group 3 is not in");
    expect(&run_in(&dir, "backup verify copy"), false, "--allow-partial");
    assert_eq!(json_of(&run_in(&dir, "backup verify copy --json"))["ok"], false);
    expect(&run_in(&dir, "backup verify copy --allow-partial"), true, "group 3 is not in the backup");
}

/// Every file below `dir`, with its contents.
fn contents(dir: &std::path::Path) -> std::collections::BTreeMap<std::path::PathBuf, Vec<u8>> {
    let read = |path: std::path::PathBuf| match path.is_dir() {
        true => contents(&path),
        false => [(path.clone(), std::fs::read(path).unwrap_or_default())].into(),
    };
    std::fs::read_dir(dir).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

#[test]
fn a_dry_run_of_a_restore_makes_its_checks_and_changes_no_file() {
    let dir = temp_dir();
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy"), true, "1 groups");
    let dry_run = |rest: &str| run_in(&dir, &format!("restore --from copy --dry-run --data-dir {rest}"));
    expect(&dry_run("new --host-id 1"), true, "would restore 1 groups");
    assert!(!dir.path().join("new").exists());
    expect(&dry_run("data --host-id 1"), false, "");
    source.close(TIMEOUT).unwrap();

    let before = contents(&dir.path().join("data"));
    let plan = json_of(&dry_run("data --host-id 1 --json"));
    assert_eq!((&plan["dry_run"], &plan["restored"][0]["epoch"]), (&json!(true), &json!(2)));
    expect(&dry_run("data --host-id 1 --epoch 1"), false, "--epoch 2");
    expect(&dry_run("data --host-id 2 --onto 2"), false, "host 1");
    let copy = dir.path().join("copy");
    std::fs::write(inspect_backup(&copy).unwrap().groups[0].export_dir(&copy).join("snapshot.meta"), "").unwrap();
    expect(&dry_run("data --host-id 1"), false, "snapshot.meta");
    assert!(contents(&dir.path().join("data")) == before);
}

#[test]
fn a_restore_that_meets_a_corrupt_file_of_the_host_overwrites_nothing() {
    let dir = temp_dir();
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy"), true, "1 groups");
    source.group::<Sum>(GroupId(3)).unwrap().propose(1, TIMEOUT).unwrap().wait().unwrap();
    source.close(TIMEOUT).unwrap();
    let data = dir.path().join("data");
    std::fs::write(data.join("recovery"), "?").unwrap();
    expect(&run_in(&dir, "restore --from copy --data-dir data --host-id 1"), false, "recovery is corrupt");
    std::fs::remove_file(data.join("recovery")).unwrap();
    assert_eq!(start(&host(&data, 1), ReplicaStart::Restart, 1).read((), TIMEOUT).unwrap().wait(), Ok(43));
}

#[test]
fn a_url_is_not_taken_for_a_directory() {
    let (dir, stopped, advice) = (temp_dir(), made(), "is a URL");
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    // The operating system would take the URL for a path below this.
    std::fs::create_dir_all(dir.path().join("s3:/bucket")).unwrap();
    for command in [
        "backup --data-dir data --to",
        "restore --data-dir new --host-id 1 --from",
        "snapshot verify",
        "snapshot import --data-dir new --host-id 1 --replica 1 --members 1=1",
        &format!("snapshot export --data-dir {} --host-id 1 --group 3 --allow-stale --to", stopped.path().display()),
    ] {
        expect(&run_in(&dir, &format!("{command} s3://bucket")), false, advice);
    }
    assert_eq!(count_files(dir.path().join("s3:/bucket")), 0);
    for command in ["cluster backup --data-dir data --to", "backup verify", "backup inspect"] {
        expect(&run_in(&dir, &format!("{command} gs://bucket")), false, advice);
    }

    let backup = source.backup("s3://bucket", BackupOptions::default(), |_| std::ops::ControlFlow::Continue(()));
    assert_has(&backup.unwrap_err().to_string(), advice);
    let group = source.group::<Sum>(GroupId(3)).unwrap();
    let export = group.request_snapshot(SnapshotOptions::export_to("s3://bucket"), TIMEOUT);
    assert_has(&export.unwrap_err().to_string(), advice);
    assert_eq!(group.propose(1, TIMEOUT).unwrap().wait(), Ok(43));
}
