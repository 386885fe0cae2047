//! Admission control, with a state machine that needs one millisecond of the test's clock per request.

use crate::fixtures::NEVER;
use crate::single_host::{MILLI, SingleHost, voters};
use crate::slices::{Style, Timed};
use longboat_engine::config::BACKLOG_REQUESTS_MIN;
use longboat_engine::{EngineConfig, GroupShared, ReplicaConfig, SnapshotOptions, Worker};
use longboat_io::Clock;
use longboat_raft::GroupId;
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::sync::atomic::Ordering;

struct Host {
    single: SingleHost,
}

impl Host {
    fn open(backlog_ms_max: u64) -> Self {
        let config = EngineConfig {
            queue_entries_max: 1 << 16,
            queue_reads_max: 1 << 16,
            backlog_nanos_max: backlog_ms_max * MILLI,
            backlog_requests_min: BACKLOG_REQUESTS_MIN,
            ..SingleHost::engine()
        };
        Self { single: SingleHost::temporary_with(config) }
    }

    fn start(&mut self, group: u64, members: u64) -> Arc<GroupShared> {
        let config = ReplicaConfig { group: GroupId(group), unapplied_bytes_max: 64 << 20, ..SingleHost::config(1) };
        let machine = Timed(Arc::clone(&self.single.clock), Style::Iterates);
        let group = self.single.start_machine(config, voters(members), machine);
        self.single.pass(300);
        group
    }

    fn millis(&self) -> u64 {
        self.single.clock.now().0 / MILLI
    }

    /// Calls `send` once for each of the next `millis` milliseconds, while the workers run.
    fn run(&mut self, millis: u64, mut send: impl FnMut()) {
        let (end, mut sent_through) = (self.millis() + millis, self.millis());
        while sent_through < end {
            self.single.commit();
            if !self.apply() {
                self.single.clock.0.fetch_add(MILLI, Ordering::Relaxed);
            }
            let now = self.millis().min(end);
            (std::mem::replace(&mut sent_through, now)..now).for_each(|_| send());
        }
    }

    /// Offers five times the load that the state machine can handle. Returns how many requests were refused.
    fn overload(&mut self, millis: u64, request: impl Fn() -> Result<(), RequestError>) -> usize {
        let mut refusals = Vec::new();
        self.run(millis, || refusals.extend((0..5).filter_map(|_| request().err())));
        assert!(refusals.iter().all(|error| *error == RequestError::Busy), "{refusals:?}");
        refusals.len()
    }

    fn apply(&mut self) -> bool {
        self.single.host.applies[0].run_round(self.single.clock.now()).did
    }

    /// Applies the backlog, and returns how many milliseconds that took.
    fn drain(&mut self) -> u64 {
        let start = self.millis();
        while self.apply() {}
        self.millis() - start
    }
}

fn propose(group: &GroupShared, millis: u64) -> Result<(), RequestError> {
    group.enqueue::<Timed>([millis].into_iter(), Default::default(), NEVER).map(drop)
}

fn read(group: &GroupShared) -> Result<(), RequestError> {
    group.enqueue_reads::<Timed>([1].into_iter(), NEVER).map(drop)
}

#[test]
fn sustained_overload_leaves_a_backlog_of_the_configured_length() {
    for request in [|group: &GroupShared| propose(group, 1), read] {
        let mut host = Host::open(2_000);
        let group = host.start(1, 1);
        assert!(host.overload(15_000, || request(&group)) > 55_000);
        assert!((1_900..2_100).contains(&host.drain()));
    }
}

#[test]
fn without_a_limit_the_backlog_grows() {
    let mut host = Host::open(0);
    let group = host.start(1, 1);
    assert_eq!(host.overload(3_000, || propose(&group, 1)), 0);
    assert!(host.drain() > 11_000);
}

#[test]
fn a_burst_is_accepted_also_after_an_overload() {
    let mut host = Host::open(1_000);
    let group = host.start(1, 1);
    for _ in 0..2 {
        assert_eq!(host.overload(900, || propose(&group, 1)), 0);
        assert!(host.overload(1_000, || propose(&group, 1)) > 0);
        host.run(6_000, || ());
    }
}

#[test]
fn a_short_backlog_is_accepted_however_slow_it_is() {
    let mut host = Host::open(100);
    let group = host.start(1, 1);
    let mut left = BACKLOG_REQUESTS_MIN;
    host.run(2_000, || {
        if left > 0 {
            left -= 1;
            assert_eq!(propose(&group, 10), Ok(()));
        }
    });
}

#[test]
fn an_overloaded_group_does_not_limit_another() {
    let mut host = Host::open(1_000);
    let (hot, other) = (host.start(1, 1), host.start(2, 1));
    let request = || {
        assert_eq!(propose(&other, 0), Ok(()));
        propose(&hot, 1)
    };
    assert!(host.overload(3_000, request) > 0);
}

#[test]
fn requests_that_wait_for_a_leader_are_not_limited() {
    let mut host = Host::open(1_000);
    let group = host.start(1, 3);
    assert_eq!(host.overload(3_000, || read(&group)), 0);
}

/// The save keeps the state machine from applying commands until the test runs the save's job.
#[test]
fn a_save_at_half_load_causes_no_refusal() {
    for (save_ms, per_milli) in [(3_000, 1), (900, 8)] {
        let mut host = Host::open(1_000);
        let group = host.start(1, 1);
        let (mut sent, mut refused) = (0, 0);
        let mut send = || {
            for _ in 0..per_milli {
                sent += 1;
                refused += usize::from(propose(&group, u64::from(sent % (2 * per_milli) == 0)).is_err());
            }
        };
        host.run(300, &mut send);
        let saved = group.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap();
        host.run(save_ms, &mut send);
        assert!(host.single.jobs().len() > 0, "the save is still running");
        host.single.run_jobs();
        host.run(save_ms + 500, &mut send);
        assert!(crate::single_host::outcome(saved).is_ok());
        assert_eq!(refused, 0, "with a save of {save_ms} ms");
        assert!(host.drain() < 10);
    }
}

#[test]
fn saves_that_follow_each_other_cause_no_refusal() {
    let mut host = Host::open(1_000);
    let group = host.start(1, 1);
    let mut sent = 0;
    let mut send = || {
        sent += 1;
        assert_eq!(propose(&group, sent % 2), Ok(()));
    };
    for _ in 0..3 {
        let _saved = group.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap();
        host.run(3_100, &mut send);
        host.single.run_jobs();
        host.run(1_000, &mut send);
    }
}

#[test]
fn an_overload_that_outlasts_a_save_is_refused() {
    let mut host = Host::open(1_000);
    let group = host.start(1, 1);
    let _saved = group.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap();
    assert_eq!(host.overload(2_000, || propose(&group, 1)), 0);
    host.single.run_jobs();
    assert!(host.overload(1_500, || propose(&group, 1)) > 0);
}
