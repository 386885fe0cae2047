//! The findings about keys that have no owner, two owners, or an owner that does not serve them.

use super::finding::{Finding, FindingKind};
use super::health::Health;
use crate::ownership::{FAULTS_MAX, Problems};
use longboat_raft::GroupId;
use longboat_rsm::RangeState;

const GAP_REMEDY: &str = "requests for them time out; check `data_dir` on every host; if their range is lost, restore it \
     from a backup, or, if none has it, give up their rows with `longboat cluster fill-gaps`";
const OVERLAP_REMEDY: &str =
    "stop writing to them, since either group may answer; restore both from one backup, or delete the later group";
const FROZEN: [&str; 2] = [
    "ranges stay frozen, because their merges have not ended",
    "each goes on once it and its left neighbour in `longboat cluster ranges` have a quorum; see the other findings",
];
const CHECKING: [&str; 2] = [
    "ranges do not serve until they have checked their keys, as after a restore or a recovery",
    "they need the catalog, and a quorum of every range of their key space; bring back or delete the groups that the other \
     findings or the hosts' logs name",
];
const RETIRED: [&str; 2] = [
    "retired ranges have old rows of keys that no range serves",
    "if the range that took them over is lost, restore it from a backup, or accept the old rows with `longboat cluster fill-gaps`",
];

impl Health {
    pub(super) fn with_ownership(mut self, Problems { faults, paused }: Problems) -> Self {
        self.healthy &= faults.is_empty() && paused.is_empty();
        let (frozen, others): (_, Vec<_>) = paused.into_iter().partition(|(_, state)| *state == RangeState::Frozen);
        let (retired, checking) = others.into_iter().partition(|(_, state)| *state == RangeState::Retired);
        let pauses = [(frozen, FROZEN), (checking, CHECKING), (retired, RETIRED)].into_iter().filter_map(pause);
        let findings = faults.into_iter().map(|fault| {
            let remedy = if fault.owners.is_empty() { GAP_REMEDY } else { OVERLAP_REMEDY };
            let finding = Finding::new(FindingKind::KeyOwnership, [], fault.to_string(), remedy.to_owned());
            Finding { group_count: fault.owners.len() as u64, groups: fault.owners, ..finding }
        });
        self.findings.splice(..0, findings.chain(pauses));
        self
    }
}

fn pause((ranges, [cause, remedy]): (Vec<(GroupId, RangeState)>, [&str; 2])) -> Option<Finding> {
    let finding = Finding::new(FindingKind::RangePaused, [], cause.to_owned(), remedy.to_owned());
    let groups = ranges.iter().map(|(group, _)| *group).take(FAULTS_MAX).collect();
    (!ranges.is_empty()).then_some(Finding { group_count: ranges.len() as u64, groups, ..finding })
}
