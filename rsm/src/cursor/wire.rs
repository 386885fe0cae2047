//! The Protocol Buffers encoding of cursor entries, and of the requests and responses between hosts.
//!
//! Decoders drop unknown fields, so a new meaning needs a new operation or outcome code. Decoders refuse codes that
//! they do not know.

use super::{ChangeKind, CursorInfo, LAG_BYTES_LIMIT, Page, Refusal, StreamPosition, Update, is_valid_name};
use crate::lineage::Remains;
use bytes::Bytes;
use longboat_raft::{GroupEpoch, GroupId, Index};
use prost::Message;
use std::time::Duration;

/// A request to a host that may have a replica of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Lists the group's cursors with a linearizable read.
    List,
    /// Like [`Request::List`], but sent before a cursor is created or deleted. The response is [`Response::Prepared`].
    Prepare,
    /// Updates the named cursor.
    Update(String, Update),
    /// Reads a page for the named cursor.
    Read(String, Read),
}

/// The parameters of [`Request::Read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// The position after which to read; by default the cursor's position.
    pub after: Option<StreamPosition>,
    /// The most changes to return.
    pub changes_max: u32,
    /// How long to wait for a change. With zero, the page reflects every command that completed before the request.
    pub wait: Duration,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The listed cursors, or the updated cursor.
    Cursors(Vec<CursorInfo>),
    /// The listed cursors and the table's fence.
    Prepared(Vec<CursorInfo>, StreamPosition),
    /// The page that was read.
    Page(Page),
    /// The group refused the request.
    Refused(Refusal),
    /// The host has no replica that holds the group's state.
    GroupNotFound,
    /// The host has a replica that is not running, or is a witness.
    Inactive,
    /// The host has no replica, and knows that the group was deleted.
    Deleted(Remains),
    /// The upgrade is not finalized. Only a host of release 0.1.4 sends this, to an external client.
    NotFinalized,
    /// The replica cannot serve the request now.
    Unavailable {
        /// The replica's error message.
        reason: String,
        /// Whether the update may still take effect.
        may_have_applied: bool,
    },
}

/// The body of the control entry for `update`, proposed in `epoch`.
pub fn encode_entry(epoch: GroupEpoch, name: &str, update: Update) -> Vec<u8> {
    pb::Request { epoch: epoch.0, ..update_message(name, update) }.encode_to_vec()
}

pub(super) fn decode_entry(body: &[u8]) -> Option<(GroupEpoch, String, Update)> {
    let message = pb::Request::decode(body).ok()?;
    let epoch = GroupEpoch(message.epoch);
    let Request::Update(name, update) = parse_request(message)? else { return None };
    Some((epoch, name, update))
}

fn update_message(name: &str, update: Update) -> pb::Request {
    let named = pb::Request { name: name.to_owned(), ..pb::Request::default() };
    match update {
        Update::Create { lag_bytes_max } => pb::Request { operation: 1, limit: lag_bytes_max, ..named },
        Update::Ack(through) => pb::Request { operation: 2, position: Some(through.into()), ..named },
        Update::Delete => pb::Request { operation: 3, ..named },
        Update::CreateOnce { lag_bytes_max: limit, fence, is_retry } => {
            pb::Request { operation: 6, limit, condition: Some(fence.into()), flag: is_retry, ..named }
        }
        Update::AckGeneration { generation, through } => {
            pb::Request { operation: 2, position: Some(through.into()), condition: Some(generation.into()), ..named }
        }
        Update::DeleteGeneration(generation) => {
            pb::Request { operation: 7, condition: Some(generation.into()), ..named }
        }
        Update::Expire(position) => pb::Request { operation: 8, condition: Some(position.into()), ..named },
    }
}

fn parse_request(message: pb::Request) -> Option<Request> {
    let pb::Request { operation, name, position, limit, wait_ms, condition, flag, .. } = message;
    let (position, condition) = (position.map(StreamPosition::from), condition.map(StreamPosition::from));
    Some(match operation {
        4 if flag => Request::Prepare,
        4 => Request::List,
        _ if !is_valid_name(&name) => return None,
        1 if limit <= LAG_BYTES_LIMIT => Request::Update(name, Update::Create { lag_bytes_max: limit }),
        2 => match condition {
            Some(generation) => Request::Update(name, Update::AckGeneration { generation, through: position? }),
            None => Request::Update(name, Update::Ack(position?)),
        },
        3 => Request::Update(name, Update::Delete),
        5 => {
            let wait = Duration::from_millis(wait_ms.into());
            Request::Read(name, Read { after: position, changes_max: limit.try_into().ok()?, wait })
        }
        6 if limit <= LAG_BYTES_LIMIT => {
            Request::Update(name, Update::CreateOnce { lag_bytes_max: limit, fence: condition?, is_retry: flag })
        }
        7 => Request::Update(name, Update::DeleteGeneration(condition?)),
        8 => Request::Update(name, Update::Expire(condition?)),
        _ => return None,
    })
}

impl Request {
    /// Encodes this request for `group`, to be sent to a host.
    pub fn encode(&self, group: GroupId) -> Bytes {
        let message = match self {
            Self::Update(name, update) => update_message(name, *update),
            Self::List => pb::Request { operation: 4, ..pb::Request::default() },
            Self::Prepare => pb::Request { operation: 4, flag: true, ..pb::Request::default() },
            Self::Read(name, read) => pb::Request {
                operation: 5,
                name: name.clone(),
                position: read.after.map(Into::into),
                limit: read.changes_max.into(),
                wait_ms: read.wait.as_millis().try_into().unwrap_or(u32::MAX),
                ..pb::Request::default()
            },
        };
        pb::Request { group: group.0, ..message }.encode_to_vec().into()
    }

    /// Returns `None` for an invalid payload.
    pub fn decode(payload: &[u8]) -> Option<(GroupId, Self)> {
        let message = pb::Request::decode(payload).ok()?;
        Some((GroupId(message.group), parse_request(message)?))
    }
}

impl Response {
    /// The payload of the reply.
    pub fn encode(self) -> Bytes {
        let of = |outcome| pb::Response { outcome, ..pb::Response::default() };
        let message = match self {
            Self::Cursors(cursors) => pb::Response { cursors: cursors.into_iter().map(Into::into).collect(), ..of(1) },
            Self::Prepared(cursors, fence) => {
                let cursors = cursors.into_iter().map(Into::into).collect();
                pb::Response { cursors, position: Some(fence.into()), ..of(1) }
            }
            Self::Page(Page { changes, next, at_end, generation }) => {
                let changes = changes.iter().map(|(position, kind)| pb::Change::of(*position, kind)).collect();
                pb::Response {
                    changes,
                    position: Some(next.into()),
                    flag: at_end,
                    generation: nonzero(generation),
                    ..of(2)
                }
            }
            Self::Refused(Refusal::Unknown) => of(3),
            Self::Refused(Refusal::TooMany) => of(4),
            Self::Refused(Refusal::Ahead) => of(5),
            Self::Refused(Refusal::Gap { after, resume }) => {
                pb::Response { position: Some(after.into()), resume: resume.map(Into::into), ..of(6) }
            }
            Self::Refused(Refusal::Stale) => of(10),
            Self::GroupNotFound => of(7),
            Self::Inactive => pb::Response { flag: true, ..of(7) },
            Self::Deleted(remains) => pb::Response { remains: Some(remains), ..of(7) },
            Self::NotFinalized => of(8),
            Self::Unavailable { reason, may_have_applied } => pb::Response { reason, flag: may_have_applied, ..of(9) },
        };
        message.encode_to_vec().into()
    }

    /// Returns `None` for an invalid payload.
    pub fn decode(payload: Bytes) -> Option<Self> {
        let pb::Response { outcome, cursors, changes, position, resume, flag, reason, generation, remains } =
            pb::Response::decode(payload).ok()?;
        Some(match outcome {
            1 => {
                let cursors = cursors.into_iter().map(Into::into).collect();
                match position {
                    Some(fence) => Self::Prepared(cursors, fence.into()),
                    None => Self::Cursors(cursors),
                }
            }
            2 => {
                let changes = changes.into_iter().map(pb::Change::parse).collect::<Option<_>>()?;
                Self::Page(Page {
                    changes,
                    next: position?.into(),
                    at_end: flag,
                    generation: generation.unwrap_or_default().into(),
                })
            }
            3 => Self::Refused(Refusal::Unknown),
            4 => Self::Refused(Refusal::TooMany),
            5 => Self::Refused(Refusal::Ahead),
            6 => Self::Refused(Refusal::Gap { after: position?.into(), resume: resume.map(Into::into) }),
            7 if flag => Self::Inactive,
            7 => remains.map_or(Self::GroupNotFound, Self::Deleted),
            8 => Self::NotFinalized,
            9 => Self::Unavailable { reason, may_have_applied: flag },
            10 => Self::Refused(Refusal::Stale),
            _ => return None,
        })
    }
}

/// Omits a zero position, so that a message without generations is encoded exactly as at feature level 1.
pub(super) fn nonzero(position: StreamPosition) -> Option<pb::Position> {
    (position != StreamPosition::default()).then(|| position.into())
}

impl From<StreamPosition> for pb::Position {
    fn from(position: StreamPosition) -> Self {
        Self { epoch: position.epoch.0, index: position.index.0 }
    }
}

impl From<pb::Position> for StreamPosition {
    fn from(position: pb::Position) -> Self {
        Self::new(GroupEpoch(position.epoch), Index(position.index))
    }
}

impl From<CursorInfo> for pb::Cursor {
    fn from(info: CursorInfo) -> Self {
        let CursorInfo { name, position, lag_changes, lag_bytes, lag_bytes_max, expired, children, generation } = info;
        let children = children.into_iter().map(|child| child.0).collect();
        Self {
            name,
            position: Some(position.into()),
            lag_bytes_max,
            expired,
            children,
            lag_changes,
            lag_bytes,
            generation: nonzero(generation),
        }
    }
}

impl From<pb::Cursor> for CursorInfo {
    fn from(cursor: pb::Cursor) -> Self {
        let pb::Cursor { name, position, lag_bytes_max, expired, children, lag_changes, lag_bytes, generation } =
            cursor;
        let (position, children) = (position.unwrap_or_default().into(), children.into_iter().map(GroupId).collect());
        Self {
            name,
            position,
            lag_changes,
            lag_bytes,
            lag_bytes_max,
            expired,
            children,
            generation: generation.unwrap_or_default().into(),
        }
    }
}

impl pb::Change {
    pub(super) fn of(position: StreamPosition, kind: &ChangeKind<Bytes>) -> Self {
        let (kind, payload, child) = match kind {
            ChangeKind::Command(command) => (1, command.clone(), 0),
            ChangeKind::Split { child, argument } => (2, argument.clone(), child.0),
            ChangeKind::NewEpoch => (3, Bytes::new(), 0),
        };
        Self { position: Some(position.into()), kind, payload, child, refused: false }
    }

    pub(super) fn parse(self) -> Option<(StreamPosition, ChangeKind<Bytes>)> {
        let kind = match self.kind {
            1 => ChangeKind::Command(self.payload),
            2 => ChangeKind::Split { child: GroupId(self.child), argument: self.payload },
            3 => ChangeKind::NewEpoch,
            _ => return None,
        };
        Some((self.position?.into(), kind))
    }
}

/// The Protocol Buffers messages. `docs/internals/snapshot-format.md` and `docs/internals/log-format.md` describe the
/// messages that are stored.
pub(super) mod pb {
    use crate::lineage::Remains;
    use bytes::Bytes;

    #[derive(Clone, Copy, PartialEq, prost::Message)]
    pub(crate) struct Position {
        #[prost(uint64, tag = "1")]
        pub(crate) epoch: u64,
        #[prost(uint64, tag = "2")]
        pub(crate) index: u64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Request {
        #[prost(uint32, tag = "1")]
        pub(crate) operation: u32,
        #[prost(string, tag = "2")]
        pub(crate) name: String,
        #[prost(message, optional, tag = "3")]
        pub(crate) position: Option<Position>,
        #[prost(uint64, tag = "4")]
        pub(crate) limit: u64,
        #[prost(uint64, tag = "5")]
        pub(crate) epoch: u64,
        #[prost(uint64, tag = "6")]
        pub(crate) group: u64,
        #[prost(uint32, tag = "7")]
        pub(crate) wait_ms: u32,
        /// A generation or a fence.
        #[prost(message, optional, tag = "8")]
        pub(crate) condition: Option<Position>,
        #[prost(bool, tag = "9")]
        pub(crate) flag: bool,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Response {
        #[prost(uint32, tag = "1")]
        pub(crate) outcome: u32,
        #[prost(message, repeated, tag = "2")]
        pub(crate) cursors: Vec<Cursor>,
        #[prost(message, repeated, tag = "3")]
        pub(crate) changes: Vec<Change>,
        #[prost(message, optional, tag = "4")]
        pub(crate) position: Option<Position>,
        #[prost(message, optional, tag = "5")]
        pub(crate) resume: Option<Position>,
        #[prost(bool, tag = "6")]
        pub(crate) flag: bool,
        #[prost(string, tag = "7")]
        pub(crate) reason: String,
        #[prost(message, optional, tag = "8")]
        pub(crate) generation: Option<Position>,
        #[prost(message, optional, tag = "9")]
        pub(crate) remains: Option<Remains>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Table {
        #[prost(uint64, tag = "1")]
        pub(crate) epoch: u64,
        #[prost(message, repeated, tag = "2")]
        pub(crate) cursors: Vec<Cursor>,
        #[prost(message, repeated, tag = "3")]
        pub(crate) changes: Vec<Change>,
        #[prost(message, optional, tag = "4")]
        pub(crate) fence: Option<Position>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Cursor {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(message, optional, tag = "2")]
        pub(crate) position: Option<Position>,
        #[prost(uint64, tag = "3")]
        pub(crate) lag_bytes_max: u64,
        #[prost(bool, tag = "4")]
        pub(crate) expired: bool,
        #[prost(uint64, repeated, tag = "5")]
        pub(crate) children: Vec<u64>,
        #[prost(uint64, tag = "6")]
        pub(crate) lag_changes: u64,
        #[prost(uint64, tag = "7")]
        pub(crate) lag_bytes: u64,
        #[prost(message, optional, tag = "8")]
        pub(crate) generation: Option<Position>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Change {
        #[prost(message, optional, tag = "1")]
        pub(crate) position: Option<Position>,
        #[prost(uint32, tag = "2")]
        pub(crate) kind: u32,
        #[prost(bytes = "bytes", tag = "3")]
        pub(crate) payload: Bytes,
        #[prost(uint64, tag = "4")]
        pub(crate) child: u64,
        #[prost(bool, tag = "5")]
        pub(crate) refused: bool,
    }
}
