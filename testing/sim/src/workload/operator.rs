//! The simulated operator: changes membership, transfers leadership, stops and starts replicas, and removes their data.
//!
//! A replica is placed on a host before it is added to its group, as users do. Its data is removed after it is notified
//! of its removal, or its addition is definitively rejected. A host has at most one replica per group.
//!
//! Invariant: a member's data is never removed.

use crate::env::host::SimHost;
use crate::env::placement::Placed;
use crate::workload::client::{Asked, Ended};
use crate::workload::leadership::LeadershipPlan;
use crate::world::World;
use longboat_engine::{AdminRequest, GroupShared, Replacement};
use longboat_raft::Rng;
use longboat_raft::{
    Change, ConfigChange, GroupId, HostId, Member, Membership, Promotion, ReplicaId, Role, StoreId, Time, Transition,
};
use longboat_rsm::RequestError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The operator's polling interval after the faults have healed, in nanoseconds.
const POLL_NANOS: u64 = 50_000_000;
/// A replica that never became a member is abandoned this long after the faults have healed, in nanoseconds. By then no
/// request in flight can still add it.
const GIVE_UP_NANOS: u64 = 5_000_000_000;
/// Preferred leaders are cleared for this long after the faults have healed, in nanoseconds, and for at least two
/// operation intervals.
const CLEAR_PREFERENCE_NANOS: u64 = 500_000_000;
/// The first ID for replicas that join later.
const FIRST_JOINING: u64 = 100;

/// An operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Adds a voter.
    AddVoter,
    /// Adds a non-voting member.
    AddNonVoting,
    /// Adds a non-voting member that is promoted once it has caught up.
    AddAndPromote,
    /// Makes a non-voting member a voter.
    Promote,
    /// Adds a witness.
    AddWitness,
    /// Removes a member.
    Remove,
    /// Replaces a voter with a new replica.
    Replace,
    /// Makes several changes through joint consensus.
    Joint,
    /// Transfers leadership.
    Transfer,
    /// Sets or clears the preferred leader.
    Prefer,
    /// Stops a replica, to start it again later.
    Stop,
    /// Makes a maintenance request: an export, a snapshot abort, a consistency check, or a log compaction, pin or read.
    Keep,
    /// Adds a voter where it cannot run.
    MisplaceVoter,
}

/// The valid operations.
const ALL: [Operation; 12] = [
    Operation::AddVoter,
    Operation::AddNonVoting,
    Operation::AddAndPromote,
    Operation::Promote,
    Operation::AddWitness,
    Operation::Remove,
    Operation::Replace,
    Operation::Joint,
    Operation::Transfer,
    Operation::Prefer,
    Operation::Stop,
    Operation::Keep,
];

/// The operator's settings for one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// The mean interval between operations, in nanoseconds. Zero disables the operator.
    pub every_nanos: u64,
    /// The enabled operations.
    pub kinds: Vec<Operation>,
    /// Writes in 1,000 that disable forwarding or are restricted to one term.
    pub options_permille: u32,
    /// Requests in 1,000 that ask for an index and read locally.
    pub index_read_permille: u32,
    /// Draining and balancing, if any.
    pub leadership: Option<LeadershipPlan>,
}

impl Operations {
    /// Draws the settings for a run.
    pub fn draw(rng: &mut Rng) -> Self {
        if !rng.chance(500) {
            return Self::default();
        }
        let count = rng.between(3, 14);
        let mut kinds: Vec<Operation> = (0..count).map(|_| *rng.pick(&ALL)).collect();
        kinds.sort_unstable();
        kinds.dedup();
        Self {
            every_nanos: rng.magnitude(20, 400) * 1_000_000,
            kinds,
            options_permille: *rng.pick(&[0, 100, 400]),
            index_read_permille: *rng.pick(&[0, 100, 300]),
            leadership: None,
        }
    }

    /// Whether the run has an operator.
    pub fn is_on(&self) -> bool {
        self.every_nanos > 0
    }
}

/// The operator's state.
#[derive(Debug)]
pub(crate) struct Operator {
    pub(crate) rng: Rng,
    pub(crate) next: Time,
    /// When the faults healed. No new operation starts after that.
    pub(crate) settling: Option<Time>,
    pub(crate) leadership: Option<LeadershipPlan>,
    replicas: u64,
    exports: u64,
    /// The newest replacement of each group, which may be requested again.
    replacements: BTreeMap<GroupId, Replacement>,
}

impl Operator {
    pub(crate) fn new(rng: Rng, operations: &Operations, now: Time) -> Self {
        let leadership = operations.leadership.clone();
        let next = if operations.is_on() { now } else { Time(u64::MAX) };
        Self {
            rng,
            next,
            settling: None,
            leadership,
            replicas: FIRST_JOINING,
            exports: 0,
            replacements: BTreeMap::new(),
        }
    }
}

impl Operator {
    /// An unused replica ID.
    pub(crate) fn next_replica(&mut self) -> ReplicaId {
        self.replicas += 1;
        ReplicaId(self.replicas - 1)
    }

    /// An unused export number.
    pub(crate) fn next_export(&mut self) -> u64 {
        self.exports += 1;
        self.exports
    }
}

impl World {
    /// The hosts on which a replica of the group is placed, running or not.
    pub(crate) fn hosts_of(&self, group: GroupId) -> Vec<HostId> {
        let has = |h: &&SimHost| h.replicas.contains_key(&group);
        self.hosts.iter().filter(has).map(|h| h.id).collect()
    }

    /// Runs one round of the operator's work.
    pub(crate) fn operate(&mut self, now: Time) {
        let operations = self.around.swarm.operations.clone();
        self.read_answers();
        self.check_exports();
        self.maintain_replicas();
        self.tend_losses(now);
        self.move_leaders();
        if let Some(since) = self.operator.settling {
            self.operator.next = now.plus_nanos(POLL_NANOS);
            return self.settle(now, since);
        }
        self.operator.next = now.plus_nanos(1 + self.operator.rng.below(2 * operations.every_nanos));
        if operations.kinds.is_empty() {
            return;
        }
        let swarm = Arc::clone(&self.around.swarm);
        let group = self.operator.rng.pick(&swarm.groups).0;
        let hosts = self.hosts_of(group);
        if hosts.is_empty() {
            return;
        }
        let host = *self.operator.rng.pick(&hosts);
        let kind = *self.operator.rng.pick(&operations.kinds);
        // A lost host is repaired first: another membership change could leave too few live voters.
        let is_change = !matches!(kind, Operation::Transfer | Operation::Prefer | Operation::Keep | Operation::Stop);
        if is_change && self.describe_loss().is_some() {
            return;
        }
        let Some(shared) = self.replica(host, group) else { return };
        let deadline =
            self.now_at(host).plus_nanos(swarm.timeout_nanos + self.operator.rng.below(2 * swarm.timeout_nanos));
        match kind {
            Operation::Transfer => self.transfer(host, &shared, deadline),
            Operation::Prefer => self.prefer(host, &shared),
            Operation::Keep => self.keep(host, &shared, deadline),
            Operation::Stop => self.stop_for_a_while(host, group),
            Operation::Replace => self.replace(host, &shared, deadline),
            Operation::MisplaceVoter => self.misplace_voter(host, &shared, deadline),
            kind => self.change(kind, host, &shared, deadline),
        }
    }

    fn read_answers(&mut self) {
        for ended in self.clients.take_ended() {
            match ended {
                Ended::DataRemoved { host, group, replica } => {
                    let replicas = &mut self.hosts[host.0 as usize - 1].replicas;
                    if replicas.get(&group).is_some_and(|p| p.replica == replica) {
                        replicas.remove(&group);
                    }
                }
                Ended::Refused { group, replica } => {
                    let placed = self.hosts.iter_mut().filter_map(|h| h.replicas.get_mut(&group));
                    placed.filter(|p| p.replica == replica).for_each(|p| p.useless = true);
                }
            }
        }
    }

    /// Starts the replicas that should run, and removes the data of those that are no longer needed.
    fn maintain_replicas(&mut self) {
        for at in 0..self.hosts.len() {
            let id = self.hosts[at].id;
            for group in self.hosts[at].replicas.keys().copied().collect::<Vec<_>>() {
                let told = self.hosts[at].note_told(group);
                let placed = self.hosts[at].replicas[&group];
                if told {
                    self.say(|_| {
                        format!("host {id}: replica {} of group {group} was notified of its removal", placed.replica)
                    });
                }
                if placed.corrupted {
                    if self.is_mended(id) && !self.clients.asks(group) {
                        self.remove_data(at, group, placed.replica);
                    }
                } else if placed.told || placed.useless {
                    if self.operator.rng.chance(300) {
                        self.remove_data(at, group, placed.replica);
                    }
                } else if placed.wanted {
                    self.hosts[at].start_wanted(group);
                } else if self.operator.settling.is_some() || self.operator.rng.chance(150) {
                    self.hosts[at].replicas.get_mut(&group).expect("just seen").wanted = true;
                }
            }
        }
    }

    fn remove_data(&mut self, at: usize, group: GroupId, replica: ReplicaId) {
        let host = self.hosts[at].id;
        match self.hosts[at].remove_data(group) {
            Some(Ok(pending)) => {
                self.say(|_| format!("host {host}: removing the data of replica {replica} of group {group}"));
                self.clients.ask(host, group, Asked::RemoveData { replica, pending });
            }
            // The host is stopping: retry after it restarts.
            Some(Err(RequestError::Stopped)) | None => {}
            // The replica was never written to the host's store, so there is no data to remove.
            Some(Err(_)) => drop(self.hosts[at].replicas.remove(&group)),
        }
    }

    /// After the faults have healed, leaves joint configurations and abandons replicas that were never added.
    fn settle(&mut self, now: Time, since: Time) {
        let in_grace_period = now.nanos_since(since) < GIVE_UP_NANOS;
        let clears_preferences =
            now.nanos_since(since) < CLEAR_PREFERENCE_NANOS.max(2 * self.around.swarm.operations.every_nanos);
        for (group, _) in self.around.swarm.groups.clone() {
            let members = self.around.oracle.members(group);
            let asked = self.clients.asks(group) || self.is_lost(group);
            // An uncommitted addition may still be in a leader's log, waiting for a quorum member to receive a
            // snapshot. Without a leader it may be in any member's log, and commit after the next election.
            let cores = self.hosts.iter().filter_map(|h| h.incarnation.as_ref()?.core(group));
            let leaders =
                Vec::from_iter(cores.filter(|it| members.contains(it.replica()) && it.role() == Role::Leader));
            let is_open = leaders.is_empty() || leaders.iter().any(|core| core.commit() < core.last().index);
            if clears_preferences {
                self.clear_preferred_leader(group);
            }
            for host in self.hosts_of(group) {
                let replicas = &mut self.hosts[host.0 as usize - 1].replicas;
                let placed = replicas.get_mut(&group).expect("just listed");
                let never = !self.around.oracle.ever_had(group, placed.replica);
                // A non-member that knows no current member cannot learn of its removal.
                let is_isolated =
                    !members.contains(placed.replica) && self.hosts[host.0 as usize - 1].knows_none_of(group, &members);
                if (never || is_isolated) && !asked && !is_open && !in_grace_period {
                    self.hosts[host.0 as usize - 1].replicas.get_mut(&group).expect("just listed").useless = true;
                }
            }
            let fenced = self.never_believed(&members).filter(|_| !asked && !in_grace_period);
            if let Some((at, replica)) = fenced {
                self.remove_lost(group, at, replica);
            }
            if members.is_joint() && !members.auto_leave && !asked {
                let hosts = self.hosts_of(group);
                let host = *self.operator.rng.pick(&hosts);
                if let Some(shared) = self.replica(host, group) {
                    let by = self.now_at(host).plus_nanos(GIVE_UP_NANOS);
                    self.ask_change(host, &shared, ConfigChange::leave_joint(), by);
                }
            }
        }
    }

    /// Describes an unfinished repair or membership change, or a leftover replica.
    pub(crate) fn unsettled(&self) -> Option<String> {
        if let Some(loss) = self.describe_loss() {
            return Some(loss);
        }
        for (group, _) in &self.around.swarm.groups {
            let members = self.around.oracle.members(*group);
            if members.is_joint() || !members.promotions.is_empty() {
                return Some(format!("group {group} has a membership change in progress: {members:?}"));
            }
            for host in &self.hosts {
                if let Some(placed) = host.replicas.get(group).filter(|p| !members.contains(p.replica)) {
                    return Some(format!(
                        "group {group}: host {} still has {placed:?}, the members are {members:?}",
                        host.id
                    ));
                }
            }
        }
        None
    }

    fn any_member(&mut self, members: &Membership) -> Option<ReplicaId> {
        let all: Vec<ReplicaId> = members.replicas().collect();
        (!all.is_empty()).then(|| *self.operator.rng.pick(&all))
    }

    fn transfer(&mut self, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let members = shared.membership();
        let Some(to) = self.any_member(&members) else { return };
        self.say(|_| format!("group {}: transferring leadership to {to}", shared.group));
        if let Ok(pending) = shared.request(deadline, |reply| AdminRequest::Transfer(to, reply)) {
            self.clients.ask(host, shared.group, Asked::Transfer { to, pending });
        }
    }

    fn prefer(&mut self, host: HostId, shared: &Arc<GroupShared>) {
        let members = shared.membership();
        let preferred = if self.operator.rng.chance(300) { None } else { self.any_member(&members) };
        self.say(|_| format!("group {} on host {host}: {preferred:?} is preferred", shared.group));
        if let Ok(pending) = shared.request(Time(u64::MAX), |reply| AdminRequest::Prefer(preferred, reply)) {
            self.clients.ask(host, shared.group, Asked::Prefer { pending });
        }
    }

    /// Clears the preferred leaders. Replicas with different preferences would transfer leadership forever.
    fn clear_preferred_leader(&mut self, group: GroupId) {
        for host in self.hosts_of(group) {
            if let Some(shared) = self.replica(host, group)
                && let Ok(pending) = shared.request(Time(u64::MAX), |reply| AdminRequest::Prefer(None, reply))
            {
                self.clients.ask(host, group, Asked::Prefer { pending });
            }
        }
    }

    fn stop_for_a_while(&mut self, host: HostId, group: GroupId) {
        self.say(|_| format!("host {host}: the replica of group {group} is stopped"));
        let host = &mut self.hosts[host.0 as usize - 1];
        host.stop_replica(group);
        host.replicas.get_mut(&group).expect("it runs there").wanted = false;
    }

    /// Places a new replica of the group on a free host.
    pub(crate) fn place(&mut self, group: GroupId, witness: bool) -> Option<(ReplicaId, Member)> {
        // A host that lost its data is reserved for the replacements of its former replicas.
        let is_free = |at: &usize| !self.hosts[*at].replicas.contains_key(&group) && !self.is_reserved(*at);
        let free: Vec<usize> = (0..self.hosts.len()).filter(is_free).collect();
        if free.is_empty() {
            return None;
        }
        let at = *self.operator.rng.pick(&free);
        let replica = self.operator.next_replica();
        let host = &mut self.hosts[at];
        self.around.oracle.placed(host.id, group, witness);
        let wanted = self.operator.rng.chance(700);
        host.replicas.insert(group, Placed { wanted, ..Placed::joining(replica, witness) });
        Some((replica, Member { host: host.id, store: StoreId::ZERO }))
    }

    fn replace(&mut self, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let group = shared.group;
        let known = self.operator.replacements.get(&group).copied().filter(|_| self.operator.rng.chance(400));
        let what = match known {
            Some(known) => known,
            None => {
                let voters: Vec<ReplicaId> = shared.membership().voters.iter().copied().collect();
                if voters.is_empty() {
                    return;
                }
                let old = *self.operator.rng.pick(&voters);
                let Some((new, member)) = self.place(group, false) else { return };
                Replacement { old, new, member }
            }
        };
        self.operator.replacements.insert(group, what);
        self.say(|_| format!("group {group}: {} replaces {}", what.new, what.old));
        if let Ok(pending) = shared.request(deadline, |reply| AdminRequest::Replace(what, reply)) {
            let asked = Asked::Change { adds: vec![what.new], removes: vec![what.old], one_step: false, pending };
            self.clients.ask(host, group, asked);
        }
    }

    fn change(&mut self, kind: Operation, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let members = shared.membership();
        let mut change = if kind == Operation::Joint {
            let count = self.operator.rng.between(1, 3);
            let kinds = [Operation::AddVoter, Operation::AddNonVoting, Operation::Promote, Operation::Remove];
            let steps = (0..count).filter_map(|_| {
                let kind = *self.operator.rng.pick(&kinds);
                self.step(kind, shared.group, &members)
            });
            let mut change = ConfigChange { changes: steps.collect(), ..ConfigChange::default() };
            let ways = [Transition::Auto, Transition::JointImplicit, Transition::JointExplicit];
            // A change may name each member only once.
            let mut named = BTreeSet::new();
            change.changes.retain(|c| named.insert(c.replica));
            change.transition = *self.operator.rng.pick(&ways);
            if members.is_joint() && self.operator.rng.chance(700) {
                change = ConfigChange::leave_joint();
            }
            change
        } else {
            let Some(step) = self.step(kind, shared.group, &members) else { return };
            ConfigChange { changes: vec![step], ..ConfigChange::default() }
        };
        if self.operator.rng.chance(300) {
            change.after = Some(members.change_id);
        }
        self.ask_change(host, shared, change, deadline);
    }

    fn step(&mut self, kind: Operation, group: GroupId, members: &Membership) -> Option<Change> {
        let add = |w: &mut Self, make: fn(ReplicaId, Member) -> ConfigChange, witness| {
            let (replica, member) = w.place(group, witness)?;
            make(replica, member).changes.pop()
        };
        match kind {
            Operation::AddVoter => add(self, ConfigChange::add_voter, false),
            Operation::AddNonVoting => add(self, ConfigChange::add_learner, false),
            Operation::AddAndPromote => {
                let step = add(self, ConfigChange::add_learner, false)?;
                Some(Change { promotion: Promotion::WhenCaughtUp, ..step })
            }
            Operation::AddWitness => add(self, ConfigChange::add_witness, true),
            Operation::Promote => {
                let learner = members.learners.iter().next().copied()?;
                ConfigChange::add_voter(learner, *members.hosts.get(&learner)?).changes.pop()
            }
            _ => ConfigChange::remove(self.any_member(members)?).changes.pop(),
        }
    }

    pub(crate) fn ask_change(&mut self, host: HostId, shared: &Arc<GroupShared>, change: ConfigChange, deadline: Time) {
        self.say(|_| format!("group {} on host {host}: asked for {change:?}", shared.group));
        let of = |remove: bool| {
            let steps = change.changes.iter().filter(|c| (c.kind == longboat_raft::ChangeKind::Remove) == remove);
            steps.map(|c| c.replica).collect::<Vec<_>>()
        };
        let (adds, removes) = (of(false), of(true));
        match shared.request(deadline, |reply| AdminRequest::Change(change, reply)) {
            Ok(pending) => {
                self.clients.ask(host, shared.group, Asked::Change { adds, removes, one_step: true, pending });
            }
            Err(error) => self.clients.change_refused(shared.group, &adds, &error),
        }
    }
}
