//! The calls about decommissions and tombstones, and the service that answers them on every host.
//!
//! Invariant: a change to the table of decommissioned hosts is durable before it is acknowledged or takes effect.

use super::marks::{FILE_BYTES_MAX, Marks};
use longboat_engine::calls::{CallError, Request, Service};
use longboat_engine::{HealthCause, HostHealth, HostShared, PeerFile};
use longboat_io::{Job, JobState, Spawner};
use longboat_logdb::OpenError as StoreError;
use longboat_raft::{GroupId, HostId, ReplicaId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The table of decommissioned hosts, in the data directory.
const FILE: &str = "decommissions";
/// The size limit of a call: room for the largest table.
const CALL_BYTES_MAX: usize = 4 << 20;
/// How long a host has to answer. A healthy but busy host must not count as down.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Like `CALL_TIMEOUT`, for a host whose disk has stalled. Such a host may be stuck in a write of the table.
const STALLED_TIMEOUT: Duration = Duration::from_secs(1);

/// A call, sent as JSON. The reply is a `Result<Answer, String>`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// Merges this table into the host's table.
    Exchange(Marks),
    /// Asks which of these replicas have a tombstone.
    Deleted(Vec<(GroupId, ReplicaId)>),
    /// Retires a host.
    Retire(HostId),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Answer {
    pub(crate) zone: Option<String>,
    /// A [`HostHealth`]. The field is untyped, so that a cause from a later release does not make the answer invalid.
    pub(crate) health: serde_json::Value,
    pub(crate) marks: Marks,
    pub(crate) deleted: Vec<(GroupId, ReplicaId)>,
}

/// Sends a call at once, and returns the future of its answer.
pub(crate) fn call(
    host: &HostShared,
    to: HostId,
    call: &Call,
) -> impl Future<Output = Result<Result<Answer, String>, CallError>> + use<> {
    let is_stalled = host.health_of(to) == HostHealth::Unfit(HealthCause::DiskStalled);
    call_within(host, to, call, if is_stalled { STALLED_TIMEOUT } else { CALL_TIMEOUT })
}

pub(super) fn call_within(
    host: &HostShared,
    to: HostId,
    call: &Call,
    timeout: Duration,
) -> impl Future<Output = Result<Result<Answer, String>, CallError>> + use<> {
    let payload = serde_json::to_vec(call).expect("a call has only integer keys");
    let pending = host.calls.call_watched(to, Service::Planner, payload.into(), timeout);
    async move { Ok(serde_json::from_slice(&pending.await?).unwrap_or_else(|error| Err(format!("invalid reply: {error}")))) }
}

/// Retires a host on the local host. The function may block.
type Retire = Box<dyn Fn(HostId) -> Result<(), String> + Send + Sync>;

/// Answers the calls of executors.
pub struct PlannerService {
    host: Arc<HostShared>,
    zone: Option<String>,
    file: PeerFile,
    /// Locked during a write.
    marks: Mutex<Marks>,
    retire: Retire,
}

impl PlannerService {
    /// Serves calls on `pool` until the host closes.
    ///
    /// # Errors
    /// Fails if the stored table is unreadable or corrupt.
    pub fn start(
        host: &Arc<HostShared>,
        file: PeerFile,
        pool: Arc<dyn Spawner>,
        zone: Option<String>,
        retire: Retire,
    ) -> Result<(), StoreError> {
        let marks = read_marks(&file)?;
        host.factories.refuse_new_replicas(marks.is_leaving(host.config.host));
        let service = Arc::new(Self { host: Arc::clone(host), zone, file, marks: Mutex::new(marks), retire });
        host.calls.serve(Service::Planner, move |request| {
            pool.spawn(Box::new(AnswerJob { service: Arc::clone(&service), request: Some(request) }));
        });
        Ok(())
    }

    fn answer(&self, payload: &[u8]) -> Result<Answer, String> {
        if payload.len() > CALL_BYTES_MAX {
            return Err(format!("the call is longer than {CALL_BYTES_MAX} bytes"));
        }
        match serde_json::from_slice(payload).map_err(|error| format!("invalid call: {error}"))? {
            Call::Exchange(theirs) => {
                let (marks, health) = (self.merge(&theirs)?, serde_json::json!(self.host.own_health()));
                Ok(Answer { zone: self.zone.clone(), health, marks, ..Answer::default() })
            }
            Call::Deleted(mut deleted) => {
                let stored = |group| self.host.registry.stored(group);
                deleted.retain(|(group, replica)| stored(*group).is_some_and(|s| s.bootstrap.gone.contains(replica)));
                Ok(Answer { deleted, ..Answer::default() })
            }
            Call::Retire(host) => (self.retire)(host).map(|()| Answer::default()),
        }
    }

    fn merge(&self, theirs: &Marks) -> Result<Marks, String> {
        let mut marks = self.marks.lock();
        let mut merged = marks.clone();
        merged.merge(theirs);
        if merged != *marks {
            let written = self.file.write(FILE, &merged.encode()?);
            written.map_err(|error| format!("cannot write {}: {error}", self.file.path(FILE).display()))?;
            self.host.factories.refuse_new_replicas(merged.is_leaving(self.host.config.host));
            marks.clone_from(&merged);
        }
        Ok(merged)
    }
}

impl std::fmt::Debug for PlannerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlannerService").finish_non_exhaustive()
    }
}

struct AnswerJob {
    service: Arc<PlannerService>,
    request: Option<Request>,
}

impl Job for AnswerJob {
    fn step(&mut self, _budget: usize) -> JobState {
        if let Some(request) = self.request.take() {
            let answer = self.service.answer(request.payload());
            request.reply(serde_json::to_vec(&answer).expect("an answer has only integer keys").into());
        }
        JobState::Done
    }
}

/// Reads the stored table of decommissions.
///
/// # Errors
/// If the table is unreadable or corrupt.
pub fn verify_marks(file: &PeerFile) -> Result<(), StoreError> {
    read_marks(file).map(drop)
}

/// Reads the stored table, which is empty if there is no file.
fn read_marks(file: &PeerFile) -> Result<Marks, StoreError> {
    let path = file.path(FILE);
    let marks = match file.read_bytes(FILE, FILE_BYTES_MAX as u64) {
        Ok(bytes) => bytes.map_or_else(|| Some(Marks::default()), |bytes| Marks::decode(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
        Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())).into()),
    };
    let remedy = "is corrupt or has an unknown version; delete it, and the next rebalance copies it from another host";
    marks.ok_or_else(|| StoreError::Corrupt(format!("{} {remedy}", path.display())))
}
