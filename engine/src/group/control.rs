//! Proposes control entries.
//!
//! Call `HostShared::require_level` before proposing a kind of entry that a new feature level introduces. Every host
//! that then receives the entry has that level too, because a host finalizes the sender's feature level before it reads
//! the sender's frame.

use crate::group::GroupShared;
use longboat_raft::{ControlKind, Time};
use longboat_rsm::{Pending, RequestError};

impl GroupShared {
    /// Proposes a control entry. A follower forwards it like a command. The entry's handler on the apply worker
    /// resolves the result, and must use the same result type `T`.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`].
    pub fn enqueue_control<T: Send + 'static>(
        &self,
        kind: ControlKind,
        body: &[u8],
        deadline: Time,
    ) -> Result<Pending<T>, RequestError> {
        self.enqueue_control_entry(kind, body, deadline, false)
    }

    /// Like [`GroupShared::enqueue_control`], for an entry that frees space, and so may use the upper half of the disk
    /// reserve.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_control`].
    pub fn enqueue_control_deletion<T: Send + 'static>(
        &self,
        kind: ControlKind,
        body: &[u8],
        deadline: Time,
    ) -> Result<Pending<T>, RequestError> {
        self.enqueue_control_entry(kind, body, deadline, true)
    }

    fn enqueue_control_entry<T: Send + 'static>(
        &self,
        kind: ControlKind,
        body: &[u8],
        deadline: Time,
        deletes: bool,
    ) -> Result<Pending<T>, RequestError> {
        self.check_open()?;
        if self.witness {
            return Err(RequestError::LookupFailed("a witness has no state".to_owned()));
        }
        let limit = self.host.config.payload_bytes_max;
        if body.len() >= limit {
            return Err(RequestError::PayloadTooLarge { bytes: body.len() + 1, limit });
        }
        if deletes { self.check_takes_deletions() } else { self.check_takes_commands() }?;
        self.enqueue_alone(deadline, deletes, |builder, sequence| builder.push_control(kind, sequence, body))
    }
}
