//! Reads behind a backlog of writes, and reads whose responses are lost.

use crate::disk_list::DiskList;
use crate::fixtures::has_entries;
use crate::fixtures::heartbeat;
use crate::list::List;
use crate::single_host::{MILLI, SingleHost, voters};
use crate::three_hosts::ThreeHosts;
use longboat_io::Clock;
use longboat_raft::{Body, GroupEpoch, Index, Message, ProposeOptions};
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

/// The read index requests are all lost together, as when their connection breaks.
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

/// A new leader refuses reads until it has committed an entry.
#[test]
fn refused_reads_share_one_request_that_outlasts_the_first_of_them() {
    let mut single = SingleHost::temporary();
    let shared = single.start_machine(SingleHost::config(1), voters(3), List::default());
    single.pass(5);
    single.hear(3, GroupEpoch(1), 3, 1, heartbeat(0));
    single.listen(1);
    let (start, mut reads, mut open) = (single.clock.now(), Vec::new(), None);
    for timeout_ms in [15, 60_000, 60_000, 60_000] {
        if let Some(context) = open {
            single.hear(3, GroupEpoch(1), 3, 0, Body::ReadIndexResponse { context, index: None });
            single.listen(1);
        }
        let deadline = start.plus_nanos(timeout_ms * MILLI);
        let (completion, slots) = shared.enqueue_reads::<List>(std::iter::once(()), deadline).expect("taken");
        reads.push(Pending::new(completion, slots.start));
        single.listen(1);
        let context =
            |message: Message| if let Body::ReadIndex { context } = message.body { Some(context) } else { None };
        let asked = Vec::from_iter(single.said().into_iter().filter_map(context));
        assert_eq!(asked.len(), 1, "requests for {} reads", reads.len());
        open = Some(asked[0]);
    }
    single.listen(15);
    let context = open.expect("a request is open");
    single.hear(3, GroupEpoch(1), 3, 0, Body::ReadIndexResponse { context, index: Some(Index::ZERO) });
    single.listen(2);
    let served = reads.into_iter().map(|read| read.wait_timeout(Duration::ZERO).expect("answered").is_ok());
    assert_eq!(Vec::from_iter(served), [false, true, true, true]);
}
