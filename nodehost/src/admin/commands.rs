//! Executes the requests of the admin socket.

use super::request::{Request, Target};
use super::server::Reply;
use super::status;
use crate::{GroupId, HostId, NodeHost, ReplicaId, ReplicaKind};
use serde_json::{Value, json};
use std::time::Duration;

/// A request's result. The client receives an error as its message.
pub(super) type Outcome = Result<Value, Box<dyn std::error::Error>>;

/// Runs a request on its connection's thread, which it may block.
pub(super) fn execute(host: &NodeHost, request: Request, _reply: &mut Reply) -> Outcome {
    match request {
        Request::Status {} => Ok(status::of(host)),
        Request::Transfer { group, to, timeout_ms } => transfer(host, GroupId(group), to, timeout_ms.millis()),
        Request::FinalizeUpgrade {} => {
            tracing::info!(host = %host.id(), "admin request: finalize the upgrade");
            host.finalize_upgrade()?;
            Ok(json!({ "host": host.id().0, "upgrade_finalized": true }))
        }
    }
}

fn transfer(host: &NodeHost, group: GroupId, to: Target, timeout: Duration) -> Outcome {
    let replica = host.replica(group)?;
    let to = match to {
        Target::Replica(id) => ReplicaId(id),
        Target::Host(id) => {
            // A host has two members while one replaces the other.
            let mut there = replica.members().into_iter().filter(|member| member.host == HostId(id));
            let voter = there.rfind(|member| member.kind == ReplicaKind::Voter);
            voter.ok_or_else(|| format!("group {group} has no voter on host {id}"))?.replica
        }
    };
    tracing::info!(%group, %to, "admin request: transfer leadership");
    let done = replica.transfer_leader(to, timeout)?.wait()?;
    Ok(json!({ "group": group.0, "leader": done.leader.0, "term": done.term.0 }))
}
