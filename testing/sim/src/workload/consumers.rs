//! Change stream consumers, each checked against the commands that the oracle saw applied.
//!
//! A consumer runs on any host, and dies with it. Its successor starts on another host from the replicated cursor.
//!
//! Invariant: this draws only from its own generator, and only for seeds from [`FIRST_SEED`] on, so that regression
//! seeds keep their behaviour.

use crate::check::oracle::Oracle;
use crate::machines::in_memory::{Add, serial_of};
use crate::swarm::Swarm;
use crate::world::World;
use longboat::{ChangeKind, ChangeStream, Cursor, CursorCall, CursorInfo, CursorOptions, Gap, StreamError};
use longboat_engine::HostShared;
use longboat_raft::{GroupId, HostId, Index, Rng, Time};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The first seed that may have consumers.
pub const FIRST_SEED: u64 = 2_000_000;
/// The name of every consumer's cursor.
const NAME: &str = "feed";
/// The time between two turns of the consumers.
const TURN_NANOS: u64 = 20_000_000;
/// The timeout of a consumer's calls. None is in flight twice this long after the consumer has stopped.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of groups with a consumer in one run.
const GROUPS_MAX: usize = 3;
/// The two limits on a cursor's lag, in bytes. A consumer can exceed the first during a fault, and never exceeds the
/// second.
const BOUNDS: [u64; 2] = [16 << 10, 128 << 20];

impl Swarm {
    /// Adds consumers to a third of the short runs from [`FIRST_SEED`] on.
    pub(crate) fn draw_consumers(&mut self, seed: u64) {
        let mut rng = Rng::new(seed.rotate_left(20) ^ 0xC0_45E4);
        self.consumers = (seed >= FIRST_SEED && rng.chance(333) && !self.is_long).then(|| rng.next());
    }
}

/// The consumers of a run.
pub(crate) struct Consumers {
    rng: Rng,
    /// When the consumers next take a turn.
    pub(crate) next: Time,
    all: Vec<Consumer>,
}

impl Consumers {
    pub(crate) fn new(swarm: &Swarm, now: Time) -> Self {
        let mut rng = Rng::new(swarm.consumers.unwrap_or_default());
        let groups = swarm.groups.iter().take(if swarm.consumers.is_some() { GROUPS_MAX } else { 0 });
        let all: Vec<_> = groups.map(|g| Consumer::new(g.0, BOUNDS[usize::from(rng.chance(800))])).collect();
        Self { rng, next: if all.is_empty() { Time(u64::MAX) } else { now }, all }
    }

    /// Stops the consumers' processes, keeping their positions for the final check.
    pub(crate) fn stop(&mut self) {
        self.next = Time(u64::MAX);
        self.all.iter_mut().for_each(Consumer::crash);
    }

    /// The number of commands that the consumers have received.
    pub(crate) fn received(&self) -> u64 {
        self.all.iter().map(|consumer| consumer.received).sum()
    }
}

/// The consumer of one group, across its restarts.
pub(crate) struct Consumer {
    group: GroupId,
    lag_bytes_max: u64,
    process: Option<Process>,
    /// The position that the cursor is known to have reached; `None` until it is known to exist.
    acked: Option<Index>,
    /// The furthest position that any of its processes has received.
    furthest: Index,
    has_expired: bool,
    /// The number of commands received, including repetitions after a restart.
    pub(crate) received: u64,
    /// The number of timeouts that its streams have reported.
    pub(crate) timeouts: u64,
}

struct Process {
    host: Arc<HostShared>,
    creation: Option<CursorCall<CursorInfo>>,
    stream: ChangeStream<Add>,
    /// The last position of this stream; `None` if it is about to continue at the cursor.
    last: Option<Index>,
    ack: Option<(CursorCall<()>, Index)>,
}

fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

impl Consumer {
    pub(crate) fn new(group: GroupId, lag_bytes_max: u64) -> Self {
        let (furthest, received, timeouts) = (Index::ZERO, 0, 0);
        Self { group, lag_bytes_max, process: None, acked: None, furthest, has_expired: false, received, timeouts }
    }

    /// Starts a process on `host`, if the host runs. Like an application, the process first creates its cursor.
    pub(crate) fn start(&mut self, world: &World, host: HostId) {
        self.process = world.node(host).map(|node| {
            let shared = Arc::clone(node.host());
            let cursor = Cursor::at(node.rpc(), self.group, NAME).expect("a valid name");
            let creation = cursor.create(CursorOptions::default().with_lag_bytes_max(self.lag_bytes_max), TIMEOUT);
            Process { host: shared, creation: Some(creation), stream: cursor.changes(TIMEOUT), last: None, ack: None }
        });
    }

    pub(crate) fn crash(&mut self) {
        self.process = None;
    }

    /// Whether the consumer's process runs on a live host.
    pub(crate) fn is_running(&self, world: &World) -> bool {
        let is_live =
            |host: &Arc<HostShared>| world.host_shared(host.config.host).is_some_and(|h| Arc::ptr_eq(&h, host));
        self.process.as_ref().is_some_and(|process| is_live(&process.host))
    }

    /// Whether the consumer has received every command that was applied since its cursor was created.
    pub(crate) fn is_current(&self, oracle: &Oracle) -> bool {
        self.acked.is_some() && oracle.next_command(self.group, self.furthest).is_none()
    }

    /// Whether the cursor is known to have passed everything received.
    pub(crate) fn has_acked(&self) -> bool {
        self.acked == Some(self.furthest)
    }

    /// Takes what its process has received, and acknowledges it if `acks`.
    pub(crate) fn turn(&mut self, oracle: &Oracle, acks: bool) {
        let Some(mut process) = self.process.take() else { return };
        match self.drive(&mut process, oracle, acks) {
            Ok(()) => self.process = Some(process),
            Err(Failure::Stream(StreamError::Gap(Gap { resume: None, .. }))) if self.lag_bytes_max < BOUNDS[1] => {
                self.has_expired = true;
            }
            Err(Failure::Stream(StreamError::Timeout { .. } | StreamError::UnknownGroup(_) | StreamError::Closed)) => {}
            Err(Failure::Stream(error)) => oracle.violate(format!("a consumer failed: {error}")),
            Err(Failure::Wrong(what)) => oracle.violate(format!("group {}: the change stream {what}", self.group)),
        }
    }

    fn drive(&mut self, process: &mut Process, oracle: &Oracle, acks: bool) -> Result<(), Failure> {
        if let Some(creation) = &mut process.creation {
            let Some(created) = poll(Pin::new(creation)) else { return Ok(()) };
            let position = created?.position.index;
            if self.acked.is_none() {
                (self.acked, self.furthest) = (Some(position), position);
            }
            self.check_cursor(position)?;
            process.creation = None;
        }
        if let Some((call, through)) = &mut process.ack
            && let Some(acked) = poll(Pin::new(call))
        {
            acked?;
            self.acked = self.acked.max(Some(*through));
            process.ack = None;
        }
        while let Some(item) = poll(pin!(process.stream.recv())).flatten() {
            match item {
                Ok(change) => {
                    let index = change.position.index;
                    if let ChangeKind::Command(add) = change.kind {
                        self.check_command(oracle, process.last, (index, add.serial))?;
                        self.received += 1;
                    }
                    (process.last, self.furthest) = (Some(index), self.furthest.max(index));
                }
                Err(StreamError::Timeout { .. }) => self.timeouts += 1,
                // The cursor has jumped ahead, because an acknowledgement from an earlier consumer process was
                // committed late.
                Err(StreamError::Gap(Gap { resume: Some(resume), .. })) => {
                    self.check_cursor(resume.index)?;
                    process.last = None;
                }
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(last) = process.last.filter(|&last| acks && process.ack.is_none() && Some(last) > self.acked) {
            process.ack = Some((process.stream.ack(), last));
        }
        Ok(())
    }

    /// A cursor never goes back.
    fn check_cursor(&self, position: Index) -> Result<(), Failure> {
        if Some(position) < self.acked {
            return Err(Failure::Wrong(format!(
                "has its cursor at {position}, after {:?} was acknowledged",
                self.acked
            )));
        }
        Ok(())
    }

    fn check_command(&self, oracle: &Oracle, last: Option<Index>, got: (Index, u64)) -> Result<(), Failure> {
        // A new stream may start anywhere between the last position known to be acknowledged and the furthest position
        // delivered.
        let after = last.unwrap_or(got.0.prev().min(self.furthest));
        let expected = oracle.next_command(self.group, after);
        if expected != Some(got) || (last.is_none() && Some(got.0) <= self.acked) {
            let acked = self.acked;
            return Err(Failure::Wrong(format!(
                "yields {got:?} after {after}, not {expected:?}; acknowledged: {acked:?}"
            )));
        }
        Ok(())
    }

    /// Checks that every replica of an idle group could serve all commands that were not received.
    pub(crate) fn check_replicas(&self, world: &World) -> Result<(), String> {
        let (oracle, mut lists) = (&world.around.oracle, Vec::new());
        let replicas = world.hosts_of(self.group).into_iter().filter_map(|host| world.replica(host, self.group));
        for replica in replicas.filter(|replica| !replica.witness) {
            let cursors = replica.cursors();
            let list = cursors.as_ref().map(|cursors| cursors.list()).unwrap_or_default();
            let (id, cursor) = (replica.replica, list.first().cloned());
            lists.push(list);
            let (Some(cursors), Some(cursor)) = (cursors, cursor) else {
                self.acked.map_or(Ok(()), |_| Err(format!("replica {id} has lost the cursor")))?;
                continue;
            };
            let skips = self.acked.is_some()
                && oracle
                    .next_command(self.group, self.furthest)
                    .is_some_and(|(next, _)| next <= cursor.position.index);
            if skips || Some(cursor.position.index) < self.acked || (cursor.expired && self.lag_bytes_max == BOUNDS[1])
            {
                return Err(format!(
                    "replica {id} has {cursor:?}; the consumer has received through {}",
                    self.furthest
                ));
            }
            let (mut last, mut after, mut epoch) = (cursor.position.index, cursor.position, cursor.position.epoch);
            while let Some(page) = cursors.read(NAME, Some(after), usize::MAX).ok().filter(|page| page.next != after) {
                for (position, kind) in page.changes {
                    match kind {
                        ChangeKind::Command(bytes) => {
                            if oracle.next_command(self.group, last) != Some(position.index).zip(serial_of(&bytes)) {
                                return Err(format!("replica {id} has a wrong change at {position}, after {last}"));
                            }
                            last = position.index;
                        }
                        ChangeKind::NewEpoch => epoch = position.epoch,
                        _ => {}
                    }
                }
                after = page.next;
            }
            if !cursor.expired && (oracle.next_command(self.group, last).is_some() || epoch != replica.epoch()) {
                return Err(format!("replica {id} has no changes after {last} in epoch {epoch}"));
            }
        }
        if lists.iter().all(|list| *list == lists[0]) { Ok(()) } else { Err(format!("the cursors differ: {lists:?}")) }
    }
}

enum Failure {
    Stream(StreamError),
    Wrong(String),
}

impl From<StreamError> for Failure {
    fn from(error: StreamError) -> Self {
        Self::Stream(error)
    }
}

impl World {
    /// The cluster layer of `host`, if the host runs.
    pub(crate) fn node(&self, host: HostId) -> Option<Arc<longboat_cluster::Node>> {
        self.hosts[host.0 as usize - 1].incarnation.as_ref().map(|incarnation| Arc::clone(&incarnation.node))
    }

    fn host_shared(&self, host: HostId) -> Option<Arc<HostShared>> {
        self.hosts[host.0 as usize - 1].incarnation.as_ref().map(|incarnation| Arc::clone(&incarnation.host.shared))
    }

    /// Gives each consumer a turn, and now and then moves one to another host.
    pub(crate) fn consume(&mut self, now: Time) {
        self.consumers.next = now.plus_nanos(TURN_NANOS);
        let mut all = std::mem::take(&mut self.consumers.all);
        for consumer in all.iter_mut().filter(|consumer| !consumer.has_expired) {
            if !consumer.is_running(self) || self.consumers.rng.chance(10) {
                let host = self.consumers.rng.pick(&self.hosts).id;
                consumer.start(self, host);
            }
            consumer.turn(&self.around.oracle, self.consumers.rng.chance(100));
        }
        self.consumers.all = all;
    }

    /// Lets the calls of stopped consumers end, so that they add no entries later.
    pub(crate) fn wait_for_consumers(&mut self) {
        if !self.consumers.all.is_empty() {
            self.run_until(self.now().plus_nanos(2 * TIMEOUT.as_nanos() as u64), |_| false);
        }
    }

    /// Checks the cursors after the cluster has converged.
    pub(crate) fn check_cursors(&self) {
        for consumer in &self.consumers.all {
            if let Err(what) = consumer.check_replicas(self) {
                self.around.oracle.violate(format!("group {}: {what}", consumer.group));
            }
        }
    }
}
