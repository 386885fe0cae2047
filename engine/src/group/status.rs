//! The status of replicas that no step worker reports on: replicas that are stopped, failed, quarantined or not loaded.

use crate::group::GroupShared;
use crate::status::problem::{Diagnosis, Problem};
use crate::status::{GroupSummary, ReplicaRole, ReplicaStatus};
use longboat_logdb::{GroupState, REPLICA_NOT_KNOWN};
use longboat_raft::{Index, ReplicaId, ReplicaKind};
use longboat_rsm::RequestError;

/// Why a replica stopped by itself, and its last status.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) status: ReplicaStatus,
    /// The error that requests to the replica get.
    pub(crate) error: RequestError,
}

impl Failure {
    pub(crate) fn of(shared: &GroupShared) -> Self {
        Self { status: shared.published_status(), error: shared.refusal().unwrap_or(RequestError::Stopped) }
    }

    /// The failure of a replica that is about to be unloaded after an invariant violation.
    pub(crate) fn quarantined(shared: &GroupShared, violation: &str) -> Self {
        let cause = format!("it was stopped by an invariant violation: {violation}");
        let mut status = shared.published_status().with(Some(Diagnosis::new(Problem::Quarantined, cause)));
        status.summary = GroupSummary { role: ReplicaRole::Stopped, leader: None, leaderless: false, ..status.summary };
        Self { status, error: RequestError::Stopped }
    }
}

impl GroupShared {
    /// The status according to the published fields alone. It lacks what only the step worker knows about the other
    /// members.
    pub(crate) fn published_status(&self) -> ReplicaStatus {
        let (published, refusal) = (&self.published, self.refusal());
        let leader = self.leader().map(|(_, leader)| leader).filter(|_| refusal.is_none());
        let role = match leader {
            _ if refusal.is_some() => ReplicaRole::Stopped,
            Some(leader) if leader == self.replica => ReplicaRole::Leader,
            _ => ReplicaRole::following_as(self.membership().kind(self.replica)),
        };
        let summary = GroupSummary {
            group: self.group,
            replica: self.replica,
            role,
            leader,
            term: published.term(),
            commit: published.commit(),
            applied: published.applied(),
            quiesced: false,
            lag: 0,
            leaderless: leader.is_none() && refusal.is_none(),
            under_replicated: false,
            problem: None,
        };
        let status = ReplicaStatus::new(summary, published.start(), published.last(), published.snapshot());
        status.with(refusal.and_then(diagnose))
    }
}

/// The diagnosis of a replica that refuses requests with `error`. There is none if it stopped on request, was removed,
/// or its host failed: see [`ReplicaStatus::with_host_failure`].
fn diagnose(error: RequestError) -> Option<Diagnosis> {
    let (problem, cause) = match &error {
        RequestError::MachineFailed { .. } => (Problem::MachineFailed, error.to_string()),
        RequestError::OriginMismatch => {
            (Problem::OriginMismatch, "it was created from other members or another export than its peers".to_owned())
        }
        RequestError::Superseded => (
            Problem::Superseded,
            "a restore or a recovery moved the group to a later epoch without this replica".to_owned(),
        ),
        _ => return None,
    };
    Some(Diagnosis::new(problem, cause))
}

impl ReplicaStatus {
    /// A status without followers and diagnoses, of a log that begins after `start`.
    pub(crate) fn new(summary: GroupSummary, start: Index, last_index: Index, snapshot_index: Index) -> Self {
        let (followers, diagnoses) = Default::default();
        Self { summary, first_index: start.next(), last_index, snapshot_index, followers, diagnoses }
    }

    /// The status of a replica that is stored on this host but is not running.
    pub(crate) fn stored(state: &GroupState) -> Self {
        let snapshot = state.snapshot.as_ref().map_or(Index::ZERO, |record| record.meta.pos.index);
        let summary = GroupSummary {
            group: state.group,
            replica: Some(state.bootstrap.replica).filter(|id| *id != REPLICA_NOT_KNOWN).unwrap_or(ReplicaId::ZERO),
            role: ReplicaRole::Stopped,
            leader: None,
            term: state.hard_state.term,
            commit: state.hard_state.commit.max(snapshot),
            applied: snapshot,
            quiesced: false,
            lag: 0,
            leaderless: false,
            under_replicated: false,
            problem: None,
        };
        let corrupt = state.quarantined.map(|record| Diagnosis {
            remedy: "run `longboat remove-data GROUP --yes`, then `longboat repair HOST`; if its replica ID is lost, use another host",
            ..Diagnosis::new(Problem::Quarantined, format!("its part of journal record {record} is corrupt"))
        });
        Self::new(summary, state.start.index, state.last.index, snapshot).with(corrupt)
    }

    /// Puts the host's failure, if any, before the replica's own problem. The replica's problem may be only a symptom,
    /// and its remedy needs a working host.
    pub(crate) fn with_host_failure(mut self, reason: Option<String>) -> Self {
        if let Some(reason) = reason {
            self.summary.problem = Some(Problem::HostFailed);
            self.diagnoses.insert(0, Diagnosis::new(Problem::HostFailed, RequestError::HostFailed(reason).to_string()));
        }
        self
    }

    /// Replaces all diagnoses with `diagnosis`.
    fn with(mut self, diagnosis: Option<Diagnosis>) -> Self {
        self.summary.problem = diagnosis.as_ref().map(|diagnosis| diagnosis.problem);
        self.diagnoses = diagnosis.into_iter().collect();
        self
    }
}

impl ReplicaRole {
    /// The role of a running replica that neither leads nor campaigns.
    pub(crate) fn following_as(kind: Option<ReplicaKind>) -> Self {
        match kind {
            Some(ReplicaKind::Voter) => Self::Follower,
            Some(ReplicaKind::NonVoting) => Self::NonVoting,
            Some(ReplicaKind::Witness) => Self::Witness,
            None => Self::Joining,
        }
    }
}
