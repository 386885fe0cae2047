//! Checks that votes, terms and acknowledged entries are durable before a message that depends on them is sent.

use super::Group;
use crate::check::shadow::Shadow;
use longboat_raft::{Body, HostId, Index, Message, Term};

impl Group {
    /// The leader of a term says, in a message or in its store, that it has committed so much.
    pub(super) fn tells(&mut self, term: Term, commit: Index) {
        let told = self.told.entry(term).or_default();
        *told = (*told).max(commit);
    }

    /// A message leaves `host`: what it rests on must be durable there.
    pub(super) fn sent(&mut self, host: HostId, message: &Message) -> Result<(), String> {
        if let Body::Append { commit, .. } | Body::Commit { commit } | Body::Heartbeat { commit, .. } = &message.body {
            self.tells(message.term, *commit);
        }
        let unborn = Shadow::default();
        let shadow = match self.shadows.get(&host) {
            Some(shadow) if shadow.durable.replica == message.from => shadow,
            Some(_) if self.graves.iter().all(|f| f.replica != message.from) => &unborn,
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
            // A later term's leader may have cut the log meanwhile; the same term's never cuts what was acknowledged.
            Body::AppendAccepted { matched } | Body::AppendPaused { matched } if !later => {
                if hard.term < message.term || last.index < *matched {
                    return early("an acknowledgement");
                }
                // The log may be long enough with entries that others are about to take the place of.
                match shadow.replaced_by(*matched, message.term) {
                    Some(place) => early(&format!("an acknowledgement that rests on {place:?},")),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
