//! The `longboat` command on the watches of a range store.

use crate::longboat;
use longboat::*;
use longboat_ranges::{Kv, RangeStore, Ranges};
use serde_json::{Value, json};
use testkit::*;

#[test]
fn the_watches_that_front_ends_have_left_are_listed_and_removed() {
    let hosts = Hosts::with_default_timing(1, |setup| {
        setup.options.admin.enabled = true;
        setup.builder(|builder| builder.extension(RangeStore::new().space::<Kv>("kv")));
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let kv = Ranges::<Kv>::new(&hosts[1], "kv").unwrap().with_timeout(TIMEOUT);
    kv.create([HostId(1)]).wait().unwrap();
    kv.split_at("m").wait().unwrap();
    (0..63).for_each(|number| drop(kv.watch(&format!("w{number}"), ..).wait().unwrap()));
    drop(kv.watch("w0", "m"..).wait().unwrap());
    kv.put("x", "unseen").wait().unwrap();
    assert_has(&kv.watch("next", ..).wait().unwrap_err().to_string(), "`longboat cluster unwatch`");

    let run = |command: &str| longboat(hosts.dir(1), &format!("cluster {command} --data-dir . --timeout 2m"));
    let text = |command: &str| String::from_utf8(run(command).stdout).unwrap();
    let ask = |command: &str| serde_json::from_str::<Value>(&text(&format!("{command} --json"))).unwrap();
    let listed = ask("watches")["watches"].as_array().unwrap().clone();
    let right = listed.iter().find(|watch| watch["start"] == "m").unwrap();
    assert_eq!((listed.len(), &right["name"], &right["ranges"]), (64, &json!("w0"), &json!(1)));
    assert!(right["lag_bytes"].as_u64() > Some(0) && right["expired"] == false, "{right}");
    assert_eq!(text("watches").lines().count(), 65);
    assert_eq!(ask("watches --space other")["error"]["kind"], "unknown_key_space");

    assert_eq!(ask("unwatch w1")["error"]["kind"], "not_confirmed");
    assert_eq!(ask("unwatch w1 absent --yes")["error"]["kind"], "unknown_watch");
    assert_eq!(ask("unwatch w1 w0 --yes")["error"]["kind"], "ambiguous_watch");
    let removal = ask(&format!("unwatch w1 {} --yes", right["id"].as_str().unwrap()));
    assert_eq!([&removal["removed"][0], &removal["removed"][1]["ranges"]], [right, &json!(2)]);
    assert_eq!(kv.watches().wait().unwrap().len(), 62);
    kv.watch("next", ..).wait().unwrap();

    let stopped = kv.list("m"..).wait().unwrap()[0].group;
    hosts[1].stop_replica(stopped).unwrap();
    assert!(!run("unwatch w2 --yes").status.success());
    assert_eq!(ask("watches")["unanswered"], json!([stopped]));
}
