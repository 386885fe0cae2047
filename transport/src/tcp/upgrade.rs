//! Finalizes a feature level, after which a host no longer works with builds below that level.
//!
//! Every frame states its sender's finalized level, so a peer learns of a new level without a reconnect, and before it
//! reads any later frame. Invariants: the level never falls. A host states a level in its frames only once that level
//! is durable, and a receiver finalizes a frame's level before it reads that frame. The polling thread waits only
//! briefly for the level to be written, so a hung disk cannot block it.

use super::TcpTransport;
use super::hello::{Greeting, HelloError};
use crate::wire::HostMessage;
use crate::{FEATURE_LEVEL_MIN, Lane, Transport};
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long the polling thread waits for the disk. After that, frames from peers with a higher finalized level are
/// dropped until this host has written that level.
const POLLER_WAIT: Duration = Duration::from_secs(1);

/// The reason why an upgrade was not finalized.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// A known host runs a build below the level to finalize.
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
    /// The level is finalized, but the cluster still lacks its catalog.
    #[error("the upgrade is finalized, but the catalog was not created: {0}; then finalize again")]
    Catalog(String),
}

/// A peer whose build is below the finalized level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("host {host} runs {}; upgrade that host", match *.level < FEATURE_LEVEL_MIN {
    true => "a release before 0.1.4, which cannot work with this build",
    false => "an older build, and the cluster's upgrade is finalized",
})]
pub(crate) struct OutdatedPeer {
    pub(super) host: HostId,
    pub(super) level: u32,
}

type Persist = Box<dyn Fn(u32) -> io::Result<()> + Send>;

/// The thread that finalizes a feature level, which determines how long it may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finalizer {
    /// The caller's thread, which may block for as long as the disk takes.
    Caller,
    /// The polling thread.
    Poller,
}

/// The feature level that this host has finalized.
#[derive(Default)]
pub(crate) struct Upgrade {
    stored: Arc<StoredLevel>,
    /// The helper thread that last wrote the finalized level for the polling thread, if that write was too slow to wait
    /// for.
    writer: Mutex<Option<JoinHandle<()>>>,
}

struct StoredLevel {
    level: AtomicU32,
    /// The callback that durably writes the finalized level, or `None` for a transport without a store. The lock
    /// serializes writes.
    persist: Mutex<Option<Persist>>,
}

impl Default for StoredLevel {
    fn default() -> Self {
        Self { level: AtomicU32::new(FEATURE_LEVEL_MIN), persist: Mutex::default() }
    }
}

impl StoredLevel {
    fn raise(&self, level: u32) -> io::Result<()> {
        let persist = self.persist.lock();
        if self.level.load(Ordering::Acquire) < level {
            persist.as_ref().map_or(Ok(()), |persist| persist(level))?;
            self.level.store(level, Ordering::Release);
            tracing::info!(level, "upgrade finalized; builds below this feature level are refused from now on");
        }
        Ok(())
    }
}

impl Upgrade {
    pub(crate) fn attach(&self, level: u32, persist: Persist) {
        *self.stored.persist.lock() = Some(persist);
        self.stored.level.store(level, Ordering::Release);
    }

    pub(crate) fn level(&self) -> u32 {
        self.stored.level.load(Ordering::Acquire)
    }

    /// Refuses a peer whose build is below the finalized level.
    pub(super) fn admit(&self, peer: Greeting) -> Result<Greeting, HelloError> {
        self.check_build(peer.host, peer.level)?;
        Ok(peer)
    }

    /// Fails if the build of `host`, whose feature level is `level`, is below the finalized level.
    pub(crate) fn check_build(&self, host: HostId, level: u32) -> Result<(), OutdatedPeer> {
        if level < self.level() { Err(OutdatedPeer { host, level }) } else { Ok(()) }
    }

    /// Finalizes `level` if all `hosts` are connected at that level or above.
    pub(crate) fn finalize_with(
        &self,
        level: u32,
        by: Finalizer,
        hosts: &BTreeSet<HostId>,
        peer_level: impl Fn(HostId) -> Option<u32>,
    ) -> Result<(), UpgradeError> {
        for &host in hosts.iter().filter(|_| self.level() < level) {
            if peer_level(host).ok_or(UpgradeError::Unreachable(host))? < level {
                return Err(UpgradeError::OlderBuild(host));
            }
        }
        Ok(self.finalize(level, by)?)
    }

    /// Raises the level durably, which takes one write per level over the lifetime of a store.
    pub(crate) fn finalize(&self, level: u32, by: Finalizer) -> io::Result<()> {
        if self.level() >= level {
            return Ok(());
        }
        if by == Finalizer::Caller {
            return self.stored.raise(level);
        }
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "the disk has not completed the write");
        let mut writer = self.writer.lock();
        if writer.as_ref().is_some_and(|writer| !writer.is_finished()) {
            return Err(timed_out());
        }
        let (stored, (sender, outcome)) = (Arc::clone(&self.stored), mpsc::channel());
        let span = tracing::Span::current();
        let write = move || drop(sender.send(span.in_scope(|| stored.raise(level))));
        let thread = std::thread::Builder::new().name("lb-finalize".to_owned()).spawn(write)?;
        outcome.recv_timeout(POLLER_WAIT).unwrap_or_else(|_| {
            *writer = Some(thread);
            Err(timed_out())
        })
    }
}

impl TcpTransport {
    /// Sets the store's finalized level, and how to raise it durably. Call this before the first poll.
    pub fn attach_store(&self, level: u32, persist: impl Fn(u32) -> io::Result<()> + Send + 'static) {
        self.shared.upgrade.attach(level, Box::new(persist));
    }

    /// See [`Transport::finalize_level`].
    pub(super) fn finalize_with(
        &self,
        level: u32,
        by: Finalizer,
        members: &[HostId],
        lost: &BTreeSet<HostId>,
    ) -> Result<(), UpgradeError> {
        let shared = &self.shared;
        let mut hosts: BTreeSet<_> = shared.registry.hosts().into_iter().chain(members.iter().copied()).collect();
        hosts.retain(|host| *host != shared.config.host_id && !lost.contains(host));
        shared.upgrade.finalize_with(level, by, &hosts, |host| self.peer_level(host))?;
        // Any frame carries the new level. This extra frame reaches the hosts that share no group with this host.
        for host in hosts {
            self.send(host, Lane::Control, &[HostMessage::Origins(Vec::new()).encode()]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_write_releases_the_poller_and_raises_the_level_only_when_it_ends() {
        let (upgrade, (release, hung)) = (Upgrade::default(), mpsc::channel());
        upgrade.attach(4, Box::new(move |_| hung.recv().map_err(io::Error::other)));
        for _ in 0..2 {
            let outcome = upgrade.finalize(5, Finalizer::Poller).map_err(|error| error.kind());
            assert_eq!((outcome, upgrade.level()), (Err(io::ErrorKind::TimedOut), 4));
        }
        release.send(()).expect("the write waits");
        drop(release);
        upgrade.writer.lock().take().expect("it was given up on").join().expect("it does not panic");
        assert_eq!(upgrade.level(), 5);
    }
}
