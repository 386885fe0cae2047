//! Detects message loops: a group that sends more than its timers explain, while it stores nothing and gets no
//! requests.

use longboat_raft::{GroupId, Time};
use std::collections::BTreeMap;

/// Messages are counted over windows of at least this length.
pub(crate) const WINDOW_NANOS: u64 = 1_000_000_000;
/// Consecutive windows over the limit that make a violation. A resumed host answers its backlog in one burst, which
/// can span two.
const WINDOWS: u32 = 3;
/// The messages allowed per host and heartbeat interval: four for a heartbeat, a probe and their responses, and four
/// more for elections and retried requests.
const MESSAGES_PER_HEARTBEAT: u64 = 8;

/// The message counts of the current window.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    since: Time,
    /// All messages of the run.
    total: u64,
    groups: BTreeMap<GroupId, Unproductive>,
}

/// Counts since a group's last progress.
#[derive(Debug, Default)]
struct Unproductive {
    messages: u64,
    windows: u32,
}

impl Traffic {
    pub(crate) fn sent(&mut self, group: GroupId) {
        self.total += 1;
        self.groups.entry(group).or_default().messages += 1;
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Records a write to a replica's store, or a new request.
    pub(crate) fn progressed(&mut self, group: GroupId) {
        self.groups.insert(group, Unproductive::default());
    }

    /// Checks the current window and starts the next.
    pub(crate) fn end_window(&mut self, now: Time, hosts: u64, heartbeat_nanos: u64) -> Result<(), String> {
        let nanos = now.nanos_since(std::mem::replace(&mut self.since, now));
        let limit = MESSAGES_PER_HEARTBEAT * hosts * nanos.div_ceil(heartbeat_nanos);
        for (group, counts) in &mut self.groups {
            let messages = std::mem::take(&mut counts.messages);
            counts.windows = if messages > limit { counts.windows + 1 } else { 0 };
            if counts.windows >= WINDOWS {
                let millis = nanos / 1_000_000;
                return Err(format!(
                    "group {group}: {messages} messages in {millis} ms without progress, the limit is {limit}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first window that is flagged, for three hosts with ten heartbeats per window.
    fn flagged(messages: &[u64], progress_in: Option<usize>) -> Option<usize> {
        let mut traffic = Traffic::default();
        (0..messages.len()).find(|window| {
            (0..messages[*window]).for_each(|_| traffic.sent(GroupId(1)));
            traffic.progressed(GroupId(if progress_in == Some(*window) { 1 } else { 2 }));
            traffic.end_window(Time((*window as u64 + 1) * WINDOW_NANOS), 3, WINDOW_NANOS / 10).is_err()
        })
    }

    #[test]
    fn only_sustained_traffic_without_progress_is_flagged() {
        assert_eq!(flagged(&[241; 5], None), Some(2));
        assert_eq!(flagged(&[240; 5], None), None);
        assert_eq!(flagged(&[241; 5], Some(2)), None);
        assert_eq!(flagged(&[9000, 9000, 0, 9000, 9000], None), None);
    }
}
