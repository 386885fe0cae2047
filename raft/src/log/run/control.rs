//! Control entries: log entries that the engine interprets itself, such as splits and cursor updates.
//!
//! The public [`EntryKind`] is exhaustive, so [`Run::entries`] shows a control entry as [`EntryKind::Empty`].
//!
//! Invariant: a control entry is the only entry of its run. Its payload starts with a known subtype, unless the run is
//! stripped.

use super::{EntryKind, Run, RunBuilder, RunError, STRIPPED};
use bytes::BufMut;

/// The kind byte in the descriptor of a control entry.
pub(super) const KIND_CONTROL: u8 = 4;

/// The subtype of a control entry: the first byte of its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ControlKind {
    /// Splits the group.
    Split = 1,
    /// Creates, advances or deletes a change stream cursor.
    Cursor = 2,
    /// Sets the duration of the leaders' read leases.
    Lease = 3,
}

impl ControlKind {
    const fn from_u8(subtype: u8) -> Option<Self> {
        match subtype {
            1 => Some(Self::Split),
            2 => Some(Self::Cursor),
            3 => Some(Self::Lease),
            _ => None,
        }
    }
}

impl Run {
    /// Whether this run is a control entry.
    #[inline]
    pub fn is_control(&self) -> bool {
        self.memory.kinds().is_only(KIND_CONTROL)
    }

    /// The subtype and body of a control entry. `None` for other runs, and for stripped runs.
    #[inline]
    pub fn control(&self) -> Option<(ControlKind, &[u8])> {
        if !self.is_control() {
            return None;
        }
        let (subtype, body) = self.payload().split_first()?;
        Some((ControlKind::from_u8(*subtype)?, body))
    }
}

impl RunBuilder {
    /// The subtype and body of the chunk's control entry, if it has one.
    #[inline]
    pub fn control(&self) -> Option<(ControlKind, &[u8])> {
        self.descriptors.first().filter(|descriptor| descriptor[0] == KIND_CONTROL)?;
        let (subtype, body) = self.payload().split_first()?;
        Some((ControlKind::from_u8(*subtype)?, body))
    }

    /// Adds a control entry. Panics unless the chunk is empty; no other entry may follow.
    pub fn push_control(&mut self, kind: ControlKind, sequence: u64, body: &[u8]) {
        assert!(self.is_empty(), "a control entry cannot join {} other entries", self.count());
        let pushed = self.push_with(EntryKind::Empty, sequence, usize::MAX, |out| {
            out.put_u8(kind as u8);
            out.put_slice(body);
        });
        pushed.expect("there is no length limit");
        self.descriptors[0][0] = KIND_CONTROL;
    }
}

/// The public kind of an entry with this kind byte, or `None` if the byte is unknown.
#[inline]
pub(super) const fn public_kind(kind: u8) -> Option<EntryKind> {
    if kind == KIND_CONTROL { Some(EntryKind::Empty) } else { EntryKind::from_u8(kind) }
}

/// Validates a run of `count` entries, with these run flags, that contains a control entry.
pub(super) fn check(count: u32, flags: u8, payload: &[u8]) -> Result<(), RunError> {
    if count != 1 {
        return Err(RunError::Malformed("a control entry shares its run with other entries"));
    }
    if flags & STRIPPED == 0 && payload.first().copied().and_then(ControlKind::from_u8).is_none() {
        return Err(RunError::Malformed("unknown control entry subtype"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Index, Origin, ReplicaId, Term};
    use bytes::Bytes;

    /// A cursor entry in the format of feature level 1. Never regenerate it.
    const FIXTURE: &[u8] = include_bytes!("control-1.bin");

    fn seal(chunk: &mut RunBuilder) -> Run {
        chunk.seal(Term(3), Index(10), Origin { replica: ReplicaId(2), start: 5 })
    }

    fn decode(run: &Run) -> Result<Run, RunError> {
        Run::decode(&mut Bytes::from(run.parts().concat()))
    }

    fn control(kind: ControlKind, body: &[u8]) -> RunBuilder {
        let mut chunk = RunBuilder::new();
        chunk.push_control(kind, 7, body);
        chunk
    }

    #[test]
    fn the_fixture_is_read_and_written_unchanged() {
        let run = Run::decode(&mut Bytes::from_static(FIXTURE)).expect("valid");
        assert_eq!(run.control(), Some((ControlKind::Cursor, &b"\x08\x03\x12\x04feed"[..])));
        assert_eq!(run, seal(&mut control(ControlKind::Cursor, b"\x08\x03\x12\x04feed")));
    }

    #[test]
    fn a_control_entry_survives_forwarding_and_a_second_proposal() {
        for body in [&[][..], &[9; 100], &[9; 5000]] {
            let run = decode(&seal(&mut control(ControlKind::Split, body))).expect("valid");
            for copy in [run.rebase(Term(4), Index(12)), seal(&mut RunBuilder::reopen(&run))] {
                assert_eq!(decode(&copy).expect("valid").control(), Some((ControlKind::Split, body)));
            }
            assert_eq!(run.entries().map(|e| (e.kind, e.sequence)).collect::<Vec<_>>(), [(EntryKind::Empty, 7)]);
            let stripped = decode(&run.strip()).expect("valid");
            assert!(stripped.is_control() && stripped.control().is_none());
        }
    }

    #[test]
    fn a_shared_run_or_an_unknown_subtype_is_refused() {
        let mut shared = control(ControlKind::Cursor, b"");
        shared.push(EntryKind::Command, 8, b"x");
        assert!(matches!(decode(&seal(&mut shared)), Err(RunError::Malformed(_))));
        for payload in [&[][..], &[0], &[4]] {
            let mut chunk = RunBuilder::new();
            chunk.push(EntryKind::Empty, 7, payload);
            chunk.descriptors[0][0] = KIND_CONTROL;
            assert_eq!(decode(&seal(&mut chunk)), Err(RunError::Malformed("unknown control entry subtype")));
        }
    }
}
