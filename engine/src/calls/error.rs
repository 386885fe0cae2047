//! The reasons why a call between hosts fails.

use longboat_transport::wire::CALL_BYTES_MAX;

/// The reason why a call to another host returned no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// There is no connection to the host, or it has stopped answering. The request was not sent.
    #[error("the host is not connected, or does not answer")]
    Unreachable,
    /// The host has no handler for the service.
    #[error("the host does not offer this service")]
    NoService,
    /// Too many calls to the host are in flight. The request has had no effect.
    #[error("too many calls to the host are in flight; try again later")]
    Busy,
    /// The request exceeds the size limit, and was not sent.
    #[error("request of {bytes} bytes exceeds the limit of {CALL_BYTES_MAX}")]
    TooLarge {
        /// The size of the request.
        bytes: usize,
    },
    /// No reply arrived in time.
    #[error("the host did not reply in time")]
    Timeout,
    /// A connection to the host broke, or the host stopped answering, after the request was sent.
    #[error("the host was lost before it replied")]
    Disconnected,
    /// The handler dropped the request or panicked.
    #[error("the host abandoned the request")]
    Unanswered,
    /// The reply exceeds the size limit.
    #[error("the reply exceeds the limit of {CALL_BYTES_MAX} bytes")]
    ReplyTooLarge,
    /// The calling host has closed.
    #[error("this host is closed")]
    Closed,
    /// The caller is an external client, and the request is only for hosts. It was not handled.
    #[error("an external client may not make this request")]
    Denied,
}

impl CallError {
    /// Whether the request may have been handled, or may be handled later.
    pub fn may_have_run(&self) -> bool {
        matches!(self, Self::Timeout | Self::Disconnected | Self::Unanswered | Self::ReplyTooLarge | Self::Closed)
    }

    /// Whether the same call may succeed shortly.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable | Self::Busy | Self::Timeout | Self::Disconnected | Self::Unanswered)
    }

    /// The status byte of a reply that reports this error. Status 5 is skipped, because earlier releases used it.
    pub(super) fn status(self) -> u8 {
        match self {
            Self::NoService => 1,
            Self::Busy => 2,
            Self::ReplyTooLarge => 3,
            Self::Denied => 6,
            _ => 4,
        }
    }

    /// Decodes a reply's status byte, in which 0 means success. An unknown status becomes `Unanswered`, which means
    /// that the request may or may not have run.
    pub(super) fn from_status(status: u8) -> Option<Self> {
        match status {
            0 => None,
            1 => Some(Self::NoService),
            2 => Some(Self::Busy),
            3 => Some(Self::ReplyTooLarge),
            6 => Some(Self::Denied),
            _ => Some(Self::Unanswered),
        }
    }
}
