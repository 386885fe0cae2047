//! The store of `longboat-ranges` in a fixture, shared by the generator and the test. Committed fixtures depend on these
//! values: add to them, but do not change them.
//!
//! | path in `key-space/` | content |
//! | --- | --- |
//! | `host-1` | the survivor of two hosts, with both ranges of [`SPACE`], and version 2 of its machine finalized |
//! | `backup` | a backup of the cluster from after the recovery, when each range is to regain a second voter |
//! | `backup-gap` | a backup of a copy of the cluster, in which the second range is deleted |
//!
//! The key space is split at [`BOUNDARY`]. The watch [`WATCH`] of the first range has yet to acknowledge [`last_command`].

use crate::layout::{Result, TIMEOUT, host_config, sole_voter};
use longboat::{BackupError, NodeHost, NodeHostConfig, OpenError, RestoreOptions, RestorePlacement, restore_backup};
use longboat_ranges::{Abort, Kv, KvCommand, KvOutput, RangeMachine, RangeStore, Ranges, Rows, Span};
use std::ops::ControlFlow;
use std::path::Path;

/// The root for [`open`].
pub(crate) const DIR: &str = "key-space";
pub(crate) const SPACE: &str = "kv";
pub(crate) const BOUNDARY: &str = "m";
pub(crate) const WATCH: &str = "feed";
/// One row of each range.
pub(crate) const ROWS: [[&str; 2]; 2] = [["a", "first"], ["z", "second"]];
/// A key that was put, and then deleted.
pub(crate) const DELETED: &str = "b";

pub(crate) fn last_command() -> KvCommand {
    KvCommand::Delete { key: DELETED.into() }
}

pub(crate) fn config(root: &Path, host: u64) -> NodeHostConfig {
    NodeHostConfig { deployment_id: 34_013, ..host_config(root, host) }
}

pub(crate) fn open_as<M: RangeMachine>(root: &Path, host: u64) -> std::result::Result<NodeHost, OpenError> {
    let store = RangeStore::new().space::<M>(SPACE).cache_bytes(1 << 20).balance_leaders(false);
    NodeHost::builder(config(root, host)).extension(store).open()
}

pub(crate) fn open(root: &Path, host: u64) -> Result<(NodeHost, Ranges<SecondKv>)> {
    let host = open_as::<SecondKv>(root, host)?;
    let ranges = Ranges::new(&host, SPACE)?.with_timeout(TIMEOUT);
    Ok((host, ranges))
}

/// Restores a backup as a cluster of one host.
pub(crate) fn restore(root: &Path, backup: &str, host: u64) -> std::result::Result<(), BackupError> {
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Members(sole_voter(host));
    restore_backup(&config(root, host), root.join(backup), options, |_| ControlFlow::Continue(())).map(drop)
}

/// [`Kv`], as if its second version had introduced deletions.
pub(crate) struct SecondKv;

impl RangeMachine for SecondKv {
    type Command = KvCommand;
    type Output = KvOutput;
    type Query = Vec<u8>;
    type Answer = Option<Vec<u8>>;
    const NAME: &str = "";
    const VERSION: u32 = 2;

    fn command_version(command: &KvCommand) -> u32 {
        if matches!(command, KvCommand::Delete { .. }) { 2 } else { 1 }
    }
    fn command_span(command: &KvCommand) -> Span {
        Kv::command_span(command)
    }
    fn query_span(key: &Vec<u8>) -> Span {
        Kv::query_span(key)
    }
    fn apply(rows: &mut Rows<'_>, command: KvCommand) -> std::result::Result<KvOutput, Abort> {
        Kv::apply(rows, command)
    }
    fn lookup(rows: &Rows<'_>, key: Vec<u8>) -> std::result::Result<Self::Answer, Abort> {
        Kv::lookup(rows, key)
    }
}
