//! `longboat rebalance`, `decommission` and `repair`.

use crate::cluster::{assert_has, config, json, on, refusal, text, until};
use crate::terminal::Terminal;
use crate::{PATIENCE, Sum};
use longboat::*;
use serde_json::{Value, json};
use std::path::Path;
use tempfile::TempDir;

/// The host whose factory fails.
const BROKEN: u64 = 5;

/// Hosts from 1, with a factory and an admin socket.
#[derive(Default)]
struct Hosts(Vec<(NodeHost, TempDir)>);

impl Hosts {
    /// Opens four hosts, and creates four groups on the first three.
    fn start() -> Self {
        let mut hosts = Self::default();
        (1..=4).for_each(|id| hosts.open(id));
        for id in 1..=4 {
            hosts.0[0]
                .0
                .create_group(NewGroup::new(GroupId(id), "sum", [1, 2, 3].map(HostId)), PATIENCE)
                .wait()
                .unwrap();
        }
        hosts
    }

    /// Opens a host on an empty directory, in place of any that has its ID.
    fn open(&mut self, id: u64) {
        self.0.retain(|(host, _)| host.info().host != HostId(id));
        let (dir, mut options) = (TempDir::new().unwrap(), HostOptions::default());
        options.admin.enabled = true;
        let builder = NodeHost::builder(config(dir.path(), id)).options(options);
        let build = move |_, _| if id == BROKEN { Err(MachineError::user("no \x1b[2J room")) } else { Ok(Sum(0)) };
        let host = builder.factory(Factory::new("sum", build)).open().unwrap();
        for (other, _) in &self.0 {
            other.set_peer_address(HostId(id), host.local_address());
            host.set_peer_address(other.info().host, other.local_address());
        }
        self.0.insert(id as usize - 1, (host, dir));
        until("connections", || self.0.iter().all(|(host, _)| host.hosts().iter().all(|known| known.connected)));
    }

    fn dir(&self) -> &Path {
        self.0[0].1.path()
    }

    fn replicas(&self) -> Vec<usize> {
        self.0.iter().map(|(host, _)| host.replicas().len()).collect()
    }
}

/// Runs a command with `--json`. Progress goes to stderr, so stdout is one line.
fn report(dir: &Path, command: &str) -> (Option<i32>, Value) {
    let output = on(dir, &format!("{command} --json"));
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")))
}

#[test]
fn a_cluster_is_rebalanced_and_a_host_decommissioned() {
    let hosts = Hosts::start();
    let dir = hosts.dir();
    let planned = text(dir, "rebalance --dry-run");
    assert_has(&planned, "GROUP  ACTION  REPLICA  FROM  TO  REASON");
    assert_has(&planned, "4     -     up     0       3");
    assert_has(&planned, "steps planned: 3; nothing was changed");
    assert_eq!(json(dir, "decommission 3 --dry-run")["hosts"][2]["after"], 0);
    assert_eq!(hosts.replicas(), [4, 4, 4, 0]);

    let (code, done) = report(dir, "rebalance --concurrency 2 --per-host 2 --rate 100");
    assert_eq!((code, done["steps"].as_array().unwrap().len()), (Some(0), 3));
    let step = &done["steps"][0];
    assert_eq!([&step["action"], &step["to"], &step["reason"]], [&json!("move"), &json!(4), &json!("balance")]);
    assert_eq!(done["hosts"][3], json!({ "host": 4, "zone": null, "state": "up", "before": 0, "after": 3 }));
    assert_eq!(hosts.replicas(), [3; 4]);
    assert_eq!(json(dir, "decommission 3 --undo"), json!({ "host": 3, "leaving": false }));

    let output = on(dir, "decommission 3");
    assert!(output.status.success());
    assert_has(&String::from_utf8_lossy(&output.stderr), "0/3 steps done");
    assert_has(&String::from_utf8_lossy(&output.stdout), "host 3 is retired");
    assert_eq!(hosts.replicas(), [4, 4, 0, 4]);
    assert_has(&refusal(dir, "decommission 2"), "too few hosts");
    assert_eq!(hosts.replicas(), [4, 4, 0, 4]);
}

#[test]
fn a_wiped_host_is_repaired_and_groups_without_a_quorum_fail_the_command() {
    let mut hosts = Hosts::start();
    hosts.open(3);
    assert_has(&text(hosts.dir(), "repair 3 --dry-run"), "1      move    3        3     3   repair");
    assert_has(&text(hosts.dir(), "repair 3"), "steps done: 4");
    assert_eq!(hosts.replicas(), [4, 4, 4, 0]);

    hosts.open(2);
    hosts.open(3);
    assert_has(&refusal(hosts.dir(), "repair 3 --dry-run"), "group 1 was skipped: no quorum");
    let (code, done) = report(hosts.dir(), "repair 3");
    assert_eq!((code, &done["complete"], &done["skipped"][3]["reason"]), (Some(1), &json!(false), &json!("no_quorum")));
}

#[test]
fn a_dry_run_fails_and_names_the_groups_if_two_of_three_hosts_are_dead() {
    let mut hosts = Hosts::start();
    hosts.0.drain(1..3).for_each(|(host, _)| host.abort().unwrap());
    let output = on(hosts.dir(), "rebalance --dry-run");
    assert_eq!(output.status.code(), Some(1));
    for group in 1..=4 {
        assert_has(&String::from_utf8_lossy(&output.stderr), &format!("group {group} was skipped: no quorum"));
    }
    let (code, planned) = report(hosts.dir(), "rebalance --dry-run");
    assert_eq!((code, &planned["complete"]), (Some(1), &json!(false)));
}

#[test]
fn a_dead_host_that_may_hide_a_group_is_retired_only_with_a_flag() {
    let mut hosts = Hosts::default();
    (1..=2).for_each(|id| hosts.open(id));
    hosts.0[0].0.create_group(NewGroup::new(GroupId(1), "sum", [HostId(2)]), PATIENCE).wait().unwrap();
    hosts.0.pop().unwrap().0.abort().unwrap();
    assert_has(&refusal(hosts.dir(), "decommission 2 --dry-run"), "--accept-data-loss");
    assert_has(&text(hosts.dir(), "decommission 2 --accept-data-loss"), "host 2 is retired");
}

#[test]
fn bad_arguments_are_refused() {
    let mut hosts = Hosts::default();
    hosts.open(1);
    for command in ["rebalance --rate 0", "rebalance --replicas 16", "repair", "decommission 2 --undo --dry-run"] {
        assert_eq!(on(hosts.dir(), command).status.code(), Some(2), "{command}");
    }
    assert_has(&refusal(hosts.dir(), "decommission 1"), "cannot decommission itself");
    assert_has(&refusal(hosts.dir(), "repair 9"), "host 9 is unknown");
    assert_has(&refusal(hosts.dir(), "rebalance --min-zones 2"), "too few zones");
}

#[test]
fn a_terminal_shows_a_bar_with_the_escaped_problem_and_an_interrupted_command_is_resumed() {
    let mut hosts = Hosts::start();
    hosts.open(BROKEN);
    let mut terminal = Terminal::run(&["rebalance", "--data-dir", hosts.dir().to_str().unwrap()], 10, 250);
    terminal.wait_for(&["] ", "steps done, ", "failed to move replica", r"no \u{1b}[2J room"]);
    terminal.press("\x03");
    assert!(!terminal.exit_restored().success());
    assert_has(&text(hosts.dir(), "decommission 5"), "host 5 is retired");
    until("even hosts", || hosts.replicas() == [3, 3, 3, 3, 0]);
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
