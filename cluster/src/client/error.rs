//! The error of a client's request, and the failures of single attempts from which it is derived.

use super::message::{Condition, InSession};
use bytes::Bytes;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::RequestError;
use std::fmt;

/// The reason why a request of a [`Client`](super::Client) failed, after any retries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("group {group}: {kind}{}: {detail}", if *may_have_applied { " (the command may have been applied)" } else { "" })]
#[non_exhaustive]
pub struct ClientError {
    /// The group.
    pub group: GroupId,
    /// Whether the command may have been applied, or may still be. If `false`, it is safe to submit it again.
    /// Otherwise see [`Client::resume`](super::Client::resume).
    pub may_have_applied: bool,
    /// The kind of failure.
    pub kind: ClientErrorKind,
    /// A description of the last attempt's failure, for people.
    pub detail: String,
    pub(super) resumable: Option<Box<Resumable>>,
}

/// A command with an unknown outcome, and the session and sequence number with which to resend it. No other command
/// will use that session.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Resumable {
    pub(super) command: Bytes,
    pub(super) condition: Option<Condition>,
    pub(super) session: InSession,
}

impl fmt::Debug for Resumable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resumable").finish_non_exhaustive()
    }
}

/// The kind of a [`ClientError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientErrorKind {
    /// The group was deleted, or every known host has answered that it has no replica of it.
    ///
    /// If the group might still exist and no deletion is recorded, the request times out instead. The group might exist
    /// while a host is down or a replica is stopped. It might also exist while the client's host has reached none of
    /// its seeds (the hosts that it first contacts to join), unless it is a seed itself. If the cluster has a catalog,
    /// a deletion counts as recorded only once the catalog confirms it. The request also times out before the cluster
    /// is founded, and while the catalog shows that the group awaits its restore.
    UnknownGroup,
    /// The group runs another type of state machine than the client's.
    WrongMachine,
    /// The deadline passed, and the last host that was asked has a replica, but does not accept client requests for
    /// that type of state machine.
    NotServed,
    /// The deadline passed.
    Timeout,
    /// An attempt without a session failed, and a retry could have applied the command twice or out of order.
    Interrupted,
    /// The request or its result exceeds a size limit.
    TooLarge,
    /// The group evicted the command's client session while the outcome of an attempt was unknown.
    SessionExpired,
    /// A command, query or result could not be decoded.
    Codec,
    /// The request failed for a reason that a retry would not change, such as an error from the state machine's
    /// `lookup`.
    Failed,
    /// The client's host or connection is closed.
    Closed,
    /// The proposal must not be forwarded, and the client's host does not lead the group.
    NotLeader,
    /// The group is not in the term that the proposal expects.
    TermChanged,
    /// The command was applied once, but its on-disk state machine has restarted and lost the output.
    OutputUnavailable,
    /// An on-disk state machine refused the command, and has restarted and lost the output. The command had no effect.
    CommandRefused,
}

impl fmt::Display for ClientErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownGroup => "unknown group",
            Self::WrongMachine => "state machine type mismatch",
            Self::NotServed => "not served to clients",
            Self::Timeout => "timed out",
            Self::Interrupted => "interrupted",
            Self::TooLarge => "too large",
            Self::SessionExpired => "session expired",
            Self::Codec => "cannot decode",
            Self::Failed => "request failed",
            Self::Closed => "host closed",
            Self::NotLeader => "not the leader",
            Self::TermChanged => "term changed",
            Self::OutputUnavailable => "applied, output unavailable",
            Self::CommandRefused => "refused, output unavailable",
        })
    }
}

/// The cause of a failed attempt. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The host has no replica, running or not.
    NoReplica = 1,
    /// Another host may be able to serve the request.
    Unavailable = 2,
    /// The attempt timed out.
    Timeout = 3,
    /// The same host may be able to serve the request later.
    Busy = 4,
    /// The host does not serve the replica's type.
    NotServed = 5,
    /// The replica has another type.
    WrongMachine = 6,
    /// A size limit was exceeded.
    TooLarge = 7,
    /// The session is unknown.
    SessionExpired = 8,
    /// A payload could not be decoded.
    Codec = 9,
    /// Any other permanent failure.
    Failed = 10,
    /// The group is not in the expected term. Sent only for a request that expects a term.
    TermChanged = 11,
    /// An earlier attempt was applied to an on-disk state machine.
    OutputUnavailable = 12,
    /// An on-disk state machine refused an earlier attempt.
    CommandRefused = 13,
    /// The replica's range has retired. Sent only for a request that asks for this refusal.
    Retired = 14,
    /// The client's host does not lead. Never sent.
    NotLeader,
    /// No known host has a replica. Never sent.
    UnknownGroup,
    /// The client's host is closed. Never sent.
    Closed,
}

impl Cause {
    /// The causes that a reply may carry.
    pub(super) const SENT: [Self; 14] = [
        Self::NoReplica,
        Self::Unavailable,
        Self::Timeout,
        Self::Busy,
        Self::NotServed,
        Self::WrongMachine,
        Self::TooLarge,
        Self::SessionExpired,
        Self::Codec,
        Self::Failed,
        Self::TermChanged,
        Self::OutputUnavailable,
        Self::CommandRefused,
        Self::Retired,
    ];

    /// Whether the next attempt should go to another host.
    pub(super) fn blames_host(self) -> bool {
        matches!(self, Self::NoReplica | Self::Unavailable | Self::Timeout | Self::NotServed | Self::Retired)
    }

    /// Whether another attempt may succeed.
    pub(super) fn is_transient(self) -> bool {
        (self.blames_host() && self != Self::Retired) || self == Self::Busy
    }

    /// The kind of error for a request that ends with this cause.
    pub(super) fn kind(self, is_overdue: bool) -> ClientErrorKind {
        match self {
            Self::NoReplica | Self::Unavailable | Self::Busy if !is_overdue => ClientErrorKind::Interrupted,
            Self::NoReplica | Self::Unavailable | Self::Busy | Self::Timeout => ClientErrorKind::Timeout,
            Self::NotServed => ClientErrorKind::NotServed,
            Self::WrongMachine => ClientErrorKind::WrongMachine,
            Self::TooLarge => ClientErrorKind::TooLarge,
            Self::SessionExpired => ClientErrorKind::SessionExpired,
            Self::Codec => ClientErrorKind::Codec,
            Self::Failed => ClientErrorKind::Failed,
            Self::TermChanged => ClientErrorKind::TermChanged,
            Self::OutputUnavailable => ClientErrorKind::OutputUnavailable,
            Self::CommandRefused => ClientErrorKind::CommandRefused,
            Self::NotLeader => ClientErrorKind::NotLeader,
            Self::UnknownGroup | Self::Retired => ClientErrorKind::UnknownGroup,
            Self::Closed => ClientErrorKind::Closed,
        }
    }
}

/// The failure of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The cause.
    pub cause: Cause,
    /// Whether this attempt may have been applied, if it was a proposal.
    pub may_have_applied: bool,
    /// A description for people.
    pub detail: String,
}

impl Failure {
    /// The failure of an attempt that had no effect.
    pub(super) fn new(cause: Cause, detail: impl ToString) -> Self {
        Self { cause, may_have_applied: false, detail: detail.to_string() }
    }

    pub(super) fn closed() -> Self {
        Self::new(Cause::Closed, "the client's host or connection is closed")
    }

    /// A request that a replica did not accept.
    pub(super) fn refused(error: RequestError) -> Self {
        use RequestError as E;
        let cause = match error {
            E::Busy | E::Dropped | E::NotApplied { .. } => Cause::Busy,
            E::Timeout { .. } => Cause::Timeout,
            E::DiskFull { .. } | E::NoLeader | E::OutcomeUnknown | E::Stopped | E::GroupNotFound(_) => {
                Cause::Unavailable
            }
            E::HostFailed(_) | E::MachineFailed { .. } | E::StateLost => Cause::Unavailable,
            E::Removed | E::Superseded | E::OriginMismatch => Cause::Unavailable,
            E::TooMany { .. } | E::PayloadTooLarge { .. } => Cause::TooLarge,
            E::SessionExpired => Cause::SessionExpired,
            E::ResultUnreadable(_) => Cause::Codec,
            E::OutputUnavailable => Cause::OutputUnavailable,
            E::CommandRefused => Cause::CommandRefused,
            E::TermChanged { .. } => Cause::TermChanged,
            E::NotLeader { .. } => Cause::NotLeader,
            _ => Cause::Failed,
        };
        Self::new(cause, error)
    }

    /// A request that a replica accepted, and that then failed.
    pub(super) fn failed(error: RequestError) -> Self {
        Self { may_have_applied: error.may_have_applied(), ..Self::refused(error) }
    }

    pub(super) fn of_call(error: CallError) -> Self {
        let cause = match error {
            CallError::Busy => Cause::Busy,
            CallError::Timeout => Cause::Timeout,
            CallError::TooLarge { .. } | CallError::ReplyTooLarge => Cause::TooLarge,
            CallError::Closed => Cause::Closed,
            CallError::Denied => Cause::Failed,
            _ => Cause::Unavailable,
        };
        Self { may_have_applied: error.may_have_run(), ..Self::new(cause, error) }
    }

    /// Names the host in the description.
    pub(super) fn at(&mut self, host: HostId) {
        self.detail = format!("host {host}: {}", self.detail);
    }
}
