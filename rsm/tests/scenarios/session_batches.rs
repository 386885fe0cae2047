//! The commands of sessions share the batches of an on-disk state machine.

use crate::support::*;
use longboat_rsm::{DynMachine, Machine, OnDisk, StopSignal};
use parking_lot::Mutex;
use proptest::prelude::*;
use std::sync::Arc;

/// A state machine that has the sessions 1 and 2.
fn with_sessions() -> (Box<dyn DynMachine>, Arc<Mutex<Stored>>) {
    let list = ListOnDisk::<true>::default();
    let (disk, mut machine) = (Arc::clone(&list.disk), OnDisk(list).into_dyn());
    machine.open(&StopSignal::default()).unwrap();
    machine.apply_run(&run_of(1, &[Entry::Register(8); 2]), None).unwrap();
    (machine, disk)
}

#[test]
fn only_a_retry_ends_a_batch_and_it_applies_once() {
    let (mut machine, disk) = with_sessions();
    let entry = |n: u64| Entry::Session { session: 1 + n % 2, series: 1 + n / 2, command: n };
    let entries = Vec::from_iter((0..50).chain([7]).chain(50..100).map(entry));
    let outputs = apply(&mut *machine, 3, &entries);
    assert_eq!(outputs, Vec::from_iter((1..=50).chain([8]).chain(51..=100).map(Ok)));
    assert_eq!(disk.lock().batches, 2);
}

/// Most entries continue their session. Others repeat, skip or acknowledge numbers, or have no known session.
fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let step = prop_oneof![12 => Just(1), 1 => -3_i64..4, 1 => 55_i64..70];
    let lag = prop_oneof![6 => Just(u64::MAX), 1 => 0_u64..70];
    prop::collection::vec((0_u64..4, step, lag), 1..400).prop_map(|steps| {
        let mut last = [0_u64; 4];
        let entry = |(session, step, lag): (u64, i64, u64)| {
            let series = last[session as usize].saturating_add_signed(step);
            last[session as usize] = series;
            let responded_to = series.saturating_sub(lag);
            if session == 0 { Entry::Command(series) } else { Entry::Acknowledging { session, series, responded_to } }
        };
        steps.into_iter().map(entry).collect()
    })
}

proptest! {
    #[test]
    fn a_run_has_the_same_effect_as_its_entries_alone(entries in entries()) {
        let ((mut together, one_disk), (mut alone, other_disk)) = (with_sessions(), with_sessions());
        let outputs = (3..).zip(&entries).flat_map(|(index, entry)| apply(&mut *alone, index, &[*entry]));
        prop_assert_eq!(Vec::from_iter(outputs), apply(&mut *together, 3, &entries));
        prop_assert_eq!(alone.sessions(), together.sessions());
        prop_assert_eq!(&one_disk.lock().seen, &other_disk.lock().seen);
    }
}
