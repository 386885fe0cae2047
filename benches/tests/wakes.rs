//! Counts the thread wakeups of a single write across three hosts.

use longboat::Threads;
use longboat_bench::harness::cluster::{Cluster, ClusterConfig, leader_of};
use longboat_bench::machines::counter::{Counter, Load};
use std::time::Duration;
use testkit::until;

/// The consecutive writes of one turn, whose wakes are counted together.
const WRITES: u64 = 20;
/// The best turn counts, because heartbeats also wake threads, and a busy machine has more of them between two writes.
const TURNS_MAX: usize = 500;
/// The most thread wakeups for one write. The leader and both followers each wake a worker and a log writer. Each
/// acknowledgement wakes the leader again, and the result wakes the client. The next append tells the followers of the
/// commit. If the leader's disk is slower than a follower's, it causes a tenth wakeup, but not in the best turn.
const WAKES_MAX: f64 = 9.0;
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_lone_write_wakes_nine_threads() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = ClusterConfig {
        dir: dir.path().to_path_buf(),
        groups: 1,
        threads: Threads::Compact,
        ..ClusterConfig::default()
    };
    let cluster = Cluster::<Counter>::start(&config).expect("starts");
    // An election can fail a write, and then the turn does not count.
    let turn = || {
        let leader = &cluster.groups[0][leader_of(&cluster.groups[0])?];
        let before = cluster.host_figures().wakes;
        for _ in 0..WRITES {
            leader.propose(Load::Sent(&[7; 16]), TIMEOUT).ok()?.wait().ok()?;
        }
        Some((cluster.host_figures().wakes - before) as f64 / WRITES as f64 + 1.0)
    };
    let mut wakes = f64::MAX;
    for _ in 0..TURNS_MAX {
        wakes = wakes.min(until("a turn without a failed write", turn));
        if wakes <= WAKES_MAX {
            break;
        }
    }
    cluster.close().expect("closes");
    println!("{wakes:.2} threads woken for a write");
    assert!(wakes <= WAKES_MAX, "{wakes} threads woken for a write");
}
