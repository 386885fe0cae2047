//! `longboat snapshot` on groups that have split.

use crate::{longboat, said};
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
    let export = |id| longboat(&["export", "--data-dir", data, "--host-id", "1", "--group", id, "--to", to, "--json"]);
    let (parent, child) = (export("1"), export("2"));
    assert!(said(&parent).contains("warning: group 3 split off"), "{}", said(&parent));
    let [parent, child] = [parent, child].map(|output| serde_json::from_slice::<Value>(&output.stdout).unwrap());
    let links = |export: &Value| json!([export["parent"], export["children"], export["later_splits"]]);
    assert_eq!((links(&parent), links(&child)), (json!([null, [2], [3]]), json!([1, [], []])));
    let text = said(&longboat(&["inspect", parent["dir"].as_str().unwrap()]));
    assert!(text.contains("group 2, split at index"), "{text}");
}
