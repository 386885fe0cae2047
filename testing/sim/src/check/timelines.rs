//! Checks that a cluster sends nothing to its *outsiders*: the hosts that have started on an empty disk because their
//! data volume was not mounted.
//!
//! The checker judges by what the workload has done to each directory, never by what the hosts believe. An outsider may
//! send messages. Any effect on the other hosts shows in a reply, or is found by the other checkers.

use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The outsiders. The other checkers ignore their replicas.
#[derive(Debug, Default)]
pub(crate) struct Timelines {
    outsiders: Mutex<BTreeSet<HostId>>,
    /// The host that claims another cluster's ID whenever it starts.
    foreign: Mutex<Option<HostId>>,
}

impl Timelines {
    /// Replaces the set of outsiders. A host must be down while it enters or leaves the set.
    pub(crate) fn begin(&self, outsiders: BTreeSet<HostId>) {
        *self.outsiders.lock() = outsiders;
    }

    pub(crate) fn is_outsider(&self, host: HostId) -> bool {
        self.outsiders.lock().contains(&host)
    }

    /// Makes `host` claim another cluster's ID, from its next start on.
    pub(crate) fn set_foreign(&self, host: Option<HostId>) {
        *self.foreign.lock() = host;
    }

    pub(crate) fn is_foreign(&self, host: HostId) -> bool {
        *self.foreign.lock() == Some(host)
    }

    /// Checks a frame of any kind, except the statements in which hosts compare their timelines.
    pub(crate) fn check_frame(&self, from: HostId, to: HostId) -> Result<(), String> {
        let outsiders = self.outsiders.lock();
        match !outsiders.contains(&from) && outsiders.contains(&to) {
            true => Err(format!("host {from} sends to host {to}, which runs without its volume")),
            false => Ok(()),
        }
    }
}
