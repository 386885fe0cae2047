//! Disaster recovery: a group continues from an export that is imported on stopped hosts, with one member left out.
//!
//! After a run has converged, one group is exported. In half of the runs it then takes more writes, which the import
//! discards. All hosts stop, and the export is imported on all members but one. Sometimes a first attempt crashes
//! half-way, and may not be repeated if enough other members remain. The omitted member restarts with its old data, in
//! an ended epoch. In half of the runs faults then resume for a few seconds under full load. In most runs its data is
//! finally removed and a new member joins on its host.
//!
//! Checks:
//! - Imported replicas start at the export's position, in the next epoch, with its members.
//! - They make progress with equal state, during and after faults.
//! - The omitted member decides nothing, and is always notified that its epoch has ended.
//! - The new member becomes a voter with the same state.

use crate::env::placement::Placed;
use crate::swarm::Swarm;
use crate::world::World;
use longboat::driven::import_into;
use longboat::{Import, InitialMembers};
use longboat_engine::SnapshotOptions;
use longboat_engine::SnapshotOutcome;
use longboat_io::sim::SimDisk;
use longboat_logdb::{GroupState, SharedLog};
use longboat_raft::Rng;
use longboat_raft::{ConfigChange, GroupEpoch, GroupId, HostId, Index, LogPos, Promotion, ReplicaId, sometimes};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{Pending, RequestError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

const SECOND: u64 = 1_000_000_000;
/// The timeout of an export, in nanoseconds.
const EXPORT_NANOS: u64 = 20 * SECOND;
/// The omitted member must learn within this time that its epoch has ended, in nanoseconds.
const NOTIFIED_NANOS: u64 = 45 * SECOND;
/// The omitted member's data must be removed within this time, in nanoseconds.
const REMOVED_NANOS: u64 = 20 * SECOND;
/// The timeout for adding the new member, in nanoseconds.
const ADDED_NANOS: u64 = 10 * SECOND;
/// How long a group takes more writes after its export, in nanoseconds.
const MORE_NANOS: u64 = 2 * SECOND;
/// How long faults resume after the import, in nanoseconds.
const FAULTS_NANOS: u64 = 5 * SECOND;
/// The interval between mid-frame connection resets during those faults, in nanoseconds.
const RESET_INTERVAL_NANOS: u64 = SECOND / 2;
/// The maximum number of disk mutations before a first import attempt crashes.
const CRASH_AFTER_MAX: u64 = 60;

/// The export to import, and where to import it.
struct Plan {
    group: GroupId,
    at: Index,
    files: Vec<(PathBuf, Vec<u8>)>,
    dir: PathBuf,
    /// The members of the imported group, by host.
    members: BTreeMap<HostId, ReplicaId>,
    /// The omitted member.
    straggler: Option<(HostId, ReplicaId)>,
}

impl Swarm {
    /// Ends some runs without operators with an import.
    pub fn draw_import(&mut self, rng: &mut Rng) {
        let drawn = rng.chance(400);
        self.imports = drawn && !self.operations.is_on();
    }
}

impl World {
    /// Exports and imports one group, and checks that it recovers.
    pub(crate) fn import_one(&mut self) {
        let swarm = Arc::clone(&self.around.swarm);
        let group = self.plan.rng_mut().pick(&swarm.groups).0;
        let Some(plan) = self.export_all(group) else { return };
        self.around.oracle.exported(group);
        if self.plan.rng_mut().chance(500) {
            self.write_more();
        }
        if self.around.oracle.is_violated() {
            return;
        }
        let (hosts, restart) = (self.hosts.len() as u64, self.now().plus_nanos(SECOND));
        for id in (1..=hosts).map(HostId) {
            self.stop(id, false, restart.nanos_since(self.now()));
        }
        self.say(|_| {
            format!("group {group}: imported at {} on {:?}, without {:?}", plan.at, plan.members, plan.straggler)
        });
        let mut found = BTreeMap::new();
        self.clients.sessions.forget(group);
        self.clients.order.iter_mut().for_each(|order| order.forget(group));
        // At most one import may stay incomplete, so that a quorum has the group's state.
        let mut may_be_left = plan.members.len() > 2;
        for host in plan.members.keys() {
            match self.import_on(*host, &plan, &mut may_be_left) {
                Ok(state) => drop(found.insert(*host, state)),
                Err(error) => {
                    return self
                        .around
                        .oracle
                        .violate(format!("group {group}: the import on host {host} failed: {error}"));
                }
            }
        }
        self.around.oracle.imported(group, plan.at, &plan.members, &found, plan.straggler);
        self.clients.expect_progress();
        self.check_restart(&plan);
    }

    /// Exports an idle group and plans its import. `None` if the group is unsuitable or the export fails.
    fn export_all(&mut self, group: GroupId) -> Option<Plan> {
        let members = self.around.oracle.members(group);
        let plain = !members.is_joint() && members.learners.is_empty() && members.witnesses.is_empty();
        let mut by_host: BTreeMap<HostId, ReplicaId> = BTreeMap::new();
        for (replica, member) in &members.hosts {
            by_host.insert(member.host, *replica);
        }
        if !plain || by_host.len() != members.voters.len() {
            return None;
        }
        let hosts: Vec<HostId> = by_host.keys().copied().collect();
        let host = *self.plan.rng_mut().pick(&hosts);
        let dir = PathBuf::from("/data/import");
        self.hosts[host.0 as usize - 1].disk.process().create_dir_all(&dir).ok()?;
        let by = self.now_at(host).plus_nanos(EXPORT_NANOS);
        let mut pending = self.replica(host, group)?.enqueue_snapshot(SnapshotOptions::export_to(&dir), by).ok()?;
        let mut done = None;
        let until = self.now().plus_nanos(EXPORT_NANOS + SECOND);
        self.run_until(until, |_| {
            done = poll(&mut pending);
            done.is_some()
        });
        let Some(Ok(SnapshotOutcome::Exported { index: at, dir })) = done else { return None };
        // The oracle treats its current state as the export's, so nothing may have been committed since.
        if self.around.oracle.last_applied(group) != at || self.clients.open() > 0 {
            return None;
        }
        let disk = &self.hosts[host.0 as usize - 1].disk;
        let below = disk.files().into_iter().filter(|path| path.starts_with(&dir));
        let files = below.map(|path| (path.clone(), disk.contents(&path).expect("just listed"))).collect();
        let mut straggler = None;
        if hosts.len() > 1 && self.plan.rng_mut().chance(800) {
            let host = *self.plan.rng_mut().pick(&hosts);
            straggler = by_host.remove(&host).map(|replica| (host, replica));
        }
        Some(Plan { group, at, files, dir, members: by_host, straggler })
    }

    /// Runs more client requests, and waits until the cluster has converged again.
    fn write_more(&mut self) {
        self.busy = true;
        self.run_until(self.now().plus_nanos(MORE_NANOS), |_| false);
        self.busy = false;
        self.clients.expect_progress();
        self.progress();
        self.come_to_rest(self.now());
    }

    /// Imports on one host and returns the stored state. If `may_be_left`, a crashed import may stay incomplete, which
    /// clears the flag.
    fn import_on(&mut self, host: HostId, plan: &Plan, may_be_left: &mut bool) -> Result<GroupState, String> {
        let (seed, crash_after) = (self.plan.rng_mut().next(), self.plan.rng_mut().below(2 * CRASH_AFTER_MAX));
        let now = self.now();
        let world = &self.around.swarm;
        let host = &self.hosts[host.0 as usize - 1];
        // An import blocks on the disk while nothing else runs, so its operations must complete at once.
        host.disk.set_now(now);
        host.disk.set_delays(0, 0);
        copy(&host.disk, plan).map_err(|e| format!("copy: {e}"))?;
        let store_seed = host.store_seed();
        let once = || import_once(&host.disk, host.id, plan, world, store_seed);
        if crash_after < CRASH_AFTER_MAX {
            host.disk.stop_after(crash_after);
            let died = once().is_err();
            sometimes!(died, "import-died-half-way");
            host.disk.reseed(seed);
            if died && crash_after % 2 == 0 {
                host.disk.power_loss()
            } else {
                host.disk.kill()
            }
            copy(&host.disk, plan).map_err(|e| format!("copy: {e}"))?;
        }
        let delays = world.disk();
        let stored_state = || stored_state(&host.disk, host.id, plan, world, store_seed);
        let is_incomplete =
            |state: &GroupState| state.snapshot.is_none() && state.bootstrap.membership.hosts.is_empty();
        if let Some(state) = stored_state()?.filter(|state| *may_be_left && is_incomplete(state)) {
            *may_be_left = false;
            sometimes!("import-left-half-way");
            host.disk.set_delays(delays.latency_nanos, delays.jitter_nanos);
            return Ok(state);
        }
        once()?;
        let state = stored_state()?.ok_or("no replica found")?;
        host.disk.set_delays(delays.latency_nanos, delays.jitter_nanos);
        if state.bootstrap.epoch == GroupEpoch(0) || state.start.index != plan.at {
            return Err(format!("{state:?} has epoch 0, or does not belong to {}", plan.at));
        }
        Ok(state)
    }

    /// Checks, as the hosts restart, that the group makes progress and that the omitted member stops.
    fn check_restart(&mut self, plan: &Plan) {
        let group = plan.group;
        for host in plan.members.keys() {
            let placed = self.hosts[host.0 as usize - 1].replicas.get_mut(&group);
            placed.expect("a member is placed").imported = true;
        }
        self.left_out = plan.straggler.map(|(host, _)| (group, host));
        // Draw from a copy of the generator, so that runs without further faults keep their sequence.
        if self.plan.rng_mut().clone().fork().chance(500) {
            self.progress();
            self.run_under_faults();
        }
        if let Some((host, replica)) = plan.straggler {
            let until = self.now().plus_nanos(NOTIFIED_NANOS);
            let told = self.run_until(until, |w| {
                w.replica(host, group).is_some_and(|shared| shared.refusal() == Some(RequestError::Superseded))
            });
            if !told && !self.around.oracle.is_violated() {
                let what = self.describe(group);
                self.around.oracle.violate(format!(
                    "group {group}: {replica} on host {host} was not notified that its epoch has ended: {what}"
                ));
                return;
            }
            sometimes!("import-with-a-straggler");
            self.hosts[host.0 as usize - 1].replicas.remove(&group);
            self.left_out = None;
        }
        sometimes!("group-imported");
        self.progress();
        self.come_to_rest(self.now());
        let joins = plan.straggler.filter(|_| self.plan.rng_mut().chance(700));
        if let Some((host, former)) = joins.filter(|_| !self.around.oracle.is_violated()) {
            self.replace_omitted_member(group, host, former);
        }
    }

    /// Resumes the client load and the run's transient and network faults for a while, then heals them.
    fn run_under_faults(&mut self) {
        let (now, network) = (self.now(), self.around.swarm.network);
        let ends = now.plus_nanos(FAULTS_NANOS);
        self.say(|_| "-- faults begin again --".to_owned());
        self.around.network.set_faults(network);
        self.plan.begin_again(now, ends);
        self.busy = true;
        while self.now() < ends && !self.around.oracle.is_violated() {
            let next = self.now().plus_nanos(RESET_INTERVAL_NANOS).min(ends);
            self.run_until(next, |_| false);
            // A random reset rarely hits a partly received frame, so wait for one.
            self.run_until(ends, |w| w.around.network.in_mid_frame().is_some());
            if let Some((one, other)) = self.around.network.in_mid_frame() {
                self.say(|_| format!("the connections between {one} and {other} break in mid-frame"));
                self.around.network.reset(one, other);
                self.plan.strike();
            }
        }
        self.heal();
    }

    /// Removes the omitted member's data and adds a new member, which knows nothing of the import.
    fn replace_omitted_member(&mut self, group: GroupId, host: HostId, former: ReplicaId) {
        let at = host.0 as usize - 1;
        self.hosts[at].replicas.insert(group, Placed { wanted: false, told: true, ..Placed::first(former) });
        self.operator.settling = Some(self.now());
        self.operator.next = self.now();
        self.run_until(self.now().plus_nanos(REMOVED_NANOS), |w| !w.hosts[at].replicas.contains_key(&group));
        let Some((new, member)) = self.place(group, false) else {
            return self
                .around
                .oracle
                .violate(format!("group {group}: the data of {former} on host {host} was not removed"));
        };
        // The new replica inherits the former one's state machine storage, which was not cleared.
        self.hosts[member.host.0 as usize - 1].hand_storage_on(group, former, new);
        let members = self.around.oracle.members(group);
        let asked = members.hosts.values().next().expect("a group has members").host;
        let Some(shared) = self.replica(asked, group) else { return };
        let mut change = ConfigChange::add_learner(new, member);
        change.changes[0].promotion = Promotion::WhenCaughtUp;
        self.ask_change(asked, &shared, change, self.now_at(asked).plus_nanos(ADDED_NANOS));
        self.clients.expect_progress();
        self.progress();
        self.come_to_settle(self.now());
        self.come_to_rest(self.now());
    }
}

pub(crate) fn poll(pending: &mut Pending<SnapshotOutcome>) -> Option<Result<SnapshotOutcome, RequestError>> {
    match Pin::new(pending).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

fn copy(disk: &SimDisk, plan: &Plan) -> std::io::Result<()> {
    let disk = disk.process();
    disk.create_dir_all(&plan.dir)?;
    for (path, bytes) in &plan.files {
        if disk.exists(path)? {
            disk.remove_file(path)?;
        }
        disk.create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        disk.create(path)?.write_all_at(bytes, 0)?;
    }
    Ok(())
}

fn import_once(disk: &SimDisk, host: HostId, plan: &Plan, world: &Swarm, seed: u64) -> Result<(), String> {
    let process = disk.process();
    let opened = SharedLog::open(Arc::clone(&process), world.store(host, seed)).map_err(|e| e.to_string())?;
    let store = SnapshotStore::new(Arc::clone(&process), "/data/snapshots".into());
    let members = InitialMembers::voters(plan.members.iter().map(|(host, replica)| (*replica, *host)));
    let import = Import::new(&plan.dir, plan.members[&host], members);
    import_into(opened, &store, &process, host, [import]).map_err(|e| e.to_string())?;
    disk.kill();
    Ok(())
}

/// Reads the group's state from a host's store.
fn stored_state(
    disk: &SimDisk,
    host: HostId,
    plan: &Plan,
    world: &Swarm,
    seed: u64,
) -> Result<Option<GroupState>, String> {
    let opened = SharedLog::open(disk.process(), world.store(host, seed)).map_err(|e| e.to_string())?;
    let state = opened.groups.into_iter().find(|state| state.group == plan.group);
    drop(opened.log);
    disk.kill();
    Ok(state)
}

/// The snapshot position of an imported replica.
pub(crate) fn stands(state: &GroupState) -> LogPos {
    state.snapshot.as_ref().map_or(LogPos::default(), |snapshot| snapshot.meta.pos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::host::SimHost;
    use crate::env::network::Streams;
    use crate::swarm::FaultKind;
    use crate::world::Trace;

    #[test]
    fn imported_group_makes_progress_during_and_after_faults() {
        for seed in 1..=4 {
            let mut rng = Rng::new(seed);
            let mut swarm = Swarm::quiet(&mut rng, 2);
            swarm.faults = vec![FaultKind::Kill, FaultKind::PowerLoss, FaultKind::IsolateLeader, FaultKind::Reset];
            swarm.streams = seed.is_multiple_of(2).then_some(Streams { window_bytes: 4096, garble_permille: 0 });
            swarm.imports = true;
            let mut world = World::with(rng, swarm, Trace::default());
            world.live();
            assert_eq!(world.around.oracle.violation(), None, "seed {seed}");
            let is_imported = |host: &SimHost| host.replicas.values().any(|placed| placed.imported);
            assert!(world.hosts.iter().any(is_imported), "nothing was imported, seed {seed}");
            // The run resumes faults only by chance, so force that here.
            let before = world.counts();
            world.run_under_faults();
            world.progress();
            world.come_to_rest(world.now());
            assert_eq!(world.around.oracle.violation(), None, "seed {seed}");
            let after = world.counts();
            assert!(after.faults > before.faults, "no fault struck, seed {seed}");
            assert!(after.outcomes.writes > before.outcomes.writes + 10, "clients hardly did anything, seed {seed}");
        }
    }
}
