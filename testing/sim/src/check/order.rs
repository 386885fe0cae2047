//! Checks that the commands proposed at one replica, and so those of a batch, are applied in that order.

use longboat_raft::{GroupId, HostId};
use std::collections::BTreeMap;

/// The positions of acknowledged writes, by proposer and serial number. Serial numbers follow the order of proposals.
#[derive(Debug, Default)]
pub(crate) struct ProposalOrder(BTreeMap<(HostId, GroupId), BTreeMap<u64, u64>>);

impl ProposalOrder {
    /// Records an acknowledged write, and compares it with the ones proposed just before and after it.
    pub(crate) fn acknowledged(
        &mut self,
        host: HostId,
        group: GroupId,
        serial: u64,
        position: u64,
    ) -> Result<(), String> {
        let writes = self.0.entry((host, group)).or_default();
        writes.insert(serial, position);
        let earlier = writes.range(..serial).next_back().filter(|(_, at)| **at > position);
        let later = writes.range(serial + 1..).next().filter(|(_, at)| **at < position);
        earlier.or(later).map_or(Ok(()), |(other, at)| {
            Err(format!(
                "group {group}: host {host} applied writes out of order: {serial} at {position}, {other} at {at}"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overtaken_write_is_flagged_whichever_is_acknowledged_first() {
        for [first, second] in [[(1, 8), (2, 7)], [(2, 7), (1, 8)]] {
            let mut order = ProposalOrder::default();
            assert_eq!(order.acknowledged(HostId(1), GroupId(1), first.0, first.1), Ok(()));
            assert_eq!(order.acknowledged(HostId(2), GroupId(1), second.0, second.1), Ok(()));
            assert!(order.acknowledged(HostId(1), GroupId(1), second.0, second.1).is_err());
        }
    }
}
