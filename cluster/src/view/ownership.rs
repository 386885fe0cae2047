//! The findings about keys that have no owner, or two, or one that does not serve them.

use super::finding::{Finding, FindingKind};
use super::health::Health;
use crate::ownership::{FAULTS_MAX, Problems};
use longboat_raft::GroupId;
use longboat_rsm::RangeState;

const GAP_REMEDY: &str = "requests for them time out; check `data_dir` on every host; if their range is lost, restore it \
     from a backup, or, if none has it, give up their rows with `Ranges::fill_gaps`";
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
    "if the range that took them over is lost, restore it from a backup, or accept the old rows with `Ranges::fill_gaps`",
];
const LEFT_OUT: [&str; 2] = [
    "a restore has left these groups out, since its backup lacks them",
    "run `longboat cluster restore` with another backup, or `longboat cluster delete-group GROUP`, which both need a \
     catalog; a host's backup takes `longboat restore --groups` on the stopped hosts; to create a group again, \
     stop the hosts and run `longboat backup abandon` on each",
];

impl Health {
    pub(super) fn with_ownership(mut self, Problems { faults, paused, left_out }: Problems) -> Self {
        self.healthy &= faults.is_empty() && paused.is_empty() && left_out.is_empty();
        let missing = of_groups(FindingKind::Missing, Vec::from_iter(left_out), LEFT_OUT);
        let (frozen, others): (_, Vec<_>) = paused.into_iter().partition(|(_, state)| *state == RangeState::Frozen);
        let (retired, checking) = others.into_iter().partition(|(_, state)| *state == RangeState::Retired);
        let pauses = [(frozen, FROZEN), (checking, CHECKING), (retired, RETIRED)].into_iter().filter_map(pause);
        let findings = faults.into_iter().map(|fault| {
            let remedy = if fault.owners.is_empty() { GAP_REMEDY } else { OVERLAP_REMEDY };
            let finding = Finding::new(FindingKind::KeyOwnership, [], fault.to_string(), remedy.to_owned());
            Finding { group_count: fault.owners.len() as u64, groups: fault.owners, ..finding }
        });
        self.findings.splice(..0, missing.into_iter().chain(findings).chain(pauses));
        self
    }
}

fn pause((ranges, texts): (Vec<(GroupId, RangeState)>, [&str; 2])) -> Option<Finding> {
    of_groups(FindingKind::RangePaused, ranges.into_iter().map(|(group, _)| group).collect(), texts)
}

fn of_groups(kind: FindingKind, mut groups: Vec<GroupId>, [cause, remedy]: [&str; 2]) -> Option<Finding> {
    let (finding, group_count) = (Finding::new(kind, [], cause.to_owned(), remedy.to_owned()), groups.len() as u64);
    groups.truncate(FAULTS_MAX);
    (group_count > 0).then_some(Finding { group_count, groups, ..finding })
}
