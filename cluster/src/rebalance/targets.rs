//! Remembers the hosts on which a factory's replicas have failed, so that the next attempt goes elsewhere.

use crate::planner::HostLayout;
use longboat_raft::HostId;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a host gets no replica after a failed move. It doubles with each further failure, up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// How long a host stays a last resort, unless a move to it succeeds or it restarts.
const MEMORY: Duration = Duration::from_secs(3600);

/// By host and factory.
#[derive(Default)]
pub(crate) struct Targets(BTreeMap<(HostId, String), Record>);

#[derive(Default)]
struct Record {
    failed_at: Duration,
    backoff: Duration,
    /// The error of the last move. `None` if only a replica has failed there.
    error: Option<String>,
}

impl Targets {
    /// Moves that fail together count once.
    pub(crate) fn note_failed_move(&mut self, host: HostId, machine: String, error: String, now: Duration) {
        let record = self.0.entry((host, machine)).or_default();
        if now >= record.failed_at + record.backoff {
            let backoff = (2 * record.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            *record = Record { failed_at: now, backoff, error: Some(error) };
        }
    }

    /// There is no backoff, since each replacement has waited for the repair delay.
    pub(crate) fn note_failed_replica(&mut self, host: HostId, machine: String, now: Duration) {
        self.0.entry((host, machine)).or_insert(Record { failed_at: now, ..Record::default() });
    }

    pub(super) fn note_success(&mut self, host: HostId, machine: String) {
        self.0.remove(&(host, machine));
    }

    /// Keeps only the records of these hosts.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(HostId) -> bool) {
        self.0.retain(|(host, _), _| is_kept(*host));
    }

    /// Makes the hosts a last resort. With `bars`, they get no replica at all during their backoff.
    pub(crate) fn mark(&mut self, hosts: &mut BTreeMap<HostId, HostLayout>, bars: bool, now: Duration) {
        self.0.retain(|_, record| now < record.failed_at + MEMORY);
        for ((host, machine), record) in &self.0 {
            let Some(host) = hosts.get_mut(host) else { continue };
            host.record.avoided.insert(machine.clone());
            host.record.barred.extend((bars && now < record.failed_at + record.backoff).then(|| machine.clone()));
        }
    }

    /// The hosts and factories whose last move has failed, with its error.
    pub(crate) fn failing(&self) -> impl Iterator<Item = (HostId, &str, &str)> {
        self.0.iter().filter_map(|((host, machine), record)| Some((*host, machine.as_str(), record.error.as_deref()?)))
    }
}
