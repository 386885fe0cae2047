//! The classic anomalies, each scripted on simulated time, within one range and across ranges.

use crate::gate::Gate;
use crate::script::{Script, Session, number};
use longboat_range_sim::MILLI;
use longboat_txn::steps::Step;
use longboat_txn::{Error, ErrorKind};

/// Runs `test` with the keys `a` = 1 and `z` = 1 in one range, and then with `a`, `m` and `z` in three ranges.
fn in_each_layout(test: impl Fn(&Script)) {
    for boundaries in [&[][..], &["h", "q"]] {
        println!("with the boundaries {boundaries:?}");
        let script = Script::start(boundaries);
        script.set(&[("a", 1), ("z", 1)]);
        test(&script);
    }
}

/// Begins a session that stops just before the step that commits it.
fn begin_gated(script: &Script) -> (Session, Gate) {
    let (db, gate) = Gate::new(&script.db, |step| matches!(step, Step::Commit | Step::Decide));
    (script.begin_at(&db), gate)
}

/// Commits two sessions, of which the first has passed all its tests when the second begins its commit. Returns how
/// many have committed.
fn commit_together(script: &Script, (first, gate): (Session, Gate), second: Session) -> usize {
    let first = first.end(true);
    script.reach(&gate);
    let second = second.end(true);
    script.pass(200 * MILLI);
    gate.open();
    [first, second].into_iter().map(|task| usize::from(script.join(task).unwrap())).sum()
}

#[test]
fn no_dirty_write() {
    in_each_layout(|script| {
        let first = begin_gated(script);
        let second = script.begin();
        for key in ["a", "z"] {
            first.0.put(key, 2);
            second.put(key, 3);
        }
        assert!(commit_together(script, first, second) > 0);
        assert_eq!(script.values(["a", "z"]), [2, 2]);
    });
}

#[test]
fn no_aborted_read() {
    in_each_layout(|script| {
        let failing = script.begin();
        failing.put("a", 2);
        assert_eq!(script.values(["a"]), [1]);
        assert_eq!(script.join(failing.end(false)), Ok(false));

        // Across ranges, this session has locked its keys when it finds its conflict.
        let (db, gate) = Gate::new(&script.db, |step| matches!(step, Step::Commit | Step::Check));
        let conflicting = script.begin_at(&db);
        assert_eq!(script.get(&conflicting, "m"), Some(0));
        conflicting.put("a", 2);
        conflicting.put("z", 2);
        let conflicting = conflicting.end(true);
        script.reach(&gate);
        script.set(&[("m", 1)]);
        let read = script.spawn(script.db.get("z"));
        script.pass(200 * MILLI);
        gate.open();
        assert_eq!(script.join(conflicting), Ok(false));
        assert_eq!(number(&script.join(read).unwrap()), 1);
        assert_eq!(script.values(["a", "z"]), [1, 1]);
    });
}

#[test]
fn no_intermediate_read() {
    in_each_layout(|script| {
        let writer = script.begin();
        writer.put("a", 2);
        writer.put("z", 2);
        assert_eq!(script.get(&writer, "z"), Some(2));
        assert_eq!(script.values(["a", "z"]), [1, 1]);
        writer.put("z", 3);
        assert!(script.commit(writer));
        assert_eq!(script.values(["a", "z"]), [2, 3]);
    });
}

#[test]
fn no_circular_information_flow() {
    in_each_layout(|script| {
        let first = script.begin();
        let second = script.begin();
        first.put("a", 2);
        second.put("z", 2);
        assert_eq!([script.get(&first, "z"), script.get(&second, "a")], [Some(1), Some(1)]);
        assert_eq!([script.commit(first), script.commit(second)], [true, false]);
        assert_eq!(script.values(["a", "z"]), [2, 1]);
    });
}

#[test]
fn no_lost_update() {
    in_each_layout(|script| {
        let first = begin_gated(script);
        let second = script.begin();
        for (session, own_key) in [(&first.0, "a"), (&second, "m")] {
            session.put("z", script.get(session, "z").unwrap() + 1);
            session.put(own_key, 9);
        }
        assert_eq!(commit_together(script, first, second), 1);
        assert!(matches!(script.values(["a", "m", "z"]), [9, 0, 2] | [1, 9, 2]));
    });
}

#[test]
fn no_read_skew() {
    in_each_layout(|script| {
        let reader = script.begin();
        assert_eq!(script.get(&reader, "a"), Some(1));
        script.set(&[("a", 0), ("z", 2)]);
        assert_eq!(script.get(&reader, "z"), None);
        assert!(!script.commit(reader));
    });
}

#[test]
fn no_write_skew() {
    in_each_layout(|script| {
        let first = begin_gated(script);
        let second = script.begin();
        for (session, own_key) in [(&first.0, "a"), (&second, "z")] {
            assert_eq!([script.get(session, "a"), script.get(session, "z")], [Some(1), Some(1)]);
            session.put(own_key, 0);
        }
        assert_eq!(commit_together(script, first, second), 1);
        assert_eq!(script.values(["a", "z"]).iter().sum::<u8>(), 1);
    });
}

#[test]
fn no_phantom() {
    in_each_layout(|script| {
        let reader = script.begin();
        let writer = script.begin();
        assert_eq!([script.count(&reader), script.count(&writer)], [Some(2), Some(2)]);
        script.set(&[("m", 1)]);
        assert_eq!(script.count(&reader), Some(2));
        assert_eq!(script.get(&reader, "m"), None);
        writer.put("a", 2);
        assert!(!script.commit(writer));
    });
}

#[test]
fn a_limited_scan_conflicts_only_up_to_its_last_key() {
    in_each_layout(|script| {
        for (is_reverse, inserted, commits) in
            [(false, "b", true), (false, "A", false), (true, "y", true), (true, "zz", false)]
        {
            let session = script.begin();
            let tx = &session.tx;
            script.run(async { if is_reverse { tx.scan_back(.., 1).await } else { tx.scan(.., 1).await } }).unwrap();
            session.put("m", 1);
            script.set(&[(inserted, 1)]);
            assert_eq!(script.commit(session), commits, "{inserted}");
        }
    });
}

#[test]
fn no_predicate_write_skew() {
    in_each_layout(|script| {
        let first = begin_gated(script);
        let second = script.begin();
        for (session, own_key) in [(&first.0, "b"), (&second, "y")] {
            assert_eq!(script.count(session), Some(2));
            session.put(own_key, 1);
        }
        assert_eq!(commit_together(script, first, second), 1);
        assert_eq!(script.count(&script.begin()), Some(3));
    });
}

/// Fekete, O'Neil and O'Neil's example: a report sees a deposit, but not a withdrawal that has missed the deposit.
#[test]
fn no_read_only_anomaly() {
    in_each_layout(|script| {
        let (withdrawal, gate) = begin_gated(script);
        assert_eq!([script.get(&withdrawal, "a"), script.get(&withdrawal, "z")], [Some(1), Some(1)]);
        withdrawal.put("a", 0);
        let withdrawal = withdrawal.end(true);
        script.reach(&gate);
        script.set(&[("z", 20)]);
        let report = script.spawn(script.db.get_many(["a", "z"]));
        script.pass(200 * MILLI);
        gate.open();
        let has_withdrawn = script.join(withdrawal).unwrap();
        assert_eq!(script.join(report).unwrap(), [Some(vec![u8::from(!has_withdrawn)]), Some(vec![20])]);
    });
}

/// A file is always in exactly one of two directories. It is in the second directory whenever the reader looks at the
/// first, and in the first whenever the reader looks at the second.
#[test]
fn a_scan_misses_no_key_that_was_inserted_and_deleted_again() {
    in_each_layout(|script| {
        let rename = |from: &str, to: &str| {
            let session = script.begin();
            session.tx.delete(from);
            session.put(to, 1);
            assert!(script.commit(session));
            script.await_sweepers();
        };
        script.set(&[("y/file", 1)]);
        let (db, gate) = Gate::before(&script.db, Step::Check);
        let reader = script.begin_at(&db);
        assert_eq!(script.run(reader.tx.scan("b/".."b0", 9)), Ok(Vec::new()));
        rename("y/file", "b/file");
        let tx = reader.tx.clone();
        let second_scan = script.spawn(async move { tx.scan("y/".."y0", 9).await });
        script.pass(200 * MILLI);
        rename("b/file", "y/file");
        gate.open();
        assert_eq!(script.join(second_scan).map_err(|error| error.kind), Err(ErrorKind::Conflict));
    });
}

#[test]
fn no_stale_read_after_a_reply() {
    in_each_layout(|script| {
        for (value, host) in (2..).zip(1..=5) {
            // Across ranges, the key `z` is still locked.
            let (db, _gate) = Gate::before(&script.db, Step::Finish);
            let write = db.transact(async |tx| {
                ["a", "z"].into_iter().for_each(|key| tx.put(key, [value]));
                Ok::<_, Error>(())
            });
            script.run(write).unwrap();
            assert_eq!(script.run(script.db_on(host).get("z")), Ok(Some(vec![value])));
        }
    });
}

#[test]
fn concurrent_reads_of_one_closure_see_one_state() {
    in_each_layout(|script| {
        let reader = script.begin();
        // The first read has its answer, but is not polled again until the second read has ended.
        let mut first = Box::pin(reader.tx.get("a"));
        assert!(futures_util::FutureExt::now_or_never(&mut first).is_none());
        script.pass(200 * MILLI);
        script.set(&[("a", 2), ("z", 2)]);
        assert_eq!(script.get(&reader, "z"), Some(2));
        assert_eq!(script.run(first).map_err(|error| error.kind), Err(ErrorKind::Conflict));
    });
}
