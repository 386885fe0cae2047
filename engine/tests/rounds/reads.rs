//! Reads behind a backlog of writes, and reads whose responses are lost.

use crate::disk_list::DiskList;
use crate::fixtures::has_entries;
use crate::fixtures::heartbeat;
use crate::list::List;
use crate::single_host::{MILLI, SingleHost, voters};
use crate::three_hosts::ThreeHosts;
use longboat_io::Clock;
use longboat_raft::{Body, GroupEpoch, ProposeOptions};
use longboat_rsm::{OnDisk, Pending};
use std::sync::Arc;
use std::time::Duration;

#[test]
fn a_leader_answers_reads_while_many_writes_wait_for_a_majority() {
    const WRITES: u64 = 4500;
    let mut three = ThreeHosts::voters();
    let leader = three.leader();
    three.put_on(leader, 0..1);
    // Drop appends with entries, but deliver heartbeats.
    three.wires.filter(|frame| (!frame.has(has_entries)).then_some(frame));
    let shared = Arc::clone(&three.one(leader).shared);
    let deadline = three.clock.now().plus_nanos(60_000 * MILLI);
    for value in 0..WRITES {
        // Alternate the options, so that each proposal gets its own chunk.
        let options = ProposeOptions { forward: value % 2 == 0, ..ProposeOptions::default() };
        shared.enqueue::<OnDisk<DiskList>>([value].into_iter(), options, deadline).expect("the queue has capacity");
        if value % 200 == 199 {
            three.round();
        }
    }
    three.round();
    let (completion, slots) = shared.enqueue_reads::<OnDisk<DiskList>>(std::iter::once(()), deadline).expect("taken");
    three.pass(50);
    let read = Pending::new(completion, slots.start).wait_timeout(Duration::ZERO).expect("answered");
    assert_eq!(read, Ok(vec![0]));
}

/// All the requests were on one connection that broke.
#[test]
fn reads_lost_together_are_retried_promptly() {
    const READS: u64 = 6;
    let mut single = SingleHost::temporary();
    let shared = single.start_machine(SingleHost::config(1), voters(3), List::default());
    single.pass(5);
    let deadline = single.clock.now().plus_nanos(60_000 * MILLI);
    let mut asked = 0;
    for now in 0..400 {
        if now % 20 == 0 {
            single.hear(3, GroupEpoch(1), 3, 1, heartbeat(0));
        }
        if (10..10 + READS).contains(&now) {
            drop(shared.enqueue_reads::<List>(std::iter::once(()), deadline).expect("taken"));
        }
        single.poll();
        single.pass(1);
        asked += single.said().iter().filter(|m| matches!(m.body, Body::ReadIndex { .. })).count() as u64;
    }
    assert!(asked > 2 * READS, "only {asked} requests for {READS} reads in 16 heartbeat intervals");
}
