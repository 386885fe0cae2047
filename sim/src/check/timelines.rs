//! Checks that a restored cluster exchanges nothing with the hosts that are no part of it.
//!
//! It judges by what the workload has done to each directory, never by what the hosts believe. A host that has missed the
//! restore cannot know that at first, so it may send; any effect on the others shows in a reply, or to the other checkers.

use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Why a host is not on the living timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outsider {
    /// It has missed the restore.
    Absent,
    /// It was restored with other options than the majority.
    OtherPlan,
    /// It has started without its volume, while the hosts that have theirs are down.
    Unmounted,
}

/// The outsiders. The other checkers ignore their replicas.
#[derive(Debug, Default)]
pub(crate) struct Timelines {
    outsiders: Mutex<BTreeMap<HostId, Outsider>>,
    /// The host that claims another cluster's ID whenever it starts.
    foreign: Mutex<Option<HostId>>,
}

impl Timelines {
    /// Names the outsiders from now on. Hosts that change sides must be down.
    pub(crate) fn begin(&self, outsiders: BTreeMap<HostId, Outsider>) {
        *self.outsiders.lock() = outsiders;
    }

    pub(crate) fn is_outsider(&self, host: HostId) -> bool {
        self.outsiders.lock().contains_key(&host)
    }

    /// Takes effect at the host's next start.
    pub(crate) fn set_foreign(&self, host: Option<HostId>) {
        *self.foreign.lock() = host;
    }

    pub(crate) fn is_foreign(&self, host: HostId) -> bool {
        *self.foreign.lock() == Some(host)
    }

    /// Checks a frame of any kind, except the statements in which hosts compare their timelines.
    pub(crate) fn check_frame(&self, from: HostId, to: HostId) -> Result<(), String> {
        let outsiders = self.outsiders.lock();
        match (outsiders.get(&from), outsiders.get(&to)) {
            (Some(Outsider::OtherPlan), _) => Err(format!("host {from} serves, although its plan has no majority")),
            (None, Some(kind)) => Err(format!("host {from} sends to host {to} of another timeline: {kind:?}")),
            _ => Ok(()),
        }
    }
}
