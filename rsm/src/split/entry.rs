//! The two control entries of a split. `docs/internals/splits.md` describes their format.
//!
//! Invariant: decoding checks every limit, so a leader appends only entries that all replicas can use.

use super::{SPLIT_ARGUMENT_BYTES_MAX, Split};
use bytes::{Buf, BufMut, Bytes};
use longboat_raft::{ChangeError, ControlKind, GroupId, Index, Membership, Run};

const BEGIN: u8 = 1;
const END: u8 = 2;
/// The tag of an entry that has a nonce, followed by the fields of `BEGIN`.
const BEGIN_WITH_NONCE: u8 = 3;
/// The tag of an entry that has a generation, followed by a whole `BEGIN` or `BEGIN_WITH_NONCE` entry. Requires feature
/// level 5.
const BEGIN_WITH_GENERATION: u8 = 4;

/// The body of a log entry that begins or ends a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitEntry {
    /// Splits the group at the index of this entry.
    Begin(Box<SplitBegin>),
    /// Declares that a split was refused, or that its child has a quorum.
    End {
        /// The index of the split.
        index: Index,
        /// Whether the state machine accepted the split.
        accepted: bool,
    },
}

/// The parameters of a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitBegin {
    /// The new group.
    pub child: GroupId,
    /// The name of the factory that builds the child's state machine. At most 255 bytes.
    pub machine_type: String,
    /// The application's argument.
    pub argument: Bytes,
    /// The child's members: those of the parent, each with its store ID.
    pub members: Membership,
    /// Distinguishes the split from a split with the same child and index that the parent made before or after a
    /// restore. Zero if the split has no nonce.
    pub nonce: u32,
    /// The leader refuses the entry once the parent's range descriptor has a higher generation.
    pub generation_max: Option<u64>,
}

impl SplitBegin {
    /// The error with which a leader refuses a split because the parent's descriptor has a generation above
    /// `generation_max`. A leader reports the refusal of a split as the error of a membership change.
    pub const OUTDATED: ChangeError = ChangeError::NotJoint;

    /// The split as the state machine sees it, if its entry has this index.
    pub fn at(&self, index: Index) -> Split {
        Split { nonce: super::HiddenNonce(self.nonce), ..Split::new(index, self.child, self.argument.clone()) }
    }

    fn decode(mut body: &[u8]) -> Option<Self> {
        let mut generation_max = None;
        if let [BEGIN_WITH_GENERATION, rest @ ..] = body {
            body = rest;
            generation_max = Some(body.try_get_u64_le().ok()?);
        }
        let nonce = match body.try_get_u8().ok()? {
            BEGIN => 0,
            BEGIN_WITH_NONCE => body.try_get_u32_le().ok()?,
            _ => return None,
        };
        let child = GroupId(body.try_get_u64_le().ok()?);
        let name_bytes = usize::from(body.try_get_u8().ok()?);
        let argument_bytes = body.try_get_u32_le().ok()? as usize;
        let (name, body) = body.split_at_checked(name_bytes)?;
        let (argument, members) = body.split_at_checked(argument_bytes)?;
        let members = Membership::decode(members).ok()?;
        let is_stable = members.is_consistent() && !members.is_joint() && members.promotions.is_empty();
        let machine_type = str::from_utf8(name).ok()?.to_owned();
        (is_stable && argument_bytes <= SPLIT_ARGUMENT_BYTES_MAX).then(|| Self {
            child,
            machine_type,
            argument: Bytes::copy_from_slice(argument),
            members,
            nonce,
            generation_max,
        })
    }
}

impl SplitEntry {
    /// The split entry in this run of log entries, if the run has a valid one.
    pub fn of(run: &Run) -> Option<Self> {
        match run.control()? {
            (ControlKind::Split, body) => Self::decode(body),
            _ => None,
        }
    }

    /// Decodes the body of a control entry. Returns `None` if it is invalid.
    pub fn decode(body: &[u8]) -> Option<Self> {
        match body {
            [END, accepted @ (0 | 1), index @ ..] => {
                Some(Self::End { index: Index(u64::from_le_bytes(index.try_into().ok()?)), accepted: *accepted == 1 })
            }
            _ => SplitBegin::decode(body).map(|begin| Self::Begin(Box::new(begin))),
        }
    }

    /// Encodes the body of a control entry. Panics if the machine type or the argument exceeds its limit.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Begin(begin) => {
                if let Some(generation) = begin.generation_max {
                    out.put_u8(BEGIN_WITH_GENERATION);
                    out.put_u64_le(generation);
                }
                if begin.nonce == 0 {
                    out.put_u8(BEGIN);
                } else {
                    out.put_u8(BEGIN_WITH_NONCE);
                    out.put_u32_le(begin.nonce);
                }
                out.put_u64_le(begin.child.0);
                out.put_u8(u8::try_from(begin.machine_type.len()).expect("the machine type was checked"));
                out.put_u32_le(u32::try_from(begin.argument.len()).expect("the argument was checked"));
                out.put_slice(begin.machine_type.as_bytes());
                out.put_slice(&begin.argument);
                out.put_slice(&begin.members.encode());
            }
            Self::End { index, accepted } => {
                out.put_slice(&[END, u8::from(*accepted)]);
                out.put_u64_le(index.0);
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{HostId, Member, ReplicaId, StoreId};
    use proptest::prelude::*;

    /// Entries in the format of feature level 1. Never change them.
    const BEGIN_FIXTURE: &[u8] = b"\x01\x09\0\0\0\0\0\0\0\x02\x01\0\0\0kvm\x0a\x01\x01\x3a\x04\x08\x01\x10\x07";
    const END_FIXTURE: &[u8] = b"\x02\x01\x2a\0\0\0\0\0\0\0";

    fn begin() -> SplitBegin {
        let members = Membership::from_voters([(ReplicaId(1), Member { host: HostId(7), store: StoreId::ZERO })]);
        let (machine_type, argument) = ("kv".to_owned(), Bytes::from_static(b"m"));
        SplitBegin { child: GroupId(9), machine_type, argument, members, nonce: 0, generation_max: None }
    }

    #[test]
    fn the_fixtures_are_read_and_written_unchanged() {
        let end = SplitEntry::End { index: Index(42), accepted: true };
        for (bytes, entry) in [(BEGIN_FIXTURE, SplitEntry::Begin(Box::new(begin()))), (END_FIXTURE, end)] {
            assert_eq!(entry.encode(), bytes);
            assert_eq!(SplitEntry::decode(bytes), Some(entry));
        }
    }

    #[test]
    fn a_nonce_precedes_the_other_fields() {
        let entry = SplitEntry::Begin(Box::new(SplitBegin { nonce: 7, ..begin() }));
        let bytes = [b"\x03\x07\0\0\0", &BEGIN_FIXTURE[1..]].concat();
        assert_eq!((entry.encode(), SplitEntry::decode(&bytes)), (bytes, Some(entry)));
    }

    #[test]
    fn a_generation_precedes_the_nonce() {
        let entry = SplitEntry::Begin(Box::new(SplitBegin { nonce: 7, generation_max: Some(5), ..begin() }));
        let bytes = [b"\x04\x05\0\0\0\0\0\0\0\x03\x07\0\0\0", &BEGIN_FIXTURE[1..]].concat();
        assert_eq!((entry.encode(), SplitEntry::decode(&bytes)), (bytes, Some(entry)));
    }

    #[test]
    fn unstable_members_and_oversized_arguments_are_invalid() {
        let (mut joint, mut large) = (begin(), begin());
        joint.members.outgoing.insert(ReplicaId(1));
        large.argument = vec![0; SPLIT_ARGUMENT_BYTES_MAX + 1].into();
        for begin in [joint, large, SplitBegin { members: Membership::default(), ..begin() }] {
            assert_eq!(SplitEntry::decode(&SplitEntry::Begin(Box::new(begin)).encode()), None);
        }
    }

    proptest! {
        #[test]
        fn a_corrupt_entry_is_invalid_or_round_trips(at in 0..BEGIN_FIXTURE.len(), byte: u8, cut in 0..=BEGIN_FIXTURE.len()) {
            let mut bytes = BEGIN_FIXTURE.to_vec();
            bytes[at] = byte;
            for body in [&bytes[..], &bytes[..cut]] {
                if let Some(entry) = SplitEntry::decode(body) {
                    prop_assert_eq!(SplitEntry::decode(&entry.encode()), Some(entry));
                }
            }
        }
    }
}
