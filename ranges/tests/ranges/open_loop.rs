//! Front ends under a load that keeps arriving, whether or not earlier calls have ended.

use crate::external::connect;
use crate::support::*;
use longboat::{HealthCause, HostId, NodeHostConfig};
use longboat_ranges::{Call, Error, Kv, Ranges};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use testkit::{Hosts, SlowDisk, wait_for};

const SECOND: Duration = Duration::from_secs(1);

fn three_hosts(merge_delay: Duration) -> Hosts {
    let hosts = Hosts::in_memory(3, move |setup| {
        setup.endpoint();
        install(setup, manual_store(merge_delay).space::<Lists>("lists"));
    });
    hosts.connected();
    hosts
}

/// Makes `per_s` calls a second for `seconds`, and then waits for their results.
fn load<T: Send + 'static>(per_s: u32, seconds: u32, call: impl Fn(u32) -> Call<T>) -> Vec<Result<T, Error>> {
    let begun = Instant::now();
    let calls = Vec::from_iter((0..per_s * seconds).map(|number| {
        sleep((begun + SECOND * number / per_s).saturating_duration_since(Instant::now()));
        call(number)
    }));
    calls.into_iter().map(Call::wait).collect()
}

fn failures<T>(what: &str, results: &[Result<T, Error>]) -> usize {
    let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    println!("{what}: {} of {} failed, the last with {:?}", errors.len(), results.len(), errors.last());
    errors.len()
}

/// A front end that was idle during a merge, and during the `fault` before it, gets a load for the merged keys.
fn failures_after_a_merge<T: Send + 'static>(
    per_s: u32,
    call: fn(&Ranges<Kv>, String) -> Call<T>,
    fault: impl FnOnce(&mut Hosts),
) -> usize {
    let mut hosts = three_hosts(SECOND);
    divide(&create::<Kv>(&hosts, "kv", 3), "m");
    let connection = hosts.external(2);
    let (outside, inside) = (connect::<Kv>(&connection, "kv"), kv(&hosts[2]));
    outside.put("x", "1").wait().unwrap();
    let source = range_of(&inside, "x").group;
    fault(&mut hosts);
    sleep(2 * SECOND);
    inside.merge_at("m").wait().unwrap();
    wait_for("the deletion", || [2, 3].iter().all(|id| hosts[*id].replica(source).is_err()));
    inside.put("x", "2").wait().unwrap();
    failures("calls after the merge", &load(per_s, 4, |number| call(&outside, format!("x{number}"))))
}

#[test]
fn many_reads_follow_a_merge_that_a_cut_off_host_has_missed() {
    assert_eq!(failures_after_a_merge(500, |kv, key| kv.get(key), |hosts| hosts.partition(&[1])), 0);
}

#[test]
fn a_few_writes_follow_a_merge_that_a_cut_off_host_has_missed() {
    assert_eq!(failures_after_a_merge(5, |kv, key| kv.put(key, "3"), |hosts| hosts.partition(&[1])), 0);
}

#[test]
fn reads_that_accept_old_answers_do_not_wait_behind_stricter_reads() {
    let mut hosts = three_hosts(NEVER);
    create::<Kv>(&hosts, "kv", 3).put("x", "1").wait().unwrap();
    let connection = hosts.external(1);
    let outside = connect::<Kv>(&connection, "kv");
    let (strict, lenient) = (outside.with_staleness(SECOND / 2), outside.with_staleness(NEVER));
    kv(&hosts[1]).with_staleness(SECOND / 2).get("x").wait().unwrap();
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    sleep(2 * SECOND);
    // The newest waiting call is the one that probes the range, so make sure that it always has the strict staleness
    // bound.
    let results = load(500, 4, |_| {
        let call = lenient.get("x");
        drop(strict.get("x"));
        call
    });
    assert_eq!(failures("lenient reads", &results), 0);
}

/// Below the disk reserve, deletions run beside puts.
fn failed_deletions(deletions_per_s: u32, puts_per_s: u32) -> usize {
    const RESERVE_BYTES: u64 = 64 << 20;
    let disk = SlowDisk::default();
    let shared = disk.clone();
    let hosts = Hosts::start(1, move |setup| {
        setup.endpoint();
        install(setup, manual_store(NEVER));
        setup.config = NodeHostConfig { disk_reserve_bytes: RESERVE_BYTES, ..setup.config.clone() };
        let disk = Arc::new(shared.clone());
        setup.builder(|builder| builder.file_system(disk));
    });
    create::<Kv>(&hosts, "kv", 1);
    let connection = hosts.external(1);
    let outside = connect::<Kv>(&connection, "kv");
    fill(&outside, 0..100, 100);
    disk.set_free_bytes(RESERVE_BYTES / 10 * 9);
    wait_for("the lack of space", || hosts[1].health_of(HostId(1)).cause() == Some(HealthCause::LowDiskSpace));
    scope(|scope| {
        scope.spawn(|| load(puts_per_s, 4, |number| outside.with_timeout(5 * SECOND).put(format!("x{number}"), "1")));
        sleep(SECOND);
        let results = load(deletions_per_s, 4, |number| outside.delete(key(number as usize)));
        failures(&format!("deletions beside {puts_per_s} puts/s"), &results)
    })
}

#[test]
fn a_few_deletions_succeed_below_the_disk_reserve() {
    assert_eq!(failed_deletions(5, 0), 0);
}

#[test]
fn deletions_below_the_disk_reserve_do_not_wait_behind_puts() {
    assert_eq!(failed_deletions(5, 200), 0);
}

#[test]
fn each_write_of_a_load_applies_as_its_result_says() {
    const KEYS: u32 = 200;
    let mut hosts = three_hosts(SECOND);
    let inside = create::<Lists>(&hosts, "lists", 3);
    divide(&inside, &key(100));
    let connection = hosts.external(1);
    let lists = connect::<Lists>(&connection, "lists");
    let brief = lists.with_timeout(3 * SECOND);
    let results = scope(|scope| {
        let brief = &brief;
        let write = move |number: u32| brief.write((key((number % KEYS) as usize), number.into()));
        let results = scope.spawn(move || load(200, 20, write));
        for id in 1..=3 {
            hosts.partition(&[id]);
            sleep(2 * SECOND);
            let changed = if id == 2 { brief.merge_at(key(100)) } else { brief.split_at(key(50 * id as usize)) };
            _ = changed.wait();
            hosts.partition(&[]);
            sleep(SECOND);
        }
        hosts.partition(&[1]);
        hosts.abort(2);
        sleep(4 * SECOND);
        hosts.partition(&[]);
        sleep(3 * SECOND);
        hosts.open(2);
        results.join().unwrap()
    });
    let mut applied = BTreeMap::<u64, usize>::new();
    for item in (0..KEYS).flat_map(|number| lists.read(key(number as usize)).wait().unwrap()) {
        *applied.entry(item).or_default() += 1;
    }
    for (number, result) in results.iter().enumerate() {
        let times = applied.get(&(number as u64)).copied().unwrap_or(0);
        let allowed = result.as_ref().map_or_else(|error| 0..=usize::from(error.may_have_applied), |_| 1..=1);
        assert!(allowed.contains(&times), "write {number} was applied {times} times: {result:?}");
    }
}
