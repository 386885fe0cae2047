//! Splits by size, the spreading of ranges, and the size of their logs.

use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::{HostId, PolicyChange};
use longboat_ranges::{Kv, Ranges};
use std::time::Duration;
use testkit::{TIMEOUT, until, wait_for};

/// Waits until every range is known to have at most `bytes_max`, and returns the number of ranges.
fn settled(kv: &Ranges<Kv>, bytes_max: u64) -> usize {
    until("small ranges", || {
        let ranges = kv.list(..).wait().unwrap();
        let is_small = ranges.iter().all(|range| range.bytes.is_some_and(|bytes| bytes <= bytes_max));
        (is_small && ranges.len() > 1).then_some(ranges.len())
    })
}

#[test]
fn ranges_split_as_they_grow_and_spread_to_a_new_host() {
    let mut hosts = start(3, |_| store().split_bytes(16 << 10));
    let kv = kv(&hosts[1]);
    kv.create([1, 2, 3].map(HostId)).wait().unwrap();
    let rows = fill(&kv, 0..100, 1_000);
    wait_for("enough ranges", || settled(&kv, 16 << 10) >= 6);
    assert!(kv.list(..).wait().unwrap().len() <= 14);
    let new = hosts.add_host();
    wait_for("replicas on the new host", || hosts[new].replicas().iter().any(|replica| !replica.applied.is_zero()));
    assert_eq!(collect(crate::support::kv(&hosts[new]).scan(..)), rows);
}

#[test]
fn a_lower_limit_splits_ranges_that_nobody_writes() {
    let mut hosts = start(1, |_| store().split_bytes(1 << 20));
    let rows = fill(&create::<Kv>(&hosts, "kv", 1), 0..60, 1_000);
    wait_for("a measurement", || range_of(&kv(&hosts[1]), "").bytes > Some(40_000));
    hosts.close(1);
    hosts.open_with(1, |setup| install(setup, store().split_bytes(35_000)));
    assert_eq!(settled(&kv(&hosts[1]), 35_000), 2);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn overwrites_grow_neither_a_range_nor_its_log_nor_its_store() {
    let (hosts, stores) = start_in_memory(1, store().split_bytes(8 << 10).log_bytes(16 << 10));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let replica = hosts[1].replica(range_of(&kv, "").group).unwrap();
    for _ in 0..300 {
        kv.put("a", vec![0; 1_000]).wait().unwrap();
        kv.put("b", "").wait().unwrap();
        // This deletion writes no row, but its reply is stored.
        assert!(!kv.delete("missing").wait().unwrap());
    }
    wait_for("a short log", || {
        kv.put("a", vec![0; 1_000]).wait().unwrap();
        let info = replica.log_info(TIMEOUT).unwrap().wait().unwrap();
        info.last.0 - info.first.0 < 60 && stores[1].bytes() < 2_000
    });
    assert_eq!(kv.list(..).wait().unwrap().len(), 1);
}

#[test]
fn the_leaders_of_ranges_spread_over_the_hosts() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER).balance_leaders(true));
    let first = create::<Kv>(&hosts, "kv", 3);
    (1..9).for_each(|boundary| first.split_at(key(boundary)).wait().unwrap());
    verify(&hosts, &first);
    // Host 3 returns as a follower of every range.
    hosts.close(3);
    fill(&first, 0..9, 1);
    hosts.open(3);
    wait_for("two ranges that each host leads", || {
        let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
        (1..=3).all(|id| ranges.iter().filter(|range| range.leader == Some(HostId(id))).count() >= 2)
    });
}

#[test]
fn the_ranges_of_a_dead_host_are_repaired_on_another() {
    let (mut hosts, _stores) = start_in_memory(4, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..30, 100);
    [10, 20].into_iter().for_each(|boundary| first.split_at(key(boundary)).wait().unwrap());
    verify(&hosts, &first);
    await_catalog_voters(&hosts);
    let policy = PolicyChange::default().repair_after(Some(Duration::from_secs(1)));
    hosts[1].cluster().set_policy(policy, TIMEOUT).wait().unwrap();
    hosts.abort(3);

    for range in first.list(..).wait().unwrap() {
        wait_for("three voters on the other hosts", || {
            let Ok(members) = hosts[4].replica(range.group).map(|replica| replica.membership()) else { return false };
            members.voters.len() == 3 && members.hosts.values().all(|member| member.host != HostId(3))
        });
    }
    verify(&hosts, &first);
    assert_eq!(collect(kv(&hosts[4]).scan(..)), rows);
}

#[test]
fn health_warns_of_a_partition_that_has_far_outgrown_its_range() {
    let hosts = start(1, |_| store().split_bytes(4096));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let finding = || {
        let findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
        findings.into_iter().find(|finding| finding.kind.name() == "partition_large")
    };
    kv.put("a", noise(1, 35 * 4096)).wait().unwrap();
    let group = range_of(&kv, "a").group;
    wait_for("the finding", || finding().is_some_and(|it| it.cause.contains(&format!("range {group} cannot split"))));
    kv.delete("a").wait().unwrap();
    wait_for("its end", || finding().is_none());
}

#[test]
fn splits_leave_the_small_ids_to_the_application() {
    let hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    ["b", "c", "d", "e"].into_iter().for_each(|key| kv.split_at(key).wait().unwrap());
    assert!(kv.list(..).wait().unwrap().iter().all(|range| range.group.0 >= 1_000_000_000));
}
