//! A slow request is not a lost one: it runs once, and answers.

use crate::support::*;
use longboat_ranges::{Abort, ErrorKind, RangeMachine, Ranges, Rows, Span};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use testkit::{Hosts, wait_for};

/// Longer than the first two attempts of a request.
const SLOW: Duration = Duration::from_millis(3_200);

/// How often each query has begun, and the queries that may return.
static RUNS: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());
static RELEASED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static RELEASE: Condvar = Condvar::new();

/// A query is a unique name. It returns once the test has released it.
struct Gated;

impl RangeMachine for Gated {
    type Command = ();
    type Output = ();
    type Query = String;
    type Answer = ();
    const NAME: &str = "gated";

    fn command_span((): &()) -> Span {
        Span::key("")
    }

    fn query_span(name: &String) -> Span {
        Span::key(name)
    }

    fn apply(_: &mut Rows, (): ()) -> Result<(), Abort> {
        Ok(())
    }

    fn lookup(_: &Rows, name: String) -> Result<(), Abort> {
        *RUNS.lock().entry(name.clone()).or_default() += 1;
        RELEASE.wait_while_for(&mut RELEASED.lock(), |released| !released.contains(&name), 2 * testkit::TIMEOUT);
        Ok(())
    }
}

fn runs(name: &str) -> u32 {
    RUNS.lock().get(name).copied().unwrap_or(0)
}

fn release(name: &str) {
    RELEASED.lock().insert(name.to_owned());
    RELEASE.notify_all();
}

/// Starts hosts with a replica each, and one more without. Returns a handle at the host `via`.
fn start_gated(replicas: u64, via: u64) -> (Hosts, Ranges<Gated>) {
    let hosts = start(replicas + 1, |_| longboat_ranges::RangeStore::new().space::<Gated>("gated"));
    create::<Gated>(&hosts, "gated", replicas);
    let ranges = handle::<Gated>(&hosts[via], "gated");
    ranges.write(()).wait().unwrap();
    (hosts, ranges)
}

fn assert_runs_once(ranges: &Ranges<Gated>, name: &str) {
    let read = ranges.read(name.into());
    wait_for("the lookup", || runs(name) > 0);
    std::thread::sleep(SLOW);
    release(name);
    read.wait().unwrap();
    assert_eq!(runs(name), 1);
}

#[test]
fn a_slow_query_runs_once_at_a_local_replica() {
    let (_hosts, ranges) = start_gated(3, 2);
    assert_runs_once(&ranges, "local");
    assert_runs_once(&ranges.with_staleness(NEVER), "first bounded");
    assert_runs_once(&ranges.with_staleness(NEVER), "second bounded");
}

#[test]
fn a_slow_query_runs_once_at_another_host() {
    let (_hosts, ranges) = start_gated(3, 4);
    assert_runs_once(&ranges, "remote");
}

#[test]
fn a_query_that_waits_behind_a_stalled_one_is_answered_by_another_replica() {
    let (_hosts, ranges) = start_gated(3, 1);
    let stalled = ranges.read("stalled".into());
    wait_for("the lookup", || runs("stalled") > 0);
    release("behind");
    ranges.read("behind".into()).wait().unwrap();
    release("stalled");
    stalled.wait().unwrap();
    assert_eq!([runs("stalled"), runs("behind")], [1, 1]);
}

#[test]
fn a_running_query_times_out_at_its_deadline_and_a_query_that_has_timed_out_never_starts() {
    let (_hosts, ranges) = start_gated(1, 1);
    let brief = ranges.with_timeout(SLOW);
    wait_for("the lookup", || {
        assert_eq!(brief.read("endless".into()).wait().unwrap_err().kind, ErrorKind::Timeout);
        runs("endless") > 0
    });
    assert_eq!(brief.read("expired".into()).wait().unwrap_err().kind, ErrorKind::Timeout);
    ["endless", "expired", "last"].into_iter().for_each(release);
    ranges.read("last".into()).wait().unwrap();
    assert_eq!([runs("endless"), runs("expired")], [1, 0]);
}

#[test]
fn a_remote_query_that_outlasts_its_timeout_starts_on_no_other_replica() {
    let (_hosts, ranges) = start_gated(3, 4);
    assert_eq!(ranges.with_timeout(SLOW).read("too long".into()).wait().unwrap_err().kind, ErrorKind::Timeout);
    release("too long");
    ranges.write(()).wait().unwrap();
    assert!(runs("too long") <= 1);
}

#[test]
fn a_running_query_is_repeated_once_its_host_answers_nothing() {
    let hosts = Hosts::in_memory(4, |setup| install(setup, store().space::<Gated>("gated")));
    hosts.connected();
    create::<Gated>(&hosts, "gated", 3);
    let read = handle::<Gated>(&hosts[4], "gated").read("cut off".into());
    let serving = testkit::until("the lookup", || (1..=3).find(|id| !hosts[*id].info().stalled.is_empty()));
    hosts.network().intercept(move |from, to, _| from == serving || to == serving);
    wait_for("the second lookup", || runs("cut off") > 1);
    release("cut off");
    read.wait().unwrap();
}
