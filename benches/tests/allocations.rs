//! Counts the allocations of a proposal across three hosts and their client.
//!
//! Memory must be allocated per batch, not per proposal: doubling the batch size adds almost no allocations. This is a
//! separate binary because it counts for the whole process.

use counting_allocator::process_allocations;
use longboat_bench::harness::cluster::{Cluster, ClusterConfig, leader_of};
use longboat_bench::machines::counter::{Counter, Load};
use std::time::Duration;
use testkit::until;

/// Calls of each size that are counted.
const CALLS: u64 = 200;
/// Proposals of one call; the second measurement has twice as many.
const BATCH: usize = 250;
/// The most allocations of a call, whatever its size. Each of three hosts needs a frame in and out, a run, a journal
/// record, one or two rounds and a batch for the apply worker.
const PER_CALL_MAX: u64 = 100;
/// The most allocations per additional proposal in a call. This allows for buffers that double in size.
const PER_PROPOSAL_MAX: f64 = 0.02;
const ROUNDS_MAX: usize = 30;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Allocations of the whole process during [`CALLS`] calls of so many proposals, one after the other. Returns `None` if
/// a proposal fails or there is an election.
fn measure(cluster: &Cluster<Counter>, batch: usize) -> Option<u64> {
    let (handles, terms) = (&cluster.groups[0], cluster.terms());
    let leader = leader_of(handles)?;
    let before = process_allocations();
    for _ in 0..CALLS {
        let commands = std::iter::repeat_n(Load::Sent(&[7; 16]), batch);
        if !handles[leader].propose_batch(commands, TIMEOUT).ok()?.wait().iter().all(Result::is_ok) {
            return None;
        }
    }
    let allocations = process_allocations() - before;
    (cluster.terms() == terms).then_some(allocations)
}

#[test]
fn memory_is_taken_per_batch_and_not_per_proposal() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = ClusterConfig { dir: dir.path().to_path_buf(), groups: 1, ..ClusterConfig::default() };
    let cluster = Cluster::<Counter>::start(&config).expect("starts");
    // Buffers and the runs that are kept in memory have reached their size.
    until("the warm-up", || measure(&cluster, 2 * BATCH));
    // Timers allocate too, so a pause adds to a measurement, and only the least counts.
    let (mut single, mut double, mut more) = (u64::MAX, u64::MAX, f64::MAX);
    for _ in 0..ROUNDS_MAX {
        single = single.min(until("an undisturbed measurement", || measure(&cluster, BATCH)));
        double = double.min(until("an undisturbed measurement", || measure(&cluster, 2 * BATCH)));
        more = double.saturating_sub(single) as f64 / (CALLS as usize * BATCH) as f64;
        if single <= CALLS * PER_CALL_MAX && more <= PER_PROPOSAL_MAX {
            break;
        }
    }
    cluster.close().expect("closes");
    println!(
        "{CALLS} calls of {BATCH} proposals: {single} allocations, {} per call; of {}: {double}; {more:.4} per proposal more",
        single / CALLS,
        2 * BATCH,
    );
    assert!(single <= CALLS * PER_CALL_MAX, "{} allocations per call", single / CALLS);
    assert!(more <= PER_PROPOSAL_MAX, "{more} allocations per proposal more");
}
