//! The course of a mixed run: a few episodes in random order, beside the clients, the operators and the random faults.
//!
//! A state that lasts only milliseconds is rarely hit by a random request or fault. So a host is made to lag on
//! purpose, and reads and crashes are timed to hit it while it catches up.
//!
//! Invariant: an episode begins and ends with at least three voters in every group, so each can spare one host.

use super::catalog::{CONTESTED, RETRY_NANOS};
use super::context::{RunningHost, all, next_poll, until};
use super::{Client, Context, MILLI, SECOND};
use crate::machines::shard::Append;
use crate::workload::mixed::Feature;
use longboat_raft::{GroupId, HostId, Membership, ReplicaId, ReplicaKind};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The mean time between two episodes, and after the last.
const PAUSE_NANOS: u64 = 400 * MILLI;
/// The mean time between two of the splits or compactions that a lagging host misses.
const STEP_NANOS: u64 = 40 * MILLI;
const STEPS_MAX: u64 = 4;
/// How long to wait at most for a returning host to be sent the snapshot of a new group, and then for its replica to
/// load or lose that state.
const ARRIVAL_NANOS: u64 = SECOND;
const OUTCOME_NANOS: u64 = 4 * SECOND;
const VOTERS: usize = 3;

/// One part of a mixed run.
#[derive(Clone, Copy, Debug)]
pub enum Episode {
    /// A host is down or cut off while groups split and compact their logs, and then comes back and catches up.
    Lag,
    /// All directories are deleted, and a new cluster is founded from a backup.
    Restore,
    /// Hosts are lost, and the cluster is recovered.
    Recovery,
    /// Groups are deleted, and restored into the running cluster.
    OnlineRestore,
    /// A group is rolled back.
    Rollback,
    /// Some hosts are down while the catalog is rebuilt, and then rejoin. Only runs with an extension have this
    /// episode.
    Rebuild,
}

/// What a restore or a recovery leaves to be repaired.
#[derive(Clone, Copy, Debug)]
enum Flaw {
    TooFewVoters,
    LostMember(HostId),
    /// A non-voter that an unfinished move has left behind: its host is lost, or no promotion is pending for it.
    NonVoter(ReplicaId),
}

impl Context {
    pub(super) async fn run_episodes(self) {
        // The hosts of a group that is started by hand ask for their seats even before the cluster is founded.
        if self.starts_by_hand() {
            self.add_hand_group();
        }
        let run = async |episode| {
            match episode {
                Episode::Lag => _ = self.lag().await,
                Episode::Restore => _ = self.found_from_backup().await,
                Episode::OnlineRestore => _ = self.delete_and_restore().await,
                Episode::Rollback => _ = self.roll_back_any().await,
                Episode::Rebuild => _ = self.rebuild_and_rejoin().await,
                Episode::Recovery => return self.lose_and_recover().await,
            }
            BTreeSet::new()
        };
        self.for_each_episode(run).await;
    }

    /// Picks the run's episodes and runs them in random order. `run` performs one episode, and returns the hosts whose
    /// directories it has emptied.
    pub async fn for_each_episode(&self, run: impl AsyncFn(Episode) -> BTreeSet<HostId>) {
        self.await_set_up().await;
        self.await_hand_groups().await;
        let mut episodes = vec![Episode::Lag; if self.is_extension { 1 } else { 2 }];
        for _ in 0..=usize::from(self.has(Feature::Repeats)) {
            episodes.extend(self.features.with_catalog(Feature::Restore).then_some(Episode::Restore));
            episodes.extend(self.has(Feature::Recovery).then_some(Episode::Recovery));
            episodes.extend(self.features.with_catalog(Feature::OnlineRestores).then_some(Episode::OnlineRestore));
            episodes.extend(self.features.with_catalog(Feature::Rollbacks).then_some(Episode::Rollback));
        }
        episodes.extend((self.is_extension && self.has(Feature::Recovery)).then_some(Episode::Rebuild));
        let mut mistakes = self.draw_mistakes();
        while !episodes.is_empty() || !mistakes.is_empty() {
            self.facts.finished_episodes.set(self.facts.finished_episodes.get() + 1);
            self.pause(PAUSE_NANOS).await;
            let at = self.rng().below((episodes.len() + mistakes.len()) as u64);
            if let Some(at) = (at as usize).checked_sub(episodes.len()) {
                self.mend(&self.make_mistake(mistakes.remove(at)).await).await;
                continue;
            }
            match episodes.remove(at as usize) {
                Episode::Lag => {
                    // Random faults would often keep the episode from reaching its end.
                    self.facts.is_calm.set(self.rng().chance(500));
                    run(Episode::Lag).await;
                    self.facts.is_calm.set(false);
                }
                episode => self.mend(&run(episode).await).await,
            }
        }
        self.pause(PAUSE_NANOS).await;
        self.facts.has_episodes.set(false);
    }

    /// Suppresses faults until the cluster is set up, so that the run is not spent on the cluster's initialization.
    async fn await_set_up(&self) {
        let healing = self.now().plus_nanos(self.swarm.fault_nanos);
        self.awaits("the cluster's initialization or the root's creation does not end".to_owned());
        self.facts.is_calm.set(true);
        self.network.set_faults(self.swarm.healed_network());
        until(|| self.is_set_up()).await;
        self.facts.is_calm.set(false);
        if self.now() < healing {
            self.network.set_faults(self.swarm.network);
        }
    }

    /// A host is down or cut off while groups split and compact their logs. The host is then sent snapshots of the new
    /// groups. The first such group splits while its snapshot is under way.
    async fn lag(&self) -> Option<()> {
        let mut group = self.oracle.live_groups().into_iter().max_by_key(|group| self.oracle.keys_of(*group).len())?;
        let victim = self.pick(&self.voter_hosts(group))?;
        self.keep_away(victim, async || group = self.halve(group).await).await;
        self.spawn(self.clone().read_during_catch_up(victim));
        self.facts.busy_pool.set(self.rng().chance(800).then_some((victim, 500)));
        let arriving = self.await_arrival(victim).await;
        if let Some(group) = arriving {
            self.halve(group).await;
        }
        self.facts.busy_pool.set(None);
        if self.has(Feature::Outages) {
            self.outage(arriving.or_else(|| self.pick(&self.oracle.live_groups()))?, victim).await;
        }
        Some(())
    }

    /// Keeps a host down or cut off, while `change` alternates with compactions of the other hosts' logs.
    pub async fn keep_away(&self, victim: HostId, mut change: impl AsyncFnMut()) {
        let stops = self.rng().chance(400);
        let set_away = |is_away: bool| {
            self.say(format!("host {victim}: {}", if is_away { "it begins to lag" } else { "it returns" }));
            if stops {
                self.facts.held.replace(is_away.then_some(victim).into_iter().collect());
            } else {
                let others = (1..=self.host_count).map(HostId).filter(|host| *host != victim);
                others.for_each(|from| self.network.set_cut(from, victim, is_away));
            }
        };
        set_away(true);
        self.pause(self.swarm.election_timeout_nanos).await;
        let steps = self.rng().between(2, STEPS_MAX);
        for step in 0..steps {
            if step.is_multiple_of(2) {
                change().await
            } else {
                self.compact_logs(victim).await
            }
            self.pause(STEP_NANOS).await;
        }
        set_away(false);
    }

    /// Returns a group whose first snapshot is on its way to the host's state machine.
    async fn await_arrival(&self, host: HostId) -> Option<GroupId> {
        let mut missing = self.oracle.live_groups();
        missing.retain(|group| self.voter_hosts(*group).contains(&host));
        let end = self.now().plus_nanos(ARRIVAL_NANOS);
        while !missing.is_empty() && self.now() < end {
            next_poll().await;
            let Some(RunningHost { shared, .. }) = self.host(host) else { continue };
            missing.retain(|group| shared.group(*group).is_none_or(|replica| replica.published.applied().is_zero()));
            let is_installed = |group| shared.group(group).is_some_and(|replica| !replica.published.start().is_zero());
            let transfers = shared.transfers.list();
            let is_sent = |group| transfers.iter().any(|transfer| transfer.group == group);
            if let Some(group) = missing.iter().find(|group| is_installed(**group) || is_sent(**group)) {
                return Some(*group);
            }
        }
        None
    }

    /// Splits a group in the middle, and returns the owner of its upper half.
    pub(super) async fn halve(&self, group: GroupId) -> GroupId {
        let keys = self.oracle.keys_of(group);
        let Some(&key) = keys.get(keys.len() / 2).filter(|_| self.has(Feature::Splits)) else { return group };
        self.split_at(key).await;
        self.oracle.owner(key)
    }

    async fn compact_logs(&self, except: HostId) {
        let replicas = self.live_groups().into_iter().flat_map(|group| self.replicas(group));
        let replicas = replicas.filter(|replica| self.has(Feature::Snapshots) && replica.host.config.host != except);
        all(replicas.map(|replica| async move { self.snapshot(&replica).await })).await;
    }

    /// Makes a group depend on its replica on `weak`. First, one voter misses a write. Then the host of another voter
    /// stays down until every group has served.
    async fn outage(&self, group: GroupId, weak: HostId) -> Option<()> {
        let group = self.await_weakness(group, weak).await;
        let leader = self.replicas(group).into_iter().find(|r| r.leader().is_some_and(|(_, id)| id == r.replica));
        let others = Vec::from_iter(self.voter_hosts(group).into_iter().filter(|host| *host != weak));
        let down = leader.map(|r| r.host.config.host).filter(|host| *host != weak).or_else(|| self.pick(&others))?;
        let behind = self.pick(&Vec::from_iter(others.into_iter().filter(|host| *host != down)))?;
        let key = self.pick(&self.oracle.keys_of(group))?;

        // Make the leader's job pool busy, so that it cannot send another snapshot.
        self.facts.busy_pool.set(Some((down, 1_000)));
        self.facts.held.replace([behind].into());
        until(|| self.host(behind).is_none()).await;
        let (context, command) = (self.clone(), Append { key, serial: self.fresh_number() });
        self.spawn(async move { _ = Client::new(context).send(group, None, command).await });
        let end = self.now().plus_nanos(self.swarm.election_timeout_nanos);
        until(|| self.now() >= end || self.oracle.is_applied(command)).await;
        self.facts.busy_pool.set(None);
        self.facts.held.replace([down].into());
        until(|| self.host(down).is_none()).await;

        all(self.oracle.live_groups().into_iter().map(|group| self.await_write(group, down))).await;
        self.outcomes.borrow_mut().outages += 1;
        self.facts.held.take();
        Some(())
    }

    /// Waits until some replica on `host` has lost its state and returns that group, or until the host's replica of
    /// `group` has loaded a state and returns `group`. May return earlier if that replica has installed a snapshot but
    /// not yet recovered from it.
    async fn await_weakness(&self, group: GroupId, host: HostId) -> GroupId {
        let (start, patience_nanos) = (self.now(), self.rng().below(OUTCOME_NANOS));
        let replica = |group| self.host(host).and_then(|host| host.shared.group(group));
        loop {
            let has_lost_state = |group: &GroupId| replica(*group).is_some_and(|it| it.published.needs_snapshot());
            let is_awaited = replica(group).is_some_and(|it| {
                let nanos_max = if it.published.start().is_zero() { OUTCOME_NANOS } else { patience_nanos };
                it.published.applied().is_zero() && self.now().nanos_since(start) < nanos_max
            });
            match self.oracle.live_groups().into_iter().find(has_lost_state) {
                None if is_awaited => next_poll().await,
                found => return found.unwrap_or(group),
            }
        }
    }

    async fn await_write(&self, group: GroupId, down: HostId) {
        let mut client = Client::with_current_routes(self.clone());
        while let Some(key) = self.pick(&self.oracle.keys_of(group))
            && client.write(key).await.is_none()
        {
            self.awaits(format!("a majority of group {group} does not serve while host {down} is down"));
            self.pause(RETRY_NANOS / 4).await;
            // A disk fault may have kept replicas from starting.
            self.hosts().iter().for_each(|host| drop(host.node.placement().resume()));
        }
    }

    /// Returns once the cluster has recovered from an episode that has emptied the directories of these hosts.
    async fn mend(&self, wiped: &BTreeSet<HostId>) {
        self.regain_voters(wiped).await;
        self.mend_hand_groups(wiped).await;
        self.await_hand_groups().await;
    }

    /// Returns once every group has its voters, and no other member than one that is being added.
    async fn regain_voters(&self, lost: &BTreeSet<HostId>) {
        loop {
            let ledgers = CONTESTED.into_iter().filter(|group| !self.replicas(*group).is_empty());
            let groups = self.live_groups().into_iter().chain(ledgers);
            let flaws = Vec::from_iter(groups.filter_map(|group| Some((group, self.flaw(group, lost)?))));
            if flaws.is_empty() && self.sees_all_groups() {
                return;
            }
            self.awaits(format!("groups do not regain their voters: {flaws:?}"));
            all(flaws.into_iter().map(|(group, flaw)| self.repair(group, flaw))).await;
            self.pause(RETRY_NANOS / 2).await;
        }
    }

    fn flaw(&self, group: GroupId, lost: &BTreeSet<HostId>) -> Option<Flaw> {
        let Some(members) = self.newest_members(group) else { return Some(Flaw::TooFewVoters) };
        let running = BTreeSet::from_iter(self.replicas(group).iter().map(|replica| replica.replica));
        let is_gone =
            |id: &&ReplicaId| !running.contains(*id) && members.host_of(**id).is_some_and(|host| lost.contains(&host));
        let useless = members.learners.iter().find(|id| is_gone(id) || !members.promotions.contains_key(id));
        let gone = members.voters.iter().find(is_gone).and_then(|id| members.host_of(*id));
        let flaw = useless.copied().map(Flaw::NonVoter).or(gone.map(Flaw::LostMember));
        flaw.or((members.voters.len() < VOTERS).then_some(Flaw::TooFewVoters))
    }

    /// Repairs a flaw, unless the run's controller will repair it.
    async fn repair(&self, group: GroupId, flaw: Flaw) -> Option<()> {
        let (members, host) = (self.newest_members(group)?, self.pick(&self.hosts())?);
        let (placement, after, timeout) = (host.node.placement(), Some(members.change_id), self.timeout());
        let request = match flaw {
            Flaw::NonVoter(replica) => placement.remove_replica(group, replica, after, timeout),
            _ if self.has(Feature::Catalog) => return None,
            Flaw::LostMember(host) => placement.repair_replica(group, host, timeout),
            Flaw::TooFewVoters if members.hosts.len() >= VOTERS => return None,
            Flaw::TooFewVoters => {
                placement.add_replica(group, self.free_host(&members)?, ReplicaKind::Voter, after, timeout)
            }
        };
        let outcome = self.on(&host.shared, request).await?;
        self.say(format!("group {group}: its repair gave {outcome:?}"));
        Some(())
    }

    pub(super) fn newest_members(&self, group: GroupId) -> Option<Arc<Membership>> {
        let views = self.replicas(group).into_iter().map(|replica| (replica.epoch(), replica.membership()));
        views
            .max_by_key(|(epoch, members)| (*epoch, members.change_id, members.hosts.len()))
            .map(|(_, members)| members)
    }

    /// The hosts of a group's voters, as its most advanced replica knows them.
    pub fn voter_hosts(&self, group: GroupId) -> Vec<HostId> {
        let members = self.newest_members(group);
        members.iter().flat_map(|members| members.voters.iter().filter_map(|id| members.host_of(*id))).collect()
    }
}
