//! Whether the export of an earlier attempt is of the group that has its ID now.
//!
//! A quorum of hosts on wrong directories can begin a group anew, with the same origin, terms and indexes. So an export
//! does not show which of the two it is from, and the backup records the stores on which the hosts ran.

use super::contents::Export;
use super::directory::BackupDir;
use super::inventory::Inventory;
use super::{BackupError, envelope};
use crate::survey::{have_other_stores, may_precede};
use longboat_engine::HostShared;
use longboat_raft::quorum::is_blocked;
use longboat_raft::{HostId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const FILE: &str = "stores";
const MAGIC: &str = "longboat-backup-stores";
const VERSION: u32 = 1;

/// Every store that a host has run on during the backup. Zero stands for a survey that the host has missed.
#[derive(Default)]
pub(super) struct SeenStores {
    seen: BTreeSet<HostStore>,
    /// How many of them the file has.
    saved: usize,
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
    /// Too few of its voters are left to show that the group continues it.
    Renew,
    /// Either it or the running group may have begun anew, so neither may replace the other.
    Refuse(String),
}

impl SeenStores {
    /// A backup that release 0.1.2 or an earlier one began has recorded none.
    pub(super) fn read(dir: &BackupDir) -> Result<Self, BackupError> {
        if !dir.has_file(FILE)? {
            return Ok(Self::default());
        }
        match envelope::decode::<BTreeSet<_>>(MAGIC, VERSION, &dir.read_file(FILE)?) {
            Ok((_, seen)) => Ok(Self { saved: seen.len(), seen }),
            Err(reason) => Err(dir.cannot_resume(format!("its file `{FILE}` is invalid: {reason}"))),
        }
    }

    /// Adds the store that each surveyed host has last presented to `own`.
    pub(super) fn observe(&mut self, own: &HostShared, survey: &Inventory) {
        let is_first = self.seen.is_empty();
        for (host, has_answered) in survey.hosts() {
            if !has_answered || (!is_first && self.of(host).next().is_none()) {
                self.seen.insert(HostStore { host, store: StoreId::ZERO });
            }
            self.seen.insert(HostStore { host, store: own.last_store_of(host) });
        }
    }

    /// Must precede the exports that these stores have served.
    pub(super) fn save(&mut self, dir: &BackupDir) -> Result<(), BackupError> {
        if self.saved != self.seen.len() {
            dir.write_file(FILE, &envelope::encode(MAGIC, VERSION, &self.seen).map_err(std::io::Error::other)?)?;
            self.saved = self.seen.len();
        }
        Ok(())
    }

    fn of(&self, host: HostId) -> impl Iterator<Item = StoreId> {
        let own = self.seen.range(HostStore { host, store: StoreId::ZERO }..);
        own.take_while(move |seen| seen.host == host).map(|seen| seen.store)
    }

    fn has_changed(&self, host: HostId) -> bool {
        self.of(host).filter(|store| !store.is_zero()).count() > 1
    }

    /// Whether every survey has seen the host's replicas, which would have prevented the export of another group.
    fn was_always_there(&self, host: HostId) -> bool {
        !self.has_changed(host) && self.of(host).all(|store| !store.is_zero())
    }

    pub(super) fn judge(&self, Export { entry, members, .. }: &Export, survey: &Inventory) -> Verdict {
        let group = entry.group;
        let Some(current) = survey.members(group, entry.epoch).filter(|_| !entry.stale) else { return Verdict::Keep };
        if let Some(dispute) = survey.dispute(group) {
            return Verdict::Refuse(format!("in group {group}, {}", dispute.reason));
        }
        let has_stayed =
            |id| members.host_of(id).is_some_and(|host| !self.has_changed(host) && survey.is_trusted(group, host, id));
        // One of them is in the quorum that has confirmed the export's barrier.
        if is_blocked(members, has_stayed) && !have_other_stores(members, current) {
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
        let can_confirm = |id| has_stayed(id) && members.host_of(id).is_some_and(|host| self.was_always_there(host));
        match is_same_or_behind {
            true if members.all_voters().any(can_confirm) => Verdict::Keep,
            true => Verdict::Refuse(format!("too few voters of group {group} answer to confirm its export")),
            false if self.seen.iter().all(|seen| self.was_always_there(seen.host)) => Verdict::Keep,
            false => Verdict::Renew,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::{RealDisk, SharedDisk};
    use std::path::Path;
    use std::sync::Arc;

    #[test]
    fn version_1_shows_which_host_has_changed_its_store_or_missed_a_survey() {
        let disk: SharedDisk = Arc::new(RealDisk);
        let dir = BackupDir::new(&disk, &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"));
        let stores = SeenStores::read(&dir).expect("a valid file");
        assert_eq!([1, 2, 3].map(|host| stores.has_changed(HostId(host))), [false, true, false]);
        assert_eq!([1, 2, 3].map(|host| stores.was_always_there(HostId(host))), [true, false, false]);
        assert_eq!(envelope::encode(MAGIC, VERSION, &stores.seen).ok(), dir.read_file(FILE).ok());
    }
}
