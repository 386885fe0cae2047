//! The requests that initialize the catalog and remove stray replicas.

use super::super::request::Within;
use super::{Failure, Progress, Reply};
use crate::{HostId, InitOptions, InitReport, NodeHost, StrayReport};
use serde::Deserialize;
use std::time::Duration;

/// How long the hosts may take to compare their replicas with the catalog, and to delete the stray ones.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Init {
    #[serde(default)]
    new: bool,
    #[serde(default)]
    rebuild: bool,
    #[serde(default)]
    lost: Vec<HostId>,
    timeout_ms: Option<Within<1, 3_600_000>>,
}

pub(super) fn init(host: &NodeHost, args: Init, reply: &mut Reply) -> Result<InitReport, Failure> {
    let mut options = InitOptions::default();
    if let Some(timeout_ms) = args.timeout_ms {
        options = options.timeout(Duration::from_millis(timeout_ms.count() as u64));
    }
    if args.new {
        options = options.new_cluster();
    }
    if args.rebuild {
        options = options.rebuild(args.lost);
    } else if !args.lost.is_empty() {
        return Err(Failure::invalid("only a rebuild takes lost hosts"));
    }
    reply.wait_with(host.cluster().init(options), || Some(Progress::new("initializing", 0, 1)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cleanup {
    #[serde(default)]
    remove: bool,
}

pub(super) fn cleanup(host: &NodeHost, args: Cleanup, reply: &mut Reply) -> Result<StrayReport, Failure> {
    let cluster = host.cluster();
    reply.wait(match args.remove {
        true => cluster.remove_stray_replicas(CLEANUP_TIMEOUT),
        false => cluster.stray_replicas(CLEANUP_TIMEOUT),
    })
}
