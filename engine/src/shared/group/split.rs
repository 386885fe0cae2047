//! Split requests: checks the child's ID and factory on the other hosts, then proposes the split.
//!
//! Invariant: an error for which `may_have_applied` is false means that no child was or will be created.

use crate::shared::host::fencing::STORE_NOT_KNOWN;
use crate::shared::host::split_calls::{Call, SplitRequest};
use crate::shared::{GroupShared, Reply};
use bytes::Bytes;
use longboat_raft::{ChangeError, ControlKind, GroupId, HostId, Membership, Time};
use longboat_rsm::lineage::CHILDREN_MAX;
use longboat_rsm::split::{SplitBegin, SplitEntry};
use longboat_rsm::{Pending, RequestError, SplitDone, SplitError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The pause before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a member's host may take to answer a check, and how long another host may.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
const OTHER_TIMEOUT: Duration = Duration::from_secs(1);

impl GroupShared {
    /// Splits `child` off this group. Resolves once the child has committed an entry.
    ///
    /// # Errors
    /// If an argument is invalid, the upgrade is not finalized, or the replica is a witness or is closed.
    pub fn split(
        self: &Arc<Self>,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
        timeout: Duration,
    ) -> Result<Pending<SplitDone>, RequestError> {
        let request = SplitRequest::new(self.group, child, machine_type, argument)?;
        self.check_open()?;
        if self.witness {
            return Err(refused(SplitError::Invalid(
                "a witness cannot split its group; use another replica".to_owned(),
            )));
        }
        match self.host.require_finalized() {
            // A new cluster that is still connecting is checked again in each attempt.
            Ok(()) | Err(RequestError::NotFinalized { waiting_for: Some(_) }) => {}
            Err(error) => return Err(error),
        }
        let (pending, reply) = Reply::new(self.deadline_after(timeout));
        let (mut outcome, parent) = (UnknownOnDrop(reply), Arc::clone(self));
        self.host.calls.spawn(async move {
            let result = parent.run_split(&request, outcome.0.deadline).await;
            outcome.0.resolve(result);
        });
        Ok(pending)
    }

    /// Retries for the first half of the time, so that the last attempt has time for a definite outcome.
    async fn run_split(&self, request: &SplitRequest, deadline: Time) -> Result<SplitDone, RequestError> {
        let start = self.host.clock.now();
        let last_attempt = start.plus_nanos(deadline.nanos_since(start) / 2);
        let mut reserved = BTreeSet::new();
        let error = loop {
            match self.attempt_split(request, deadline, &mut reserved).await {
                Err(error) if is_brief(&error) && self.host.clock.now() < last_attempt => {}
                Err(error) if !error.may_have_applied() => break error,
                outcome => return outcome,
            }
            self.host.calls.sleep(RETRY_PAUSE).await?;
        };
        let release = Call::Release { parent: request.parent, child: request.child };
        let calls: Vec<_> =
            reserved.into_iter().map(|host| self.host.call_split(host, &release, OTHER_TIMEOUT)).collect();
        for call in calls {
            // A reservation that is not released expires.
            let _ = call.await;
        }
        Err(error)
    }

    async fn attempt_split(
        &self,
        request: &SplitRequest,
        deadline: Time,
        reserved: &mut BTreeSet<HostId>,
    ) -> Result<SplitDone, RequestError> {
        self.check_open()?;
        self.host.require_finalized()?;
        if self.lineage().children().len() >= CHILDREN_MAX {
            let reason = format!("group {} has split {CHILDREN_MAX} times, which is the limit", self.group);
            return Err(refused(SplitError::Invalid(reason)));
        }
        let members = Arc::clone(&self.membership.lock());
        self.child_members(&members)?;
        self.check_hosts(request, &members, deadline, reserved).await?;
        let SplitRequest { child, machine_type, argument, .. } = request;
        let (machine_type, argument) = (machine_type.clone(), Bytes::clone(argument));
        // Built after the check, which makes the stores of all reachable hosts known.
        let begin = SplitBegin { child: *child, machine_type, argument, members: self.child_members(&members)? };
        let proposed = self.enqueue_control(ControlKind::Split, &SplitEntry::Begin(Box::new(begin)).encode(), deadline);
        proposed?.await.map_err(|error| match error {
            RequestError::ConfigRefused(ChangeError::InFlight) => refused(SplitError::InProgress),
            RequestError::ConfigRefused(ChangeError::ChangeId { .. }) => refused(SplitError::MembershipChanging),
            RequestError::ConfigRefused(ChangeError::Exists(leader)) => {
                refused(SplitError::ChildExists { child: *child, host: members.host_of(leader).unwrap_or_default() })
            }
            error => error,
        })
    }

    /// The child's members. Fences are per group, so each member names its store.
    fn child_members(&self, parent: &Membership) -> Result<Membership, RequestError> {
        // A replica without voters is joining.
        if parent.is_joint() || !parent.promotions.is_empty() || parent.voters.is_empty() {
            return Err(refused(SplitError::MembershipChanging));
        }
        let host = &self.host;
        let mut members = Membership { removed: BTreeSet::new(), ..parent.clone() };
        for member in members.hosts.values_mut().filter(|m| m.store.is_zero() || m.store == STORE_NOT_KNOWN) {
            member.store = match host.stores.standing(member.host) {
                _ if member.host == host.config.host => host.openings.store(),
                Some(known) if !known.store.is_zero() => known.store,
                _ => STORE_NOT_KNOWN,
            };
        }
        // Checked last, so that a store that changes meanwhile is not recorded.
        match host.stores.fenced(self.group, self.epoch(), parent).first() {
            Some(&replica) => Err(refused(SplitError::Fenced(replica))),
            None => Ok(members),
        }
    }

    /// Asks the members' hosts whether they can create the child, and all others whether they know its ID. A majority
    /// of the voters must answer.
    async fn check_hosts(
        &self,
        request: &SplitRequest,
        members: &Membership,
        deadline: Time,
        reserved: &mut BTreeSet<HostId>,
    ) -> Result<(), RequestError> {
        let host = &self.host;
        let remaining = Duration::from_nanos(deadline.nanos_since(host.clock.now()));
        let member_hosts: BTreeSet<HostId> = members.hosts.values().map(|member| member.host).collect();
        let others = host.split_peers().into_iter().filter(|other| !member_hosts.contains(other));
        let check = |to: HostId| {
            let is_member = member_hosts.contains(&to);
            let machine_type = is_member.then(|| request.machine_type.clone());
            let call = Call::Check { parent: request.parent, child: request.child, machine_type, lease: remaining };
            let timeout = if is_member { MEMBER_TIMEOUT } else { OTHER_TIMEOUT };
            (to, host.call_split(to, &call, timeout.min(remaining / 4)))
        };
        let asked = member_hosts.iter().copied().chain(others).filter(|to| !host.peers.is_suspected(*to));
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
        let silent: Vec<HostId> = voters.filter(|voter| !answered.contains(voter)).collect();
        match silent.first() {
            Some(&first) if 2 * silent.len() >= members.voters.len() => Err(refused(SplitError::Unreachable(first))),
            _ => Ok(()),
        }
    }
}

/// A reply for a task that a closing host may drop after it has proposed the split.
pub(crate) struct UnknownOnDrop(pub(crate) Reply<SplitDone>);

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
            | RequestError::NotFinalized { waiting_for: Some(_) }
            | RequestError::SplitRefused(SplitError::InProgress | SplitError::Unreachable(_))
    )
}
