//! Checks the child's ID and factory on the other hosts, then proposes the split.
//!
//! Invariant: an error for which `may_have_applied` is false means that no child was or will be created.

use super::protocol::{Call, SplitRequest};
use crate::rpc;
use bytes::Bytes;
use longboat_engine::group::GroupShared;
use longboat_engine::group::admin::Reply;
use longboat_engine::state::peers::fencing::STORE_NOT_KNOWN;
use longboat_raft::{ChangeError, ControlKind, GroupId, HostId, Membership, Time};
use longboat_rsm::lineage::CHILDREN_MAX;
use longboat_rsm::split::{SplitBegin, SplitEntry};
use longboat_rsm::{Pending, RequestError, SplitDone, SplitError, SplitRefusal};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The feature level from which a split's log entry may include `generation_max`.
const GENERATION_LEVEL: u32 = 5;
/// The pause before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a host may take to answer a check. The first limit is for a member's host, and the second is for any other
/// host.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
const OTHER_TIMEOUT: Duration = Duration::from_secs(1);

/// Splits `child` off the group of `parent`. Resolves once the child has committed an entry.
///
/// # Errors
/// If an argument is invalid, the upgrade is not finalized, or the replica is a witness or is closed.
pub fn split(
    parent: &Arc<GroupShared>,
    child: GroupId,
    machine_type: &str,
    argument: &[u8],
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    start(parent, SplitRequest::at(&parent.host, (parent.group, child), (machine_type, argument))?, timeout)
}

pub(super) fn start(
    parent: &Arc<GroupShared>,
    request: SplitRequest,
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    parent.check_open()?;
    if parent.witness {
        return Err(refused(SplitError::Invalid("a witness cannot split its group; use another replica".to_owned())));
    }
    let (pending, reply) = Reply::new(parent.deadline_after(timeout));
    let (mut outcome, local) = (UnknownOnDrop(reply), Arc::clone(parent));
    parent.host.calls.spawn(async move {
        let result = run_split(&local, &request, outcome.0.deadline).await;
        outcome.0.resolve(result);
    });
    Ok(pending)
}

/// Retries for the first half of the time, so that the last attempt has time for a definite outcome.
async fn run_split(parent: &GroupShared, request: &SplitRequest, deadline: Time) -> Result<SplitDone, RequestError> {
    let start = parent.host.clock.now();
    let last_attempt = start.plus_nanos(deadline.nanos_since(start) / 2);
    let mut reserved = BTreeSet::new();
    let error = loop {
        match attempt_split(parent, request, deadline, &mut reserved).await {
            Err(error) if is_brief(&error) && parent.host.clock.now() < last_attempt => {}
            Err(error) if !error.may_have_applied() => break error,
            outcome => return outcome,
        }
        parent.host.calls.sleep(RETRY_PAUSE).await?;
    };
    let release = Call::Release { parent: request.parent, child: request.child };
    let calls: Vec<_> =
        reserved.into_iter().map(|host| rpc::call(&parent.host, host, &release, OTHER_TIMEOUT)).collect();
    for call in calls {
        // A reservation that is not released expires.
        let _ = call.await;
    }
    Err(error)
}

async fn attempt_split(
    parent: &GroupShared,
    request: &SplitRequest,
    deadline: Time,
    reserved: &mut BTreeSet<HostId>,
) -> Result<SplitDone, RequestError> {
    parent.check_open()?;
    if parent.lineage().children().len() >= CHILDREN_MAX {
        let reason = format!("group {} has split {CHILDREN_MAX} times, which is the limit", parent.group);
        return Err(refused(SplitError::Invalid(reason)));
    }
    let members = parent.membership();
    child_members(parent, &members)?;
    check_hosts(parent, request, &members, deadline, reserved).await?;
    let SplitRequest { child, machine_type, argument, .. } = request;
    let (machine_type, argument) = (machine_type.clone(), Bytes::clone(argument));
    let nonce = crate::nonce::draw(parent);
    // Build the child's members after the check, because the check connects to all reachable hosts and so learns their
    // store IDs.
    let first_members = child_members(parent, &members)?;
    let generation_max = request.generation_max.filter(|_| parent.host.finalized_level() >= GENERATION_LEVEL);
    let begin = SplitBegin { child: *child, machine_type, argument, members: first_members, nonce, generation_max };
    let proposed = parent.enqueue_control(ControlKind::Split, &SplitEntry::Begin(Box::new(begin)).encode(), deadline);
    proposed?.await.map_err(|error| match error {
        RequestError::ConfigRefused(ChangeError::InFlight) => refused(SplitError::InProgress),
        RequestError::ConfigRefused(ChangeError::ChangeId { .. }) => refused(SplitError::MembershipChanging),
        RequestError::ConfigRefused(SplitBegin::OUTDATED) => {
            refused(SplitError::Machine(SplitRefusal::rejected("the range has changed meanwhile")))
        }
        RequestError::ConfigRefused(ChangeError::Exists(leader)) => {
            refused(SplitError::ChildExists { child: *child, host: members.host_of(leader).unwrap_or_default() })
        }
        error => error,
    })
}

/// The child's members. The child does not inherit the parent's fences, so each member records its host's store ID.
fn child_members(parent: &GroupShared, current: &Membership) -> Result<Membership, RequestError> {
    // A replica without voters is joining.
    if current.is_joint() || !current.promotions.is_empty() || current.voters.is_empty() {
        return Err(refused(SplitError::MembershipChanging));
    }
    let host = &parent.host;
    let mut members = Membership { removed: BTreeSet::new(), ..current.clone() };
    for (replica, member) in members.hosts.iter_mut().filter(|(_, m)| m.store.is_zero() || m.store == STORE_NOT_KNOWN) {
        member.store = match member.host == host.config.host {
            true => host.incarnations.store(),
            false => host.stores.store_of(parent.group, parent.epoch(), *replica, *member),
        };
    }
    // Fences are checked last, so that a store that changes meanwhile is not recorded.
    match host.stores.fenced(parent.group, parent.epoch(), current).first() {
        Some(&replica) => Err(refused(SplitError::Fenced(replica))),
        None => Ok(members),
    }
}

/// Asks the members' hosts whether they can create the child, and all other hosts whether they know its ID. A majority
/// of the voters must answer.
async fn check_hosts(
    parent: &GroupShared,
    request: &SplitRequest,
    members: &Membership,
    deadline: Time,
    reserved: &mut BTreeSet<HostId>,
) -> Result<(), RequestError> {
    let host = &parent.host;
    let remaining = Duration::from_nanos(deadline.nanos_since(host.clock.now()));
    let member_hosts: BTreeSet<HostId> = members.hosts.values().map(|member| member.host).collect();
    let others = host.stores.hosts().into_iter().filter(|other| host.knows(*other) && !member_hosts.contains(other));
    let check = |to: HostId| {
        let is_member = member_hosts.contains(&to);
        let machine_type = is_member.then(|| request.machine_type.clone());
        let call = Call::Check { parent: request.parent, child: request.child, machine_type, lease: remaining };
        let timeout = if is_member { MEMBER_TIMEOUT } else { OTHER_TIMEOUT };
        (to, rpc::ask(host, to, &call, timeout.min(remaining / 4)))
    };
    let asked = member_hosts.iter().copied().chain(others);
    let (mut answered, mut refusal) = (BTreeSet::new(), None);
    for (to, call) in asked.map(check).collect::<Vec<_>>() {
        match call.await {
            Ok(Ok(_)) => drop(answered.insert(to)),
            Ok(Err(error)) => drop(refusal.get_or_insert(error)),
            Err(_) => {}
        }
    }
    reserved.extend(&answered);
    refusal.map_or(Ok(()), Err)?;
    let voters = members.voters.iter().filter_map(|voter| members.host_of(*voter));
    let unreachable: Vec<HostId> = voters.filter(|voter| !answered.contains(voter)).collect();
    match unreachable.first() {
        Some(&first) if 2 * unreachable.len() >= members.voters.len() => Err(refused(SplitError::Unreachable(first))),
        _ => Ok(()),
    }
}

/// A reply that reports an unknown outcome if it is dropped, because a closing host may drop the task after the task
/// has proposed the split.
pub(super) struct UnknownOnDrop(pub(super) Reply<SplitDone>);

impl Drop for UnknownOnDrop {
    fn drop(&mut self) {
        self.0.resolve(Err(RequestError::OutcomeUnknown));
    }
}

const fn refused(why: SplitError) -> RequestError {
    RequestError::SplitRefused(why)
}

/// Whether an attempt changed nothing, and its obstacle usually passes within moments.
fn is_brief(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Busy
            | RequestError::Dropped
            | RequestError::SplitRefused(SplitError::InProgress | SplitError::Unreachable(_))
    )
}
