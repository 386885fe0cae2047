//! The core's part in a split. The engine validates and applies split entries.
//!
//! Invariant: a leader's split entry counts as a pending membership change until it is handed out. From then on the
//! engine refuses changes itself, until the split has ended.

use super::{Core, Role};
use crate::ids::{Term, Time};
use crate::log::run::{ControlKind, Origin, RunBuilder};
use crate::message::Body;

impl Core {
    /// Whether this leader's log may have a membership change or split entry that is not handed out yet.
    pub fn has_pending_change(&self) -> bool {
        self.pending_change > self.apply.handed
    }

    /// Like [`Core::has_pending_change`], for membership changes only.
    pub fn has_pending_config(&self) -> bool {
        self.has_pending_change() && self.log.may_have_config(self.apply.handed.next(), self.log.last().index)
    }

    /// Appends or forwards the entry that ends a split, if possible. The caller repeats it until one is committed. A
    /// full leader accepts its own, because it compacts no log during a split.
    pub fn propose_split_end(&mut self, now: Time, body: &[u8]) {
        self.note_request(now);
        let mut chunk = RunBuilder::new();
        // No request has this origin and sequence number, so no fence or refusal applies to another one.
        chunk.push_control(ControlKind::Split, u64::MAX, body);
        let origin = Origin { replica: self.id, start: 0 };
        if self.role == Role::Leader {
            if self.refuses_change().is_none() {
                self.append_own(chunk, origin);
            }
        } else if let Some(to) = self.leader {
            let run = chunk.seal(self.term, crate::Index::ZERO, origin);
            self.send_early(to, Term::ZERO, Body::Forward(run));
        }
    }
}
