//! The `fill_gaps` request, which accepts that the rows of lost ranges are gone, and fills the resulting gaps in the
//! key space. The host's range store does the work.

use super::super::request::Timeout;
use super::{Failure, Reply};
use crate::{HostId, NodeHost};
use longboat_cluster::ownership::FillGaps;
use longboat_engine::calls::CallError;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filling {
    space: String,
    hosts: Vec<HostId>,
    timeout_ms: Timeout,
}

pub(super) fn fill_gaps(host: &NodeHost, args: Filling, reply: &mut Reply) -> Result<Value, Failure> {
    let Filling { space, hosts, timeout_ms } = args;
    let request = FillGaps { space: space.clone(), hosts };
    let call = host.cluster().node().rpc().call(host.id(), &request, timeout_ms.millis());
    reply.wait(async {
        match call.await {
            Ok(Some(Ok(()))) => Ok(json!({ "space": space })),
            Ok(Some(Err(reason))) => Err(Failure::new("failed", reason)),
            Ok(None) | Err(CallError::NoService) => {
                Err(Failure::new("unknown_key_space", format_args!("this host has no key space {space:?}")))
            }
            Err(error) => Err(Failure::new("unfinished", format_args!("{error}; repeat the command"))),
        }
    })
}
