//! Finds the groups whose other voters could not commit without this host, because some lag, have no replica yet, or
//! cannot reach each other.
//!
//! A follower does not know the progress of the other followers, so their hosts are asked. A voter counts towards the
//! quorum once it has applied what the local replica knew to be committed when the check began.

use super::{PAUSE_MIN, counterparts};
use crate::rpc::FanOut;
use crate::survey::{Mesh, Sighting};
use crate::{Node, PendingCluster};
use longboat_engine::{GroupShared, HealthCause, HostHealth, HostShared};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{GroupId, History, HostId, Index, Membership, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The shortest wait for voters that lag. Under load, all voters lag a little.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// How long to wait while no lagging voter advances.
const STALL: Duration = Duration::from_secs(3);
/// How long the voters' hosts may try to call each other.
const LINK_PATIENCE: Duration = Duration::from_secs(1);

/// A group in which this host votes, or is about to.
struct Ballot {
    membership: Arc<Membership>,
    history: History,
    commit: Index,
    /// The other voters that are not known to have applied `commit`: their hosts, and what they have applied.
    behind: Vec<(ReplicaId, HostId, Index)>,
    current: Vec<(ReplicaId, HostId)>,
    /// The pairs of voters in which the first has fenced, and so ignores, the second.
    fences: BTreeSet<(ReplicaId, ReplicaId)>,
}

/// Resolves to the `selected` groups that have no quorum of caught-up voters on other hosts. Waits up to `timeout` for
/// voters that are catching up.
pub fn groups_at_risk(
    node: &Arc<Node>,
    selected: impl Fn(GroupId) -> bool,
    timeout: Duration,
) -> PendingCluster<Vec<GroupId>> {
    let host = node.host();
    let running = host.registry.running().into_iter().filter(|replica| selected(replica.group));
    let mut ballots: BTreeMap<_, _> = running.filter_map(|own| Some((own.group, Ballot::of(host, &own)?))).collect();
    let task = Arc::clone(node);
    node.run(async move {
        let rpc = task.rpc();
        let (deadline, mut stalled_at) = (rpc.after(timeout.max(WAIT_MIN)), rpc.after(STALL));
        loop {
            let began = rpc.now();
            if poll_voters(&task, &mut ballots).await {
                stalled_at = rpc.after(STALL);
            }
            // This host's replica of the group may have stopped or moved away meanwhile.
            ballots.retain(|group, _| task.host().group(*group).is_some());
            if ballots.is_empty() || began >= deadline.min(stalled_at) {
                return Ok(ballots.into_keys().collect());
            }
            let elapsed = Duration::from_nanos(rpc.now().nanos_since(began));
            task.sleep(elapsed.min(rpc.until(deadline)).max(PAUSE_MIN)).await?;
        }
    })
}

/// Asks the hosts of the voters that are behind, and drops the groups that have a quorum. Returns whether a voter
/// advanced.
async fn poll_voters(node: &Node, ballots: &mut BTreeMap<GroupId, Ballot>) -> bool {
    let mut hosts: BTreeSet<_> = ballots.values().flat_map(|ballot| &ballot.behind).map(|(_, host, _)| *host).collect();
    hosts.retain(|host| will_vote(node.host().health_of(*host)));
    let current = ballots.values().flat_map(|ballot| &ballot.current).map(|(_, host)| *host);
    let mesh = Mesh::ask(node, current.chain(hosts.iter().copied()).collect(), LINK_PATIENCE, true).await;
    ballots.retain(|_, ballot| !ballot.has_quorum(&mesh));
    let (mut replies, mut has_advanced) = (FanOut::new(hosts, |host| counterparts(node, host)), false);
    while !ballots.is_empty()
        && let Some((host, reply)) = replies.next().await
    {
        match reply {
            // The peer's drain notice may still be on the way. Each host drains before it asks, so of two draining
            // hosts, one sees the other.
            Ok(report) if report.facts.is_draining || !will_vote(report.facts.health) => {}
            Ok(report) => {
                for other in report.sightings(host).filter(Sighting::runs) {
                    has_advanced |= ballots.get_mut(&other.row.group).is_some_and(|ballot| ballot.record(other));
                }
            }
            Err(_) => {}
        }
        ballots.retain(|_, ballot| !ballot.has_quorum(&mesh));
    }
    has_advanced
}

/// Whether a host in this state can be relied on to acknowledge entries.
fn will_vote(health: HostHealth) -> bool {
    !health.is_unfit() && health.cause() != Some(HealthCause::Draining)
}

impl Ballot {
    fn of(host: &HostShared, own: &GroupShared) -> Option<Self> {
        let (mut membership, fenced) = (own.membership(), host.hosted_replica(own.group)?.fenced);
        // This replica's promotion can follow at any moment.
        if let Some(replaced) = membership.promotions.get(&own.replica).copied() {
            let voters = &mut Arc::make_mut(&mut membership).voters;
            voters.retain(|voter| Some(*voter) != replaced);
            voters.insert(own.replica);
        }
        let others = membership.all_voters().filter(|id| *id != own.replica && !fenced.contains(id));
        let behind = others.filter_map(|id| Some((id, membership.host_of(id)?, Index::ZERO))).collect();
        let (history, commit) = (own.history(), own.published.commit());
        let (current, fences) = Default::default();
        membership.is_voter(own.replica).then_some(Self { membership, history, commit, behind, current, fences })
    }

    /// Records the progress of a replica. Returns whether it is a voter that has advanced.
    fn record(&mut self, Sighting { host, row: other, shape }: Sighting<'_>) -> bool {
        let history = other.history();
        let is_same_group = history.epoch() == self.history.epoch() && !history.conflicts_with(self.history);
        let voter = self.behind.iter_mut().find(|(id, on, _)| (*id, *on) == (other.replica, host));
        let Some((_, _, applied)) = voter.filter(|_| is_same_group) else { return false };
        let has_advanced = std::mem::replace(applied, other.applied) < other.applied;
        if other.applied >= self.commit {
            self.fences.extend(shape.fenced.iter().map(|id| (other.replica, *id)));
            self.count(host);
        }
        has_advanced
    }

    /// Marks the voter on `host` as caught up.
    fn count(&mut self, host: HostId) {
        self.current.extend(self.behind.extract_if(.., |(_, on, _)| *on == host).map(|(id, on, _)| (id, on)));
    }

    /// Whether a caught-up voter that can lead is connected to a quorum of caught-up voters.
    fn has_quorum(&self, mesh: &Mesh) -> bool {
        self.current.iter().filter(|(id, _)| !self.membership.is_witness(*id)).any(|(own, leader)| {
            let follows = |id| self.current.iter().any(|(voter, host)| *voter == id && mesh.works(*leader, *host));
            let is_fenced = |id| self.fences.contains(&(*own, id)) || self.fences.contains(&(id, *own));
            !is_blocked(&self.membership, |id| !follows(id) || is_fenced(id))
        })
    }
}
