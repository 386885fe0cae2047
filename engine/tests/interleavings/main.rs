//! Model-checks the state that the engine's threads share. The production sources are compiled against Shuttle's locks
//! and atomics, so the checker controls the schedule. A lost wakeup is reported as a deadlock.
//!
//! The checker treats all atomics as sequentially consistent, so it does not find memory orderings that are too weak.
//!
//! Running a case by its name with `SHUTTLE_RANDOM_SEED=SEED` replays a failure, and
//! `LONGBOAT_INTERLEAVINGS=100000` sets the number of schedules per case. With the `plant` feature, every planted bug
//! must be found.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

mod applies;
mod apply;
mod batches;
mod groups;
#[path = "../../../rsm/tests/interleavings/locks.rs"]
mod locks;
mod turns;
mod wakes;

// Stand-ins for the modules that the included sources import from their crate.
mod config {
    /// Small enough for a few frames to reach the limit.
    pub const INBOX_BYTES_MAX: usize = 20;
}
mod log {
    pub mod writer {
        /// The part of a batch that the inbox uses.
        #[derive(Debug, Default)]
        pub struct SealedBatch {
            pub worker: Option<usize>,
            pub seq: u64,
            pub updates: Vec<longboat_logdb::Update>,
        }
    }
}
mod group {
    /// The part of a replica that the apply queue uses.
    #[derive(Debug)]
    pub struct GroupShared {
        pub group: longboat_raft::GroupId,
        pub replica: longboat_raft::ReplicaId,
    }
}
mod mailbox {
    pub(crate) use crate::apply::{ApplyItem, ApplyItems, ApplyTask, apply_queue};
    pub use crate::groups::Command;
    pub use longboat_engine::mailbox::{InFrame, MachineJob};
}
mod util {
    pub(crate) use crate::{notify, ready, sync};
}
mod sync {
    pub use crate::locks::{Guard as MutexGuard, Mutex};
    pub use crate::wakes::Bell;
    pub use shuttle::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
    pub use shuttle::thread::{Thread, current, park_timeout};
}

#[path = "../../src/util/client_queue.rs"]
mod client_queue;
#[path = "../../../io/src/line.rs"]
mod line;
#[path = "../../src/util/notify.rs"]
mod notify;
#[path = "../../src/util/ready.rs"]
mod ready;
#[path = "../../../transport/src/tcp/wake.rs"]
mod wake;
#[path = "../../src/mailbox/step.rs"]
mod worker_inbox;
#[path = "../../src/log/inbox.rs"]
mod writer_inbox;

/// The number of schedules per case, for each of the random and PCT schedulers.
const SCHEDULES: usize = 3000;

/// The PCT scheduler's bug depth.
const DEPTH: usize = 3;

/// A case's name, its function, and the planted bugs that it must find.
type Case = (&'static str, fn(), &'static [&'static str]);

fn cases() -> impl Iterator<Item = &'static Case> {
    wakes::CASES.iter().chain(groups::CASES).chain(batches::CASES).chain(applies::CASES).chain(turns::CASES)
}

fn main() {
    let orders = std::env::var("LONGBOAT_INTERLEAVINGS").ok().map_or(SCHEDULES, |n| n.parse().expect("a number"));
    let trials = cases().map(|(name, case, _)| {
        libtest_mimic::Trial::test(*name, move || {
            shuttle::check_random(case, orders);
            shuttle::check_pct(case, orders, DEPTH);
            Ok(())
        })
    });
    libtest_mimic::run(&libtest_mimic::Arguments::from_args(), trials.collect()).exit_if_failed();
    #[cfg(feature = "plant")]
    planted(orders);
}

/// Checks that each case finds the planted bugs that it lists.
#[cfg(feature = "plant")]
fn planted(orders: usize) {
    use longboat_raft::plant;
    use std::panic::catch_unwind;
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    for (name, case, bugs) in cases() {
        for bug in *bugs {
            plant::set(Some(bug));
            let found = catch_unwind(|| shuttle::check_random(case, orders)).is_err()
                || catch_unwind(|| shuttle::check_pct(case, orders, DEPTH)).is_err();
            plant::set(None);
            println!("{bug} {} of 1", u32::from(found));
            missed.extend((!found).then_some((name, bug)));
        }
    }
    let _ = std::panic::take_hook();
    assert!(missed.is_empty(), "planted bugs not found, by case: {missed:?}");
}
