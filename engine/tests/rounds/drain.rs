//! How much of the client queue the step worker takes in one round.

use crate::count::Count;
use crate::fixtures::submit;
use crate::single_host::{MILLI, SingleHost, outcome};
use longboat_engine::Worker;
use longboat_io::Clock;
use longboat_rsm::Pending;
use std::ops::Range;

/// The size of each command.
const COMMAND_BYTES: usize = 100 << 10;

#[test]
fn large_backlog_is_taken_over_several_rounds_and_applied_in_order() {
    let mut single = SingleHost::temporary();
    let (sender, applied) = std::sync::mpsc::channel();
    let shared =
        single.lead(SingleHost::config(1), Count::new(move |command: Vec<u8>| sender.send(command[0]).unwrap()));
    let deadline = single.clock.now().plus_nanos(60_000 * MILLI);
    let propose = |numbers: Range<u8>| submit::<Count<_>>(&shared, numbers.map(|n| vec![n; COMMAND_BYTES]), deadline);
    let last = |single: &SingleHost| single.host.steps[0].replicas().next().unwrap().core.last().index.0;
    let before = last(&single);
    drop(propose(0..60));
    let now = single.clock.now();
    single.host.steps[0].run_round(now);
    let taken = last(&single) - before;
    assert!((1..60).contains(&taken), "{taken} entries in one round");
    // New commands queue behind the remaining commands.
    drop(propose(60..66));
    single.pass(20);
    assert_eq!(last(&single) - before, 66);
    let (results, slots) = shared.enqueue_reads::<Count<Vec<u8>>>([()].into_iter(), deadline).unwrap();
    single.pass(5);
    assert_eq!(outcome(Pending::new(results, slots.start)), Ok(66));
    assert_eq!(Vec::from_iter(applied.try_iter()), Vec::from_iter(0..66));
}
