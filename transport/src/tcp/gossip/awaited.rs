//! Tells the seeds that may lead to other hosts from those that name only this one.

use super::GossipConfig;
use crate::affiliation::Foreign;
use crate::discovery::Address;
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

/// The seeds of a host that has yet to meet another. It displays them, and why the last attempt failed.
#[derive(Clone, Debug)]
pub struct AwaitedSeeds {
    /// The host is one of its own seeds, as the first host of a cluster is.
    pub may_be_first: bool,
    others: BTreeSet<String>,
    failure: Option<String>,
}

impl AwaitedSeeds {
    pub(super) fn new(config: &GossipConfig) -> Self {
        let others = config.seeds.iter().filter(|seed| **seed != config.address).map(Address::to_string).collect();
        Self { may_be_first: config.seeds.contains(&config.address), others, failure: None }
    }

    /// Why the last seed that failed has refused this host, if that was for its cluster or timeline.
    pub fn refusal(&self) -> Option<&str> {
        self.failure.as_deref().filter(|why| Foreign::is_described_by(why))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.others.is_empty()
    }

    /// Takes in the `addresses` of a seed other than the advertised address. This host has answered at the `own` ones.
    pub(super) fn resolved(&mut self, seed: &Address, addresses: &[SocketAddr], own: &BTreeSet<SocketAddr>) {
        let Some(first) = addresses.iter().find(|address| own.contains(address)) else { return };
        self.may_be_first = true;
        // A name such as `localhost` has an address of each family.
        if addresses.iter().all(|address| own.contains(address) || address.is_ipv4() != first.is_ipv4()) {
            self.others.remove(&seed.to_string());
        } else {
            self.others.insert(seed.to_string());
        }
    }

    pub(super) fn failed(&mut self, address: SocketAddr, why: &str) {
        self.failure = Some(format!("{address}: {why}"));
    }
}

impl fmt::Display for AwaitedSeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.others.iter().map(String::as_str)).join(", "))?;
        self.failure.iter().try_for_each(|failure| write!(f, " ({failure})"))
    }
}
