//! Runs the catalog and the controller beside the sharded store. Two hosts initialize the cluster at once, operators
//! create, split and delete groups through the catalog, and one [`Mishap`] adds to the run's random faults.
//!
//! Checked: all initializations agree; an ID is created once, and never after its deletion; no ID is allocated twice,
//! in any timeline; at most one of two concurrent decommissions succeeds. After the faults, every intent is finished,
//! the catalog lists exactly the groups that exist, and the controller alone has brought every group back to its
//! voters.

mod outages;
mod recovery;

use super::application::{HandGroup, Stage};
use super::context::RunningHost;
use super::restore::SavedBackup;
use super::rollback::Expected;
use super::{Context, MILLI, SECOND};
use crate::machines::in_memory::Ledger;
use crate::machines::shard::MACHINE;
use crate::swarm::Swarm;
use crate::workload::mixed::Feature;
use longboat::{
    Cluster, ClusterRecord, GroupState, InitOptions, NewGroup, PendingCluster, PlacementError, PolicyChange,
    RebalanceError, RebalanceOptions, RebalanceReport,
};
use longboat_cluster::planner::Goal;
use longboat_cluster::rebalance::{Executor, Surveyor};
use longboat_cluster::split::split_recorded;
use longboat_engine::{BuiltReplica, MachineFactory};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, ReplicaId, Rng, Time};
use longboat_rsm::Machine;
use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The factory of the groups that are created and deleted.
pub(crate) const LEDGER: &str = "ledger";
/// The IDs of the groups that are created and deleted. There are few IDs, so that requests collide.
pub(super) const CONTESTED: [GroupId; 4] = [GroupId(501), GroupId(502), GroupId(503), GroupId(504)];
/// The group that a mishap or an episode creates. It also uses the `LEDGER` factory.
pub(super) const SUBJECT: GroupId = GroupId(505);
/// The first host that a mishap strikes. It has a replica of the root, and none of the ordinary group.
pub(super) const VICTIM: HostId = HostId(3);
const REPAIR_AFTER: Duration = Duration::from_secs(2);
/// The mean time between two attempts or checks.
pub(super) const RETRY_NANOS: u64 = 200 * MILLI;
/// The timeout of the calls that take many round trips.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// What happens to [`VICTIM`], or to it and the two hosts after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mishap {
    /// The victim stays down for about the repair delay, and so returns before, during or after its repair.
    Absence,
    /// The victim stays down until the controller has replaced it.
    Loss,
    /// The victim restarts with an empty directory.
    Wipe,
    /// The victim initializes the cluster, and is wiped before any group exists.
    WipedInitiator,
    /// The victim and the fourth of four hosts are decommissioned at once.
    TwoDecommissions,
    /// The victim and the next two hosts are down several times, so that the catalog loses its quorum in the middle of
    /// operations.
    Outages,
    /// The catalog is rebuilt while the victim and the next two hosts are down. One of these hosts has the only copy of
    /// a group. The three hosts then rejoin.
    Rebuild,
    /// The victim is down during a deletion, and the deleted group is restored.
    Reimport,
    /// Two or all three of the victim and the next two hosts are lost for good, and the cluster is recovered.
    LostQuorum,
}

impl Mishap {
    const OF_ONE_HOST: [Self; 5] =
        [Self::Absence, Self::Loss, Self::Wipe, Self::WipedInitiator, Self::TwoDecommissions];

    pub(super) fn draw(rng: &mut Rng) -> Self {
        *rng.pick(&Self::OF_ONE_HOST)
    }

    /// Every third mishap is a lost quorum.
    pub(super) fn in_turn(turn: u64) -> Self {
        let others = [&[Self::Outages, Self::Rebuild, Self::Reimport][..], &Self::OF_ONE_HOST].concat();
        if turn.is_multiple_of(3) { Self::LostQuorum } else { others[(turn - turn / 3 - 1) as usize % others.len()] }
    }

    /// The number of hosts, if the mishap needs a specific number.
    pub(super) fn hosts(self) -> Option<u64> {
        match self {
            Self::TwoDecommissions => Some(4),
            Self::Outages | Self::Rebuild | Self::LostQuorum => Some(5),
            _ => None,
        }
    }
}

/// What the tasks have learned, and what they ask of the driver.
#[derive(Default)]
pub(crate) struct Facts {
    /// The hosts that the driver must keep down.
    pub(super) held: RefCell<BTreeSet<HostId>>,
    /// The hosts that must be wiped.
    pub(super) to_wipe: RefCell<BTreeSet<HostId>>,
    /// The hosts that must run on empty disks, as if their volumes were not mounted. Their real disks are kept for
    /// later.
    pub(super) unmounted: RefCell<BTreeSet<HostId>>,
    /// The hosts that have refused to start on their directories.
    pub(super) refused: RefCell<BTreeSet<HostId>>,
    /// The hosts that have missed a rebuild of the catalog, and may rejoin.
    pub(super) rejoining: RefCell<BTreeSet<HostId>>,
    /// While set, the driver postpones random faults, so that they hit the mishap and not the cluster's initialization.
    pub(super) is_calm: Cell<bool>,
    /// The host whose job pool the driver must make busy, and how many of 1,000 jobs then wait for a thread.
    pub(super) busy_pool: Cell<Option<(HostId, u32)>>,
    /// A mixed run has episodes left.
    pub(super) has_episodes: Cell<bool>,
    /// Counts the episodes, so that the driver can give each its own time limit.
    pub(super) finished_episodes: Cell<u64>,
    /// The hosts that a recovery declares lost, until they are wiped. The application does not run there.
    pub(super) lost: RefCell<BTreeSet<HostId>>,
    /// Set while the hosts in `lost` run on empty directories, before the recovery.
    pub(super) runs_wiped: Cell<bool>,
    /// All groups that the application has ever started by hand.
    pub(super) by_hand: RefCell<Vec<Rc<HandGroup>>>,
    /// The rollback in progress. The driver watches for its new epoch after every round.
    pub(super) rollback: RefCell<Option<Expected>>,
    /// The last epoch that a rollback has ended, by group.
    pub(super) ended_lives: RefCell<BTreeMap<GroupId, GroupEpoch>>,
    /// What the mishap or the episode waits for.
    pub(super) awaited: RefCell<String>,
    /// The complete backups that episodes have taken, oldest first.
    pub(super) backups: RefCell<Vec<Rc<SavedBackup>>>,
    /// The IDs that any incarnation of the catalog has allocated.
    pub(super) allocated: RefCell<BTreeSet<GroupId>>,
    /// The number of voters that [`SUBJECT`] must end with, if it must exist. It must then also contain a write.
    subject_voters: Cell<Option<usize>>,
    pub(super) record: Cell<Option<ClusterRecord>>,
    /// Set once the operators may start, which is after any mishap that must come first.
    may_begin: Cell<bool>,
    creates_root: Cell<bool>,
    pub(super) has_root: Cell<bool>,
    /// The mishap has taken place.
    has_suffered: Cell<bool>,
    /// The hosts with which each group was created.
    created: RefCell<BTreeMap<GroupId, Vec<HostId>>>,
    /// When each group's deletion first succeeded, if it has been requested.
    deleted: RefCell<BTreeMap<GroupId, Option<Time>>>,
    retired: Cell<Option<HostId>>,
}

pub(super) struct Ledgers(pub(super) Arc<Swarm>);

impl MachineFactory for Ledgers {
    fn name(&self) -> &str {
        LEDGER
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        let config = self.0.replica(group, replica, witness);
        Ok(BuiltReplica { config, machine: Ledger::new(0).into_dyn(), machine_type: TypeId::of::<Ledger>() })
    }
}

impl RunningHost {
    /// The cluster as this host sees it.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(Arc::clone(&self.node))
    }

    /// Starts a rebalance or a decommission. The methods of [`Cluster`] would need a thread.
    pub(super) fn execute(&self, goal: Goal) -> PendingCluster<Result<RebalanceReport, RebalanceError>> {
        let mut options = RebalanceOptions::default();
        options.stall_timeout = LONG_TIMEOUT;
        let executor = Executor::new(Surveyor::new(&self.node), goal, options);
        self.node.run(async { Ok(executor.run(|_| ControlFlow::Continue(())).await) })
    }
}

impl Context {
    /// Returns the tasks of a run with a catalog, besides its clients.
    pub(super) fn catalog_tasks(&self, mishap: Option<Mishap>, every_nanos: u64) -> Vec<super::Task> {
        CONTESTED.into_iter().for_each(|group| self.oracle.other_group(group));
        self.oracle.unchecked_group(SUBJECT);
        self.facts.is_calm.set(mishap.is_some_and(|mishap| !Mishap::OF_ONE_HOST.contains(&mishap)));
        let mut tasks: Vec<super::Task> = vec![Box::pin(self.clone().suffer(mishap))];
        let operators = if self.is_mixed { 1 } else { 3 };
        tasks
            .extend((0..operators).map(|_| Box::pin(self.clone().operate_catalog(mishap, every_nanos)) as super::Task));
        tasks
    }

    /// Draws a running host.
    pub fn any_host(&self) -> Option<RunningHost> {
        self.pick(&self.hosts())
    }

    /// Repeats the initialization until it succeeds.
    pub(crate) async fn initialize(&self) {
        loop {
            self.pause(RETRY_NANOS / 4).await;
            let Some(host) = self.any_host() else { continue };
            let is_new = host.shared.awaits_cluster();
            let options = if is_new { InitOptions::default().new_cluster() } else { InitOptions::default() };
            let outcome = self.on(&host.shared, host.cluster().init(options)).await;
            self.say(format!("host {}: the initialization gave {outcome:?}", host.shared.config.host));
            if let (Some(Ok(_)), Some(record)) = (outcome, host.cluster().record()) {
                if let Some(earlier) = self.facts.record.replace(Some(record)).filter(|earlier| *earlier != record) {
                    self.oracle.violate(format!("two initializations gave {earlier:?} and {record:?}"));
                }
                return;
            }
        }
    }

    pub(super) async fn wait_until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.pause(RETRY_NANOS / 4).await;
        }
    }

    /// Makes a call at random hosts until it succeeds.
    pub async fn insist<T, E: Debug, F: Future<Output = Result<T, E>>>(
        &self,
        what: &str,
        call: impl Fn(&RunningHost) -> F,
    ) -> T {
        loop {
            self.pause(RETRY_NANOS).await;
            let Some(host) = self.any_host() else { continue };
            match self.on(&host.shared, call(&host)).await {
                Some(Ok(outcome)) => return outcome,
                failure => self.awaits(format!(
                    "{what} at host {} gave {:?}",
                    host.shared.config.host,
                    failure.map(Result::err)
                )),
            }
        }
    }

    /// Says what the run waits for. A run that is stuck reports the last such line.
    pub fn awaits(&self, what: String) {
        self.say(what.clone());
        self.facts.awaited.replace(what);
    }

    pub(super) async fn set_policy(&self) {
        let balances = self.has(Feature::Moves) && self.rng().chance(500);
        let change = PolicyChange::default().repair_after(Some(REPAIR_AFTER)).balance(balances);
        self.insist("a change of the policy", |host| host.cluster().set_policy(change, LONG_TIMEOUT)).await;
    }

    pub(super) async fn suffer(self, mishap: Option<Mishap>) {
        if mishap == Some(Mishap::WipedInitiator) {
            self.wait_until(|| self.host(VICTIM).is_some()).await;
            drop(self.host(VICTIM).map(|host| host.cluster().init(InitOptions::default())));
            let mean_nanos = self.rng().magnitude(2, 200) * MILLI;
            self.pause(mean_nanos).await;
            self.facts.to_wipe.replace([VICTIM].into());
            self.wait_until(|| self.facts.to_wipe.borrow().is_empty()).await;
        }
        self.facts.may_begin.set(true);
        self.initialize().await;
        self.set_policy().await;
        let Some(mishap) = mishap else { return self.facts.has_suffered.set(true) };
        self.pause(SECOND).await;
        self.facts.is_calm.set(false);
        self.say(format!("host {VICTIM}: {mishap:?}"));
        match mishap {
            Mishap::Absence => {
                self.facts.held.replace([VICTIM].into());
                self.pause(2 * REPAIR_AFTER.as_nanos() as u64).await;
                self.facts.held.take();
            }
            Mishap::Loss | Mishap::Wipe => {
                self.wait_until(|| self.can_lose_victim()).await;
                if mishap == Mishap::Loss { &self.facts.held } else { &self.facts.to_wipe }.replace([VICTIM].into());
            }
            Mishap::TwoDecommissions => self.decommission_two().await,
            Mishap::WipedInitiator => {}
            Mishap::Outages => self.interrupt_operations().await,
            Mishap::Rebuild => self.rebuild_without_a_copy().await,
            Mishap::Reimport => self.restore_deleted_group().await,
            Mishap::LostQuorum => {
                // Let some splits and moves happen before the hosts are lost.
                self.pause(2 * SECOND).await;
                self.lose_and_recover().await;
            }
        }
        self.facts.has_suffered.set(true);
    }

    /// Whether the root exists, and the catalog is initialized if the run has one.
    pub(super) fn is_set_up(&self) -> bool {
        self.facts.has_root.get() && (!self.has(Feature::Catalog) || self.facts.has_suffered.get())
    }

    /// Stops checking deleted and contested groups. The catalog may have forgotten their deletions, including ones that
    /// got no answer, so new groups may reuse those IDs and repeat their Raft terms.
    fn forget_deletions(&self) {
        self.facts.deleted.take().into_keys().chain(CONTESTED).for_each(|group| self.oracle.unchecked_group(group));
    }

    /// Forgets what a restore has undone, and learns of the restored catalog.
    pub(super) async fn await_restored_catalog(&self) {
        self.facts.created.take();
        self.forget_deletions();
        let record = || self.hosts().iter().find_map(|host| host.cluster().record());
        self.wait_until(|| record().is_some()).await;
        self.facts.record.set(record());
    }

    /// Whether the root exists, and any catalog has a quorum without the victim.
    fn can_lose_victim(&self) -> bool {
        let catalog = self.facts.record.get().map_or(Vec::new(), |record| self.replicas(record.group));
        let has_grown = catalog.len() >= 3 && catalog.iter().all(|replica| replica.membership().voters.len() >= 3);
        (has_grown || !self.has(Feature::Catalog)) && self.facts.has_root.get()
    }

    /// Repeats both decommissions until one has succeeded.
    async fn decommission_two(&self) {
        self.wait_until(|| self.facts.has_root.get()).await;
        while self.facts.retired.get().is_none() {
            let start = |(at, leaving): (u64, u64)| {
                let host = self.host(HostId(at))?;
                let run = host.execute(Goal::Decommission(HostId(leaving)));
                Some((HostId(leaving), host, run))
            };
            for (leaving, host, run) in [(1, 3), (2, 4)].map(start).into_iter().flatten() {
                let outcome =
                    self.on(&host.shared, run).await.map(|run| run.map(|run| run.map(|report| report.retired)));
                self.say(format!("host {leaving}: its decommission gave {outcome:?}"));
                if matches!(outcome, Some(Ok(Ok(true)))) && self.facts.retired.replace(Some(leaving)).is_some() {
                    self.oracle.violate("two hosts were retired, although only one can be spared".to_owned());
                }
            }
            self.pause(RETRY_NANOS).await;
        }
    }

    async fn operate_catalog(self, mishap: Option<Mishap>, every_nanos: u64) {
        self.wait_until(|| self.facts.may_begin.get()).await;
        // Sometimes initialize the cluster first. In the other runs, the initialization finds a group that already
        // exists or is being created.
        let initializes_first = mishap == Some(Mishap::WipedInitiator) || self.rng().chance(500);
        if initializes_first {
            self.request(self.initialize()).await;
        }
        if !self.facts.creates_root.replace(true) {
            self.create(self.root(false)).await;
            self.facts.has_root.set(true);
        }
        self.wait_until(|| self.facts.record.get().is_some()).await;
        while !self.is_stopped() {
            self.request(self.request_once()).await;
            self.pause(every_nanos).await;
        }
    }

    /// Makes one request and never repeats it, so that the catalog's leader must finish what a fault interrupts.
    async fn request_once(&self) -> Option<()> {
        let (host, group, choice) = (self.any_host()?, self.pick(&CONTESTED)?, self.rng().below(10));
        // Skip a host that does not know of the catalog yet, since its requests would bypass the catalog.
        host.cluster().record()?;
        match choice {
            0..5 if self.is_mixed => self.allocate(&host).await,
            0..5 => self.split_by_catalog(&host, self.any_key()).await,
            5..9 => self.create_contested(&host, group).await,
            _ => self.delete_contested(&host, group).await,
        }
    }

    async fn allocate(&self, host: &RunningHost) -> Option<()> {
        let ids = self.on(&host.shared, host.cluster().allocate_group_ids(2, self.timeout())).await?.ok()?;
        if let Some(id) = ids.into_iter().find(|id| !self.facts.allocated.borrow_mut().insert(*id)) {
            self.oracle.violate(format!("the ID {id} is allocated twice"));
        }
        Some(())
    }

    /// Returns once the group is deleted, or is known not to exist.
    pub async fn delete_for_good(&self, group: GroupId) {
        self.hand_groups()
            .iter()
            .filter(|listed| listed.id == group)
            .for_each(|listed| listed.stage.set(Stage::Removes));
        let delete = |host: &RunningHost| {
            let deletion = host.node.placement().delete_group(group, LONG_TIMEOUT);
            async {
                deletion.await.or_else(|e| if matches!(e, PlacementError::UnknownGroup(_)) { Ok(()) } else { Err(e) })
            }
        };
        self.insist(&format!("the deletion of group {group}"), delete).await;
    }

    /// Splits the owner of `key` through the catalog. If `key` is the first key of its range, the state machine refuses
    /// the split after the catalog has committed the intent.
    pub(super) async fn split_by_catalog(&self, host: &RunningHost, key: u8) -> Option<()> {
        let (parent, child) = (self.oracle.owner(key), GroupId(self.fresh_number()));
        let request = split_recorded(&host.node, (parent, child), (MACHINE, &[key]), self.timeout()).ok()?;
        let outcome = self.on(&host.shared, request).await?;
        self.say(format!("group {parent}: the split of group {child} at key {key} gave {outcome:?}"));
        match outcome {
            Ok(done) => self.oracle.split_ended(child, Some(done.index)),
            Err(error) if !error.may_have_applied() => self.oracle.split_ended(child, None),
            Err(_) => {}
        }
        Some(())
    }

    async fn create_contested(&self, host: &RunningHost, group: GroupId) -> Option<()> {
        let mut voters: Vec<_> = (1..=self.host_count).map(HostId).collect();
        while voters.len() > 3 {
            let at = self.rng().below(voters.len() as u64);
            voters.remove(at as usize);
        }
        let (began, new) = (self.now(), NewGroup::new(group, LEDGER, voters.clone()));
        let outcome = self.on(&host.shared, host.node.placement().create_group(new, self.timeout())).await?;
        self.say(format!("group {group}: its creation on {voters:?} gave {outcome:?}"));
        let membership = outcome.ok()?.membership;
        if self.facts.deleted.borrow().get(&group).is_some_and(|done| done.is_some_and(|done| done < began)) {
            self.oracle.violate(format!("group {group} was created after its deletion"));
        }
        // Compare only if the membership is still the initial one, since repeating a creation also succeeds with the
        // hosts that the group has since moved to.
        if membership.change_id == Index::ZERO {
            let first = self.facts.created.borrow_mut().entry(group).or_insert(voters.clone()).clone();
            if first != voters {
                self.oracle.violate(format!("group {group} was created on {first:?} and on {voters:?}"));
            }
        }
        Some(())
    }

    async fn delete_contested(&self, host: &RunningHost, group: GroupId) -> Option<()> {
        self.facts.deleted.borrow_mut().entry(group).or_default();
        let outcome = self.on(&host.shared, host.node.placement().delete_group(group, self.timeout())).await?;
        self.say(format!("group {group}: its deletion gave {outcome:?}"));
        outcome.ok()?;
        self.facts.deleted.borrow_mut().entry(group).or_default().get_or_insert(self.now());
        Some(())
    }

    /// Returns once the cluster has repaired itself, first without a lost host and then with it.
    pub(super) async fn await_repairs(&self, waiting_for: &Rc<Cell<String>>) {
        loop {
            self.clean_up_returned_hosts().await;
            match self.check_cluster().await {
                Err(what) => waiting_for.set(what),
                Ok(()) if !self.facts.held.take().is_empty() => self.wait_until(|| self.host(VICTIM).is_some()).await,
                Ok(()) => return,
            }
            self.pause(RETRY_NANOS).await;
        }
    }

    async fn check_cluster(&self) -> Result<(), String> {
        let record = self.facts.record.get().ok_or("the initialization does not succeed")?;
        if !self.facts.has_suffered.get() || !self.facts.has_root.get() {
            return Err(format!("the root's creation or the mishap does not finish: {}", self.facts.awaited.borrow()));
        }
        let host = self.host(HostId(1)).ok_or("host 1 does not run")?;
        let contents = self.on(&host.shared, host.cluster().catalog(LONG_TIMEOUT)).await.ok_or("host 1 stopped")?;
        let contents = contents.map_err(|error| error.to_string())?;
        let status = self.on(&host.shared, host.cluster().controller_status(LONG_TIMEOUT)).await;
        if !self.facts.held.borrow().is_empty() {
            // A creation or deletion waits for all its hosts, so the other groups are checked after the victim's
            // return.
            let groups = self.oracle.groups().into_iter().map(|group| (group, 3));
            return self
                .check_all_voters(groups, record.group)
                .map_err(|what| format!("{what}; controller: {status:?}"));
        }
        let is_unfinished =
            |state| matches!(state, GroupState::Creating | GroupState::Splitting | GroupState::Deleting);
        if let Some(intent) = contents.groups.iter().find(|(_, record)| is_unfinished(record.state)) {
            return Err(format!("an intent is not finished: {intent:?}"));
        }
        let is_live =
            |group: &GroupId| contents.groups.get(group).is_some_and(|record| record.state == GroupState::Live);
        let live: BTreeSet<_> =
            contents.groups.keys().copied().filter(|group| *group >= CONTESTED[0]).filter(is_live).collect();
        let stored = |group: &GroupId| self.hosts().iter().any(|host| host.shared.hosted_replica(*group).is_some());
        let existing: BTreeSet<_> = self
            .oracle
            .live_groups()
            .into_iter()
            .chain(CONTESTED.into_iter().chain([SUBJECT]).filter(stored))
            .collect();
        if live != existing {
            return Err(format!("the catalog lists {live:?}, but {existing:?} exist"));
        }
        for group in CONTESTED {
            match self.facts.deleted.borrow().get(&group) {
                Some(Some(_)) if is_live(&group) => return Err(format!("deleted group {group} is live")),
                None if self.facts.created.borrow().contains_key(&group) && !is_live(&group) => {
                    return Err(format!("created group {group} is not live"));
                }
                _ => {}
            }
        }
        let subject_voters = self.facts.subject_voters.get();
        if subject_voters.is_some() != is_live(&SUBJECT) {
            return Err(format!(
                "group {SUBJECT} is {:?}, not {subject_voters:?} voters",
                contents.groups.get(&SUBJECT)
            ));
        } else if subject_voters.is_some() && self.read_subject().await.is_none_or(|writes| writes == 0) {
            return Err(format!("group {SUBJECT} lacks its write"));
        }
        let groups = live.into_iter().map(|group| (group, subject_voters.filter(|_| group == SUBJECT).unwrap_or(3)));
        self.check_all_voters(groups, record.group).map_err(|what| format!("{what}; controller: {status:?}"))?;
        match status {
            Some(Ok(status)) if status.is_idle() => Ok(()),
            status => Err(format!("the controller is not idle: {status:?}")),
        }
    }

    fn check_all_voters(&self, groups: impl Iterator<Item = (GroupId, usize)>, catalog: GroupId) -> Result<(), String> {
        let usable = self.hosts().len() - usize::from(self.facts.retired.get().is_some());
        // With three or five hosts and one of them down, no spare host can replace the catalog's missing voter, so skip
        // the catalog.
        let is_short = !self.facts.held.borrow().is_empty() && [3, 5].contains(&self.host_count);
        let mut wanted = groups.chain((!is_short).then_some((catalog, if usable >= 5 { 5 } else { 3 })));
        wanted.try_for_each(|(group, voters)| {
            self.check_voters(group, voters).map_err(|what| format!("group {group}: {what}"))
        })
    }

    /// Checks that exactly `voters` hosts store the group, and that each runs one of its voters.
    fn check_voters(&self, group: GroupId, voters: usize) -> Result<(), String> {
        let hosts = self.hosts();
        let stored: Vec<_> = hosts.iter().filter_map(|host| host.shared.hosted_replica(group)).collect();
        let ids: BTreeSet<_> = stored.iter().map(|hosted| hosted.replica).collect();
        let is_retired = |host| Some(host) == self.facts.retired.get();
        let is_whole = stored.iter().all(|hosted| {
            let members = &hosted.membership;
            let is_in_place =
                members.hosts.len() == voters && members.hosts.values().all(|member| !is_retired(member.host));
            is_in_place && members.voters == ids && hosted.fenced.is_empty() && hosted.leader.is_some()
        });
        if is_whole && ids.len() == voters { Ok(()) } else { Err(format!("it lacks {voters} voters: {stored:?}")) }
    }
}
