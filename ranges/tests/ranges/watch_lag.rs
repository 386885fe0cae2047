//! Health reports a watch whose consumer is away, and a setting bounds the memory for such a watch.

use crate::support::*;
use longboat_ranges::{ErrorKind, Kv};
use testkit::{Hosts, TIMEOUT, wait_for};

const MIB: usize = 1 << 20;

/// The cause of the first finding about watches.
fn finding(hosts: &Hosts) -> Option<String> {
    let health = hosts[1].cluster().health(TIMEOUT).wait().unwrap();
    health.findings.into_iter().find(|finding| finding.kind.name().starts_with("watch_")).map(|finding| finding.cause)
}

#[test]
fn health_warns_before_a_watch_expires_and_until_it_is_removed() {
    let (hosts, _stores) = start_in_memory(2, store());
    let kv = create::<Kv>(&hosts, "kv", 2);
    drop(kv.watch("index", ..).wait().unwrap());
    fill(&kv, 0..30, MIB / 2);
    assert_eq!(finding(&hosts), None);

    fill(&kv, 0..4, MIB / 2);
    wait_for("both hosts", || finding(&hosts).is_some_and(|cause| cause.contains("also on hosts 2")));
    assert!(finding(&hosts).is_some_and(|cause| cause.contains("cursor index.") && cause.contains("over half")));
    assert!(!kv.watches().wait().unwrap()[0].is_expired);
    assert!(!hosts[2].drain(TIMEOUT).unwrap().restart_at_risk);

    fill(&kv, 0..32, MIB / 2);
    wait_for("the expiry", || finding(&hosts).is_some_and(|cause| cause.contains("has expired")));
    assert!(kv.unwatch("index", ..).wait().unwrap());
    wait_for("the removal", || finding(&hosts).is_none());
}

#[test]
fn a_limit_on_one_host_expires_the_watch_with_the_most_lag_on_all() {
    const RANGES: usize = 4;
    let hosts = Hosts::start(3, |setup| {
        install(setup, manual_store(NEVER));
        setup.options.streams.backlog_bytes_max = if setup.id == 3 { 4 * MIB as u64 } else { 0 };
    });
    let kv = create::<Kv>(&hosts, "kv", 3);
    hosts.finalized();
    (1..RANGES).for_each(|range| kv.split_at(key(10 * range)).wait().unwrap());
    let mut away = kv.watch("away", ..).wait().unwrap();
    let mut present = kv.watch("present", ..).wait().unwrap();
    for number in 0..10 * RANGES {
        kv.put(key(number), vec![0; MIB / 4]).wait().unwrap();
        present.next().unwrap().unwrap();
        present.ack().wait().unwrap();
        if number == 11 {
            wait_for("the warning", || finding(&hosts).is_some_and(|cause| cause.contains("host 3: it keeps 4 MiB")));
        }
    }

    let is_bounded = |host| metric(host, "cursor_backlog_bytes").is_some_and(|bytes| bytes <= 4.0 * MIB as f64);
    wait_for("the bound", || hosts.iter().all(is_bounded));
    wait_for("the finding", || {
        finding(&hosts).is_some_and(|cause| cause.contains("away.") && cause.contains("has expired"))
    });
    let watches = kv.watches().wait().unwrap();
    assert_eq!(
        Vec::from_iter(watches.iter().map(|it| (&*it.name, it.is_expired))),
        [("away", true), ("present", false)]
    );
    assert_eq!(away.find_map(Result::err).map(|error| error.kind), Some(ErrorKind::Gap));
    verify(&hosts, &kv);
}

#[test]
fn a_watch_that_lags_a_little_in_many_ranges_expires_before_one_that_lags_less_in_all() {
    const RANGES: usize = 8;
    let hosts = Hosts::start(1, |setup| {
        install(setup, manual_store(NEVER));
        setup.options.streams.backlog_bytes_max = 4 * MIB as u64;
    });
    let kv = create::<Kv>(&hosts, "kv", 1);
    hosts.finalized();
    (1..=RANGES).for_each(|range| kv.split_at(key(range)).wait().unwrap());
    drop(kv.watch("away", ..key(RANGES)).wait().unwrap());
    let mut present = kv.watch("present", key(RANGES)..).wait().unwrap();
    fill(&kv, 0..RANGES, MIB * 2 / 5);
    fill(&kv, RANGES..RANGES + 4, MIB / 4);

    wait_for("the bound", || metric(&hosts[1], "cursor_backlog_bytes").is_some_and(|bytes| bytes <= 4.0 * MIB as f64));
    let watches = kv.watches().wait().unwrap();
    assert_eq!(
        Vec::from_iter(watches.iter().map(|it| (&*it.name, it.is_expired))),
        [("away", true), ("present", false)]
    );
    assert_eq!(present.by_ref().take(4).flatten().count(), 4);
}

#[test]
fn a_host_that_replays_acknowledged_changes_expires_no_watch() {
    const RANGES: usize = 8;
    let mut hosts = Hosts::start(3, |setup| {
        install(setup, manual_store(NEVER));
        setup.options.streams.backlog_bytes_max = if setup.id == 3 { MIB as u64 } else { 0 };
    });
    let kv = create::<Kv>(&hosts, "kv", 3);
    hosts.finalized();
    (1..RANGES).for_each(|range| kv.split_at(key(range)).wait().unwrap());
    let mut watch = kv.watch("present", ..).wait().unwrap();
    let mut write = |value_bytes, rounds| {
        for _ in 0..rounds {
            fill(&kv, 0..RANGES, value_bytes);
            watch.by_ref().take(RANGES).for_each(|change| drop(change.unwrap()));
        }
        watch.ack().wait().unwrap();
    };
    hosts.close(3);
    (0..2).for_each(|_| write(MIB / 2, 3));
    hosts.open(3);
    wait_for("the replay", || {
        write(10, 5);
        hosts[3].is_caught_up()
    });
    write(10, 50);
    assert!(!kv.watches().wait().unwrap()[0].is_expired);
}
