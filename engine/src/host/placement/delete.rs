//! Deletes a group on all hosts.
//!
//! Every host with a factory records the deletion, so a concurrent move cannot carry the group to another one. A
//! replica that was down is told when it next sends a message to such a host.

use super::operation::{Operation, PendingPlacement, Survey};
use super::protocol::Ask;
use super::{Placement, PlacementError, Result};
use crate::shared::host::catalog::DeletedGroup;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

impl Placement {
    /// Deletes all replicas of a group, and their storage.
    pub fn delete_group(self: &Arc<Self>, group: GroupId, timeout: Duration) -> PendingPlacement<()> {
        self.run(timeout, move |op| async move {
            let deleted = loop {
                let survey = op.survey(group, None, &[]).await;
                // A host that has not answered may have the group.
                let may_answer = |error: &&PlacementError| match error {
                    PlacementError::Unreachable(_) => op.awaits_connections(),
                    error => matches!(error, PlacementError::Busy(_) | PlacementError::Closed),
                };
                match (plan(group, &survey), survey.values().filter_map(|a| a.as_ref().err()).find(may_answer)) {
                    (Err(PlacementError::UnknownGroup(_)), Some(error)) => op.pause(error).await?,
                    (planned, _) => break planned?,
                }
            };
            delete_everywhere(&op, group, deleted).await
        })
    }
}

/// Finds the group's history and hosts, and checks that all its replicas are managed.
fn plan(group: GroupId, survey: &Survey) -> Result<DeletedGroup> {
    let answers = || survey.iter().filter_map(|(host, answer)| Some((*host, answer.as_ref().ok()?)));
    let replicas = || answers().filter_map(|(host, answer)| Some((host, answer.replica.as_ref()?)));
    if let Some((host, _)) = replicas().find(|(_, replica)| replica.machine.is_none()) {
        return Err(PlacementError::NoFactory { host, machine: None });
    }
    let earlier = answers().find_map(|(_, answer)| answer.deleted.clone());
    let newest = replicas().map(|(_, r)| r).max_by_key(|r| (!r.is_blank(), r.epoch, r.membership.change_id));
    let history = newest.filter(|r| !r.is_blank() || earlier.is_none()).map(|r| r.history().0);
    let history =
        history.or(earlier.as_ref().map(|deleted| deleted.history)).ok_or(PlacementError::UnknownGroup(group))?;
    let mut hosts: BTreeSet<_> = earlier.map(|deleted| deleted.hosts).unwrap_or_default();
    hosts.extend(replicas().map(|(host, _)| host));
    hosts.extend(newest.iter().flat_map(|r| r.membership.hosts.values().map(|member| member.host)));
    match hosts.iter().find(|host| matches!(survey.get(host), Some(Err(PlacementError::OlderBuild(_))))) {
        Some(host) => Err(PlacementError::OlderBuild(*host)),
        None => Ok(DeletedGroup { history, hosts }),
    }
}

async fn delete_everywhere(op: &Operation, group: GroupId, deleted: DeletedGroup) -> Result<()> {
    // A retired host never returns.
    let needed: BTreeSet<_> = deleted.hosts.iter().copied().filter(|host| op.check_known(*host).is_ok()).collect();
    let mut left: Vec<_> = op.placement.hosts().union(&needed).copied().collect();
    let request = Ask::Delete { group, deleted, exact: false };
    loop {
        let mut failures = Vec::new();
        for (host, outcome) in op.ask_all::<()>(left, &request).await {
            match outcome {
                Ok(()) => {}
                Err(error @ (PlacementError::Failed { .. } | PlacementError::NoFactory { .. })) => return Err(error),
                Err(error) => failures.extend(needed.contains(&host).then_some((host, error))),
            }
        }
        left = failures.iter().map(|(host, _)| *host).collect();
        let Some((_, error)) = failures.into_iter().max_by_key(|(_, error)| matches!(error, PlacementError::Busy(_)))
        else {
            return Ok(());
        };
        match op.retry(error).await {
            Ok(()) => {}
            Err(PlacementError::Closed) => return Err(PlacementError::Closed),
            Err(_) => return Err(PlacementError::Incomplete(left)),
        }
    }
}
