//! `longboat snapshot` on groups that have split.

use crate::{longboat, run, said};
use longboat::*;
use serde_json::{Value, json};
use testkit::*;

#[test]
fn an_export_shows_its_lineage_and_warns_of_later_splits() {
    let (data, to) = (temp_dir(), temp_dir());
    let factory = Factory::new("counters", |_, _| Ok(Counters::default()));
    let host = NodeHost::builder(crate::cluster::config(data.path(), 1)).factory(factory).open().unwrap();
    let (start, config, machine) = crate::cluster::spec(1, 1, 1, Counters::default());
    let parent = host.start_replica(start, config, || machine).unwrap();
    let split =
        |child| parent.split(GroupId(child), "counters", &[100 / child as u8], TIMEOUT).unwrap().wait().unwrap();
    split(2);
    parent.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    split(3);
    host.close(TIMEOUT).unwrap();

    let (data, to) = (data.path().to_str().unwrap(), to.path().to_str().unwrap());
    let export = |id| {
        longboat(&[
            "export",
            "--data-dir",
            data,
            "--host-id",
            "1",
            "--group",
            id,
            "--to",
            to,
            "--json",
            "--allow-stale",
        ])
    };
    let (parent, child) = (export("1"), export("2"));
    assert!(said(&parent).contains("warning: group 3 split off"), "{}", said(&parent));
    let [parent, child] = [parent, child].map(|output| serde_json::from_slice::<Value>(&output.stdout).unwrap());
    let links = |export: &Value| json!([export["parent"], export["children"], export["later_splits"]]);
    assert_eq!((links(&parent), links(&child)), (json!([null, [2], [3]]), json!([1, [], []])));
    let text = said(&longboat(&["inspect", parent["dir"].as_str().unwrap()]));
    assert!(text.contains("group 2, split at index"), "{text}");
}

/// Reports that it has the keys before a zero byte.
struct FirstRange(RangeDescriptor);

impl StateMachine for FirstRange {
    type Command = ();
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn std::io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn std::io::Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        Some(&self.0)
    }
}

#[test]
fn cluster_ranges_lists_spans_and_fails_at_a_gap() {
    let hosts = Hosts::with_default_timing(1, |setup| {
        let build = |_, _| Ok(FirstRange(RangeDescriptor::new("keys", Vec::new(), Some(vec![0]), 1)));
        setup.factories.push(Factory::new("first", build));
        setup.options.admin.enabled = true;
    });
    hosts.create(GroupId(5), "first", &[1]).unwrap();
    hosts.group::<FirstRange>(1, GroupId(5)).propose((), TIMEOUT).unwrap().wait().unwrap();
    hosts[1].cluster().report_size(GroupId(5), 1234);
    let ranges =
        |flag| run(&["cluster", "ranges", "--timeout=30s", flag, "--data-dir", hosts.dir(1).to_str().unwrap()]);

    let text = ranges("--space=keys");
    assert_eq!(text.status.code(), Some(1));
    assert_has(&said(&text).split_whitespace().collect::<Vec<_>>().join(" "), r#"keys "" "\x00" 5 1234 1 1"#);
    assert_has(&said(&text), r#"no group owns the keys "\x00".. of "keys""#);
    let listed: Value = serde_json::from_slice(&ranges("--json").stdout).unwrap();
    assert_eq!((&listed["ranges"][0]["end"], &listed["ranges"][0]["leader"]), (&json!("\\x00"), &json!(1)));
    assert!(ranges("--space=other").status.success());
}

#[test]
fn status_group_and_cluster_ranges_show_a_frozen_range() {
    let hosts = Hosts::with_default_timing(1, |setup| {
        let build = |group, _| {
            let left = RangeDescriptor::new("keys", Vec::new(), Some("m".into()), 2).with_state(RangeState::Merging);
            let right = RangeDescriptor::new("keys", "m".into(), None, 2).with_state(RangeState::Frozen);
            Ok(FirstRange(if group == GroupId(5) { left } else { right }))
        };
        setup.factories.push(Factory::new("range", build));
        setup.options.admin.enabled = true;
    });
    for group in [5, 6].map(GroupId) {
        hosts.create(group, "range", &[1]).unwrap();
        hosts.group::<FirstRange>(1, group).propose((), TIMEOUT).unwrap().wait().unwrap();
    }
    let ask = |command: &str| {
        let flags = ["--timeout=30s", "--data-dir", hosts.dir(1).to_str().unwrap()];
        run(&Vec::from_iter(command.split(' ').chain(flags)))
    };
    let text = |command| said(&ask(command)).split_whitespace().collect::<Vec<_>>().join(" ");
    let json = |command| serde_json::from_slice::<Value>(&ask(command).stdout).unwrap();

    let frozen = json!({ "group": 6, "space": "keys", "start": "m", "end": null, "generation": 2, "state": "frozen" });
    let ranges = &json("status --json")["ranges"];
    assert_eq!([&ranges["serving"], &ranges["frozen"], &ranges["unsettled"][1]], [&json!(0), &json!(1), &frozen]);
    assert_eq!(json("group 6 --json")["range"], frozen);
    assert_has(&text("status"), "ranges 1 merging, 1 frozen");
    assert_has(&text("status"), r#"5 keys "" "m" merging 6 keys "m" - frozen"#);
    assert_has(&text("group 6"), r#"range "m".. of keys, frozen"#);
    assert_has(&text("cluster ranges"), r#"keys "m" - 6 - 1 1 frozen"#);
}

#[test]
fn a_range_is_deleted_only_with_its_version() {
    let hosts = Hosts::with_default_timing(1, |setup| {
        let build = |_, _| Ok(FirstRange(RangeDescriptor::new("keys", Vec::new(), Some("m".into()), 7)));
        setup.factories.push(Factory::new("first", build));
        setup.options.admin.enabled = true;
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.finalized();
    for group in [5, 6].map(GroupId) {
        hosts.create(group, "first", &[1]).unwrap();
        hosts.group::<FirstRange>(1, group).propose((), TIMEOUT).unwrap().wait().unwrap();
    }
    let ask = |command: &str| {
        let flags = ["--json", "--timeout=2m", "--data-dir", hosts.dir(1).to_str().unwrap()];
        let output = run(&Vec::from_iter(["cluster"].into_iter().chain(command.split(' ')).chain(flags)));
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    assert_eq!(ask("ranges")["ranges"][0]["version"], "1.7");
    let unversioned = &ask("delete-group 5 --yes")["error"];
    assert_eq!([&unversioned["kind"], &unversioned["details"]["version"]], ["needs_version", "1.7"]);
    assert_has(unversioned["message"].as_str().unwrap(), r#"was last seen with "".."m" of "keys""#);
    assert_eq!(ask("delete-group 5 --yes --if-version 7")["error"]["kind"], "usage");
    assert_eq!(ask("delete-group 5 --yes --if-version 1.6")["error"]["kind"], "range_changed");
    assert!(hosts[1].has_replica(GroupId(5)));

    assert_eq!(ask("delete-group 5 --yes --if-version 1.7"), json!({ "group": 5 }));
    assert_eq!(ask("delete-group 6 --yes --if-version any"), json!({ "group": 6 }));
    assert!(!hosts[1].has_replica(GroupId(5)) && !hosts[1].has_replica(GroupId(6)));
}
