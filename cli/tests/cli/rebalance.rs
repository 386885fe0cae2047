//! `longboat rebalance`, `decommission` and `repair`.

use crate::cluster::{administered, json, on, refusal, text};
use crate::terminal::Terminal;
use longboat::*;
use serde_json::{Value, json};
use std::path::Path;
use testkit::*;

/// The host whose factory fails.
const BROKEN: u64 = 5;

/// No hosts yet. Each will have a factory and an admin socket.
fn no_hosts() -> Hosts {
    Hosts::with_default_timing(0, |host| {
        administered(host);
        let is_broken = host.id == BROKEN;
        let build = move |_, _| if is_broken { Err(MachineError::user("no \x1b[2J room")) } else { Ok(Sum::default()) };
        host.factories.push(Factory::new("sum", build));
    })
}

/// Opens a host on an empty directory, in place of any host that has its ID.
fn open_empty(hosts: &mut Hosts, id: u64) {
    hosts.wipe(id);
    hosts.open(id);
    hosts.connected();
}

/// Opens four hosts, and creates four groups on the first three.
fn start() -> Hosts {
    let mut hosts = no_hosts();
    (1..=4).for_each(|id| open_empty(&mut hosts, id));
    (1..=4).for_each(|id| drop(hosts.create(GroupId(id), "sum", &[1, 2, 3]).unwrap()));
    hosts
}

fn replicas(hosts: &Hosts) -> Vec<usize> {
    hosts.iter().map(|host| host.replicas().len()).collect()
}

/// Runs a command with `--json`. Progress goes to stderr, so stdout is one line.
fn report(dir: &Path, command: &str) -> (Option<i32>, Value) {
    let output = on(dir, &format!("{command} --json"));
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")))
}

#[test]
fn a_cluster_is_rebalanced_and_a_host_decommissioned() {
    let hosts = start();
    let dir = hosts.dir(1);
    // A dry run fails if it skips a group, as it may during an election.
    let plan = || Some(on(dir, "rebalance --dry-run")).filter(|output| output.status.success());
    let planned = crate::said(&until("a complete plan", plan));
    assert_has(&planned, "GROUP  ACTION  REPLICA  FROM  TO  REASON");
    assert_has(&planned, "4     -     up     0       3");
    assert_has(&planned, "steps planned: 3; nothing was changed");
    assert_eq!(json(dir, "decommission 3 --dry-run")["hosts"][2]["after"], 0);
    assert_eq!(replicas(&hosts), [4, 4, 4, 0]);

    let (code, done) = report(dir, "rebalance --concurrency 2 --per-host 2 --rate 100");
    assert_eq!((code, done["steps"].as_array().unwrap().len()), (Some(0), 3));
    let step = &done["steps"][0];
    assert_eq!([&step["action"], &step["to"], &step["reason"]], [&json!("move"), &json!(4), &json!("balance")]);
    assert_eq!(done["hosts"][3], json!({ "host": 4, "zone": null, "state": "up", "before": 0, "after": 3 }));
    assert_eq!(replicas(&hosts), [3; 4]);
    assert_eq!(json(dir, "decommission 3 --undo"), json!({ "host": 3, "leaving": false }));

    let output = on(dir, "decommission 3");
    assert!(output.status.success());
    assert_has(&String::from_utf8_lossy(&output.stderr), "0/3 steps done");
    assert_has(&String::from_utf8_lossy(&output.stdout), "host 3 is retired");
    assert_eq!(replicas(&hosts), [4, 4, 0, 4]);
    assert_has(&refusal(dir, "decommission 2"), "too few hosts");
    assert_eq!(replicas(&hosts), [4, 4, 0, 4]);
}

#[test]
fn a_wiped_host_is_repaired_and_groups_without_a_quorum_fail_the_command() {
    let mut hosts = start();
    open_empty(&mut hosts, 3);
    assert_has(&text(hosts.dir(1), "repair 3 --dry-run"), "1      move    3        3     3   repair");
    assert_has(&text(hosts.dir(1), "repair 3"), "steps done: 4");
    assert_eq!(report(hosts.dir(1), "repair 3 --accept-data-loss").0, Some(0));
    assert_eq!(replicas(&hosts), [4, 4, 4, 0]);

    open_empty(&mut hosts, 2);
    open_empty(&mut hosts, 3);
    assert_has(&refusal(hosts.dir(1), "repair 3 --dry-run"), "group 1 was skipped: no quorum");
    let (code, done) = report(hosts.dir(1), "repair 3");
    assert_eq!((code, &done["complete"], &done["skipped"][3]["reason"]), (Some(1), &json!(false), &json!("no_quorum")));
}

#[test]
fn a_dry_run_fails_and_names_the_groups_if_two_of_three_hosts_are_dead() {
    let mut hosts = start();
    (2..=3).for_each(|id| hosts.abort(id));
    let output = on(hosts.dir(1), "rebalance --dry-run");
    assert_eq!(output.status.code(), Some(1));
    for group in 1..=4 {
        assert_has(&String::from_utf8_lossy(&output.stderr), &format!("group {group} was skipped: no quorum"));
    }
    let (code, planned) = report(hosts.dir(1), "rebalance --dry-run");
    assert_eq!((code, &planned["complete"]), (Some(1), &json!(false)));
}

#[test]
fn a_dead_host_that_may_hide_a_group_is_retired_only_with_a_flag() {
    let mut hosts = no_hosts();
    (1..=2).for_each(|id| open_empty(&mut hosts, id));
    hosts[1].cluster().create_group(NewGroup::new(GroupId(1), "sum", [HostId(2)]), TIMEOUT).wait().unwrap();
    hosts.abort(2);
    assert_has(&refusal(hosts.dir(1), "decommission 2 --dry-run"), "--accept-data-loss");
    assert_has(&text(hosts.dir(1), "decommission 2 --accept-data-loss"), "host 2 is retired");
}

#[test]
fn bad_arguments_are_refused() {
    let mut hosts = no_hosts();
    open_empty(&mut hosts, 1);
    for command in ["rebalance --rate 0", "rebalance --replicas 16", "repair", "decommission 2 --undo --dry-run"] {
        assert_eq!(on(hosts.dir(1), command).status.code(), Some(2), "{command}");
    }
    assert_has(&refusal(hosts.dir(1), "decommission 1"), "cannot decommission itself");
    assert_has(&refusal(hosts.dir(1), "repair 9"), "host 9 is unknown");
    assert_has(&refusal(hosts.dir(1), "rebalance --min-zones 2"), "too few zones");
}

#[test]
fn a_terminal_shows_a_bar_with_the_escaped_problem_and_an_interrupted_command_is_resumed() {
    let mut hosts = start();
    open_empty(&mut hosts, BROKEN);
    let mut terminal = Terminal::run(&["rebalance", "--data-dir", hosts.dir(1).to_str().unwrap()], 10, 250);
    terminal.wait_for(&["] ", "steps done, ", "failed to move replica", r"no \u{1b}[2J room"]);
    terminal.press("\x03");
    assert!(!terminal.exit_restored().success());
    assert_has(&text(hosts.dir(1), "decommission 5"), "host 5 is retired");
    wait_for("even hosts", || replicas(&hosts) == [3, 3, 3, 3, 0]);
}

#[test]
fn the_manual_lists_every_command() {
    let subcommands = |path: &[&str]| -> Vec<String> {
        let help = crate::said(&crate::run(&[path, &["-h"]].concat()));
        let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
        let names = lines.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
        names.filter(|name| *name != "help").map(str::to_owned).collect()
    };
    let (overview, _) = include_str!("../../../docs/reference/cli.md").split_once("\n## ").unwrap();
    let commands = subcommands(&[]);
    assert!(commands.iter().any(|command| command == "rebalance"), "{commands:?}");
    for command in commands {
        assert_has(overview, &format!("`{command}"));
        subcommands(&[&command]).iter().for_each(|sub| assert_has(overview, &format!("`{command} {sub}")));
    }
}
