//! Subscriptions. A slow machine can cause spurious notices, so the tests of exact notices run on simulated time.

use crate::external::connect;
use crate::front_ends::{FOREVER, HOSTS, MILLI, SECOND, cut_off, finish, pass};
use crate::support::*;
use longboat::{HostId, ReplicaId};
use longboat_ranges::{ErrorKind, KEY_BYTES_MAX, Kv, Ranges, Span, Subscription};
use longboat_sim::World;
use longboat_sim::faults::gray::GrayFault;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, until, wait_for};

const CALLS: &str = r#"range_events_total{key_space="kv",event="subscription_calls"}"#;

/// Takes notices until a notice covers `key`.
#[track_caller]
fn await_notice(subscription: &mut Subscription, key: &str) {
    while !subscription.next_timeout(TIMEOUT).expect("a notice").unwrap().contains(key) {}
}

/// Follows `key` like a cache, until the cache has a new value. A notice for an earlier event cannot end this wait.
#[track_caller]
fn assert_follows(kv: &Ranges<Kv>, subscription: &mut Subscription, key: &str) {
    while subscription.next_timeout(Duration::ZERO).is_some() {}
    let value = fastrand::u64(..).to_string();
    let put = kv.put(key, value.clone());
    await_notice(subscription, key);
    while kv.get(key).wait().unwrap().as_deref() != Some(value.as_bytes()) {
        await_notice(subscription, key);
    }
    put.wait().unwrap();
}

/// Lets `nanos` pass, and returns the notices in order.
fn notices(world: &mut World, subscription: &mut Subscription, nanos: u64) -> Vec<Span> {
    pass(world, nanos);
    let mut notices = Vec::from_iter(std::iter::from_fn(|| subscription.next_timeout(Duration::ZERO)).flatten());
    notices.sort_by(|one, other| one.start().cmp(other.start()));
    notices
}

#[test]
fn notices_follow_splits_merges_elections_moves_and_restarts() {
    let mut hosts = Hosts::start(4, |setup| {
        setup.endpoint();
        install(setup, manual_store(NEVER));
    });
    let kv = create::<Kv>(&hosts, "kv", 3);
    let connection = hosts.external(1);
    let outside = connect::<Kv>(&connection, "kv");
    let mut subscriptions = [&kv, &outside].map(|kv| kv.subscribe("b".."y").wait().unwrap());
    let mut check = || {
        for subscription in &mut subscriptions {
            ["c", "x"].into_iter().for_each(|key| assert_follows(&kv, subscription, key));
        }
    };
    check();
    divide(&kv, "m");
    check();
    kv.merge_at("m").wait().unwrap();
    check();
    let group = range_of(&kv, "").group;
    let target = hosts.leader(group) % 3 + 1;
    wait_for("the transfer", || {
        let replica = hosts[hosts.leader(group)].replica(group).unwrap();
        drop(replica.transfer_leader(ReplicaId(target), TIMEOUT).map(|transfer| transfer.wait()));
        hosts.leader(group) == target
    });
    check();
    move_replica(&hosts[1], group, 1, 4);
    check();
    for id in 2..=4 {
        hosts.restart(id);
        check();
    }

    let [inside, outside] = subscriptions;
    drop(connection);
    assert_eq!(outside.last().unwrap().unwrap_err().kind, ErrorKind::Closed);
    hosts.close(1);
    assert_eq!(inside.last().unwrap().unwrap_err().kind, ErrorKind::Closed);
}

#[test]
fn a_range_without_a_quorum_yields_errors_and_then_a_notice() {
    let mut hosts = start(3, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 3);
    let impatient = kv.with_timeout(Duration::from_millis(300));
    let mut subscription = until("a subscription", || impatient.subscribe(..).wait().ok());
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let error = subscription.by_ref().find_map(Result::err).unwrap();
    assert_eq!(error.kind, ErrorKind::Timeout);
    assert_has(&error.detail, "no replica reports the changes");
    hosts.open(2);
    assert_eq!(subscription.find_map(Result::ok), Some(Span::ALL));
}

#[test]
fn a_subscription_writes_nothing_and_lets_ranges_merge() {
    let hosts = start(1, |_| store().merge_delay(Duration::from_millis(100)));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put("a", "").wait().unwrap();
    let group = range_of(&kv, "").group;
    let state = || (hosts[1].replicas().len(), hosts[1].replica(group).unwrap().info().applied);
    let before = state();
    let calls = Vec::from_iter((0..20).map(|number| kv.subscribe(Span::key(key(number)))));
    let mut subscriptions = Vec::from_iter(calls.into_iter().map(|call| call.wait().unwrap()));
    assert_eq!(state(), before);
    divide(&kv, &key(10));
    wait_for("the merge", || starts(&kv).len() == 1);
    assert_follows(&kv, &mut subscriptions[15], &key(15));
}

#[test]
fn bad_spans_and_wrong_key_spaces_are_refused() {
    let hosts = start(2, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    let refusal = |span: Span| kv.subscribe(span).wait().unwrap_err().kind;
    let long = vec![b'k'; KEY_BYTES_MAX + 2];
    assert_eq!(refusal(Span::from("b".."a")), ErrorKind::Invalid);
    assert_eq!(refusal(Span::from(&long..)), ErrorKind::TooLarge);
    assert_eq!(refusal(Span::from(..&long)), ErrorKind::TooLarge);
    assert_eq!(handle::<Lists>(&hosts[2], "kv").subscribe(..).wait().unwrap_err().kind, ErrorKind::Invalid);
}

#[test]
fn the_idle_ranges_of_a_host_share_their_calls() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    (1..40).for_each(|number| kv.split_at(key(number)).wait().unwrap());
    let began = std::time::Instant::now();
    let mut subscription = kv.subscribe(..).wait().unwrap();
    let calls = || metric(&hosts[1], CALLS).unwrap();
    wait_for("a second poll", || calls() >= 3.0);
    // A slow machine only raises the bound.
    assert!(calls() <= 3.0 + 2.0 * began.elapsed().as_secs_f64(), "{} calls", calls());
    assert_follows(&kv, &mut subscription, &key(39));
}

#[test]
fn notices_name_exactly_the_written_keys_of_the_span() {
    let (mut world, kv) = crate::front_ends::start();
    finish(&mut world, kv.split_at("m"));
    finish(&mut world, kv.put("c", "before"));
    let mut subscription = finish(&mut world, kv.subscribe("b".."y"));
    let mut single = finish(&mut world, kv.subscribe(Span::key("d")));
    assert_eq!(notices(&mut world, &mut subscription, 12 * SECOND), []);
    finish(&mut world, kv.put_many(["a", "b", "x", "y"].map(|key| (key, "")))).all().unwrap();
    finish(&mut world, kv.delete("c"));
    finish(&mut world, kv.delete("absent"));
    assert_eq!(notices(&mut world, &mut subscription, SECOND), ["b", "c", "x"].map(Span::key));
    assert_eq!(notices(&mut world, &mut single, SECOND), []);

    // More keys than a subscription holds are joined, and a large deletion is one span.
    let keys = Vec::from_iter((0..5_000).map(|number| format!("n{number:04}")));
    finish(&mut world, kv.put_many(keys.iter().map(|key| (key.clone(), "")))).all().unwrap();
    let joined = notices(&mut world, &mut subscription, SECOND);
    assert!(joined.len() <= 2_000 && keys.iter().all(|key| joined.iter().any(|span| span.contains(key))));
    finish(&mut world, kv.delete_span("n"..));
    assert_eq!(notices(&mut world, &mut subscription, SECOND), [Span::from("n".."y")]);
}

#[test]
fn an_overflow_of_the_ring_widens_the_notice() {
    let (mut world, kv) = crate::front_ends::start();
    let mut subscription = finish(&mut world, kv.subscribe(..));
    let long_key = |number: usize| key(number) + &"-".repeat(8_000);
    for first in (0..600).step_by(20) {
        finish(&mut world, kv.put_many((first..first + 20).map(|number| (long_key(number), "")))).all().unwrap();
    }
    let mut unwritten = finish(&mut world, kv.subscribe(Span::key("z")));
    notices(&mut world, &mut subscription, SECOND);
    // Idle polls end at even seconds, and an overflow between two polls widens every notice.
    while kv.now().as_millis() % 2_000 / 100 != 10 {
        pass(&mut world, 10 * MILLI);
    }
    // One command deletes these rows singly, up to 4 MiB of keys.
    finish(&mut world, kv.delete_span(..key(521)));
    assert_eq!(notices(&mut world, &mut subscription, SECOND), [Span::ALL]);
    assert_eq!(notices(&mut world, &mut unwritten, 3 * SECOND), []);
}

#[test]
fn a_replica_that_is_cut_off_or_paused_cannot_look_quiet() {
    let faults: [fn(&mut World, HostId); 2] =
        [|world, host| cut_off(world, host, FOREVER), |world, host| world.inject(GrayFault::Paused(host), FOREVER)];
    for fault in faults {
        let mut widened = 0;
        for host in HOSTS {
            let (mut world, kv) = crate::front_ends::start();
            let mut subscription = finish(&mut world, kv.subscribe(..));
            pass(&mut world, 100 * MILLI);
            fault(&mut world, host);
            pass(&mut world, 2 * SECOND);
            finish(&mut world, kv.put("a", ""));
            let notices = notices(&mut world, &mut subscription, 8 * SECOND);
            assert!(notices.iter().any(|span| span.contains("a")), "host {host} hides the write");
            widened += usize::from(notices.contains(&Span::ALL));
        }
        assert!(widened > 0, "no fault has met the polled replica");
    }
}
