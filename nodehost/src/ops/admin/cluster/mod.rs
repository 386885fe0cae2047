//! The `cluster` requests, which act on the whole cluster through any host.
//!
//! To add a request, write a function that takes the host, its own arguments and the reply, and name it in [`execute`].

mod backup;
mod catalog;
mod deletion;
mod failure;
mod gaps;
mod progress;
mod ranges;
mod recovery;
mod repair;
mod restore;
mod verify;
mod view;
mod watches;

pub(super) use progress::Progress;
pub(super) use ranges::describe_range;

use super::server::Reply;
use crate::NodeHost;
use crate::external::wire::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Runs the request in `line` on its connection's thread, which the request may block.
pub(super) fn execute(host: &NodeHost, name: &str, line: &[u8], reply: &mut Reply) -> Result<Value, Failure> {
    let call = Call { host, line, reply };
    match name {
        "backup" => call.run(backup::backup),
        "cleanup" => call.run(catalog::cleanup),
        "debug_bundle" => call.run(view::debug_bundle),
        "delete_group" => call.run(deletion::delete_group),
        "fill_gaps" => call.run(gaps::fill_gaps),
        "groups" => call.run(view::groups),
        "health" => call.run(view::health),
        "hosts" => call.run(view::hosts),
        "init" => call.run(catalog::init),
        "init_from" => call.run(restore::init_from),
        "ranges" => call.run(ranges::ranges),
        "replace" => call.run(repair::replace),
        "restore" => call.run(restore::restore),
        "set" => call.run(repair::set),
        "recover" => call.run(recovery::recover),
        "unwatch" => call.run(watches::unwatch),
        "verify" => call.run(verify::verify),
        "watches" => call.run(watches::watches),
        _ => Err(Failure::invalid(format_args!("this host has no cluster request {name:?}"))),
    }
}

struct Call<'a> {
    host: &'a NodeHost,
    line: &'a [u8],
    reply: &'a mut Reply,
}

impl Call<'_> {
    fn run<A: DeserializeOwned, T: Serialize>(
        self,
        handler: fn(&NodeHost, A, &mut Reply) -> Result<T, Failure>,
    ) -> Result<Value, Failure> {
        #[derive(Deserialize)]
        struct Line<A> {
            args: Option<A>,
        }
        let args = serde_json::from_slice(self.line)
            .and_then(|line: Line<A>| line.args.map_or_else(|| serde_json::from_str("{}"), Ok))
            .map_err(Failure::invalid)?;
        Ok(serde_json::to_value(handler(self.host, args, self.reply)?)?)
    }
}
