//! Judges this host's disk and workers from samples of their progress.
//!
//! A part has *stalled* when it has had work and finished none for more than an election timeout. A disk is *slow* when
//! its syncs take long, and several times as long as those of the peers, for some seconds.
//!
//! Invariants: time in which the whole process was paused does not count towards a stall. A host is fit again only
//! after a period without symptoms, and that period doubles with each relapse.

use crate::mailbox::apply_queue::Backlog;
use crate::status::health::{HealthCause, HostHealth, looks_slow};
use longboat_raft::Time;
use longboat_transport::wire::StalledWorkers;

const MILLI: u64 = 1_000_000;
/// A disk or worker that has been stuck this long is not yet judged stalled. But clients' requests stop waiting for it
/// beyond their timeout.
const OVERDUE_NANOS: u64 = 500 * MILLI;
/// The time without progress after which a worker or the disk counts as stalled, in quarters of the shortest election
/// timeout. The time is shorter for a worker than for the disk, since a stalled worker's groups need up to another
/// timeout to elect new leaders.
const WORKER_STALL_QUARTERS: u64 = 5;
const DISK_STALL_QUARTERS: u64 = 6;
/// The lower bounds on those times, because shorter delays are normal on a busy machine, whatever the election timeout.
const WORKER_STALL_NANOS_MIN: u64 = 300 * MILLI;
const DISK_STALL_NANOS_MIN: u64 = 500 * MILLI;
/// The time for which a call in the snapshot directory must hang to count as stalled. The time is long, since a call
/// may sync or delete a large file.
const SNAPSHOT_STALL_NANOS: u64 = 10_000 * MILLI;
/// The time for which a shared store must stop or throttle its writes to count as stalled. A flush alone may stop the
/// writes for a second.
const STORE_STALL_NANOS: u64 = 2000 * MILLI;
/// A write counts as stalled only after it has taken this many times as long as the peers' writes.
const DISK_STALL_FACTOR: u64 = 2;
/// A disk is judged slow only after it has looked slow for this long, and for `SLOW_SYNCS` further syncs.
const SLOW_NANOS: u64 = 3000 * MILLI;
const SLOW_SYNCS: u64 = 2;
/// The number of slow syncs that end before the median latency reflects them.
const UNSEEN_SYNCS: u64 = 3;
/// The number of election timeouts without symptoms after which a host is fit again, and the upper limit of that time.
/// Both apply before any relapse.
const RECOVERY_TIMEOUTS: u64 = 5;
const RECOVERY_NANOS_MAX: u64 = 10_000 * MILLI;
/// The most times that relapses double the recovery time.
const RELAPSES_MAX: u32 = 3;
/// A symptom is a relapse if the host has been fit for less than this.
const RELAPSE_NANOS: u64 = 300_000 * MILLI;

/// A number that changes whenever a disk or worker finishes some work. `None` if there is no work.
pub(super) type Progress = Option<u64>;

/// One observation of the host.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub(super) disk: Progress,
    pub(super) steps: Vec<Progress>,
    pub(super) applies: Vec<Option<Backlog>>,
    /// The time after which an apply worker leaves a state machine call to a spare thread.
    pub(super) apply_stall_nanos: u64,
    pub(super) snapshots: Progress,
    pub(super) store: Progress,
    pub(super) storage_reads: Vec<Progress>,
    /// The number of syncs so far, their recent latency, and the peers' latency.
    pub(super) syncs: u64,
    pub(super) sync_nanos: u64,
    pub(super) peer_sync_nanos: Option<u64>,
    /// The latency of the fastest recent sync.
    pub(super) fastest_sync_nanos: u64,
}

/// How long a part has had work without finishing any.
#[derive(Clone, Copy, Debug, Default)]
struct Waiting {
    progress: Progress,
    nanos: u64,
}

impl Waiting {
    fn is_overdue(&self) -> bool {
        self.nanos >= OVERDUE_NANOS
    }

    fn observe(&mut self, progress: Progress, elapsed_nanos: u64) {
        let is_stuck = progress.is_some() && progress == self.progress;
        *self = Self { progress, nanos: if is_stuck { self.nanos + elapsed_nanos } else { 0 } };
    }
}

#[derive(Debug, Default)]
pub(super) struct Judge {
    health: HostHealth,
    stalled: StalledWorkers,
    sampled_at: Time,
    disk: Waiting,
    steps: Vec<Waiting>,
    applies: Vec<Waiting>,
    snapshots: Waiting,
    store: Waiting,
    storage_reads: Vec<Waiting>,
    /// Since when the disk has looked slow, and the number of syncs then.
    slow_since: Option<(Time, u64)>,
    symptom_at: Option<Time>,
    relapses: u32,
}

impl Judge {
    pub(super) fn health(&self) -> HostHealth {
        self.health
    }

    pub(super) fn stalled_workers(&self) -> StalledWorkers {
        self.stalled
    }

    pub(super) fn sampled_at(&self) -> Time {
        self.sampled_at
    }

    /// Whether some part may be stalling, so that the next sample should be on time.
    pub(super) fn is_waiting(&self) -> bool {
        self.steps
            .iter()
            .chain(&self.applies)
            .chain(&self.storage_reads)
            .chain([&self.disk, &self.snapshots, &self.store])
            .any(|part| part.nanos > 0)
    }

    pub(super) fn is_step_worker_overdue(&self) -> bool {
        self.steps.iter().any(Waiting::is_overdue)
    }

    pub(super) fn is_disk_or_apply_worker_overdue(&self) -> bool {
        self.disk.is_overdue() || self.applies.iter().any(Waiting::is_overdue)
    }

    pub(super) fn overdue_storage_reads(&self) -> impl Iterator<Item = bool> {
        self.storage_reads.iter().map(Waiting::is_overdue)
    }

    /// Whether the judgement depends on further syncs.
    pub(super) fn needs_syncs(&self) -> bool {
        self.slow_since.is_some()
    }

    /// Updates the judgement. `timeout` is the shortest election timeout, in nanoseconds.
    pub(super) fn observe(&mut self, now: Time, timeout: u64, sample: &Sample) {
        let stall = self.find_stall(now, timeout, sample).map(HostHealth::Unfit);
        let slow = self.is_slow(now, sample).then_some(HealthCause::SlowDisk);
        let hung = (self.snapshots.nanos >= SNAPSHOT_STALL_NANOS).then_some(HealthCause::SnapshotsStalled);
        let store = (self.store.nanos >= STORE_STALL_NANOS).then_some(HealthCause::StoreStalled);
        let calm_nanos = self.symptom_at.map_or(u64::MAX, |at| now.nanos_since(at));
        let recovery_nanos = (RECOVERY_TIMEOUTS * timeout).min(RECOVERY_NANOS_MAX) << self.relapses;
        self.health = match stall.or(hung.or(slow).or(store).map(HostHealth::Degraded)) {
            Some(symptom) => {
                if self.health.is_fit() {
                    let is_relapse = calm_nanos < recovery_nanos + RELAPSE_NANOS;
                    self.relapses = if is_relapse { RELAPSES_MAX.min(self.relapses + 1) } else { 0 };
                }
                self.symptom_at = Some(now);
                symptom
            }
            None if calm_nanos >= recovery_nanos => HostHealth::Fit,
            None => self.health.cause().map_or(HostHealth::Fit, HostHealth::Degraded),
        };
    }

    fn find_stall(&mut self, now: Time, timeout: u64, sample: &Sample) -> Option<HealthCause> {
        // Cap the elapsed time. A sample is that late only if this thread was paused, and then the workers probably
        // were too.
        let elapsed = now.nanos_since(std::mem::replace(&mut self.sampled_at, now)).min(timeout / 2);
        self.disk.observe(sample.disk, elapsed);
        self.snapshots.observe(sample.snapshots, elapsed);
        self.store.observe(sample.store, elapsed);
        let applies = sample.applies.iter().map(|backlog| backlog.map(|backlog| backlog.progress)).collect();
        for (parts, seen) in [
            (&mut self.steps, &sample.steps),
            (&mut self.applies, &applies),
            (&mut self.storage_reads, &sample.storage_reads),
        ] {
            parts.resize(seen.len(), Waiting::default());
            parts.iter_mut().zip(seen).for_each(|(part, progress)| part.observe(*progress, elapsed));
        }
        let worker_limit = WORKER_STALL_NANOS_MIN.max(timeout / 4 * WORKER_STALL_QUARTERS);
        self.stalled = StalledWorkers::default();
        for (worker, step) in self.steps.iter().enumerate().filter(|(_, step)| step.nanos >= worker_limit) {
            self.stalled.workers = u16::try_from(self.steps.len()).unwrap_or(0);
            self.stalled.insert(worker, u32::try_from(step.nanos / MILLI).unwrap_or(u32::MAX));
        }
        let usual_nanos = sample.peer_sync_nanos.unwrap_or(0).saturating_mul(DISK_STALL_FACTOR);
        if self.disk.nanos >= DISK_STALL_NANOS_MIN.max(timeout / 4 * DISK_STALL_QUARTERS).max(usual_nanos) {
            return Some(HealthCause::DiskStalled);
        }
        // A single stalled call affects only its group, since a spare thread takes over within this time.
        let call_limit = worker_limit.max(2 * sample.apply_stall_nanos);
        let apply_has_stalled = |(worker, backlog): (&Waiting, &Option<Backlog>)| {
            backlog.is_some_and(|backlog| {
                // Count each stalled call as lasting the full `apply_stall_nanos`, even if the samples have missed some
                // of that time.
                let nanos = worker.nanos.max(backlog.stalled_calls * sample.apply_stall_nanos);
                nanos >= if backlog.is_in_call { call_limit } else { worker_limit }
            })
        };
        let has_stalled = self.steps.iter().any(|step| step.nanos >= worker_limit)
            || self.applies.iter().zip(&sample.applies).any(apply_has_stalled);
        has_stalled.then_some(HealthCause::WorkerStalled)
    }

    fn is_slow(&mut self, now: Time, sample: &Sample) -> bool {
        // This is checked after a stall too, so that a slow disk that stalls now and then never counts as recovering.
        let was_slow = self
            .health
            .cause()
            .is_some_and(|cause| !matches!(cause, HealthCause::WorkerStalled | HealthCause::StoreStalled));
        let nanos = sample.sync_nanos << u32::from(was_slow);
        // A slow disk does not count as recovered just because the peers' latencies are no longer known.
        let is_slow = self.health.cause() == Some(HealthCause::SlowDisk);
        let has_symptom = sample.peer_sync_nanos.or(is_slow.then_some(0)).is_some_and(|peers| looks_slow(nanos, peers));
        self.slow_since = has_symptom.then(|| self.slow_since.unwrap_or((now, sample.syncs)));
        let left_nanos = SLOW_NANOS.saturating_sub(sample.fastest_sync_nanos.saturating_mul(UNSEEN_SYNCS));
        let has_lasted = |(at, syncs)| now.nanos_since(at) >= left_nanos && sample.syncs >= syncs + SLOW_SYNCS;
        self.slow_since.is_some_and(|since| was_slow || has_lasted(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u64 = 1000 * MILLI;
    const SLOW: HostHealth = HostHealth::Degraded(HealthCause::SlowDisk);

    /// Observes `sample` ten times a second, with a new sync each time. Returns the last judgement.
    fn run(judge: &mut Judge, millis: u64, sample: &Sample) -> HostHealth {
        for _ in 0..millis / 100 {
            let now = judge.sampled_at.plus_nanos(100 * MILLI);
            judge.observe(now, TIMEOUT, &Sample { syncs: now.0, ..sample.clone() });
        }
        judge.health()
    }

    fn syncs(own_ms: u64, peers_ms: u64) -> Sample {
        Sample { sync_nanos: own_ms * MILLI, peer_sync_nanos: Some(peers_ms * MILLI), ..Sample::default() }
    }

    #[test]
    fn a_disk_is_slow_only_against_its_peers_and_for_some_seconds() {
        assert_eq!(run(&mut Judge::default(), 60_000, &syncs(300, 300)), HostHealth::Fit);
        assert_eq!(run(&mut Judge::default(), 60_000, &syncs(90, 1)), HostHealth::Fit);
        assert_eq!(run(&mut Judge::default(), 2_900, &syncs(300, 1)), HostHealth::Fit);
        assert_eq!(run(&mut Judge::default(), 3_200, &syncs(300, 1)), SLOW);
    }

    #[test]
    fn the_syncs_that_raised_the_median_count_unless_a_recent_one_was_fast() {
        let slow = Sample { fastest_sync_nanos: 600 * MILLI, ..syncs(600, 1) };
        assert_eq!(run(&mut Judge::default(), 1_100, &slow), HostHealth::Fit);
        assert_eq!(run(&mut Judge::default(), 1_400, &slow), SLOW);
        assert_eq!(run(&mut Judge::default(), 2_900, &Sample { fastest_sync_nanos: MILLI, ..slow }), HostHealth::Fit);
    }

    #[test]
    fn recovery_needs_a_clear_improvement_and_takes_longer_after_a_relapse() {
        let judge = &mut Judge::default();
        assert_eq!(run(judge, 4_000, &syncs(300, 1)), SLOW);
        assert_eq!(run(judge, 60_000, &syncs(90, 1)), SLOW);
        assert_eq!((run(judge, 4_900, &syncs(1, 1)), run(judge, 100, &syncs(1, 1))), (SLOW, HostHealth::Fit));
        assert_eq!(run(judge, 4_000, &syncs(300, 1)), SLOW);
        assert_eq!((run(judge, 9_900, &syncs(1, 1)), run(judge, 100, &syncs(1, 1))), (SLOW, HostHealth::Fit));
    }

    #[test]
    fn an_apply_worker_has_stalled_if_its_spare_thread_finishes_nothing_either() {
        let blocked = |stalled_calls| {
            let applies = vec![Some(Backlog { progress: 1, is_in_call: true, stalled_calls })];
            Sample { applies, apply_stall_nanos: TIMEOUT, ..syncs(1, 1) }
        };
        let (judge, stalled) = (&mut Judge::default(), HostHealth::Unfit(HealthCause::WorkerStalled));
        assert_eq!((run(judge, 1_900, &blocked(1)), run(judge, 200, &blocked(1))), (HostHealth::Fit, stalled));
        assert_eq!(run(&mut Judge::default(), 100, &blocked(2)), stalled);
    }

    #[test]
    fn a_store_has_stalled_once_its_writes_make_no_progress_for_two_seconds() {
        let (judge, stuck) = (&mut Judge::default(), Sample { store: Some(1), ..syncs(1, 1) });
        assert_eq!(run(judge, 1_900, &stuck), HostHealth::Fit);
        assert_eq!(run(judge, 300, &stuck), HostHealth::Degraded(HealthCause::StoreStalled));
        assert_eq!(run(judge, 5_100, &syncs(1, 1)), HostHealth::Fit);
    }

    #[test]
    fn a_pause_of_the_whole_process_is_no_stall() {
        let (judge, busy) = (&mut Judge::default(), Sample { disk: Some(1), steps: vec![Some(1)], ..syncs(1, 1) });
        run(judge, 200, &busy);
        judge.observe(judge.sampled_at.plus_nanos(60 * TIMEOUT), TIMEOUT, &busy);
        assert_eq!(judge.health(), HostHealth::Fit);
        assert_eq!(run(judge, 1_000, &busy), HostHealth::Unfit(HealthCause::DiskStalled));
        assert_eq!(run(judge, 100, &syncs(1, 1)), HostHealth::Degraded(HealthCause::DiskStalled));
    }
}
