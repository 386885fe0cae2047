//! A shallow search of every model configuration. For a deeper one, run `longboat-sim model --states N`.

use longboat_sim::model::{self, Limits, merge, split, txn};

/// The number of distinct states to visit per configuration.
const STATES: usize = 300_000;

#[test]
fn shallow_search_of_every_configuration_finds_no_violation() {
    let outcomes: Vec<_> =
        model::all().into_iter().map(|c| (c.name, model::explore(&c, Limits { states: STATES }))).collect();
    assert!(outcomes.len() >= 8);
    for (name, outcome) in outcomes {
        println!("{}", outcome.json(name));
        if let Some(found) = outcome.found {
            panic!("{name}: {}\n{}", found.what, found.trace.join("\n"));
        }
        assert!(outcome.states >= STATES, "{name} ends after {} states", outcome.states);
        let is_short = !model::named(name).expect("it is one of them").allows_long_histories();
        assert!(is_short || outcome.states_far > 0, "{name} never has 3 terms, 3 proposals and 2 crashes");
    }
}

#[test]
fn two_searches_visit_the_same_states() {
    let config = model::named("remove-readd").expect("it is one of them");
    let [a, b] = [(); 2].map(|()| model::explore(&config, Limits { states: 20_000 }));
    let counts = |o: &model::Outcome| (o.states, o.transitions, o.depth, o.replica_states, o.packets, o.runs);
    assert_eq!(counts(&a), counts(&b));
}

/// Checks only the smaller configurations. `longboat-sim model` checks the larger ones too.
#[test]
fn the_split_protocol_is_safe_and_completes() {
    for name in ["in-memory", "witness", "used-id", "old-tombstone", "other-store", "refused", "sessions", "in-place"] {
        let config = split::named(&format!("split-{name}")).expect("it is one of them");
        if let Some(found) = config.check(1, None).counterexample {
            panic!("{name}: {found}");
        }
    }
}

#[test]
fn every_rule_of_the_split_protocol_is_needed() {
    for (rule, name) in split::RULES {
        let outcome = split::named(name).expect("it is one of them").check(1, Some(rule));
        assert!(outcome.counterexample.is_some(), "{name} has no counterexample without {rule:?}");
    }
}

/// Checks only the smaller configurations. `longboat-sim model` checks the larger ones too.
#[test]
fn the_merge_protocol_is_safe_and_settles() {
    let faults = ["recovery", "recover-both", "forgotten", "silent-hosts", "restore-child", "fill-ancestor"];
    for name in ["neighbours", "old-boundary", "late-backup", "clients", "storage"].into_iter().chain(faults) {
        let config = merge::named(&format!("merge-{name}")).expect("it is one of them");
        if let Some(found) = config.check(None).counterexample {
            panic!("{name}: {found}");
        }
    }
}

#[test]
fn every_rule_of_the_merge_protocol_is_needed() {
    for (rule, name) in merge::RULES {
        let outcome = merge::named(name).expect("it is one of them").check(Some(rule));
        assert!(outcome.counterexample.is_some(), "{name} has no counterexample without {rule:?}");
    }
}

/// Checks only the smaller configurations. `longboat-sim model` checks the larger ones too.
#[test]
fn transactions_are_strictly_serializable_and_settle() {
    for name in ["outcomes", "audit", "skew", "phantom", "reshape", "recovery", "lease", "fencing"] {
        let config = txn::named(&format!("txn-{name}")).expect("it is one of them");
        if let Some(found) = config.check(None).counterexample {
            panic!("{name}: {found}");
        }
    }
}

#[test]
fn every_rule_of_the_transaction_protocol_is_needed() {
    for (rule, name) in txn::RULES {
        let outcome = txn::named(name).expect("it is one of them").check(Some(rule));
        assert!(outcome.counterexample.is_some(), "{name} has no counterexample without {rule:?}");
    }
}
