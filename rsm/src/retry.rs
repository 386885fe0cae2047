//! The client's retry policy, which never applies a command twice. It uses no clock and does no I/O.
//!
//! A command that may have been applied is retried only in a session, with the same sequence number. See
//! `longboat::sessions`.

mod serde_impls;

use crate::error::RequestError;
use crate::session::SESSION_WINDOW;
use longboat_raft::{SessionCall, SessionId, plant};
use std::collections::BTreeSet;

/// Milliseconds before the first retry; each later retry waits twice as long as the retry before it.
pub const BACKOFF_MS_MIN: u64 = 2;
/// The maximum backoff: about one election, after which a retry can have a different outcome.
pub const BACKOFF_MS_MAX: u64 = 256;

/// The client side of a session: assigns sequence numbers and tracks which results have been received.
///
/// For each command, call [`begin`](Self::begin) once, use its [`Series`] for every attempt, and then call
/// [`end`](Self::end).
///
/// To resume a session after a client restart, serialize the session after each `begin` and before the command's first
/// attempt. An older copy would assign a used number to a new command, which would then not be applied.
#[derive(Debug)]
pub struct ClientSession {
    id: SessionId,
    next: u64,
    /// The client has received the results of all commands up to this sequence number.
    responded_to: u64,
    /// The sequence numbers above `responded_to` whose results have arrived out of order.
    arrived: BTreeSet<u64>,
}

/// The sequence number of a command in its session. Retries reuse the number, which lets the group detect duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series(u64);

impl ClientSession {
    /// Creates the client state for a newly registered session.
    pub fn new(id: SessionId) -> Self {
        Self { id, next: 1, responded_to: 0, arrived: BTreeSet::new() }
    }

    /// Creates a no-op session, for code that expects a session. Its commands are not deduplicated, so only commands
    /// that were certainly not applied may be retried.
    pub fn noop() -> Self {
        Self::new(SessionId::ZERO)
    }

    /// Whether this is a [no-op](Self::noop) session.
    pub fn is_noop(&self) -> bool {
        self.id.is_zero()
    }

    /// The session's id.
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Creates the retry state for a new command.
    pub fn attempts(&self) -> Attempts {
        if self.is_noop() { Attempts::without_session() } else { Attempts::in_session() }
    }

    /// Assigns a sequence number to a new command. Returns `None` while the session's window of sequence numbers is
    /// used up. The window spans 64 commands, starting at the oldest command that has not [ended](Self::end).
    pub fn begin(&mut self) -> Option<Series> {
        if !self.is_noop() && self.next - self.responded_to > SESSION_WINDOW as u64 {
            return None;
        }
        let series = Series(self.next);
        self.next += 1;
        Some(series)
    }

    /// Like [`begin`](Self::begin), for `count` commands with consecutive numbers. Returns the first number.
    #[doc(hidden)]
    pub fn begin_many(&mut self, count: usize) -> Option<Series> {
        let first = Series(self.next);
        let next = self.next + count as u64;
        (next - 1 - self.responded_to <= SESSION_WINDOW as u64).then(|| self.next = next).map(|()| first)
    }

    /// Ends the commands of a [`begin_many`](Self::begin_many).
    #[doc(hidden)]
    pub fn end_many(&mut self, first: Series, count: usize) {
        (first.0..).take(count).for_each(|series| self.end(Series(series)));
    }

    /// Returns the commands that have begun and not ended, oldest first. After deserializing a session, retry or
    /// [end](Self::end) each of them. A no-op session tracks none.
    pub fn outstanding(&self) -> Vec<Series> {
        let end = if self.is_noop() { 0 } else { self.next };
        (self.responded_to + 1..end).filter(|series| !self.arrived.contains(series)).map(Series).collect()
    }

    /// Returns the session data to attach to each attempt of a command, or `None` for a no-op session.
    pub fn call(&self, series: Series) -> Option<SessionCall> {
        let responded_to = self.responded_to.min(series.0 - 1);
        (!self.is_noop()).then_some(SessionCall::Propose { session: self.id, series: series.0, responded_to })
    }

    /// Marks a command as answered or abandoned, so that the group can discard its cached result. Do not retry the
    /// command afterwards.
    pub fn end(&mut self, series: Series) {
        if series.0 <= self.responded_to || series.0 >= self.next || self.is_noop() {
            return;
        }
        if series.0 == self.responded_to + 1 {
            self.responded_to = series.0;
        } else {
            self.arrived.insert(series.0);
        }
        // An empty set may still have an allocated node. Checking for emptiness first avoids a cache miss on that node.
        while !self.arrived.is_empty() && self.arrived.remove(&(self.responded_to + 1)) {
            self.responded_to += 1;
        }
    }
}

/// The action to take after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Wait, then resend the command, with the same sequence number if it has one.
    Retry {
        /// The backoff in milliseconds. It starts at 2 and doubles up to 256.
        after_ms: u64,
    },
    /// Give up: the command was not applied and never will be.
    NotApplied,
    /// Give up: the command may have been applied, or may be applied later.
    Unknown,
}

/// The retry state of one command. Decides whether a retry is safe and useful, and how long to back off.
#[derive(Debug)]
pub struct Attempts {
    in_session: bool,
    failed: u32,
    /// Whether an earlier attempt may have been applied.
    may_have_applied: bool,
}

impl Attempts {
    /// Creates the state for a command in a session, which is safe to retry even after an unknown outcome.
    pub fn in_session() -> Self {
        Self { in_session: true, failed: 0, may_have_applied: false }
    }

    /// Creates the state for a command without a session, which is retried only if it was certainly not applied.
    pub fn without_session() -> Self {
        Self { in_session: false, failed: 0, may_have_applied: false }
    }

    /// Records that an attempt was accepted and its [`Pending`](crate::Pending) resolved to `error`.
    pub fn failed(&mut self, error: &RequestError) -> NextStep {
        self.after(error, error.may_have_applied())
    }

    /// Records that the submitting call itself returned `error`, so the attempt had no effect.
    pub fn refused(&mut self, error: &RequestError) -> NextStep {
        self.after(error, false)
    }

    fn after(&mut self, error: &RequestError, may_have_applied: bool) -> NextStep {
        self.failed += 1;
        self.may_have_applied = (self.may_have_applied || may_have_applied) && *error != RequestError::CommandRefused;
        let safe = self.in_session || !self.may_have_applied || plant::is("unknown-outcome-sent-again");
        if safe && is_transient(error) {
            let doubled = BACKOFF_MS_MIN.checked_shl(self.failed.min(32) - 1).unwrap_or(BACKOFF_MS_MAX);
            return NextStep::Retry { after_ms: doubled.min(BACKOFF_MS_MAX) };
        }
        self.give_up()
    }

    /// Returns the final outcome when the client stops retrying, for example at its own deadline.
    pub fn give_up(&self) -> NextStep {
        if self.may_have_applied { NextStep::Unknown } else { NextStep::NotApplied }
    }
}

/// Whether another attempt, on this host or through another host, may succeed.
fn is_transient(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Busy
            | RequestError::DiskFull { .. }
            | RequestError::NoLeader
            | RequestError::Dropped
            | RequestError::Timeout { .. }
            | RequestError::OutcomeUnknown
            | RequestError::Stopped
            | RequestError::NotFinalized { waiting_for: Some(_) }
            | RequestError::GroupNotFound(_)
            | RequestError::HostFailed(_)
            | RequestError::MachineFailed { .. }
            | RequestError::StateLost
            | RequestError::Removed
            | RequestError::Superseded
            | RequestError::OriginMismatch
            | RequestError::NotBegun(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Stage;

    const TIMEOUT: RequestError = RequestError::Timeout { stage: Stage::Quorum, may_have_applied: true };

    #[test]
    fn without_a_session_a_command_that_may_have_been_applied_is_not_sent_again() {
        let mut attempts = Attempts::without_session();
        assert_eq!(attempts.failed(&RequestError::NoLeader), NextStep::Retry { after_ms: BACKOFF_MS_MIN });
        assert_eq!(attempts.failed(&RequestError::Dropped), NextStep::Retry { after_ms: 2 * BACKOFF_MS_MIN });
        assert_eq!(attempts.failed(&TIMEOUT), NextStep::Unknown);
        assert_eq!(attempts.failed(&RequestError::NoLeader), NextStep::Unknown, "what happened is not forgotten");
    }

    #[test]
    fn refused_request_is_retried_on_another_host() {
        let failed = RequestError::HostFailed("a disk".to_owned());
        let mut attempts = Attempts::without_session();
        assert!(matches!(attempts.refused(&failed), NextStep::Retry { .. }));
        assert_eq!(attempts.failed(&failed), NextStep::Unknown);
        assert_eq!(attempts.refused(&failed), NextStep::Unknown, "what happened is not forgotten");
    }

    #[test]
    fn in_a_session_it_is_sent_until_the_session_is_lost() {
        let mut attempts = Attempts::in_session();
        for _ in 0..40 {
            let NextStep::Retry { after_ms } = attempts.failed(&TIMEOUT) else { panic!("worth another attempt") };
            assert!((BACKOFF_MS_MIN..=BACKOFF_MS_MAX).contains(&after_ms));
        }
        // These errors concern one replica; another replica may succeed.
        for gone in [RequestError::StateLost, RequestError::Removed, RequestError::Superseded] {
            assert!(matches!(attempts.failed(&gone), NextStep::Retry { .. }), "{gone}");
        }
        assert_eq!(attempts.failed(&RequestError::SessionExpired), NextStep::Unknown);
        assert_eq!(Attempts::in_session().failed(&RequestError::SessionExpired), NextStep::NotApplied);
        let refused = RequestError::PayloadTooLarge { bytes: 2, limit: 1 };
        assert_eq!(Attempts::in_session().failed(&refused), NextStep::NotApplied);
    }

    #[test]
    fn a_client_acknowledges_results_without_gaps_and_keeps_to_its_window() {
        let mut session = ClientSession::new(SessionId(9));
        let open: Vec<Series> = std::iter::from_fn(|| session.begin()).collect();
        assert_eq!(open.len(), SESSION_WINDOW);
        session.end(open[1]);
        let call = |session: &ClientSession, n: usize| match session.call(open[n]) {
            Some(SessionCall::Propose { series, responded_to, .. }) => (series, responded_to),
            other => panic!("{other:?}"),
        };
        assert_eq!(call(&session, 2), (3, 0), "the first result is still missing");
        assert_eq!(session.begin(), None);
        session.end(open[0]);
        assert_eq!(call(&session, 2), (3, 2));
        assert_eq!(call(&session, 0), (1, 0), "an old attempt never acknowledges itself");
        assert!(session.begin().is_some() && session.begin().is_some());
        assert_eq!(session.begin(), None);
    }

    #[test]
    fn no_session_has_no_window_and_numbers_nothing() {
        let mut none = ClientSession::noop();
        let open: Vec<Series> = (0..1000).map(|_| none.begin().expect("no window")).collect();
        assert_eq!(none.call(open[999]), None);
        none.end(open[999]);
        assert!(none.arrived.is_empty(), "nothing is kept for a session that is none");
        assert_eq!(none.attempts().failed(&TIMEOUT), NextStep::Unknown);
        assert!(matches!(ClientSession::new(SessionId(1)).attempts().failed(&TIMEOUT), NextStep::Retry { .. }));
    }
}
