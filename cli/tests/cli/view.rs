//! `longboat cluster health`, `hosts`, `groups` and `debug-bundle`, and what all `cluster` commands share.

use crate::cluster::{json, on, refusal, text};
use crate::terminal::Terminal;
use longboat::*;
use serde_json::Value;
use std::process::Command;
use testkit::{Hosts, Sum, assert_has, group_config, members, temp_dir, wait_for};

fn start() -> Hosts {
    let hosts = Hosts::with_default_timing(3, |setup| setup.options.admin.enabled = true);
    for id in 1..=3 {
        let spec = |group| (ReplicaStart::bootstrap(members(3)), group_config(group, id), Sum::default());
        hosts[id].start_replicas((1..=2).map(spec)).unwrap();
    }
    wait_for("health", || on(hosts.dir(1), "cluster health").status.success());
    hosts
}

fn longboat(words: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_longboat"));
    command.args(words.split(' ')).env_remove("LONGBOAT_DATA_DIR");
    command
}

#[test]
fn the_views_and_status_tell_of_a_lost_quorum() {
    let mut hosts = start();
    let dir = hosts.dir(1).to_owned();
    assert_has(&text(&dir, "cluster hosts --timeout 30s"), &hosts[3].local_address().to_string());
    assert_has(&text(&dir, "cluster groups --limit 1 --timeout 30s"), "1 more; add --after 1");
    assert_eq!(json(&dir, "cluster groups --after 1 --timeout 30s")["groups"][0]["members"][2]["host"], 3);
    wait_for("a serving host", || on(&dir, "status --check").status.success());

    (2..=3).for_each(|id| hosts.abort(id));
    let health = refusal(&dir, "cluster health --timeout 30s");
    for part in ["UNHEALTHY", "error: no_quorum", "2 (1, 2)", "recover --lost 2,3", "`longboat cluster init`"] {
        assert_has(&health, part);
    }
    assert_has(&text(&dir, "cluster groups --unhealthy --timeout 30s"), "only on hosts 2, 3 are not seen");
    wait_for("the diagnosis", || text(&dir, "status").contains(": no quorum in 2 of 2 groups"));
    assert_eq!(on(&dir, "status --check").status.code(), Some(1));

    let mut terminal = Terminal::run(&["top", "--cluster", "--data-dir", dir.to_str().unwrap()], 24, 80);
    terminal.wait_for(&["UNHEALTHY", "ZONE", "no_quorum groups: 2 (1, 2)", "host 3 does not answer"]);
    terminal.press("c");
    terminal.wait_for(&["Hottest groups"]);
    terminal.press("q");
    assert!(terminal.exit_restored().success());
}

#[test]
fn health_says_what_the_controller_waits_for() {
    let mut hosts = start();
    hosts.finalized();
    text(hosts.dir(1), "cluster init");
    hosts.abort(3);
    wait_for("the controller", || refusal(hosts.dir(1), "cluster health").contains("its replicas are rebuilt in"));
    assert_has(&text(hosts.dir(1), "cluster groups --timeout 30s"), "(catalog)");
}

#[test]
fn a_debug_bundle_has_every_host_that_answers_and_replaces_no_file() {
    let (mut hosts, to) = (start(), temp_dir());
    hosts.abort(3);
    let file = to.path().join("bundle.tar");
    let command = format!("cluster debug-bundle --to {}", file.display());
    let result = json(hosts.dir(1), &command);
    assert_eq!((&result["hosts"], &result["missing"][0]["host"]), (&vec![1, 2].into(), &3.into()));
    tar::Archive::new(std::fs::File::open(&file).unwrap()).unpack(to.path()).unwrap();
    let read = |name: &str| std::fs::read_to_string(to.path().join("longboat-debug").join(name)).unwrap();
    assert_has(&read("health.json"), "host_down");
    assert_has(&read("host-2/status.json"), "\"host\": 2");
    assert_has(&read("host-2/settings.json"), "\"host_id\": 2");
    assert_has(&read("host-2/metrics.txt"), "longboat_replicas");
    assert_has(&refusal(hosts.dir(1), &command), "it exists");
}

#[test]
fn an_empty_data_directory_in_the_environment_counts_as_unset() {
    for words in
        ["backup verify none", "backup inspect none", "cluster hosts", "status", "top", "cluster hosts --data-dir none"]
    {
        let [unset, empty] = [longboat(words).output(), longboat(words).env("LONGBOAT_DATA_DIR", "").output()];
        assert_eq!(empty.unwrap(), unset.unwrap(), "{words}");
    }
}

#[test]
fn errors_are_json_and_the_data_directory_may_come_from_the_environment() {
    let (hosts, empty) = (Hosts::with_default_timing(1, |setup| setup.options.admin.enabled = true), temp_dir());
    let error = |command: &mut Command| {
        let output = command.output().unwrap();
        let line: Value = serde_json::from_slice(&output.stdout).unwrap();
        format!("{} {}", output.status.code().unwrap(), line["error"]["kind"].as_str().unwrap())
    };
    assert_eq!(error(&mut longboat("cluster hosts --json")), "2 usage");
    assert_eq!(error(&mut longboat("cluster groups --json --limit 0")), "2 usage");
    assert_eq!(error(longboat("cluster hosts --json").env("LONGBOAT_DATA_DIR", empty.path())), "1 not_listening");
    for words in ["cluster health --timeout 30s", "status"] {
        assert!(longboat(words).env("LONGBOAT_DATA_DIR", hosts.dir(1)).output().unwrap().status.success(), "{words}");
    }
    for (args, expected) in
        [(serde_json::json!({ "limit": 0 }), "invalid"), (serde_json::json!({ "x": 0 }), "invalid_request")]
    {
        let request = serde_json::json!({ "command": "cluster", "name": "groups", "args": args });
        let error = AdminClient::new(hosts.dir(1)).request(&request, testkit::TIMEOUT, drop).unwrap_err();
        assert!(matches!(&error, AdminError::Cluster { kind, .. } if kind == expected), "{error:?}");
    }
}

#[test]
fn completions_know_the_subcommands() {
    for shell in ["bash", "zsh", "fish"] {
        assert_has(&crate::said(&longboat(&format!("completions {shell}")).output().unwrap()), "debug-bundle");
    }
}

#[test]
fn the_commands_that_remedies_name_compact_a_log_and_remove_a_stopped_replica() {
    let hosts = start();
    let dir = hosts.dir(1).to_owned();
    hosts.put::<Sum>(1, GroupId(1), 5);
    assert!(json(&dir, "compact 1")["first_index"].is_u64());
    assert!(json(&dir, "group 1")["snapshot_index"].as_u64() > Some(0));
    assert_has(&refusal(&dir, "remove-data 1 --yes"), "running");
    hosts[1].stop_replica(GroupId(1)).unwrap();
    assert_has(&refusal(&dir, "remove-data 1"), "--yes");
    text(&dir, "remove-data 1 --yes");
    assert_has(&refusal(&dir, "remove-data 1 --yes"), "no data of group 1");
    wait_for("the finding", || refusal(&dir, "cluster health").contains("host 1 does not have its replica"));
}

#[test]
fn a_view_fails_at_a_host_whose_poller_has_stalled() {
    let hosts = start();
    let ((_resume, resumed), (pausing, paused)) = (std::sync::mpsc::channel::<()>(), std::sync::mpsc::channel());
    let (cluster, caller) = (hosts[1].cluster(), std::thread::current().id());
    hosts[1].cluster().node().spawn(async move {
        while std::thread::current().id() == caller {
            cluster.node().sleep(std::time::Duration::from_millis(1)).await.unwrap();
        }
        pausing.send(()).unwrap();
        let _ = resumed.recv();
    });
    paused.recv().unwrap();
    assert_has(&refusal(hosts.dir(1), "cluster health --timeout 100ms"), "timed out");
}
