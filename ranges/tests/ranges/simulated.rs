//! Range machines in the tools of `longboat::testing`.

use crate::support::*;
use longboat::HostId;
use longboat::testing::{FailureKind, Random};
use longboat_ranges::{Abort, Kv, KvCommand, RangeMachine, Rows, Span, testing};
use std::sync::atomic::{AtomicU64, Ordering};

fn random_key(random: &mut Random) -> String {
    key(random.below(12) as usize)
}

#[test]
fn a_correct_machine_passes_through_splits_and_power_losses() {
    let simulation = testing::simulation::<Lists>(|random| (random_key(random), random.next_u64()), random_key);
    let report = simulation.seeds(0..4).run();
    assert!([report.splits, report.recoveries, report.reopens].iter().all(|count| *count >= 4), "{report:?}");
}

/// Writes a number that differs between replicas, to its key or beside it.
struct Faulty;

impl RangeMachine for Faulty {
    type Command = (String, bool);
    type Output = ();
    type Query = ();
    type Answer = ();
    const NAME: &str = "faulty";

    fn command_span((key, _): &(String, bool)) -> Span {
        Span::key(key)
    }

    fn query_span((): &()) -> Span {
        Span::key("")
    }

    fn apply(rows: &mut Rows, (key, is_beside): (String, bool)) -> Result<(), Abort> {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        rows.put(if is_beside { key + "x" } else { key }, CALLS.fetch_add(1, Ordering::Relaxed).to_le_bytes())
    }

    fn lookup(_: &Rows, (): ()) -> Result<(), Abort> {
        Ok(())
    }
}

#[test]
fn a_machine_that_diverges_or_leaves_its_span_fails() {
    for (is_beside, kind) in [(false, FailureKind::Apply), (true, FailureKind::Error)] {
        let simulation = testing::simulation::<Faulty>(move |random| (random_key(random), is_beside), |_| ());
        assert_eq!(simulation.seeds(0..1).commands(30).try_run().unwrap_err().kind, kind);
    }
}

#[test]
fn a_run_that_applies_nothing_fails() {
    let delete = |random: &mut Random| KvCommand::Delete { key: random_key(random).into() };
    let simulation = testing::simulation::<Kv>(delete, |_| Vec::new());
    assert_eq!(simulation.seeds(0..1).commands(30).try_run().unwrap_err().kind, FailureKind::NothingApplied);
}

#[test]
fn a_test_cluster_keeps_its_rows_when_all_hosts_lose_power() {
    let mut cluster = testing::cluster(3, store()).unwrap();
    let first = kv(cluster.host(HostId(1)).unwrap());
    first.create(cluster.host_ids()).wait().unwrap();
    first.split_at(key(5)).wait().unwrap();
    let rows = fill(&first, 0..10, 10);
    cluster.host_ids().into_iter().for_each(|host| cluster.crash(host).unwrap());
    cluster.host_ids().into_iter().for_each(|host| cluster.restart(host).unwrap());
    assert_eq!(collect(kv(cluster.host(HostId(2)).unwrap()).scan(..)), rows);
}
