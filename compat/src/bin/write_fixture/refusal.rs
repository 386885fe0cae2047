//! The `range_kv` host of a fixture whose sessions have lost their outputs, shared by the generator and the test.
//! Committed fixtures depend on these values: add to them, but do not change them.
//!
//! | path in `refusal/` | content |
//! | --- | --- |
//! | `host-1`, `store-1` | the only replica of [`GROUP`], with both commands compacted into a snapshot after a restart |
//! | `session-KEY` | the ID of the client session that put [`APPLIED`] or [`REFUSED`] |

use crate::layout::{Result, TIMEOUT, wait_for};
use crate::ranges::{self, Kv, put};
use longboat::{ClientSession, GroupId, NodeHost, RequestError, SessionId};
use longboat_examples::range::{Reply, Store};
use std::fs;
use std::path::Path;

/// The root for [`open`].
pub(crate) const DIR: &str = "refusal";
pub(crate) const GROUP: GroupId = GroupId(1);
/// A key of the group.
pub(crate) const APPLIED: &str = "a";
/// The end of the group's keys.
pub(crate) const REFUSED: &str = "z";

pub(crate) fn open(root: &Path) -> Result<NodeHost> {
    ranges::open(root, 1, &Store::open(&root.join("store-1"))?)
}

/// Proposes the only command of the key's session.
pub(crate) fn put_in_session(root: &Path, host: &NodeHost, key: &str) -> Result<Reply> {
    let session = SessionId(fs::read_to_string(root.join(format!("session-{key}")))?.parse()?);
    put(host, GROUP, ClientSession::new(session), [key, ranges::VALUE])
}

/// Checks that retries tell the applied command from the refused one.
pub(crate) fn assert_retries(root: &Path, host: &NodeHost) {
    wait_for("a leader", || host.group::<Kv>(GROUP).and_then(|group| group.read_index(TIMEOUT)?.wait()).is_ok());
    for (key, expected) in [(APPLIED, RequestError::OutputUnavailable), (REFUSED, RequestError::CommandRefused)] {
        let error = put_in_session(root, host, key).expect_err("the output was only in memory");
        assert_eq!(error.downcast_ref(), Some(&expected), "key {key}");
    }
}
