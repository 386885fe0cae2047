//! A host's part of a debug bundle: its status, metrics and settings.
//!
//! Invariant: the bundle contains no key, no Raft log entry and no text from a state machine or an application.

use super::admin;
use crate::{HostOptions, NodeHost, NodeHostConfig};
use longboat_cluster::rpc::Method;
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most unhealthy replicas that are listed.
const REPLICAS_MAX: usize = 10_000;

/// Asks a host for its part of a debug bundle. The reply maps file names to their contents.
#[derive(Serialize, Deserialize)]
pub(crate) struct Collect;

impl Method for Collect {
    const ID: u8 = 42;
    type Reply = BTreeMap<String, String>;
}

/// The settings without the application's metadata. The TLS settings need no redaction, because they contain file paths
/// and no file contents.
pub(crate) fn settings(config: &NodeHostConfig, options: &HostOptions) -> Value {
    let mut options = options.clone();
    options.discovery.metadata.values_mut().for_each(|value| "(omitted)".clone_into(value));
    // Encoding as JSON fails only if a path is not UTF-8. Fall back to the `Debug` output in that case.
    let encoded = serde_json::to_value(config).and_then(|host| Ok((host, serde_json::to_value(&options)?)));
    encoded.map_or_else(
        |_| format!("{config:?} {options:?}").into(),
        |(host, options)| json!({ "host": host, "options": options }),
    )
}

/// Answers [`Collect`] for as long as `host` returns a handle.
pub(crate) fn serve(
    node: &longboat_cluster::Node,
    host: impl Fn() -> Option<NodeHost> + Send + Sync + 'static,
    settings: Value,
) {
    let settings = Arc::new(settings);
    node.serve(move |_, Collect, _| {
        let (host, settings, (files, mut reply)) = (host(), Arc::clone(&settings), Reply::new(NEVER));
        // Collecting waits for the step workers, so it must not run on the poller.
        let collect = move || reply.resolve(Ok(host.map(|host| collect(&host, &settings)).unwrap_or_default()));
        if let Err(error) = std::thread::Builder::new().name("lb-bundle".to_owned()).spawn(collect) {
            tracing::warn!(%error, "cannot spawn a thread for a debug bundle");
        }
        async move { files.await.unwrap_or_default() }
    });
}

fn collect(host: &NodeHost, settings: &Value) -> BTreeMap<String, String> {
    let (info, summaries) = (host.info(), host.group_summaries());
    let unhealthy: Vec<_> = summaries.iter().filter(|row| admin::is_unhealthy(row)).take(REPLICAS_MAX).collect();
    let files = [
        ("status.json", format!("{:#}\n", admin::status_of(host, &info, &summaries))),
        ("unhealthy-replicas.json", format!("{:#}\n", json!(unhealthy))),
        ("settings.json", format!("{settings:#}\n")),
        ("metrics.txt", host.metrics()),
    ];
    files.into_iter().map(|(name, text)| (name.to_owned(), text)).collect()
}
