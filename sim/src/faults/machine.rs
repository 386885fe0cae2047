//! Injected state machine failures: the next call returns an error or panics.

use longboat_raft::{GroupId, HostId};
use longboat_rsm::MachineError;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// How a state machine fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It returns an error.
    Error,
    /// It panics.
    Panic,
}

/// What is to fail, and what has failed.
#[derive(Debug, Default)]
pub struct Planned {
    failures: Mutex<BTreeMap<(HostId, GroupId), Failure>>,
    /// By host, in the current incarnation of its process.
    struck: Mutex<BTreeMap<HostId, u64>>,
}

impl Planned {
    /// The state machine of this group on this host fails when it is called next.
    pub fn plan(&self, host: HostId, group: GroupId, failure: Failure) {
        self.failures.lock().insert((host, group), failure);
    }

    /// Nothing fails any more that has not.
    pub fn clear(&self) {
        self.failures.lock().clear();
    }

    /// The process of a host has started.
    pub fn started(&self, host: HostId) {
        self.struck.lock().remove(&host);
    }

    /// How many have failed in the current incarnation of a host's process.
    pub fn struck(&self, host: HostId) -> u64 {
        self.struck.lock().get(&host).copied().unwrap_or(0)
    }

    /// A state machine is called.
    ///
    /// # Errors
    /// If it is to fail.
    pub fn call(&self, host: HostId, group: GroupId) -> Result<(), MachineError> {
        let failure = {
            let mut failures = self.failures.lock();
            if failures.is_empty() { None } else { failures.remove(&(host, group)) }
        };
        let Some(failure) = failure else { return Ok(()) };
        *self.struck.lock().entry(host).or_default() += 1;
        match failure {
            Failure::Error => Err(MachineError::user("as planned")),
            // Without a word on the terminal.
            Failure::Panic => std::panic::resume_unwind(Box::new("as planned")),
        }
    }
}
