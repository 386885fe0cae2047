//! Distinguishes the seeds that may lead to other hosts from the seeds that name only this host.

use super::GossipConfig;
use crate::discovery::Address;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

/// The seeds of a host that has not yet met another host. `Display` prints the seeds, and why the last attempt failed.
#[derive(Clone, Debug)]
pub struct AwaitedSeeds {
    /// Whether this host appears in its own list of seeds, as the first host of a cluster does.
    pub may_be_first: bool,
    others: BTreeSet<String>,
    failure: Option<String>,
    /// The seeds that responded to the last attempt, and whose handshake failed.
    refusals: BTreeMap<SocketAddr, String>,
}

impl AwaitedSeeds {
    pub(super) fn new(config: &GossipConfig) -> Self {
        let others = config.seeds.iter().filter(|seed| **seed != config.address).map(Address::to_string).collect();
        Self { may_be_first: config.seeds.contains(&config.address), others, failure: None, refusals: BTreeMap::new() }
    }

    /// The address of a seed that responds, and why it refuses this host.
    pub fn refusal(&self) -> Option<&str> {
        self.refusals.values().next().map(String::as_str)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.others.is_empty()
    }

    /// Records the resolved `addresses` of a seed that differs from this host's advertised address. `own` has the
    /// addresses at which this host itself has answered.
    pub(super) fn resolved(&mut self, seed: &Address, addresses: &[SocketAddr], own: &BTreeSet<SocketAddr>) {
        let Some(first) = addresses.iter().find(|address| own.contains(address)) else { return };
        self.may_be_first = true;
        // Ignore the addresses of the other IP family. A name such as `localhost` has both an IPv4 and an IPv6 address,
        // and this host may listen on only one.
        if addresses.iter().all(|address| own.contains(address) || address.is_ipv4() != first.is_ipv4()) {
            self.others.remove(&seed.to_string());
        } else {
            self.others.insert(seed.to_string());
        }
    }

    pub(super) fn failed(&mut self, address: SocketAddr, why: &str, is_refusal: bool) {
        let failure = format!("{address}: {why}");
        self.refusals.remove(&address);
        self.refusals.extend(is_refusal.then(|| (address, failure.clone())));
        self.failure = Some(failure);
    }
}

impl fmt::Display for AwaitedSeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.others.iter().map(String::as_str)).join(", "))?;
        self.failure.iter().try_for_each(|failure| write!(f, " ({failure})"))
    }
}
