//! Confines journal corruption to the affected groups.
//!
//! A record's header and directory have their own checksums. Suppose that a durable record (see [`super`]) has a valid
//! header and directory, but an invalid frame. Then only the frame's group is known. The frame may have held
//! acknowledged entries, a term or a vote, so the group is *quarantined*: the frame is applied as a quarantine record.
//! All state except the replica ID is discarded, and later frames are ignored until a new bootstrap.
//!
//! Invariants:
//! - No state of the group is trusted, neither from before the corrupt frame (a stale term and vote, a short log) nor
//!   from after it (a log with a gap).
//! - A quarantine record is durable before anything is submitted, checkpointed or recycled. It reaches the group's row
//!   like any other record, so it outlives the corrupt segment.
//! - The replica ID is retained so that it is never reused, or it is recorded as unknown.
//!
//! # Replica ID
//!
//! The corrupt frame may have been a bootstrap. A running replica is always removed by an earlier frame before it is
//! replaced, so the corrupt frame either affected the existing replica or removed it. The ID is unknown if the group
//! had no replica. It is also unknown if the replica was empty, because a start from a snapshot may replace an empty
//! replica directly. Finally, the ID is unknown after a second corrupt frame, since the two frames may have been a
//! removal and a bootstrap.
//!
//! # Footers
//!
//! The footers of the corrupt segment and later ones may have been written before or after the corruption was detected.
//! These footers may therefore disagree with the records about groups quarantined in this journal, but about no other
//! groups.

use crate::index::{FooterBody, LogIndex};
use crate::journal::effect::Effect;
use crate::journal::format::{FOOTER_HEADER_BYTES, FOOTER_ITEM_BYTES, FooterGroup, FooterHeader};
use crate::{GroupState, OpenError, REPLICA_NOT_KNOWN, Record, Update};
use longboat_raft::{GroupId, ReplicaId, sometimes};
use std::collections::{BTreeMap, BTreeSet};

/// The corruption found during a replay.
#[derive(Debug, Default)]
pub(crate) struct Corruption {
    /// The groups with a corrupt frame or a record of quarantine in the journal.
    hit: BTreeSet<GroupId>,
    /// The groups that still need a quarantine record.
    unmarked: BTreeSet<GroupId>,
    /// The groups for which a footer disagrees with the records, each with the sequence number of the last record
    /// before that footer.
    mismatched: BTreeMap<GroupId, u64>,
}

/// Returns the replica ID to quarantine when a frame of the group is corrupt.
fn replica_to_quarantine(state: &GroupState) -> ReplicaId {
    let empty = state.snapshot.is_none() && state.last.index.is_zero() && state.bootstrap.membership.voters.is_empty();
    if state.is_tombstone() || empty { REPLICA_NOT_KNOWN } else { state.bootstrap.replica }
}

impl Corruption {
    /// Returns the effect to apply in place of a corrupt frame: a record that quarantines the group.
    pub(crate) fn on_corrupt_frame(&mut self, state: &GroupState, record: u64) -> Effect {
        let (group, replica) = (state.group, replica_to_quarantine(state));
        sometimes!("group-quarantined-as-corrupt");
        sometimes!(replica == REPLICA_NOT_KNOWN, "quarantined-replica-not-known");
        tracing::error!(%group, %replica, record, "journal frame is corrupt; the replica is quarantined and must be replaced");
        self.hit.insert(group);
        self.unmarked.insert(group);
        Effect { record: Some(Box::new(Record::Quarantined { replica, record })), ..Effect::default() }
    }

    /// Tracks quarantine and bootstrap records in valid frames.
    pub(crate) fn on_valid_frame(&mut self, group: GroupId, effect: &Effect) {
        match effect.record.as_deref() {
            Some(Record::Quarantined { .. }) => {
                self.hit.insert(group);
                self.unmarked.remove(&group);
            }
            Some(Record::Bootstrap(_)) => {
                self.unmarked.remove(&group);
            }
            _ => {}
        }
    }

    /// Records the groups for which a footer disagrees with the replay, and returns the stored footer's layout.
    ///
    /// # Errors
    /// The footer cannot belong to this segment.
    pub(crate) fn reconcile_footer(
        &mut self,
        index: &LogIndex,
        (footer, found): (&FooterHeader, &[u8]),
        (records, expected): (&FooterBody, &[u8]),
    ) -> Result<FooterBody, String> {
        let lists = (records.groups.len() + records.frames) * FOOTER_ITEM_BYTES;
        let summaries = lists..lists + records.summary_bytes;
        if found[footer.summaries().end..] != expected[summaries.end..] {
            return Err("incarnations do not match the records".to_owned());
        }
        let (found, expected) = (Parts::of(found, footer.groups as usize, footer.summaries())?, {
            Parts::of(expected, records.groups.len(), summaries)?
        });
        let groups: BTreeSet<GroupId> = found.groups.keys().chain(expected.groups.keys()).copied().collect();
        for group in groups {
            if found.groups.get(&group).map(Part::contents) != expected.groups.get(&group).map(Part::contents) {
                self.mismatched.insert(group, footer.last_seq);
            }
        }
        // Readers use the stored footer, so the index must use the positions in that footer.
        let slot = |part: &Part<'_>| Some((index.slot(part.at.group)?, part.at));
        let groups = found.groups.values().filter_map(slot).collect();
        let (frames, summary_bytes) = (footer.frames as usize, footer.summary_bytes as usize);
        Ok(FooterBody { groups, frames, summary_bytes, length: footer.length as usize - FOOTER_HEADER_BYTES })
    }

    /// Checks, after the replay, that footers and records disagreed only about quarantined groups.
    ///
    /// # Errors
    /// A footer disagreed with the records about a group that is not quarantined in this journal.
    pub(crate) fn check_footers(&self) -> Result<(), OpenError> {
        match self.mismatched.iter().find(|(group, _)| !self.hit.contains(group)) {
            None => Ok(()),
            Some((group, seq)) => Err(OpenError::Corrupt(format!(
                "footer after record {seq}: does not match the records of group {group}"
            ))),
        }
    }

    /// The missing quarantine records, which must be durable before the store is used.
    pub(crate) fn marks<'a>(&self, states: impl Iterator<Item = &'a GroupState>) -> Vec<Update> {
        let unmarked = states.filter(|s| self.unmarked.contains(&s.group));
        let mark = |s: &GroupState| {
            let record = Record::Quarantined { replica: s.bootstrap.replica, record: s.quarantined? };
            Some(Update { group: s.group, record: Some(Box::new(record)), ..Update::default() })
        };
        unmarked.filter_map(mark).collect()
    }
}

/// A footer body, split by group.
struct Parts<'a> {
    groups: BTreeMap<GroupId, Part<'a>>,
}

/// One group's part of a footer: its position in the list, its frames and its summary.
struct Part<'a> {
    at: FooterGroup,
    frames: &'a [u8],
    summary: &'a [u8],
}

impl<'a> Part<'a> {
    /// The parts of the group's footer data that do not depend on other groups.
    fn contents(&self) -> (&'a [u8], &'a [u8]) {
        (self.frames, self.summary)
    }
}

impl<'a> Parts<'a> {
    /// Splits a footer body, given its group count and the range of its summaries.
    fn of(body: &'a [u8], groups: usize, summaries: std::ops::Range<usize>) -> Result<Self, String> {
        let malformed = || "frame list is malformed".to_owned();
        let lists = body.get(..summaries.start).ok_or_else(malformed)?;
        let mut summary = body.get(summaries).ok_or_else(malformed)?;
        let (items, frames) = lists.split_at_checked(groups * FOOTER_ITEM_BYTES).ok_or_else(malformed)?;
        let mut parts = Self { groups: BTreeMap::new() };
        for at in items.as_chunks().0.iter().map(FooterGroup::decode) {
            let from = at.at as usize * FOOTER_ITEM_BYTES;
            let to = from + at.count as usize * FOOTER_ITEM_BYTES;
            let frames = frames.get(from..to).ok_or_else(malformed)?;
            let all = summary;
            while !Effect::take(&mut summary).map_err(|e| e.to_string())?.1 {}
            let summary = &all[..all.len() - summary.len()];
            parts.groups.insert(at.group, Part { at, frames, summary });
        }
        if summary.is_empty() { Ok(parts) } else { Err(malformed()) }
    }
}
