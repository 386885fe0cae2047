//! The reasons why an operation on the whole cluster fails.

mod placement;

pub use placement::PlacementError;

use longboat_engine::HostShared;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId};
use longboat_transport::LinkFault;
use serde::{Deserialize, Serialize};

/// The error of an operation on a [`Cluster`](crate::Cluster).
// Hosts send it to each other, so new variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClusterError {
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The calling host has closed or failed.
    #[error("this host is closed")]
    Closed,
    /// The operation did not finish in time. The text says what it was waiting for.
    #[error("timed out: {0}")]
    Timeout(String),
    /// A host whose answer is required gave none.
    #[error("host {0} does not answer; start or reconnect it, or see `longboat cluster health`")]
    Unreachable(HostId),
    /// A host runs a build that lacks the operation.
    #[error("host {0} runs an older build; upgrade it")]
    OlderBuild(HostId),
    /// The operation needs a feature level that the cluster has not finalized.
    #[error("the upgrade is not finalized; upgrade all hosts, then run `longboat upgrade finalize`")]
    NotFinalized,
    /// A host could not do its part.
    #[error("host {host} failed: {reason}")]
    Failed {
        /// The host.
        host: HostId,
        /// The cause.
        reason: String,
    },
    /// A step that creates, moves or deletes a replica failed.
    #[error(transparent)]
    Placement(PlacementError),
    /// No host that answers knows of a catalog.
    #[error("the cluster has no catalog; run `longboat cluster init`")]
    NoCatalog,
    /// The catalog has no quorum. Nothing was changed.
    #[error(
        "the cluster's catalog is unavailable: {reason}; start its hosts or, if they are lost, run `longboat cluster recover`, or `longboat cluster init --rebuild` if all are"
    )]
    CatalogUnavailable {
        /// Why the last request failed.
        reason: String,
    },
    /// The operation needs an answer from every host, and these hosts did not answer.
    #[error(
        "every host must answer, and hosts {hosts:?} do not; start them, or, if the cluster is yet to be founded, \
         remove them from every host's peers; an existing cluster can give them up with `longboat decommission`, or \
         with `longboat cluster recover` if groups have lost their quorum"
    )]
    HostsUnreachable {
        /// The hosts.
        hosts: Vec<HostId>,
    },
    /// Two hosts were initialized as parts of different clusters.
    #[error("hosts {host} and {other} belong to different clusters; check their peers and data directories")]
    ClusterMismatch {
        /// The first host.
        host: HostId,
        /// The other host.
        other: HostId,
    },
    /// The catalog's lock did not become free in time.
    #[error("{holder:?} on host {host} holds the catalog's lock; try again when it has finished")]
    Locked {
        /// The holder's description of itself.
        holder: String,
        /// The holder's host.
        host: HostId,
    },
    /// The catalog's lock was lost, so an operation that the lock excluded may have run.
    #[error("the catalog's lock expired, because this host could not renew it in time")]
    LockLost,
    /// A host that was named as lost in a recovery is still running.
    #[error("host {0} is named as lost but still answers; stop it, or leave it out of `--lost`")]
    LostHostAnswers(HostId),
    /// The range to delete no longer has the version that the caller passed.
    #[error(
        "range {0} has changed since that version or is deleted already, so this call has changed nothing; see \
         `longboat cluster ranges`, or repeat the check that named the version"
    )]
    RangeChanged(GroupId),
    /// The host is empty, and has neither founded nor joined a cluster.
    #[error(
        "this host belongs to no cluster yet; check that the volumes with the data directories are mounted, and that the \
         other hosts run; only if the cluster is new, run `longboat cluster init --new`, with `--from` to restore a backup"
    )]
    NotFounded,
    /// A new cluster was requested, but this host already belongs to a cluster.
    #[error(
        "host {0} belongs to a cluster already, so nothing was changed; see `longboat cluster hosts`; if new hosts have \
         joined an old cluster through their seeds or peers, they may hold its replicas, so do not stop or empty them \
         before you have read \"New hosts have joined the old cluster\" in docs/operate/backup.md; a lone host \
         founds an empty cluster when it begins a group, so to restore a backup there, stop it, move its data directory \
         aside, start it without beginning a group, and repeat the command"
    )]
    AlreadyFounded(HostId),
    /// A new cluster was requested, but this host has replicas.
    #[error(
        "host {0} has replicas, so no new cluster was founded; check its `data_dir`, or keep them by running \
         `longboat cluster init` without --new"
    )]
    NotEmpty(HostId),
    /// Another host responds, but it refuses the calling host, or the calling host refuses it.
    #[error("this host and host {host} refuse to connect: {reason}; correct that, and give up no host because of it")]
    Refused {
        /// The other host.
        host: HostId,
        /// The refusal.
        reason: String,
    },
}

impl ClusterError {
    /// Why `local` knows of no catalog.
    pub(crate) fn without_catalog(local: &HostShared) -> Self {
        if local.awaits_cluster() { Self::NotFounded } else { Self::NoCatalog }
    }

    /// The error for the refused connection with `host`, if it belongs to another cluster than `local` does.
    pub(crate) fn of_foreign(local: &HostShared, host: HostId) -> Option<Self> {
        match local.link_fault(host).filter(LinkFault::is_foreign)? {
            LinkFault::Refused(reason, _) => Some(Self::Refused { host, reason }),
            _ => None,
        }
    }

    /// The error of a call to `host` that got no reply.
    #[doc(hidden)]
    pub fn of_call(host: HostId, error: CallError) -> Self {
        match error {
            CallError::Closed => Self::Closed,
            CallError::NoService => Self::OlderBuild(host),
            error if error.is_transient() => Self::Unreachable(host),
            error => Self::Failed { host, reason: error.to_string() },
        }
    }
}

impl From<ClusterError> for PlacementError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Closed => Self::Closed,
            ClusterError::Timeout(reason) => Self::Timeout(reason),
            ClusterError::Placement(error) => error,
            ClusterError::CatalogUnavailable { reason } => Self::CatalogUnavailable(reason),
            error => Self::CatalogUnavailable(error.to_string()),
        }
    }
}

impl From<PlacementError> for ClusterError {
    fn from(error: PlacementError) -> Self {
        if error == PlacementError::Closed { Self::Closed } else { Self::Placement(error) }
    }
}
