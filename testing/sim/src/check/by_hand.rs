//! Checks a group that the application starts by hand, using what its hosts and clients have observed. A *life* is one
//! epoch of the group.
//!
//! - The catalog never gives a host's seat in the group to two different stores.
//! - Each life of the group is linearizable. This also detects an empty group that serves in place of the real group.
//! - A restored life begins with exactly the writes of its export.
//! - A life answers no request that began after a later life had served.

use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupEpoch, HostId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The reference history of one such group. Its state is a list, and each answer is a length of that list.
#[derive(Debug, Default)]
pub(crate) struct HandOracle {
    seats: BTreeMap<HostId, StoreId>,
    lives: BTreeMap<GroupEpoch, Life>,
    /// The list length with which the group's next epochs begin. `None` during a recovery, when that length is unknown.
    next_start: Option<u64>,
    /// The latest epoch that has served.
    newest: GroupEpoch,
}

#[derive(Debug)]
struct Life {
    /// The longest list that a completed request has seen.
    floor: u64,
    /// The length of the list if every write was applied.
    ceiling: u64,
    /// The list positions of the acknowledged writes.
    positions: BTreeSet<u64>,
}

/// A request, with what was known when it began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    epoch: GroupEpoch,
    is_write: bool,
    floor: u64,
    newest: GroupEpoch,
}

impl HandOracle {
    /// Records that the catalog has granted the seat of `host` to `store`. Fails if another store already got that
    /// seat.
    pub(crate) fn seated(&mut self, host: HostId, store: StoreId) -> Result<(), String> {
        match *self.seats.entry(host).or_insert(store) {
            first if first == store => Ok(()),
            first => Err(format!("both store {first:?} and store {store:?} have got the seat of host {host}")),
        }
    }

    /// Forgets the granted seats. Call this when a recovery reports that the catalog may have lost writes.
    pub(crate) fn forget_seats(&mut self) {
        self.seats.clear();
    }

    /// Announces the length with which the group's next epochs begin, if it is known.
    pub(crate) fn expect_lives(&mut self, start: Option<u64>) {
        self.next_start = start;
    }

    /// Call this before a request goes to a replica in `epoch`.
    pub(crate) fn begin(&mut self, epoch: GroupEpoch, is_write: bool) -> Request {
        let start = if epoch == FIRST_EPOCH { Some(0) } else { self.next_start };
        let new = Life { floor: start.unwrap_or(0), ceiling: start.unwrap_or(u64::MAX), positions: BTreeSet::new() };
        let life = self.lives.entry(epoch).or_insert(new);
        life.ceiling = life.ceiling.saturating_add(is_write.into());
        Request { epoch, is_write, floor: life.floor, newest: self.newest }
    }

    /// Records the position of a write, or the length that a read saw.
    pub(crate) fn answered(&mut self, request: Request, len: u64) -> Result<(), String> {
        let Request { epoch, is_write, floor, newest } = request;
        let life = self.lives.get_mut(&epoch).expect("the request has begun");
        (life.floor, self.newest) = (life.floor.max(len), self.newest.max(epoch));
        let possible = floor + u64::from(is_write)..=life.ceiling;
        if epoch < newest {
            Err(format!("epoch {epoch} serves after epoch {newest} has served"))
        } else if !possible.contains(&len) {
            Err(format!("a request in epoch {epoch} saw {len} writes, not {possible:?}"))
        } else if is_write && !life.positions.insert(len) {
            Err(format!("two writes got position {len} in epoch {epoch}"))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEXT_EPOCH: GroupEpoch = GroupEpoch(FIRST_EPOCH.0 + 1);

    /// Returns the violation that `requests` cause when they follow two writes and a rollback that keeps only the first
    /// write.
    fn violation(requests: &[(GroupEpoch, bool, u64)]) -> String {
        let mut oracle = HandOracle::default();
        oracle.expect_lives(Some(1));
        let mut all = [(FIRST_EPOCH, true, 1), (FIRST_EPOCH, true, 2)].iter().chain(requests);
        let outcome = all.try_for_each(|&(epoch, is_write, len)| {
            let request = oracle.begin(epoch, is_write);
            oracle.answered(request, len)
        });
        outcome.err().unwrap_or_default()
    }

    #[test]
    fn each_life_has_its_own_writes_and_ends_when_the_next_serves() {
        assert_eq!(violation(&[(FIRST_EPOCH, false, 2), (NEXT_EPOCH, false, 1), (NEXT_EPOCH, true, 2)]), "");
        assert!(violation(&[(FIRST_EPOCH, false, 0)]).contains("saw 0 writes"));
        assert!(violation(&[(FIRST_EPOCH, true, 1)]).contains("saw 1 writes"));
        assert!(violation(&[(NEXT_EPOCH, false, 0)]).contains("saw 0 writes"));
        assert!(violation(&[(NEXT_EPOCH, false, 2)]).contains("saw 2 writes"));
        assert!(violation(&[(NEXT_EPOCH, false, 1), (FIRST_EPOCH, false, 2)]).contains("serves after"));
    }

    #[test]
    fn a_seat_has_one_store() {
        let mut oracle = HandOracle::default();
        for (host, store) in [(1, 10), (1, 10), (2, 20)] {
            assert_eq!(oracle.seated(HostId(host), StoreId(store)), Ok(()));
        }
        assert!(oracle.seated(HostId(1), StoreId(11)).is_err());
    }
}
