//! Linearizable reads at a follower that catches up by snapshots.

use longboat::*;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);
const ROUNDS: usize = 12;

for_each_kind!(Sum: no_read_is_stale_while_snapshots_are_installed,);

fn no_read_is_stale_while_snapshots_are_installed<M: TestMachine<Query = (), Answer = u64>>() {
    let hosts = Hosts::in_memory(3, |setup| setup.factory::<M>("sum"));
    hosts.create(GROUP, "sum", &[1, 2, 3]).unwrap();
    let first = hosts.leader(GROUP);
    let (writer, follower) = (hosts.group::<M>(first, GROUP), nth_after(first, 1));
    let reader = hosts.group::<M>(follower, GROUP);
    let (acknowledged, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let reads = std::thread::scope(|scope| {
        let reads = scope.spawn(|| {
            let (mut reads, start) = (Vec::new(), std::time::Instant::now());
            while !is_done.load(Ordering::SeqCst) && start.elapsed() < TIMEOUT {
                let floor = acknowledged.load(Ordering::SeqCst);
                reads.extend(reader.read((), TIMEOUT).map(|read| (floor, read)));
                std::thread::sleep(Duration::from_micros(100));
            }
            reads
        });
        for _ in 0..ROUNDS {
            hosts.network().intercept(move |_, to, _| to == follower);
            for _ in 0..2 {
                let sum = until("a write", || writer.propose(1, TIMEOUT).ok()?.wait().ok());
                acknowledged.store(sum, Ordering::SeqCst);
            }
            let compact = SnapshotOptions::default().with_compaction_overhead(0);
            until("a snapshot", || writer.request_snapshot(compact.clone(), TIMEOUT).ok()?.wait().ok());
            hosts.network().intercept(|_, _, _| false);
            wait_for("the follower", || reader.stale_read(()) == writer.stale_read(()));
        }
        is_done.store(true, Ordering::SeqCst);
        reads.join().unwrap()
    });
    let answers = Vec::from_iter(reads.into_iter().filter_map(|(floor, read)| Some((floor, read.wait().ok()?))));
    assert!(!answers.is_empty());
    assert_eq!(answers.into_iter().find(|(floor, sum)| sum < floor), None);
}
