//! The table of decommissioned hosts, and its file format. The fuzz target includes this file, so it imports nothing
//! from this crate.
//!
//! Each host has a counter, which is odd while the host is leaving. Tables merge by the larger counter, so all hosts
//! agree once they have seen the same changes, in any order.

use longboat_raft::{HostId, crc::crc32c};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MAGIC: &[u8; 8] = b"LBDECOM1";
/// The most hosts in a table: as many as gossip can retire.
const HOSTS_MAX: usize = 65_536;
/// The size of the largest file.
pub(crate) const FILE_BYTES_MAX: usize = 12 + 16 * HOSTS_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marks(BTreeMap<u64, u64>);

impl Marks {
    pub(crate) fn is_leaving(&self, host: HostId) -> bool {
        self.0.get(&host.0).is_some_and(|counter| counter % 2 == 1)
    }

    pub(crate) fn leaving(&self) -> impl Iterator<Item = HostId> + '_ {
        self.0.keys().copied().map(HostId).filter(|host| self.is_leaving(*host))
    }

    pub(crate) fn set(&mut self, host: HostId, leaving: bool) {
        if self.is_leaving(host) != leaving {
            let counter = self.0.entry(host.0).or_default();
            *counter = counter.saturating_add(1);
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (host, theirs) in &other.0 {
            let ours = self.0.entry(*host).or_default();
            *ours = (*ours).max(*theirs);
        }
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, String> {
        if self.0.len() > HOSTS_MAX {
            return Err(format!("more than {HOSTS_MAX} hosts have been decommissioned"));
        }
        let body: Vec<_> =
            self.0.iter().flat_map(|(host, counter)| [host, counter]).flat_map(|n| n.to_le_bytes()).collect();
        Ok([MAGIC.as_slice(), &crc32c(0, &body).to_le_bytes(), &body].concat())
    }

    pub(crate) fn decode(file: &[u8]) -> Option<Self> {
        let (crc, body) = file.strip_prefix(MAGIC)?.split_first_chunk()?;
        if file.len() > FILE_BYTES_MAX || body.len() % 16 != 0 || crc32c(0, body) != u32::from_le_bytes(*crc) {
            return None;
        }
        let (entries, _) = body.as_chunks::<8>().0.as_chunks::<2>();
        Some(Self(entries.iter().map(|entry| entry.map(u64::from_le_bytes).into()).collect()))
    }
}
