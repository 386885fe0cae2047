//! Draining a host before a restart.

use super::{Inner, NodeHost};
use crate::config::options::LeadershipOptions;
use crate::{after, wait_until};
use longboat_cluster::restart::groups_at_risk;
use longboat_cluster::view::host_warnings::HostWarning;
use longboat_engine::{Balancing, DrainProgress};
use longboat_raft::GroupId;
use longboat_rsm::{RequestError, Stage};
use serde::{Serialize, Serializer};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the workers may take to list their groups after the drain's timeout.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// The error that a drain returns if the step workers do not answer.
const BLOCKED: RequestError = RequestError::Timeout { stage: Stage::Queue, may_have_applied: false };

impl LeadershipOptions {
    pub(super) fn balancing(&self) -> Balancing {
        let interval_nanos = self.balance_interval_ms * 1_000_000;
        Balancing { interval_nanos, tolerance_percent: self.balance_tolerance_percent }
    }
}

/// The result of [`NodeHost::drain`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[must_use = "the host may not be safe to stop; check the report"]
pub struct DrainReport {
    /// The number of leaders that were transferred during the call.
    pub moved: u64,
    /// The groups that this host still leads, sorted. They will hold an election when this host stops.
    #[serde(serialize_with = "group_ids")]
    pub remaining: Vec<GroupId>,
    /// The groups that have no quorum without this host, sorted. A voter does not count towards the quorum if it is
    /// lagging, stopped, fenced or not started yet. Nor does it count if its host is [unfit](crate::HostHealth::Unfit),
    /// draining or cut off from the other voters.
    #[serde(serialize_with = "group_ids")]
    pub quorum_at_risk: Vec<GroupId>,
    /// The problems that would keep the host from starting again, now or soon, with their remedies: missing files, TLS
    /// files that do not load, a certificate that expires soon, or a watch that lags. The texts are human-readable.
    pub warnings: Vec<String>,
    /// Whether a restart may lose the host or its data, because of one of the `warnings`.
    pub restart_at_risk: bool,
}

impl DrainReport {
    /// Whether the host can stop without interrupting any group, and can start again with its data.
    pub fn is_safe(&self) -> bool {
        self.remaining.is_empty() && self.quorum_at_risk.is_empty() && !self.restart_at_risk
    }
}

fn with_remedy(warning: &HostWarning) -> String {
    format!("{warning}; {}", warning.remedy())
}

fn group_ids<S: Serializer>(groups: &[GroupId], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(groups.iter().map(|group| group.0))
}

impl NodeHost {
    /// Transfers this host's leaders to other hosts, and keeps new leaders away until [`undrain`](Self::undrain) or a
    /// restart.
    ///
    /// The host keeps voting, replicating and serving requests. It refuses transfers, even as a group's preferred
    /// leader, and campaigns only if no other replica wins an election.
    ///
    /// The call blocks until two conditions hold, or until `timeout` elapses. First, every leader that has a possible
    /// successor has moved. Second, the other voters have caught up or stopped advancing, if a quorum needs them once
    /// this host stops. Those voters get at least a second. Leaders that remain are moved in the background when a
    /// successor is ready. Check [`DrainReport::is_safe`] before you stop the host.
    ///
    /// Leaders go evenly to the other voters, or to a group's preferred leader. Each step worker starts at most 3,200
    /// transfers per second, and has at most 64 in flight. The call waits for a successor that is catching up, but not
    /// for a successor whose host is down or draining. The call stops waiting for lagging voters once none has advanced
    /// for 3 seconds. If all hosts drain, the leaders stay where they are.
    ///
    /// A replica on a draining host delays its campaign by two election timeouts. There is no such delay if another
    /// candidate's log is less up to date than the replica's, or if the replica's leader is no longer a voter. If the
    /// replica wins, it transfers the leadership again.
    ///
    /// # Errors
    /// Fails if the host is closing or has failed, or if a step worker is blocked for 10 seconds beyond `timeout`.
    pub fn drain(&self, timeout: Duration) -> Result<DrainReport, RequestError> {
        let (inner, leadership) = (&self.inner, &self.inner.shared.leadership);
        inner.check_serving()?;
        let moved_before = leadership.moved();
        inner.shared.set_draining(true);
        let deadline = after(timeout);
        wait_until(deadline, || inner.has_drained(DrainProgress::Done) || inner.check_serving().is_err());
        let (mut report, until) = (DrainReport::default(), after(SURVEY_TIMEOUT));
        for pending in inner.shared.survey() {
            let survey = pending.wait_timeout(until.saturating_duration_since(Instant::now()));
            inner.check_serving()?;
            let survey = survey.map_err(|_| BLOCKED)??;
            report.remaining.extend(survey.leaders);
            report.quorum_at_risk.extend(survey.quorum_at_risk);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let reported = BTreeSet::from_iter(report.quorum_at_risk.iter().copied());
        let lagging = groups_at_risk(&inner.node, |group| !reported.contains(&group), left);
        let lagging = lagging.wait_timeout(left.saturating_add(2 * SURVEY_TIMEOUT));
        inner.check_serving()?;
        report.quorum_at_risk.extend(lagging.map_err(|_| BLOCKED)?.map_err(|_| RequestError::Stopped)?);
        report.remaining.sort_unstable();
        report.quorum_at_risk.sort_unstable();
        report.moved = leadership.moved() - moved_before;
        let warnings = self.warnings();
        report.restart_at_risk = warnings.iter().any(HostWarning::forbids_restart);
        report.warnings = warnings.iter().map(with_remedy).collect();
        Ok(report)
    }

    /// The host's warnings, each with its remedy.
    pub(crate) fn warning_texts(&self) -> Vec<String> {
        self.warnings().iter().map(with_remedy).collect()
    }

    /// Ends a drain, so that the host's replicas may become leaders again. Leadership returns to this host only through
    /// balancing, preferred leaders, transfers or elections. Has no effect on a host that is closing.
    pub fn undrain(&self) {
        if !self.inner.shared.lifecycle.is_closing() {
            self.inner.shared.set_draining(false);
        }
    }

    /// Returns whether the host is draining. See [`drain`](Self::drain).
    pub fn is_draining(&self) -> bool {
        self.inner.shared.leadership.is_draining()
    }
}

impl Inner {
    /// Transfers the leadership of the groups that have a successor ready now, and waits at most `close_drain_ms`.
    pub(super) fn drain_for_close(&self, deadline: Instant) {
        if !self.close_drain.is_zero() {
            self.shared.set_draining(true);
            let is_over = || self.has_drained(DrainProgress::Waiting) || self.shared.lifecycle.has_failed();
            wait_until(deadline.min(after(self.close_drain)), is_over);
        }
    }

    /// Whether the drain has reached `progress`, or was cancelled.
    fn has_drained(&self, progress: DrainProgress) -> bool {
        let leadership = &self.shared.leadership;
        leadership.drain_progress() >= progress || !leadership.is_draining()
    }

    pub(super) fn check_serving(&self) -> Result<(), RequestError> {
        match self.shared.lifecycle.failure() {
            Some(reason) => Err(RequestError::HostFailed(reason)),
            None if self.shared.lifecycle.has_failed() => Err(RequestError::Busy),
            None if self.shared.lifecycle.is_closing() => Err(RequestError::Stopped),
            None => Ok(()),
        }
    }
}
