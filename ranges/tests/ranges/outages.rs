//! Calls that wait for the same range wait together, and delay no call to another range.

use crate::support::*;
use longboat_ranges::testing::MergeStep;
use longboat_ranges::{Call, ErrorKind, Kv, Ranges};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use testkit::Hosts;

const CALLS: usize = 2_000;
const KEY: &str = "the key of the waiting calls";

/// Two ranges on host 1, of which the second has [`KEY`]. Host 2 has no replica.
fn two_ranges() -> (Hosts, Ranges<Kv>) {
    let hosts = Hosts::in_memory(2, |setup| install(setup, manual_store(NEVER)));
    hosts.connected();
    let inside = create::<Kv>(&hosts, "kv", 1);
    divide(&inside, "m");
    inside.put(KEY, "1").wait().unwrap();
    (hosts, inside)
}

fn reads(kv: &Ranges<Kv>) -> Vec<Call<Option<Vec<u8>>>> {
    Vec::from_iter((0..CALLS).map(|_| kv.get(KEY)))
}

/// Returns the searches and reads that host 2 sends for calls that time out. Each of these requests contains the key.
fn requests_until_timeout(hosts: &Hosts) -> usize {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    hosts.network().intercept(move |from, _, frame| {
        if from == 2 {
            counter.fetch_add(frame.windows(KEY.len()).filter(|bytes| *bytes == KEY.as_bytes()).count(), SeqCst);
        }
        false
    });
    let outside = kv(&hosts[2]);
    let calls = reads(&outside.with_timeout(Duration::from_secs(2)));
    outside.put("a", "1").wait().unwrap();
    calls.into_iter().for_each(|call| assert_eq!(call.wait().unwrap_err().kind, ErrorKind::Timeout));
    requests.load(SeqCst)
}

fn assert_all_succeed(calls: Vec<Call<Option<Vec<u8>>>>) {
    calls.into_iter().for_each(|call| assert_eq!(call.wait().unwrap(), Some("1".into())));
}

#[test]
fn a_few_calls_search_for_a_range_that_no_host_reports() {
    let (mut hosts, inside) = two_ranges();
    stop(&hosts, range_of(&inside, KEY).group);
    let requests = requests_until_timeout(&hosts);
    assert!(requests < CALLS / 2, "{requests} requests");
    let calls = reads(&kv(&hosts[2]));
    hosts.restart(1);
    assert_all_succeed(calls);
}

#[test]
fn a_few_calls_retry_at_a_frozen_range() {
    let (hosts, inside) = two_ranges();
    let merge = plan(&inside, "m");
    send(&merge, &inside, &[MergeStep::Reserve, MergeStep::Freeze]);
    let requests = requests_until_timeout(&hosts);
    assert!(requests < 2 * CALLS, "{requests} requests");
    let calls = reads(&kv(&hosts[2]));
    send(&merge, &inside, &[MergeStep::Abort, MergeStep::Thaw]);
    assert_all_succeed(calls);
}
