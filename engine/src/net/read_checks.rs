//! Confirms all of a round's reads in one exchange with each peer host, instead of heartbeats in each group.
//!
//! The peer replies with the hash sum over its followers that are delegated to this host. If the peer's sum equals this
//! host's sum over the same members, then each member was still in its leader's term after the reads arrived. A
//! heartbeat response would prove the same. No clock is involved. If the sums differ, the reads fall back to
//! heartbeats.
//!
//! Invariant: a read check is sent only after all reads that rely on it have arrived, so its reply proves leadership
//! for them.

use crate::net::host_numbers::HostNumbers;
use crate::net::outbox::Outbox;
use crate::util::SlotRef;
use longboat_raft::HostId;
use longboat_transport::wire::{HostMessage, ReadCheck};
use std::collections::VecDeque;

/// The most replicas that wait for one host's replies. Replicas that have waited longer are forgotten, and their reads
/// are retried.
const WAITING_MAX: usize = 64 << 10;

/// The exchanges of one step worker.
pub(crate) struct ReadChecks {
    /// The exchange of the current round.
    open: ReadCheck,
    /// The hosts to which the current exchange is sent.
    due: Vec<HostId>,
    /// The replicas that wait for each host, by ascending exchange number.
    waiting: Vec<VecDeque<(u64, SlotRef)>>,
    /// The position of each host in `waiting`.
    numbers: HostNumbers,
}

impl ReadChecks {
    pub(crate) fn new(incarnation: u64, worker: usize) -> Self {
        let open = ReadCheck { incarnation, worker: worker as u64, number: 1 };
        Self { open, due: Vec::new(), waiting: Vec::new(), numbers: HostNumbers::default() }
    }

    /// The number of the next read check, which will confirm the reads that arrive now.
    pub(crate) fn number(&self) -> u64 {
        self.open.number
    }

    /// Includes `host` in the current exchange, on behalf of the replica.
    #[inline]
    pub(crate) fn ask(&mut self, host: HostId, at: SlotRef) {
        let nth = self.position(host);
        let waiting = &mut self.waiting[nth];
        if waiting.back().is_none_or(|&(number, _)| number != self.open.number) {
            self.due.push(host);
        }
        if waiting.len() >= WAITING_MAX {
            waiting.pop_front();
        }
        waiting.push_back((self.open.number, at));
    }

    /// Queues the round's exchange, if it has reads.
    pub(crate) fn flush(&mut self, outbox: &mut Outbox) {
        if !self.due.is_empty() {
            let check = HostMessage::ReadCheck(self.open).encode();
            self.due.drain(..).for_each(|host| outbox.push_frame(host, check.clone()));
            self.open.number += 1;
        }
    }

    /// Takes the next replica whose reads are answered by the reply of `host` to exchange `number`. That reply also
    /// answers all earlier exchanges.
    #[inline]
    pub(crate) fn next_answered(&mut self, host: HostId, number: u64) -> Option<SlotRef> {
        let nth = self.position(host);
        let waiting = &mut self.waiting[nth];
        waiting.front().filter(|&&(asked, _)| asked <= number && number < self.open.number)?;
        waiting.pop_front().map(|(_, at)| at)
    }

    #[inline]
    fn position(&mut self, host: HostId) -> usize {
        let nth = self.numbers.of(host);
        if nth == self.waiting.len() {
            self.waiting.push(VecDeque::new());
        }
        nth
    }

    pub(crate) fn shrink(&mut self) {
        self.waiting.iter_mut().for_each(VecDeque::shrink_to_fit);
    }
}
