//! Derives the planner's input from a survey.

use super::{
    Condition, Difference, Judged, MemberCondition, MemberView, Report, Sighting, StrayReason, Survey, recorded_store,
};
use crate::planner::{
    GroupLayout, Hindrance, HostLayout, Joiner, Layout, MemberChange, MemberLayout, MemberState, Source, Wanted,
};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{Problem, ReplicaRole, STORE_NOT_KNOWN};
use longboat_raft::{GroupId, HostId, Membership, ReplicaId, ReplicaKind};
use std::collections::{BTreeMap, BTreeSet};

/// Where the replicas are, and what is wrong with their placement.
#[derive(Default)]
pub(crate) struct Arrangement {
    /// The hosts, and the application's groups.
    pub(crate) layout: Layout,
    /// The catalog's own group, if a replica was found.
    pub(crate) catalog: Option<(GroupId, GroupLayout)>,
    /// The differences from the policy, for each group that has any.
    pub(crate) differences: BTreeMap<GroupId, Vec<Difference>>,
    /// The members that count as lost, but that their hosts may still start: by hand, or once they have learned of a
    /// split.
    pub(crate) late: BTreeSet<(GroupId, ReplicaId)>,
    /// Removed replicas that still have data.
    pub(crate) leftovers: Vec<(GroupId, ReplicaId)>,
    /// The groups that the catalog lists and whose members no replica knows, with their recorded hosts.
    pub(crate) missing: BTreeMap<GroupId, Vec<HostId>>,
    /// For each host that answers, a group with writes that only this host may have, perhaps in another directory.
    pub(crate) only_copies: BTreeMap<HostId, GroupId>,
    /// The members that were left out when a quorum may have restarted their group from an empty log.
    pub(crate) outvoted: BTreeSet<(HostId, GroupId)>,
    /// The hosts that any running member's membership names, even if the membership is stale.
    pub(crate) named: BTreeSet<HostId>,
}

impl Survey {
    /// A host as the survey has found it.
    pub(crate) fn host_layout(&self, host: HostId) -> HostLayout {
        let report = self.ready(host);
        let machines = self.accepting(host).into_iter().flat_map(|report| &report.setup.machines);
        HostLayout {
            zone: self.zone(host).map(str::to_owned),
            up: report.is_some(),
            leaving: !self.departures.stays(host),
            machine_types: machines.cloned().collect(),
            health: report.map(|report| report.facts.health).unwrap_or_default(),
            refuses_new_replicas: report.is_some_and(|report| report.facts.is_leaving),
            is_front_end: self.is_front_end(host),
            ..HostLayout::default()
        }
    }

    /// Whether a host has no factory, while three other hosts have a factory. A host that does not answer counts as
    /// having a factory, so that a restart moves nothing.
    pub(super) fn is_front_end(&self, host: HostId) -> bool {
        let has_none = |host| self.ready(host).is_some_and(|report| report.setup.machines.is_empty());
        let may_store = |host: &HostId| {
            self.departures.stays(*host) && !has_none(*host) && self.ready(*host).is_none_or(|it| !it.facts.is_leaving)
        };
        let answering = || self.reports.keys().any(|host| self.accepting(*host).is_some() && may_store(host));
        has_none(host) && answering() && self.hosts().into_iter().filter(may_store).count() >= 3
    }

    /// The report of a host that is ready, and does not refuse new replicas.
    pub(super) fn accepting(&self, host: HostId) -> Option<&Report> {
        self.ready(host).filter(|report| !report.facts.is_leaving)
    }

    /// The layout includes `hosts`, and the hosts of all members.
    pub(crate) async fn arrange(&self, hosts: BTreeMap<HostId, HostLayout>) -> Arrangement {
        let (mut all, mut strays) = (Arrangement::default(), BTreeMap::<GroupId, Vec<HostId>>::new());
        all.layout.hosts = hosts;
        for (one, other) in self.mesh.broken().flat_map(|link| [(link.from, link.to), (link.to, link.from)]) {
            all.layout.hosts.entry(one).and_modify(|host| _ = host.cut_off.insert(other));
        }
        for (host, report) in self.answers() {
            for &(group, reason) in &report.strays {
                strays.entry(group).or_default().push(host);
                all.only_copies.extend((reason == StrayReason::Clash).then_some((host, group)));
            }
        }
        let arranging = self.each_group(|mut judged| {
            let id = judged.group;
            let strays = strays.remove(&id).unwrap_or_default();
            if !judged.is_catalog() && Some(id) != self.catalog {
                let unaccounted = judged.sightings.iter().filter(|sighting| !is_accounted_for(&judged, sighting));
                all.only_copies.extend(unaccounted.map(|sighting| (sighting.host, id)));
                all.only_copies.extend(strays.iter().filter(|_| judged.is_fragile()).map(|host| (*host, id)));
            }
            let Some(newest) = judged.newest else {
                let Some(record) = self.listing.expected(id).filter(|record| !record.is_changing) else { return };
                all.only_copies
                    .extend(record.hosts.iter().filter(|host| self.ready(**host).is_some()).map(|host| (*host, id)));
                all.missing.insert(id, record.hosts.clone());
                return;
            };
            if judged.is_catalog() && Some(id) != self.catalog {
                return;
            }
            let group = self.group_layout(&judged, newest, strays);
            let is_late = |member: &&MemberView| {
                self.awaits_start_by_hand(id, &newest.shape.members, member)
                    || self.is_inherited(&judged, newest, member)
            };
            all.late.extend(judged.members.iter().filter(is_late).map(|member| (id, member.replica)));
            for member in &group.members {
                let unknown = || HostLayout { leaving: self.departures.has_left(member.host), ..HostLayout::default() };
                all.layout.hosts.entry(member.host).or_insert_with(unknown);
            }
            if Some(id) == self.catalog {
                all.catalog = Some((id, group));
            } else {
                all.layout.groups.insert(id, group);
                let outvoted = judged.members.iter().filter(|member| judged.is_outvoted(member.replica));
                all.outvoted.extend(outvoted.map(|member| (member.host, id)));
                for sighting in judged.sightings.iter().filter(|s| s.row.epoch() == newest.row.epoch()) {
                    let Sighting { host, row, shape } = *sighting;
                    if judged.may_need(sighting) {
                        all.only_copies.insert(host, id);
                    } else if judged.has_removed(sighting) {
                        all.leftovers.push((id, row.replica));
                        // The removed replica may have to supply its state, until a voter has applied the removal.
                        let has_state = |member: &MemberView| {
                            member.kind == ReplicaKind::Voter && member.applied >= Some(newest.row.change_id)
                        };
                        all.named.extend((!judged.members.iter().any(has_state)).then_some(host));
                    } else if row.role != ReplicaRole::Stopped {
                        all.named.extend(shape.members.hosts.values().map(|member| member.host));
                    }
                }
            }
            // Without all tombstones, it is uncertain whether the group has lost its spread over the zones. Health
            // reports the group, but no replica is moved.
            if self.untraced.contains(&id) {
                judged.differences.retain(|difference| !matches!(difference, Difference::Crowded { .. }));
            }
            all.differences.extend((!judged.differences.is_empty()).then_some((id, judged.differences)));
        });
        arranging.await;
        all
    }

    /// `strays` are the hosts whose replica no longer belongs to the cluster, according to the catalog.
    fn group_layout(&self, judged: &Judged<'_>, newest: Sighting<'_>, mut strays: Vec<HostId>) -> GroupLayout {
        let (membership, epoch) = (&newest.shape.members, newest.row.epoch());
        let member = |member: &MemberView| {
            let MemberView { replica, host, kind, .. } = *member;
            let state = match member.condition {
                _ if judged.is_outvoted(replica) => MemberState::Unavailable,
                _ if self.is_lost(judged, membership, member) => MemberState::Lost,
                _ if judged.dissents(replica) => MemberState::Unavailable,
                MemberCondition::Running if self.ready(host).is_some() => MemberState::Running,
                _ => MemberState::Unavailable,
            };
            MemberLayout { replica, host, kind, state, change: change_of(membership, replica) }
        };
        let members: Vec<_> = judged.members.iter().map(member).collect();
        // A move deletes a removed replica itself.
        let is_leftover = |outsider @ Sighting { row, shape, .. }: &Sighting<'_>| {
            let is_removed = shape.is_catalog() || membership.removed.contains(&row.replica);
            row.epoch() == epoch && shape.machine.is_some() && is_removed && !judged.may_need(outsider)
        };
        strays.extend(judged.outsiders().filter(|outsider| !is_leftover(outsider)).map(|outsider| outsider.host));
        strays.retain(|host| members.iter().all(|member| member.host != *host));
        let is_promoted = |member: &&MemberView| membership.promotions.contains_key(&member.replica);
        let is_empty = |member: &&MemberView| {
            member.kind == ReplicaKind::NonVoting
                && !is_promoted(member)
                && judged.differences.contains(&Difference::Joining(member.host))
        };
        let joining = judged.members.iter().filter(is_empty).chain(judged.members.iter().filter(is_promoted));
        GroupLayout {
            joiners: joining.map(|member| self.joiner(judged, member)).collect(),
            ailing: judged.ailing().collect(),
            is_leaderless: judged.condition <= Condition::NoLeader,
            dissenters: judged.members.iter().filter(|m| judged.dissents(m.replica)).map(|m| m.host).collect(),
            machine_type: judged.machine().map(str::to_owned),
            epoch,
            change_id: newest.row.change_id,
            members,
            strays,
            ..GroupLayout::default()
        }
    }

    fn joiner(&self, judged: &Judged<'_>, member: &MemberView) -> Joiner {
        let MemberView { replica, host, condition, applied, problem, .. } = *member;
        let transfers = |host| self.report(host)?.setup.transfers.as_ref();
        let own = transfers(host).into_iter().flatten().find(|(group, ..)| *group == judged.group);
        let is_other = |(_, peer, bytes): &(GroupId, HostId, u64)| *peer != host && *bytes > 0;
        let is_busy = |host| transfers(host).is_none_or(|all| all.iter().any(is_other));
        let is_queued = |leader: &Sighting<'_>| {
            own.is_none()
                && (leader.row.problem == Some(Problem::MachineStalled) || is_busy(leader.host) || is_busy(host))
        };
        let leader = judged.sightings.iter().find(|it| it.leads() && judged.is_member(it));
        // The joiner learns the members from its snapshot. A recovery that takes too long is reported as stalled.
        let is_loading = |it: &Sighting<'_>| it.host == host && !it.is_blank() && it.row.applied.is_zero();
        let is_cut = |cut: &Difference| matches!(*cut, Difference::Cut(a, b) if [a, b].contains(&host));
        let received_bytes = own.map_or(0, |(.., bytes)| *bytes);
        // A leader saves a snapshot only for a member that answers it, and whose disk works.
        let asks = condition == MemberCondition::Running
            && problem != Some(Problem::WorkerStalled)
            && self.ready(host).is_some_and(|report| !report.facts.health.is_unfit())
            && judged.sightings.iter().any(|it| it.host == host && it.row.replica == replica && it.is_blank());
        let source = leader.filter(|_| asks && received_bytes == 0).map(|leader| Source {
            host: leader.host,
            is_stalled: leader.row.problem == Some(Problem::MachineStalled),
            failed_saves: leader.row.failed_saves,
        });
        let awaits_save = source.is_some_and(|source| source.failed_saves.is_some());
        let hindrance = if matches!(problem, Some(Problem::MachineStalled | Problem::StateLost)) {
            Some(Hindrance::Machine)
        } else if judged.differences.iter().any(is_cut) {
            Some(Hindrance::Link)
        } else {
            let waits = awaits_save || leader.is_none_or(is_queued) || judged.sightings.iter().any(is_loading);
            waits.then_some(Hindrance::Waiting)
        };
        Joiner { replica, host, applied: applied.unwrap_or_default(), received_bytes, hindrance, source }
    }

    /// Whether an absent member belongs to a group that was started by hand, and may never have been started on its
    /// host.
    fn awaits_start_by_hand(&self, group: GroupId, membership: &Membership, member: &MemberView) -> bool {
        member.condition == MemberCondition::Absent
            && membership.hosts[&member.replica].store.is_zero()
            && !membership.promotions.contains_key(&member.replica)
            && !self.was_deleted(group, membership, member)
    }

    /// Whether the host of an absent member has deleted the member. A replacement on the same host hides the member's
    /// tombstone.
    fn was_deleted(&self, group: GroupId, membership: &Membership, member: &MemberView) -> bool {
        membership.hosts.iter().any(|(id, other)| *id > member.replica && other.host == member.host)
            || self.tombstones.contains(&(group, member.replica))
    }

    /// Whether an absent member, for which a split could not record a store ID, is on a host that runs the same replica
    /// of an ancestor.
    fn is_inherited(&self, judged: &Judged<'_>, newest: Sighting<'_>, member: &MemberView) -> bool {
        let MemberView { replica, host, condition, .. } = *member;
        let is_unnamed = condition == MemberCondition::Absent
            && newest.row.epoch() == FIRST_EPOCH
            && newest.shape.members.hosts[&replica].store == STORE_NOT_KNOWN
            && !self.tombstones.contains(&(judged.group, replica));
        let Some(Report { rows, .. }) = self.report(host).filter(|_| is_unnamed) else { return false };
        let parent = |group: &GroupId| {
            let parent = self.listing.expected(*group)?.parent?;
            // A group that has just split off has yet to report its hosts.
            let hosts = &self.listing.expected(parent)?.hosts;
            (hosts.is_empty() || hosts.contains(&host)).then_some(parent)
        };
        // Imports can make the ancestors form a cycle.
        let mut ancestors = std::iter::successors(parent(&judged.group), parent).take(self.listing.groups.len());
        match ancestors.find_map(|group| rows.binary_search_by_key(&group, |row| row.group).ok()) {
            Some(at) => rows[at].replica == replica && rows[at].role != ReplicaRole::Stopped,
            // The split may have begun after the catalog was read.
            None => self.listing.expected(judged.group).is_none(),
        }
    }

    /// Whether a member can never run again.
    fn is_lost(&self, judged: &Judged<'_>, membership: &Membership, member: &MemberView) -> bool {
        let is_in_the_way = |Sighting { host, row, .. }: &Sighting<'_>| {
            let is_other = row.replica != member.replica && membership.contains(row.replica);
            *host == member.host && Some(row.epoch()) == judged.epoch() && is_other
        };
        match member.condition {
            _ if self.ready(member.host).is_none() => judged.is_fenced(member.replica),
            MemberCondition::Lost => true,
            // A new member cannot start while its host runs the member to be replaced.
            _ if membership.promotions.get(&member.replica).is_some_and(Option::is_some)
                && judged.sightings.iter().any(is_in_the_way) =>
            {
                true
            }
            // Without a recorded store, the member cannot be invited either.
            MemberCondition::Absent => {
                recorded_store(membership, member.replica).is_none()
                    || self.was_deleted(judged.group, membership, member)
            }
            _ => false,
        }
    }
}

impl Wanted {
    /// What the planner must change to correct these differences from the policy.
    pub(crate) fn ending(differences: &[Difference]) -> Self {
        let voters = differences.iter().find_map(|difference| match difference {
            Difference::FewVoters { needs, .. } | Difference::Resize { needs, .. } => Some(*needs),
            _ => None,
        });
        let is_lost = |difference: &Difference| matches!(difference, Difference::Crowded { is_lost: true, .. });
        Self { voters, by_policy: None, spread: differences.iter().any(is_lost) }
    }
}

/// Whether a replica is accounted for: it is a member, or its group is known not to need it.
fn is_accounted_for(judged: &Judged<'_>, sighting: &Sighting<'_>) -> bool {
    if judged.is_member(sighting) {
        return true;
    }
    match judged.outsider_difference(sighting) {
        // A blank replica that runs has yet to join. A blank replica that does not run may be corrupt.
        _ if sighting.is_blank() => sighting.runs() || !judged.is_fragile(),
        Difference::Outsider(_) | Difference::Leftover(_) => true,
        // The members decide when a removed replica is deleted, and its host waits for that decision.
        Difference::Reserve(_) => judged.has_removed(sighting) || !judged.is_fragile(),
        _ => false,
    }
}

fn change_of(membership: &Membership, replica: ReplicaId) -> Option<MemberChange> {
    let stays = [&membership.voters, &membership.learners, &membership.learners_next];
    match membership.promotions.get(&replica) {
        Some(replaced) => Some(MemberChange::Promotion(*replaced)),
        None => stays.iter().all(|members| !members.contains(&replica)).then_some(MemberChange::Removal),
    }
}
