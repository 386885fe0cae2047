//! The lists of a data directory about the groups that were restored there offline.

use crate::epochs::{ANCESTORS, List};
use crate::identity::ClusterId;
use crate::restore::source::SourceBackup;
use longboat_raft::GroupId;

/// The groups that have yet to be checked. The next two lists and the sources count only for these.
pub const UNCHECKED: List = List::new("unchecked");
/// Those that a check has refused.
pub const REFUSED: List = List::new("refused");
/// Those that came with all their relatives, so that they need not wait for those to start.
pub const TOGETHER: List = List::new("together");
/// The groups that the restore of a whole cluster has skipped, until all hosts have said which of their incarnations
/// have ended.
pub const KEPT: List = List::new("kept");
/// The cluster whose backup each came from, if the data directory had none to compare it with.
pub const SOURCES: List<(GroupId, ClusterId)> = List::new("sources");
/// The backups that they came from.
pub const SOURCE_BACKUPS: List<SourceBackup> = List::new("source-backups");

/// Every list of mere IDs.
pub const ID_LISTS: [List; 5] = [ANCESTORS, KEPT, REFUSED, TOGETHER, UNCHECKED];
