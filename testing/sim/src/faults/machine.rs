//! Injected state machine failures: the next call returns an error or panics.

use longboat_raft::{GroupId, HostId};
use longboat_rsm::MachineError;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// How a state machine fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The state machine returns an error.
    Error,
    /// The state machine panics.
    Panic,
}

/// The armed state machine failures, and counts of those that have occurred.
#[derive(Debug, Default)]
pub struct Planned {
    failures: Mutex<BTreeMap<(HostId, GroupId), Failure>>,
    /// Failures per host, in its current incarnation.
    struck: Mutex<BTreeMap<HostId, u64>>,
}

impl Planned {
    /// Makes the next call of the state machine of `group` on `host` fail.
    pub fn plan(&self, host: HostId, group: GroupId, failure: Failure) {
        self.failures.lock().insert((host, group), failure);
    }

    /// Disarms all pending failures.
    pub fn clear(&self) {
        self.failures.lock().clear();
    }

    /// Resets a host's failure count when its process starts.
    pub fn started(&self, host: HostId) {
        self.struck.lock().remove(&host);
    }

    /// The number of failures in the host's current incarnation.
    pub fn struck(&self, host: HostId) -> u64 {
        self.struck.lock().get(&host).copied().unwrap_or(0)
    }

    /// Triggers any armed failure at the start of a state machine call.
    ///
    /// # Errors
    /// If a [`Failure::Error`] is armed.
    pub fn call(&self, host: HostId, group: GroupId) -> Result<(), MachineError> {
        let failure = {
            let mut failures = self.failures.lock();
            if failures.is_empty() { None } else { failures.remove(&(host, group)) }
        };
        let Some(failure) = failure else { return Ok(()) };
        *self.struck.lock().entry(host).or_default() += 1;
        match failure {
            Failure::Error => Err(MachineError::user("as planned")),
            // Unlike `panic!`, this bypasses the panic hook and prints nothing.
            Failure::Panic => std::panic::resume_unwind(Box::new("as planned")),
        }
    }
}
