//! Data loss on a host, and the operator's replacement of the affected replicas.
//!
//! - A *wiped* host starts with an empty directory, sometimes with its former replica IDs. Peers must fence these
//!   replicas.
//! - A *rolled-back* host starts from an old copy of its directory. It must learn this from its peers, and is then
//!   wiped.
//! - A *corrupt* journal has one byte changed while the process is down. The store may refuse to open. If it opens, it
//!   must recover everything except quarantined groups, which stay quarantined until their data is removed. Later the
//!   host is wiped, as after a scrub, or only its quarantined replicas are replaced under new IDs.
//!
//! No second host loses data until the replacements have taken over, and every group with a voter on the affected host
//! has two voters elsewhere. This module must not depend on how the engine detects the loss.

use crate::env::placement::Placed;
use crate::swarm::{FaultKind, Swarm};
use crate::workload::client::Asked;
use crate::workload::operator::Operations;
use crate::world::World;
use longboat_engine::{AdminRequest, PeerFile, PeerStores, Replacement, STORE_NOT_KNOWN};
use longboat_logdb::GroupState;
use longboat_raft::Rng;
use longboat_raft::{ConfigChange, GroupId, HostId, Index, Member, Membership, ReplicaId, StoreId, Time, sometimes};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const MILLI: u64 = 1_000_000;
/// The maximum time between copying a directory and rolling back to the copy, in milliseconds.
const COPY_MILLIS_MAX: u64 = 8_000;
/// The maximum time that a host runs with a corrupt journal, in milliseconds.
const CORRUPT_MILLIS_MAX: u64 = 3_000;
/// The maximum time that a wiped host runs with its former replica IDs, in milliseconds.
const UNNOTICED_MILLIS_MAX: u64 = 2_000;
/// How long the operator waits for a replacement, in nanoseconds.
const REPLACE_NANOS: u64 = 3_000_000_000;
/// How many records a copy may hold beyond the position known to be durable when it was taken.
const RECORDS_IN_FLIGHT: u64 = 2;
/// The magic bytes of a journal record.
const RECORD_MAGIC: &[u8; 4] = b"LBRC";
const BLOCK: usize = 4096;
/// The bit that simulated corruption flips.
pub(crate) const FLIPPED: u8 = 0x10;

/// The corruption state of a host's journal, which determines the failures allowed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Corruption {
    /// The journal is intact.
    None,
    /// The store has not opened since the corruption. It may refuse to open, or quarantine groups.
    Unseen,
    /// The store has opened since, and its quarantined groups are lost. If there are none, the damage is in unread
    /// data: obsolete records, or entries in an archived segment. Everything else is intact.
    Seen,
}

/// A host that lost its directory, or is about to.
#[derive(Debug)]
pub(crate) struct Loss {
    host: HostId,
    /// Each lost replica, and its replacement once chosen.
    replicas: BTreeMap<GroupId, (ReplicaId, Option<ReplicaId>)>,
    /// The directory was rolled back, which the host must detect.
    put_back: bool,
    /// The data is lost: the host was wiped, or its quarantined replicas were abandoned.
    wiped: bool,
    /// Only the quarantined replicas are replaced, and the host keeps its directory.
    quarantine_only: bool,
    /// The wiped host runs with its former replica IDs until this time.
    unnoticed_until: Option<Time>,
}

impl Swarm {
    /// Enables data loss faults in some runs that have no other operators.
    pub fn draw_losses(&mut self, rng: &mut Rng) {
        let safe = self.hosts >= 3 && self.groups.iter().all(|(_, hosts)| hosts.len() >= 3);
        if !safe || self.operations.is_on() || !rng.chance(350) {
            return;
        }
        let kinds = [FaultKind::Wipe, FaultKind::PutBack, FaultKind::Corruption];
        self.faults.extend((0..rng.between(1, 3)).map(|_| *rng.pick(&kinds)));
        self.operations = Operations { every_nanos: rng.between(20, 200) * MILLI, ..Operations::default() };
    }
}

impl World {
    /// Whether every group can tolerate the loss of this host's data now.
    fn may_lose(&self, host: HostId) -> bool {
        let groups = self.around.swarm.groups.iter();
        let spared = groups.map(|(group, _)| self.around.oracle.members(*group)).all(|members| {
            let here = members.hosts.values().any(|m| m.host == host);
            // A permanently fenced member already uses up the one loss that the group can tolerate.
            !members.is_joint() && (!here || (members.voters.len() >= 3 && self.never_believed(&members).is_none()))
        });
        // A replica that is joining on this host may become a member at any moment.
        let joins = |(group, placed): (&GroupId, &Placed)| {
            self.clients.asks(*group) || !self.around.oracle.members(*group).contains(placed.replica)
        };
        let operated = !self.around.swarm.operations.kinds.is_empty();
        let spared = spared && !(operated && self.hosts[self.at(host)].replicas.iter().any(joins));
        spared && self.loss.is_none() && self.operator.settling.is_none() && self.around.swarm.operations.is_on()
    }

    fn at(&self, host: HostId) -> usize {
        host.0 as usize - 1
    }

    fn reserve(&mut self, host: HostId, put_back: bool) {
        let replicas = self.hosts[self.at(host)].replicas.iter();
        let replicas = replicas.map(|(group, placed)| (*group, (placed.replica, None))).collect();
        self.loss =
            Some(Loss { host, replicas, put_back, wiped: false, quarantine_only: false, unnoticed_until: None });
    }

    /// Wipes the host's directory, if the groups can tolerate that.
    pub(crate) fn wipe(&mut self, host: HostId) {
        if self.may_lose(host) {
            self.reserve(host, false);
            self.lose(host);
        }
    }

    /// Copies the host's directory. Returns the time at which to roll back to the copy.
    pub(crate) fn copy_directory(&mut self, host: HostId, now: Time) -> Option<Time> {
        let at = self.at(host);
        let standing = self.hosts[at].incarnation.as_ref()?.own_standing();
        let disk = self.hosts[at].disk.fork();
        disk.kill();
        // Only files are copied, not armed sync failures or space limits.
        disk.clear_faults();
        disk.lift_limits();
        self.hosts[at].copy = Some((disk, standing));
        self.around.oracle.copy(host);
        Some(now.plus_nanos(self.plan_rng().magnitude(200, COPY_MILLIS_MAX) * MILLI))
    }

    /// Rolls the directory back to its copy, provided that every peer has seen a later position of the host's store and
    /// so can detect the rollback.
    pub(crate) fn put_back(&mut self, host: HostId) {
        let at = self.at(host);
        let Some((disk, copied)) = self.hosts[at].copy.take() else { return };
        let store = self.hosts[at].store;
        let members = self.hosts[at].replicas.keys().map(|group| self.around.oracle.members(*group));
        let met: Vec<HostId> = members.flat_map(|m| m.hosts.into_values().map(|member| member.host)).collect();
        let mut others = self.hosts.iter().filter(|h| h.id != host && met.contains(&h.id));
        let all_know = others.all(|h| {
            // Use the peer's durable knowledge, since it may restart before the host does.
            let known = PeerStores::open(PeerFile::new(h.disk.process(), "/data")).ok().and_then(|s| s.standing(host));
            known.filter(|s| s.store == store).is_some_and(|s| {
                let farther = s.place > copied.place + RECORDS_IN_FLIGHT;
                s.incarnation > copied.incarnation || (s.incarnation == copied.incarnation && farther)
            })
        });
        if met.is_empty() || !all_know || !self.may_lose(host) {
            return;
        }
        self.say(|_| format!("host {host}: its directory is rolled back to record {}", copied.place));
        self.reserve(host, true);
        let nanos = self.plan.downtime_nanos();
        self.stop(host, false, nanos);
        self.clients.exports.retain(|export| export.host != host);
        self.hosts[at].replace_disk(disk);
        self.hosts[at].is_put_back = true;
        self.around.oracle.put_back(host);
    }

    /// Stops the process and corrupts a byte of its journal. Returns the time at which to abandon the damaged data.
    pub(crate) fn corrupt(&mut self, host: HostId, now: Time) -> Option<Time> {
        if !self.stop_for_corruption(host) {
            return None;
        }
        let (path, byte) = self.corruptible(host)?;
        self.rot_at(host, &path, byte);
        Some(now.plus_nanos(self.plan_rng().magnitude(100, CORRUPT_MILLIS_MAX) * MILLI))
    }

    /// Stops the process if the groups can tolerate the loss of its data. Returns whether they can.
    pub(crate) fn stop_for_corruption(&mut self, host: HostId) -> bool {
        let may = self.may_lose(host);
        if may {
            let nanos = self.plan.downtime_nanos();
            self.stop(host, false, nanos);
        }
        may
    }

    /// Picks a journal file and an offset in it at which corruption is detectable.
    pub(crate) fn corruptible(&mut self, host: HostId) -> Option<(PathBuf, usize)> {
        let at = self.at(host);
        let (path, places) = self.hosts[at].corruptible(self.plan.rng_mut())?;
        Some((path, *self.plan.rng_mut().pick(&places)))
    }

    /// Corrupts one byte of a stopped host's journal.
    pub(crate) fn rot_at(&mut self, host: HostId, path: &Path, byte: usize) {
        let at = self.at(host);
        self.say(|_| format!("host {host}: byte {byte} of {} is corrupted", path.display()));
        self.hosts[at].disk.damage(path, |bytes| bytes[byte] ^= FLIPPED).expect("just listed");
        self.hosts[at].corrupt = Corruption::Unseen;
        self.reserve(host, false);
    }

    /// Stops a host and corrupts a byte of one of its snapshots. It is always the same host, so that peers can supply
    /// the state if it has no intact snapshot.
    pub(crate) fn rot_snapshot(&mut self) -> bool {
        self.rot_snapshot_of(self.around.swarm.worn_host(), "/snapshots/")
    }

    /// Stops the host and corrupts a byte of a snapshot file whose path contains `within`.
    pub(crate) fn rot_snapshot_of(&mut self, host: HostId, within: &str) -> bool {
        let at = self.at(host);
        let disk = &self.hosts[at].disk;
        let is_snapshot = |path: &PathBuf| {
            let path = path.to_string_lossy();
            path.contains(within) && !path.contains(".tmp")
        };
        let size = |path: &PathBuf| disk.contents(path).map_or(0, |bytes| bytes.len());
        let files = disk.files().into_iter().filter(is_snapshot).map(|path| (size(&path), path));
        let files: Vec<(usize, PathBuf)> = files.filter(|(size, _)| *size > 0).collect();
        if files.is_empty() {
            return false;
        }
        let (size, path) = self.plan_rng().pick(&files).clone();
        let byte = self.plan_rng().below(size as u64) as usize;
        let nanos = self.plan.downtime_nanos();
        self.say(|_| format!("host {host}: byte {byte} of {} is corrupted", path.display()));
        self.stop(host, false, nanos);
        sometimes!("snapshot-file-corrupted");
        self.hosts[at].disk.damage(&path, |bytes| bytes[byte] ^= FLIPPED).expect("just listed");
        true
    }

    fn plan_rng(&mut self) -> &mut Rng {
        self.plan.rng_mut()
    }

    /// Discards the data of the host that was chosen for a loss: its whole directory, or only its quarantined replicas.
    pub(crate) fn lose(&mut self, host: HostId) {
        let now = self.now();
        let at = self.at(host);
        if self.loss.as_ref().is_none_or(|loss| loss.host != host || loss.wiped) {
            return;
        }
        if self.abandon_quarantined(host) {
            return;
        }
        let as_before = self.operator.rng.chance(300) && self.all_know_store_of(host);
        let until = now.plus_nanos(self.operator.rng.magnitude(50, UNNOTICED_MILLIS_MAX) * MILLI);
        let nanos = self.plan.downtime_nanos();
        self.say(|_| {
            format!("host {host}: its directory is lost{}", if as_before { ", unnoticed by the operator" } else { "" })
        });
        self.stop(host, false, nanos);
        self.clients.exports.retain(|export| export.host != host);
        let fresh = self.operator.rng.next();
        self.hosts[at].wipe(fresh, as_before);
        self.around.oracle.forgot(host);
        let loss = self.loss.as_mut().expect("it is reserved");
        (loss.wiped, loss.unnoticed_until) = (true, as_before.then_some(until));
        sometimes!("host-wiped");
        sometimes!(as_before, "wiped-host-runs-as-before");
    }

    /// Sometimes abandons only the quarantined replicas, so that the host keeps its other groups. Returns whether it
    /// did.
    fn abandon_quarantined(&mut self, host: HostId) -> bool {
        let at = self.at(host);
        let Some(incarnation) = &self.hosts[at].incarnation else { return false };
        let quarantined = incarnation.quarantined();
        // A quarantined replica with an unknown ID can be cleared only by wiping the directory.
        if quarantined.is_empty() || quarantined.iter().any(|q| q.replica.is_none()) || !self.operator.rng.chance(700) {
            return false;
        }
        self.say(|_| format!("host {host}: abandoning the quarantined replicas {quarantined:?}"));
        let loss = self.loss.as_mut().expect("it is reserved");
        loss.replicas.retain(|group, _| quarantined.iter().any(|q| q.group == *group));
        (loss.wiped, loss.quarantine_only) = (true, true);
        sometimes!("quarantined-replica-replaced");
        true
    }

    /// Whether this host has lost its data, or is about to.
    pub(crate) fn is_reserved(&self, at: usize) -> bool {
        self.loss.as_ref().is_some_and(|loss| self.at(loss.host) == at)
    }

    /// Whether this host's quarantined replicas were abandoned.
    pub(crate) fn is_mended(&self, host: HostId) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.host == host && loss.quarantine_only)
    }

    /// Whether every other host has durably recorded this host's store ID.
    fn all_know_store_of(&self, host: HostId) -> bool {
        let store = self.hosts[self.at(host)].store.0.to_le_bytes();
        let mut others = self.hosts.iter().filter(|h| h.id != host);
        others.all(|h| {
            let peers = h.disk.contents(&PathBuf::from("/data/peers")).unwrap_or_default();
            peers.windows(store.len()).any(|bytes| bytes == store)
        })
    }

    /// Wipes a host whose store did not open, and replaces the lost replicas group by group.
    pub(crate) fn tend_losses(&mut self, now: Time) {
        let Some(loss) = &self.loss else { return };
        let (host, at) = (loss.host, self.at(loss.host));
        if self.hosts[at].is_refused || (self.hosts[at].corrupt != Corruption::None && self.operator.settling.is_some())
        {
            self.lose(host);
        }
        if self.loss.as_ref().is_some_and(|loss| !loss.wiped) {
            return;
        }
        let unnoticed_until = self.loss.as_ref().and_then(|loss| loss.unnoticed_until);
        if unnoticed_until.is_some_and(|until| until <= now || self.operator.settling.is_some()) {
            self.restart_empty(host);
        }
        let groups: Vec<GroupId> = self.loss.as_ref().expect("just seen").replicas.keys().copied().collect();
        for group in groups {
            self.replace_lost(group, at);
        }
        if self.loss.as_ref().is_some_and(|loss| loss.replicas.is_empty()) {
            self.loss = None;
            // From now on no corruption is expected on this host, including in the replacement replicas.
            self.hosts[at].corrupt = Corruption::None;
        }
    }

    /// Restarts a wiped host without replicas, as an operator would after noticing the loss.
    fn restart_empty(&mut self, host: HostId) {
        let (at, nanos) = (self.at(host), self.plan.downtime_nanos());
        self.say(|_| format!("host {host}: restarts without replicas"));
        self.stop(host, false, nanos);
        self.clients.exports.retain(|export| export.host != host);
        let fresh = self.operator.rng.next();
        self.hosts[at].wipe(fresh, false);
        self.around.oracle.forgot(host);
        self.loss.as_mut().expect("it is lost").unnoticed_until = None;
    }

    fn replace_lost(&mut self, group: GroupId, at: usize) {
        let loss = self.loss.as_ref().expect("somebody is lost");
        let (old, new) = loss.replicas[&group];
        let members = self.around.oracle.members(group);
        if !members.contains(old) {
            // Another host may lose data only once a remaining member knows that the removal is final.
            if !members.removed.contains(&old) || self.removal_is_final(group, members.change_id) {
                self.loss.as_mut().expect("just seen").replicas.remove(&group);
            }
            return;
        }
        if self.hosts[at].incarnation.is_none() || loss.unnoticed_until.is_some() {
            return;
        }
        let host = loss.host;
        // The quarantined data must be removed first.
        if self.hosts[at].replicas.get(&group).is_some_and(|placed| placed.corrupted) {
            return;
        }
        // The new replica may have become a voter alongside the old one.
        if !members.voters.contains(&old) || new.is_some_and(|new| members.voters.contains(&new)) {
            return self.remove_lost(group, at, old);
        }
        let new = match new {
            Some(new) => new,
            None => {
                let new = self.operator.next_replica();
                self.around.oracle.placed(host, group, false);
                self.hosts[at].replicas.insert(group, Placed::joining(new, false));
                self.loss.as_mut().expect("just seen").replicas.insert(group, (old, Some(new)));
                new
            }
        };
        if self.clients.asks(group) {
            return;
        }
        // A new member is recorded with the store ID that the requesting host knows for the member's host. So send the
        // request from a host that knows the current store ID.
        let store = self.hosts[at].store;
        let knows = |h: &HostId| {
            let incarnation = self.hosts[self.at(*h)].incarnation.as_ref();
            incarnation.and_then(|l| l.standing_of(host)).is_some_and(|s| s.store == store)
        };
        let others: Vec<HostId> = self.hosts_of(group).into_iter().filter(|h| *h != host && knows(h)).collect();
        if others.is_empty() {
            return;
        }
        let asked = *self.operator.rng.pick(&others);
        let Some(shared) = self.replica(asked, group) else { return };
        let what = Replacement { old, new, member: Member { host, store: StoreId::ZERO } };
        let deadline = self.now_at(asked).plus_nanos(REPLACE_NANOS);
        self.say(|_| format!("group {group}: {new} replaces {old}, which host {host} lost"));
        if let Ok(pending) = shared.request(deadline, |reply| AdminRequest::Replace(what, reply)) {
            let change = Asked::Change { adds: vec![new], removes: vec![old], one_step: false, pending };
            self.clients.ask(asked, group, change);
        }
    }

    /// Finds a member that is permanently fenced, because its host lost the store before the addition committed.
    /// Returns the host's index and the replica.
    pub(crate) fn never_believed(&self, members: &Membership) -> Option<(usize, ReplicaId)> {
        let mut all = members.hosts.iter().map(|(replica, member)| (self.at(member.host), *replica, member.store));
        let was_lost = |at: usize, store| store != STORE_NOT_KNOWN && self.hosts[at].store != store;
        all.find(|(at, _, store)| !store.is_zero() && was_lost(*at, *store)).map(|(at, replica, _)| (at, replica))
    }

    /// Requests the removal of a lost replica without a replacement.
    pub(crate) fn remove_lost(&mut self, group: GroupId, at: usize, old: ReplicaId) {
        let others: Vec<HostId> = self.hosts_of(group).into_iter().filter(|h| self.at(*h) != at).collect();
        if self.clients.asks(group) || others.is_empty() {
            return;
        }
        let asked = *self.operator.rng.pick(&others);
        let Some(shared) = self.replica(asked, group) else { return };
        let deadline = self.now_at(asked).plus_nanos(REPLACE_NANOS);
        self.ask_change(asked, &shared, ConfigChange::remove(old), deadline);
    }

    /// Describes a data loss that has not been repaired yet.
    pub(crate) fn describe_loss(&self) -> Option<String> {
        let loss = self.loss.as_ref()?;
        let unnoticed = loss.put_back && !loss.wiped;
        let what = if unnoticed { "keeps running although its directory was rolled back" } else { "is not replaced" };
        Some(format!("host {} {what}: {loss:?}", loss.host))
    }

    /// Whether some replica knows that the members removed through `change` may stop.
    fn removal_is_final(&self, group: GroupId, change: Index) -> bool {
        let mut cores = self.hosts.iter().filter_map(|h| h.incarnation.as_ref()?.core(group));
        cores.any(|core| core.membership().change_id >= change && core.removed_may_go())
    }

    /// Whether the group is waiting for a lost replica to be replaced.
    pub(crate) fn is_lost(&self, group: GroupId) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.replicas.contains_key(&group))
    }
}

impl crate::env::host::SimHost {
    /// Checks the quarantined groups of a reopened store, and returns the other groups. A quarantined replica counts as
    /// lost, and must stay quarantined until its data is removed.
    pub(crate) fn note_corruption(&mut self, found: &[GroupState]) -> Vec<GroupState> {
        let (quarantined, others): (Vec<_>, Vec<_>) = found.iter().cloned().partition(|s| s.quarantined.is_some());
        let is_quarantined = |group: &GroupId| quarantined.iter().any(|s| s.group == *group);
        let forgotten = self.replicas.iter().find(|(group, placed)| placed.corrupted && !is_quarantined(group));
        let oracle = &self.around.oracle;
        if let Some((group, placed)) = forgotten {
            oracle.violate(format!(
                "host {}: the quarantine of {} in group {group} is forgotten",
                self.id, placed.replica
            ));
        }
        let is_new = |state: &&GroupState| {
            let Some(placed) = self.replicas.get(&state.group) else { return false };
            // A directory that was rolled back may have the quarantine of a replica that has been replaced since.
            let is_of_replaced = self.is_put_back && state.bootstrap.replica != placed.replica;
            !placed.corrupted && !is_of_replaced
        };
        if let Some(state) = quarantined.iter().find(is_new).filter(|_| self.corrupt != Corruption::Unseen) {
            oracle.violate(format!("host {} has lost a part of {state:?}, and nothing was damaged", self.id));
        }
        for state in &quarantined {
            oracle.quarantined(self.id, state.group);
            if let Some(placed) = self.replicas.get_mut(&state.group) {
                placed.corrupted = true;
            }
        }
        if self.corrupt == Corruption::Unseen {
            self.corrupt = Corruption::Seen;
        }
        others
    }

    /// Whether the single corrupt byte may be in entries of this group that have not been read yet.
    pub(crate) fn may_be_unreadable(&self, group: GroupId) -> bool {
        self.corrupt == Corruption::Seen
            && !self.replicas.values().any(|placed| placed.corrupted)
            && !self.unreadable.contains(&group)
    }

    /// Picks a journal file and lists the offsets at which corruption is detectable. Damage to the last durable record
    /// is indistinguishable from a torn write, so that record is excluded. Unsynced records after it do not help, since
    /// a power loss may remove them.
    fn corruptible(&self, rng: &mut Rng) -> Option<(PathBuf, Vec<usize>)> {
        let files: Vec<PathBuf> =
            self.disk.files().into_iter().filter(|path| path.extension().is_some_and(|e| e == "seg")).collect();
        let mut last = (0, PathBuf::new(), 0..0);
        let mut all = Vec::new();
        for path in files {
            let bytes = self.disk.durable_contents(&path).ok()?;
            for at in
                (0..bytes.len().saturating_sub(64)).step_by(BLOCK).filter(|at| bytes[*at..].starts_with(RECORD_MAGIC))
            {
                let word = |from: usize| u64::from_le_bytes(bytes[at + from..at + from + 8].try_into().expect("eight"));
                if word(8) > last.0 {
                    last = (word(8), path.clone(), at..at + word(16) as usize);
                }
            }
            all.push((path, bytes));
        }
        if all.is_empty() {
            return None;
        }
        let (path, bytes) = rng.pick(&all).clone();
        let written = (0..bytes.len()).filter(|at| bytes[*at] != 0 && !(path == last.1 && last.2.contains(at)));
        let written: Vec<usize> = written.collect();
        (!written.is_empty()).then_some((path, written))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::Trace;
    use longboat_logdb::SharedLog;

    #[test]
    fn a_copy_of_a_directory_does_not_have_the_faults_of_its_disk() {
        let mut rng = Rng::new(1);
        let swarm = Swarm::quiet(&mut rng, 2);
        let mut world = World::with(rng, swarm, Trace::default());
        let (host, begun) = (HostId(1), world.now().plus_nanos(1_000 * MILLI));
        world.run_until(begun, |_| false);
        world.hosts[0].fill_disk(0);
        world.hosts[0].fail_sync();
        let now = world.now();
        assert!(world.copy_directory(host, now).is_some(), "its process runs");
        let (copy, _) = world.hosts[0].copy.take().expect("just made");
        let settings = world.around.swarm.store(host, world.hosts[0].store_seed());
        let opened = SharedLog::open(copy.process(), settings).map(|opened| opened.groups.len());
        assert_eq!(opened.map_err(|e| e.to_string()), Ok(2));
    }
}
