//! Finds a host that has a group, for the client, placement, splits and streams.
//!
//! Invariant: a group is absent only if every known host has denied having it, in several passes in a row. A host that
//! gives no answer may have the group, unless another host records the group's deletion. A lost host is known again
//! once any host has connected to it and seen its new store ID.

use crate::Node;
use crate::rpc::{FanOut, Method, Requester};
use longboat_engine::{GroupShared, HealthCause};
use longboat_raft::{GroupEpoch, GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// Hosts answer at different moments, so one pass can miss a replica that is moving.
pub(crate) const ABSENT_PASSES: u32 = 3;
/// Why a search proves nothing on a host that [is outside its cluster](Requester::is_outside_cluster).
pub(crate) const OUTSIDE_CLUSTER: &str = "this host has reached none of its seeds";
/// The timeout for asking hosts which hosts they know. It is short, because they have just answered two passes of the
/// search.
const KNOWN_HOSTS_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// What one host, or a search of all, says about a group.
pub(crate) enum Located<T> {
    /// What the caller is looking for.
    Found(T),
    /// The group may exist, but cannot be used now.
    Unavailable,
    /// There is no replica.
    Absent,
}

/// Asks all known hosts at once, and returns as soon as `judge` finds what it needs in a reply.
pub(crate) async fn locate<F: Future, T>(
    rpc: &Requester,
    mut ask: impl FnMut(HostId) -> F,
    mut judge: impl FnMut(HostId, F::Output) -> Located<T>,
) -> Located<T> {
    for pass in 1..=ABSENT_PASSES {
        let returned = match pass {
            ABSENT_PASSES if rpc.local().is_none() && !knows_all_hosts(rpc).await => return Located::Unavailable,
            ABSENT_PASSES => returned_hosts(rpc).await,
            _ => BTreeSet::new(),
        };
        let (mut replies, mut is_absent) = (FanOut::new(&rpc.hosts() | &returned, &mut ask), true);
        while let Some((host, reply)) = replies.next().await {
            match judge(host, reply) {
                Located::Found(found) => return Located::Found(found),
                Located::Unavailable => is_absent = false,
                Located::Absent => {}
            }
        }
        if !is_absent {
            return Located::Unavailable;
        }
    }
    Located::Absent
}

/// Whether an external client's list has every host that any listed host knows. The list may be some seconds old.
pub(crate) async fn knows_all_hosts(rpc: &Requester) -> bool {
    let listed = rpc.hosts();
    let answers = rpc.call_all(listed.clone(), &KnownHosts, KNOWN_HOSTS_TIMEOUT).all().await;
    answers.values().all(|known| known.as_ref().is_ok_and(|known| known.is_subset(&listed)))
}

/// The hosts that this host considers lost, although another host may have met them with a new store.
async fn returned_hosts(rpc: &Requester) -> BTreeSet<HostId> {
    let (lost, mut returned) = (rpc.local().map(|host| host.banned_hosts()).unwrap_or_default(), BTreeSet::new());
    if lost.is_empty() {
        return returned;
    }
    for known in rpc.call_all(rpc.hosts(), &KnownHosts, KNOWN_HOSTS_TIMEOUT).all().await.into_values() {
        let Ok(known) = known else { return lost };
        returned.extend(known.intersection(&lost));
    }
    returned
}

/// Returns the reason for refusing an external client at once, if the replica has no leader and cannot reach a quorum
/// to elect one. A host notices such a partition from missing heartbeats, but an external client would have to wait for
/// a timeout, once for every group.
pub(crate) fn cut_off(replica: &GroupShared) -> Option<&'static str> {
    if replica.leader().is_some() {
        return None;
    }
    let members = replica.membership();
    let hosts = members.voters.iter().filter_map(|voter| members.host_of(*voter));
    let lost = hosts.filter(|host| replica.host.health_of(*host).cause() == Some(HealthCause::Unreachable)).count();
    (lost > 0 && 2 * lost >= members.voters.len()).then_some("it knows no leader, and reaches no quorum of the group")
}

/// The pause before the next search of an operation that has run for `age`.
pub(crate) fn backoff(age: Duration) -> Duration {
    (age / 8).clamp(BACKOFF_MIN, BACKOFF_MAX)
}

/// Asks a host whether a group is known to be deleted, in this epoch or a later epoch. A client on a host asks that
/// host.
#[derive(Serialize, Deserialize)]
pub(crate) struct IsDeleted(pub(crate) GroupId, pub(crate) GroupEpoch);

impl Method for IsDeleted {
    const ID: u8 = 87;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = bool;
}

/// Asks a host whether the catalog lists a group that a restore may be about to bring. The reply is `None` if the
/// catalog does not answer.
#[derive(Serialize, Deserialize)]
pub(crate) struct AwaitsRestore(pub(crate) GroupId);

impl Method for AwaitsRestore {
    const ID: u8 = 96;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = Option<bool>;
}

/// Asks a host for the hosts that may have replicas.
#[derive(Serialize, Deserialize)]
struct KnownHosts;

impl Method for KnownHosts {
    const ID: u8 = 95;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = BTreeSet<HostId>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(|node, KnownHosts, _| async move { node.rpc().hosts() });
    node.serve(|node, IsDeleted(group, epoch), call| async move {
        node.placement().is_deleted(group, epoch, node.rpc().until(call.deadline)).await
    });
}
