//! Shares the append window of one peer host fairly between the groups of all step workers.
//!
//! This is fair queueing by bytes: an append is ranked by the virtual time at which it would end if all waiting groups
//! sent at the same rate. So a group with little to send overtakes the groups with a backlog, and no group starves. A
//! group waits in this queue without loading its entries, and only a few groups at a time may read their entries from
//! disk, which bounds the memory.
//!
//! The group whose member lacks the fewest entries reads from disk first. Once a member has caught up, it is sent new
//! entries from memory, so fewer and fewer disk reads are needed. If all members advanced in turn instead, every new
//! entry would need a disk read for as long as any member was behind.
//!
//! Invariant: an append is admitted out of order only if the window still has room for all appends that rank before it.

use crate::state::flow::append_window::{AppendId, AppendWindow};
use crate::util::SlotRef;
use longboat_raft::Time;
use std::collections::BTreeMap;

/// The most groups that are reading entries for the peer, or hold entries that they have read.
const READERS_MAX: usize = 16;
/// The most senders that are admitted at a time, which bounds the cost of each decision.
const SENDERS_MAX: usize = 128;
/// The cap on how far a group's virtual time can run ahead of the queue's, so that a group is not penalized for long
/// after it has used an idle link.
const LEAD_BYTES_MAX: u64 = 4 << 20;

/// The groups that wait to read or send entries for one host.
#[derive(Debug, Default)]
pub(crate) struct AppendQueue {
    pub(crate) window: AppendWindow,
    /// The groups that wait to send, ordered by virtual end time and then by arrival.
    senders: BTreeMap<(u64, u64), Waiter>,
    /// The groups that want to read from disk, ordered by their number of unsent entries and then by arrival. That
    /// number is set to zero once a group is admitted. The first `READERS_MAX` groups may read.
    readers: BTreeMap<(u64, u64), Waiter>,
    arrivals: u64,
    /// The virtual time: the bytes that a group with a permanent backlog would have sent.
    share_bytes: u64,
}

#[derive(Debug)]
struct Waiter {
    worker: usize,
    at: SlotRef,
    bytes: usize,
    woken: bool,
}

/// A group's position in an [`AppendQueue`].
#[derive(Debug)]
pub(crate) struct Position {
    worker: usize,
    at: SlotRef,
    sender: Option<(u64, u64)>,
    reader: Option<(u64, u64)>,
    /// The virtual end time of the group's last append.
    end_bytes: u64,
}

impl Position {
    pub(crate) fn new(worker: usize, at: SlotRef) -> Self {
        Self { worker, at, sender: None, reader: None, end_bytes: 0 }
    }

    pub(crate) fn is_queued(&self) -> bool {
        self.sender.is_some() || self.reader.is_some()
    }

    fn waiter(&self, bytes: usize) -> Waiter {
        Waiter { worker: self.worker, at: self.at, bytes, woken: false }
    }
}

impl AppendQueue {
    /// Whether the group, which has `unsent` entries to send, may read some of them from disk. The group stays queued
    /// until it sends them or leaves the queue.
    pub(crate) fn admit_read(&mut self, position: &mut Position, unsent: u64) -> bool {
        if position.sender.is_some() {
            // The group's entries were evicted while the group waited.
            self.leave(position);
        }
        let key = position.reader.unwrap_or_else(|| {
            self.arrivals += 1;
            (unsent.max(1), self.arrivals)
        });
        self.readers.remove(&key);
        let woken = self.readers.range(..key).take(READERS_MAX).count() < READERS_MAX;
        let key = if woken { (0, key.1) } else { key };
        self.readers.insert(key, Waiter { woken, ..position.waiter(0) });
        position.reader = Some(key);
        woken
    }

    /// Returns the size limit of the append that the group may send now, or else queues the group. `bytes` gives the
    /// size of its append under a limit.
    pub(crate) fn admit_send(
        &mut self,
        now: Time,
        position: &mut Position,
        bytes: impl FnOnce(usize) -> usize,
    ) -> Option<usize> {
        let (room, bytes_max) = (self.window.room_bytes(now), self.window.append_bytes_max());
        if room > 0 && self.senders.is_empty() {
            return Some(bytes_max);
        }
        let key = position.sender.unwrap_or_else(|| {
            let bytes = bytes(bytes_max);
            self.arrivals += 1;
            let key = (self.end_of(position, bytes), self.arrivals);
            self.senders.insert(key, position.waiter(bytes));
            key
        });
        position.sender = Some(key);
        if let Some((.., limit)) = admitted(&mut self.senders, room).find(|(admitted, ..)| *admitted == key) {
            return Some(limit.min(bytes_max));
        }
        self.senders.get_mut(&key).expect("the group is queued").woken = false;
        self.window.note_full(now);
        None
    }

    /// Records an admitted append.
    pub(crate) fn sent(&mut self, now: Time, position: &mut Position, bytes: usize) -> AppendId {
        position.end_bytes = position.sender.map_or(self.share_bytes, |(end, _)| end);
        self.leave(position);
        self.share_bytes += bytes.div_ceil(self.senders.len() + 1) as u64;
        self.window.sent(now, bytes)
    }

    /// The virtual time at which an append of `bytes` ends, if it starts where the group's previous append ended.
    fn end_of(&self, position: &Position, bytes: usize) -> u64 {
        position.end_bytes.clamp(self.share_bytes, self.share_bytes + LEAD_BYTES_MAX) + bytes as u64
    }

    pub(crate) fn leave(&mut self, position: &mut Position) {
        if let Some(key) = position.sender.take() {
            self.senders.remove(&key);
        }
        if let Some(key) = position.reader.take() {
            self.readers.remove(&key);
        }
    }

    /// Calls `wake` with the worker and slot of each group whose turn has come. Returns whether any group is queued.
    pub(crate) fn wake(&mut self, now: Time, mut wake: impl FnMut(usize, SlotRef)) -> bool {
        let senders = admitted(&mut self.senders, self.window.room_bytes(now)).map(|(_, waiter, _)| waiter);
        for waiter in senders.chain(self.readers.values_mut().take(READERS_MAX)) {
            if !std::mem::replace(&mut waiter.woken, true) {
                wake(waiter.worker, waiter.at);
            }
        }
        !self.senders.is_empty() || !self.readers.is_empty()
    }
}

/// The senders that fit into `room`, each with its size limit. The first may exceed the room.
fn admitted(
    senders: &mut BTreeMap<(u64, u64), Waiter>,
    mut room: usize,
) -> impl Iterator<Item = ((u64, u64), &mut Waiter, usize)> {
    senders.iter_mut().take(SENDERS_MAX).enumerate().map_while(move |(rank, (key, waiter))| {
        let limit = if rank == 0 { usize::MAX } else { room };
        let fits = room > 0 && waiter.bytes <= limit;
        room = room.saturating_sub(waiter.bytes);
        fits.then_some((*key, waiter, limit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1);

    fn position(slot: u32) -> Position {
        Position::new(0, SlotRef { slot, generation: 0 })
    }

    #[test]
    fn groups_get_equal_bytes_regardless_of_entry_size() {
        let mut queue = AppendQueue::default();
        let mut groups = [20 << 10, 200 << 10, 256 << 10, 4 << 20].map(|bytes| (position(0), bytes, 0));
        let mut in_flight = std::collections::VecDeque::new();
        for _ in 0..5000 {
            for (position, bytes, total) in &mut groups {
                while queue.admit_send(NOW, position, |_| *bytes).is_some() {
                    in_flight.push_back(queue.sent(NOW, position, *bytes));
                    *total += *bytes;
                }
            }
            queue.window.abandon(in_flight.pop_front().expect("an empty window admits an append"));
        }
        let totals = groups.map(|(.., total)| total);
        assert!(totals.iter().all(|total| total.abs_diff(totals[0]) < totals[0] / 4), "{totals:?}");
    }

    #[test]
    fn readers_are_limited_and_do_not_block_senders() {
        let mut queue = AppendQueue::default();
        let mut readers: Vec<_> = (0..100).map(position).collect();
        let admitted =
            readers.iter_mut().map(|reader| queue.admit_read(reader, 9)).filter(|admitted| *admitted).count();
        assert_eq!(admitted, READERS_MAX);
        assert!(queue.admit_send(NOW, &mut position(100), |_| 1 << 20).is_some());
        queue.leave(&mut readers[3]);
        let mut woken = Vec::new();
        assert!(queue.wake(NOW, |_, at| woken.push(at.slot as usize)));
        assert_eq!(woken, [READERS_MAX]);
    }

    #[test]
    fn the_shortest_backlog_is_read_first_but_displaces_no_reader() {
        let mut queue = AppendQueue::default();
        let mut readers: Vec<_> = (0..100).map(position).collect();
        readers.iter_mut().for_each(|reader| _ = queue.admit_read(reader, 1000));
        let mut short = position(100);
        assert!(!queue.admit_read(&mut short, 10));
        assert!(readers[..READERS_MAX].iter_mut().all(|reader| queue.admit_read(reader, 1000)));
        queue.leave(&mut readers[3]);
        assert!(!queue.admit_read(&mut readers[READERS_MAX], 1000));
        assert!(queue.admit_read(&mut short, 10));
    }
}
