//! The calling host's side of a recovery.

use super::RecoverOptions;
use super::keys::KeyCheck;
use super::plan::{Listing, Planner, Step};
use super::report::{GroupRecovery, RecoveryOutcome, RecoveryPhase, RecoveryProgress, RecoveryReport};
use super::service::{
    Accept, Ban, Check, Checked, Date, Discard, Execute, Inspect, Inspected, LastStarts, PAGE_GROUPS, Peek, PeekMerged,
};
use crate::catalog::exchange::Exchange;
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, LockKind};
use crate::ownership::KeySpace;
use crate::rpc::{FanOut, Method};
use crate::survey::{Consult, Detail, Scope, Survey};
use crate::{ClusterError, Node, ownership};
use longboat_engine::EpochOrder;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;
type Records = BTreeMap<GroupId, GroupRecord>;

/// How long a survivor may take for the first request, which includes its wait for the lost hosts.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a survivor that is busy or starting is asked again for its groups.
pub(super) const LIST_GRACE: Duration = Duration::from_secs(3);
/// The pause between two surveys of the ranges.
pub(super) const SURVEY_PAUSE: Duration = Duration::from_millis(250);
/// How long a catalog with a quorum may take to list the groups.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);
/// The most rounds of orders. A later round replaces a replica whose state was lost, or recovers a late child.
const ROUNDS_MAX: usize = 8;
/// The fewest orders in a batch. Larger recoveries take about `BATCHES` batches, each of which rewrites a file.
const BATCH_ORDERS_MIN: usize = 16;
const BATCHES: usize = 20;

pub(super) type Reporter = Box<dyn Fn(RecoveryProgress) + Send + Sync>;

struct Coordinator {
    progress: Reporter,
    node: Arc<Node>,
    options: RecoverOptions,
    /// The named hosts, and those that were banned earlier.
    lost: BTreeSet<HostId>,
    survivors: BTreeSet<HostId>,
    /// See [`Listing::cut_off`].
    cut_off: BTreeSet<HostId>,
    deadline: Time,
    /// The orders that this call has tried to carry out.
    tried: BTreeSet<(GroupId, GroupEpoch)>,
    /// Why the last order of a group failed.
    failures: BTreeMap<GroupId, String>,
}

pub(super) async fn recover(node: Arc<Node>, options: RecoverOptions, progress: Reporter) -> Result<RecoveryReport> {
    if options.lost.contains(&node.rpc().id()) {
        return Err(ClusterError::LostHostAnswers(node.rpc().id()));
    }
    Coordinator::new(node, options, progress).run().await
}

/// Bans the store of a host whose groups are given up, as a recovery would, so that those groups never serve again.
pub(crate) async fn declare_lost(node: Arc<Node>, host: HostId, survivors: BTreeSet<HostId>) -> Result<()> {
    let coordinator = Coordinator { survivors, ..Coordinator::new(node, RecoverOptions::new([host]), Box::new(drop)) };
    let check = Check { lost: [host].into() };
    let mut stores = BTreeSet::new();
    for (_, checked) in coordinator.ask_all(&check).await {
        stores.extend(checked?.stores);
    }
    coordinator.ban(&Ban { stores: stores.into_iter().collect() }).await
}

/// Records the children, ancestors and key spaces that none of the `survivors` has, and that a rebuilt catalog
/// therefore lacks. The recorded groups then count as missing until they return, or are restored or deleted.
pub(crate) async fn record_absent_relatives(
    catalog: &Catalog,
    survivors: BTreeSet<HostId>,
    timeout: Duration,
) -> Result<()> {
    let (node, options) = (Arc::clone(&catalog.node), RecoverOptions::new([]).timeout(timeout));
    let coordinator = Coordinator { survivors, ..Coordinator::new(node, options, Box::new(drop)) };
    let mut listing = coordinator.list().await?;
    listing.complete(Some(catalog.contents(catalog.node.rpc().until(coordinator.deadline)).await?.groups));
    coordinator.mirror(catalog, &listing.missing_records()).await
}

/// Whether the catalog's group has a quorum, which is the case if its planned recovery step is `Nothing`.
fn has_quorum(catalog: &BTreeMap<GroupId, Step>) -> bool {
    catalog.values().all(|step| matches!(step, Step::Nothing))
}

impl Coordinator {
    fn new(node: Arc<Node>, options: RecoverOptions, progress: Reporter) -> Self {
        let lost = &options.lost | &node.host().banned_hosts();
        let survivors = &node.hosts() - &options.lost;
        let deadline = node.rpc().after(options.timeout);
        let (cut_off, tried, failures) = Default::default();
        Self { progress, node, options, lost, survivors, cut_off, deadline, tried, failures }
    }

    async fn run(mut self) -> Result<RecoveryReport> {
        self.report(RecoveryPhase::Check, 0, self.survivors.len());
        // If the operator mistyped a host ID, the host that is really lost counts as a survivor and fails the check. So
        // report an unknown ID in preference to that failure.
        let ban = self.check().await.map_err(|error| self.check_known(|_| false).err().unwrap_or(error))?;
        self.check_one_cluster().await?;
        self.check_names().await?;
        self.cut_off = self.find_cut_off().await?;
        if !self.options.dry_run {
            self.ban(&ban).await?;
        }
        for round in 0.. {
            let (listing, mut catalog) = self.list_with_catalog().await?;
            let is_recorded = listing.records().is_some() && has_quorum(&catalog);
            let is_over = self.options.dry_run || round == ROUNDS_MAX;
            // Recover the catalog first. Its records decide how the other groups are recovered, and until it serves
            // again, its surviving replica may not have applied the latest records.
            if !is_over {
                let orders = self.next_orders(&listing, &mut catalog).await?;
                if !orders.is_empty() {
                    self.carry_out_in_batches(&orders).await?;
                    continue;
                }
                if is_recorded {
                    self.complete_catalog(&listing).await?;
                    if self.end_lost_creations(&listing).await? || self.await_rollback().await? {
                        continue;
                    }
                }
            }
            let suspects = listing.suspects().into_iter().map(|group| (group, None));
            let mut steps = self.plan(&listing, suspects.collect()).await?;
            let orders = if is_over { Vec::new() } else { self.next_orders(&listing, &mut steps).await? };
            if orders.is_empty() {
                if round < ROUNDS_MAX && self.is_overtaken(&listing, &steps).await? {
                    continue;
                }
                return self.finish(&listing, steps).await;
            }
            if is_recorded {
                self.displace(&listing, &orders, &steps).await?;
            }
            self.carry_out_in_batches(&orders).await?;
        }
        unreachable!("the last round has no orders")
    }

    /// Has the survivors report the ranges that the catalog lacks. A recovered range relies on the catalog to find
    /// overlapping ranges whose hosts no longer answer. If the catalog lacked such a range, both ranges would serve the
    /// same keys.
    async fn complete_catalog(&self, listing: &Listing) -> Result<()> {
        let (catalog, rpc) = (self.node.catalog()?, self.node.rpc());
        for host in listing.hosts_of_unlisted_ranges() {
            while let Err(error) = catalog.take_in(host, rpc.until(self.deadline)).await {
                let is_transient = matches!(error, ClusterError::CatalogUnavailable { .. } | ClusterError::Timeout(_));
                if !is_transient || rpc.now() >= self.deadline {
                    return Err(error);
                }
                self.node.sleep(self.node.timing().tick).await?;
            }
        }
        Ok(())
    }

    /// Lets the catalog's leader finish a rollback that has waited for the lost hosts, and returns whether the rollback
    /// has finished. If the rollback takes too long, the recovery overrides it, and the rollback's groups continue with
    /// their old state.
    async fn await_rollback(&self) -> Result<bool> {
        let (catalog, rpc) = (self.node.catalog()?, self.node.rpc());
        let until = rpc.after((4 * self.node.timing().lock_lease).min(rpc.until(self.deadline) / 4));
        let mut has_waited = false;
        while catalog.summary(CATALOG_TIMEOUT).await?.locks.iter().any(|lock| lock.kind == LockKind::Rollback) {
            if rpc.now() >= until {
                return Ok(false);
            }
            has_waited = true;
            self.node.sleep(self.node.timing().tick).await?;
        }
        Ok(has_waited)
    }

    /// Records as live the groups that were being created on stores which are lost now, so that they are missing until
    /// they are restored or deleted. Returns whether there were any.
    async fn end_lost_creations(&self, listing: &Listing) -> Result<bool> {
        if listing.records().into_iter().flatten().all(|(_, record)| record.state != GroupState::Creating) {
            return Ok(false);
        }
        let (catalog, timeout) = (self.node.catalog()?, || self.node.rpc().until(self.deadline).min(CATALOG_TIMEOUT));
        let mut lost = catalog.unfinished(timeout()).await?;
        lost.retain(|open| open.intent.may_have_served_without(&listing.stores));
        for open in &lost {
            catalog.propose::<()>(&Command::Created(open.group, open.record.history().0), timeout()).await?;
        }
        Ok(!lost.is_empty())
    }

    /// Ends the epochs of the absent groups whose keys these orders give back to an ancestor. This happens before the
    /// ancestor serves, since this call may be interrupted, and the absent groups' directories may return.
    async fn displace(&self, listing: &Listing, orders: &[EpochOrder], steps: &BTreeMap<GroupId, Step>) -> Result<()> {
        let mut records = self.planner(listing).displacements(orders, steps);
        let live = records.iter().filter(|(_, record)| record.state == GroupState::Live);
        let found = self.plan(listing, live.map(|(group, _)| (*group, None)).collect()).await?;
        records.retain(|(group, _)| found.get(group).is_none_or(|step| matches!(step, Step::Gone)));
        self.mirror(&self.node.catalog()?, &records).await
    }

    async fn ban(&self, ban: &Ban) -> Result<()> {
        let (own, date) = (self.node.rpc().id(), Date { unix_nanos: self.node.host().clock.unix_nanos() });
        // Send the ban to the hosts in the order of their IDs, and to this host last. If two coordinators name each
        // other as lost, the first host that both reach then accepts the ban of only one of them.
        for host in self.survivors.iter().copied().filter(|host| *host != own).chain([own]) {
            if !self.options.lost.is_empty() {
                self.ask(host, &date).await?;
            }
            self.ask(host, ban).await?;
        }
        Ok(())
    }

    fn report(&self, phase: RecoveryPhase, done: usize, total: usize) {
        (self.progress)(RecoveryProgress { phase, done, total });
    }

    async fn ask<T, M: Method<Reply = Result<T>>>(&self, host: HostId, request: &M) -> Result<T> {
        self.ask_within(host, request, Duration::MAX).await
    }

    async fn ask_within<T, M: Method<Reply = Result<T>>>(
        &self,
        host: HostId,
        request: &M,
        limit: Duration,
    ) -> Result<T> {
        let rpc = self.node.rpc();
        match rpc.call(host, request, rpc.until(self.deadline).min(limit)).await {
            Err(error) => Err(self.failure(host, error)),
            answer => rpc.outcome(host, answer),
        }
    }

    fn failure(&self, host: HostId, error: CallError) -> ClusterError {
        match self.node.rpc().now() >= self.deadline {
            true => ClusterError::Timeout(format!("waiting for host {host}; repeat the recovery to continue it")),
            false => {
                ClusterError::of_foreign(self.node.host(), host).unwrap_or_else(|| ClusterError::of_call(host, error))
            }
        }
    }

    async fn ask_all(&self, check: &Check) -> BTreeMap<HostId, Result<Checked>> {
        FanOut::new(self.survivors.clone(), |host| self.ask_within(host, check, CHECK_TIMEOUT)).all().await
    }

    /// Checks that exactly the survivors answer, and returns the ban of the lost hosts' stores.
    async fn check(&self) -> Result<Ban> {
        let check = Check { lost: self.lost.clone() };
        let mut stores = BTreeSet::new();
        for (host, checked) in self.ask_all(&check).await {
            let checked = checked?;
            if let Some(other) = checked.hosts.iter().find(|h| !self.survivors.contains(h) && !self.lost.contains(h)) {
                let what = format!("host {host} knows host {other}, and this host does not; run the recovery there");
                return Err(ClusterError::Invalid(what));
            }
            if let Some(back) = checked.hosts.iter().find(|h| self.lost.contains(h) && !self.options.lost.contains(h)) {
                let what =
                    format!("host {host} has seen host {back} with a new data directory; start it, or name it too");
                return Err(ClusterError::Invalid(what));
            }
            stores.extend(checked.stores);
        }
        Ok(Ban { stores: stores.into_iter().collect() })
    }

    /// Fails if the survivors belong to different clusters. Two clusters can have groups with the same ID and origin,
    /// and the logs of such groups cannot be compared.
    async fn check_one_cluster(&self) -> Result<()> {
        let (request, mut clusters) = (Exchange::default(), BTreeMap::<_, Vec<_>>::new());
        for (host, reply) in FanOut::new(self.survivors.clone(), |host| self.ask(host, &request)).all().await {
            match reply {
                // The host runs without the catalog's services.
                Err(ClusterError::OlderBuild(_)) => {}
                reply => {
                    if let Some(record) = reply?.stored.established {
                        clusters.entry(record.cluster).or_default().push(host.to_string());
                    }
                }
            }
        }
        if clusters.len() <= 1 {
            return Ok(());
        }
        let sides = clusters.iter().map(|(cluster, hosts)| format!("cluster {cluster} has hosts {}", hosts.join(", ")));
        Err(ClusterError::Invalid(format!(
            "the survivors belong to different clusters ({}); restart those with a wrong `data_dir` on the right one, or \
             stop them and name them as lost",
            Vec::from_iter(sides).join("; ")
        )))
    }

    /// Checks that every named host belongs to the cluster, and that no group depends on a host that is not asked.
    async fn check_names(&self) -> Result<()> {
        let listing = match self.list_with_catalog().await {
            Ok((listing, _)) => listing,
            // The catalog may be silent because it depends on a host that is not asked.
            Err(error) => {
                let overlooked = self.list().await.ok().and_then(|listing| self.check_asked(&listing).err());
                return Err(overlooked.unwrap_or(error));
            }
        };
        self.check_known(|named| listing.names_host(named))?;
        self.check_asked(&listing)
    }

    fn check_asked(&self, listing: &Listing) -> Result<()> {
        let directory = self.node.rpc().directory();
        let retired = directory.iter().filter(|entry| entry.retired).map(|entry| entry.host).collect();
        match listing.overlooked_host(&self.survivors, &self.lost, &retired) {
            Some((other, group)) => Err(ClusterError::Invalid(format!(
                "group {group} depends on host {other}, which is retired or has no address here; start it, or name it too"
            ))),
            None => Ok(()),
        }
    }

    /// Checks that this host knows of every named host, except the hosts for which `is_listed` holds.
    fn check_known(&self, is_listed: impl Fn(HostId) -> bool) -> Result<()> {
        let (host, known, directory) = (self.node.host(), self.node.hosts(), self.node.rpc().directory());
        let is_known = |named: HostId| {
            known.contains(&named)
                || host.is_banned(named)
                || !host.last_store_of(named).is_zero()
                || directory.iter().any(|entry| entry.host == named)
                || is_listed(named)
        };
        match self.options.lost.iter().find(|named| !is_known(**named)) {
            Some(unknown) => Err(ClusterError::Invalid(format!(
                "host {unknown} is not known; `longboat cluster hosts` lists the hosts"
            ))),
            None => Ok(()),
        }
    }

    /// Lists the survivors' groups and the catalog's records. Also returns the step of the catalog's own group.
    async fn list_with_catalog(&self) -> Result<(Listing, BTreeMap<GroupId, Step>)> {
        let (mut listing, record) = (self.list().await?, self.node.catalog_record());
        let catalog = self.plan(&listing, Vec::from_iter(record.map(|record| (record.group, None)))).await?;
        listing.is_catalog_behind = record.is_some_and(|record| {
            let done = listing.orders().find(|order| order.group == record.group);
            let mut orders = catalog.values().filter_map(Step::order).chain(done);
            // A rebuilt catalog knows only the groups of the hosts that its rebuild found.
            record.generation > 1 || orders.any(|order| !order.is_whole)
        });
        let records = self.records(&catalog, listing.maybe_merged()).await?;
        listing.complete(records);
        Ok((listing, catalog))
    }

    /// The survivors that have not seen the latest incarnation of a lost host, although another survivor has. The lost
    /// host may have been restored before that incarnation started.
    async fn find_cut_off(&self) -> Result<BTreeSet<HostId>> {
        let (request, mut seen) = (LastStarts { hosts: self.options.lost.clone() }, Vec::new());
        for (host, starts) in FanOut::new(self.survivors.clone(), |host| self.ask(host, &request)).all().await {
            seen.extend(starts?.into_iter().map(|(lost, incarnation)| (lost, incarnation, host)));
        }
        seen.sort_unstable();
        let last = BTreeMap::from_iter(seen.iter().map(|(lost, incarnation, _)| (*lost, *incarnation)));
        Ok(seen.into_iter().filter(|(lost, incarnation, _)| *incarnation < last[lost]).map(|(.., host)| host).collect())
    }

    async fn list(&self) -> Result<Listing> {
        let (timeout, hosts) = (self.node.rpc().until(self.deadline), Some(self.survivors.clone()));
        let grace = LIST_GRACE.min(timeout);
        let scope = Scope { grace, detail: Detail::Survivors, hosts, ..Scope::new(timeout, Consult::Never) };
        let (survey, mut listing) = (Survey::take(&self.node, &scope).await?, Listing::default());
        let spaces = KeySpace::list_all(&self.node, &survey, self.node.rpc().until(self.deadline)).await;
        listing.spaces = spaces.map_err(|(host, error)| self.failure(host, error))?;
        for (host, report) in survey.reports {
            let report = report.map_err(|error| self.failure(host, error))?;
            listing.stores.insert(host, report.facts.store);
            report.traces.into_iter().for_each(|(group, trace)| listing.add(host, group, trace));
        }
        (listing.cut_off, listing.is_minority) = (self.cut_off.clone(), listing.is_outnumbered_by(&self.options.lost));
        Ok(listing)
    }

    /// Whether another recovery call has changed the epochs of one of these groups since `listing` was taken, so that a
    /// report would be out of date.
    async fn is_overtaken(&self, listing: &Listing, steps: &BTreeMap<GroupId, Step>) -> Result<bool> {
        if steps.is_empty() {
            return Ok(false);
        }
        let current = self.list().await?;
        Ok(steps.keys().any(|group| current.epochs(*group) != listing.epochs(*group)))
    }

    fn planner<'a>(&'a self, listing: &'a Listing) -> Planner<'a> {
        Planner { listing, named: &self.options.lost, lost: &self.lost, accepts_overlap: self.options.accepts_overlap }
    }

    /// Inspects groups on all survivors, after stopping their replicas below the given epochs.
    async fn plan(
        &self,
        listing: &Listing,
        groups: Vec<(GroupId, Option<GroupEpoch>)>,
    ) -> Result<BTreeMap<GroupId, Step>> {
        let mut steps = BTreeMap::new();
        for page in groups.chunks(PAGE_GROUPS) {
            self.report(RecoveryPhase::Inspect, steps.len(), groups.len());
            let mut found = self.inspect(page.to_vec()).await?;
            let children = found.values().flat_map(|found| listing.absent_children(found));
            let deleted = self.deleted(listing, children.collect()).await?;
            for &(group, stopped) in page {
                let found = found.remove(&group).unwrap_or_default();
                if stopped.is_some() {
                    self.share_deletions(listing, &found, &deleted).await?;
                }
                let deletions = self.deletions(group, listing.deletions_needed(group, &found)).await?;
                steps.insert(group, self.planner(listing).step(group, found, stopped, &deletions, &deleted));
            }
        }
        Ok(steps)
    }

    async fn inspect(
        &self,
        groups: Vec<(GroupId, Option<GroupEpoch>)>,
    ) -> Result<BTreeMap<GroupId, Vec<(HostId, Inspected)>>> {
        let (inspect, mut found) = (Inspect { groups }, BTreeMap::<_, Vec<_>>::new());
        for (host, all) in FanOut::new(self.survivors.clone(), |host| self.ask(host, &inspect)).all().await {
            all?.into_iter().for_each(|one| found.entry(one.group).or_default().push((host, one)));
        }
        Ok(found)
    }

    /// The groups among `groups` that the catalog or any survivor knows to be deleted.
    async fn deleted(&self, listing: &Listing, groups: Vec<GroupId>) -> Result<BTreeSet<GroupId>> {
        let mut deleted = BTreeSet::new();
        for page in groups.chunks(PAGE_GROUPS) {
            for (group, found) in self.inspect(page.iter().map(|group| (*group, None)).collect()).await? {
                let deletions = self.deletions(group, listing.deletions_needed(group, &found)).await?;
                deleted.extend(self.planner(listing).is_deleted(group, &found, &deletions).then_some(group));
            }
        }
        Ok(deleted)
    }

    /// Tells the hosts of these logs which of their children are `deleted`. A host that replays an uncommitted split
    /// without knowing of the deletion would give the keys to a child that nobody creates.
    async fn share_deletions(
        &self,
        listing: &Listing,
        found: &[(HostId, Inspected)],
        deleted: &BTreeSet<GroupId>,
    ) -> Result<()> {
        let logs = || found.iter().filter_map(|(_, found)| found.log.as_ref());
        let children = BTreeSet::from_iter(logs().flat_map(|log| &log.splits).copied());
        let children = Vec::from_iter(children.intersection(deleted).map(|child| (*child, None)));
        for page in children.chunks(PAGE_GROUPS) {
            for (child, answers) in self.inspect(page.to_vec()).await? {
                let knowing = Vec::from_iter(answers.iter().filter(|(_, it)| it.is_deleted).map(|(host, _)| *host));
                let hosts = logs().filter(|log| log.splits.contains(&child)).map(|log| log.host);
                let unaware = BTreeSet::from_iter(hosts.filter(|host| !knowing.contains(host)));
                if unaware.is_empty() {
                    continue;
                }
                let mut lives = self.deletions(child, knowing).await?;
                let record = listing.records().and_then(|all| all.get(&child)).filter(|record| record.is_deleted());
                lives.extend(record.map(|record| record.identity(child)));
                if let Some(life) = lives.into_iter().max_by_key(|life| life.epoch()) {
                    let timeout = self.node.rpc().until(self.deadline);
                    self.node.placement().announce_deletion(life, unaware, timeout).await?;
                }
            }
        }
        Ok(())
    }

    /// Asks each of these hosts which epoch of the group was deleted.
    async fn deletions(&self, group: GroupId, hosts: Vec<HostId>) -> Result<Vec<GroupIdentity>> {
        let (placement, timeout) = (self.node.placement(), self.node.rpc().until(self.deadline));
        let mut deletions = Vec::new();
        for life in FanOut::new(hosts, |host| placement.deleted_life(host, group, timeout)).all().await.into_values() {
            deletions.extend(life?);
        }
        Ok(deletions)
    }

    /// Returns the epoch orders that this call has not yet tried. Before proposing a new order, it stops the group's
    /// replicas and plans the group again, so that the choice rests on logs that can no longer change.
    async fn next_orders(&self, listing: &Listing, steps: &mut BTreeMap<GroupId, Step>) -> Result<Vec<EpochOrder>> {
        let stop =
            |step: &Step| if let Step::Propose(order) = step { Some((order.group, Some(order.epoch))) } else { None };
        let stops = steps.values().filter_map(stop).collect();
        steps.extend(self.plan(listing, stops).await?);
        let mut orders = Vec::from_iter(steps.values().filter_map(Step::order).cloned());
        // Repeat an order if one of its children exists nowhere: its host may have crashed after starting the parent,
        // but before starting that child.
        let is_unborn = |child: &GroupId| matches!(steps.get(child), Some(Step::Gone));
        let unfinished = listing.orders().filter(|order| self.survivors.contains(&order.host));
        let unfinished = unfinished.filter(|order| order.children.keys().any(is_unborn));
        let is_settled = |order: &&EpochOrder| steps.get(&order.group).is_none_or(|step| matches!(step, Step::Nothing));
        orders.extend(unfinished.filter(is_settled).cloned());
        orders.retain(|order| !self.tried.contains(&(order.group, order.epoch)));
        // Recover parents before their children. Once a child is in a new epoch, its identity no longer shows which
        // entry of the parent's log created it.
        orders.sort_by_cached_key(|order| listing.depth(order.group));
        Ok(orders)
    }

    /// Carries out the orders in batches. The reported progress also counts the orders of earlier rounds.
    async fn carry_out_in_batches(&mut self, orders: &[EpochOrder]) -> Result<()> {
        let (size, earlier) = ((orders.len() / BATCHES).clamp(BATCH_ORDERS_MIN, PAGE_GROUPS), self.tried.len());
        let total = earlier + orders.len();
        for (at, batch) in orders.chunks(size).enumerate() {
            self.report(RecoveryPhase::Recover, earlier + at * size, total);
            self.carry_out(batch.to_vec()).await?;
        }
        self.report(RecoveryPhase::Recover, total, total);
        Ok(())
    }

    async fn carry_out(&mut self, mut orders: Vec<EpochOrder>) -> Result<()> {
        let mut is_unanimous = false;
        while !is_unanimous {
            is_unanimous = true;
            for &host in &self.survivors {
                let accept = Accept { orders };
                orders = self.ask(host, &accept).await?;
                // The order that this host returns may have a later epoch. The hosts that were asked earlier must then
                // accept that epoch too.
                is_unanimous &= orders.iter().zip(&accept.orders).all(|(now, sent)| now.epoch == sent.epoch);
            }
        }
        let mut by_host: BTreeMap<HostId, Execute> = BTreeMap::new();
        for order in orders {
            self.tried.insert((order.group, order.epoch));
            self.failures.remove(&order.group);
            by_host.entry(order.host).or_insert_with(|| Execute { orders: Vec::new() }).orders.push(order);
        }
        // An order adopted from an earlier recovery may name a host that has since been lost. Skip it; the next round
        // replaces that order.
        by_host.retain(|host, _| self.survivors.contains(host));
        let replies = FanOut::new(by_host.keys().copied(), |host| self.ask(host, &by_host[&host])).all().await;
        for (host, failures) in replies {
            self.failures
                .extend(failures?.into_iter().map(|(group, reason)| (group, format!("host {host}: {reason}"))));
        }
        Ok(())
    }

    /// Deletes the superseded replicas, and reports.
    async fn finish(&self, listing: &Listing, mut steps: BTreeMap<GroupId, Step>) -> Result<RecoveryReport> {
        let recorded = self.recorded_groups(listing);
        let listed: BTreeSet<GroupId> = listing.groups().collect();
        let catalog = self.node.catalog_record().map(|record| record.group);
        let expected = recorded.iter().flatten().chain(&catalog);
        let unlisted = expected.filter(|group| !listed.contains(group) && !steps.contains_key(group));
        let unlisted = self.plan(listing, unlisted.map(|group| (*group, None)).collect()).await?;
        steps.extend(unlisted);
        self.omit_merged(listing, &mut steps).await?;
        let gone = steps.iter().filter(|(_, step)| matches!(step, Step::Gone));
        let absorbed = Vec::from_iter(gone.filter_map(|(group, _)| self.planner(listing).absorption(*group, &steps)));
        self.refuse_idle(listing, &mut steps).await?;
        let mut groups = self.outcomes(listing, &steps, &absorbed);
        // The order of an earlier recovery may name a catalog that a rebuild has replaced.
        let is_replaced = |group| Some(group) != catalog && self.node.host().factories.is_catalog(group);
        groups.retain(|group, found| found.outcome != RecoveryOutcome::Gone || !is_replaced(*group));
        if !self.options.dry_run {
            for (host, page) in self.survivors.iter().flat_map(|host| repeat(*host).zip(absorbed.chunks(PAGE_GROUPS))) {
                self.ask(host, &Accept { orders: page.to_vec() }).await?;
            }
            let mut by_host: BTreeMap<HostId, Vec<_>> = BTreeMap::new();
            for (host, replica) in groups.keys().flat_map(|group| listing.superseded(*group)) {
                by_host.entry(host).or_default().push(replica);
            }
            for (host, replicas) in by_host {
                for page in replicas.chunks(PAGE_GROUPS) {
                    self.ask(host, &Discard { replicas: page.to_vec() }).await?;
                }
            }
            self.record_gone(listing, &steps, &absorbed).await?;
        }
        let mut report = RecoveryReport {
            dry_run: self.options.dry_run,
            lost: self.options.lost.iter().copied().collect(),
            healthy: listed
                .iter()
                .filter(|group| !groups.contains_key(group) && listing.newest(**group).is_some())
                .filter(|group| listing.records().and_then(|all| all.get(group)).is_none_or(|own| !own.is_deleted()))
                .count(),
            used_catalog: recorded.is_some(),
            catalog,
            groups: groups.into_values().collect(),
            recovered_earlier: Vec::new(),
            may_omit_groups: recorded.is_none() || listing.is_catalog_behind,
            gaps: Vec::new(),
            overlaps: Vec::new(),
        };
        if report.is_complete() {
            let is_preview = steps.values().any(|step| step.order().is_some());
            let (node, survivors, deadline) = (&self.node, &self.survivors, self.deadline);
            KeyCheck { node, survivors, deadline, listing, is_preview }.add_to(&mut report).await?;
        }
        report.recovered_earlier = self.recovered_earlier(listing, &steps, &report.groups);
        Ok(report)
    }

    /// The groups that serve again because of an earlier recovery call: this call has neither carried out nor planned
    /// their epoch orders.
    fn recovered_earlier(
        &self,
        listing: &Listing,
        steps: &BTreeMap<GroupId, Step>,
        groups: &[GroupRecovery],
    ) -> Vec<GroupId> {
        let tried = listing.orders().filter(|order| self.tried.contains(&(order.group, order.epoch)));
        let own = tried.chain(steps.values().filter_map(Step::order)).flat_map(recovered);
        let own = BTreeSet::from_iter(own.map(|(group, _)| group));
        let serving = groups
            .iter()
            .filter(|it| matches!(it.outcome, RecoveryOutcome::Whole | RecoveryOutcome::MayHaveLostWrites));
        serving.map(|it| it.group).filter(|group| !own.contains(group)).collect()
    }

    /// Reports the groups that need no recovery, but whose quorum has members that do not start.
    async fn refuse_idle(&self, listing: &Listing, steps: &mut BTreeMap<GroupId, Step>) -> Result<()> {
        let idle_in = |listing: &Listing, group| Some((group, listing.idle_hosts(group, &self.lost)?));
        let intact = steps.iter().filter(|(_, step)| matches!(step, Step::Nothing)).map(|(group, _)| *group);
        let intact = intact.filter(|group| !self.node.host().factories.is_catalog(*group));
        let mut idle = BTreeMap::from_iter(intact.filter_map(|group| idle_in(listing, group)));
        let deleted = self.deleted(listing, idle.keys().copied().collect()).await?;
        idle.retain(|group, _| !deleted.contains(group));
        let until = self.node.rpc().after(LIST_GRACE.min(self.node.rpc().until(self.deadline) / 2));
        while !idle.is_empty() && self.node.rpc().now() < until {
            self.node.sleep(SURVEY_PAUSE).await?;
            let current = self.list().await?;
            idle = idle.into_keys().filter_map(|group| idle_in(&current, group)).collect();
        }
        for (group, hosts) in idle {
            let hosts = Vec::from_iter(hosts.iter().map(|host| format!("host {host}"))).join(" and ");
            let reason = format!(
                "its quorum needs a member that does not run on {hosts}; a stopped one may have the only copy of the last \
                 writes, so have the application start it, or stop that host and name it as lost, or delete the group"
            );
            steps.insert(group, Step::Refuse(reason));
        }
        Ok(())
    }

    /// Removes the children that seem gone, but were merged. After a restore nothing records a merge, and only the keys
    /// show the merge: a lost range leaves some keys without an owner.
    async fn omit_merged(&self, listing: &Listing, steps: &mut BTreeMap<GroupId, Step>) -> Result<()> {
        let gone = steps.iter().filter(|(_, step)| matches!(step, Step::Gone));
        let mut doubtful =
            Vec::from_iter(gone.filter_map(|(child, _)| Some((*child, listing.parent_if_maybe_merged(*child)?))));
        // A replica that is starting reports no keys yet.
        let until = self.node.rpc().after(LIST_GRACE).min(self.deadline);
        while !doubtful.is_empty() {
            let (timeout, hosts) = (self.node.rpc().until(self.deadline), Some(self.survivors.clone()));
            let scope = Scope { detail: Detail::Ranges, hosts, ..Scope::new(timeout, Consult::Never) };
            let whole = ownership::in_whole_spaces(&Survey::take(&self.node, &scope).await?);
            for (child, _) in doubtful.extract_if(.., |(_, parent)| whole.contains(parent)) {
                steps.remove(&child);
            }
            if doubtful.is_empty() || self.node.rpc().now() >= until {
                break;
            }
            self.node.sleep(SURVEY_PAUSE).await?;
        }
        Ok(())
    }

    /// Records the gone groups that the catalog has missed, so that they are missing until they are restored or
    /// deleted. Ends the epochs of the `absorbed` groups, whose directories may still return.
    async fn record_gone(
        &self,
        listing: &Listing,
        steps: &BTreeMap<GroupId, Step>,
        absorbed: &[EpochOrder],
    ) -> Result<()> {
        let Ok(catalog) = self.node.catalog() else { return Ok(()) };
        if steps.get(&catalog.id()).is_some_and(|step| !matches!(step, Step::Nothing)) {
            return Ok(());
        }
        let gone = steps.iter().filter(|(_, step)| matches!(step, Step::Gone));
        let missing = gone.filter_map(|(group, _)| Some((*group, listing.missing_record(*group)?)));
        let displaced = absorbed.iter().map(|order| (order.group, listing.displaced_record(order)));
        let records = Vec::from_iter(missing.chain(displaced));
        self.mirror(&catalog, &records).await
    }

    async fn mirror(&self, catalog: &Catalog, records: &[(GroupId, GroupRecord)]) -> Result<()> {
        for page in records.chunks(PAGE_GROUPS) {
            let timeout = self.node.rpc().until(self.deadline).min(CATALOG_TIMEOUT);
            catalog.propose::<()>(&Command::Mirror(page.to_vec()), timeout).await?;
        }
        Ok(())
    }

    /// The groups that exist according to the catalog.
    fn recorded_groups(&self, listing: &Listing) -> Option<Vec<GroupId>> {
        let records = listing.records()?;
        let exists = |record: &GroupRecord| match record.state {
            // A group that is being created may already have served on the lost hosts: its first members serve before
            // the others start, and before the catalog records the creation as finished.
            GroupState::Creating if !record.has_begun() => record.hosts.iter().any(|host| self.lost.contains(host)),
            _ => record.has_begun(),
        };
        Some(records.iter().filter(|(_, record)| exists(record)).map(|(group, _)| *group).collect())
    }

    /// The records of the catalog, or of the replica that would continue the catalog. Includes the records of the
    /// merged ranges among `ranges`. `None` if there is neither source, or that replica is stopped.
    async fn records(&self, steps: &BTreeMap<GroupId, Step>, ranges: Vec<GroupId>) -> Result<Option<Records>> {
        let Ok(catalog) = self.node.catalog() else { return Ok(None) };
        match steps.get(&catalog.id()) {
            None | Some(Step::Nothing) => self.read_records(&catalog, ranges).await.map(Some),
            Some(Step::Propose(order) | Step::Finish(order)) => {
                match self.peek_records(&catalog, order.host, ranges).await {
                    Err(ClusterError::CatalogUnavailable { .. } | ClusterError::NoCatalog) => Ok(None),
                    records => records.map(Some),
                }
            }
            Some(Step::Gone | Step::Refuse(_)) => Ok(None),
        }
    }

    /// Reads a catalog that has a quorum. Without its records, deleted and superseded groups would pass for current.
    async fn read_records(&self, catalog: &Catalog, ranges: Vec<GroupId>) -> Result<Records> {
        let rpc = self.node.rpc();
        let until = rpc.after(CATALOG_TIMEOUT).min(self.deadline);
        loop {
            let read = async {
                let mut records = catalog.contents(rpc.until(until)).await?.groups;
                catalog.add_merged(&mut records, ranges.clone(), rpc.until(until)).await.map(|()| records)
            };
            match read.await {
                Err(ClusterError::CatalogUnavailable { .. }) if rpc.now() < until => {
                    self.node.sleep(self.node.timing().tick).await?
                }
                Err(ClusterError::CatalogUnavailable { reason }) => {
                    return Err(ClusterError::Timeout(format!(
                        "the catalog has a quorum, but does not answer ({reason}); repeat the recovery, after a \
                         restart of the catalog's hosts or, if that does not help, `longboat cluster init --rebuild`"
                    )));
                }
                records => return records,
            }
        }
    }

    /// Reads the catalog's replica on `host`.
    async fn peek_records(&self, catalog: &Catalog, host: HostId, ranges: Vec<GroupId>) -> Result<Records> {
        let (mut records, mut after) = (Records::new(), None);
        loop {
            let page = self.ask(host, &Peek { after }).await?;
            records.extend(page.groups);
            after = page.next;
            if after.is_none() {
                let peek = |groups| async move { self.ask(host, &PeekMerged { groups }).await };
                return catalog.add_merged_from(&mut records, ranges, peek).await.map(|()| records);
            }
        }
    }

    fn outcomes(
        &self,
        listing: &Listing,
        steps: &BTreeMap<GroupId, Step>,
        absorbed: &[EpochOrder],
    ) -> BTreeMap<GroupId, GroupRecovery> {
        let without = |group, outcome, reason| GroupRecovery { group, outcome, host: None, epoch: None, reason };
        let failure = |group| self.failures.get(&group).cloned();
        let has_begun = |group, epoch| listing.newest(group).is_some_and(|newest| newest.epoch >= epoch);
        // Ignore an order if the group is already in a later epoch, as after a restore, since the order does not
        // describe that epoch.
        let is_current = |order: &EpochOrder| listing.newest(order.group).is_none_or(|new| new.epoch <= order.epoch);
        let owners = absorbed.iter().filter_map(|order| Some((order.group, order.absorbed_by()?.group)));
        let (owners, mut groups) = (BTreeMap::from_iter(owners), BTreeMap::new());
        for order in listing.orders().filter(|order| self.planner(listing).is_own(order) && is_current(order)) {
            groups.extend(recovered(order).filter(|(group, r)| r.epoch.is_some_and(|epoch| has_begun(*group, epoch))));
        }
        for (&group, step) in steps {
            let (outcome, reason) = match step {
                Step::Nothing => continue,
                Step::Gone => {
                    let is_catalog = self.node.catalog_record().is_some_and(|record| record.group == group);
                    let place = match listing.host_with_order(group) {
                        _ if self.node.catalog_record().is_some() => String::new(),
                        Some(host) => format!(" (at host {host})"),
                        None => " (at a host of its parent, if it has one)".to_owned(),
                    };
                    let delete = format!("`longboat cluster delete-group {group}`{place}");
                    let init = if place.is_empty() { "" } else { " (after `longboat cluster init`)" };
                    let restore = format!("`longboat cluster restore`{init}");
                    let remedy = match owners.get(&group) {
                        _ if is_catalog => "run `longboat cluster init --rebuild`, and repeat the recovery".to_owned(),
                        Some(owner) => format!(
                            "group {owner} owns its keys again, as before their split; run {delete}, or delete group \
                             {owner} and restore both with {restore}"
                        ),
                        None => format!("run {restore}, or {delete}"),
                    };
                    let space = listing.spaces.iter().find(|space| space.first == group);
                    let role = space.map(|space| format!(", the first range of {:?}", space.name)).unwrap_or_default();
                    (RecoveryOutcome::Gone, Some(format!("no surviving replica has its state{role}; {remedy}")))
                }
                Step::Refuse(reason) => (RecoveryOutcome::NotRecovered, Some(reason.clone())),
                Step::Propose(_) | Step::Finish(_) => {
                    (RecoveryOutcome::NotRecovered, failure(group).or(Some("repeat the recovery".to_owned())))
                }
            };
            groups.insert(group, without(group, outcome, reason));
        }
        for (&group, reason) in &self.failures {
            groups.insert(group, without(group, RecoveryOutcome::NotRecovered, Some(reason.clone())));
        }
        if self.options.dry_run {
            groups.extend(steps.values().filter_map(Step::order).flat_map(recovered));
        }
        groups
    }
}

/// The outcomes for the group and the children of an order that was carried out. A child is never reported as whole,
/// since it may have acknowledged writes on the lost hosts.
fn recovered(order: &EpochOrder) -> impl Iterator<Item = (GroupId, GroupRecovery)> + '_ {
    let children = order.children.iter().map(|(child, epoch)| (*child, *epoch, false));
    [(order.group, order.epoch, order.is_whole)].into_iter().chain(children).map(|(group, epoch, is_whole)| {
        let outcome = if is_whole { RecoveryOutcome::Whole } else { RecoveryOutcome::MayHaveLostWrites };
        (group, GroupRecovery { group, outcome, host: Some(order.host), epoch: Some(epoch), reason: None })
    })
}
