//! The deletion of a range takes no keys with it that its caller has not seen.

use crate::support::*;
use longboat::{ClusterError, GroupId, OnlineRestoreError, OnlineRestoreOptions, RangeVersion};
use longboat_ranges::Kv;
use longboat_ranges::testing::MergeStep::{Commit, FinishCommit, Freeze, Reserve, Retire};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, temp_dir, until};

const HOUR: Duration = Duration::from_secs(3_600);

fn version(hosts: &Hosts, group: GroupId) -> RangeVersion {
    let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
    ranges.iter().find(|range| range.group == group).unwrap().version
}

fn delete(hosts: &Hosts, group: GroupId, version: RangeVersion) -> Result<(), ClusterError> {
    hosts[1].cluster().delete_range(group, version, TIMEOUT).wait()
}

#[test]
fn a_range_that_merges_after_the_dry_run_of_its_rollback_is_not_deleted() {
    let (hosts, backup) = (start(1, |_| manual_store(HOUR)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let [target, source] = ["a", "x"].map(|key| range_of(&kv, key).group);
    kv.put("a", "old").wait().unwrap();
    back_up_whole(&hosts, backup.path());
    let only_target = OnlineRestoreOptions::default().groups([target]);
    let restore = |options| hosts[1].cluster().restore(backup.path(), options).wait();
    let checked = || match restore(only_target.clone().dry_run(true)) {
        Err(error @ OnlineRestoreError::GroupExists { version: Some(version), .. }) => {
            assert_has(&error.to_string(), &format!("delete-group {target} --if-version {version}`"));
            version
        }
        other => panic!("{other:?}"),
    };

    let (before, of_source) = (checked(), version(&hosts, source));
    kv.merge_at("m").wait().unwrap();
    ["a", "x"].into_iter().for_each(|key| kv.put(key, "new").wait().unwrap());
    assert_eq!(delete(&hosts, target, before), Err(ClusterError::RangeChanged(target)));
    assert_eq!(delete(&hosts, source, of_source), Err(ClusterError::RangeChanged(source)));

    divide(&kv, "m");
    let after = checked();
    assert_eq!(delete(&hosts, target, after), Ok(()));
    assert_eq!(delete(&hosts, target, after), Err(ClusterError::RangeChanged(target)));
    assert!(restore(only_target).unwrap().is_complete());
    assert_eq!(delete(&hosts, target, after), Err(ClusterError::RangeChanged(target)));
    assert_eq!(collect(kv.scan(..)), [("a".into(), "old".into()), ("x".into(), "new".into())]);
}

#[test]
fn a_range_that_is_reserved_for_a_merge_is_not_deleted() {
    let hosts = start(1, |_| manual_store(HOUR));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.put("x", "kept").wait().unwrap();
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    let refusal = delete(&hosts, merge.target, version(&hosts, merge.target));
    assert_eq!(refusal, Err(ClusterError::RangeChanged(merge.target)));
    send(&merge, &kv, &[Commit, Retire, FinishCommit]);
    assert_eq!(kv.get("x").wait().unwrap(), Some("kept".into()));
}

#[test]
fn a_range_that_does_not_answer_is_not_deleted() {
    let hosts = start(1, |_| manual_store(HOUR));
    let group = range_of(&create::<Kv>(&hosts, "kv", 1), "").group;
    let seen = version(&hosts, group);
    stop(&hosts, group);
    let refusal = hosts[1].cluster().delete_range(group, seen, Duration::from_millis(300)).wait();
    assert!(matches!(refusal, Err(ClusterError::Timeout(_) | ClusterError::CatalogUnavailable { .. })), "{refusal:?}");
    assert!(!hosts[1].cluster().group_record(group, TIMEOUT).wait().unwrap().unwrap().is_deleted());
}

#[test]
fn a_deletion_that_races_with_a_merge_spares_the_source() {
    let hosts = start(1, |_| manual_store(HOUR));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put("x", "kept").wait().unwrap();
    for (round, boundary) in ["b", "c", "d", "e", "f", "g"].into_iter().enumerate() {
        let target = range_of(&kv, boundary).group;
        divide(&kv, boundary);
        let seen = version(&hosts, target);
        let merge = kv.clone().with_timeout(Duration::from_secs(1)).merge_at(boundary);
        std::thread::sleep(Duration::from_millis(round as u64));
        let deletion = delete(&hosts, target, seen);
        assert!(deletion.is_ok() || deletion == Err(ClusterError::RangeChanged(target)), "{deletion:?}");
        assert!(merge.wait().is_err() || deletion.is_err());
        assert_eq!(until("the source's keys", || kv.get("x").wait().ok()), Some("kept".into()));
    }
}
