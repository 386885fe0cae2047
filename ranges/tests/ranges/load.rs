//! Splits, leaders and merges follow the load.

use crate::support::*;
use longboat::HostId;
use longboat_ranges::{Kv, RangeStore, Ranges};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, wait_for};

const KEYS: usize = 1_000;

/// Any steady load is enough to split.
fn eager_store() -> RangeStore {
    store().split_requests_per_second(1).load_tick(Duration::from_millis(200)).balance_leaders(true)
}

/// Runs `test` while random keys are read through `kv`.
fn under_reads(kv: &Ranges<Kv>, test: impl FnOnce()) {
    struct End<'a>(&'a AtomicBool);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                kv.get_many((0..100).map(|_| key(fastrand::usize(..KEYS)))).wait().unwrap().all().unwrap();
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let _end = End(&is_over);
        test();
    });
}

/// How many of the keys each host leads.
fn led_keys(hosts: &Hosts) -> [usize; 3] {
    let (map, ranges) = (hosts[1].cluster().ranges(TIMEOUT).wait().unwrap(), kv(&hosts[1]).list(..).wait().unwrap());
    let leaders = BTreeMap::from_iter(map.ranges.iter().map(|range| (range.group, range.leader)));
    [1, 2, 3].map(|id| {
        let led = Vec::from_iter(ranges.iter().filter(|range| leaders.get(&range.group) == Some(&Some(HostId(id)))));
        (0..KEYS).filter(|number| led.iter().any(|range| range.span.contains(key(*number)))).count()
    })
}

#[test]
fn reads_at_one_follower_split_a_small_range_and_spread_its_leaders_among_many_cold_ones() {
    let hosts = start(3, |_| eager_store().merge_bytes(0));
    let first = create::<Kv>(&hosts, "kv", 3);
    (0..20).for_each(|number| first.split_at(format!("cold{number}")).wait().unwrap());
    first.split_at("k").wait().unwrap();
    let rows = fill(&first, 0..KEYS, 10);
    let follower = hosts.leader(range_of(&first, "k").group) % 3 + 1;
    under_reads(&kv(&hosts[follower]), || {
        wait_for("a fifth of the keys at each host", || led_keys(&hosts).iter().all(|keys| *keys >= KEYS / 5));
    });
    assert!(collect(first.scan(..)) == rows);
}

#[test]
fn ranges_that_have_split_by_load_merge_once_they_are_cold() {
    let hosts = start(3, |_| eager_store().merge_delay(Duration::from_secs(3)));
    let kv = create::<Kv>(&hosts, "kv", 3);
    under_reads(&kv, || wait_for("splits", || starts(&kv).len() >= 3));
    wait_for("merges", || starts(&kv).len() == 1);
}

#[test]
fn reverse_scans_split_a_range_where_they_read() {
    let hosts = start(1, |_| eager_store().merge_bytes(0));
    let kv = create::<Kv>(&hosts, "kv", 1);
    fill(&kv, 0..KEYS, 10);
    wait_for("a split", || {
        for _ in 0..100 {
            kv.scan(..key(fastrand::usize(1..KEYS))).reverse().page_rows(1).next().unwrap().unwrap();
        }
        starts(&kv).len() > 1
    });
}

#[test]
fn empty_ranges_merge_although_scans_pass_through_them() {
    let hosts = start(1, |_| eager_store().merge_delay(Duration::from_secs(1)));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put("z", "").wait().unwrap();
    kv.split_at("z").wait().unwrap();
    ["a", "b"].into_iter().for_each(|key| divide(&kv, key));
    wait_for("merges", || {
        kv.scan(..).page_rows(1).next().unwrap().unwrap();
        starts(&kv).len() == 2
    });
}

#[test]
fn long_scans_split_a_range_although_all_begin_at_its_first_key() {
    let hosts = start(1, |_| eager_store().merge_bytes(0));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&kv, 0..KEYS / 2, 10);
    wait_for("a split", || {
        (0..20).for_each(|_| assert_eq!(kv.scan(..).count(), rows.len()));
        starts(&kv).len() > 2
    });
}
