//! `longboat snapshot` on groups that have split.

use crate::{PATIENCE, longboat, said};
use longboat::*;
use serde_json::{Value, json};
use std::io::{Read, Write};
use tempfile::TempDir;

/// Has no state, and accepts every split.
struct Divisible;

impl StateMachine for Divisible {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn check_split(&self, _: &Split) -> Result<(), SplitRefusal> {
        Ok(())
    }

    fn save_split(&self, _: &Split, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply_split(&mut self, _: &Split) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn an_export_shows_its_lineage_and_warns_of_later_splits() {
    let (data, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let factory = Factory::new("divisible", |_, _| Ok(Divisible));
    let host = NodeHost::builder(crate::cluster::config(data.path(), 1)).factory(factory).open().unwrap();
    let (start, config, machine) = crate::cluster::spec(1, 1, 1, Divisible);
    let parent = host.start_replica(start, config, || machine).unwrap();
    let split = |child| parent.split(GroupId(child), "divisible", &[], PATIENCE).unwrap().wait().unwrap();
    split(2);
    parent.request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap().wait().unwrap();
    split(3);
    host.close(PATIENCE).unwrap();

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
