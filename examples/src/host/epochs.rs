//! The groups that have been restored, imported or recovered, and so may disagree with the others.

use super::cluster::list_all;
use super::layout::{read, write};
use longboat::{GroupEpoch, GroupId, HostId, HostedReplica, NodeHost, PlacementError, TimelineId};
use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// The file with the epochs in which the groups agreed with each other: a line `GROUP EPOCH` for each.
const FILE: &str = "kv-epochs";
/// The file with the timeline of those epochs, which is zero without it. After a rollback, other incarnations get the
/// same epochs.
const TIMELINE: &str = "kv-timeline";
/// The time to list this host's own replicas.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// The latest epoch of each group that is past its first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Epochs(BTreeMap<GroupId, GroupEpoch>);

impl Epochs {
    pub(super) fn of<'a>(replicas: impl IntoIterator<Item = &'a HostedReplica>) -> Self {
        let mut epochs = Self::default();
        epochs.raise(replicas.into_iter().map(|replica| (replica.group, replica.epoch)));
        epochs
    }

    pub(super) fn local(host: &NodeHost, id: HostId) -> Result<Self, PlacementError> {
        let first = host.cluster().list_replicas(id, None, LIST_TIMEOUT).wait()?;
        Ok(Self::of(&list_all(host, first, LIST_TIMEOUT)?.replicas))
    }

    /// Discards the epochs of another timeline.
    pub(super) fn load(dir: &Path, timeline: Option<TimelineId>) -> Result<Self, String> {
        if timeline.map(TimelineId::bits) != Some(read(dir, TIMELINE)?.unwrap_or(0)) {
            write(dir, FILE, None::<Self>)?;
        }
        Ok(read(dir, FILE)?.unwrap_or_default())
    }

    /// Takes in the later epochs of `other`, durably.
    pub(super) fn record(&mut self, dir: &Path, timeline: TimelineId, other: &Self) -> Result<(), String> {
        let mut merged = self.clone();
        merged.include(other);
        write(dir, TIMELINE, Some(timeline.bits()))?;
        write(dir, FILE, Some(&merged))?;
        *self = merged;
        Ok(())
    }

    /// Takes in the later epochs of `other`.
    pub(super) fn include(&mut self, other: &Self) {
        self.raise(other.0.clone());
    }

    pub(super) fn get(&self, group: GroupId) -> GroupEpoch {
        self.0.get(&group).copied().unwrap_or(GroupEpoch(1))
    }

    pub(super) fn has(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    pub(super) fn includes(&self, group: GroupId, epoch: GroupEpoch) -> bool {
        self.get(group) >= epoch
    }

    pub(super) fn filter(&self, keep: impl Fn(GroupId) -> bool) -> Self {
        Self(self.0.iter().map(|(group, epoch)| (*group, *epoch)).filter(|(group, _)| keep(*group)).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `other` has no later epoch of any group.
    pub(super) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(group, epoch)| self.includes(*group, *epoch))
    }

    fn raise(&mut self, epochs: impl IntoIterator<Item = (GroupId, GroupEpoch)>) {
        for (group, epoch) in epochs.into_iter().filter(|(_, epoch)| epoch.0 > 1) {
            self.0.entry(group).and_modify(|known| *known = epoch.max(*known)).or_insert(epoch);
        }
    }
}

impl fmt::Display for Epochs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.0.iter().map(|(group, epoch)| format!("{} {}", group.0, epoch.0)).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl FromStr for Epochs {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let parse = |line: &str| {
            let (group, epoch) = line.split_once(' ').unwrap_or((line, ""));
            Ok((GroupId(group.parse()?), GroupEpoch(epoch.parse()?)))
        };
        text.lines().map(parse).collect::<Result<_, _>>().map(Self)
    }
}
