//! Compares the members passed to the restart of a stored replica with the members that the replica knows.
//!
//! The given member list never takes effect, but a wrong list shows that other hosts may be creating a second group
//! under this ID. Invariant: the initial and the current members are accepted, even if this replica has missed changes.

use crate::error::StartError;
use crate::host::load_log::READ_BYTES;
use longboat_logdb::{GroupState, LogReader};
use longboat_raft::{ConfigChange, EntryKind, HostId, Membership, ReplicaId, quorum};

/// Returns whether the `given` members match a present or possible past membership of the stored replica, and an error
/// if the stored state proves them wrong.
pub(super) fn check_members(
    reader: &dyn LogReader,
    state: &GroupState,
    given: &Membership,
) -> Result<bool, StartError> {
    let initial = &state.bootstrap.membership;
    let base = state.snapshot.as_ref().map_or(initial, |snapshot| &snapshot.meta.membership);
    let is_given = |members: &Membership| places(members).eq(places(given));
    if base.hosts.is_empty() || is_given(initial) || is_given(base) {
        return Ok(true);
    }
    // An unreadable log proves nothing here, and is handled when it is loaded.
    let Some(known) = memberships(reader, state, base) else { return Ok(true) };
    let was_member = |(id, host)| known.iter().any(|m| m.host_of(id) == Some(host) || m.removed.contains(&id));
    // The memberships from before the snapshot are not stored, but each of their replica IDs is still listed as a
    // member or as removed.
    let may_be_earlier = base != initial && places(given).all(was_member);
    if may_be_earlier || known.iter().any(is_given) {
        return Ok(true);
    }
    // A replica that is part of every quorum cannot have missed a change.
    let committed = known.iter().rposition(|m| m.change_id <= state.hard_state.commit).unwrap_or(0);
    if known[committed..].iter().all(|m| quorum::is_blocked(m, |voter| voter == state.bootstrap.replica)) {
        let (given, stored) = (places(given).collect(), places(&known[committed]).collect());
        return Err(StartError::MembersMismatch { group: state.group, given, stored });
    }
    Ok(false)
}

fn places(members: &Membership) -> impl Iterator<Item = (ReplicaId, HostId)> + '_ {
    members.hosts.iter().map(|(replica, member)| (*replica, member.host))
}

/// `base`, then the membership after each change in the log that follows it.
pub(super) fn memberships(reader: &dyn LogReader, state: &GroupState, base: &Membership) -> Option<Vec<Membership>> {
    let mut known = vec![base.clone()];
    let mut read = state.snapshot.as_ref().map_or(state.start, |snapshot| snapshot.meta.pos).index;
    while read < state.last.index {
        let runs = reader.entries(state.group, read.next(), state.last.index, READ_BYTES).ok()?;
        read = runs.last()?.last();
        let entries = runs.iter().filter(|run| run.has_config()).flat_map(|run| run.entries());
        for entry in entries.filter(|entry| entry.kind == EntryKind::Config) {
            known.push(known.last()?.after(&ConfigChange::decode(entry.payload).ok()?, entry.index));
        }
    }
    Some(known)
}
