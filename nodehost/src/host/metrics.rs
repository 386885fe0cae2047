//! A host's metrics and probes, and the listener that serves them.

use super::{NodeHost, OpenError};
use crate::ops::metrics::{Bound, Sample, Source};
use crate::{Activity, MetricsOptions};
use longboat_cluster::fenced::FenceReports;
use std::net::SocketAddr;
use std::sync::Arc;

impl NodeHost {
    /// Returns the host's metrics in the Prometheus text format, version 0.0.4. `docs/reference/metrics.md` lists them.
    ///
    /// At most thirty time series have a group ID as a label. The call wakes no quiesced group except the catalog. It
    /// blocks like [`group_summaries`](Self::group_summaries), so an async server should call it on a blocking thread.
    pub fn metrics(&self) -> String {
        let groups = self.group_summaries();
        let hottest = self.inner.hottest.lock().update(std::time::Instant::now(), self.shared_groups());
        let sample = Sample {
            shared: &self.inner.shared,
            node: &self.inner.node,
            info: self.info(),
            groups,
            hottest,
            peers: self.inner.transport.tcp().map(|tcp| tcp.peer_stats()).unwrap_or_default(),
            tls: self.tls_status(),
            external_clients: self.external_clients(),
            is_draining: self.is_draining(),
        };
        sample.encode()
    }

    /// Returns the address of the metrics listener, or `None` if there is none or the host has closed.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.inner.metrics_listener.lock().as_ref().map(|listener| listener.address())
    }

    /// Returns cumulative request counts and latencies. The call takes no lock, and its cost does not depend on the
    /// number of groups.
    pub fn activity(&self) -> Activity {
        Activity::of(&self.inner.shared)
    }

    /// Why this host is not part of its cluster, if it is not.
    pub(crate) fn exclusion(&self) -> Option<&'static str> {
        let (tcp, shared) = (self.inner.transport.tcp(), &self.inner.shared);
        // Without gossip, a decommissioned host is recognizable only because it refuses new replicas and runs none.
        let has_left = shared.factories.refuses_new_replicas() && shared.registry.running_count() == 0;
        let reports = FenceReports::of(&self.inner.node);
        if has_left || tcp.is_some_and(|tcp| tcp.is_retired()) {
            Some("retired")
        } else if reports.is_fenced() {
            Some("fenced")
        } else if shared.awaits_cluster() {
            Some("no cluster")
        } else if tcp.and_then(|tcp| tcp.awaited_seeds()).is_some_and(|seeds| !seeds.may_be_first) {
            Some("seed not reached")
        } else if shared.registry.running_count() == 0 && self.awaits_admission() {
            Some("not admitted")
        } else {
            self.awaits_fence_reports(&reports).then_some("starting")
        }
    }

    /// Whether a reachable peer has yet to report if it has fenced this host. A peer that is down is not waited for,
    /// because otherwise the first host of a new cluster would never be ready.
    fn awaits_fence_reports(&self, reports: &FenceReports) -> bool {
        if !reports.is_settled() {
            return self.may_have_peers();
        }
        let is_up = |peer| self.inner.transport.is_connected(peer) && !self.inner.node.rpc().is_unreachable(peer);
        reports.is_patient() && reports.awaited(&self.inner.node).into_iter().any(is_up)
    }

    /// Serves the socket from [`bind`].
    pub(super) fn with_metrics(self, bound: Option<Bound>) -> Result<Self, OpenError> {
        if let Some(bound) = bound {
            let (address, host) = (bound.address(), self.inner.shared.config.host);
            let listener = bound.serve(&format!("lb{host}"), Arc::new(self.internal_handle()));
            *self.inner.metrics_listener.lock() =
                Some(listener.map_err(|source| OpenError::Metrics { address, source })?);
            tracing::info!(%host, %address, "serving metrics and probes");
        }
        Ok(self)
    }
}

/// Binds the listener's address, if there is one. The address is bound before the host opens, so a bad address fails
/// the opening before the data directory is changed.
pub(super) fn bind(options: &MetricsOptions) -> Result<Option<Bound>, OpenError> {
    let bind = |address| Bound::new(address, options).map_err(|source| OpenError::Metrics { address, source });
    options.listen_address.map(bind).transpose()
}

impl Source for NodeHost {
    fn metrics(&self) -> String {
        Self::metrics(self)
    }

    fn supervise(&self, run: Box<dyn FnOnce() + '_>) {
        self.run_vital(run);
    }

    fn health(&self) -> Result<(), &'static str> {
        if self.inner.shared.lifecycle.failure().is_some() { Err("failed") } else { Ok(()) }
    }

    fn readiness(&self) -> Result<(), &'static str> {
        if self.inner.shared.lifecycle.has_failed() {
            Err("failed")
        } else if self.inner.shared.lifecycle.is_closing() {
            Err("closing")
        } else if let Some(reason) = self.exclusion() {
            Err(reason)
        } else if self.inner.shared.registry.running_count() == 0 && self.disconnection().is_some() {
            Err("disconnected")
        } else if self.is_draining() {
            Err("draining")
        } else if !self.is_caught_up() {
            Err("catching up")
        } else {
            Ok(())
        }
    }
}
