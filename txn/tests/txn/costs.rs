//! The log entries that a transaction costs, on simulated time.

use crate::script::Script;
use longboat_range_sim::MILLI;

/// Returns the entries that `action` adds to the log of each range.
fn entries(script: &Script, action: impl Fn()) -> Vec<u64> {
    let groups = script.groups();
    let applied = || {
        script.pass(200 * MILLI);
        Vec::from_iter(groups.iter().map(|group| script.host(1).shared.group(*group).unwrap().published.applied().0))
    };
    // A client's first write to a range also registers its session.
    action();
    let before = applied();
    action();
    applied().into_iter().zip(before).map(|(after, before)| after - before).collect()
}

fn read_and_write(script: &Script, keys: [&str; 2]) {
    let session = script.begin();
    script.run(session.tx.scan("a".."c", 9)).unwrap();
    for key in keys {
        session.put(key, script.get(&session, key).unwrap() + 1);
    }
    assert!(script.commit(session));
}

#[test]
fn a_transaction_within_one_range_is_one_entry() {
    let script = Script::start(&["q"]);
    assert_eq!(entries(&script, || read_and_write(&script, ["a", "m"])), [1, 0]);
}

#[test]
fn a_transaction_across_two_ranges_is_five_entries() {
    let script = Script::start(&["q"]);
    assert_eq!(entries(&script, || read_and_write(&script, ["a", "z"])), [3, 2]);
}

#[test]
fn a_transaction_that_only_reads_is_no_entry() {
    let script = Script::start(&["q"]);
    script.set(&[("a", 1), ("z", 1)]);
    let read = || {
        let session = script.begin();
        assert_eq!((script.get(&session, "z"), script.count(&session)), (Some(1), Some(2)));
        assert!(script.commit(session));
    };
    assert_eq!(entries(&script, read), [0, 0]);
}
