//! Remembers the hosts on which a factory's replicas have failed, so that the next attempt goes elsewhere.

use crate::planner::{GroupLayout, HostLayout, Layout};
use longboat_raft::{GroupId, HostId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a host gets no replica after a failed move. The first value is for the controller. The second is for a
/// command, whose operator is waiting.
const BACKOFF: Duration = Duration::from_secs(10);
const COMMAND_BACKOFF: Duration = Duration::from_secs(1);
/// The backoff doubles with each further failure, up to this many times its first length.
const BACKOFF_GROWTH_MAX: u32 = 60;
/// How long a host stays a last resort, unless a move to it succeeds or it restarts.
const MEMORY: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct Targets {
    /// By host and factory.
    records: BTreeMap<(HostId, String), Record>,
    /// When each replica whose state machine hangs or has failed was last evicted.
    evicted: BTreeMap<(GroupId, HostId), Duration>,
    /// When each failed replica was last deleted, to be rebuilt in place.
    rebuilt: BTreeMap<(GroupId, HostId), Duration>,
    is_commanded: bool,
}

#[derive(Default)]
struct Record {
    failed_at: Duration,
    backoff: Duration,
    /// The error of the last move. `None` if only a replica has failed there.
    error: Option<String>,
}

impl Targets {
    pub(crate) fn of_command() -> Self {
        Self { is_commanded: true, ..Self::default() }
    }

    /// Records an aborted move. The controller blames the target only if the move has stalled. A command always blames
    /// the target, so that the command terminates.
    pub(crate) fn note_abort(&mut self, host: HostId, id: GroupId, group: &GroupLayout, now: Duration) {
        if self.is_commanded || group.stalled == Some(host) {
            let error = format!("its new replica of group {id} did not catch up");
            self.note_failed_move(host, group.machine_type.clone().unwrap_or_default(), error, now);
        }
    }

    /// Records a failed move to `host`. Further failures during the resulting backoff do not extend it.
    pub(super) fn note_failed_move(&mut self, host: HostId, machine: String, error: String, now: Duration) {
        let record = self.records.entry((host, machine)).or_default();
        if !record.bars(now) {
            let first = if self.is_commanded { COMMAND_BACKOFF } else { BACKOFF };
            let backoff = (2 * record.backoff).clamp(first, first * BACKOFF_GROWTH_MAX);
            *record = Record { failed_at: now, backoff, error: Some(error) };
        }
    }

    /// Records a failed replica. Its host gets no backoff, because each replacement has already waited for the repair
    /// delay.
    pub(crate) fn note_failed_replica(&mut self, host: HostId, machine: String, now: Duration) {
        self.records.entry((host, machine)).or_insert(Record { failed_at: now, ..Record::default() });
    }

    pub(crate) fn note_evicted(&mut self, group: GroupId, host: HostId, now: Duration) {
        self.evicted.insert((group, host), now);
    }

    pub(crate) fn note_rebuilt(&mut self, group: GroupId, host: HostId, now: Duration) {
        self.rebuilt.insert((group, host), now);
    }

    pub(super) fn note_success(&mut self, host: HostId, machine: String) {
        self.records.remove(&(host, machine));
    }

    /// Keeps only the records of these hosts.
    pub(crate) fn retain(&mut self, is_kept: impl Fn(HostId) -> bool) {
        self.records.retain(|(host, _), _| is_kept(*host));
        self.evicted.retain(|(_, host), _| is_kept(*host));
        self.rebuilt.retain(|(_, host), _| is_kept(*host));
    }

    /// Marks in each group's layout the hosts where its state machine has hung or failed, and where it was rebuilt.
    pub(crate) fn mark_evicted(&mut self, layout: &mut Layout, now: Duration) {
        self.evicted.retain(|_, evicted_at| now < *evicted_at + MEMORY);
        for (id, host) in self.evicted.keys() {
            layout.groups.entry(*id).and_modify(|group| group.failed_on.push(*host));
        }
        self.rebuilt.retain(|_, rebuilt_at| now < *rebuilt_at + MEMORY);
        for (id, host) in self.rebuilt.keys() {
            layout.groups.entry(*id).and_modify(|group| group.rebuilt_on.push(*host));
        }
    }

    /// Marks the hosts with recorded failures as a last resort. During its backoff, a host gets no replica of the
    /// failed factory.
    pub(crate) fn mark(&mut self, hosts: &mut BTreeMap<HostId, HostLayout>, now: Duration) {
        self.records.retain(|_, record| now < record.failed_at + MEMORY);
        for ((host, machine), record) in &self.records {
            let Some(host) = hosts.get_mut(host) else { continue };
            host.record.avoided.insert(machine.clone());
            host.record.barred.extend(record.bars(now).then(|| machine.clone()));
        }
    }

    pub(super) fn bars_any(&self, now: Duration) -> bool {
        self.records.values().any(|record| record.bars(now))
    }

    /// The hosts and factories whose last move has failed, each with the error of that move.
    pub(crate) fn failing(&self) -> impl Iterator<Item = (HostId, &str, &str)> {
        self.records
            .iter()
            .filter_map(|((host, machine), record)| Some((*host, machine.as_str(), record.error.as_deref()?)))
    }
}

impl Record {
    fn bars(&self, now: Duration) -> bool {
        now < self.failed_at + self.backoff
    }
}
