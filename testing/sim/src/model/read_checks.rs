//! Models how the engine confirms a leader's reads through messages between hosts, instead of Raft heartbeats.
//!
//! Real hosts compare a sum of hashes over all their groups. The model has one group, so that sum reduces to the term
//! and leader of the host's delegated follower, or to nothing.

use super::node::Said;
use super::state::Packet;
use longboat_raft::{Core, Progress, ReadReady, ReplicaId, Term};

/// A leader's reads that wait for replies.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ReadChecks(Vec<Waiting>);

#[derive(Clone, Debug, Hash)]
struct Waiting {
    number: u64,
    term: Term,
    confirmed: Vec<ReplicaId>,
}

/// Whether the leader's host includes this member in the hash sum that it compares with the member's host.
fn is_counted(core: &Core, member: ReplicaId) -> bool {
    core.progress(member).is_some_and(Progress::is_delegated) && !core.lagging().contains(&member)
}

impl ReadChecks {
    /// Starts a read: through the hosts if the delegated members form a quorum, else through the core.
    pub(crate) fn start(&mut self, core: &mut Core, now: longboat_raft::Time, number: u64, said: &mut Said) {
        let is_asked = |member| is_counted(core, member) && !core.is_absent(member);
        if core.confirmed_read_index(is_asked).is_none() {
            return core.read_index(now, number);
        }
        let members = core.membership().replicas().filter(|&member| is_asked(member));
        said.packets.extend(members.map(|to| Packet::ReadCheck { from: core.replica(), to, number }));
        self.0.push(Waiting { number, term: core.term(), confirmed: Vec::new() });
    }

    /// The reply of the host of `core` to `to`.
    pub(crate) fn reply(core: &Core, to: ReplicaId, number: u64) -> Packet {
        let follows = (core.is_delegated() || core.is_quiesced()) && core.leader() == Some(to);
        Packet::ReadReply { from: core.replica(), to, number, follows: follows.then(|| core.term()) }
    }

    /// Handles a reply. Returns the reads that must go through the core instead.
    pub(crate) fn on_reply(
        &mut self,
        core: &Core,
        (from, answered, follows): (ReplicaId, u64, Option<Term>),
        said: &mut Said,
    ) -> Vec<u64> {
        let agrees = is_counted(core, from) && follows == Some(core.term());
        let mut refused = Vec::new();
        self.0.retain_mut(|read| {
            if read.number > answered {
                return true;
            }
            if !agrees || read.term != core.term() {
                refused.push(read.number);
                return false;
            }
            read.confirmed.push(from);
            let index = core.confirmed_read_index(|member| read.confirmed.contains(&member));
            said.reads.extend(index.map(|index| ReadReady { context: read.number, index: Some(index) }));
            index.is_none()
        });
        refused
    }
}
