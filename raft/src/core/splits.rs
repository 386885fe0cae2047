//! The core's part in a split. The engine validates and applies split entries.
//!
//! Invariant: a leader's split entry counts as a pending membership change until it is handed out. From then on the
//! engine refuses changes itself, until the split has ended.

use super::{Core, Role};
use crate::ids::{Term, Time};
use crate::log::run::{ControlKind, Origin, Run, RunBuilder};
use crate::message::Body;

impl Core {
    /// Whether this leader's log may have a membership change or split entry that is not handed out yet.
    pub fn has_pending_change(&self) -> bool {
        self.pending_change > self.apply.handed
    }

    /// Like [`Core::has_pending_change`], for membership changes only.
    pub fn has_pending_config(&self) -> bool {
        self.has_pending_change() && self.may_have_unapplied_config()
    }

    /// Whether the log may have a membership change that is not in effect, in any role.
    pub fn may_have_unapplied_config(&self) -> bool {
        self.log.may_have_config(self.apply.handed.next(), self.log.last().index)
    }

    /// Whether the log is known to have a split entry that is not handed out yet, in any role.
    pub fn has_unapplied_split(&self) -> bool {
        let is_split = |run: &Run| matches!(run.control(), Some((ControlKind::Split, _)));
        self.apply.handed < self.log.last().index
            && self.log.tail_from(self.apply.handed.next()).is_some_and(|runs| runs.iter().any(is_split))
    }

    /// Appends or forwards the entry that ends a split, if possible. The caller repeats the call until such an entry is
    /// committed. A leader appends its own entry even when its log memory is full, because it compacts no log during a
    /// split.
    pub fn propose_split_end(&mut self, now: Time, body: &[u8]) {
        self.note_request(now);
        let mut chunk = RunBuilder::new();
        // No client request has this origin and sequence number, so dropping or refusing this entry cannot fail a
        // request.
        chunk.push_control(ControlKind::Split, u64::MAX, body);
        let origin = Origin { replica: self.id, start: 0 };
        if self.role == Role::Leader {
            if self.refuses_change().is_none() {
                self.append_own(&mut chunk, origin);
            }
        } else if let Some(to) = self.leader {
            let run = chunk.seal(self.term, crate::Index::ZERO, origin);
            self.send_early(to, Term::ZERO, Body::Forward(run));
        }
    }
}
