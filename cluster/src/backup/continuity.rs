//! Decides whether an earlier attempt's export belongs to the group that now has the same ID.
//!
//! If a quorum of hosts start on wrong data directories, they can create the group again from scratch, with the same
//! origin, terms and indexes. So an export does not show whether it is from the old or the new group. The backup
//! therefore records the stores on which the hosts ran.

use super::BackupError;
use super::contents::Export;
use super::directory::BackupDir;
use super::inventory::Inventory;
use crate::envelope;
use crate::survey::{have_other_stores, may_precede, recorded_store};
use longboat_engine::HostShared;
use longboat_raft::quorum::is_blocked;
use longboat_raft::{GroupId, HostId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const FILE: &str = "stores";
const MAGIC: &str = "longboat-backup-stores";
const VERSION: u32 = 1;

/// Every store that a host has run on during the backup. Zero stands for an unknown store.
#[derive(Default)]
pub(super) struct SeenStores {
    seen: BTreeSet<HostStore>,
    /// The number of stores that are saved in the file.
    saved: usize,
    /// Release 0.1.2 or earlier has taken exports, and recorded no stores.
    is_partial: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HostStore {
    host: HostId,
    #[serde(with = "super::manifest::store")]
    store: StoreId,
}

/// What to do with the export of an earlier attempt.
pub(super) enum Verdict {
    Keep,
    /// Export the group again, because too few of the export's voters can confirm that the running group is the one
    /// that was exported.
    Renew,
    /// Refuse to resume the backup. The exported group or the running group may have been created again from scratch,
    /// so neither state may replace the other.
    Refuse(String),
}

impl SeenStores {
    /// Reads the recorded stores of a backup that has exports.
    pub(super) fn read(dir: &BackupDir) -> Result<Self, BackupError> {
        if !dir.has_file(FILE)? {
            return Ok(Self { is_partial: true, ..Self::default() });
        }
        match envelope::decode::<BTreeSet<_>>(MAGIC, VERSION, &dir.read_file(FILE)?) {
            Ok((_, seen)) => Ok(Self { saved: seen.len(), seen, is_partial: false }),
            Err(reason) => Err(dir.cannot_resume(format!("its file `{FILE}` is invalid: {reason}"))),
        }
    }

    /// Adds the store that each surveyed host has last presented to `own`.
    pub(super) fn observe(&mut self, own: &HostShared, survey: &Inventory) {
        for host in survey.hosts() {
            self.seen.insert(HostStore { host, store: own.last_store_of(host) });
            self.seen.extend(self.is_partial.then_some(HostStore { host, store: StoreId::ZERO }));
        }
    }

    /// Call this before writing the exports that came from these stores.
    pub(super) fn save(&mut self, dir: &BackupDir) -> Result<(), BackupError> {
        if self.saved != self.seen.len() {
            dir.write_file(FILE, &envelope::encode(MAGIC, VERSION, &self.seen).map_err(std::io::Error::other)?)?;
            self.saved = self.seen.len();
        }
        Ok(())
    }

    fn has_changed(&self, host: HostId) -> bool {
        let own = self.seen.range(HostStore { host, store: StoreId::ZERO }..);
        own.take_while(|seen| seen.host == host).filter(|seen| !seen.store.is_zero()).count() > 1
    }

    fn was_always_known(&self, host: HostId) -> bool {
        !self.seen.contains(&HostStore { host, store: StoreId::ZERO })
    }

    pub(super) fn judge(&self, export: &Export, survey: &Inventory) -> Verdict {
        let Export { entry, members, .. } = export;
        let group = entry.group;
        // Use the epoch that the replicas report, because the catalog learns of a new epoch only after that epoch has
        // begun.
        if survey.epoch(group) > Some(entry.epoch) {
            return Verdict::Refuse(superseded(group));
        }
        let Some(current) = survey.members(group, entry.epoch).filter(|_| !entry.stale) else { return Verdict::Keep };
        if let Some(dispute) = survey.dispute(group) {
            return Verdict::Refuse(format!("in group {group}, {}", dispute.reason));
        }
        let is_on = |id, test: &dyn Fn(HostId) -> bool| members.host_of(id).is_some_and(test);
        let has_changed = |id| is_on(id, &|host| self.has_changed(host));
        let has_stayed =
            |id| !has_changed(id) && is_on(id, &|host| survey.last_change(group, host, id) >= Some(members.change_id));
        // A replica was part of the exported group if the export names its store, or if it was in the quorum.
        let names_stores = members.hosts.keys().all(|id| recorded_store(members, *id).is_some());
        let is_confirmed = (names_stores && members.hosts.keys().any(|id| has_stayed(*id)))
            || is_blocked(members, |id| has_stayed(id) && is_on(id, &|host| self.was_always_known(host)));
        if is_confirmed && !is_blocked(members, has_changed) && !have_other_stores(members, current) {
            return Verdict::Keep;
        }
        let mut voters = members.all_voters().filter_map(|id| members.host_of(id));
        if let Some(host) = voters.find(|host| self.has_changed(*host)) {
            return Verdict::Refuse(format!(
                "host {host} has changed its data directory, so group {group} may not be the one that was exported"
            ));
        }
        let is_same_or_behind = current.change_id <= members.change_id && may_precede(current, members);
        if have_other_stores(members, current) || (!is_same_or_behind && current.change_id <= entry.index) {
            return Verdict::Refuse(format!("the members of group {group} show another history than its export"));
        }
        match is_same_or_behind && !is_blocked(members, has_stayed) {
            true => {
                Verdict::Refuse(format!("the export of group {group} cannot be confirmed until more of its voters run"))
            }
            false => Verdict::Renew,
        }
    }
}

/// Why the export of a group's earlier epoch cannot be kept.
pub(super) fn superseded(group: GroupId) -> String {
    format!("group {group} has been recovered, imported or restored since it began")
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::{RealDisk, SharedDisk};
    use std::path::Path;
    use std::sync::Arc;

    #[test]
    fn version_1_shows_which_host_has_changed_its_store() {
        let disk: SharedDisk = Arc::new(RealDisk);
        let dir = BackupDir::new(&disk, &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"));
        let stores = SeenStores::read(&dir).expect("a valid file");
        assert_eq!([1, 2, 3].map(|host| stores.has_changed(HostId(host))), [false, true, false]);
        assert_eq!(envelope::encode(MAGIC, VERSION, &stores.seen).ok(), dir.read_file(FILE).ok());
    }
}
