//! Finalizes a feature level, after which a host no longer works with builds below that level.
//!
//! Every frame states its sender's finalized level, so the news needs no reconnect and no frame can overtake it.
//! Invariants: the level never falls. A host claims a level only once it is durable, and finalizes it before it reads
//! a frame that claims it.

use super::TcpTransport;
use super::hello::{Greeting, HelloError};
use crate::wire::HostMessage;
use crate::{Lane, Transport};
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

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

type Persist = Box<dyn Fn(u32) -> io::Result<()> + Send>;

/// The feature level that this host has finalized.
#[derive(Default)]
pub(crate) struct Upgrade {
    level: AtomicU32,
    /// `None` for a transport without a store. The lock serializes writes.
    persist: Mutex<Option<Persist>>,
}

impl Upgrade {
    pub(crate) fn attach(&self, level: u32, persist: Persist) {
        *self.persist.lock() = Some(persist);
        self.level.store(level, Ordering::Release);
    }

    pub(crate) fn level(&self) -> u32 {
        self.level.load(Ordering::Acquire)
    }

    /// Refuses a peer whose build is below the finalized level.
    pub(super) fn admit(&self, peer: Greeting) -> Result<Greeting, HelloError> {
        if peer.level < self.level() { Err(HelloError::OlderBuild(peer.host)) } else { Ok(peer) }
    }

    /// Finalizes `level` if all `hosts` are connected at that level or above.
    pub(crate) fn finalize_with(
        &self,
        level: u32,
        hosts: &BTreeSet<HostId>,
        peer_level: impl Fn(HostId) -> Option<u32>,
    ) -> Result<(), UpgradeError> {
        for &host in hosts.iter().filter(|_| self.level() < level) {
            if peer_level(host).ok_or(UpgradeError::Unreachable(host))? < level {
                return Err(UpgradeError::OlderBuild(host));
            }
        }
        Ok(self.finalize(level)?)
    }

    /// Raises the level durably. Blocks on the disk, once per level in the life of a store.
    pub(crate) fn finalize(&self, level: u32) -> io::Result<()> {
        if self.level() >= level {
            return Ok(());
        }
        let persist = self.persist.lock();
        if self.level() < level {
            persist.as_ref().map_or(Ok(()), |persist| persist(level))?;
            self.level.store(level, Ordering::Release);
            tracing::info!(level, "upgrade finalized; builds below this feature level are refused from now on");
        }
        Ok(())
    }
}

impl TcpTransport {
    /// Sets the store's finalized level, and how to raise it durably. Call this before the first poll.
    pub fn attach_store(&self, level: u32, persist: impl Fn(u32) -> io::Result<()> + Send + 'static) {
        self.shared.upgrade.attach(level, Box::new(persist));
    }

    /// See [`Transport::finalize_level`].
    pub(super) fn finalize_with(&self, level: u32, members: &[HostId]) -> Result<(), UpgradeError> {
        let shared = &self.shared;
        let mut hosts: BTreeSet<_> = shared.registry.hosts().into_iter().chain(members.iter().copied()).collect();
        hosts.remove(&shared.config.host_id);
        shared.upgrade.finalize_with(level, &hosts, |host| self.peer_level(host))?;
        // Any frame carries the news. This one reaches the hosts that share no group with this host.
        for host in hosts {
            self.send(host, Lane::Control, &[HostMessage::Origins(Vec::new()).encode()]);
        }
        Ok(())
    }
}
