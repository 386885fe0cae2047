//! Brings a host into the state in which a fault is injected, and checks that it is still in that state.

use super::{FREE, GROUP, MILLI, Place, SECOND, SILENT_NANOS, aim};
use crate::World;
use crate::env::placement::Placed;
use crate::scenarios::disk_full::leads;
use crate::workload::client::applied_here;
use longboat_engine::GroupShared;
use longboat_raft::{ConfigChange, HostId, Member, Run, StoreId};
use std::sync::Arc;

/// How long the followers' disks stall so that a membership change stays uncommitted, in nanoseconds. It is shorter
/// than an election timeout.
const UNCOMMITTED_NANOS: u64 = 60 * MILLI;
/// The maximum number of snapshot requests made to catch a save in progress.
const SAVES_MAX: u32 = 100;

/// The cluster state in which a fault is injected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scene {
    pub(super) place: Place,
    pub(super) target: HostId,
    leader: HostId,
}

impl Scene {
    /// Runs until the target host is in the state `place`. If `writing`, also waits for a journal write that a power
    /// loss can tear.
    pub(super) fn prepare(world: &mut World, place: Place, seed: u64, writing: bool) -> Self {
        let leading = |w: &World| (1..=3).map(HostId).find(|host| leads(w, *host, GROUP));
        let by = world.now().plus_nanos(10 * SECOND);
        world.run_until(by, |w| leading(w).is_some());
        let leader = leading(world).expect("somebody leads");
        let follower = HostId(leader.0 % 3 + 1);
        let target = match place {
            Place::Leader | Place::Change => leader,
            Place::Joining => FREE,
            Place::Quiesced if !seed.is_multiple_of(2) => leader,
            Place::Follower | Place::Quiesced | Place::Snapshotting => follower,
        };
        let scene = Self { place, target, leader };
        let is_there = |w: &World| scene.holds(w) && (!writing || scene.writes(w));
        match place {
            Place::Joining => scene.add_member(world),
            Place::Change => {
                let until = world.now().plus_nanos(UNCOMMITTED_NANOS);
                world.hosts.iter().filter(|host| host.id != leader).for_each(|host| host.disk.stall_until(until));
                scene.add_member(world);
            }
            Place::Quiesced => world.busy = false,
            Place::Snapshotting => {
                for _ in 0..SAVES_MAX {
                    scene.save(world);
                    let by = world.now().plus_nanos(SECOND / 2);
                    if world.run_until(by, is_there) {
                        break;
                    }
                }
            }
            Place::Leader | Place::Follower => {}
        }
        if !is_there(world) {
            let by = world.now().plus_nanos(20 * SECOND);
            assert!(world.run_until(by, is_there), "seed {seed} does not reach {scene:?}");
        }
        if place == Place::Quiesced {
            // Let the disk writes that quiescing has caused complete.
            let by = world.now().plus_nanos(SILENT_NANOS);
            world.run_until(by, |_| false);
        }
        scene
    }

    /// Whether the target host is in the required state.
    pub(super) fn holds(&self, world: &World) -> bool {
        match self.place {
            Place::Leader => leads(world, self.target, GROUP),
            Place::Follower => leads(world, self.leader, GROUP) && !leads(world, self.target, GROUP),
            Place::Joining => self.is_joining(world),
            Place::Change => self.has_uncommitted_change(world),
            Place::Quiesced => world.awake().is_none(),
            Place::Snapshotting => has_temporary(world, self.target),
        }
    }

    /// Whether the host has a journal write in flight that can be torn.
    fn writes(&self, world: &World) -> bool {
        aim::tearing(&world.hosts[self.target.0 as usize - 1].disk).is_some()
    }

    /// Whether the host is receiving a snapshot of the group, or has one that its state machine has not recovered from
    /// yet.
    fn is_joining(&self, world: &World) -> bool {
        let is_empty = |shared: Arc<GroupShared>| applied_here(&shared).is_zero();
        world.replica(self.target, GROUP).is_some_and(is_empty) && !snapshot_files(world, self.target).is_empty()
    }

    /// Whether the leader has an uncommitted membership change in its log.
    fn has_uncommitted_change(&self, world: &World) -> bool {
        let incarnation = world.hosts[self.leader.0 as usize - 1].incarnation.as_ref();
        let Some(core) = incarnation
            .and_then(|incarnation| incarnation.core(GROUP))
            .filter(|core| core.commit() < core.last().index)
        else {
            return false;
        };
        core.tail_from(core.commit().next()).is_some_and(|runs| runs.iter().any(Run::has_config))
    }

    fn save(&self, world: &mut World) {
        let shared = world.replica(self.target, GROUP).expect("it runs");
        let deadline = world.now_at(self.target).plus_nanos(10 * SECOND);
        world.clients.snapshot(self.target, &shared, deadline);
    }

    /// Requests the addition of a voter on the free host.
    fn add_member(&self, world: &mut World) {
        let new = world.operator.next_replica();
        world.around.oracle.placed(FREE, GROUP, false);
        let free = &mut world.hosts[FREE.0 as usize - 1];
        free.replicas.insert(GROUP, Placed::joining(new, false));
        free.start_wanted(GROUP);
        let shared = world.replica(self.leader, GROUP).expect("it runs");
        let change = ConfigChange::add_voter(new, Member { host: FREE, store: StoreId::ZERO });
        let deadline = world.now_at(self.leader).plus_nanos(10 * SECOND);
        world.ask_change(self.leader, &shared, change, deadline);
    }
}

/// The files of the group's snapshots on this host.
fn snapshot_files(world: &World, host: HostId) -> Vec<String> {
    let within = format!("/data/snapshots/{GROUP}/");
    let files = world.hosts[host.0 as usize - 1].disk.files();
    let names = files.iter().map(|path| path.to_string_lossy().into_owned());
    names.filter(|name| name.starts_with(&within)).collect()
}

/// Whether the host has an unfinished snapshot of the group.
pub(super) fn has_temporary(world: &World, host: HostId) -> bool {
    snapshot_files(world, host).iter().any(|name| name.contains(".tmp/"))
}
