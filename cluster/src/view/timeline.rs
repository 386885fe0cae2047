//! The findings about hosts that are not on the local host's timeline, or that have no timeline.
//!
//! Such hosts look as if they were down, and the usual remedies for a host that is down would fail or do harm.

use super::finding::{Finding, FindingKind};
use super::health::Health;
use super::host::HostCondition;
use crate::survey::Survey;
use longboat_engine::{TimelineProblem, TimelineStatus};

impl Health {
    /// Puts the timeline findings first. The findings that a timeline problem causes get a remedy that refers to them.
    pub(super) fn with_timeline(mut self, own: TimelineStatus, survey: &Survey) -> Self {
        let TimelineStatus { problem, mut refused, .. } = own;
        // Only some hosts may have met a peer that is on another timeline, so collect the refused peers of every host.
        refused.extend(survey.answers().flat_map(|(_, report)| report.setup.refused.clone()));
        refused.sort_by_key(|peer| peer.host);
        refused.dedup_by_key(|peer| peer.host);
        refused.retain(|peer| {
            self.hosts.iter().any(|view| view.host == peer.host && view.condition == HostCondition::Down)
        });
        for view in &mut self.hosts {
            if let Some(peer) = refused.iter().find(|peer| peer.host == view.host) {
                view.error = Some(peer.cause.clone());
            }
        }
        let is_refused = |host: &_| refused.iter().any(|peer| peer.host == *host);
        let is_local = |host: &_| problem.as_ref().is_some_and(|own| own.host == *host);
        self.findings.retain(|finding| match finding.kind {
            FindingKind::HostDown => !finding.hosts.iter().any(is_refused),
            FindingKind::HostFailed => !finding.hosts.iter().any(is_local),
            _ => true,
        });
        for finding in &mut self.findings {
            // A host with its own timeline problem does not serve, so its other findings are only consequences.
            if problem.is_some() || finding.hosts.iter().any(is_refused) {
                finding.remedy = format!("first resolve the findings of kind `{}`", FindingKind::Timeline);
            }
        }
        let finding = |problem: TimelineProblem| {
            Finding::new(FindingKind::Timeline, [problem.host], problem.cause, problem.remedy)
        };
        // The remedy for the host's own problem also covers all peers that the host refuses.
        let own: Vec<_> = if problem.is_some() { Vec::from_iter(problem) } else { refused };
        self.healthy &= own.is_empty();
        self.findings.splice(..0, own.into_iter().map(finding));
        self
    }
}
