//! Maintenance requests: exporting and aborting snapshots, and compacting, pinning and reading logs.
//!
//! Checks:
//! - A successful export is complete and has the group's state at its index.
//! - Pinned entries stay readable until the lease ends, the replica stops or a leader's snapshot replaces the log.
//! - Compared replicas have the group's state at that index.
//! - Every request completes.

use crate::check::oracle::Oracle;
use crate::machines::in_memory::Ledger;
use crate::machines::on_disk;
use crate::workload::client::{Asked, Clients};
use crate::world::World;
use longboat_engine::{
    AdminRequest, Compacted, ConsistencyReport, EntryLimits, GroupShared, LogEntries, LogPin, LogRequest,
    SnapshotOptions, SnapshotOutcome,
};
use longboat_io::{Clock, SharedDisk};
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, Index, Time};
use longboat_rsm::snapshot::{SnapshotError, open_export};
use longboat_rsm::{DynMachine, MachineKind, Pending, RequestError, StopSignal, Typed};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

/// The maximum lease of a pin, in nanoseconds.
const LEASE_NANOS_MAX: u64 = 2_000_000_000;
/// The maximum distance of a pin behind the applied index, in entries.
const PINNED_BEHIND: u64 = 30;

/// A pending maintenance request.
#[derive(Debug)]
pub enum Kept {
    /// An export, and the last entry that had been applied anywhere when it was requested.
    Export(Pending<SnapshotOutcome>, Index),
    /// A compaction.
    Compact(Pending<Compacted>),
    /// A comparison of the group's replicas.
    Verify(Pending<ConsistencyReport>),
    /// A pin.
    Pin {
        /// The replica.
        shared: Arc<GroupShared>,
        /// When its lease ends.
        until: Time,
        /// The replica's count of installed snapshots when the pin was requested.
        installed: u64,
        /// The outcome.
        pending: Pending<LogPin>,
    },
    /// A read of pinned entries.
    Read {
        /// The pin, which is held until the read completes.
        pin: Arc<LogPin>,
        /// The replica.
        shared: Arc<GroupShared>,
        /// When the pin's lease ends.
        until: Time,
        /// The replica's count of installed snapshots when the pin was requested.
        installed: u64,
        /// The outcome.
        pending: Pending<LogEntries>,
    },
}

/// An export that was reported successful.
#[derive(Debug)]
pub(crate) struct Exported {
    pub(crate) host: HostId,
    group: GroupId,
    index: Index,
    dir: PathBuf,
    /// The export must include the entries through this index.
    floor: Index,
}

/// A pin that is held.
#[derive(Debug)]
pub(crate) struct Held {
    host: HostId,
    shared: Arc<GroupShared>,
    until: Time,
    installed: u64,
    pin: Arc<LogPin>,
}

impl Held {
    /// The host of the pinned replica.
    pub(crate) fn host(&self) -> HostId {
        self.host
    }
}

/// Whether a leader's snapshot has replaced the log but is not durable yet. Nothing else moves the log's start past the
/// applied index.
fn is_being_replaced(shared: &GroupShared) -> bool {
    let published = &shared.published;
    published.start().0 > published.applied().0
}

fn installed(shared: &GroupShared) -> u64 {
    shared.published.counters.installed.load(Ordering::Relaxed)
}

impl Clients {
    /// Polls a maintenance request. Returns whether it is still pending.
    pub(crate) fn look_kept(&mut self, host: HostId, group: GroupId, kept: &mut Kept, cx: &mut Context<'_>) -> bool {
        match kept {
            Kept::Export(pending, floor) => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(SnapshotOutcome::Exported { index, dir })) => {
                    self.outcomes.exports += 1;
                    self.exports.push(Exported { host, group, index, dir, floor: *floor });
                }
                Poll::Ready(Ok(other)) => self.violate(format!("group {group}: unexpected export result {other:?}")),
                Poll::Ready(Err(_)) => self.outcomes.errors += 1,
            },
            Kept::Compact(pending) => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(done) => match done {
                    Ok(_) => self.outcomes.compactions += 1,
                    Err(_) => self.outcomes.errors += 1,
                },
            },
            Kept::Verify(pending) => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(verdict)) => self.oracle.compared(group, &verdict),
                Poll::Ready(Err(_)) => self.outcomes.errors += 1,
            },
            Kept::Pin { shared, until, installed, pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(pin)) => {
                    let (shared, until, installed) = (Arc::clone(shared), *until, *installed);
                    self.held.push(Held { host, shared, until, installed, pin: Arc::new(pin) });
                }
                Poll::Ready(Err(_)) => self.outcomes.errors += 1,
            },
            Kept::Read { pin, shared, until, installed: before, pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(read) => {
                    let index = pin.index();
                    let is_replaced = installed(shared) != *before || is_being_replaced(shared);
                    let holds = shared.host.clock.now() < *until && !is_replaced;
                    let first = read.as_ref().map(|read| read.entries.first().map(|e| e.index));
                    match first {
                        Ok(Some(first)) if first == index => self.outcomes.pinned_reads += 1,
                        Err(RequestError::LogRange { .. }) if !holds || shared.refusal().is_some() => {}
                        Err(RequestError::LogRange { .. }) | Ok(_) => {
                            self.violate(format!(
                                "group {group} on host {host}: {index} is pinned and was read as {read:?}"
                            ));
                        }
                        Err(_) => self.outcomes.errors += 1,
                    }
                }
            },
        }
        false
    }

    /// Reads the entries of a random pin, or sometimes releases the pin.
    fn read_pinned(&mut self, rng: &mut Rng, now: Time, deadline: Time) {
        self.held.retain(|held| held.until > now && held.shared.refusal().is_none());
        if self.held.is_empty() {
            return;
        }
        let at = rng.below(self.held.len() as u64) as usize;
        if rng.chance(200) {
            self.held.swap_remove(at);
            return;
        }
        let held = &self.held[at];
        let (host, shared, pin) = (held.host, Arc::clone(&held.shared), Arc::clone(&held.pin));
        let (until, installed, limits) = (held.until, held.installed, EntryLimits { entries: 3, bytes: 1 << 16 });
        let range = pin.index()..Index(u64::MAX);
        if let Ok(pending) =
            shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Query(range, limits, reply)))
        {
            let group = shared.group;
            self.ask(host, group, Asked::Kept(Kept::Read { pin, shared, until, installed, pending }));
        }
    }
}

impl World {
    /// Makes one random maintenance request.
    pub(crate) fn keep(&mut self, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let now = self.around.clock.now();
        let group = shared.group;
        match self.operator.rng.below(6) {
            0 => self.export(host, shared, deadline),
            1 if self.operator.rng.chance(300) => {
                self.say(|_| format!("group {group} on host {host}: snapshots are aborted"));
                shared.abort_snapshots();
            }
            2 => {
                if let Ok(pending) =
                    shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Compact(None, reply)))
                {
                    self.clients.ask(host, group, Asked::Kept(Kept::Compact(pending)));
                }
            }
            3 => {
                let applied = shared.published.applied().0;
                let index = Index(applied.saturating_sub(self.operator.rng.below(PINNED_BEHIND)));
                if index.is_zero() {
                    return;
                }
                let until = now.plus_nanos(1 + self.operator.rng.below(LEASE_NANOS_MAX));
                let installed = installed(shared);
                self.say(|_| format!("group {group} on host {host}: the log is pinned at {index}"));
                let pinned = shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Pin(index, until, reply)));
                if let Ok(pending) = pinned {
                    let shared = Arc::clone(shared);
                    self.clients.ask(host, group, Asked::Kept(Kept::Pin { shared, until, installed, pending }));
                }
            }
            4 => {
                if let Ok(pending) = shared.enqueue_check(deadline) {
                    self.clients.ask(host, group, Asked::Kept(Kept::Verify(pending)));
                }
            }
            _ => self.clients.read_pinned(&mut self.operator.rng, now, deadline),
        }
    }

    fn export(&mut self, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let dir = format!("/data/exports/{}", self.operator.next_export());
        let disk = self.hosts[host.0 as usize - 1].disk.process();
        // Creating the directory fails on a full disk.
        if disk.create_dir_all(Path::new(&dir)).is_err() {
            return;
        }
        self.say(|_| format!("group {} on host {host}: export to {dir}", shared.group));
        let floor = self.around.oracle.last_applied(shared.group);
        if let Ok(pending) = shared.request_snapshot(SnapshotOptions::export_to(dir), deadline) {
            self.clients.ask(host, shared.group, Asked::Kept(Kept::Export(pending, floor)));
        }
    }

    /// Verifies and removes the exports that were reported since the last call.
    pub(crate) fn check_exports(&mut self) {
        for export in self.clients.take_exports() {
            let at = &self.hosts[export.host.0 as usize - 1];
            let (disk, oracle) = (at.disk.process(), &self.around.oracle);
            match check_export(&disk, oracle, self.around.swarm.ballast, &export) {
                Ok(()) => {}
                Err(SnapshotError::Io(_)) if at.disk_fails => {}
                Err(error) => oracle.violate(format!("{export:?}: {error}")),
            }
            let _ = disk.remove_dir_all(export.dir.parent().unwrap_or(&export.dir));
        }
    }
}

fn check_export(disk: &SharedDisk, oracle: &Oracle, ballast: usize, export: &Exported) -> Result<(), SnapshotError> {
    let Exported { host, group, index, dir, floor } = export;
    let (host, group, index) = (*host, *group, *index);
    if index < *floor {
        oracle.violate(format!("group {group}: the export at {index} lacks entry {floor}, which was applied before"));
    }
    let mut reader = open_export(disk, dir)?;
    let header = reader.header().clone();
    if (header.group, header.meta.pos.index) != (group, index) {
        oracle.violate(format!("group {group}: the export at {index} has the wrong header {header:?}"));
    }
    // The in-memory and concurrent state machines have the same snapshot format.
    let mut machine: Box<dyn DynMachine> = match header.kind {
        MachineKind::OnDisk => on_disk::empty(ballast),
        _ => Box::new(Typed::new(Ledger::new(ballast))),
    };
    let sessions = reader.sessions()?;
    let opened = machine.open(&StopSignal::default()).and_then(|_| machine.restore_sessions(&sessions));
    let recovered = opened.and_then(|()| machine.recover(&mut reader));
    reader.drain()?;
    match recovered {
        Ok(()) => oracle.at_rest(host, group, index, machine.state_hash()),
        Err(error) => oracle.violate(format!("group {group}: the export at {index} can't be recovered: {error}")),
    }
    Ok(())
}
