//! Stops a replica and reports how its state machine closed.

use super::{Inner, NodeHost};
use crate::wait_until;
use longboat_engine::CloseError;
use longboat_raft::GroupId;
use longboat_rsm::{Pending, RequestError};
use std::time::Instant;

impl NodeHost {
    /// Stops the local replica of `group` like [`NodeHost::stop_replica`], and resolves when its state machine's
    /// [`close_state_machine`](crate::StateMachine::close_state_machine) has returned.
    ///
    /// The close follows every other call of the state machine, so a stalled call delays it without limit. Use
    /// [`Pending::wait_timeout`] to bound the wait, and never wait inside a state machine.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group is not running on this host. Resolves to
    /// [`RequestError::MachineCloseFailed`] if the close fails, or to [`RequestError::MachineStalled`] if the host
    /// closes while the state machine is stalled.
    pub fn close_replica(&self, group: GroupId) -> Result<Pending<()>, RequestError> {
        let shared = self.shared(group)?;
        let starter = self.starter().ok_or(RequestError::GroupNotFound(group))?;
        let closed = shared.machine_closed();
        starter.stop_incarnation(shared);
        Ok(closed)
    }
}

impl Inner {
    /// Closes the remaining state machines after the workers have exited, and reports the errors that nobody received.
    pub(super) fn close_machines(&self, deadline: Instant) -> Result<(), CloseError> {
        wait_until(deadline, || self.shared.close_machines().is_ok());
        self.shared.close_machines()?;
        self.shared.take_close_errors()
    }
}
