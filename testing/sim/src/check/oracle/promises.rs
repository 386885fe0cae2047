//! Checks that votes, terms and acknowledged entries are durable before a message that depends on them is sent.

use super::Group;
use crate::check::shadow::Shadow;
use longboat_raft::{Body, HostId, Index, Message, Term};

impl Group {
    /// Records a commit index that the leader of `term` has sent or stored.
    pub(super) fn tells(&mut self, term: Term, commit: Index) {
        let told = self.told.entry(term).or_default();
        *told = (*told).max(commit);
    }

    /// Checks that the state on which an outgoing message depends is durable on `host`.
    pub(super) fn sent(&mut self, host: HostId, message: &Message) -> Result<(), String> {
        if let Body::Append { commit, .. } | Body::Commit { commit } | Body::Heartbeat { commit, .. } = &message.body {
            self.tells(message.term, *commit);
        }
        let empty = Shadow::default();
        let shadow = match self.shadows.get(&host) {
            Some(shadow) if shadow.durable.replica == message.from => shadow,
            Some(_) if self.graves.iter().all(|f| f.replica != message.from) => &empty,
            _ => return Ok(()),
        };
        let (hard, last) = (shadow.durable.hard, shadow.durable.last());
        let early = |what: &str| {
            Err(format!(
                "not durable: host {host} sent {what} {message:?}; durable are {hard:?} and the log to {last:?}"
            ))
        };
        let later = hard.term > message.term;
        match &message.body {
            Body::RequestVote { pre: false, .. }
                if !later && (hard.term, hard.vote) != (message.term, message.from) =>
            {
                early("a vote request")
            }
            Body::VoteResponse { pre: false, granted: true }
                if !later && (hard.term, hard.vote) != (message.term, message.to) =>
            {
                early("a vote")
            }
            Body::VoteResponse { pre: false, .. } | Body::AppendRejected { .. } if hard.term < message.term => {
                early("a rejection")
            }
            // A later term's leader may have truncated the log since. The same term's leader never truncates
            // acknowledged entries.
            Body::AppendAccepted { matched } | Body::AppendPaused { matched } if !later => {
                if hard.term < message.term || last.index < *matched {
                    return early("an acknowledgement");
                }
                // The durable log may be long enough only because it still has old entries that a pending write will
                // overwrite.
                match shadow.replaced_by(*matched, message.term) {
                    Some(place) => early(&format!("an acknowledgement that rests on {place:?},")),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
