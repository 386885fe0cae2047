//! The key spaces that the hosts expect. Descriptors cannot show a key space that has lost all its ranges.

use crate::Node;
use crate::rpc::Method;
use crate::survey::Survey;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// A key space for which a host has a factory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeySpace {
    /// The key space's name in descriptors.
    pub name: String,
    /// The factory of its ranges, and of no other groups.
    pub factory: String,
    /// The key space's first group. The catalog's record of this group outlives all ranges.
    pub first: GroupId,
}

#[derive(Serialize, Deserialize)]
struct ListSpaces;

impl Method for ListSpaces {
    const ID: u8 = 170;
    type Reply = Vec<KeySpace>;
}

/// Has a host's range store give up the rows of lost ranges. A host sends this request only to itself.
#[derive(Debug, Serialize, Deserialize)]
pub struct FillGaps {
    /// The key space's name.
    pub space: String,
    /// The hosts of the new ranges.
    pub hosts: Vec<HostId>,
}

impl Method for FillGaps {
    const ID: u8 = 178;
    /// `None` if the host lacks the key space.
    type Reply = Option<Result<(), String>>;
}

impl KeySpace {
    /// How the names of the range store's factories begin.
    pub const FACTORY_PREFIX: &str = longboat_engine::config::RANGE_FACTORY_PREFIX;

    /// The name of the key space that has this factory, or `None` if the factory is not the range store's.
    pub fn name_in(factory: &str) -> Option<&str> {
        factory.strip_prefix(Self::FACTORY_PREFIX)?.split(':').next()
    }

    /// Tells other hosts that each of `spaces` must have ranges, once it has been created.
    pub fn announce(node: &Node, spaces: Vec<Self>) {
        node.serve(move |_, ListSpaces, _| std::future::ready(spaces.clone()));
    }

    /// Asks the hosts that have answered the survey.
    pub(crate) async fn list(node: &Node, survey: &Survey, timeout: Duration) -> BTreeSet<Self> {
        let has_factory = |names: &[String]| names.iter().any(|name| name != crate::catalog::FACTORY);
        let hosts = survey.answers().filter(|(_, report)| has_factory(&report.setup.machines));
        let hosts = Vec::from_iter(hosts.map(|(host, _)| host));
        node.rpc().call_all(hosts, &ListSpaces, timeout).all().await.into_values().flatten().flatten().collect()
    }

    /// Like [`Self::list`], but fails if a host with a range store does not answer.
    pub(crate) async fn list_all(
        node: &Node,
        survey: &Survey,
        timeout: Duration,
    ) -> Result<BTreeSet<Self>, (HostId, CallError)> {
        let has_store = |names: &[String]| names.iter().any(|name| name.starts_with(Self::FACTORY_PREFIX));
        let hosts = survey.answers().filter(|(_, report)| has_store(&report.setup.machines));
        let (hosts, mut spaces) = (Vec::from_iter(hosts.map(|(host, _)| host)), BTreeSet::new());
        for (host, answer) in node.rpc().call_all(hosts, &ListSpaces, timeout).all().await {
            match answer {
                Err(CallError::NoService) => {}
                answer => spaces.extend(answer.map_err(|error| (host, error))?),
            }
        }
        Ok(spaces)
    }

    /// Whether `factory` may belong to a key space. The factory's name decides, unless a host that has the factory says
    /// otherwise.
    pub(crate) async fn may_use(node: &Node, survey: &Survey, factory: &String, timeout: Duration) -> bool {
        if !factory.starts_with(Self::FACTORY_PREFIX) {
            return false;
        }
        let hosts = survey.answers().filter(|(_, report)| report.setup.machines.contains(factory));
        let hosts = Vec::from_iter(hosts.map(|(host, _)| host));
        node.rpc().call_all(hosts, &ListSpaces, timeout).all().await.values().all(|answer| match answer {
            Ok(spaces) => spaces.iter().any(|space| space.factory == *factory),
            Err(error) => !matches!(error, CallError::NoService),
        })
    }
}
