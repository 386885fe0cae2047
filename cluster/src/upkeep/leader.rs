//! The duties of the catalog's leader: it finishes the recorded creations, splits and deletions (intents) that their
//! callers have abandoned, and expires locks.
//!
//! The leader cannot tell a dead caller from a slow caller, and need not: every operation may run twice. A new leader
//! restarts the timers of all intents and locks.

use crate::Node;
use crate::catalog::state::{Command, Intent, Unfinished};
use crate::catalog::{Catalog, GroupRecord, HostState, LockKind, REQUEST_TIMEOUT, Result};
use crate::error::PlacementError;
use crate::placement::NewGroup;
use longboat_raft::{GroupId, HostId, Index, StoreId, Term, Time};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The longest delay between two attempts to take over an intent.
const DELAY_MAX: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_ATTEMPTS_MAX: usize = 64;

/// What a leader has seen in its term.
#[derive(Default)]
struct Duties {
    /// When each intent is due, and the delay before that time.
    intents: BTreeMap<(GroupId, Index), (Time, Duration)>,
    /// When each renewal of a lock expires.
    locks: BTreeMap<(u64, Index), Time>,
    /// Each running takeover attempt holds a clone of this `Arc`, so its reference count tells how many are running.
    attempts: Arc<()>,
    /// Like `attempts`, for a rollback. Only one attempt at a rollback runs at a time.
    rollbacks: Arc<()>,
}

pub(super) async fn run(node: Arc<Node>) {
    let (mut led, mut duties) = (None::<(GroupId, Term)>, Duties::default());
    while node.sleep(node.timing().tick).await.is_ok() {
        let Ok(catalog) = node.catalog() else { continue };
        let Some(term) = catalog.leader_term() else { continue };
        if led.replace((catalog.id(), term)) != Some((catalog.id(), term)) {
            duties = Duties::default();
        }
        if let Err(error) = duties.round(&catalog).await {
            tracing::debug!(%error, "the catalog's leader cannot read it");
            led = None;
        }
    }
}

impl Duties {
    async fn round(&mut self, catalog: &Catalog) -> Result<()> {
        let (rpc, summary) = (catalog.node.rpc(), catalog.summary(REQUEST_TIMEOUT).await?);
        let earlier = std::mem::take(&mut self.locks);
        let has_rollback = summary.locks.iter().any(|lock| lock.kind == LockKind::Rollback);
        let rollback = if has_rollback { catalog.rollback(REQUEST_TIMEOUT).await? } else { None };
        if rollback.is_some() && Arc::strong_count(&self.rollbacks) == 1 {
            catalog.node.spawn(finish_rollback(catalog.clone(), Arc::clone(&self.rollbacks)));
        }
        // The lock of a rollback that the catalog has recorded never expires.
        for lock in summary.locks.into_iter().filter(|lock| rollback.as_ref().is_none_or(|it| it.token != lock.token)) {
            let key = (lock.token, lock.renewed);
            if *self
                .locks
                .entry(key)
                .or_insert(earlier.get(&key).copied().unwrap_or(rpc.after(rpc.timing().lock_lease)))
                <= rpc.now()
            {
                tracing::warn!(holder = lock.holder, host = %lock.host, "expiring a lock that was not renewed");
                catalog.propose::<()>(&Command::Unlock(lock.token, lock.renewed), REQUEST_TIMEOUT).await?;
            }
        }
        let earlier = std::mem::take(&mut self.intents);
        if summary.unfinished > 0 {
            for unfinished in catalog.unfinished(REQUEST_TIMEOUT).await? {
                // Nothing is gained by giving up a split while its caller may be waiting for it.
                let first = match unfinished.intent {
                    Intent::Split { timeout, .. } => timeout.clamp(rpc.timing().takeover_delay, DELAY_MAX),
                    _ => rpc.timing().takeover_delay,
                };
                let key = (unfinished.group, unfinished.since);
                let (mut due, mut delay) = earlier.get(&key).copied().unwrap_or((rpc.after(first), first));
                if due <= rpc.now() && Arc::strong_count(&self.attempts) <= CONCURRENT_ATTEMPTS_MAX {
                    delay = DELAY_MAX.min(2 * delay);
                    due = rpc.after(delay);
                    let (attempt, permit) = (finish(catalog.clone(), unfinished), Arc::clone(&self.attempts));
                    catalog.node.spawn(async move {
                        attempt.await;
                        drop(permit);
                    });
                }
                self.intents.insert(key, (due, delay));
            }
        }
        Ok(())
    }
}

async fn finish_rollback(catalog: Catalog, _permit: Arc<()>) {
    if catalog.node.sleep(catalog.node.timing().takeover_delay).await.is_ok()
        && let Err(error) = crate::restore::rollback::take_over(&catalog).await
    {
        tracing::warn!(%error, "cannot finish a rollback yet, so its groups do not serve");
    }
}

/// Whether one of a new group's hosts is retired, and every host confirms that it has no replica of the group.
async fn cannot_begin(catalog: &Catalog, group: GroupId, hosts: &[HostId]) -> bool {
    let Ok(summary) = catalog.summary(REQUEST_TIMEOUT).await else { return false };
    hosts.iter().filter_map(|host| summary.hosts.get(host)).any(|host| host.state == HostState::Retired)
        && matches!(
            catalog.node.placement().locate_group(group, REQUEST_TIMEOUT).await,
            Err(PlacementError::UnknownGroup(_))
        )
}

/// Starts all members of a new group, or else the majority that still has the intent's `stores`.
async fn finish_creation(
    catalog: &Catalog,
    (group, record): (GroupId, &GroupRecord),
    new: NewGroup,
    stores: BTreeMap<HostId, StoreId>,
) -> std::result::Result<Command, PlacementError> {
    let placement = catalog.node.placement();
    let mut created = placement.create_group(new.clone(), ATTEMPT_TIMEOUT).await;
    if created.is_err() {
        created = placement.create_group(new.on_survivors_of(stores), ATTEMPT_TIMEOUT).await;
    }
    match created {
        // The group may have served, so it counts as missing until it is restored or deleted.
        Err(PlacementError::WouldLoseQuorum) if cannot_begin(catalog, group, &record.hosts).await => {
            tracing::warn!(%group, "giving up a creation whose majority has left the cluster");
        }
        created => drop(created?),
    }
    Ok(Command::Created(group, record.history().0))
}

async fn finish(catalog: Catalog, Unfinished { group, record, since, intent }: Unfinished) {
    if catalog.node.catalog_record().is_some_and(|own| own.is_rival_of(catalog.record())) {
        return;
    }
    let (placement, history) = (catalog.node.placement(), record.history());
    let create = |members, command, stores| {
        let new = NewGroup::decided(group, record.factory.as_deref().unwrap_or_default(), members, command);
        finish_creation(&catalog, (group, &record), new, stores)
    };
    let outcome = match intent {
        Intent::Create(members) => create(members, None, BTreeMap::new()).await,
        Intent::CreateWith(members, command) => create(members, Some(command), BTreeMap::new()).await,
        Intent::CreateOn(members, stores, command) => create(members, command, stores).await,
        Intent::Delete | Intent::DeleteMerged => placement
            .finish_deletion(record.identity(group), &intent, ATTEMPT_TIMEOUT)
            .await
            .map(|()| Command::Deleted(group, history.0)),
        // A split finishes by itself. If the split has happened, or happens later, the child's hosts report the child.
        Intent::Split { .. } => Ok(Command::SplitAbandoned(group, since)),
    };
    match outcome {
        Ok(outcome) => catalog.finish(outcome).await,
        Err(error @ (PlacementError::Failed { .. } | PlacementError::NoFactory { .. })) => {
            tracing::warn!(%group, state = ?record.state, %error, "cannot finish an operation");
        }
        Err(error) => tracing::debug!(%group, state = ?record.state, %error, "cannot finish an operation yet"),
    }
}
