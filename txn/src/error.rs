//! The error of every call of this crate.

use std::fmt;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed, after any retries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}{}: {detail}", if *may_have_applied { " (it may have been committed)" } else { "" })]
#[non_exhaustive]
pub struct Error {
    /// The kind of failure.
    pub kind: ErrorKind,
    /// Whether the outcome is unknown: the transaction may have been committed, or may still be, in full. If `false`,
    /// the transaction has no effect, and it is safe to repeat it.
    pub may_have_applied: bool,
    /// A description for people.
    pub detail: String,
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another transaction has changed what this transaction has read. Only the methods of a [`Tx`](crate::Tx) return
    /// this kind. The closure is then rerun, whatever it does with the error.
    Conflict,
    /// A lease has expired or was released.
    LeaseLost,
    /// A key, a value or a transaction exceeds a [limit](crate::limits).
    TooLarge,
    /// An argument is invalid, or the key space is not transactional.
    Invalid,
    /// The deadline passed.
    Timeout,
    /// The caller's host or connection is closed.
    Closed,
    /// The cluster has no key space of this name.
    UnknownKeySpace,
    /// Any other failure.
    Failed,
}

impl Error {
    /// The error of a call that had no effect.
    pub(crate) fn new(kind: ErrorKind, detail: impl ToString) -> Self {
        Self { kind, may_have_applied: false, detail: detail.to_string() }
    }

    /// Adds the likely cause to a timeout.
    pub(crate) fn after_conflicts(mut self, conflicts: u32) -> Self {
        if self.kind == ErrorKind::Timeout && conflicts > 0 {
            self.detail += &format!("; {conflicts} of its attempts have conflicted with other transactions");
        }
        self
    }

    pub(crate) fn conflict() -> Self {
        Self::new(ErrorKind::Conflict, "the keys that this attempt has read may have changed")
    }

    /// Marks the error as having no effect. Use this for a step that commits nothing, even if the step has been
    /// applied.
    pub(crate) fn without_effect(self) -> Self {
        Self { may_have_applied: false, ..self }
    }

    /// The error for a reply that the request never gets from a host that runs this crate's machine.
    pub(crate) fn unexpected_reply() -> Self {
        Self { may_have_applied: true, ..Self::new(ErrorKind::Failed, "a range has sent an unexpected reply") }
    }
}

impl From<longboat_ranges::Error> for Error {
    fn from(error: longboat_ranges::Error) -> Self {
        use longboat_ranges::ErrorKind as Kind;
        let kind = match error.kind {
            Kind::TooLarge => ErrorKind::TooLarge,
            Kind::Invalid => ErrorKind::Invalid,
            Kind::Timeout => ErrorKind::Timeout,
            Kind::Closed => ErrorKind::Closed,
            Kind::UnknownKeySpace => ErrorKind::UnknownKeySpace,
            _ => ErrorKind::Failed,
        };
        Self { kind, may_have_applied: error.may_have_applied, detail: error.detail }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Conflict => "conflict",
            Self::LeaseLost => "lease lost",
            Self::TooLarge => "too large",
            Self::Invalid => "invalid",
            Self::Timeout => "timed out",
            Self::Closed => "closed",
            Self::UnknownKeySpace => "unknown key space",
            Self::Failed => "failed",
        })
    }
}
