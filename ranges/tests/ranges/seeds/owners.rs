//! Follows the latest descriptor of each range in the hosts' memory, and checks that no two ranges serve one key.
//!
//! Invariant: a replica is read once more after its host has stopped, so a step is seen no later than the later steps
//! that it permits.

use super::checker::KEYS;
use super::workload::Workload;
use crate::support::key;
use longboat::{GroupEpoch, GroupId, HostId, RangeDescriptor, RangeState};
use longboat_engine::GroupShared;
use longboat_range_sim::MILLI;
use longboat_ranges::Span;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The mean time between two looks.
const LOOK_NANOS: u64 = 10 * MILLI;

#[derive(Clone, Debug)]
pub(super) struct Range {
    pub(super) epoch: GroupEpoch,
    pub(super) generation: u64,
    pub(super) span: Span,
    pub(super) state: RangeState,
}

#[derive(Default)]
pub(super) struct Owners {
    pub(super) ranges: BTreeMap<GroupId, Range>,
    /// The replicas that each host ran when it was last seen.
    replicas: BTreeMap<HostId, Vec<Arc<GroupShared>>>,
    /// Hosts whose replicas no longer count.
    lost: BTreeSet<HostId>,
}

enum Event {
    Split,
    Merge,
    Other,
}

impl Range {
    pub(super) fn keys(&self) -> impl Iterator<Item = usize> {
        (0..KEYS).filter(|number| self.span.contains(key(*number)))
    }
}

impl Owners {
    /// Ignores these hosts until the next call.
    pub(super) fn set_lost(&mut self, lost: BTreeSet<HostId>) {
        self.replicas.retain(|host, _| !lost.contains(host));
        self.lost = lost;
    }

    /// Whether a host has had the group's state when it was last seen.
    pub(super) fn is_stored(&self, group: GroupId) -> bool {
        self.replicas.values().flatten().any(|replica| replica.group == group && replica.descriptor().is_some())
    }

    /// Records that the group is deleted or gone in its current epoch.
    pub(super) fn end(&mut self, group: GroupId) {
        if let Some(range) = self.ranges.get_mut(&group) {
            (range.generation, range.state) = (u64::MAX, RangeState::Retired);
        }
    }

    /// Records the replica's descriptor. Returns the event that it shows, unless an equally new descriptor of the range
    /// is already known.
    fn note(&mut self, replica: &GroupShared) -> Option<Event> {
        let (epoch, descriptor) = (replica.epoch(), replica.descriptor()?);
        let RangeDescriptor { start, end, generation, state, .. } = &*descriptor;
        if self.ranges.get(&replica.group).is_some_and(|it| (it.epoch, it.generation) >= (epoch, *generation)) {
            return None;
        }
        let (span, generation, state) = (Span::new(start.clone(), end.clone()), *generation, *state);
        Some(match self.ranges.insert(replica.group, Range { epoch, generation, span: span.clone(), state }) {
            Some(before) if before.epoch != epoch || !before.state.serves() || before.span == span => Event::Other,
            Some(before) if span.covers(&before.span) => Event::Merge,
            Some(_) => Event::Split,
            None => self.note_child(replica, start, generation).unwrap_or(Event::Other),
        })
    }

    /// A child starts before its parent publishes a descriptor that shows the split, so the child's existence is taken
    /// as proof of the split.
    fn note_child(&mut self, child: &GroupShared, start: &[u8], generation: u64) -> Option<Event> {
        let parent = self.ranges.get_mut(&child.lineage().parent()?.parent)?;
        (parent.generation < generation && parent.span.contains(start)).then(|| {
            parent.span = Span::new(parent.span.start().to_vec(), Some(start.to_vec()));
            Event::Split
        })
    }

    pub(super) fn assert_disjoint(&self) {
        let mut serving = Vec::from_iter(self.ranges.iter().filter(|(_, range)| range.state.serves()));
        serving.sort_by_key(|(_, range)| range.span.start());
        for pair in serving.windows(2) {
            assert!(pair[0].1.span.intersection(&pair[1].1.span).is_empty(), "two ranges serve one key: {pair:?}");
        }
    }
}

impl Workload {
    pub(super) async fn follow_owners(&self) {
        while !self.is_finished.get() {
            self.look_at_owners();
            self.sim.pause(LOOK_NANOS).await;
        }
    }

    pub(super) fn look_at_owners(&self) {
        let (mut owners, mut has_news) = (self.owners.borrow_mut(), false);
        let mut replicas = Vec::from_iter(owners.replicas.values().flatten().cloned());
        for host in self.sim.hosts() {
            if !owners.lost.contains(&host.shared.config.host) {
                let running = host.shared.registry.running();
                replicas.extend(running.iter().cloned());
                owners.replicas.insert(host.shared.config.host, running);
            }
        }
        // A host lists its replicas in any order, and a child must find its parent.
        replicas.sort_by_key(|replica| (replica.descriptor().map(|it| it.generation), replica.group));
        for replica in replicas {
            match owners.note(&replica) {
                Some(Event::Split) => self.count("splits", 1),
                Some(Event::Merge) => self.count("merges", 1),
                Some(Event::Other) => {}
                None => continue,
            }
            self.sim.say(format!("group {}: {:?}", replica.group, owners.ranges[&replica.group]));
            has_news = true;
        }
        // Otherwise some of the ranges are of a history that has ended.
        if has_news && self.undisturbed_since.get().is_some() {
            owners.assert_disjoint();
        }
    }
}
