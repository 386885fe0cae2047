//! The planner's input: hosts, groups and members as plain data.

use super::{Action, Disk, Step};
use longboat_engine::config::CATALOG_FACTORY;
use longboat_engine::config::RANGE_FACTORY_PREFIX;
use longboat_engine::{HealthCause, HostHealth};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, ReplicaId, ReplicaKind};
use std::collections::{BTreeMap, BTreeSet};

/// The hosts and groups of a cluster. [`Cluster::layout`](crate::Cluster::layout) returns the current layout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Layout {
    /// The hosts. A member's host that is missing here counts as down.
    pub hosts: BTreeMap<HostId, HostLayout>,
    /// The groups.
    pub groups: BTreeMap<GroupId, GroupLayout>,
}

/// A host in a [`Layout`]. The default is a host that is down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostLayout {
    /// The host's failure domain. All hosts without a zone form a single zone.
    pub zone: Option<String>,
    /// Whether the host answers. A host that is down keeps its replicas and gets no more.
    pub up: bool,
    /// Whether the host is being decommissioned, so that all its replicas must move.
    pub leaving: bool,
    /// The machine types for which the host has a factory.
    pub machine_types: BTreeSet<String>,
    /// The health that the host reports. An unhealthy host gets a replica only as a last resort: the replica must move,
    /// and any other host would put too many of the group's replicas in one zone. A host whose only problem is that it
    /// is being drained can get any replica, but is chosen last. Either host keeps the replicas that it has.
    pub health: HostHealth,
    /// The host gets no new replica, not even of the catalog, but keeps a catalog replica that it has.
    pub(crate) refuses_new_replicas: bool,
    /// The host has no factory, and enough other hosts have a factory. The catalog's voters belong on those other
    /// hosts.
    pub(crate) is_front_end: bool,
    /// The hosts to which this host's link is broken.
    pub(crate) cut_off: BTreeSet<HostId>,
    pub(crate) record: TrackRecord,
    /// `None` unless there are ranges, and the host has reported its free space.
    pub(crate) disk: Option<Disk>,
}

/// What earlier surveys and steps have shown of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrackRecord {
    /// The machine types for which the host is a last resort.
    pub(crate) avoided: BTreeSet<String>,
    /// The machine types whose replicas the host may not get.
    pub(crate) barred: BTreeSet<String>,
    /// The host has been up too briefly to be used for restoring a group's spread over the zones.
    pub(crate) is_unsettled: bool,
    /// The host keeps restarting, and so is a last resort.
    pub(crate) is_crashing: bool,
}

/// What the controller wants of a group, besides the replacement of its lost members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// The group's number of voters, if the number is to change.
    pub(crate) voters: Option<usize>,
    /// The policy's number of voters, even if the group has that many.
    pub(crate) by_policy: Option<usize>,
    /// Whether the group is to regain its spread over the zones.
    pub(crate) spread: bool,
}

/// A group in a [`Layout`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupLayout {
    /// The group's machine type. `None` for a group that was started without a factory. Such a group counts towards its
    /// hosts' load, but the planner never changes it.
    pub machine_type: Option<String>,
    /// The change ID of the group's membership.
    pub change_id: Index,
    /// The group's members.
    pub members: Vec<MemberLayout>,
    /// The size that the application has reported, in any unit. A group without a reported size counts as average.
    pub size: Option<u64>,
    pub(crate) wanted: Wanted,
    /// The epoch of the group's membership.
    pub(crate) epoch: GroupEpoch,
    /// The hosts that cannot take a new member, for example because they still store another replica of the group.
    pub(crate) strays: Vec<HostId>,
    /// The hosts whose member has fenced, and so ignores, the quorum that serves the group. Only the repair of such a
    /// host replaces it: that quorum may have restarted the group from scratch in empty data directories, which only an
    /// operator can know.
    pub(crate) dissenters: Vec<HostId>,
    /// The hosts whose member is to be replaced although it is not lost. It counts for the quorum while it runs.
    pub(crate) evicted: Vec<HostId>,
    /// The host of a failed member that can be deleted and rebuilt in place.
    pub(crate) rebuildable: Option<HostId>,
    /// The hosts on which a rebuild in place has been tried. No move is aborted to try such a rebuild again.
    pub(crate) rebuilt_on: Vec<HostId>,
    /// The non-voting members that have no state yet, and then those that await their promotion.
    pub(crate) joiners: Vec<Joiner>,
    /// The host of a joiner that has made no progress for too long.
    pub(crate) stalled: Option<HostId>,
    /// The hosts whose member runs, but does not serve or lacks its state.
    pub(crate) ailing: Vec<HostId>,
    /// The hosts on which the group's state machine has hung or failed. The group returns there only if it must.
    pub(crate) failed_on: Vec<HostId>,
    /// The group's last step has failed.
    pub(crate) is_failing: bool,
    /// The survey has found no leader with a quorum.
    pub(crate) is_leaderless: bool,
}

/// The progress of a new member that is catching up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Joiner {
    pub(crate) replica: ReplicaId,
    pub(crate) host: HostId,
    pub(crate) applied: Index,
    /// The bytes that the joiner has received of its current snapshot.
    pub(crate) received_bytes: u64,
    pub(crate) hindrance: Option<Hindrance>,
    /// Set while the joiner is ready for its first snapshot, and has received none of it.
    pub(crate) source: Option<Source>,
}

/// The leader from which a [`Joiner`] awaits a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) host: HostId,
    /// The leader's state machine has stalled.
    pub(crate) is_stalled: bool,
    /// The number of failed saves on the leader's host. Set only while the leader has yet to save the joiner's
    /// snapshot.
    pub(crate) failed_saves: Option<u64>,
}

/// A known reason why a [`Joiner`] may make no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hindrance {
    /// The joiner waits for a leader, for a snapshot to be saved or loaded, or for other snapshot transfers. A joiner
    /// on another host would wait too.
    Waiting,
    /// The joiner's state machine has stalled, or has lost its state.
    Machine,
    /// The joiner's link to the leader is broken.
    Link,
}

/// A member in a [`GroupLayout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberLayout {
    /// The member's replica ID.
    pub replica: ReplicaId,
    /// The member's host.
    pub host: HostId,
    /// The member's role.
    pub kind: ReplicaKind,
    /// Whether the member runs. A member on a host that is down never counts as running.
    pub state: MemberState,
    /// The membership change that is under way for the member, if any.
    pub change: Option<MemberChange>,
}

/// Whether a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberState {
    /// The member runs.
    Running,
    /// The member does not run, but may return.
    Unavailable,
    /// The member can never run again, because it is fenced or its data was deleted.
    Lost,
}

/// A membership change that a group's leader finishes by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberChange {
    /// The member becomes a voter once it has caught up, in place of the given voter if there is one.
    Promotion(Option<ReplicaId>),
    /// The member votes only in the outgoing half of a joint configuration.
    Removal,
}

impl Layout {
    /// Returns the number of members on each host, as it will be once the changes under way have finished.
    pub fn replica_counts(&self) -> BTreeMap<HostId, usize> {
        self.sum_by_host(|_, _| 1)
    }

    pub(super) fn sum_by_host(&self, weight: impl Fn(&GroupLayout, &MemberLayout) -> usize) -> BTreeMap<HostId, usize> {
        let mut counts: BTreeMap<_, _> = self.hosts.keys().map(|host| (*host, 0)).collect();
        for group in self.groups.values() {
            for member in &group.members {
                *counts.entry(member.host).or_default() +=
                    if group.is_outgoing(member) { 0 } else { weight(group, member) };
            }
        }
        counts
    }

    /// Changes the layout as if `step` had succeeded. A step for an unknown group or replica has no effect.
    pub fn apply(&mut self, step: &Step) {
        let Some(group) = self.groups.get_mut(&step.group) else { return };
        let new = ReplicaId(group.members.iter().map(|member| member.replica.0).max().unwrap_or(0).saturating_add(1));
        match step.action {
            Action::Add { to } => group.members.push(MemberLayout::new(new, to, ReplicaKind::Voter)),
            Action::Remove { replica, .. } => group.members.retain(|member| member.replica != replica),
            Action::Move { replica, to, .. } => {
                if let Some(member) = group.members.iter_mut().find(|member| member.replica == replica) {
                    *member = MemberLayout::new(new, to, member.kind);
                }
            }
        }
    }
}

impl HostLayout {
    /// Describes a host that is up, has no zone, and has factories for `machine_types`.
    pub fn new<T: Into<String>>(machine_types: impl IntoIterator<Item = T>) -> Self {
        Self { up: true, machine_types: machine_types.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Whether the host can be given a replica of this machine type. The catalog's factory is built in.
    pub(crate) fn takes(&self, machine_type: &str) -> bool {
        let can_build = match machine_type {
            CATALOG_FACTORY => !self.refuses_new_replicas && !self.is_front_end,
            _ => self.machine_types.contains(machine_type),
        };
        self.up && !self.leaving && can_build && !self.record.barred.contains(machine_type)
    }

    /// Whether the host's health makes it a last resort for new replicas.
    pub(crate) fn is_impaired(&self) -> bool {
        self.health.cause().is_some_and(|cause| cause != HealthCause::Draining)
    }

    /// Whether the host is unfit, low on disk space or crashing, so that the controller would move a new replica off it
    /// again.
    pub(crate) fn is_unsound(&self) -> bool {
        self.health.is_unfit() || self.health.cause() == Some(HealthCause::LowDiskSpace) || self.record.is_crashing
    }

    /// Whether the host is unsound, or a move or a replica of this machine type has failed there.
    pub(crate) fn is_unreliable(&self, machine_type: &str) -> bool {
        self.is_unsound() || self.record.avoided.contains(machine_type)
    }

    /// Sets the zone.
    #[must_use]
    pub fn in_zone(self, zone: impl Into<String>) -> Self {
        Self { zone: Some(zone.into()), ..self }
    }
}

impl GroupLayout {
    /// Describes a group with a running voter on each of `hosts`, with replica IDs from 1.
    pub fn new(machine_type: impl Into<String>, hosts: impl IntoIterator<Item = HostId>) -> Self {
        let members = (1..).zip(hosts).map(|(id, host)| MemberLayout::new(ReplicaId(id), host, ReplicaKind::Voter));
        Self { machine_type: Some(machine_type.into()), members: members.collect(), ..Self::default() }
    }

    /// Whether the group's size is in bytes.
    pub(crate) fn is_range(&self) -> bool {
        self.machine_type.as_ref().is_some_and(|name| name.starts_with(RANGE_FACTORY_PREFIX))
    }

    /// Whether a repair is to replace the member.
    pub(crate) fn gives_up(&self, member: &MemberLayout) -> bool {
        member.state == MemberState::Lost || self.evicted.contains(&member.host)
    }

    /// Whether a member is non-voting and serves nothing, so that it can be removed before its replacement has caught
    /// up.
    pub(crate) fn is_dispensable(&self, member: &MemberLayout) -> bool {
        (member.kind, member.change) == (ReplicaKind::NonVoting, None)
            && (member.state != MemberState::Running || self.stalled == Some(member.host))
    }

    /// Whether the group's steps may never succeed, so that no other group should wait for them.
    pub(crate) fn may_be_stuck(&self) -> bool {
        self.is_failing || self.is_leaderless
    }

    /// Whether a change under way removes the member.
    pub(super) fn is_outgoing(&self, member: &MemberLayout) -> bool {
        let replacement = Some(MemberChange::Promotion(Some(member.replica)));
        member.change == Some(MemberChange::Removal) || self.members.iter().any(|other| other.change == replacement)
    }
}

impl MemberLayout {
    /// Describes a running member.
    pub fn new(replica: ReplicaId, host: HostId, kind: ReplicaKind) -> Self {
        Self { replica, host, kind, state: MemberState::Running, change: None }
    }
}
