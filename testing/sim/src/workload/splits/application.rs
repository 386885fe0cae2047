//! An application that starts its groups by hand, without a factory: its start-up code on each host, and its clients.
//!
//! Like a real program, it runs the same code whatever the host's directory holds. It starts a new group as
//! `NodeHost::start` does: it asks the catalog for its seat (the permission to create an initial member), and then
//! starts the replica.

use super::catalog::{Ledgers, RETRY_NANOS};
use super::context::{RunningHost, until};
use super::exports::Export;
use super::{Context, MILLI};
use crate::check::by_hand::HandOracle;
use crate::machines::in_memory::{Add, Ledger};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{GroupShared, MachineFactory, Start, StartError, StartSpec};
use longboat_raft::{GroupEpoch, GroupId, HostId, Member, Membership, ProposeOptions, ReplicaId, StoreId};
use longboat_rsm::{Pending, PendingBatch};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

/// The mean time between two of the application's checks of a replica, and between two requests of a client.
const LOOK_NANOS: u64 = 40 * MILLI;
/// The mean time between getting a seat and starting its replica.
const SEATED_NANOS: u64 = 10 * MILLI;
const CLIENTS: usize = 2;

/// A group in the application's list.
pub(super) struct HandGroup {
    pub(super) id: GroupId,
    /// The hosts of its initial members.
    pub(super) hosts: BTreeSet<HostId>,
    pub(super) oracle: RefCell<HandOracle>,
    pub(super) stage: Cell<Stage>,
    /// The group's latest export.
    pub(super) export: RefCell<Option<Rc<Export>>>,
    /// The stores that have got an answer to their request for a seat.
    pub(super) answered: RefCell<BTreeSet<StoreId>>,
}

/// What the application does with the replicas of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Runs,
    /// The application removes the replicas' data, because a deletion leaves that to the application.
    Removes,
    /// The group is no longer in the application's list.
    Dropped,
}

impl Context {
    /// Adds a group to the application's list. All hosts then try to start it at once.
    pub(super) fn list_group(&self, id: GroupId, hosts: BTreeSet<HostId>) -> Rc<HandGroup> {
        self.say(format!("group {id}: the application begins it on {hosts:?}"));
        self.oracle.other_group(id);
        let group = Rc::new(HandGroup {
            id,
            hosts,
            oracle: RefCell::default(),
            stage: Cell::new(Stage::Runs),
            export: RefCell::default(),
            answered: RefCell::default(),
        });
        self.all_hosts().for_each(|host| self.spawn(self.clone().run_application(host, Rc::clone(&group))));
        (0..CLIENTS).for_each(|_| self.spawn(self.clone().run_hand_client(Rc::clone(&group))));
        self.facts.by_hand.borrow_mut().push(Rc::clone(&group));
        group
    }

    fn is_listed(&self, group: &HandGroup) -> bool {
        group.stage.get() != Stage::Dropped && !self.is_stopped()
    }

    async fn run_application(self, id: HostId, group: Rc<HandGroup>) {
        while self.is_listed(&group) {
            self.pause(LOOK_NANOS).await;
            let host = self.host(id).or_else(|| self.outsider(id));
            let Some(host) = host.filter(|_| !self.facts.lost.borrow().contains(&id)) else { continue };
            if let Some(Err(error)) = host.while_running(self.look_after(&host, &group)).await {
                self.say(format!("host {id}: the start of group {} gave {error:?}", group.id));
                self.pause(RETRY_NANOS).await;
            }
        }
    }

    async fn look_after(&self, host: &RunningHost, group: &HandGroup) -> Result<(), StartError> {
        let removes = group.stage.get() == Stage::Removes;
        match host.shared.group(group.id) {
            _ if !self.is_listed(group) => {}
            Some(replica) if removes || replica.is_closed() => host.starter.stop_incarnation(replica),
            Some(_) => {}
            None if removes && host.shared.hosted_replica(group.id).is_some() => {
                drop(host.starter.remove_data(group.id))
            }
            None => return self.start_up(host, group).await,
        }
        Ok(())
    }

    /// Starts the stored replicas once more, since their hosts may have restarted just before the application stopped.
    pub(super) async fn restart_hand_groups(&self) {
        for (host, group) in
            self.hosts().iter().flat_map(|host| self.hand_groups().into_iter().map(move |it| (host, it)))
        {
            if host.shared.group(group.id).is_none() && host.shared.hosted_replica(group.id).is_some() {
                drop(self.start_up(host, &group).await);
            }
        }
    }

    /// Restarts the stored replica. If there is none and the host is an initial member, bootstraps a new replica.
    async fn start_up(&self, host: &RunningHost, group: &HandGroup) -> Result<(), StartError> {
        let (id, store) = (host.shared.config.host, host.shared.incarnations.store());
        let spec = |start, replica| {
            let built = Ledgers(Arc::clone(&self.swarm)).build(group.id, replica, false);
            StartSpec::of(start, built.expect("it cannot fail"))
        };
        if let Some(stored) = host.shared.hosted_replica(group.id).filter(|stored| stored.epoch > FIRST_EPOCH) {
            return host.starter.start(vec![spec(Start::Restart, stored.replica)]).map(drop);
        }
        let replica = ReplicaId(id.0);
        if !group.hosts.contains(&id) || host.starter.is_gone(group.id, replica) {
            return Ok(());
        }
        let spec = spec(Start::Bootstrap(first_members(&group.hosts)), replica);
        if !host.starter.has_replica(group.id) {
            // Ask for no seat during a recovery. Only its report tells whether the catalog still knows which seats it
            // has granted.
            if !self.facts.lost.borrow().is_empty() {
                return Ok(());
            }
            let outcome = host.node.take_seats([&spec]).await;
            if matches!(outcome, Ok(()) | Err(StartError::SeatTaken(_) | StartError::GroupDeleted(_))) {
                group.answered.borrow_mut().insert(store);
            }
            if let Err(error) = outcome {
                self.pause(2 * RETRY_NANOS).await;
                return Err(error);
            }
            self.check_hand_group(group, |oracle| oracle.seated(id, store));
            self.outcomes.borrow_mut().seats += 1;
            self.pause(SEATED_NANOS).await;
        }
        host.starter.start(vec![spec]).map(drop)
    }

    fn check_hand_group(&self, group: &HandGroup, check: impl FnOnce(&mut HandOracle) -> Result<(), String>) {
        let outcome = check(&mut group.oracle.borrow_mut());
        outcome.unwrap_or_else(|what| self.oracle.violate(format!("group {}: {what}", group.id)));
    }

    async fn run_hand_client(self, group: Rc<HandGroup>) {
        while self.is_listed(&group) {
            self.pause(2 * LOOK_NANOS).await;
            let is_write = self.rng().chance(600);
            self.ask_hand_group(&group, is_write).await;
        }
    }

    /// Makes one request at any replica. Returns the epoch that has answered.
    pub(super) async fn ask_hand_group(&self, group: &HandGroup, is_write: bool) -> Option<GroupEpoch> {
        let replica = self.any_replica(group.id)?;
        let request = group.oracle.borrow_mut().begin(replica.epoch(), is_write);
        let len = if is_write { self.write_ledger(&replica).await } else { self.read_ledger(&replica).await }?;
        self.check_hand_group(group, |oracle| oracle.answered(request, len));
        Some(replica.epoch())
    }

    /// Returns the position of the write.
    pub(super) async fn write_ledger(&self, replica: &GroupShared) -> Option<u64> {
        let (command, deadline) =
            (Add { serial: self.fresh_number(), padding: 0 }, replica.deadline_after(self.timeout()));
        let (completion, slots) =
            replica.enqueue::<Ledger>(std::iter::once(command), ProposeOptions::default(), deadline).ok()?.pop()?;
        self.outcome(replica, Ok(Pending::new(completion, slots.start))).await.ok()
    }

    /// Returns the number of writes.
    pub(super) async fn read_ledger(&self, replica: &GroupShared) -> Option<u64> {
        let part = replica.enqueue_reads::<Ledger>(std::iter::once(()), replica.deadline_after(self.timeout())).ok()?;
        Some(self.on(&replica.host, PendingBatch::new(vec![part])).await?.pop()?.ok()?.count)
    }

    /// Returns once each of these hosts has asked for its seat, if the host is an initial member.
    pub(super) async fn await_answers(&self, group: &HandGroup, hosts: &BTreeSet<HostId>) {
        for id in &group.hosts & hosts {
            self.awaits(format!("host {id} gets no answer about its seat in group {}", group.id));
            let store = || self.host(id).map(|host| host.shared.incarnations.store());
            until(|| store().is_some_and(|store| group.answered.borrow().contains(&store))).await;
        }
    }
}

/// The initial members on these hosts. Each replica has the ID of its host.
pub(super) fn first_members(hosts: &BTreeSet<HostId>) -> Arc<Membership> {
    let voters = hosts.iter().map(|host| (ReplicaId(host.0), Member { host: *host, store: StoreId::ZERO }));
    Arc::new(Membership::from_voters(voters))
}
