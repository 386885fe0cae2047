//! Stops a host whose cluster has continued without its store.

use crate::state::HostShared;
use longboat_io::{Job, JobState};
use std::sync::Arc;

/// Why a store must not serve again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dismissal {
    /// A recovery has declared the store lost.
    Banned,
    /// The store has missed a rebuild of the catalog.
    Excluded,
}

impl Dismissal {
    /// The dismissal that the host knows of, if any.
    pub(crate) fn of(host: &HostShared) -> Option<Self> {
        let excluded = host.stores.timeline.exclusion.is_excluded().then_some(Self::Excluded);
        host.is_banned(host.config.host).then_some(Self::Banned).or(excluded)
    }

    /// Stops serving, and tells the application.
    pub(crate) fn fail(self, host: &HostShared) {
        match self {
            Self::Banned => host.fail_as_lost(),
            Self::Excluded => host.fail_as_excluded(),
        }
    }
}

/// Records on disk that this host's store is dismissed, and then fails the host. The host fails even if the write
/// fails. In that case the peers report the dismissal again after a restart.
pub(super) struct DismissalJob(pub(super) Arc<HostShared>, pub(super) Dismissal);

impl Job for DismissalJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let Self(host, dismissal) = self;
        let written = match dismissal {
            Dismissal::Banned => host.ban(&[(host.config.host, host.incarnations.store())]),
            Dismissal::Excluded => host.stores.timeline.exclusion.record(),
        };
        if let Err(error) = written {
            tracing::warn!(%error, "cannot record that the cluster has continued without this host");
        }
        dismissal.fail(host);
        JobState::Done
    }
}
