//! Finalizes an upgrade, after which a host no longer works with builds below [`FEATURE_LEVEL`].
//!
//! Every frame states whether its sender has finalized, so the news needs no reconnect and no frame can overtake it.
//! Invariants: a host claims finalization only once it is durable, and finalizes before it reads such a frame.

use super::TcpTransport;
use super::hello::{Greeting, HelloError};
use crate::wire::{FEATURE_LEVEL, HostMessage};
use crate::{Lane, Transport};
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// The reason why an upgrade was not finalized.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// A known host runs an older build.
    #[error("cannot finalize the upgrade: host {0} runs an older build; upgrade it first")]
    OlderBuild(HostId),
    /// A known host is not connected, so its build is unknown.
    #[error(
        "cannot finalize the upgrade: host {0} is not connected; start it, or remove it from its groups and the peers"
    )]
    Unreachable(HostId),
    /// The new store version could not be written. It may still have reached the disk.
    #[error("cannot write the new store version: {0}; fix the cause and finalize again")]
    Io(#[from] io::Error),
    /// The host is closed.
    #[error("cannot finalize the upgrade: the host is closed")]
    Closed,
}

type Persist = Box<dyn Fn() -> io::Result<()> + Send>;

/// Whether this host has finalized.
#[derive(Default)]
pub(crate) struct Upgrade {
    finalized: AtomicBool,
    /// `None` for a transport without a store. The lock serializes writes.
    persist: Mutex<Option<Persist>>,
}

impl Upgrade {
    pub(crate) fn attach(&self, finalized: bool, persist: Persist) {
        *self.persist.lock() = Some(persist);
        self.finalized.store(finalized, Ordering::Release);
    }

    pub(crate) fn is_finalized(&self) -> bool {
        self.finalized.load(Ordering::Acquire)
    }

    /// Refuses a peer that runs an older build, once finalized.
    pub(super) fn admit(&self, peer: Greeting) -> Result<Greeting, HelloError> {
        if peer.level < FEATURE_LEVEL && self.is_finalized() {
            Err(HelloError::OlderBuild(peer.host))
        } else {
            Ok(peer)
        }
    }

    /// Finalizes durably. Blocks on the disk, once in the life of a store.
    pub(crate) fn finalize(&self) -> io::Result<()> {
        if self.is_finalized() {
            return Ok(());
        }
        let persist = self.persist.lock();
        if !self.is_finalized() {
            persist.as_ref().map_or(Ok(()), |persist| persist())?;
            self.finalized.store(true, Ordering::Release);
            tracing::info!(level = FEATURE_LEVEL, "upgrade finalized; older builds are refused from now on");
        }
        Ok(())
    }
}

impl TcpTransport {
    /// Sets whether the store is finalized, and how to finalize it durably. Call this before the first poll.
    pub fn attach_store(&self, finalized: bool, persist: impl Fn() -> io::Result<()> + Send + 'static) {
        self.shared.upgrade.attach(finalized, Box::new(persist));
    }

    /// Whether the upgrade to this build's feature level is finalized.
    pub fn is_finalized(&self) -> bool {
        self.shared.upgrade.is_finalized()
    }

    /// See [`Transport::finalize_upgrade`].
    pub(super) fn finalize_with(&self, members: &[HostId]) -> Result<(), UpgradeError> {
        let shared = &self.shared;
        let mut hosts: BTreeSet<_> = shared.registry.hosts().into_iter().chain(members.iter().copied()).collect();
        hosts.remove(&shared.config.host_id);
        for &host in hosts.iter().filter(|_| !self.is_finalized()) {
            let level = shared.peer(host).and_then(|peer| peer.level());
            if level.ok_or(UpgradeError::Unreachable(host))? < FEATURE_LEVEL {
                return Err(UpgradeError::OlderBuild(host));
            }
        }
        shared.upgrade.finalize()?;
        // Any frame carries the news. This one reaches the hosts that share no group with this host.
        for host in hosts {
            self.send(host, Lane::Control, &[HostMessage::Origins(Vec::new()).encode()]);
        }
        Ok(())
    }
}
