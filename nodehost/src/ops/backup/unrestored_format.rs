//! The encoding of the `unrestored` file. See `docs/internals/backup-format.md`.
//!
//! The fuzz target includes this file, so it depends on no other module of the crate but `envelope`.

use super::envelope;
use longboat_raft::GroupId;
use std::collections::BTreeSet;

const MAGIC: &str = "longboat-unrestored";
const VERSION: u32 = 1;

pub(crate) fn encode(groups: &BTreeSet<GroupId>) -> Result<Vec<u8>, String> {
    envelope::encode(MAGIC, VERSION, groups)
}

pub(crate) fn decode(bytes: &[u8]) -> Result<BTreeSet<GroupId>, String> {
    envelope::decode(MAGIC, VERSION, bytes).map(|(_, groups)| groups)
}
