//! Builds the notices that tell a peer of a replica with another origin. Stopped replicas send them too, since a
//! mismatch is often the reason why they are not running.

use crate::net::failure_detector::SendToHost;
use crate::state::HostShared;
use longboat_logdb::GroupState;
use longboat_raft::{Fingerprint, GroupId, History, HostId, Membership};
use longboat_transport::Transport;
use longboat_transport::wire::{HOST_ITEMS_MAX, HostMessage, OriginNotice};

/// The epoch and fingerprint with which a peer's are compared, in order to detect a different origin.
///
/// A replica that was bootstrapped without a fingerprint expects the fingerprint of its initial members. The replica
/// does not put that fingerprint on its messages, because the members of such a group may have been started with
/// different lists.
pub(crate) fn expected_history(own: History, initial: &Membership) -> History {
    if own.has_fingerprint() || initial.hosts.is_empty() {
        return own;
    }
    History::new(own.epoch(), Fingerprint::of(initial, None))
}

/// Whether a replica holds nothing but the empty entry that begins each term.
pub(crate) fn is_empty(state: &GroupState) -> bool {
    state.snapshot.is_none() && state.last.index.0 == state.terms.len() as u64
}

/// Whether a replica's log has grown since it was bootstrapped or restored.
pub(crate) fn has_run(state: &GroupState) -> bool {
    let restored = state.snapshot.as_ref().filter(|snapshot| snapshot.resets_log);
    state.last != restored.map(|snapshot| snapshot.meta.pos).unwrap_or_default()
}

/// The notice that describes a replica.
pub(crate) fn notice(state: &GroupState) -> OriginNotice {
    OriginNotice {
        group: state.group,
        history: expected_history(state.bootstrap.history(), &state.bootstrap.membership),
        replica: state.bootstrap.replica,
        has_data: has_run(state) && !is_empty(state),
        wants_reply: false,
    }
}

/// Builds the origin notice for the group's stopped replica, if that replica's epoch and fingerprint conflict with
/// `theirs`.
pub(crate) fn stored_notice(host: &HostShared, group: GroupId, theirs: History) -> Option<OriginNotice> {
    let has_members = |state: &&GroupState| state.snapshot.is_some() || !state.bootstrap.membership.hosts.is_empty();
    let mut own = None;
    host.registry.inspect(group, |stored, _| own = stored.filter(has_members).map(notice));
    own.filter(|own| own.history.conflicts_with(theirs))
}

pub(crate) fn send_notices(transport: &dyn Transport, to: HostId, notices: &[OriginNotice]) {
    notices.chunks(HOST_ITEMS_MAX).for_each(|part| HostMessage::Origins(part.to_vec()).send(transport, to));
}
