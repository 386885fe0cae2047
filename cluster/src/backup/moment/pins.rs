//! A host's part in a consistent backup: it pauses new commands (a *hold*), and pins the state of its replicas.
//!
//! Invariant: the pins of a moment are released when its coordinator ends the moment or stops renewing it.

use super::protocol::{End, HOLD_LEASE, Hold, Keep, Listing, Outcome, Pin, PinnedSpan, Renew, Row};
use super::saves::{self, Save};
use crate::Node;
use crate::backup::exports::ExportSpec;
use crate::backup::service::Token;
use crate::backup::wait::{RETRY_DELAY, TICK};
use crate::backup::{SkipCause, SkippedGroup, barrier};
use futures_lite::future::or;
use longboat_engine::{GroupShared, HostShared, StatePin};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, Index, Time, plant};
use longboat_rsm::snapshot::export_path;
use longboat_rsm::{MachineKind, Pending, RequestError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The most moments for which a host has pins.
const MOMENTS_MAX: usize = 16;
/// How long a new write pause waits for the commands that are already in flight. This wait makes it less likely that a
/// group changes during the proof of the moment.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(100);

/// The pins of one host, by moment.
#[derive(Default)]
pub(in crate::backup) struct Pins {
    /// Where paused state machines are saved.
    spool: OnceLock<(SharedDisk, PathBuf)>,
    moments: Mutex<BTreeMap<Token, Arc<Session>>>,
}

/// The pins of one moment.
pub(super) struct Session {
    pub(super) disk: SharedDisk,
    pub(super) dir: PathBuf,
    pub(super) state: Mutex<SessionState>,
}

#[derive(Default)]
pub(super) struct SessionState {
    expires: Time,
    round: u32,
    /// The free disk space when pins were first kept, or zero if that is unknown.
    free_bytes_when_kept: Option<u64>,
    pub(super) pins: BTreeMap<GroupId, (Arc<StatePin>, Save)>,
    /// The groups that their pins have paused, and the number of tasks that save them.
    pub(super) paused: VecDeque<GroupId>,
    pub(super) savers: usize,
}

/// Where the export of a pin is.
pub(in crate::backup) enum Exported {
    /// The export is in the directory that was requested.
    AsRequested(Index),
    /// The export is in this directory of the host, because the group changed before the request arrived.
    Earlier(Index, PathBuf),
}

/// The replica states that running backups preserve on a host until they are exported.
#[derive(Clone, Copy, Debug, Default)]
pub struct PinStats {
    /// The number of backups that have captured their groups' states, and are exporting them.
    pub moments: u64,
    /// The number of replicas whose captured state is being preserved, as a point-in-time view or as a file.
    pub replicas: u64,
    /// By how much the free disk space has shrunk since the oldest of these backups captured its groups' states.
    pub kept_bytes: u64,
}

impl Node {
    /// What the running backups keep on this host.
    pub fn pin_stats(&self) -> PinStats {
        let sessions = Vec::from_iter(self.extension_state::<Pins>().moments.lock().values().cloned());
        let free_bytes = self.host().budgets.disk_free_bytes().unwrap_or(u64::MAX);
        let mut stats = PinStats::default();
        for session in sessions {
            let state = session.state.lock();
            let Some(free_before) = state.free_bytes_when_kept else { continue };
            let kept = state.pins.values().filter(|(pin, save)| pin.is_captured() || matches!(save, Save::Done(Ok(_))));
            stats.moments += 1;
            stats.replicas += kept.count() as u64;
            stats.kept_bytes = stats.kept_bytes.max(free_before.saturating_sub(free_bytes));
        }
        stats
    }
}

/// Answers the calls of coordinators. Paused state machines are saved below `dir`.
pub(in crate::backup) fn serve(node: &Arc<Node>, disk: SharedDisk, dir: PathBuf) {
    node.extension_state::<Pins>().spool.get_or_init(|| (disk, dir));
    node.serve(|node: Arc<Node>, request: Pin, _| async move {
        let session = Pins::open(&node, request.moment)?;
        Ok(session.pin(&node, request).await)
    });
    node.serve(|node, request: Hold, _| hold(node, request));
    node.serve(|node: Arc<Node>, request: Keep, _| {
        ready(Pins::find(&node, request.moment).map(|session| session.keep(&node, request)).unwrap_or_default())
    });
    node.serve(|node: Arc<Node>, Renew { moment, exported }, _| async move {
        if let Some(session) = Pins::find(&node, moment) {
            session.state.lock().expires = node.rpc().after(node.timing().lock_lease);
            session.release(&node, |group| exported.binary_search(group).is_ok()).await;
        }
    });
    node.serve(|node: Arc<Node>, End(moment), _| {
        Pins::find(&node, moment).inspect(|session| session.state.lock().expires = Time::ZERO);
        ready(())
    });
}

/// Begins, renews or ends a pause of new commands. For a new pause, the future waits for the commands that local
/// leaders have already appended.
fn hold(node: Arc<Node>, Hold { moment, groups, duration }: Hold) -> impl Future<Output = ()> {
    let host = node.host();
    let is_new = host.hold_commands(moment, groups, node.rpc().after(duration.min(HOLD_LEASE)));
    let replicas = if is_new { running(host) } else { Vec::new() };
    let is_writing = |replica: &&Arc<GroupShared>| {
        leads(replica)
            && replica.published.commit() < replica.published.last()
            && host.holds_commands(replica.group, node.rpc().now())
    };
    let deadline = node.rpc().after(SETTLE_TIMEOUT);
    let wait = |replica: &Arc<GroupShared>| replica.enqueue_wait(replica.published.last(), deadline).ok();
    let waits = Vec::from_iter(replicas.iter().filter(is_writing).filter_map(wait));
    async move {
        for wait in waits {
            drop(wait.await);
        }
    }
}

/// The running replicas in the order of their groups, so that a simulated run can be repeated.
fn running(host: &HostShared) -> Vec<Arc<GroupShared>> {
    let mut replicas = host.registry.running();
    replicas.sort_by_key(|replica| replica.group);
    replicas
}

fn leads(replica: &GroupShared) -> bool {
    replica.leader().is_some_and(|(_, leader)| leader == replica.replica)
}

impl Pins {
    fn find(node: &Node, moment: Token) -> Option<Arc<Session>> {
        node.extension_state::<Self>().moments.lock().get(&moment).cloned()
    }

    /// Finds or begins the session of a moment.
    fn open(node: &Arc<Node>, moment: Token) -> Result<Arc<Session>, String> {
        let pins = node.extension_state::<Self>();
        let mut moments = pins.moments.lock();
        if let Some(session) = moments.get(&moment) {
            return Ok(Arc::clone(session));
        } else if moments.len() >= MOMENTS_MAX {
            return Err(format!("{MOMENTS_MAX} other backups are running"));
        }
        let (disk, dir) = pins.spool.get().expect("the spool is set before calls are served");
        let state = SessionState { expires: node.rpc().after(node.timing().lock_lease), ..SessionState::default() };
        let dir = dir.join(format!("moment-{moment:016x}"));
        let session = Arc::new(Session { disk: Arc::clone(disk), dir, state: Mutex::new(state) });
        moments.insert(moment, Arc::clone(&session));
        drop(moments);
        node.spawn(Arc::clone(&session).watch(Arc::clone(node), moment));
        Ok(session)
    }

    /// Exports the host's pin of a group to `dir`, unless the pin has been saved already.
    pub(in crate::backup) async fn export(
        node: &Node,
        spec: ExportSpec,
        span: PinnedSpan,
        dir: &Path,
        cancelled: &AtomicBool,
    ) -> Result<Exported, SkippedGroup> {
        let failed = |reason: String| SkippedGroup::new(spec.group, SkipCause::ExportFailed, reason);
        let missing = || failed("the pinned state is lost: the host has restarted, or the pin has expired".to_owned());
        let session = Self::find(node, span.moment).ok_or_else(missing)?;
        let deadline = node.rpc().after(spec.timeout);
        let given_up = async {
            while !cancelled.load(Ordering::Relaxed) && node.rpc().now() < deadline && node.sleep(TICK).await.is_ok() {}
            match node.rpc().now() < deadline {
                true => Err(failed("the export was cancelled".to_owned())),
                false => Err(failed(format!("the export has timed out after {:?}", spec.timeout))),
            }
        };
        let exported = async {
            let pin = loop {
                match session.claim(spec.group, span).ok_or_else(missing)? {
                    (pin, Save::None | Save::Queued) => break pin,
                    (_, Save::Done(saved)) => {
                        return Ok(Exported::Earlier(saved.map_err(failed)?, session.dir.clone()));
                    }
                    (_, Save::Running) => node.sleep(4 * RETRY_DELAY).await.map_err(|it| failed(it.to_string()))?,
                }
            };
            let outcome = pin.export(dir.to_owned()).await.map_err(|error| pin.loss().unwrap_or(error));
            let describe = |error| failed(format!("cannot export to {}: {error}", dir.display()));
            outcome.map(Exported::AsRequested).map_err(describe)
        };
        let outcome = or(exported, given_up).await;
        if outcome.is_err() {
            // Stops the export.
            session.release(node, |group| *group == spec.group).await;
        }
        outcome
    }
}

/// The work on one replica within a round.
enum Step {
    Done(Outcome),
    /// The replica has applied this read index, and is being pinned.
    Pinning(Index, Pending<Arc<StatePin>>),
}

impl Session {
    async fn pin(&self, node: &Node, Pin { round, groups, patience, .. }: Pin) -> Listing {
        let host = node.host();
        self.begin_round(round);
        let deadline = node.rpc().after(patience);
        let replicas = groups.iter().filter_map(|group| host.group(*group)).filter(|replica| !replica.witness);
        let reads = Vec::from_iter(replicas.map(|replica| (self.read_index(&replica, deadline), replica)));
        let mut steps = Vec::with_capacity(reads.len());
        for (read, replica) in reads {
            let step = match async { read?.await }.await {
                // Test the existing pin only after the read index is applied. If the pin is still current then, the
                // state has not changed up to that index.
                Ok(through) => match self.current_pin(&replica) {
                    Some(index) => Step::Done(Outcome::Pinned { index, through: through.max(index) }),
                    None => Step::Pinning(through, replica.pin_state()),
                },
                Err(error) => Step::Done(failure(replica.group, &error)),
            };
            steps.push((replica, step));
        }
        let mut rows = Vec::with_capacity(steps.len());
        for (replica, step) in steps {
            let outcome = match step {
                Step::Done(outcome) => outcome,
                Step::Pinning(through, pinning) => self.add_pin(replica.group, round, through, pinning.await),
            };
            rows.push(Row {
                group: replica.group,
                history: replica.history().0,
                state: replica.descriptor().map(|descriptor| descriptor.state),
                leads: leads(&replica),
                has_views: replica.machine.kind() != MachineKind::Exclusive,
                outcome,
            });
        }
        // List the other replicas after pinning, so that the list includes the child of every split in the pinned
        // states.
        let running = running(host).into_iter().filter(|replica| !replica.is_closed());
        let others =
            running.filter(|it| groups.binary_search(&it.group).is_err() && !host.factories.is_catalog(it.group));
        Listing { rows, others: others.map(|replica| (replica.group, replica.history().0)).collect() }
    }

    fn begin_round(&self, round: u32) {
        let mut state = self.state.lock();
        state.round = state.round.max(round);
    }

    fn read_index(&self, replica: &GroupShared, deadline: Time) -> Result<Pending<Index>, RequestError> {
        if plant::is("second-read-index-skipped") && self.state.lock().pins.contains_key(&replica.group) {
            return replica.enqueue_wait(Index::ZERO, deadline);
        }
        replica.enqueue_quorum_read(deadline)
    }

    /// The index of the replica's pin, if the replica has not changed since.
    fn current_pin(&self, replica: &GroupShared) -> Option<Index> {
        let state = self.state.lock();
        let (pin, _) = state.pins.get(&replica.group)?;
        (pin.is_of(replica) && pin.is_current()).then(|| pin.index())
    }

    fn add_pin(&self, group: GroupId, round: u32, through: Index, pin: Result<Arc<StatePin>, RequestError>) -> Outcome {
        let pin = match pin {
            Ok(pin) if pin.index() >= through => pin,
            // The replica has fallen back to an older snapshot since its read.
            Ok(_) | Err(RequestError::Busy) => return Outcome::Busy,
            Err(error) => return failure(group, &error),
        };
        let index = pin.index();
        let mut state = self.state.lock();
        if round < state.round {
            return Outcome::Busy;
        }
        let replaced = state.pins.insert(group, (pin, Save::None));
        drop(state);
        replaced.inspect(|(pin, _)| pin.release());
        Outcome::Pinned { index, through: index }
    }

    fn keep(self: &Arc<Self>, node: &Arc<Node>, Keep { round, pins, .. }: Keep) -> Vec<GroupId> {
        self.begin_round(round);
        let mut state = self.state.lock();
        state.free_bytes_when_kept.get_or_insert_with(|| node.host().budgets.disk_free_bytes().unwrap_or(0));
        let find =
            |(group, index)| Some((group, Arc::clone(&state.pins.get(&group).filter(|it| it.0.index() == index)?.0)));
        let found = Vec::from_iter(pins.into_iter().filter_map(find));
        drop(state);
        let kept = found.into_iter().filter(|(group, pin)| pin.keep(saves::on_pause(node, self, *group)));
        kept.map(|(group, _)| group).collect()
    }

    /// The group's pin if it is within `span`, and how far it has been saved. A save that has not begun is left to the
    /// caller.
    fn claim(&self, group: GroupId, span: PinnedSpan) -> Option<(Arc<StatePin>, Save)> {
        let mut state = self.state.lock();
        let (pin, save) =
            state.pins.get_mut(&group).filter(|(pin, _)| span.contains(pin.history().epoch(), pin.index()))?;
        let before = save.clone();
        if matches!(save, Save::None | Save::Queued) {
            *save = Save::Done(Err("the pin has been exported already".to_owned()));
        }
        Some((Arc::clone(pin), before))
    }

    /// Releases some pins, and deletes their saves. The pool does that work, since it drops the application's views.
    async fn release(&self, node: &Node, is_chosen: impl Fn(&GroupId) -> bool) {
        let released = Vec::from_iter(self.state.lock().pins.extract_if(.., |group, _| is_chosen(group)));
        if released.is_empty() {
            return;
        }
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        let release = move || {
            for (group, (pin, save)) in released {
                pin.release();
                if let Save::Done(Ok(index)) = save {
                    // A failure is ignored, because the session removes its whole directory when it ends.
                    drop(disk.remove_dir_all(&export_path(&dir, group, index)));
                }
            }
        };
        // A closed pool drops the pins, which releases them too.
        drop(node.on_pool(release).await);
    }

    /// Runs until the session ends. Meanwhile it keeps the pins from filling the disk.
    async fn watch(self: Arc<Self>, node: Arc<Node>, moment: Token) {
        while node.sleep(TICK).await.is_ok() && node.rpc().now() < self.state.lock().expires {
            if node.host().budgets.disk().needs_reclaim() {
                let free_bytes = node.host().budgets.disk_free_bytes().unwrap_or(u64::MAX);
                let pins = Vec::from_iter(self.state.lock().pins.values().map(|(pin, _)| Arc::clone(pin)));
                drop(node.on_pool(move || pins.iter().for_each(|pin| pin.yield_space(free_bytes))).await);
            }
        }
        self.begin_round(u32::MAX);
        self.release(&node, |_| true).await;
        while self.state.lock().savers > 0 && node.sleep(TICK).await.is_ok() {}
        let session = Arc::clone(&self);
        if let Ok(Err(error)) = node.on_pool(move || session.disk.remove_dir_all(&session.dir)).await {
            tracing::debug!(%error, "cannot remove the saved pins of a backup");
        }
        node.extension_state::<Pins>().moments.lock().remove(&moment);
    }
}

fn failure(group: GroupId, error: &RequestError) -> Outcome {
    Outcome::Failed(Box::new(barrier::failed(group, error)))
}
