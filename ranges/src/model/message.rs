//! The commands, queries and replies of a range's group. They are stored and sent, so new variants go at the end.

use crate::model::codec::{Blob, decode, encode, try_encode};
use crate::model::descriptor::{Descriptor, Merge};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::span::{Key, Span};
use crate::model::step::Step;
use longboat::bytes::{Bytes, BytesMut};
use longboat::{Codec, CodecError, Membership, Payload};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Operation<C> {
    /// A command of the application.
    Write(C),
    /// Gives the first group of a key space all keys.
    Create,
    /// Fixes the boundary at the range's start, which is this key. As a group's first command, it begins a range in a
    /// gap.
    FixStart(Vec<u8>),
    /// Undoes `FixStart`.
    ReleaseStart(Vec<u8>),
    /// A step of a merge, or a verdict. The result is the descriptor after the step.
    Step(Box<Step>),
    /// Commands of the application. The range applies a prefix of the list, and returns the [`ItemResult`]s of that
    /// prefix.
    WriteMany(Vec<C>),
}

/// Whether an external client may propose an encoded operation.
pub(crate) fn is_for_clients(encoded: &[u8]) -> bool {
    // The variants `Write`, `FixStart`, `ReleaseStart` and `WriteMany`.
    matches!(encoded.first(), Some(0 | 2 | 3 | 5))
}

/// The encoded output or answer of one item of a batch, or the reason for its refusal.
pub(crate) type ItemResult = Result<Blob, (ErrorKind, String)>;

impl<C> Operation<C> {
    fn commands(&self) -> &[C] {
        match self {
            Self::Write(command) => std::slice::from_ref(command),
            Self::WriteMany(commands) => commands,
            _ => &[],
        }
    }
}

/// A log entry: an operation, and its encoding.
pub(crate) struct Entry<M: RangeMachine> {
    pub(crate) operation: Operation<M::Command>,
    pub(crate) bytes: Bytes,
}

impl<M: RangeMachine> Entry<M> {
    /// Fails unless the encoding can be decoded, because an undecodable log entry would stop every replica. The entry
    /// holds the decoded operation.
    pub(crate) fn new(operation: &Operation<M::Command>) -> Result<Self> {
        let bytes = Bytes::from(try_encode(operation)?);
        Ok(Self { operation: decode(&bytes)?, bytes })
    }

    /// The version of the machine that the entry needs.
    pub(crate) fn version(&self) -> u32 {
        self.operation.commands().iter().map(M::command_version).max().unwrap_or(1)
    }
}

/// The log entry that a call keeps for its attempts. A proposal is small, because another thread frees it.
pub(crate) enum Proposal<M: RangeMachine> {
    /// The encoded entry.
    Ordinary(Bytes),
    /// An entry that may use the disk reserve.
    FreesSpace(Box<Entry<M>>),
}

impl<M: RangeMachine> Proposal<M> {
    pub(crate) fn new(operation: Operation<M::Command>) -> Result<Self> {
        let entry = Entry::new(&operation)?;
        match &operation {
            // The engine checks versions only while an upgrade is not finalized.
            Operation::Write(command) if M::command_version(command) > M::VERSION => {
                let detail = format!("the command's version is above the machine's, {}; raise VERSION", M::VERSION);
                Err(Error::new(ErrorKind::Invalid, detail))
            }
            Operation::Write(command) if M::frees_space(command) => Ok(Self::FreesSpace(Box::new(entry))),
            _ => Ok(Self::Ordinary(entry.bytes)),
        }
    }

    /// Joins proposals of one command each into an [`Operation::WriteMany`].
    pub(crate) fn of_many<'a>(writes: impl ExactSizeIterator<Item = &'a Self> + Clone) -> Result<Self> {
        let mut bytes = encode(&Operation::WriteMany(vec![(); writes.len()]));
        bytes.reserve(writes.clone().map(|write| write.encoded().len()).sum());
        // The first byte is the variant.
        writes.clone().for_each(|write| bytes.extend_from_slice(&write.encoded()[1..]));
        if writes.into_iter().all(|write| matches!(write, Self::FreesSpace(_))) {
            return Ok(Self::FreesSpace(Box::new(Entry { operation: decode(&bytes)?, bytes: bytes.into() })));
        }
        Ok(Self::Ordinary(bytes.into()))
    }

    pub(crate) fn encoded(&self) -> &Bytes {
        match self {
            Self::Ordinary(bytes) => bytes,
            Self::FreesSpace(entry) => &entry.bytes,
        }
    }
}

impl<M: RangeMachine<Command: std::fmt::Debug>> std::fmt::Debug for Entry<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.operation.fmt(f)
    }
}

impl<M: RangeMachine> Codec for Entry<M> {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.bytes);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Ok(Self { operation: decode(&payload).map_err(|error| CodecError(error.detail))?, bytes: payload.to_bytes() })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// An encoded query of the application.
    Lookup(Blob),
    /// Asks the range that serves this target for a [`Description`].
    Describe(Target),
    /// Asks the range at the span's start, or at its end, for a [`Page`](super::page::Page).
    Scan { span: Span, is_reverse: bool, rows_max: u32 },
    /// Asks for the descriptor, in any state.
    Status,
    /// Asks for the [`Weight`], unless the keys and values exceed this size.
    Weigh(u64),
    /// Asks for the rows, unless they are too large to merge, or the range is not frozen for this merge.
    FrozenRows(Box<Merge>),
    /// Asks for the [`Redundancy`].
    Redundancy,
    /// Asks whether the replica's host is below its disk reserve.
    LacksSpace,
    /// Encoded queries of the application. The range answers a prefix of the list with [`ItemResult`]s.
    LookupMany(Vec<Blob>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Weight {
    /// The size of the keys and values.
    pub(crate) bytes: u64,
    /// What the rows add to the size of a command.
    pub(crate) encoded_bytes: usize,
    /// The limit of the host that has answered.
    pub(crate) payload_bytes_max: usize,
}

/// How many members a group has. A member that will replace another member does not count yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Redundancy {
    /// The number of voters, not counting witnesses.
    voters: usize,
    witnesses: usize,
    non_voting: usize,
}

impl Redundancy {
    pub(crate) fn of(members: &Membership) -> Self {
        let witnesses = members.voters.intersection(&members.witnesses).count();
        let is_replacement = |learner: &&_| matches!(members.promotions.get(*learner), Some(Some(_)));
        let non_voting = members.learners.union(&members.learners_next).filter(|it| !is_replacement(it)).count();
        Self { voters: members.voters.len() - witnesses, witnesses, non_voting }
    }

    /// Whether this group has at least as many votes and copies as `other`. A voter can stand in for any member.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.voters >= other.voters
            && self.voters + self.witnesses >= other.voters + other.witnesses
            && self.voters + self.non_voting >= other.voters + other.non_voting
    }
}

impl std::fmt::Display for Redundancy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} voting, {} witness and {} non-voting replicas", self.voters, self.witnesses, self.non_voting)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) descriptor: Descriptor,
    pub(crate) bytes: Option<u64>,
    /// The range has neither split nor written much recently.
    pub(crate) is_calm: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The encoded output of a command that wrote rows, or the descriptor after a revival.
    Changed(Blob),
    /// The encoded result of any other request that succeeded.
    Unchanged(Blob),
    /// The range does not have the request's whole span. A group that has no keys has no descriptor.
    NotOwner(Option<Box<Descriptor>>),
    Refused(ErrorKind, String),
    /// The range does not accept such a request in its present state. This range or another range may accept it later.
    Paused,
}

impl Reply {
    /// The most common reply to a command, which is not stored.
    pub(crate) const DEFAULT: Self = Self::Changed(Blob(Vec::new()));
    pub(crate) const NOTHING: Self = Self::Unchanged(Blob(Vec::new()));

    pub(crate) fn refused(error: Error) -> Self {
        Self::Refused(error.kind, error.detail)
    }

    /// The reply to every request of the application, if the range does not serve.
    pub(crate) fn unless_serving(descriptor: &Descriptor) -> Option<Self> {
        let state = descriptor.state();
        (!state.published().serves()).then(|| if state.claims() { Self::Paused } else { Self::NotOwner(None) })
    }
}

/// The key that a request is routed by.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    Key(Key),
    /// The keys just before this key. `None` stands for the last keys of the key space.
    Before(Option<Vec<u8>>),
}

impl Target {
    /// Where a walk over `span` begins.
    pub(crate) fn of(span: &Span, is_reverse: bool) -> Self {
        if is_reverse { Self::Before(span.end().map(<[u8]>::to_vec)) } else { Self::Key(span.start().into()) }
    }

    pub(crate) fn is_in(&self, span: &Span) -> bool {
        match self {
            Self::Key(key) => span.contains(key),
            Self::Before(Some(key)) => span.start() < &key[..] && span.end().is_none_or(|end| &key[..] <= end),
            Self::Before(None) => span.end().is_none(),
        }
    }

    pub(crate) fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Key(key) => Some(key),
            Self::Before(key) => key.as_deref(),
        }
    }
}
