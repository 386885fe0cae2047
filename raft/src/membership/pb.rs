//! The rare records as protobuf: memberships and membership changes, in snapshots, logs and on the wire.
//!
//! Written by hand as prost structs; field numbers are never given another meaning. The same records in `.proto` form
//! stand in `proto/longboat.proto`.

/// A member's place.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Member {
    #[prost(uint64, tag = "1")]
    pub(super) replica: u64,
    #[prost(uint64, tag = "2")]
    pub(super) host: u64,
    /// Sixteen bytes, little-endian; empty while unknown.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) store: Vec<u8>,
}

/// A membership.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Membership {
    #[prost(uint64, repeated, tag = "1")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(super) learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(super) learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub(super) auto_leave: bool,
    #[prost(uint64, repeated, tag = "6")]
    pub(super) witnesses: Vec<u64>,
    #[prost(message, repeated, tag = "7")]
    pub(super) members: Vec<Member>,
    #[prost(uint64, repeated, tag = "8")]
    pub(super) removed: Vec<u64>,
    #[prost(uint64, tag = "9")]
    pub(super) change_id: u64,
    #[prost(message, repeated, tag = "10")]
    pub(super) promotions: Vec<Promotion>,
}

/// A non-voting member that becomes a voter once it has caught up.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Promotion {
    #[prost(uint64, tag = "1")]
    pub(super) learner: u64,
    /// The voter that it replaces; absent for none.
    #[prost(uint64, optional, tag = "2")]
    pub(super) replaces: Option<u64>,
}

/// One step of a membership change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Change {
    /// 1 add voter, 2 add learner, 3 remove, 4 update, 5 add witness.
    #[prost(uint32, tag = "1")]
    pub(super) kind: u32,
    #[prost(message, optional, tag = "2")]
    pub(super) member: Option<Member>,
    /// 0 never, 1 when caught up, 2 when caught up in place of `replaces`.
    #[prost(uint32, tag = "3")]
    pub(super) promotion: u32,
    #[prost(uint64, tag = "4")]
    pub(super) replaces: u64,
}

/// A membership change: the payload of a config entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ConfigChange {
    /// 0 automatic, 1 joint and left automatically, 2 joint and left explicitly.
    #[prost(uint32, tag = "1")]
    pub(super) transition: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) changes: Vec<Change>,
    /// The change id that the membership must have; absent for any.
    #[prost(uint64, optional, tag = "3")]
    pub(super) after: Option<u64>,
}
