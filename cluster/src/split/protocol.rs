//! The requests and replies of the split service. `docs/internals/wire-format.md` describes their format.

use crate::catalog::FACTORY;
use crate::rpc;
use bytes::{Buf, BufMut, Bytes};
use longboat_engine::HostShared;
use longboat_engine::calls::Service;
use longboat_raft::{GroupId, HostId, Index, ReplicaId};
use longboat_rsm::split::SPLIT_ARGUMENT_BYTES_MAX;
use longboat_rsm::{RequestError, SplitError, SplitRefusal, Stage};
use std::time::Duration;

/// The longest name of a machine type.
const MACHINE_TYPE_BYTES_MAX: usize = 64;
/// The longest reservation of a child's ID.
pub(super) const LEASE_MAX: Duration = Duration::from_secs(60);

/// The validated arguments of a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SplitRequest {
    pub(super) parent: GroupId,
    pub(super) child: GroupId,
    pub(super) machine_type: String,
    pub(super) argument: Bytes,
    /// See [`SplitBegin::generation_max`](longboat_rsm::split::SplitBegin::generation_max). It is never zero.
    pub(super) generation_max: Option<u64>,
}

impl SplitRequest {
    /// Like [`Self::new`], and refuses to involve the catalog that `host` knows of.
    pub(super) fn at(
        host: &HostShared,
        (parent, child): (GroupId, GroupId),
        (machine_type, argument): (&str, &[u8]),
    ) -> Result<Self, RequestError> {
        if host.factories.is_catalog(parent) || host.factories.is_catalog(child) || machine_type == FACTORY {
            let text = "that group ID or factory is reserved for the cluster's catalog".to_owned();
            return Err(RequestError::SplitRefused(SplitError::Invalid(text)));
        }
        Self::new(parent, child, machine_type, argument)
    }

    pub(super) fn new(
        parent: GroupId,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
    ) -> Result<Self, RequestError> {
        let invalid = |text| Err(RequestError::SplitRefused(SplitError::Invalid(text)));
        if child.is_zero() || child == parent {
            return invalid(format!("the child's ID must not be zero or that of its parent, group {parent}"));
        }
        if !(1..=MACHINE_TYPE_BYTES_MAX).contains(&machine_type.len()) {
            return invalid(format!("the machine type must have 1 to {MACHINE_TYPE_BYTES_MAX} bytes"));
        }
        if argument.len() > SPLIT_ARGUMENT_BYTES_MAX {
            let bytes = argument.len();
            return invalid(format!(
                "the argument has {bytes} bytes and exceeds the limit of {SPLIT_ARGUMENT_BYTES_MAX}"
            ));
        }
        let (machine_type, argument) = (machine_type.to_owned(), Bytes::copy_from_slice(argument));
        Ok(Self { parent, child, machine_type, argument, generation_max: None })
    }
}

/// A request to the split service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Reserves the child's ID if it is unused. A member's host also checks its factory and its disk.
    Check {
        parent: GroupId,
        child: GroupId,
        machine_type: Option<String>,
        lease: Duration,
    },
    Release {
        parent: GroupId,
        child: GroupId,
    },
    /// Succeeds if the host has a replica that can split the group.
    Find {
        parent: GroupId,
    },
    Split(SplitRequest),
    /// Succeeds if the host has a tombstone of the group.
    Removed {
        child: GroupId,
    },
}

/// The index of a split, or zero for other calls.
pub(super) type Answer = Result<Index, RequestError>;

/// The layout of every call and answer: a kind, three numbers, and two byte strings of which the first has a length.
#[derive(Default)]
struct Fields<'a> {
    kind: u8,
    numbers: [u64; 3],
    text: &'a str,
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    fn new(kind: u8, first: u64, second: u64, text: &'a str) -> Self {
        Self { kind, numbers: [first, second, 0], text, rest: &[] }
    }

    fn encode(&self) -> Bytes {
        let mut out = vec![self.kind];
        self.numbers.iter().for_each(|number| out.put_u64_le(*number));
        out.put_u32_le(self.text.len() as u32);
        out.put_slice(self.text.as_bytes());
        out.put_slice(self.rest);
        out.into()
    }

    fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let kind = bytes.try_get_u8().ok()?;
        let numbers = [bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?];
        let text_bytes = bytes.try_get_u32_le().ok()? as usize;
        let (text, rest) = bytes.split_at_checked(text_bytes)?;
        Some(Self { kind, numbers, text: str::from_utf8(text).ok()?, rest })
    }
}

impl rpc::Call for Call {
    const SERVICE: Service = Service::Split;
    type Reply = Answer;

    fn encode(&self) -> Bytes {
        let fields = match self {
            Self::Check { parent, child, machine_type, lease } => Fields {
                kind: 1,
                numbers: [parent.0, child.0, lease.min(&LEASE_MAX).as_millis() as u64],
                text: machine_type.as_deref().unwrap_or_default(),
                ..Fields::default()
            },
            Self::Release { parent, child } => Fields::new(2, parent.0, child.0, ""),
            Self::Find { parent } => Fields::new(3, parent.0, 0, ""),
            Self::Removed { child } => Fields::new(5, 0, child.0, ""),
            Self::Split(SplitRequest { parent, child, machine_type, argument, generation_max }) => {
                let numbers = [parent.0, child.0, generation_max.unwrap_or(0)];
                Fields { kind: 4, numbers, text: machine_type, rest: argument }
            }
        };
        fields.encode()
    }

    fn decode_reply(bytes: Bytes) -> Option<Answer> {
        decode_answer(&bytes)
    }
}

impl Call {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let Fields { kind, numbers: [parent, child, third], text, rest } = Fields::decode(bytes)?;
        let (parent, child) = (GroupId(parent), GroupId(child));
        match kind {
            1 if text.len() <= MACHINE_TYPE_BYTES_MAX => {
                let machine_type = (!text.is_empty()).then(|| text.to_owned());
                Some(Self::Check { parent, child, machine_type, lease: Duration::from_millis(third) })
            }
            2 => Some(Self::Release { parent, child }),
            3 => Some(Self::Find { parent }),
            4 => {
                let request = SplitRequest::new(parent, child, text, rest).ok()?;
                Some(Self::Split(SplitRequest { generation_max: (third > 0).then_some(third), ..request }))
            }
            5 => Some(Self::Removed { child }),
            _ => None,
        }
    }
}

/// Encodes an answer. For an error that has no wire code of its own, only whether the split may still happen is
/// preserved.
pub(super) fn encode_answer(answer: &Answer) -> Bytes {
    let (kind, first, second, text) = match answer {
        Ok(index) => (0, index.0, 0, ""),
        Err(RequestError::SplitRefused(why)) => match why {
            SplitError::ChildExists { child, host } => (1, host.0, child.0, ""),
            SplitError::Machine(SplitRefusal::Rejected(reason)) => (2, 0, 0, reason.as_str()),
            SplitError::Machine(_) => (3, 0, 0, ""),
            SplitError::NoFactory { machine_type, host } => (4, host.0, 0, machine_type.as_str()),
            SplitError::Invalid(reason) => (5, 0, 0, reason.as_str()),
            SplitError::Fenced(replica) => (6, replica.0, 0, ""),
            SplitError::MembershipChanging => (7, 0, 0, ""),
            SplitError::DiskFull(host) => (8, host.0, 0, ""),
            SplitError::Unreachable(host) => (9, host.0, 0, ""),
            _ => (10, 0, 0, ""),
        },
        Err(RequestError::GroupNotFound(group)) => (11, group.0, 0, ""),
        Err(RequestError::NotFinalized { waiting_for }) => (12, waiting_for.unwrap_or_default().0, 0, ""),
        Err(RequestError::DiskFull { free_bytes, reserve_bytes }) => (13, *free_bytes, *reserve_bytes, ""),
        Err(RequestError::Timeout { may_have_applied, .. }) => (14, u64::from(*may_have_applied), 0, ""),
        Err(error) if error.may_have_applied() => (15, 0, 0, ""),
        Err(_) => (16, 0, 0, ""),
    };
    Fields::new(kind, first, second, text).encode()
}

fn decode_answer(bytes: &[u8]) -> Option<Answer> {
    let Fields { kind, numbers: [first, second, _], text, .. } = Fields::decode(bytes)?;
    let (host, refused) = (HostId(first), RequestError::SplitRefused);
    Some(Err(match kind {
        0 => return Some(Ok(Index(first))),
        1 => refused(SplitError::ChildExists { child: GroupId(second), host }),
        2 => refused(SplitError::Machine(SplitRefusal::rejected(text))),
        3 => refused(SplitError::Machine(SplitRefusal::Unsupported)),
        4 => refused(SplitError::NoFactory { machine_type: text.to_owned(), host }),
        5 => refused(SplitError::Invalid(text.to_owned())),
        6 => refused(SplitError::Fenced(ReplicaId(first))),
        7 => refused(SplitError::MembershipChanging),
        8 => refused(SplitError::DiskFull(host)),
        9 => refused(SplitError::Unreachable(host)),
        10 => refused(SplitError::InProgress),
        11 => RequestError::GroupNotFound(GroupId(first)),
        12 => RequestError::NotFinalized { waiting_for: (!host.is_zero()).then_some(host) },
        13 => RequestError::DiskFull { free_bytes: first, reserve_bytes: second },
        14 => RequestError::Timeout { stage: Stage::Quorum, may_have_applied: first != 0 },
        15 => RequestError::OutcomeUnknown,
        16 => RequestError::Dropped,
        _ => return None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::Call as _;

    #[test]
    fn calls_round_trip_and_truncated_ones_are_invalid() {
        let (parent, child) = (GroupId(1), GroupId(2));
        let check = |machine_type| Call::Check { parent, child, machine_type, lease: Duration::from_secs(3) };
        let request = SplitRequest::new(parent, child, "kv", b"m").expect("valid");
        let split = Call::Split(SplitRequest { generation_max: Some(3), ..request });
        let others = [Call::Release { parent, child }, Call::Find { parent }, Call::Removed { child }, split];
        for call in [check(None), check(Some("kv".to_owned()))].into_iter().chain(others) {
            let bytes = call.encode();
            assert_eq!(Call::decode(&bytes), Some(call));
            assert_eq!(Call::decode(&bytes[..28]), None);
        }
    }

    #[test]
    fn every_kind_of_answer_round_trips() {
        for kind in 0..=16 {
            let answer = decode_answer(&Fields::new(kind, 1, 2, "why").encode()).expect("a known kind");
            let bytes = encode_answer(&answer);
            assert_eq!((bytes[0], decode_answer(&bytes)), (kind, Some(answer)));
        }
        assert_eq!(decode_answer(&Fields::new(17, 0, 0, "").encode()), None);
        assert_eq!(
            decode_answer(&encode_answer(&Err(RequestError::StateLost))),
            Some(Err(RequestError::OutcomeUnknown))
        );
    }
}
