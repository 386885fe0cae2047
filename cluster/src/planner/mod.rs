//! Decides where replicas belong. The planner is a pure function of a [`Layout`]: it has no I/O, clock or randomness.

mod balance;
mod disk;
mod draft;
mod hosts;
mod layout;
mod plan;
mod weights;

pub(crate) use disk::Disk;
pub use layout::{GroupLayout, HostLayout, Layout, MemberChange, MemberLayout, MemberState};
pub(crate) use layout::{Hindrance, Joiner, Source, Wanted};
pub use plan::Goal;
pub use plan::{Action, Plan, PlanError, PlanOptions, Reason, SkipReason, Skipped, Step};

use draft::Draft;
use hosts::Hosts;
use longboat_raft::{GroupId, HostId};

impl Layout {
    /// Plans the steps that empty leaving hosts, replace lost replicas, give each group its number of replicas, spread
    /// it over the zones and even out the hosts, in this order of priority.
    ///
    /// A group that has no quorum, or needs a step that is not possible, is listed in [`Plan::skipped`].
    ///
    /// # Errors
    /// Fails if `options` are invalid, or ask for more hosts or zones than there are.
    pub fn plan(&self, options: &PlanOptions) -> Result<Plan, PlanError> {
        self.plan_for(Goal::Rebalance, options)
    }

    /// Like [`Layout::plan`], with `host` leaving. Without [`PlanOptions::balance`], only the groups on `host` change.
    ///
    /// # Errors
    /// Also fails if `host` is unknown, or if any of its replicas cannot be moved.
    pub fn plan_decommission(&self, host: HostId, options: &PlanOptions) -> Result<Plan, PlanError> {
        self.plan_for(Goal::Decommission(host), options)
    }

    /// Plans the replacement of the replicas that `host` has lost, on the same host. No other replica moves.
    ///
    /// # Errors
    /// Fails if `host` is unknown, down or leaving.
    pub fn plan_repair(&self, host: HostId) -> Result<Plan, PlanError> {
        self.plan_for(Goal::Repair(host), &PlanOptions::default())
    }

    /// Chooses the hosts of a new group. The choice spans as many zones as possible, and then prefers the hosts with
    /// the least load.
    ///
    /// The group is added to the layout. If the layout already has the group, the call returns the hosts of its
    /// members.
    ///
    /// # Errors
    /// Fails if `replicas` is out of range, or too few hosts or zones can run `machine_type`.
    pub fn place_group(
        &mut self,
        group: GroupId,
        machine_type: &str,
        replicas: usize,
        options: &PlanOptions,
    ) -> Result<Vec<HostId>, PlanError> {
        Ok(self.place_groups([group], machine_type, replicas, options)?.remove(0))
    }

    /// Like [`Layout::place_group`] for each group in turn, but counts the existing replicas only once.
    ///
    /// # Errors
    /// See [`Layout::place_group`].
    pub fn place_groups(
        &mut self,
        groups: impl IntoIterator<Item = GroupId>,
        machine_type: &str,
        replicas: usize,
        options: &PlanOptions,
    ) -> Result<Vec<Vec<HostId>>, PlanError> {
        PlanOptions { replicas: Some(replicas), ..options.clone() }.validate()?;
        let mut hosts = Hosts::new(self, Goal::Rebalance);
        let place = |group| {
            if let Some(existing) = self.groups.get(&group) {
                return Ok(existing.members.iter().map(|member| member.host).collect());
            }
            let chosen = draft::place(group, machine_type, replicas, options, &mut hosts)?;
            self.groups.insert(group, GroupLayout::new(machine_type, chosen.iter().copied()));
            Ok(chosen)
        };
        groups.into_iter().map(place).collect()
    }

    /// Plans the catalog's group alone. Every host can run it.
    pub(crate) fn plan_catalog(&self, id: GroupId) -> Plan {
        let own = Self { hosts: self.hosts.clone(), groups: [(id, self.groups[&id].clone())].into() };
        let options = PlanOptions { replicas: None, min_zones: Some(1), balance: false };
        own.plan_for(Goal::Catalog, &options).expect("this goal requires nothing")
    }

    pub(crate) fn plan_for(&self, goal: Goal, options: &PlanOptions) -> Result<Plan, PlanError> {
        options.validate()?;
        let mut hosts = self.hosts_for(goal, options)?;
        let (mut plan, mut drafts, mut blocking) = (Plan::default(), Vec::new(), Vec::new());
        for (&id, group) in &self.groups {
            let is_on = |host| group.members.iter().any(|member| member.host == host);
            let (in_scope, is_required) = match goal {
                Goal::Rebalance | Goal::Maintain | Goal::Catalog => (true, false),
                Goal::Decommission(host) => (options.balance || is_on(host), is_on(host)),
                Goal::Repair(host) => (is_on(host), false),
            };
            if !in_scope {
                continue;
            }
            match Draft::prepare(id, group, goal, options, &mut hosts) {
                Ok(draft::Outcome::Draft(draft)) => drafts.push(draft),
                Ok(draft::Outcome::Pending) => plan.pending.push(id),
                Ok(draft::Outcome::Unchanged) => {}
                Err(reason) if is_required => blocking.push(Skipped { group: id, reason }),
                Err(reason) => plan.skipped.push(Skipped { group: id, reason }),
            }
        }
        if let Some((&Skipped { group, reason }, others)) = blocking.split_first() {
            return Err(PlanError::Group { group, reason, others: others.to_vec() });
        }
        let short = drafts.iter().filter(|draft| draft.is_short());
        plan.skipped.extend(short.map(|draft| Skipped { group: draft.id(), reason: draft.shortage(&hosts) }));
        if let Goal::Repair(host) = goal {
            let is_missing = |member: &MemberLayout| member.host == host && member.state == MemberState::Unavailable;
            plan.unhealthy
                .extend(drafts.iter().map(Draft::id).filter(|id| self.groups[id].members.iter().any(is_missing)));
        } else {
            balance::run(&mut drafts, &mut hosts, options.balance);
            plan.unhealthy.extend(drafts.iter().filter(|draft| !draft.is_healthy()).map(Draft::id));
        }
        // The sort is stable, so that the steps of a group stay in order.
        drafts.sort_by_cached_key(Draft::priority);
        plan.steps = drafts.iter().flat_map(|draft| draft.steps(&hosts)).collect();
        Ok(plan)
    }

    /// Indexes the hosts, and makes the checks that concern no single group.
    fn hosts_for(&self, goal: Goal, options: &PlanOptions) -> Result<Hosts, PlanError> {
        if let Goal::Decommission(host) | Goal::Repair(host) = goal {
            let known = self.hosts.get(&host).ok_or(PlanError::UnknownHost(host))?;
            match goal {
                // Check for a down host first, because a host that is declared lost also counts as leaving until it
                // restarts with an empty data directory.
                Goal::Repair(_) if !known.up => return Err(PlanError::HostDown(host)),
                Goal::Repair(_) if known.leaving => return Err(PlanError::HostLeaving(host)),
                _ => {}
            }
        }
        let hosts = Hosts::new(self, goal);
        if !matches!(goal, Goal::Maintain | Goal::Catalog) {
            hosts.check_room(options.replicas.unwrap_or(0), options.min_zones.unwrap_or(0), None)?;
        }
        Ok(hosts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_balances_no_group_without_a_leader() {
        let moves = |is_leaderless| {
            let group = GroupLayout { is_leaderless, ..GroupLayout::new("m", [HostId(1)]) };
            let layout = Layout {
                hosts: (1..=3).map(|id| (HostId(id), HostLayout::new(["m"]))).collect(),
                groups: (1..=3).map(|id| (GroupId(id), group.clone())).collect(),
            };
            layout.plan_for(Goal::Maintain, &PlanOptions::default()).expect("a plan").steps.len()
        };
        assert_eq!((moves(false), moves(true)), (2, 0));
    }
}
