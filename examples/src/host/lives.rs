//! Keeps clients' keys from a group that has been restored or recovered, until it has been compared with the others.
//!
//! Invariant: a client gets a result only from a group's first epoch, or from one that the host had
//! [reconciled](super::reconcile) before it sent the request. The result's [stamp](crate::kv::Stamp) proves that.
//!
//! A write that reaches another epoch has an unknown outcome. To make that rare, the host also asks for a group's epoch
//! before a request, if the group has failed or has not answered for a moment.

use super::cluster::Cluster;
use super::epochs::Epochs;
use super::reconcile::LEVEL;
use crate::server::Failure;
use longboat::{GroupEpoch, GroupId, PlacementError, TimelineId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long after a request that succeeded the next one is sent without asking for the epoch.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The time to ask for a group's epoch.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of stamps that a host remembers for each group.
const STAMPS_MAX: usize = 8;

pub(super) struct Lives {
    dir: PathBuf,
    /// Whether this host began with a replica past its first epoch.
    is_restored: bool,
    state: Mutex<State>,
    /// When the latest request began that a group has answered in an admitted epoch.
    seen: Mutex<BTreeMap<GroupId, Instant>>,
    /// The latest stamps of each group, and the epoch that it was in afterwards.
    stamps: Mutex<BTreeMap<GroupId, Vec<(u64, GroupEpoch)>>>,
    is_wanted: AtomicBool,
    /// Held during a reconciliation.
    pub(super) reconciling: Mutex<()>,
}

struct State {
    /// The epochs of the last complete reconciliation. The data directory records them.
    settled: Epochs,
    /// Those, and the epochs that were undisputed in an incomplete one.
    admitted: Epochs,
    /// Why the last one was incomplete.
    obstacle: Option<String>,
}

impl Lives {
    pub(super) fn load(dir: &Path, timeline: Option<TimelineId>, is_restored: bool) -> Result<Self, String> {
        let settled = Epochs::load(dir, timeline)?;
        Ok(Self {
            dir: dir.to_owned(),
            is_restored,
            state: Mutex::new(State { admitted: settled.clone(), settled, obstacle: None }),
            seen: Mutex::default(),
            stamps: Mutex::default(),
            is_wanted: AtomicBool::new(false),
            reconciling: Mutex::default(),
        })
    }

    pub(super) fn is_restored(&self) -> bool {
        self.is_restored
    }

    pub(super) fn settled(&self) -> Epochs {
        self.state.lock().settled.clone()
    }

    pub(super) fn is_settled(&self, group: GroupId, epoch: GroupEpoch) -> bool {
        self.state.lock().settled.includes(group, epoch)
    }

    /// The latest epoch in which the group may serve.
    pub(super) fn admitted(&self, group: GroupId) -> GroupEpoch {
        self.state.lock().admitted.get(group)
    }

    fn epoch_of(&self, group: GroupId, stamp: u64) -> Option<GroupEpoch> {
        self.stamps.lock().get(&group)?.iter().find(|(known, _)| *known == stamp).map(|(_, epoch)| *epoch)
    }

    fn remember(&self, group: GroupId, stamp: u64, epoch: GroupEpoch) {
        let mut all = self.stamps.lock();
        let stamps = all.entry(group).or_default();
        if stamps.iter().all(|(known, _)| *known != stamp) {
            stamps.insert(0, (stamp, epoch));
            stamps.truncate(STAMPS_MAX);
        }
    }

    /// Lets the groups serve in these epochs.
    pub(super) fn admit(&self, epochs: &Epochs, obstacle: Option<String>) {
        let mut state = self.state.lock();
        state.admitted.include(epochs);
        state.obstacle = obstacle;
    }

    /// Records durably that nothing remains to be done for these epochs.
    pub(super) fn settle(&self, timeline: TimelineId, epochs: &Epochs) -> Result<(), String> {
        let mut settled = self.settled();
        if !settled.covers(epochs) {
            settled.record(&self.dir, timeline, epochs)?;
            self.state.lock().settled = settled;
        }
        Ok(())
    }

    /// Asks for a reconciliation.
    pub(super) fn want(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether one has been asked for since the last call.
    pub(super) fn take_wanted(&self) -> bool {
        self.is_wanted.swap(false, Ordering::Relaxed)
    }

    /// Asks for a reconciliation, and says why this group waits for it.
    pub(super) fn postpone(&self, group: GroupId) -> String {
        self.want();
        let obstacle = self.state.lock().obstacle.as_ref().map_or_else(String::new, |reason| format!(": {reason}"));
        format!("group {group} was restored or recovered, and has yet to be compared with the others{obstacle}")
    }

    /// Records the outcome of a request that began at `begun`.
    pub(super) fn note(&self, group: GroupId, begun: Instant, has_succeeded: bool) {
        let mut seen = self.seen.lock();
        if !has_succeeded {
            seen.remove(&group);
        } else if let Some(at) = seen.get_mut(&group).filter(|at| begun < **at + SILENCE_MAX) {
            *at = begun.max(*at);
        }
    }
}

impl Cluster {
    /// Whether keys may go to this group without [`Cluster::check_life`].
    pub(super) fn is_admitted(&self, group: GroupId, now: Instant) -> bool {
        let is_recent = self.lives.seen.lock().get(&group).is_some_and(|at| now < *at + SILENCE_MAX);
        // Hosts of release 0.1.0 answer no questions. Their cluster has had neither a split nor an online restore.
        is_recent || !self.lives.is_restored && self.host().finalized_level() == 0
    }

    /// Asks for the group's epoch, and fails unless keys may go to it in that one.
    pub(super) async fn check_life(&self, group: GroupId) -> Result<(), Failure> {
        let begun = Instant::now();
        match self.host().cluster().locate_group(group, LOCATE_TIMEOUT).await {
            Ok(found) if !self.lives.state.lock().admitted.includes(group, found.epoch) => {
                return Err(Failure::Transient(self.lives.postpone(group)));
            }
            Ok(_) | Err(PlacementError::OlderBuild(_)) => {}
            Err(error @ (PlacementError::UnknownGroup(_) | PlacementError::GroupDeleted(_))) => {
                return Err(self.missing(group, &error.to_string()).await);
            }
            Err(error) => return Err(Failure::Transient(format!("group {group}: {error}"))),
        }
        self.lives.seen.lock().insert(group, begun);
        Ok(())
    }

    /// Fails unless a result with this stamp is from the epoch `admitted`, or an earlier one.
    pub(super) async fn check_stamp(
        &self,
        group: GroupId,
        stamp: Option<u64>,
        admitted: GroupEpoch,
        timeout: Duration,
    ) -> Result<(), String> {
        let epoch = match stamp.and_then(|stamp| self.lives.epoch_of(group, stamp)) {
            Some(epoch) => epoch,
            None if stamp.is_none() && self.host().finalized_level() < LEVEL => return Ok(()),
            None => {
                let found = Box::pin(self.host().cluster().locate_group(group, timeout)).await;
                let epoch = found.map_err(|error| format!("group {group}: {error}"))?.epoch;
                if let Some(stamp) = stamp {
                    self.lives.remember(group, stamp, epoch);
                }
                epoch
            }
        };
        if epoch <= admitted { Ok(()) } else { Err(self.lives.postpone(group)) }
    }

    /// The failure of a request to a group that no host has.
    pub(super) async fn missing(&self, group: GroupId, error: &str) -> Failure {
        if self.is_missing_from_backup(group).await {
            Failure::Final(format!("ERR group {group} was not in the restored backup; restore it from another"))
        } else if self.has_catalog() {
            Failure::Transient(format!(
                "{error}; it may have been merged. If LONGBOAT SLOTS still lists it, see `longboat cluster health`, and \
                 restore the group, or delete it and run LONGBOAT RECREATE"
            ))
        } else {
            Failure::Transient(error.to_owned())
        }
    }
}
