//! The two servers, and how each divides its keys among groups.

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::ranges::{self, Range};
use crate::slot_map::{self, SlotRange};
use longboat_examples::drivers::Result;
use longboat_examples::slots::slot;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Server {
    /// Hash slots, which are split by commands. A change stream consumer runs too.
    ShardedKv,
    /// The range store, whose ranges split, spread and merge by themselves.
    RangeRedis,
}

/// The groups that own keys, at one moment.
pub(crate) enum Owners {
    Slots(Vec<SlotRange>),
    Spans(Vec<Range>),
}

impl Owners {
    pub(crate) fn read(cluster: &Cluster) -> Result<Self> {
        match cluster.server() {
            Server::ShardedKv => slot_map::ranges(&mut Connection::new(&cluster.running_addresses())).map(Self::Slots),
            Server::RangeRedis => ranges::list(cluster).map(Self::Spans),
        }
    }

    pub(crate) fn groups(&self) -> BTreeSet<u64> {
        match self {
            Self::Slots(ranges) => ranges.iter().map(|range| range.group).collect(),
            Self::Spans(ranges) => ranges.iter().map(|range| range.group).collect(),
        }
    }

    pub(crate) fn group_of(&self, key: &str) -> Option<u64> {
        match self {
            Self::Slots(ranges) => {
                let slot = u64::from(slot(key.as_bytes()));
                ranges.iter().find(|range| (range.first..=range.last).contains(&slot)).map(|range| range.group)
            }
            Self::Spans(ranges) => ranges.iter().rfind(|range| range.start.as_str() <= key).map(|range| range.group),
        }
    }
}
