//! Paced replication: empty probes, appends that were not sent, and backoff.

use crate::cluster::*;
use longboat_raft::*;

fn elected() -> Cluster {
    Cluster::elected_with(|config| config.paced = true)
}

/// Empties the network. Returns the previous index and the entry count of each append to replica 3.
fn take_appends(c: &mut Cluster) -> Vec<(u64, usize)> {
    let append = |m: Message| match m.body {
        Body::Append { prev, runs, .. } if m.to == id(3) => Some((prev.index.0, runs.iter().map(Run::count).sum())),
        _ => None,
    };
    c.net.drain(..).filter_map(append).collect()
}

/// The leader sends a heartbeat, and replica 3 responds.
fn heartbeat(c: &mut Cluster) {
    c.now = c.now.plus_nanos(HEARTBEAT);
    c.advance(1);
    c.give(message(3, 1, 1, heartbeat_response(0)));
}

#[test]
fn a_repeated_probe_carries_no_entries() {
    let mut c = elected();
    c.core(1).report_unreachable(id(3));
    c.submit(1, &["a"]);
    heartbeat(&mut c);
    assert_eq!(take_appends(&mut c), [(1, 0), (1, 0)]);
    c.give(message(3, 1, 1, Body::AppendAccepted { matched: Index(1) }));
    assert_eq!(take_appends(&mut c), [(1, 1)]);
}

#[test]
fn an_unsent_append_is_repeated_without_those_before_it() {
    let mut c = elected();
    for text in ["a", "b", "c"] {
        c.submit(1, &[text]);
    }
    c.core(1).report_unsent(id(3), Index(3));
    c.end_round(1);
    assert_eq!(take_appends(&mut c), [(1, 1), (2, 1), (3, 1)]);
    c.give(message(3, 1, 1, Body::AppendAccepted { matched: Index(2) }));
    assert_eq!(take_appends(&mut c), [(3, 1)]);
}

#[test]
fn a_member_that_makes_no_progress_is_retried_with_backoff_and_reported_once() {
    fn reject(prev: u64) -> Option<Body> {
        Some(Body::AppendRejected { rejected: Index(prev), hint: LogPos::ZERO })
    }
    let ignores: fn(u64, usize) -> Option<Body> = |_, _| None;
    let rejects = |prev, _| reject(prev);
    let loses_entries = |prev, entries| match (prev, entries) {
        (1, 0) => Some(Body::AppendAccepted { matched: Index(1) }),
        (_, 0) => reject(prev),
        _ => None,
    };
    for respond in [ignores, rejects, loses_entries] {
        let mut c = elected();
        c.core(1).report_unreachable(id(3));
        c.propose(1, &["a"]).unwrap();
        let mut appends = 0;
        for _ in 0..200 {
            heartbeat(&mut c);
            while !c.net.is_empty() {
                for (prev, entries) in take_appends(&mut c) {
                    appends += 1;
                    assert!(appends < 60, "too many appends in 200 heartbeat intervals");
                    respond(prev, entries).into_iter().for_each(|body| c.give(message(3, 1, 1, body)));
                }
            }
        }
        let stalled = Event::ReplicationStalled { to: id(3), matched: Index(1) };
        assert_eq!(c.node(1).events.iter().filter(|event| **event == stalled).count(), 1);
        // Send the followers a heartbeat first, so that their election timers do not fire.
        for to in [2, 3] {
            c.give(message(1, to, 1, Body::Heartbeat { commit: Index(1), read_round: 0, delegate: false }));
        }
        c.pass(3 * ELECTION);
        assert_eq!((c.node(3).payloads(), c.leaders()), (vec!["a".to_owned()], vec![1]));
    }
}

#[test]
fn no_acknowledgement_is_expected_from_an_overloaded_member() {
    let mut c = elected();
    c.submit(1, &["a"]);
    assert_eq!(take_appends(&mut c), [(1, 1)]);
    for overloaded in [true, false] {
        c.give(message(3, 1, 1, Body::HeartbeatResponse { read_round: 0, overloaded, delegated: false }));
        assert_eq!(c.core(1).replicating(id(3)).is_none(), overloaded);
    }
}
