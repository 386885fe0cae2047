//! The seats of the groups that were begun by hand. Pure and deterministic.
//!
//! Each initial member has one *seat*, which goes to the first store of the member's host that asks for it. A store
//! asks before it begins the member, or else once it has joined the group. A group that was recorded in any other way
//! has no free seat.
//!
//! Invariant: no two stores hold the same seat. So an initial member whose data directory is lost cannot start afresh
//! without its earlier votes and entries.

use super::GroupRecord;
use longboat_engine::StartError;
use longboat_raft::{GroupId, HostId, StoreId, plant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A host, and its data directory.
pub(crate) type Holder = (HostId, StoreId);

/// Why a host may not begin its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SeatRefusal {
    Taken,
    OtherOrigin,
    Deleted,
}

impl SeatRefusal {
    pub(crate) fn of_start(self, group: GroupId) -> StartError {
        match self {
            Self::Taken => StartError::SeatTaken(group),
            Self::OtherOrigin => StartError::OriginMismatch(group),
            Self::Deleted => StartError::GroupDeleted(group),
        }
    }
}

/// The taken seats of each group that is still in the epoch that was begun by hand. The group's origin fingerprint
/// already identifies its initial members, so the free seats need not be stored.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seats(BTreeMap<GroupId, Vec<Holder>>);

impl Seats {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Why a holder may not begin the `new` group, of which the catalog has the record `known`.
    pub(super) fn refusal(
        &self,
        (host, store): Holder,
        group: GroupId,
        new: &GroupRecord,
        known: &GroupRecord,
    ) -> Option<SeatRefusal> {
        let is_open = |taken: &Vec<Holder>| taken.iter().all(|other| other.0 != host || other.1 == store);
        if known.is_deleted() {
            Some(SeatRefusal::Deleted)
        } else if known.epoch == new.epoch && known.origin != new.origin {
            Some(SeatRefusal::OtherOrigin)
        } else if self.0.get(&group).is_some_and(is_open) || plant::is("seat-not-checked") {
            None
        } else {
            Some(SeatRefusal::Taken)
        }
    }

    pub(super) fn is_free(&self, host: HostId, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|taken| taken.iter().all(|holder| holder.0 != host))
    }

    pub(super) fn take(&mut self, holder: Holder, group: GroupId) {
        let taken = self.0.entry(group).or_default();
        if !taken.contains(&holder) {
            taken.push(holder);
        }
    }

    /// Leaves the group without a free seat, because the epoch that was begun by hand has ended.
    pub(super) fn close(&mut self, group: GroupId) {
        self.0.remove(&group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::state::{Command, State};
    use crate::catalog::{GroupState, Intent};
    use longboat_raft::{GroupEpoch, Index};

    const GROUP: GroupId = GroupId(7);

    fn record(epoch: u64, origin: u64) -> GroupRecord {
        GroupRecord { origin, ..GroupRecord::live(None, GroupEpoch(epoch), None, vec![HostId(1), HostId(2)]) }
    }

    fn ask(state: &mut State, (host, store): (u64, u128), groups: &[(GroupId, u64)]) -> Option<(GroupId, SeatRefusal)> {
        let groups = groups.iter().map(|(group, origin)| (*group, record(1, *origin))).collect();
        let output = state.apply(Index(1), Command::TakeSeats((HostId(host), StoreId(store)), groups));
        postcard::from_bytes(&output).expect("decodes")
    }

    #[test]
    fn a_seat_belongs_to_the_first_store_of_its_host_with_the_recorded_origin() {
        let state = &mut State::default();
        for holder in [(1, 10), (1, 10), (2, 20)] {
            assert_eq!(ask(state, holder, &[(GROUP, 5)]), None);
        }
        assert_eq!(ask(state, (1, 11), &[(GROUP, 5)]), Some((GROUP, SeatRefusal::Taken)));
        assert_eq!(ask(state, (3, 30), &[(GROUP, 6)]), Some((GROUP, SeatRefusal::OtherOrigin)));
    }

    #[test]
    fn a_refused_batch_records_nothing() {
        let (state, other) = (&mut State::default(), GroupId(1));
        assert_eq!(ask(state, (1, 10), &[(GROUP, 5)]), None);
        assert_eq!(ask(state, (1, 11), &[(other, 5), (GROUP, 5)]), Some((GROUP, SeatRefusal::Taken)));
        assert_eq!(ask(state, (1, 10), &[(other, 6)]), None);
    }

    #[test]
    fn a_reported_group_a_later_epoch_and_a_deleted_group_have_no_free_seat() {
        let deletion =
            Command::Begin(GROUP, GroupRecord { state: GroupState::Deleting, ..record(1, 5) }, Intent::Delete);
        for (is_begun, command, refusal) in [
            (false, Command::Mirror(vec![(GROUP, record(1, 5))]), SeatRefusal::Taken),
            (true, Command::Mirror(vec![(GROUP, record(2, 5))]), SeatRefusal::Taken),
            (true, deletion, SeatRefusal::Deleted),
        ] {
            let state = &mut State::default();
            if is_begun {
                assert_eq!(ask(state, (1, 10), &[(GROUP, 5)]), None);
            }
            state.apply(Index(2), command);
            assert_eq!(ask(state, (2, 20), &[(GROUP, 5)]), Some((GROUP, refusal)));
            assert!(state.seats.is_empty());
        }
    }
}
