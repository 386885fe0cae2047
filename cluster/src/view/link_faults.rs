//! Rewords the findings about hosts that respond, but have no working connection to the host that asks.
//!
//! Invariant: no remedy gives such a host up. Its replicas are intact, and may be serving.

use super::Groups;
use super::health::Health;
use super::host::HostCondition;
use crate::survey::Difference;
use longboat_engine::HostShared;
use std::collections::BTreeMap;

pub(super) fn explain(local: &HostShared, health: &mut Health) {
    let mut faults = BTreeMap::new();
    for view in health.hosts.iter_mut().filter(|view| view.condition == HostCondition::Down) {
        if let Some(fault) = local.link_fault(view.host) {
            let generic = (Difference::Unanswered(view.host).to_string(), view.error.replace(format!("it {fault}")));
            faults.insert(view.host, (fault, generic));
        }
    }
    for finding in &mut health.findings {
        let mut remedies = Vec::new();
        for (host, (fault, (unanswered, error))) in faults.iter().filter(|(host, _)| finding.hosts.contains(host)) {
            if finding.cause.contains(unanswered) {
                let (with_error, cause) =
                    (format!("{unanswered}: {}", error.as_deref().unwrap_or_default()), format!("host {host} {fault}"));
                finding.cause = finding.cause.replace(&with_error, &cause).replace(unanswered, &cause);
                remedies.extend((!remedies.contains(&fault.remedy())).then_some(fault.remedy()));
            }
        }
        if !remedies.is_empty() {
            finding.remedy = remedies.join("; ");
        }
    }
}

pub(super) fn explain_groups(local: &HostShared, listed: &mut Groups) {
    for &host in &listed.coverage.unanswered {
        let Some(fault) = local.link_fault(host) else { continue };
        let unanswered = Difference::Unanswered(host).to_string();
        let causes = listed.groups.iter_mut().flat_map(|group| &mut group.causes);
        causes.filter(|cause| **cause == unanswered).for_each(|cause| *cause = format!("host {host} {fault}"));
    }
}
