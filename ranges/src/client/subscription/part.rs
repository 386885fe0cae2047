//! `Part`: some keys of a subscription. Exactly one queue or call owns each part.
//!
//! Invariant: the parts of a subscription cover its span. So dropping a non-empty part, which happens when its host or
//! connection closes, closes the subscription.

use super::inbox::Inbox;
use crate::model::error::Error;
use crate::model::span::Span;
use longboat_engine::calls::nanos;
use longboat_raft::Time;
use std::sync::{Arc, Weak};
use std::time::Duration;

pub(super) struct Part {
    span: Span,
    inbox: Weak<Inbox>,
    /// How long the part may be without a replica before the subscription yields an error.
    timeout: Duration,
    /// When the part has lost its replica, or has last reported that loss.
    lost_at: Time,
    /// Only a part that has never had a replica has this value.
    opening: Option<Arc<Opening>>,
}

/// Establishes a subscription when its last part has found a replica.
struct Opening(Weak<Inbox>);

impl Part {
    /// The only part of a new subscription.
    pub(super) fn new(span: Span, inbox: &Arc<Inbox>, timeout: Duration, now: Time) -> Self {
        let opening = Some(Arc::new(Opening(Arc::downgrade(inbox))));
        Self { span, inbox: Arc::downgrade(inbox), timeout, lost_at: now, opening }
    }

    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Whether the subscription still exists.
    pub(super) fn is_wanted(&self) -> bool {
        self.inbox.strong_count() > 0
    }

    /// Returns the keys before `span`, in `span` and after `span`, each as a part unless there are no such keys.
    pub(super) fn divide(mut self, span: &Span) -> [Option<Self>; 3] {
        let nothing = self.span.before(&[]);
        let whole = std::mem::replace(&mut self.span, nothing);
        let pieces = [Some(whole.before(span.start())), Some(whole.intersection(span)), whole.beyond(span)];
        pieces.map(|piece| {
            let span = piece.filter(|piece| !piece.is_empty())?;
            Some(Self { span, inbox: Weak::clone(&self.inbox), opening: self.opening.clone(), ..self })
        })
    }

    /// Notes that the part now follows a replica. If it had lost an earlier replica, all its keys are reported as
    /// changed, because writes may have been missed in between.
    pub(super) fn note_opened(&mut self) {
        if self.opening.take().is_none() {
            self.notify([self.span.clone()]);
        }
    }

    pub(super) fn note_lost(&mut self, now: Time) {
        self.lost_at = now;
    }

    pub(super) fn time_lost(&self, now: Time) -> Duration {
        Duration::from_nanos(now.nanos_since(self.lost_at))
    }

    /// Has the subscription yield `error`, if the part has been without a replica for another timeout.
    pub(super) fn fail_if_overdue(&mut self, now: Time, error: impl FnOnce(&Span) -> Error) {
        if now >= self.lost_at.plus_nanos(nanos(self.timeout)) {
            self.lost_at = now;
            self.fail(error(&self.span));
        }
    }

    pub(super) fn fail(&self, error: Error) {
        if let Some(inbox) = self.inbox.upgrade() {
            inbox.fail(error);
        }
    }

    pub(super) fn notify(&self, changed: impl IntoIterator<Item = Span>) {
        if let Some(inbox) = self.inbox.upgrade() {
            inbox.add(changed);
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(inbox) = self.inbox.upgrade().filter(|_| !self.span.is_empty()) {
            inbox.close();
        }
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if let Some(inbox) = self.0.upgrade() {
            inbox.establish();
        }
    }
}
