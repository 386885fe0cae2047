//! A slow request is not treated as lost: it runs once, and answers.

use crate::support::*;
use longboat_ranges::{Abort, Call, ErrorKind, RangeMachine, Ranges, Rows, Span};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use testkit::{Hosts, wait_for};

/// Longer than the first two attempts of a request.
const SLOW: Duration = Duration::from_millis(3_200);

/// How often each query has begun, and the queries that may return.
static RUNS: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());
static RELEASED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
/// The name of the thread on which each query has last begun.
static THREADS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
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
        THREADS.lock().insert(name.clone(), std::thread::current().name().unwrap_or_default().to_owned());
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

/// Starts as many long queries as can run beside a range's other requests. One more long query makes the other requests
/// wait.
fn use_up_side_lookups(ranges: &Ranges<Gated>, name: &str) -> Vec<Call<()>> {
    let start = |count| {
        let read = ranges.read(name.into());
        wait_for("the lookup", || runs(name) >= count);
        read
    };
    (1..=16).map(start).collect()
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
    let _others = use_up_side_lookups(&ranges, "beside stalled");
    let stalled = ranges.read("stalled".into());
    wait_for("the lookup", || runs("stalled") > 0);
    release("behind");
    ranges.read("behind".into()).wait().unwrap();
    ["stalled", "beside stalled"].into_iter().for_each(release);
    stalled.wait().unwrap();
    assert_eq!([runs("stalled"), runs("behind")], [1, 1]);
}

#[test]
fn a_running_query_times_out_at_its_deadline_and_a_query_that_has_timed_out_never_starts() {
    let (_hosts, ranges) = start_gated(1, 1);
    let (_others, brief) = (use_up_side_lookups(&ranges, "beside endless"), ranges.with_timeout(SLOW));
    wait_for("the lookup", || {
        assert_eq!(brief.read("endless".into()).wait().unwrap_err().kind, ErrorKind::Timeout);
        runs("endless") > 0
    });
    assert_eq!(brief.read("expired".into()).wait().unwrap_err().kind, ErrorKind::Timeout);
    ["beside endless", "endless", "expired", "last"].into_iter().for_each(release);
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
    let thread = testkit::until("the lookup", || THREADS.lock().get("cut off").cloned());
    let serving = (1..=3).find(|id| thread.starts_with(&format!("lb{id}-"))).unwrap();
    hosts.network().intercept(move |from, to, _| from == serving || to == serving);
    wait_for("the second lookup", || runs("cut off") > 1);
    release("cut off");
    read.wait().unwrap();
}

#[test]
fn writes_and_other_queries_of_a_range_go_on_beside_its_long_queries() {
    let (_hosts, ranges) = start_gated(1, 1);
    let names = ["long 1", "long 2", "long 3"];
    let reads = names.map(|name| {
        let read = ranges.read(name.into());
        wait_for("the lookup", || runs(name) > 0);
        read
    });
    (0..100).for_each(|_| ranges.write(()).wait().unwrap());
    release("short");
    ranges.read("short".into()).wait().unwrap();
    names.into_iter().for_each(release);
    reads.into_iter().for_each(|read| read.wait().unwrap());
    assert_eq!(names.map(runs), [1; 3]);
}
