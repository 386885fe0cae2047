//! `longboat cluster set` and `cluster replace`.

use crate::cluster::{json, on, refusal, text};
use crate::terminal::Terminal;
use longboat::*;
use serde_json::json;
use testkit::{Hosts, Setup, Sum, assert_has, wait_for};

fn start() -> Hosts {
    let hosts = Hosts::with_default_timing(3, |s: &mut Setup| {
        s.options.admin.enabled = true;
        s.factory::<Sum>("sum");
    });
    hosts.finalized();
    hosts
}

#[test]
fn the_policy_is_shown_and_changed_field_by_field() {
    let hosts = start();
    assert_has(&refusal(hosts.dir(1), "cluster set --balance"), "cluster init");
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    assert_eq!(text(hosts.dir(2), "cluster set"), "repair after: 10m\nreplicas:     keep\nbalance:      off\n");
    let health = || serde_json::from_slice::<serde_json::Value>(&on(hosts.dir(2), "cluster health --json").stdout);
    wait_for("an idle controller", || health().unwrap()["controller_report"] == json!(["idle"]));
    let policy = json(hosts.dir(3), "cluster set --repair-after off --replicas 3 --balance");
    assert_eq!(policy, json!({ "repair_after_ms": null, "replicas": 3, "balance": true }));
    for invalid in ["--repair-after 10", "--repair-after 0s", "--replicas 0", "--replicas 16", "--balance maybe"] {
        assert_eq!(on(hosts.dir(1), &format!("cluster set {invalid}")).status.code(), Some(2), "{invalid}");
    }
    let policy = json(hosts.dir(1), "cluster set --repair-after 90s --replicas keep");
    assert_eq!(policy, json!({ "repair_after_ms": 90_000, "replicas": null, "balance": true }));
    assert_eq!(json(hosts.dir(1), "cluster set --balance off")["balance"], false);
}

#[test]
fn a_wiped_host_says_that_it_is_fenced_until_it_is_replaced() {
    let mut hosts = start();
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    hosts.wipe(3);
    hosts.open(3);
    let status = || String::from_utf8(on(hosts.dir(3), "status").stdout).unwrap();
    wait_for("the status names the fence", || status().contains("host 3 is fenced in 1 of its groups"));
    assert_has(&refusal(hosts.dir(1), "cluster replace 9"), "unknown");
    assert_has(&text(hosts.dir(1), "cluster replace 3"), "host 3 has all its replicas; steps done: 1");
    assert_has(&text(hosts.dir(1), "cluster replace 2"), "nothing was replaced: host 2 already answers at 127.");
    assert_has(&text(hosts.dir(1), "cluster replace 2"), "a static peer that has moved, this needs --address");
    wait_for("the fence has ended", || !status().contains("fenced"));
}

#[test]
fn a_replacement_names_the_hosts_that_have_missed_the_address() {
    let mut hosts = start();
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    let command = format!("cluster replace 3 --address {}", hosts[3].local_address());
    assert_eq!(json(hosts.dir(1), &command)["unreached"], json!([]));
    assert_has(&text(hosts.dir(1), &command), "the address was passed on");
    hosts.abort(2);
    assert_has(&String::from_utf8(on(hosts.dir(1), &command).stderr).unwrap(), "host 2 has not answered");
}

#[test]
fn fewer_replicas_need_a_yes_at_a_terminal_and_are_warned_of_elsewhere() {
    let hosts = start();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let dir = hosts.dir(1);
    let answer = |command: &str, answer: &str, outcome: &str| {
        let args: Vec<_> = command.split(' ').chain(["--data-dir", dir.to_str().unwrap()]).collect();
        let mut terminal = Terminal::run(&args, 24, 200);
        terminal.wait_for(&["warning: ", "[y/N]"]);
        terminal.press(answer);
        terminal.wait_for(&[outcome]);
    };
    answer("cluster set --replicas 1", "\n", "nothing was changed");
    answer("rebalance --replicas 2", "n\n", "nothing was changed");
    assert!(json(dir, "cluster set")["replicas"].is_null());
    assert!(!text(dir, "cluster set --replicas 5").contains("warning"));
    answer("cluster set --replicas 3", "y\n", "replicas:     3");
    assert_has(&text(dir, "cluster set --replicas 1"), "warning: with --replicas 1");
    assert_eq!(json(dir, "cluster set")["replicas"], 1);
    assert_has(&text(dir, "cluster set --replicas keep"), "restores no voter");
    assert_has(&text(dir, "cluster set --repair-after off"), "are not rebuilt");
}

#[test]
fn a_first_setting_of_replicas_warns_if_a_group_has_more() {
    let hosts = Hosts::with_default_timing(4, |setup| {
        setup.options.admin.enabled = true;
        setup.factory::<Sum>("sum");
    });
    hosts.finalized();
    hosts.create(GroupId(1), "sum", &[1, 2, 3, 4]).unwrap();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    assert_has(&text(hosts.dir(1), "cluster set --replicas 3"), "more than 3 voters shrinks");
}
