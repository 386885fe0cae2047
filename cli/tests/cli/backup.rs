//! `longboat cluster backup`, `backup verify` and `backup inspect`.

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
fn a_running_host_is_backed_up_and_verified() {
    let dir = temp_dir();
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy"), false, "no host listens");
    let source = serving(&dir);
    with_a_catalog(&source);
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy --timeout 2h"), false, "from 1ms to 1h");
    let created = json_of(&run_in(&dir, "cluster backup --data-dir data --to copy --json"));
    assert_eq!((&created["ok"], &created["complete"], &created["groups"]), (&json!(true), &json!(true), &json!(1)));
    expect(&run_in(&dir, "cluster backup --data-dir data --to copy"), false, "already holds a finished backup");
    expect(&run_in(&dir, "backup verify copy"), true, "1 intact, 0 corrupt");
    expect(&run_in(&dir, "backup inspect copy"), true, "group 3: index");

    let copy = dir.path().join("copy");
    std::fs::remove_file(inspect_backup(&copy).unwrap().groups[0].export_dir(&copy).join("snapshot.meta")).unwrap();
    expect(&run_in(&dir, "backup verify copy"), false, "snapshot.meta");
    assert_eq!(json_of(&run_in(&dir, "backup verify copy --json"))["corrupt"][0]["group"], 3);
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
fn a_cluster_is_backed_up_with_its_catalog() {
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
    assert_eq!(created["consistent"], true);
    expect(&run_in(&dir, "backup inspect copy"), true, "; one moment");
}

#[test]
fn a_cluster_backup_that_lacks_a_group_fails_verification_unless_that_is_allowed() {
    let dir = temp_dir();
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    source.stop_replica(GroupId(3)).unwrap();
    wait_for("the stop", || source.stopped_groups() == [GroupId(3)]);
    let back_up = |flags| run_in(&dir, &format!("cluster backup --data-dir data --to copy --timeout 200ms {flags}"));
    // The short timeout also limits the read of the catalog.
    let refusal = || Some(json_of(&back_up("--json"))["error"].clone()).filter(|it| it["kind"] == "not_one_moment");
    let refusal = until("the refusal", refusal).to_string();
    assert_has(&refusal, "these groups are unavailable: 3");
    assert_has(&refusal, "--allow-inconsistent");
    expect(&back_up("--allow-inconsistent"), false, "group 3 is not in");
    expect(&run_in(&dir, "backup inspect copy"), true, "; not known to be one moment");
    expect(&run_in(&dir, "backup verify copy"), false, "--allow-partial");
    assert_eq!(json_of(&run_in(&dir, "backup verify copy --json"))["ok"], false);
    expect(&run_in(&dir, "backup verify copy --allow-partial"), true, "group 3 is not in the backup");
}

#[test]
fn a_backup_of_some_groups_succeeds_and_is_not_called_complete() {
    let dir = temp_dir();
    let source = serving(&dir);
    start_alone(&source, 4, Sum::default());
    with_a_catalog(&source);
    let output = run_in(&dir, "cluster backup --data-dir data --to copy --groups 3 --json");
    let created = json_of(&output);
    assert!(output.status.success(), "{}", said(&output));
    assert_eq!(
        (&created["complete"], &created["groups"], &created["unselected"]),
        (&json!(false), &json!(1), &json!(1))
    );
    expect(&run_in(&dir, "backup verify copy"), true, "1 not selected");
    expect(&run_in(&dir, "cluster backup --data-dir data --to other --groups 3,9"), false, "no such group");
}

#[test]
fn a_url_is_not_taken_for_a_directory() {
    let (dir, stopped, advice) = (temp_dir(), made(), "is a URL");
    let source = serving(&dir);
    expect(&run_in(&dir, "cluster init --data-dir data"), true, "");
    // The operating system would take the URL for a path below this directory.
    std::fs::create_dir_all(dir.path().join("s3:/bucket")).unwrap();
    for command in [
        "snapshot verify",
        &format!("snapshot export --data-dir {} --host-id 1 --group 3 --allow-stale --to", stopped.path().display()),
    ] {
        expect(&run_in(&dir, &format!("{command} s3://bucket")), false, advice);
    }
    assert_eq!(count_files(dir.path().join("s3:/bucket")), 0);
    for command in ["cluster backup --data-dir data --to", "backup verify", "backup inspect"] {
        expect(&run_in(&dir, &format!("{command} gs://bucket")), false, advice);
    }

    let group = source.group::<Sum>(GroupId(3)).unwrap();
    let export = group.request_snapshot(SnapshotOptions::export_to("s3://bucket"), TIMEOUT);
    assert_has(&export.unwrap_err().to_string(), advice);
    assert_eq!(group.propose(1, TIMEOUT).unwrap().wait(), Ok(43));
}
