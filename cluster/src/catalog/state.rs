//! The catalog's replicated state, and the rules for changing it. Pure and deterministic.
//!
//! Invariants: a group has an intent exactly while it is creating, splitting or deleting. Its epoch never falls. A
//! command may be applied twice, or late, so each names the state that it expects.

use super::rollback::Rollback;
use super::seats::{Holder, SeatRefusal, Seats};
use super::types::leaving;
use super::{
    GroupPage, GroupRecord, GroupState, HostRecord, HostState, LockInfo, LockKind, Policy, PolicyChange, Summary,
};
use crate::identity::ClusterRecord;
use crate::rpc::encode;
use bytes::Bytes;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::merged::MergedGroups;
use longboat_raft::{GroupId, History, HostId, Index, Relation, ReplicaKind, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

const PAGE_GROUPS: usize = 8192;
const PAGE_INTENTS: usize = 1024;
/// The most holders of the lock and callers that wait for it.
const LOCKS_MAX: usize = 1024;
/// Allocation continues above every recorded ID below this limit. Larger IDs, such as hashes, would exhaust the range.
pub(crate) const SEQUENTIAL_IDS_MAX: u64 = 1 << 48;
/// The IDs per generation. A rebuilt catalog cannot know all the IDs that the lost catalog allocated, so it starts a
/// new range.
const GENERATION_IDS: u64 = 1 << 32;
/// The voters that a recovered group regains if the catalog never knew how many it had.
pub(crate) const RECOVERED_VOTERS: u8 = 3;

/// What is known of each merged group.
static MERGED: GroupRecord = GroupRecord {
    state: GroupState::Deleted,
    factory: None,
    epoch: FIRST_EPOCH,
    origin: 0,
    parent: None,
    hosts: Vec::new(),
    change_id: Index::ZERO,
    voters: 0,
    is_regrowing: false,
};

/// An operation that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Intent {
    /// A creation. Only older releases propose this and `CreateWith`.
    Create(Vec<(HostId, ReplicaKind)>),
    /// `token` names the only call that has tried this split, if there was just one.
    Split {
        token: Option<u64>,
        timeout: Duration,
    },
    Delete,
    /// A creation with a first command.
    CreateWith(Vec<(HostId, ReplicaKind)>, Vec<u8>),
    /// A deletion after which only the group's ID is kept.
    DeleteMerged,
    /// A creation with the store of each member, and any first command.
    CreateOn(Vec<(HostId, ReplicaKind)>, BTreeMap<HostId, StoreId>, Option<Vec<u8>>),
}

impl Intent {
    /// Whether the intent is a creation whose group may have served on stores other than `present`. The initial members
    /// serve before the outcome is recorded, so such a group must not begin again.
    pub(crate) fn may_have_served_without(&self, present: &BTreeMap<HostId, StoreId>) -> bool {
        let Self::CreateOn(members, stores, _) = self else { return false };
        let voters = members.iter().filter(|(_, kind)| *kind != ReplicaKind::NonVoting);
        2 * voters.clone().filter(|(host, _)| present.get(host) != stores.get(host)).count() > voters.count()
    }
}

/// A command in the catalog's log. Each variant's documentation names the type of its output, unless that type is `()`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Init(ClusterRecord),
    /// Records the intent to create, split or delete a group. Outputs an `Option<GroupRecord>`: the existing record
    /// that prevents the operation.
    Begin(GroupId, GroupRecord, Intent),
    /// Ends the creation or split of the group with this epoch and origin.
    Created(GroupId, u64),
    /// Ends the deletion of the group with this epoch and origin.
    Deleted(GroupId, u64),
    /// Frees a child's ID, because the call with this token has certainly not split.
    SplitRefused(GroupId, u64),
    /// Gives up the split whose intent has this index.
    SplitAbandoned(GroupId, Index),
    /// Merges a host's reports of its groups into the catalog.
    Mirror(Vec<(GroupId, GroupRecord)>),
    /// Allocates this many group IDs. Outputs a `Vec<GroupId>`.
    Allocate(u32),
    /// Changes the policy. Outputs the new [`Policy`].
    SetPolicy(PolicyChange),
    Register(HostId, StoreId, Option<String>),
    SetHostState(HostId, HostState),
    /// Marks the host as leaving, unless a host outside this set is leaving. Outputs a `bool`: whether the host is now
    /// leaving.
    Leave(HostId, BTreeSet<HostId>),
    /// Joins the lock's queue. Outputs an `Option<LockInfo>`: the earlier caller that blocks this one, if any.
    Lock(LockInfo),
    /// Renews the lock. Outputs a `bool`: whether this token holds the lock.
    Renew(u64),
    /// Releases the lock or leaves its queue, unless the token was renewed after this log index.
    Unlock(u64, Index),
    /// Takes in the merged groups that a host knows, since a rebuild or a recovery may have lost them.
    MirrorMerged(MergedGroups),
    /// Like `Mirror`, but also makes the descendants of recovered groups regrow if they have too few voters.
    MirrorLines(Vec<(GroupId, GroupRecord)>),
    /// Begins the deletion of the group with this epoch and origin, if `token` holds the lock. Outputs a `bool`:
    /// whether the deletion has begun, now or earlier.
    DeleteLocked {
        group: GroupId,
        history: u64,
        token: u64,
    },
    /// Allocates no ID below the given ID.
    SkipIds(GroupId),
    /// Gives a store its seat in all of these groups or in none, and records the new groups. Outputs an
    /// `Option<(GroupId, SeatRefusal)>`: the first refused group, and why.
    TakeSeats(Holder, Vec<(GroupId, GroupRecord)>),
    /// Records a rollback, if it holds the lock and its groups have only these children. Outputs a `bool`: whether it
    /// is recorded.
    BeginRollback(Rollback, Vec<GroupId>),
    /// Ends the rollback with this token. Its records take effect if the old replicas have `stopped`.
    EndRollback {
        token: u64,
        stopped: bool,
    },
}

/// A read of the catalog. Each variant's documentation names the type of its answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Answered with a [`Summary`].
    Summary,
    /// Answered with the group's record, as an `Option<GroupRecord>`.
    Group(GroupId),
    /// Answered with the [`GroupPage`] that follows this group ID.
    Groups(Option<GroupId>),
    /// Answered with a `Vec<Unfinished>`: the page of intents that follows this group ID. It is empty after the last
    /// page.
    Intents(Option<GroupId>),
    /// Answered with a `Vec<Comparison>`, which compares each reported group with its record, in the order of the
    /// reports.
    Compare(Vec<(GroupId, GroupRecord)>),
    /// Answered with a [`MergedGroups`]: the listed groups for which the catalog keeps only the ID.
    Merged(Vec<GroupId>),
    /// Answered with the rollback in progress, as an `Option<Rollback>`.
    Rollback,
    /// Answered with a `Vec<(GroupId, GroupRecord)>`: the listed groups in which the host's seat is still free.
    FreeSeats(HostId, Vec<GroupId>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) group: GroupId,
    pub(crate) record: GroupRecord,
    pub(crate) since: Index,
    pub(crate) intent: Intent,
}

/// How a host's report of a group relates to the catalog's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// The host's report adds nothing.
    Known,
    /// The host's report would change the record.
    New,
    /// The group has a later epoch.
    Superseded,
    /// The group was deleted.
    Deleted,
    /// The ID belongs to a group of another origin.
    Clash,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    record: ClusterRecord,
    policy: Policy,
    /// The highest ID that is allocated or skipped.
    last_id: u64,
    hosts: BTreeMap<HostId, HostRecord>,
    groups: BTreeMap<GroupId, GroupRecord>,
    intents: BTreeMap<GroupId, (Index, Intent)>,
    /// The holders of the lock and the callers that wait for it, in the order of their arrival.
    locks: Vec<LockInfo>,
    live: u64,
    operations: u64,
    retractions: u64,
    /// A record in `groups` overrides an entry here. A snapshot stores this field after the fields above.
    #[serde(skip)]
    pub(super) merged: MergedGroups,
    /// A snapshot stores `seats` and the rollback last.
    #[serde(skip)]
    pub(super) seats: Seats,
    #[serde(skip)]
    pub(super) rollback: Option<Rollback>,
}

fn output(value: impl Serialize) -> Bytes {
    encode(Vec::new(), &value)
}

impl State {
    pub(crate) fn apply(&mut self, index: Index, command: Command) -> Bytes {
        match command {
            Command::Init(record) => {
                let first = record.generation.saturating_sub(1).saturating_mul(GENERATION_IDS);
                (self.record, self.last_id) = (record, self.last_id.max(first));
            }
            Command::Begin(group, record, intent) => return output(self.begin(index, group, record, intent)),
            Command::Created(group, history) => self.finish(group, History(history), GroupState::Live),
            Command::Deleted(group, history) => self.finish(group, History(history), GroupState::Deleted),
            Command::SplitRefused(group, by) => {
                if matches!(self.intents.get(&group), Some((_, Intent::Split { token, .. })) if *token == Some(by)) {
                    self.set(group, None);
                }
            }
            Command::SplitAbandoned(group, since) => {
                if matches!(self.intents.get(&group), Some((at, Intent::Split { .. })) if *at == since) {
                    self.set_state(group, GroupState::Reserved);
                }
            }
            Command::Mirror(reports) => reports.into_iter().for_each(|(group, report)| self.mirror(group, &report)),
            Command::Allocate(count) => return output(Vec::from_iter((0..count).map(|_| self.allocate()))),
            Command::SetPolicy(change) => {
                self.policy = change.applied_to(self.policy);
                return output(self.policy);
            }
            Command::Register(host, store, zone) => {
                let record = self.hosts.entry(host).or_default();
                // Without gossip, a new machine may take a retired host's ID.
                if record.state == HostState::Retired && ![store, StoreId::ZERO].contains(&record.store) {
                    record.state = HostState::Active;
                }
                (record.store, record.zone) = (store, zone);
            }
            Command::SetHostState(host, state) => self.hosts.entry(host).or_default().state = state,
            Command::Leave(host, seen) => {
                let is_current = leaving(&self.hosts).iter().all(|other| *other == host || seen.contains(other));
                if is_current {
                    self.hosts.entry(host).or_default().state = HostState::Leaving;
                }
                return output(is_current);
            }
            Command::Lock(lock) => return output(self.lock(index, lock)),
            Command::Renew(token) => {
                let held = self.locks.iter_mut().find(|lock| lock.token == token && lock.granted);
                return output(held.map(|lock| lock.renewed = index).is_some());
            }
            Command::Unlock(token, _) if self.rollback.as_ref().is_some_and(|it| it.token == token) => {}
            Command::Unlock(token, seen) => {
                self.locks.retain(|lock| lock.token != token || lock.renewed > seen);
                self.grant();
            }
            Command::MirrorMerged(merged) => self.mirror_merged(&merged),
            Command::MirrorLines(reports) => self.mirror_lines(&reports),
            Command::SkipIds(next) => self.last_id = self.last_id.max(next.0.saturating_sub(1)),
            Command::TakeSeats(holder, groups) => return output(self.take_seats(holder, groups)),
            Command::BeginRollback(rollback, children) => return output(self.begin_rollback(rollback, &children)),
            Command::EndRollback { token, stopped } => self.end_rollback(token, stopped),
            Command::DeleteLocked { group, history, token } => {
                let record = GroupRecord::new(GroupState::Deleting, None, History(history));
                let epoch = record.epoch;
                if self.locks.iter().any(|lock| lock.token == token && lock.granted) {
                    self.begin(index, group, record, Intent::Delete);
                }
                return output(self.known(group).is_some_and(|known| known.is_deleted() && known.epoch == epoch));
            }
        }
        Bytes::new()
    }

    pub(crate) fn lookup(&self, query: Query) -> Bytes {
        let following = |after: Option<GroupId>| (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        match query {
            Query::Summary => output(Summary {
                record: self.record,
                policy: self.policy,
                hosts: self.hosts.clone(),
                next_id: GroupId(self.last_id + 1),
                groups: self.live,
                unfinished: self.intents.len() as u64,
                locks: self.locks.clone(),
                operations: self.operations,
                retractions: self.retractions,
            }),
            Query::Group(group) => output(self.known(group)),
            Query::Groups(after) => {
                let page = self.groups.range(following(after)).take(PAGE_GROUPS);
                let groups: Vec<_> = page.map(|(group, record)| (*group, record.clone())).collect();
                output(GroupPage { next: groups.get(PAGE_GROUPS - 1).map(|(group, _)| *group), groups })
            }
            Query::Intents(after) => {
                let page = self.intents.range(following(after)).take(PAGE_INTENTS);
                output(Vec::from_iter(page.map(|(&group, (since, intent))| Unfinished {
                    group,
                    record: self.groups[&group].clone(),
                    since: *since,
                    intent: intent.clone(),
                })))
            }
            Query::Compare(reports) => {
                let compare = |(group, report): &(_, _)| self.compare(*group, report);
                output(Vec::from_iter(reports.iter().map(|report| compare(report).err().unwrap_or(Comparison::New))))
            }
            Query::Rollback => output(&self.rollback),
            Query::FreeSeats(host, groups) => {
                let free = groups.into_iter().filter(|group| self.seats.is_free(host, *group));
                output(Vec::from_iter(free.filter_map(|group| self.groups.get_key_value(&group))))
            }
            Query::Merged(groups) => {
                output(self.merged.among(groups.into_iter().filter(|group| !self.groups.contains_key(group))))
            }
        }
    }

    fn known(&self, group: GroupId) -> Option<&GroupRecord> {
        self.groups.get(&group).or_else(|| self.merged.contains(group).then_some(&MERGED))
    }

    fn compare(&self, group: GroupId, report: &GroupRecord) -> Result<GroupRecord, Comparison> {
        match merge(self.known(group), report) {
            // The ID is that of a merged range, but the reported group has another factory. Answer `Clash`, because
            // `Deleted` would make the reporting host delete its replica.
            Err(Comparison::Deleted)
                if !(self.groups.contains_key(&group) || self.merged.has_factory(report.factory.as_deref())) =>
            {
                Err(Comparison::Clash)
            }
            compared => compared,
        }
    }

    fn set(&mut self, group: GroupId, record: Option<GroupRecord>) {
        let is_live = |record: Option<&GroupRecord>| u64::from(record.is_some_and(|r| r.state == GroupState::Live));
        let old = self.groups.remove(&group);
        self.live = self.live + is_live(record.as_ref()) - is_live(old.as_ref());
        if old.as_ref().map(|old| old.state) != record.as_ref().map(|new| new.state) {
            self.intents.remove(&group);
        }
        if record.as_ref().is_none_or(|new| new.is_deleted() || new.epoch > FIRST_EPOCH) {
            self.seats.close(group);
        }
        let Some(record) = record else { return };
        let retracts = |old: GroupRecord| record.epoch > old.epoch || (record.is_deleted() && !old.is_deleted());
        self.retractions += u64::from(old.is_some_and(retracts));
        if group.0 < SEQUENTIAL_IDS_MAX {
            self.last_id = self.last_id.max(group.0);
        }
        self.groups.insert(group, record);
    }

    fn set_state(&mut self, group: GroupId, state: GroupState) {
        self.set(group, self.groups.get(&group).map(|record| GroupRecord { state, ..record.clone() }));
    }

    fn begin(&mut self, index: Index, group: GroupId, new: GroupRecord, intent: Intent) -> Option<GroupRecord> {
        use GroupState::{Creating, Deleted, Reserved, Splitting};
        let (mut record, intent) = match (self.known(group), intent) {
            (None, intent) => (new, intent),
            (Some(old), intent @ (Intent::Create(_) | Intent::CreateWith(..) | Intent::CreateOn(..)))
                if (old.state, old.history(), &old.factory) == (Creating, new.history(), &new.factory) =>
            {
                return self.repeat_creation(group, intent);
            }
            (Some(old), Intent::Split { token, timeout })
                if matches!(old.state, Splitting | Reserved) && old.parent == new.parent =>
            {
                // An earlier call may still split, so the refusal of this call must not free the ID.
                let earlier = self.intents.get(&group).map(|(_, intent)| intent);
                let is_repeated = matches!(earlier, Some(Intent::Split { token: own, .. }) if *own == token);
                (new, Intent::Split { token: token.filter(|_| is_repeated), timeout })
            }
            (Some(old), Intent::Delete | Intent::DeleteMerged) if old.state == Deleted && old.epoch >= new.epoch => {
                return None;
            }
            (Some(old), intent @ (Intent::Delete | Intent::DeleteMerged)) if old.epoch <= new.epoch => {
                let origin = if old.epoch == new.epoch && new.origin == 0 { old.origin } else { new.origin };
                (GroupRecord { state: new.state, epoch: new.epoch, origin, ..old.clone() }, intent)
            }
            (Some(old), _) => return Some(old.clone()),
        };
        // A child begins with its parent's members, and must regain as many voters as the parent.
        let parent = record.parent.and_then(|parent| self.groups.get(&parent));
        if let Some(parent) = parent.filter(|parent| parent.is_regrowing && record.state == Splitting) {
            (record.voters, record.is_regrowing) = (parent.voters, true);
        }
        self.set(group, Some(record));
        self.intents.insert(group, (index, intent));
        None
    }

    fn take_seats(&mut self, holder: Holder, groups: Vec<(GroupId, GroupRecord)>) -> Option<(GroupId, SeatRefusal)> {
        let refuse =
            |(group, new): &(GroupId, _)| Some((*group, self.seats.refusal(holder, *group, new, self.known(*group)?)?));
        if let refusal @ Some(_) = groups.iter().find_map(refuse) {
            return refusal;
        }
        for (group, record) in groups {
            if self.known(group).is_none() {
                self.set(group, Some(record));
            }
            self.seats.take(holder, group);
        }
        None
    }

    fn begin_rollback(&mut self, rollback: Rollback, children: &[GroupId]) -> bool {
        if let Some(begun) = &self.rollback {
            return begun.token == rollback.token;
        }
        let is_possible = self.locks.iter().any(|lock| lock.token == rollback.token && lock.granted)
            && rollback.children(&self.groups).is_some_and(|found| found == children)
            && self.would_take(&rollback);
        self.rollback = is_possible.then_some(rollback);
        is_possible
    }

    /// Whether no new epoch has overtaken a group that the rollback restores or deletes.
    fn would_take(&self, rollback: &Rollback) -> bool {
        let is_overtaken = |(group, record): &(GroupId, GroupRecord)| {
            matches!(merge(self.known(*group), record), Err(Comparison::Superseded | Comparison::Clash))
        };
        !rollback.records.iter().any(is_overtaken)
    }

    fn end_rollback(&mut self, token: u64, stopped: bool) {
        let ended = self.rollback.take_if(|rollback| rollback.token == token);
        if let Some(rollback) = ended.filter(|rollback| stopped && self.would_take(rollback)) {
            rollback.records.iter().for_each(|(group, record)| self.mirror(*group, record));
        }
    }

    /// Handles a repeated creation by replacing the recorded intent with the new one, which names the current stores.
    /// If the group may already have served on stores that are gone, marks it as live instead, and returns its record.
    fn repeat_creation(&mut self, group: GroupId, repeat: Intent) -> Option<GroupRecord> {
        let Intent::CreateOn(_, stores, _) = &repeat else { return None };
        let (_, earlier) = self.intents.get_mut(&group)?;
        if !earlier.may_have_served_without(stores) {
            *earlier = repeat;
            return None;
        }
        self.set_state(group, GroupState::Live);
        self.groups.get(&group).cloned()
    }

    fn finish(&mut self, group: GroupId, history: History, state: GroupState) {
        let is_it = |record: &GroupRecord| {
            let is_same = Relation::of(record.history(), history) == Relation::Same;
            is_same && record.is_deleted() == (state == GroupState::Deleted)
        };
        let Some(record) = self.groups.get(&group).filter(|record| is_it(record)) else { return };
        if record.epoch == FIRST_EPOCH && matches!(self.intents.get(&group), Some((_, Intent::DeleteMerged))) {
            self.merged.insert(group, record.factory.clone());
            self.set(group, None);
        } else {
            self.set_state(group, state);
        }
    }

    fn mirror(&mut self, group: GroupId, report: &GroupRecord) {
        let known = self.known(group);
        let Ok(mut merged) = merge(known, report) else { return };
        // A new child must regain as many voters as its parent. `begin` has not arranged that if the split had no
        // intent, or if the intent preceded the first report of the parent's new epoch.
        let is_first = report.epoch == FIRST_EPOCH && !report.is_deleted() && known.is_none_or(|old| old.voters == 0);
        if let Some(parent) = merged.parent.and_then(|parent| self.groups.get(&parent))
            && is_first
            && (parent.is_regrowing || (known.is_some() && parent.epoch > FIRST_EPOCH))
            && merged.voters < parent.voters
        {
            (merged.voters, merged.is_regrowing) = (parent.voters, true);
        }
        self.set(group, Some(merged));
    }

    /// Merges the reports, and marks each child that has too few voters for its recovered parent as regrowing. A parent
    /// and its child are compared once both have a record.
    fn mirror_lines(&mut self, reports: &[(GroupId, GroupRecord)]) {
        let mut fresh = BTreeSet::from_iter(reports.iter().map(|(group, _)| *group));
        fresh.retain(|group| self.known(*group).is_none());
        reports.iter().for_each(|(group, report)| self.mirror(*group, report));
        while !fresh.is_empty() {
            let is_fresh = |group: &GroupId, child: &GroupRecord| {
                child.parent.is_some_and(|parent| fresh.contains(group) || fresh.contains(&parent))
            };
            let behind = self.groups.iter().filter(|(group, it)| self.is_behind_parent(it) && is_fresh(group, it));
            fresh = behind.map(|(group, _)| *group).collect();
            for group in &fresh {
                let child = self.groups.get_mut(group).expect("it was just listed");
                (child.voters, child.is_regrowing) = (RECOVERED_VOTERS, true);
            }
        }
    }

    /// Whether a child has fewer voters than its recovered or restored parent has, or is to regain.
    fn is_behind_parent(&self, child: &GroupRecord) -> bool {
        let is_ahead = |it: &GroupRecord| it.voters >= RECOVERED_VOTERS && (it.is_regrowing || it.epoch > FIRST_EPOCH);
        (1..RECOVERED_VOTERS).contains(&child.voters)
            && (child.state, child.epoch) == (GroupState::Live, FIRST_EPOCH)
            && child.parent.and_then(|parent| self.groups.get(&parent)).is_some_and(is_ahead)
    }

    fn mirror_merged(&mut self, merged: &MergedGroups) {
        let is_over =
            |record: &GroupRecord| record.epoch == FIRST_EPOCH && merged.has_factory(record.factory.as_deref());
        for ids in merged.intervals() {
            let over = self.groups.range(ids.clone()).filter(|(_, record)| is_over(record));
            for group in Vec::from_iter(over.map(|(group, _)| *group)) {
                self.set(group, None);
                self.retractions += 1;
            }
            if ids.end().0 < SEQUENTIAL_IDS_MAX {
                self.last_id = self.last_id.max(ids.end().0);
            }
        }
        self.merged.union(merged);
    }

    fn allocate(&mut self) -> GroupId {
        loop {
            self.last_id += 1;
            if !self.groups.contains_key(&GroupId(self.last_id)) {
                return GroupId(self.last_id);
            }
        }
    }

    fn lock(&mut self, index: Index, lock: LockInfo) -> Option<LockInfo> {
        let at = self.locks.iter().position(|queued| queued.token == lock.token).unwrap_or(self.locks.len());
        if at == LOCKS_MAX {
            return self.locks.first().cloned();
        } else if at == self.locks.len() {
            self.locks.push(lock);
            self.grant();
        }
        self.locks[at].renewed = index;
        let own = &self.locks[at];
        self.locks[..at].iter().find(|other| other.kind != own.kind).cloned()
    }

    /// Grants the lock to the callers at the head of the queue, so that neither kind starves the other.
    fn grant(&mut self) {
        let kind = self.locks.first().map(|lock| lock.kind);
        for lock in self.locks.iter_mut().take_while(|lock| Some(lock.kind) == kind).filter(|lock| !lock.granted) {
            lock.granted = true;
            self.operations += u64::from(lock.kind == LockKind::Operation);
        }
    }
}

/// The record after a host's report of a replica or a deletion, or why the report changes nothing.
fn merge(known: Option<&GroupRecord>, report: &GroupRecord) -> Result<GroupRecord, Comparison> {
    // Guess how many voters the group should have. The catalog may first hear of a group in a recovered epoch, as after
    // the catalog has lost writes itself.
    let guessed = if report.is_regrowing { RECOVERED_VOTERS } else { report.voters };
    let Some(known) = known else { return Ok(GroupRecord { voters: guessed, ..report.clone() }) };
    let mut merged = known.clone();
    match Relation::of(report.history(), known.history()) {
        Relation::Superseded => return Err(Comparison::Superseded),
        Relation::Unrelated => return Err(Comparison::Clash),
        Relation::Same if known.is_deleted() => return Err(Comparison::Deleted),
        Relation::Same => {}
        Relation::Supersedes => {
            let voters = known.former_voters().unwrap_or(guessed);
            merged = GroupRecord { parent: known.parent, voters, is_regrowing: true, ..report.clone() };
            merged.factory = merged.factory.or_else(|| known.factory.clone());
        }
    }
    // The report of one member does not show that the other members have started.
    if merged.state != GroupState::Creating || report.is_deleted() || !report.change_id.is_zero() {
        merged.state = report.state;
    }
    merged.origin = merged.origin.max(report.origin);
    merged.factory = merged.factory.or_else(|| report.factory.clone());
    merged.parent = merged.parent.or(report.parent);
    if report.change_id >= merged.change_id && !report.is_deleted() {
        (merged.hosts, merged.change_id) = (report.hosts.clone(), report.change_id);
        merged.is_regrowing &= report.voters < merged.voters;
        if !merged.is_regrowing {
            merged.voters = report.voters;
        }
    }
    if merged == *known { Err(Comparison::Known) } else { Ok(merged) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use GroupState::{Creating, Deleted, Deleting, Live, Reserved, Splitting};
    use longboat_raft::GroupEpoch;

    const GROUP: GroupId = GroupId(7);

    fn record(state: GroupState, epoch: u64, origin: u64) -> GroupRecord {
        GroupRecord { state, ..GroupRecord::deleted(GroupEpoch(epoch), origin) }
    }

    /// Returns whether the intent was accepted.
    fn begin(state: &mut State, index: u64, record: GroupRecord, intent: Intent) -> bool {
        state.begin(Index(index), GROUP, record, intent).is_none()
    }

    fn split(state: &mut State, parent: u64, token: u64) -> bool {
        let child = GroupRecord { parent: Some(GroupId(parent)), ..record(Splitting, 1, 0) };
        begin(state, token, child, Intent::Split { token: Some(token), timeout: Duration::ZERO })
    }

    fn join(state: &mut State, kind: LockKind, token: u64) -> bool {
        let (holder, host) = (String::new(), HostId(1));
        state.lock(Index(token), LockInfo { kind, holder, host, granted: false, token, renewed: Index::ZERO }).is_none()
    }

    fn after(state: &mut State, command: Command) -> Option<GroupState> {
        state.apply(Index(100), command);
        state.groups.get(&GROUP).map(|record| record.state)
    }

    fn mirror(report: GroupRecord) -> Command {
        Command::Mirror(vec![(GROUP, report)])
    }

    #[test]
    fn the_id_of_a_split_that_may_happen_goes_to_no_other_group() {
        let state = &mut State::default();
        assert!(split(state, 1, 10) && !split(state, 2, 11) && split(state, 1, 12));
        assert_eq!(after(state, Command::SplitRefused(GROUP, 12)), Some(Splitting), "the first call may split");
        assert_eq!(after(state, Command::SplitAbandoned(GROUP, Index(10))), Some(Splitting), "a stale leader");
        assert_eq!(after(state, Command::SplitAbandoned(GROUP, Index(12))), Some(Reserved));
        assert!(state.intents.is_empty());
        assert!(!begin(state, 13, record(Creating, 1, 5), Intent::Create(Vec::new())));
        assert!(split(state, 1, 14));
        assert_eq!(after(state, Command::SplitRefused(GROUP, 14)), Some(Splitting));
        assert_eq!(after(state, mirror(record(Live, 1, 9))), Some(Live));
        assert_eq!((state.groups[&GROUP].origin, state.intents.len(), state.live), (9, 0, 1));
    }

    #[test]
    fn late_outcomes_and_reports_undo_neither_a_deletion_nor_an_import() {
        let (state, history) = (&mut State::default(), record(Live, 1, 5).history().0);
        assert!(begin(state, 1, record(Creating, 1, 5), Intent::Create(Vec::new())));
        assert!(begin(state, 2, record(Deleting, 1, 5), Intent::Delete));
        assert_eq!(after(state, Command::Created(GROUP, history)), Some(Deleting));
        assert_eq!(after(state, mirror(record(Live, 1, 5))), Some(Deleting));
        assert_eq!(after(state, mirror(record(Live, 2, 6))), Some(Live));
        assert_eq!(after(state, Command::Deleted(GROUP, history)), Some(Live));
        assert_eq!(after(state, mirror(record(Deleted, 1, 5))), Some(Live));
        assert!(!begin(state, 3, record(Deleting, 1, 5), Intent::Delete));
        assert_eq!((state.intents.len(), state.retractions), (0, 2));
    }

    #[test]
    fn merged_groups_that_a_host_reports_end_only_first_lives_of_their_factory() {
        let (state, mut merged) = (&mut State::default(), MergedGroups::default());
        for (group, factory, epoch) in [(1, "ranges", 1), (2, "ranges", 2), (3, "other", 1), (4, "ranges", 1)] {
            state.mirror(GroupId(group), &GroupRecord { factory: Some(factory.to_owned()), ..record(Live, epoch, 5) });
        }
        [1, 2, 3, 5].into_iter().for_each(|group| merged.insert(GroupId(group), Some("ranges".to_owned())));
        state.apply(Index(1), Command::MirrorMerged(merged.clone()));
        assert!(state.groups.keys().eq(&[2, 3, 4].map(GroupId)));
        assert_eq!((state.live, state.retractions, state.allocate()), (3, 1, GroupId(6)));
        let asked = Query::Merged((1..=6).map(GroupId).collect());
        assert_eq!(state.lookup(asked), output(merged.among([1, 5].map(GroupId))));
    }

    #[test]
    fn a_new_epoch_keeps_the_number_of_voters_until_it_has_as_many() {
        let mut state = State::default();
        for (epoch, change_id, voters, recorded) in
            [(1, 9, 5, 5), (2, 0, 1, 5), (2, 3, 4, 5), (2, 4, 5, 5), (2, 5, 3, 3)]
        {
            state.mirror(GROUP, &GroupRecord { change_id: Index(change_id), voters, ..record(Live, epoch, 5) });
            assert_eq!(state.groups[&GROUP].voters, recorded);
        }
    }

    #[test]
    fn a_sole_survivor_of_an_unreported_epoch_regrows_to_its_first_members_or_else_to_three() {
        let survivor = GroupRecord { voters: 1, is_regrowing: true, ..record(Live, 2, 6) };
        let created = GroupRecord { hosts: (1..=5).map(HostId).collect(), ..record(Live, 1, 5) };
        for (known, voters) in [(Some(created), 5), (Some(record(Splitting, 1, 0)), 3), (None, 3)] {
            let merged = merge(known.as_ref(), &survivor).expect("is new");
            assert_eq!((merged.voters, merged.is_regrowing), (voters, true));
            assert_eq!(merge(Some(&merged), &survivor), Err(Comparison::Known));
        }
    }

    #[test]
    fn a_child_of_a_group_that_lacks_voters_regains_them_too() {
        let parent = GroupId(1);
        let report =
            |epoch: u64, voters: u8| GroupRecord { voters, change_id: Index(voters.into()), ..record(Live, epoch, 5) };
        let child = |voters: u8| GroupRecord { parent: Some(parent), ..report(1, voters) };
        // The intent comes before the parent's new epoch is reported, after that, or never.
        for intent_at in [0, 1, 2] {
            let state = &mut State::default();
            for (at, news) in [report(1, 3), report(2, 1)].iter().enumerate() {
                state.mirror(parent, news);
                assert!(at != intent_at || split(state, parent.0, 10));
            }
            if intent_at < 2 {
                state.mirror(parent, &report(2, 3));
            }
            for (voters, is_regrowing) in [(1, true), (2, true), (3, false)] {
                state.mirror(GROUP, &child(voters));
                assert_eq!((state.groups[&GROUP].voters, state.groups[&GROUP].is_regrowing), (3, is_regrowing));
            }
        }
    }

    #[test]
    fn a_waiting_backup_is_not_overtaken_and_a_renewal_cancels_an_expiry() {
        let mut state = State::default();
        assert!(join(&mut state, LockKind::Operation, 1));
        assert!(!join(&mut state, LockKind::Backup, 2) && !join(&mut state, LockKind::Operation, 3));
        assert_eq!(state.apply(Index(4), Command::Renew(1)), output(true));
        state.apply(Index(5), Command::Unlock(1, Index(1)));
        assert!(!join(&mut state, LockKind::Backup, 2));
        state.apply(Index(6), Command::Unlock(1, Index(4)));
        assert!(join(&mut state, LockKind::Backup, 2) && !join(&mut state, LockKind::Operation, 3));
        assert_eq!(state.apply(Index(7), Command::Renew(1)), output(false));
    }

    #[test]
    fn a_hundred_thousand_groups_are_read_in_pages() {
        let groups = (1..=100_000).chain([u64::MAX]).map(|id| (GroupId(id), record(Live, 1, id >> 16)));
        let mut state = State::default();
        groups.for_each(|(group, record)| state.set(group, Some(record)));
        let (mut after, mut read) = (None, Vec::new());
        while read.is_empty() || after.is_some() {
            let page: GroupPage = postcard::from_bytes(&state.lookup(Query::Groups(after))).expect("decodes");
            assert!(page.groups.len() <= PAGE_GROUPS);
            after = page.next;
            read.extend(page.groups.into_iter().map(|(group, _)| group));
        }
        assert!(read.iter().eq(state.groups.keys()));
        assert_eq!((state.live, state.allocate()), (100_001, GroupId(100_001)));
    }

    #[test]
    fn the_entry_with_merged_groups_is_read_and_written_unchanged() {
        const ENTRY: &[u8] = &[15, 1, 7, 8, 1, 1, b'r'];
        let (mut state, mut merged) = (State::default(), MergedGroups::default());
        [7, 8].into_iter().for_each(|group| merged.insert(GroupId(group), Some("r".to_owned())));
        state.apply(Index(1), postcard::from_bytes(ENTRY).expect("decodes"));
        assert_eq!(state.merged, merged);
        assert_eq!(&output(Command::MirrorMerged(merged))[..], ENTRY);
    }

    #[test]
    fn a_locked_deletion_begins_only_while_its_token_has_the_lock() {
        const ENTRY: &[u8] = &[17, 7, 1, 2];
        assert_eq!(&output(Command::DeleteLocked { group: GroupId(7), history: 1, token: 2 })[..], ENTRY);
        let delete = |state: &mut State| state.apply(Index(9), postcard::from_bytes(ENTRY).expect("decodes"));
        let state = &mut State::default();
        assert_eq!(delete(state), output(false), "its lock has expired");
        assert!(join(state, LockKind::Operation, 1) && !join(state, LockKind::Backup, 2));
        assert_eq!(delete(state), output(false), "it waits for the lock");
        assert!(state.groups.is_empty());
        state.apply(Index(9), Command::Unlock(1, Index(u64::MAX)));
        assert_eq!(delete(state), output(true));
        state.apply(Index(9), Command::Unlock(2, Index(u64::MAX)));
        assert_eq!((delete(state), state.groups[&GroupId(7)].state), (output(true), Deleting));
    }

    #[test]
    fn the_entry_with_lines_is_read_and_written_unchanged() {
        const ENTRY: &[u8] = &[16, 1, 7, 3, 0, 2, 0, 0, 0, 0, 0, 0];
        let (mut state, record) = (State::default(), GroupRecord::live(None, GroupEpoch(2), None, Vec::new()));
        state.apply(Index(1), postcard::from_bytes(ENTRY).expect("decodes"));
        assert_eq!(state.groups[&GroupId(7)], record);
        assert_eq!(&output(Command::MirrorLines(vec![(GroupId(7), record)]))[..], ENTRY);
    }

    #[test]
    fn the_entry_that_skips_ids_is_read_and_never_lowers_the_counter() {
        let mut state = State::default();
        for entry in [[18, 9], [18, 5]] {
            state.apply(Index(1), postcard::from_bytes(&entry).expect("decodes"));
        }
        assert_eq!(state.allocate(), GroupId(9));
    }

    #[test]
    fn a_creation_is_repeated_only_while_no_quorum_of_its_stores_is_gone() {
        let hosts = [1, 2, 3].map(HostId);
        let members = hosts.map(|host| (host, ReplicaKind::Voter));
        let on =
            |ids: [_; 3]| Intent::CreateOn(members.into(), hosts.into_iter().zip(ids.map(StoreId)).collect(), None);
        assert_eq!(output(on([7, 8, 9]))[..], [5, 3, 1, 0, 2, 0, 3, 0, 3, 1, 7, 2, 8, 3, 9, 0]);
        let state = &mut State::default();
        let attempts = [[1, 2, 3], [1, 2, 4], [1, 5, 4], [1, 2, 3], [1, 5, 4]];
        let accepted = attempts.map(|stores| begin(state, 1, record(Creating, 1, 5), on(stores)));
        assert_eq!((accepted, state.groups[&GROUP].state), ([true, true, true, false, false], Live));
    }

    #[test]
    fn the_first_version_of_entries_and_snapshots_is_unchanged() {
        let (host, child) = (HostId(2), GroupId(8));
        let lock = LockInfo {
            kind: LockKind::Operation,
            holder: "m".to_owned(),
            host,
            granted: false,
            token: 3,
            renewed: Index(0),
        };
        let commands = vec![
            Command::Init(ClusterRecord::default()),
            Command::Begin(GROUP, record(Creating, 1, 5), Intent::Create(vec![(host, ReplicaKind::Witness)])),
            Command::Begin(child, record(Splitting, 1, 0), Intent::Split { token: Some(3), timeout: Duration::ZERO }),
            Command::Begin(GroupId(9), record(Deleting, 1, 5), Intent::Delete),
            Command::Created(GROUP, 2),
            Command::Deleted(GROUP, 2),
            Command::SplitRefused(child, 4),
            Command::SplitAbandoned(child, Index(4)),
            Command::Mirror(vec![(
                GroupId(1),
                GroupRecord::live(Some("kv".to_owned()), GroupEpoch(2), None, vec![host]),
            )]),
            Command::Allocate(2),
            Command::SetPolicy(PolicyChange::default().replicas(Some(3))),
            Command::Register(host, StoreId(6), Some("a".to_owned())),
            Command::SetHostState(HostId(3), HostState::Retired),
            Command::Leave(host, BTreeSet::new()),
            Command::Lock(lock),
            Command::Renew(3),
            Command::Unlock(4, Index(1)),
        ];
        let (entries, mut state) = (output(&commands), State::default());
        commands.into_iter().for_each(|command| drop(state.apply(Index(1), command)));
        let bytes = [entries, output(&state)].concat();
        assert_eq!(bytes, include_bytes!("../../tests/fixtures/catalog-1"));
    }
}
