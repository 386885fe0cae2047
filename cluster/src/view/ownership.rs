//! The findings about keys that have no owner, or two.

use super::finding::{Finding, FindingKind};
use super::health::Health;
use crate::ownership::OwnershipFault;

const GAP_REMEDY: &str = "requests for them time out; restore their range from a backup";
const OVERLAP_REMEDY: &str =
    "stop writing to them, since either group may answer; restore both from one backup, or delete the later group";

impl Health {
    pub(super) fn with_ownership(mut self, faults: Vec<OwnershipFault>) -> Self {
        self.healthy &= faults.is_empty();
        let findings = faults.into_iter().map(|fault| {
            let remedy = if fault.owners.is_empty() { GAP_REMEDY } else { OVERLAP_REMEDY };
            let finding = Finding::new(FindingKind::KeyOwnership, [], fault.to_string(), remedy.to_owned());
            Finding { group_count: fault.owners.len() as u64, groups: fault.owners, ..finding }
        });
        self.findings.splice(..0, findings);
        self
    }
}
