//! What may happen between two steps of a transaction across ranges, on simulated time.

use crate::gate::Gate;
use crate::script::{SECOND, Script, TIMEOUT, Task, number};
use futures_util::FutureExt;
use longboat::HostId;
use longboat_range_sim::MILLI;
use longboat_sim::faults::gray::GrayFault;
use longboat_sim::workload::splits::until;
use longboat_txn::steps::{Leftovers, Step};
use longboat_txn::{Db, Error, ErrorKind};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

const BOUNDARIES: [&str; 2] = ["h", "q"];
/// Two keys of the primary key's range, and two keys of the second range.
const KEYS: [&str; 4] = ["a", "b", "m", "n"];

/// Adds 1 to each of [`KEYS`], and scans the third range. Also returns the count of the closure's runs.
fn increment(script: &Script, db: &Db) -> (Task<Result<(), Error>>, Rc<Cell<u32>>) {
    let runs = Rc::new(Cell::new(0));
    let counter = Rc::clone(&runs);
    let transaction = db.transact(move |tx| {
        counter.update(|runs| runs + 1);
        async move {
            tx.scan("r".., 1).await?;
            let values = tx.get_many(KEYS).await?;
            KEYS.into_iter().zip(values).for_each(|(key, value)| tx.put(key, [number(&value) + 1]));
            Ok(())
        }
    });
    (script.spawn(transaction), runs)
}

/// For each step of an increment, starts a cluster and calls `test` while the client waits before that step.
fn before_each_step(test: impl Fn(&Script, Gate, Task<Result<(), Error>>)) {
    use Step::{Check, Decide, Finish, Prepare, PreparePrimary, Purge, Read};
    let mut steps = Vec::new();
    while steps.last() != Some(&Purge) {
        let script = Script::start(&BOUNDARIES);
        let mut earlier = 0..steps.len();
        let (db, gate) = Gate::new(&script.db, move |_| earlier.next().is_none());
        let (task, _) = increment(&script, &db);
        script.reach(&gate);
        steps.extend(gate.reached());
        println!("after the steps {steps:?}");
        test(&script, gate, task);
    }
    steps.dedup();
    assert_eq!(steps, [Read, Check, PreparePrimary, Prepare, Check, Decide, Finish, Purge]);
}

/// Checks that the increment is applied once, whichever step `event` precedes.
fn survives(event: impl Fn(&Script)) {
    before_each_step(|script, gate, task| {
        event(script);
        gate.open();
        assert_eq!(script.join(task), Ok(()));
        script.await_sweepers();
        assert_eq!(script.values(KEYS), [1; 4]);
    });
}

/// The value of each key if the client of an increment dies before the gate's step.
fn outcome_at(gate: &Gate) -> u8 {
    u8::from(matches!(gate.reached(), Some(Step::Finish | Step::Purge)))
}

#[test]
fn a_killed_client_delays_a_reader_by_at_most_three_seconds() {
    before_each_step(|script, gate, _| {
        let began = script.now();
        let one_by_one = ["n", "m", "b", "a"].map(|key| script.values([key])[0]);
        assert!(script.now() - began <= 3 * SECOND, "{} ms", (script.now() - began) / MILLI);
        assert_eq!(one_by_one, [outcome_at(&gate); 4]);
    });
}

#[test]
fn a_killed_client_delays_a_writer_by_at_most_three_seconds() {
    before_each_step(|script, gate, _| {
        let began = script.now();
        let blind = script.db.transact(async |tx| {
            ["b", "n"].into_iter().for_each(|key| tx.put(key, [9]));
            Ok::<_, Error>(())
        });
        script.run(blind).unwrap();
        assert!(script.now() - began <= 3 * SECOND, "{} ms", (script.now() - began) / MILLI);
        assert_eq!(script.values(KEYS), [outcome_at(&gate), 9, outcome_at(&gate), 9]);
    });
}

#[test]
fn the_sweepers_alone_clear_what_a_killed_client_has_left() {
    before_each_step(|script, gate, _| {
        script.await_sweepers();
        assert_eq!(script.values(KEYS), [outcome_at(&gate); 4]);
    });
}

#[test]
fn a_split_may_precede_each_step() {
    // A host splits, so the client's routes are out of date.
    survives(|script| ["b", "n", "y"].into_iter().for_each(|key| script.run(script.db_on(4).split_at(key)).unwrap()));
}

#[test]
fn a_merge_may_precede_each_step() {
    for key in BOUNDARIES {
        survives(|script| script.run(script.db_on(4).merge_at(key)).unwrap());
    }
}

#[test]
fn a_move_may_precede_each_step() {
    survives(|script| {
        for group in script.groups() {
            let old = script.host(script.leader_of(group).0).shared.group(group).unwrap().replica;
            script.insist(|| script.cluster(5).move_replica(group, old, HostId(4), None, TIMEOUT));
        }
    });
}

#[test]
fn an_election_may_precede_each_step() {
    survives(|script| {
        for group in script.groups() {
            let leader = script.leader_of(group);
            script.world.borrow_mut().stop(leader, false, 400 * MILLI);
            script.pass(500 * MILLI);
        }
    });
}

#[test]
fn a_decision_after_an_abandonment_is_refused_and_the_closure_is_rerun() {
    let script = Script::start(&BOUNDARIES);
    let (db, gate) = Gate::before(&script.db, Step::Decide);
    let (task, runs) = increment(&script, &db);
    script.reach(&gate);
    // The reader has abandoned the transaction, but has yet to drop its other locks.
    let (reader, reader_gate) = Gate::before(&script.db, Step::Finish);
    let read = script.spawn(reader.get("m"));
    script.reach(&reader_gate);
    gate.open();
    assert_eq!((script.join(task), runs.get()), (Ok(()), 2));
    reader_gate.open();
    assert_eq!(script.join(read), Ok(Some(vec![1])));
    assert_eq!(script.values(KEYS), [1; 4]);
}

#[test]
fn an_abandonment_after_the_decision_undoes_nothing() {
    for is_purged in [false, true] {
        let script = Script::start(&BOUNDARIES);
        let (db, gate) = Gate::before(&script.db, Step::Decide);
        let (task, runs) = increment(&script, &db);
        script.reach(&gate);
        let (reader, reader_gate) = Gate::before(&script.db, Step::Abandon);
        let read = script.spawn(reader.get("m"));
        script.reach(&reader_gate);
        if is_purged {
            gate.open()
        } else {
            gate.move_to(Step::Finish)
        }
        assert_eq!((script.join(task), runs.get()), (Ok(()), 1));
        script.pass(200 * MILLI);
        assert_eq!(script.leftovers().locks, if is_purged { 0 } else { 2 });
        reader_gate.open();
        assert_eq!(script.join(read), Ok(Some(vec![1])));
        assert_eq!(script.values(KEYS), [1; 4]);
    }
}

/// Cuts host 5 off for `nanos` just before its client sends `Decide`. Returns what the client is told.
fn decide_across_cut(nanos: u64, loses_reply: bool) -> (Script, Result<(), Error>, u32) {
    let script = Script::start(&BOUNDARIES);
    let (db, gate) = Gate::before(&script.db_on(5).with_timeout(Duration::from_secs(3)), Step::Decide);
    let (task, runs) = increment(&script, &db);
    script.reach(&gate);
    for other in (1..5).map(HostId) {
        let (from, to) = if loses_reply { (other, HostId(5)) } else { (HostId(5), other) };
        script.world.borrow_mut().inject(GrayFault::OneWayCut { from, to }, nanos);
    }
    gate.open();
    script.pass(500 * MILLI);
    assert!(!task.has_ended());
    assert_eq!(script.leftovers().records, usize::from(loses_reply));
    let result = script.join(task);
    (script, result, runs.get())
}

#[test]
fn a_lost_reply_to_the_decision_never_reruns_the_closure() {
    for (nanos, is_known) in [(SECOND, true), (3 * SECOND, true), (10 * SECOND, false)] {
        let (script, result, runs) = decide_across_cut(nanos, true);
        assert_eq!(result.map_err(|error| error.may_have_applied), if is_known { Ok(()) } else { Err(true) });
        script.await_sweepers();
        assert_eq!((script.values(KEYS), runs), ([1; 4], 1));
    }
}

#[test]
fn a_lost_decision_fails_the_call_and_has_no_effect() {
    let (script, result, runs) = decide_across_cut(10 * SECOND, false);
    assert_eq!((result.map_err(|error| error.kind), runs), (Err(ErrorKind::Timeout), 1));
    script.pass(12 * SECOND);
    assert_eq!((script.leftovers(), script.values(KEYS)), (Leftovers::default(), [0; 4]));
}

#[test]
fn a_read_does_not_survive_a_recovery_that_has_lost_its_write() {
    let script = Script::start(&[]);
    script.set(&[("a", 1)]);
    script.pass(SECOND);
    script.world.borrow_mut().stop(HostId(1), false, 2 * SECOND);
    script.set(&[("a", 2)]);
    let session = script.begin_at(&script.db_on(4));
    assert_eq!(script.get(&session, "a"), Some(2));
    let lost = BTreeSet::from([HostId(2), HostId(3)]);
    script.run(script.sim.hold(lost.clone()));
    script.pass(2 * SECOND);
    script.run(script.sim.recover_from(&lost, &|_| false, &async |_| {}));
    // The key's version is now older than the read.
    assert_eq!(script.run(script.db_on(4).get("a")), Ok(Some(vec![1])));
    session.put("b", 2);
    assert!(!script.commit(session));
}

#[test]
fn a_closure_that_panics_or_is_dropped_leaves_nothing() {
    let script = Script::start(&BOUNDARIES);
    for panics in [false, true] {
        let has_written = Cell::new(false);
        let mut transaction = script.db.transact(async |tx| {
            tx.get_many(KEYS).await?;
            KEYS.into_iter().for_each(|key| tx.put(key, [1]));
            has_written.set(true);
            assert!(!panics, "the application has a bug");
            std::future::pending::<Result<(), Error>>().await
        });
        while !has_written.get() {
            script.pass(MILLI);
            let polled = catch_unwind(AssertUnwindSafe(|| (&mut transaction).now_or_never()));
            assert_eq!(polled.is_err(), panics && has_written.get());
        }
        drop(transaction);
        script.pass(SECOND);
        assert_eq!((script.leftovers(), script.values(KEYS)), (Leftovers::default(), [0; 4]));
    }
}

#[test]
fn a_commit_whose_call_is_dropped_goes_on() {
    let script = Script::start(&BOUNDARIES);
    let (db, gate) = Gate::before(&script.db, Step::Prepare);
    let transaction = db.transact(async |tx| {
        KEYS.into_iter().for_each(|key| tx.put(key, [1]));
        Ok::<_, Error>(())
    });
    drop(script.run(futures_util::future::select(transaction, Box::pin(until(|| gate.reached().is_some())))));
    gate.open();
    script.pass(SECOND);
    assert_eq!((script.leftovers(), script.values(KEYS)), (Leftovers::default(), [1; 4]));
}

#[test]
fn a_client_whose_deadline_passes_before_a_step_reports_the_true_outcome() {
    for step in [Step::Check, Step::PreparePrimary, Step::Prepare, Step::Decide, Step::Finish] {
        let script = Script::start(&BOUNDARIES);
        let (db, gate) = Gate::before(&script.db.with_timeout(Duration::from_secs(1)), step);
        let (task, _) = increment(&script, &db);
        script.reach(&gate);
        script.pass(1_500 * MILLI);
        gate.open();
        let result = script.join(task).map_err(|error| (error.kind, error.may_have_applied));
        assert_eq!(result, if step == Step::Finish { Ok(()) } else { Err((ErrorKind::Timeout, false)) }, "{step:?}");
        script.await_sweepers();
        assert_eq!(script.values(KEYS), [u8::from(result.is_ok()); 4]);
    }
}
