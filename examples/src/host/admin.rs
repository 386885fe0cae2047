//! Runs `LONGBOAT` admin commands through the public API.

use super::cluster::Cluster;
use super::startup::Doubt;
use super::{KvHost, changes};
use crate::server::Shards;
use crate::server::admin::{Admin, Answering, CursorAction, Kind, Said};
use crate::slot_map::{MAP_GROUP_MIN, Operation, SlotMap};
use longboat::{
    ChangeError, Changed, ConfigChange, ConfigFile, GroupId, GroupState, HostId, Membership, Pending, PlacementError,
    Replica, ReplicaId, ReplicaKind, ReplicaStart, RequestError, SnapshotOptions, SnapshotOutcome, TransferError,
};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The time to save or export a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

impl KvHost {
    pub(super) fn admin(&self, admin: Admin, timeout: Duration) -> Answering {
        match self.begin(admin, timeout) {
            Ok(answering) => answering,
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    fn replica(&self, group: u64) -> Result<Replica, String> {
        // A host that is starting may have yet to bootstrap it.
        let is_member = self.layout.members.contains(&self.host_id.0);
        let starting = if is_member { self.require_serving().err() } else { None };
        self.host.replica(GroupId(group)).map_err(|error| starting.unwrap_or_else(|| failed(&error)))
    }

    fn require_serving(&self) -> Result<(), String> {
        self.gate.check().map_err(|doubt| match doubt {
            Doubt::Wait(reason) => format!("TRYAGAIN {reason}"),
            Doubt::Refuse(error) => format!("ERR {error}"),
        })
    }

    fn begin(&self, admin: Admin, timeout: Duration) -> Result<Answering, String> {
        let changes = |group, change| changed(self.replica(group)?.change_membership(change, timeout));
        let deadline = Instant::now() + timeout;
        if matches!(admin, Admin::Slots | Admin::Split(_) | Admin::Merge(_) | Admin::Recreate(_)) {
            self.require_serving()?;
        }
        match admin {
            Admin::Slots => {
                let is_upgraded = self.is_upgraded();
                self.in_thread(move |cluster| Ok(slots(&*cluster.current_slot_map(is_upgraded, deadline)?)))
            }
            Admin::Split(at) => {
                self.require_upgraded()?;
                self.in_thread(move |cluster| cluster.split(at, deadline).map(|group| Said::Number(group.0)))
            }
            Admin::Merge(at) => {
                self.require_upgraded()?;
                self.in_thread(move |cluster| cluster.merge(at, deadline).map(|group| Said::Number(group.0)))
            }
            Admin::Recreate(slot) => self.in_thread(move |cluster| cluster.recreate(slot).map(|to| Said::Number(to.0))),
            Admin::Move { group, replica, host } => {
                let pending =
                    self.host.cluster().move_replica(GroupId(group), ReplicaId(replica), HostId(host), None, timeout);
                Ok(Box::pin(async move { Ok(Said::Number(pending.await.map_err(placement_failed)?.replica.0)) }))
            }
            Admin::Cursors { group } => Ok(Box::pin(changes::list(self.host.clone(), GroupId(group), timeout))),
            Admin::Cursor { group, name, action } => {
                if action == CursorAction::Create {
                    self.require_upgraded()?;
                }
                Ok(Box::pin(changes::run(Arc::clone(&self.cluster), GroupId(group), name, action, timeout)))
            }
            Admin::Members { group } => {
                let Ok(replica) = self.replica(group) else {
                    let pending = self.host.cluster().locate_group(GroupId(group), timeout);
                    return Ok(Box::pin(async move {
                        let location = pending.await.map_err(placement_failed)?;
                        Ok(members(&location.membership, Some(location.leader)))
                    }));
                };
                // A read index makes the answer current on any host.
                let pending = replica.read_index(timeout).map_err(|error| failed(&error))?;
                Ok(Box::pin(async move {
                    pending.await.map_err(|error| failed(&error))?;
                    Ok(members(&replica.membership(), replica.leader().map(|leader| leader.replica)))
                }))
            }
            Admin::Transfer { group, to } => {
                let pending = self.replica(group)?.transfer_leader(ReplicaId(to), timeout);
                let pending = pending.map_err(|error| failed(&error))?;
                Ok(Box::pin(async move {
                    let done = pending.await.map_err(|error| failed(&error))?;
                    Ok(Said::Line(format!("OK leader {} in term {}", done.leader, done.term)))
                }))
            }
            Admin::Add { group, replica, host, kind } => {
                let (replica, host, change) = (ReplicaId(replica), HostId(host), ConfigChange::new());
                changes(
                    group,
                    match kind {
                        Kind::Voter => change.add_voter(replica, host),
                        Kind::NonVoting => change.add_non_voting(replica, host),
                        Kind::Witness => change.add_witness(replica, host),
                    },
                )
            }
            Admin::Remove { group, replica } => changes(group, ConfigChange::new().remove(ReplicaId(replica))),
            Admin::Forget { group } => {
                let pending = match self.host.remove_data(GroupId(group)) {
                    // A removed replica deletes its own data.
                    Err(RequestError::GroupNotFound(group)) => {
                        let state = self.state_of(group, timeout);
                        return Ok(Box::pin(async move { state.await.map(|_| Said::Line("OK".to_owned())) }));
                    }
                    pending => pending.map_err(|error| failed(&error))?,
                };
                Ok(Box::pin(async move {
                    pending.await.map_err(|error| failed(&error))?;
                    Ok(Said::Line("OK".to_owned()))
                }))
            }
            Admin::Replace { group, old, new, host } => {
                let (old, new, host) = (ReplicaId(old), ReplicaId(new), HostId(host));
                changed(self.replica(group)?.replace_replica(old, new, host, timeout))
            }
            Admin::Join { group, replica, kind } => {
                let (group, replica) = (GroupId(group), ReplicaId(replica));
                let (state, host, machines) =
                    (self.state_of(group, timeout), self.host.clone(), Arc::clone(&self.machines));
                Ok(Box::pin(async move {
                    if matches!(state.await?, GroupState::Deleting | GroupState::Deleted) {
                        return Err(format!("ERR group {group} was deleted"));
                    }
                    let started = match kind {
                        Kind::Witness => {
                            host.start_witness(ReplicaStart::Join, machines.config(group, replica)).map(drop)
                        }
                        _ => machines.start(&host, ReplicaStart::Join, group, replica),
                    };
                    match started {
                        // A member that was added first is invited, and starts by itself.
                        Err(error) if !host.replica(group).is_ok_and(|running| running.replica() == replica) => {
                            Err(format!("ERR {error}"))
                        }
                        _ => Ok(Said::Line("OK".to_owned())),
                    }
                }))
            }
            Admin::Snapshot { group, export_to } => {
                let replica = self.replica(group)?;
                let options = export_to.map_or_else(SnapshotOptions::default, SnapshotOptions::export_to);
                // A read index makes the snapshot include every acknowledged write.
                let pending = replica.read_index(timeout).map_err(|error| failed(&error))?;
                Ok(Box::pin(async move {
                    pending.await.map_err(|error| failed(&error))?;
                    let saved =
                        replica.request_snapshot(options, SNAPSHOT_TIMEOUT).map_err(|error| failed(&error))?.await;
                    Ok(Said::Line(match saved.map_err(|error| failed(&error))? {
                        SnapshotOutcome::Saved { index } => format!("OK saved at index {index}"),
                        SnapshotOutcome::Exported { index, dir } => format!("OK index {index} to {}", dir.display()),
                        other => format!("OK {other:?}"),
                    }))
                }))
            }
            Admin::Finalize => {
                self.host.finalize_upgrade().map_err(|error| format!("ERR {error}"))?;
                Ok(ok())
            }
            Admin::Tls => Ok(at_once(Said::Line(self.tls_status()))),
            Admin::ReloadTls => {
                self.reload_tls().map_err(|error| format!("ERR {error}"))?;
                Ok(ok())
            }
            Admin::Store { host } => Ok(at_once(Said::Line(self.store(host)?))),
            Admin::Info { group: Some(group) } => Ok(at_once(Said::Text(self.figures(group)?))),
            Admin::Info { group: None } => {
                let mut text = String::new();
                self.info(Some("longboat"), &mut text);
                Ok(at_once(Said::Text(text)))
            }
        }
    }

    /// The state of a group that exists or has existed. Without a catalog, every ID that a group can have counts as live.
    fn state_of(&self, group: GroupId, timeout: Duration) -> impl Future<Output = Result<GroupState, String>> + use<> {
        let record = self.cluster.has_catalog().then(|| self.host.cluster().group_record(group, timeout));
        let is_possible = (1..=self.layout.groups.into()).contains(&group.0) || group >= MAP_GROUP_MIN;
        async move {
            let state = match record {
                Some(record) => record.await.map_err(|error| format!("TRYAGAIN {error}"))?.map(|record| record.state),
                None => is_possible.then_some(GroupState::Live),
            };
            state.filter(|state| *state != GroupState::Reserved).ok_or_else(|| format!("ERR no group {group}"))
        }
    }

    /// Keeps splits, merges, cursors and the slot map's group from hosts of release 0.1.0.
    fn require_upgraded(&self) -> Result<(), String> {
        if self.is_upgraded() {
            return Ok(());
        }
        let kind =
            if self.host.hosts().iter().all(|known| known.connected || known.retired) { "ERR" } else { "TRYAGAIN" };
        Err(format!("{kind} this command needs a finalized upgrade; see LONGBOAT FINALIZE"))
    }

    /// Runs a command that blocks.
    fn in_thread(
        &self,
        run: impl FnOnce(&Cluster) -> Result<Said, String> + Send + 'static,
    ) -> Result<Answering, String> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        // The client may have disconnected.
        self.cluster.spawn(move |cluster| drop(sender.send(run(cluster))))?;
        Ok(Box::pin(async { receiver.await.map_err(|_| "UNKNOWN the command's thread panicked".to_owned())? }))
    }

    fn tls_status(&self) -> String {
        let Some(status) = self.host.tls_status() else { return "mode=off".to_owned() };
        let days = status.expires.duration_since(SystemTime::now()).unwrap_or_default().as_secs() / 86_400;
        let (mode, plaintext, reconnecting) = (status.mode, status.plaintext_connections, status.reconnecting);
        format!("mode={mode:?} days_left={days} plaintext={plaintext} reconnecting={reconnecting}").to_lowercase()
    }

    fn reload_tls(&self) -> Result<(), Box<dyn Error>> {
        match &self.config_path {
            Some(path) => Ok(self.host.set_tls(ConfigFile::load(path)?.options.tls)?),
            None => Ok(self.host.reload_tls()?),
        }
    }

    /// Returns a host's store ID, as known locally.
    fn store(&self, host: u64) -> Result<String, String> {
        let own = self.host.info();
        let store = if own.host == HostId(host) { Some(own.store) } else { self.host.peer_store(HostId(host)) };
        store.map(|store| store.to_string()).ok_or_else(|| format!("TRYAGAIN host {host} has not connected yet"))
    }

    fn figures(&self, group: u64) -> Result<String, String> {
        let info = self.replica(group)?.info();
        let leader = info.leader.map_or(0, |r| r.0);
        Ok(format!(
            "group:{group}\r\nreplica:{}\r\nleader:{leader}\r\nterm:{}\r\ncommit:{}\r\napplied:{}\r\nfirst:{}\r\n\
             last:{}\r\nsnapshot:{}\r\n",
            info.replica, info.term, info.commit, info.applied, info.first_index, info.last_index, info.snapshot_index
        ))
    }
}

fn ok() -> Answering {
    at_once(Said::Line("OK".to_owned()))
}

/// Returns an immediately ready answer.
fn at_once(said: Said) -> Answering {
    Box::pin(std::future::ready(Ok(said)))
}

/// Formats an error reply. As for key commands, `TRYAGAIN` had no effect and can be retried, `UNKNOWN` may have taken
/// effect, and `ERR` is permanent.
fn failed(error: &RequestError) -> String {
    let kind = match error {
        // A completed change is in effect at the host that requested it, but the leader may briefly lag.
        RequestError::ConfigRefused(ChangeError::InFlight | ChangeError::AlreadyJoint) => "TRYAGAIN",
        RequestError::TransferFailed(
            TransferError::Busy(_)
            | TransferError::LostLeadership
            | TransferError::TooFarBehind { .. }
            | TransferError::Unhealthy(_),
        ) => "TRYAGAIN",
        RequestError::TransferFailed(TransferError::TimedOut) => "UNKNOWN",
        RequestError::ConfigRefused(_) | RequestError::TransferFailed(_) | RequestError::GroupNotFound(_) => "ERR",
        error if error.may_have_applied() => "UNKNOWN",
        _ => "TRYAGAIN",
    };
    format!("{kind} {error}")
}

fn placement_failed(error: PlacementError) -> String {
    use PlacementError::{Busy, Closed, Failed, Incomplete, MoveInProgress, NoLeader, Timeout, Unreachable};
    let kind = match error {
        Timeout(_) | Closed | Failed { .. } | Incomplete(_) | Busy(_) | NoLeader(_) | Unreachable(_) => "UNKNOWN",
        MoveInProgress { .. } => "TRYAGAIN",
        _ => "ERR",
    };
    format!("{kind} {error}")
}

/// The first slot, last slot, group and state of each range.
fn slots(map: &SlotMap) -> Said {
    let range = |(slots, group): (std::ops::Range<u16>, GroupId)| {
        let state = match map.operations().values().find(|operation| operation.involves(group)) {
            Some(Operation::Split(_)) => "splitting",
            Some(_) => "merging",
            None => "stable",
        };
        let numbers = [slots.start.into(), u64::from(slots.end) - 1, group.0].map(Said::Number);
        Said::Array(numbers.into_iter().chain([Said::Text(state.to_owned())]).collect())
    };
    Said::Array(map.ranges().map(range).collect())
}

fn changed(pending: Result<Pending<Changed>, RequestError>) -> Result<Answering, String> {
    let pending = pending.map_err(|error| failed(&error))?;
    Ok(Box::pin(async move {
        let done = pending.await.map_err(|error| failed(&error))?;
        Ok(Said::Line(format!("OK change {}", done.change_id)))
    }))
}

/// A line for the membership itself, and one for each member.
fn members(membership: &Membership, leader: Option<ReplicaId>) -> Said {
    let line = |replica| {
        let kind = match membership.kind(replica)? {
            ReplicaKind::Voter => "voter",
            ReplicaKind::NonVoting => "nonvoting",
            ReplicaKind::Witness => "witness",
        };
        let leads = if leader == Some(replica) { " leader" } else { "" };
        Some(format!("replica {replica} on host {} {kind}{leads}", membership.host_of(replica)?))
    };
    Said::List([head(membership)].into_iter().chain(membership.replicas().filter_map(line)).collect())
}

fn head(membership: &Membership) -> String {
    let joint = if membership.is_joint() { " joint" } else { "" };
    format!("change {}{joint}", membership.change_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat::Index;

    #[test]
    fn refusals_distinguish_transient_from_permanent() {
        let r = ReplicaId(4);
        let refused = |why| failed(&RequestError::ConfigRefused(why));
        let transfer = |why| failed(&RequestError::TransferFailed(why));
        assert!(refused(ChangeError::InFlight).starts_with("TRYAGAIN "));
        assert!(refused(ChangeError::AlreadyJoint).starts_with("TRYAGAIN "));
        assert!(refused(ChangeError::Removed(r)).starts_with("ERR "));
        assert!(transfer(TransferError::Busy(r)).starts_with("TRYAGAIN "));
        assert!(transfer(TransferError::LostLeadership).starts_with("TRYAGAIN "));
        assert!(transfer(TransferError::TooFarBehind { matched: Index(1), last: Index(9) }).starts_with("TRYAGAIN "));
        assert!(transfer(TransferError::TimedOut).starts_with("UNKNOWN "), "it may win yet");
        assert!(transfer(TransferError::NotAVoter(r)).starts_with("ERR "));
        assert!(failed(&RequestError::GroupNotFound(GroupId(1))).starts_with("ERR "));
        assert!(failed(&RequestError::NoLeader).starts_with("TRYAGAIN "));
        assert!(failed(&RequestError::OutcomeUnknown).starts_with("UNKNOWN "));
    }
}
