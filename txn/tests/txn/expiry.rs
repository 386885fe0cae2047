//! Leases against their expiry, and hosts whose dates differ, on simulated time.

use crate::gate::Gate;
use crate::script::{SECOND, Script};
use longboat_range_sim::MILLI;
use longboat_txn::steps::Step;
use longboat_txn::{Error, ErrorKind};
use std::time::Duration;

const LIFETIME: Duration = Duration::from_secs(2);
const HOUR_NANOS: u64 = 3_600 * SECOND;

#[test]
fn a_renewal_after_the_expiry_has_lost_the_lease() {
    let script = Script::start(&[]);
    let (db, gate) = Gate::new(&script.db, |_| false);
    let lease = script.run(db.acquire("lock", "first", LIFETIME)).unwrap().unwrap();
    gate.move_to(Step::Commit);
    let renewal = script.spawn(lease.renew());
    script.reach(&gate);
    script.pass(2 * SECOND);
    let next = script.run(script.db.acquire("lock", "second", LIFETIME)).unwrap().unwrap();
    gate.open();
    assert_eq!(script.join(renewal).map_err(|error| error.kind), Err(ErrorKind::LeaseLost));
    assert!(lease.token() < next.token());
    assert_eq!(script.run(script.db.get("lock")), Ok(Some("second".into())));
}

#[test]
fn an_expiry_after_the_renewal_deletes_nothing() {
    let script = Script::start(&[]);
    let (db, gate) = Gate::new(&script.db, |_| false);
    let lease = script.run(db.acquire("lock", "first", LIFETIME)).unwrap().unwrap();
    let expiry = script.now() + 2 * SECOND;
    script.pass(SECOND);
    gate.move_to(Step::Commit);
    let renewal = script.spawn(lease.renew());
    script.reach(&gate);
    script.pass(expiry - script.now());
    let (rival, rival_gate) = Gate::before(&script.db, Step::Expire);
    let acquisition = script.spawn(rival.acquire("lock", "second", LIFETIME));
    script.reach(&rival_gate);
    gate.open();
    assert_eq!(script.join(renewal), Ok(()));
    rival_gate.open();
    assert!(script.join(acquisition).unwrap().is_none());
    assert_eq!(script.run(script.db.entry("lock")).unwrap().unwrap().created, lease.token());
}

#[test]
fn a_transaction_does_not_commit_after_the_next_holder_has_its_lease() {
    for boundaries in [&[][..], &["q"]] {
        let script = Script::start(boundaries);
        let lease = script.run(script.db.acquire("lock", "first", LIFETIME)).unwrap().unwrap();
        let session = script.begin();
        script.run(session.tx.require(lease.key(), lease.token())).unwrap();
        session.put("z", 1);
        script.pass(2 * SECOND);
        assert!(script.run(script.db.acquire("lock", "second", LIFETIME)).unwrap().is_some());
        assert!(!script.commit(session));
    }
}

#[test]
fn a_key_that_an_early_date_has_expired_stays_expired_at_all_hosts() {
    let script = Script::start(&[]);
    let read_at = |host| script.run(script.db_on(host).get("a")).unwrap();
    for early in 1..=3 {
        script.run(script.db.put_for("a", "1", Duration::from_secs(600))).unwrap();
        let clock = std::sync::Arc::clone(&script.world.borrow().hosts[early as usize - 1].clock);
        clock.skew(HOUR_NANOS);
        let reads = Vec::from_iter((1..=5).chain(1..=5).map(|host| read_at(host).is_some()));
        assert!(reads.is_sorted_by(|earlier, later| earlier >= later), "the key has come back: {reads:?}");
        let is_leader = script.leader_of(script.groups()[0]).0 == early;
        assert!(!is_leader || reads.contains(&false), "the leader's date has expired nothing");
        clock.skew(0);
        assert_eq!(read_at(early).is_some(), reads[reads.len() - 1]);
    }
}

#[test]
fn a_jump_of_the_dates_neither_divides_a_transaction_nor_prolongs_its_locks() {
    for (before, after) in [(0, HOUR_NANOS), (HOUR_NANOS, 0)] {
        let script = Script::start(&["q"]);
        let skew = |nanos| script.world.borrow().hosts.iter().for_each(|host| host.clock.skew(nanos));
        skew(before);
        let (db, gate) = Gate::before(&script.db, Step::Decide);
        let write = script.spawn(db.transact(async |tx| {
            ["a", "z"].into_iter().for_each(|key| tx.put(key, [1]));
            Ok::<_, Error>(())
        }));
        script.reach(&gate);
        skew(after);
        let began = script.now();
        assert_eq!(script.values(["a", "z"]), [0, 0]);
        assert!(script.now() - began < 500 * MILLI, "a lock that is old by its date has held a reader up");
        gate.open();
        assert_eq!(script.join(write), Ok(()));
        assert_eq!(script.values(["a", "z"]), [1, 1]);
    }
}

#[test]
fn a_transaction_does_not_commit_after_its_lease_has_expired_unnoticed() {
    for boundaries in [&[][..], &["q"]] {
        let script = Script::start(boundaries);
        let lease = script.run(script.db.acquire("lock", "first", LIFETIME / 10)).unwrap().unwrap();
        let session = script.begin();
        script.run(session.tx.require(lease.key(), lease.token())).unwrap();
        session.put("z", 1);
        script.pass(201 * MILLI);
        assert!(!script.commit(session));
    }
}

#[test]
fn a_transaction_outlasts_the_deadline_of_a_lease_that_is_renewed() {
    let script = Script::start(&[]);
    let lease = script.run(script.db.acquire("lock", "first", LIFETIME)).unwrap().unwrap();
    let session = script.begin();
    script.run(session.tx.require(lease.key(), lease.token())).unwrap();
    session.put("z", 1);
    for _ in 0..3 {
        script.pass(SECOND);
        script.run(lease.renew()).unwrap();
    }
    assert!(script.commit(session));
}

#[test]
fn keys_with_the_same_deadline_expire_together() {
    for boundaries in [&[][..], &["q"]] {
        let script = Script::start(boundaries);
        let both = script.db.transact(async |tx| {
            let deadline = tx.now().await? + LIFETIME / 10;
            ["a", "z"].iter().for_each(|key| tx.put_until(key, [1], deadline));
            Ok::<_, Error>(())
        });
        script.run(both).unwrap();
        let session = script.begin();
        assert_eq!(script.get(&session, "a"), Some(1));
        script.pass(201 * MILLI);
        assert_eq!(script.run(session.tx.get("z")).map_err(|error| error.kind), Err(ErrorKind::Conflict));
    }
}

#[test]
fn a_write_without_a_read_does_not_revive_an_expired_lease() {
    let script = Script::start(&[]);
    let lease = script.run(script.db.acquire("lock", "first", LIFETIME / 10)).unwrap().unwrap();
    script.pass(201 * MILLI);
    script.run(script.db.put_for("lock", "second", LIFETIME)).unwrap();
    assert_eq!(script.run(lease.renew()).map_err(|error| error.kind), Err(ErrorKind::LeaseLost));
}

#[test]
fn the_sweeper_keeps_up_with_ascending_keys_beside_quiet_ranges() {
    let script = Script::start(&["b", "c", "d", "e", "f", "g", "log"]);
    // Twice the rate at which the sweeper visits live rows.
    for batch in 0..60 {
        let append = script.db.transact(async |tx| {
            let deadline = tx.now().await? + LIFETIME / 2;
            (0..2_000).for_each(|row| tx.put_until(format!("log{batch:02}{row:04}"), "", deadline));
            Ok::<_, Error>(())
        });
        script.run(append).unwrap();
        script.run(script.db.put([b'a' + batch % 7], "")).unwrap();
        script.pass(200 * MILLI);
    }
    let stored = script.leftovers().deadlines;
    assert!(stored < 50_000, "{stored} of 120,000 keys are stored");
}

#[test]
fn a_dropped_read_does_not_forget_that_a_lease_is_overdue() {
    let script = Script::start(&[]);
    let lease = script.run(script.db.acquire("lock", "first", LIFETIME / 10)).unwrap().unwrap();
    let (db, gate) = Gate::before(&script.db, Step::Expire);
    let session = script.begin_at(&db);
    script.run(session.tx.require(lease.key(), lease.token())).unwrap();
    session.put("z", 1);
    script.pass(201 * MILLI);
    let tx = session.tx.clone();
    let (read, dropper) = futures_util::future::abortable(async move { tx.get("y").await });
    let read = script.spawn(read);
    script.reach(&gate);
    dropper.abort();
    assert!(script.join(read).is_err());
    gate.open();
    assert!(!script.commit(session));
}
