//! The error of every call on a key space.

use longboat::{ClientError, ClientErrorKind, ClusterError, PlacementError, RequestError, SplitError, StreamError};
use serde::{Deserialize, Serialize};
use std::fmt;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed, after any retries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}{}: {detail}", if *may_have_applied { " (it may have been applied)" } else { "" })]
#[non_exhaustive]
pub struct Error {
    /// The kind of failure.
    pub kind: ErrorKind,
    /// Whether the call may have had an effect, or may still have. If `false`, it is safe to repeat a write.
    pub may_have_applied: bool,
    /// A description for people. For [`ErrorKind::Aborted`], it is the machine's own message.
    pub detail: String,
}

/// The kind of an [`Error`].
// Replicas store the kind, so new variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The machine returned an [`Abort`](crate::Abort).
    Aborted,
    /// The machine used a key outside the span that its `command_span` or `query_span` returned for the request.
    OutsideSpan,
    /// The request's span lies in more than one range.
    CrossesRanges,
    /// A key, value, command, result or merge exceeds its limit.
    TooLarge,
    /// An argument is invalid, or a value cannot be encoded or decoded.
    Invalid,
    /// The deadline passed.
    Timeout,
    /// A watch has missed changes.
    Gap,
    /// The caller's host or connection is closed.
    Closed,
    /// Any other failure.
    Failed,
    /// The catalog has no key space of this name. A call first waits for most of its timeout, in case the key space is
    /// being created.
    UnknownKeySpace,
}

impl Error {
    /// The error of a call that had no effect.
    pub(crate) fn new(kind: ErrorKind, detail: impl ToString) -> Self {
        Self { kind, may_have_applied: false, detail: detail.to_string() }
    }

    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the host or connection is closed")
    }

    /// Marks the error as possibly applied if earlier steps of the call may have had an effect.
    pub(crate) fn after_effects(self, has_effects: bool) -> Self {
        let has_effects = has_effects && self.kind != ErrorKind::UnknownKeySpace;
        Self { may_have_applied: self.may_have_applied || has_effects, ..self }
    }

    pub(crate) fn of_client(error: ClientError) -> Self {
        let kind = match error.kind {
            ClientErrorKind::Timeout => ErrorKind::Timeout,
            ClientErrorKind::TooLarge => ErrorKind::TooLarge,
            ClientErrorKind::Codec | ClientErrorKind::WrongMachine => ErrorKind::Invalid,
            ClientErrorKind::Closed => ErrorKind::Closed,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, format_args!("group {}: {}", error.group, error.detail)).after_effects(error.may_have_applied)
    }

    /// This conversion and the following conversions turn an error into [`ErrorKind::Timeout`] if another attempt may
    /// succeed.
    pub(crate) fn of_cluster(error: ClusterError) -> Self {
        let kind = match error {
            ClusterError::Placement(error) => return Self::of_placement(error),
            ClusterError::Closed => ErrorKind::Closed,
            ClusterError::Invalid(_) => ErrorKind::Invalid,
            ClusterError::Timeout(_)
            | ClusterError::Unreachable(_)
            | ClusterError::HostsUnreachable { .. }
            | ClusterError::Locked { .. }
            | ClusterError::NotFounded
            | ClusterError::Refused { .. }
            | ClusterError::CatalogUnavailable { .. } => ErrorKind::Timeout,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }

    pub(crate) fn of_placement(error: PlacementError) -> Self {
        let kind = match error {
            PlacementError::Closed => ErrorKind::Closed,
            PlacementError::Invalid(_) | PlacementError::UnknownHost(_) => ErrorKind::Invalid,
            PlacementError::Timeout(_)
            | PlacementError::Unreachable(_)
            | PlacementError::Busy(_)
            | PlacementError::CatalogUnavailable(_) => ErrorKind::Timeout,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }

    /// A machine refuses a valid boundary only if a concurrent split or merge came first.
    pub(crate) fn of_split(error: RequestError) -> Self {
        let kind = match &error {
            RequestError::SplitRefused(
                SplitError::Invalid(_) | SplitError::NoFactory { .. } | SplitError::Fenced(_),
            ) => ErrorKind::Failed,
            _ => ErrorKind::Timeout,
        };
        Self::new(kind, &error).after_effects(error.may_have_applied())
    }

    pub(crate) fn of_stream(error: StreamError) -> Self {
        let kind = match error {
            StreamError::Gap(longboat::Gap { group, resume: Some(_), .. }) => {
                let cause = "an earlier consumer has acknowledged them, or the watch was removed and created again";
                let remedy = "it continues, so scan the span only in the second case";
                return Self::new(ErrorKind::Gap, format_args!("group {group} has skipped changes: {cause}; {remedy}"));
            }
            StreamError::Gap(longboat::Gap { group, .. }) | StreamError::UnknownCursor { group, .. } => {
                let remedy = "call unwatch, watch and scan to start over";
                return Self::new(ErrorKind::Gap, format_args!("group {group} lacks some of its changes; {remedy}"));
            }
            StreamError::TooManyCursors(group) => {
                let remedy = "list them with `longboat cluster watches` or `Ranges::watches`, and remove those that \
                              have no consumer with `longboat cluster unwatch` or `Ranges::unwatch`";
                let detail = format_args!("group {group} has as many watches as it may have, expired or not; {remedy}");
                return Self::new(ErrorKind::TooLarge, detail);
            }
            StreamError::Timeout { .. } => ErrorKind::Timeout,
            StreamError::Closed => ErrorKind::Closed,
            StreamError::InvalidName { .. } | StreamError::Decode { .. } => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Aborted => "aborted",
            Self::OutsideSpan => "outside the request's span",
            Self::CrossesRanges => "the span crosses ranges",
            Self::TooLarge => "too large",
            Self::Invalid => "invalid",
            Self::Timeout => "timed out",
            Self::Gap => "the watch has a gap",
            Self::Closed => "host closed",
            Self::Failed => "failed",
            Self::UnknownKeySpace => "unknown key space",
        })
    }
}
