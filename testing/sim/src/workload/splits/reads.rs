//! Reads of every kind at any replica of the sharded store: in bursts, while a replica catches up, and from the waker
//! of a write, in the middle of the round that completes it.
//!
//! Invariant: no read waits for an earlier read, so new reads reach a replica in every state that it passes through.

use super::context::{RunningHost, next_poll, until};
use super::eager::when_woken;
use super::{Context, MILLI};
use crate::check::splits::Floor;
use crate::machines::shard::{Append, Length, NOT_OWNER, ShardMachine};
use crate::workload::mixed::Feature;
use longboat_engine::GroupShared;
use longboat_raft::{HostId, Index, ProposeOptions, Time};
use longboat_rsm::{Concurrent, Machine, MachineKind, OnDisk, Pending, Reads};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The mean time between two bursts, and between two writes that a read follows.
const PAUSE_NANOS: u64 = 100 * MILLI;
/// The most reads of a burst. One begins at each poll.
const BURST_READS_MAX: u64 = 12;
/// The most polls for which the replicas of a returning host are read.
const CATCH_UP_POLLS_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Queued,
    Inline,
    Bounded(Duration),
    /// A local read, once a read index is applied.
    AtReadIndex,
}

impl Context {
    pub(super) async fn read_in_bursts(self) {
        while !self.is_stopped() {
            self.pause(PAUSE_NANOS).await;
            self.burst().await;
        }
    }

    async fn burst(&self) -> Option<()> {
        let key = self.any_key();
        let (replica, kind) = (self.any_replica(self.oracle.owner(key))?, self.draw_kind()?);
        let mut floors = Vec::new();
        let count = self.rng().between(1, BURST_READS_MAX);
        for _ in 0..count {
            floors.push((self.now(), self.oracle.floor(key)));
            // A host's clock may be slower by up to 5.5 %.
            let age_nanos = if let Kind::Bounded(bound) = kind { bound.as_nanos() as u64 * 107 / 100 } else { 0 };
            let floor = floors.iter().rfind(|(at, _)| at.plus_nanos(age_nanos) <= self.now());
            self.spawn_read(&replica, kind, key, floor.map(|(_, floor)| *floor));
            if age_nanos == 0 { next_poll().await } else { self.pause(age_nanos / 3).await }
        }
        Some(())
    }

    /// Reads at the host's replicas until they have applied what any replica has applied now.
    pub(super) async fn read_during_catch_up(self, host: HostId) {
        let target = |group| self.replicas(group).iter().map(|replica| replica.published.applied()).max();
        let mut targets = Vec::from_iter(self.oracle.live_groups().into_iter().map(|group| (group, target(group))));
        until(|| self.host(host).is_some() || self.is_stopped()).await;
        for _ in 0..CATCH_UP_POLLS_MAX {
            let Some(running) = self.host(host) else { return };
            let applied =
                |group| running.shared.group(group).map_or(Index::ZERO, |replica| replica.published.applied());
            targets.retain(|(group, target)| Some(applied(*group)) < *target);
            let lagging = Vec::from_iter(targets.iter().filter_map(|(group, _)| running.shared.group(*group)));
            if let Some(replica) = self.pick(&lagging).filter(|replica| !replica.witness)
                && let Some(key) = self.pick(&self.oracle.keys_of(replica.group))
                && let Some(kind) = self.draw_kind()
            {
                let floor = (!matches!(kind, Kind::Bounded(_))).then(|| self.oracle.floor(key));
                self.spawn_read(&replica, kind, key, floor);
            }
            next_poll().await;
        }
    }

    pub(super) async fn read_own_writes(self) {
        while !self.is_stopped() {
            self.write_and_read().await;
            self.pause(PAUSE_NANOS).await;
        }
    }

    /// Reads a key at the very moment when a write to it is reported as committed, or as applied.
    async fn write_and_read(&self) -> Option<()> {
        let kind = self.draw_kind().filter(|kind| matches!(kind, Kind::Queued | Kind::Inline))?;
        let command = Append { key: self.any_key(), serial: self.fresh_number() };
        let group = self.oracle.owner(command.key);
        let writer = self.any_replica(group)?;
        let reader = if self.rng().chance(600) { Arc::clone(&writer) } else { self.any_replica(group)? };
        let (oracle, floor) = (Arc::clone(&self.oracle), self.oracle.floor(command.key));
        let (timeout, awaits_commit) = (self.timeout(), self.rng().chance(600));
        let deadline = writer.deadline_after(timeout);
        let ((completion, slots), committed) =
            writer.enqueue_with_notice::<ShardMachine>(command, ProposeOptions::default(), deadline).ok()?;
        let RunningHost { shared: reader_host, life, .. } = self.host(reader.host.config.host)?;
        let request = async move {
            let applied = async {
                match Pending::new(completion, slots.start).await {
                    Ok(NOT_OWNER) => oracle.not_applied(command, floor),
                    Ok(position) => oracle.written(command, position, floor),
                    Err(error) => {
                        if !error.may_have_applied() {
                            oracle.not_applied(command, floor);
                        }
                        return None;
                    }
                }
                Some(())
            };
            let mut applied = Some(applied);
            match applied.take_if(|_| !awaits_commit) {
                Some(applied) => applied.await?,
                None => drop(committed.await.ok()?),
            }
            // Skip the read if the reader's process has ended. This waker can run after its host has lost power and its
            // storage has reverted to the last sync.
            if life.strong_count() > 0
                && let Some(Length(Some(len))) = read(&reader, kind, command.key, reader.deadline_after(timeout)).await
            {
                oracle.read_after(command, len, floor);
            }
            applied?.await
        };
        self.on(&writer.host, self.on(&reader_host, self.eagerly(request))).await??
    }

    fn draw_kind(&self) -> Option<Kind> {
        let bound = Duration::from_millis(self.rng().magnitude(5, 200));
        let kinds = [
            (Feature::Reads, Kind::Queued),
            (Feature::Reads, Kind::AtReadIndex),
            (Feature::InlineReads, Kind::Inline),
            (Feature::BoundedReads, Kind::Bounded(bound)),
        ];
        self.pick(&Vec::from_iter(kinds.into_iter().filter(|(feature, _)| self.has(*feature)).map(|(_, kind)| kind)))
    }

    /// Starts a read. If `floor` is known, the read must see at least that many writes.
    fn spawn_read(&self, replica: &Arc<GroupShared>, kind: Kind, key: u8, floor: Option<Floor>) {
        let (context, replica) = (self.clone(), Arc::clone(replica));
        self.spawn(async move {
            let request = when_woken(read(&replica, kind, key, replica.deadline_after(context.timeout())));
            if let Some((Length(len), floor)) = context.on(&replica.host, request).await.flatten().zip(floor) {
                context.outcomes.borrow_mut().reads += 1;
                match len {
                    Some(len) => context.oracle.read(key, len, floor),
                    None => context.oracle.refused(replica.group, key, floor),
                }
            }
        });
    }
}

async fn read(replica: &GroupShared, kind: Kind, key: u8, deadline: Time) -> Option<Length> {
    match replica.machine.kind() {
        MachineKind::Exclusive => read_as::<ShardMachine>(replica, kind, key.into(), deadline).await,
        MachineKind::Concurrent => read_as::<Concurrent<ShardMachine>>(replica, kind, key.into(), deadline).await,
        MachineKind::OnDisk => read_as::<OnDisk<ShardMachine>>(replica, kind, key.into(), deadline).await,
    }
}

async fn read_as<S>(replica: &GroupShared, kind: Kind, key: u64, deadline: Time) -> Option<Length>
where
    S: Machine<Query = u64, Answer = Length>,
{
    let queries = std::iter::once(key);
    let first = |(completion, slots): (_, Range<u32>)| Pending::new(completion, slots.start);
    let pending = match kind {
        Kind::Queued => first(replica.enqueue_reads::<S>(queries, deadline).ok()?),
        Kind::Inline => replica.read_inline::<S>(key, deadline).ok()?,
        Kind::Bounded(bound) => first(replica.enqueue_bounded_reads::<S>(queries, bound, deadline.into()).ok()?),
        Kind::AtReadIndex => {
            replica.enqueue_read_index(deadline).ok()?.await.ok()?;
            read_locally::<S>(replica, key)?
        }
    };
    pending.await.ok()
}

/// Returns `None` where a real caller would be refused, or would block.
fn read_locally<S: Machine<Query = u64>>(replica: &GroupShared, key: u64) -> Option<Pending<S::Answer>> {
    replica.check_open().ok()?;
    let (machine, mut reads) = (replica.machine.try_lock()?, Reads::<S>::new());
    let pending = reads.add(key);
    replica.lookup(Some(&**machine), Box::new(reads));
    Some(pending)
}
