//! Acknowledgements are sent in the same system calls as appends, unless that would delay them.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::env::host::Role;
use crate::faults::gray::GrayFault;
use longboat_raft::{GroupId, HostId};
use longboat_transport::{Lane, wire};

const OTHER: HostId = HostId(2);
const THIRD: HostId = HostId(3);

/// A cluster in which each host leads some groups.
fn start() -> Cluster {
    let cluster = Cluster::start(1, 30, |swarm| swarm.preferred = None);
    cluster.world.around.network.listen_in();
    cluster
}

fn led_by(cluster: &Cluster, host: HostId) -> Vec<GroupId> {
    cluster.groups().into_iter().filter(|group| cluster.world.leader_of(*group) == Some(host)).collect()
}

/// Writes to the groups in turn, at their leaders. Returns the frames of acknowledgements from [`LEADER`] to [`OTHER`]
/// on the control lane and on the bulk lane.
fn acks_under_load(cluster: &mut Cluster) -> [usize; 2] {
    cluster.world.around.network.overheard();
    for group in cluster.groups().into_iter().cycle().take(3_000) {
        cluster.propose_via(cluster.world.leader_of(group).expect("it has a leader"), group, 0);
        cluster.pass(MILLI / 50);
    }
    let mut frames = cluster.world.around.network.overheard();
    frames.retain(|it| (it.from, it.to) == (LEADER, OTHER) && wire::is_control(&it.frame));
    [Lane::Control, Lane::Bulk].map(|lane| frames.iter().filter(|it| it.lane == lane).count())
}

/// In the second half of the scenario, a large append fills the bulk lane, and acknowledgements must not queue behind
/// it.
pub fn acknowledgements_share_the_bulk_lane_only_while_it_is_clear() {
    let mut cluster = start();
    let [_, shared] = acks_under_load(&mut cluster);
    assert!(shared > 0, "no acknowledgement has shared a frame");
    cluster.pass(SECOND);
    cluster.world.around.network.set_bandwidth(LEADER, OTHER, MIB);
    cluster.propose(led_by(&cluster, LEADER)[0], MIB / 2);
    cluster.pass(MILLI);
    let [alone, shared] = acks_under_load(&mut cluster);
    cluster.pass(5 * SECOND);
    let late = cluster.world.around.network.overheard().into_iter().filter(|it| (it.from, it.to) == (LEADER, OTHER));
    let (late_shared, late_alone): (Vec<_>, Vec<_>) =
        late.filter(|it| wire::is_control(&it.frame)).partition(|it| it.lane == Lane::Bulk);
    assert!(alone + late_alone.len() > 0, "nothing was acknowledged");
    cluster.finish(&[("acknowledgements behind appends", (shared + late_shared.len()) as u64, 0)]);
}

/// The only follower's step worker stalls while the entries are being synced.
pub fn acknowledgements_do_not_wait_for_a_stalled_worker() {
    let mut cluster = start();
    let groups = led_by(&cluster, OTHER);
    cluster.world.inject(GrayFault::HungDisk(THIRD), SECOND / 4);
    cluster.world.inject(GrayFault::HungDisk(LEADER), 20 * MILLI);
    cluster.world.clients.expect_progress();
    groups.iter().for_each(|group| cluster.propose_via(OTHER, *group, 0));
    cluster.pass(10 * MILLI);
    cluster.world.inject(GrayFault::StuckWorker(LEADER, Role::Step(0)), SECOND / 4);
    let wait_ms = cluster.wait("the writes commit", |w| groups.iter().all(|group| w.clients.has_progressed(*group)));
    cluster.pass(SECOND);
    cluster.finish(&[("wait in ms", wait_ms, 30)]);
}
