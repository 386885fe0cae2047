//! The state machines that a host has yet to close, and the delivery of their errors.
//!
//! A replica with an in-memory state machine is removed from the registry before its state machine is closed. A closing
//! host could not find that state machine in the registry, so this table lists it until it is closed.
//!
//! Invariant: no replica handle is dropped and no waiter is woken under the lock.

use crate::error::CloseError;
use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::state::HostShared;
use crate::util::NEVER;
use longboat_raft::{GroupId, ReplicaId};
use longboat_rsm::{Pending, RequestError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The state machines of stopping replicas.
#[derive(Default)]
pub(crate) struct MachineCloses(Mutex<State>);

#[derive(Default)]
struct State {
    /// The unclosed state machines, keyed by group and address, because several starts of a replica may be here.
    unclosed: BTreeMap<(GroupId, usize), Unclosed>,
    /// The replicas whose state machine is closed, until their last handle is dropped.
    closed: BTreeMap<(GroupId, usize), Weak<GroupShared>>,
    /// The first error of a state machine's close for which no caller was waiting.
    unreported: Option<(GroupId, ReplicaId, String)>,
    /// The number of later errors that had no waiter.
    others: usize,
}

struct Unclosed {
    shared: Weak<GroupShared>,
    waiters: Vec<Reply<()>>,
}

fn key(shared: &GroupShared) -> (GroupId, usize) {
    (shared.group, std::ptr::from_ref(shared).addr())
}

impl State {
    /// The replica's entry, or `None` if its state machine is closed.
    fn entry(&mut self, shared: &Arc<GroupShared>) -> Option<&mut Unclosed> {
        let new = || Unclosed { shared: Arc::downgrade(shared), waiters: Vec::new() };
        (!shared.is_machine_closed()).then(|| self.unclosed.entry(key(shared)).or_insert_with(new))
    }
}

impl MachineCloses {
    /// Registers a replica that has stopped.
    pub(crate) fn expect(&self, shared: &Arc<GroupShared>) {
        self.0.lock().entry(shared);
    }

    /// Registers a stopping replica, and returns the result of its close.
    pub(crate) fn watch(&self, shared: &Arc<GroupShared>) -> Pending<()> {
        let (pending, mut reply) = Reply::new(NEVER);
        if let Some(entry) = self.0.lock().entry(shared) {
            entry.waiters.push(reply);
            return pending;
        }
        reply.resolve(shared.close_result());
        pending
    }

    /// Reports the result of a state machine's close to its waiters. `mark_closed` runs under the lock, so that no
    /// waiter can be added after the waiters have been taken.
    pub(crate) fn finish(&self, shared: &GroupShared, error: Option<String>, mark_closed: impl FnOnce()) {
        let mut state = self.0.lock();
        mark_closed();
        let entry = state.unclosed.remove(&key(shared));
        state.closed.extend(entry.as_ref().map(|entry| (key(shared), Weak::clone(&entry.shared))));
        let waiters = entry.map(|entry| entry.waiters).unwrap_or_default();
        match error.filter(|_| waiters.is_empty()) {
            Some(_) if state.unreported.is_some() => state.others += 1,
            Some(reason) => state.unreported = Some((shared.group, shared.replica, reason)),
            None => {}
        }
        drop(state);
        waiters.into_iter().for_each(|mut waiter| waiter.resolve(shared.close_result()));
    }

    /// Called when the replica's last handle is dropped.
    pub(crate) fn forget(&self, shared: &GroupShared) {
        self.0.lock().closed.remove(&key(shared));
    }

    /// The stopped replicas whose handles may still keep their closed state machines.
    pub(crate) fn closed(&self) -> Vec<Arc<GroupShared>> {
        self.0.lock().closed.values().filter_map(Weak::upgrade).collect()
    }

    fn unclosed(&self) -> Vec<Arc<GroupShared>> {
        self.0.lock().unclosed.values().filter_map(|entry| entry.shared.upgrade()).collect()
    }

    /// Fails the waiters for state machines that were still in use when the host closed.
    pub(crate) fn abandon(&self) {
        let unclosed = std::mem::take(&mut self.0.lock().unclosed);
        for ((group, _), entry) in unclosed {
            entry.waiters.into_iter().for_each(|mut waiter| waiter.resolve(Err(RequestError::MachineStalled(group))));
        }
    }
}

impl HostShared {
    /// Closes the state machines that the exited workers have left open.
    ///
    /// # Errors
    /// Names a state machine that is still in use. The call can be repeated.
    pub fn close_machines(&self) -> Result<(), CloseError> {
        for shared in self.registry.running().iter().filter(|shared| !shared.is_machine_closed()) {
            shared.close(RequestError::Stopped);
            self.machine_closes.expect(shared);
        }
        let mut unclosed = self.machine_closes.unclosed();
        unclosed.iter().for_each(|shared| shared.try_close_machine());
        unclosed.retain(|shared| !shared.is_machine_closed());
        unclosed
            .first()
            .map_or(Ok(()), |shared| Err(CloseError::Machine { group: shared.group, replica: shared.replica }))
    }

    /// Takes the errors of the state machine closes that had no waiter.
    ///
    /// # Errors
    /// The first such error, with the number of further errors.
    pub fn take_close_errors(&self) -> Result<(), CloseError> {
        let mut state = self.machine_closes.0.lock();
        let Some((group, replica, reason)) = state.unreported.take() else { return Ok(()) };
        Err(CloseError::MachineCloseFailed { group, replica, reason, others: std::mem::take(&mut state.others) })
    }
}
