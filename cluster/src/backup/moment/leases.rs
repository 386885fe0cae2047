//! Renews the write pauses (holds) and the state pins that a backup has requested from the hosts, and releases them
//! when dropped.
//!
//! The renewals are tasks of the host, because the backup's own thread may wait for its directory or its callback.

use super::protocol::{End, HOLD_LEASE, Hold, Renew};
use crate::Node;
use crate::backup::service::Token;
use crate::rpc::FanOut;
use crate::timing::CALL_TIMEOUT;
use longboat_raft::{GroupId, Time};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A quarter of the lease, so that a write pause survives three lost renewals.
const HOLD_RENEWAL_INTERVAL: Duration = HOLD_LEASE.checked_div(4).expect("the divisor is not zero");

/// A pause of new commands on all hosts, which ends when this value is dropped.
pub(super) struct Pause {
    node: Arc<Node>,
    moment: Token,
    groups: Option<BTreeSet<GroupId>>,
    /// No renewal extends the hold beyond this time.
    limit: Time,
}

impl Pause {
    /// Renews the hold until `limit`. The caller begins it with [`Pause::hold`].
    pub(super) fn new(node: &Arc<Node>, moment: Token, groups: Option<BTreeSet<GroupId>>, limit: Time) -> Arc<Self> {
        let pause = Arc::new(Self { node: Arc::clone(node), moment, groups, limit });
        let alive = Arc::downgrade(&pause);
        let own = Arc::clone(node);
        node.spawn(async move {
            while own.sleep(HOLD_RENEWAL_INTERVAL).await.is_ok()
                && let Some(pause) = alive.upgrade()
            {
                drop(pause.hold(HOLD_LEASE));
            }
        });
        pause
    }

    /// Asks every host to delay new commands, and waits up to `timeout` for each reply.
    pub(super) fn hold(&self, timeout: Duration) -> FanOut<impl Future + use<>> {
        let duration = self.node.rpc().until(self.limit).min(HOLD_LEASE);
        let request = Hold { moment: self.moment, groups: self.groups.clone(), duration };
        self.node.rpc().call_all(self.node.hosts(), &request, timeout)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        let release = Hold { moment: self.moment, groups: None, duration: Duration::ZERO };
        drop(self.node.rpc().call_all(self.node.hosts(), &release, HOLD_LEASE));
    }
}

/// The pins of one moment on all hosts.
pub(super) struct PinLease {
    node: Arc<Node>,
    pub(super) moment: Token,
    /// The groups whose pins the next renewal releases.
    exported: Mutex<BTreeSet<GroupId>>,
}

impl PinLease {
    pub(super) fn new(node: &Arc<Node>, moment: Token) -> Arc<Self> {
        let lease = Arc::new(Self { node: Arc::clone(node), moment, exported: Mutex::default() });
        let alive = Arc::downgrade(&lease);
        let own = Arc::clone(node);
        node.spawn(async move {
            while own.sleep(own.timing().lock_renewal_interval).await.is_ok()
                && let Some(lease) = alive.upgrade()
            {
                lease.renew();
            }
        });
        lease
    }

    pub(super) fn note_exported(&self, group: GroupId) {
        self.exported.lock().insert(group);
    }

    pub(super) fn renew(&self) {
        let exported = Vec::from_iter(std::mem::take(&mut *self.exported.lock()));
        drop(self.node.rpc().call_all(self.node.hosts(), &Renew { moment: self.moment, exported }, CALL_TIMEOUT));
    }
}

impl Drop for PinLease {
    fn drop(&mut self) {
        drop(self.node.rpc().call_all(self.node.hosts(), &End(self.moment), CALL_TIMEOUT));
    }
}
