//! The commands, one per file. A transaction within one range is a [`Commit`]. Any other transaction takes the steps
//! [`Prepare`], [`Decide`] or [`Abandon`], [`Finish`] and [`Purge`].

mod abandon;
mod admit;
mod commit;
mod decide;
mod expire;
mod finish;
mod prepare;
mod purge;

pub(crate) use abandon::Abandon;
pub(crate) use commit::Commit;
pub(crate) use decide::Decide;
pub(crate) use expire::Expire;
pub(crate) use finish::Finish;
pub(crate) use prepare::Prepare;
pub(crate) use purge::Purge;

use super::{Locks, hull};
use longboat_ranges::{Abort, Position, Rows, Span};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Commit(Commit),
    Prepare(Prepare),
    Decide(Decide),
    Abandon(Abandon),
    Finish(Finish),
    Purge(Purge),
    Expire(Expire),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Output {
    /// The command has taken effect. This variant comes first, because a replica need not store a reply that is an
    /// enum's first variant.
    Done,
    /// The command has taken effect at this position.
    DoneAt(Position),
    /// The command has no effect. The value lists some of the locks that other transactions have on the keys to be
    /// written.
    Conflict(Locks),
    /// The command would replace at least this many bytes, which exceeds the limit.
    ReplacesTooMuch(usize),
    /// An [`Abandon`] has found the transaction's commit record.
    Committed,
    /// An [`Abandon`] has found neither the transaction's lock nor its commit record.
    Gone,
}

impl Command {
    pub(crate) fn span(&self) -> Span {
        match self {
            Self::Commit(Commit { writes, stamps, .. }) | Self::Prepare(Prepare { writes, stamps, .. }) => {
                hull(writes.iter().map(|write| &write.key[..]), stamps)
            }
            Self::Decide(Decide { id, keys, .. }) => hull(keys.iter().chain([&id.primary]).map(|key| &key[..]), &[]),
            Self::Abandon(Abandon { id }) | Self::Purge(Purge { id }) => Span::key(&id.primary),
            Self::Finish(Finish { keys, .. }) => hull(keys.iter().map(|key| &key[..]), &[]),
            Self::Expire(Expire { keys }) => hull(keys.iter().map(|(key, _)| &key[..]), &[]),
        }
    }

    /// Only new values need space. The later steps of a transaction must run even on a full disk, or its locks would
    /// stay.
    pub(super) fn frees_space(&self) -> bool {
        match self {
            Self::Commit(Commit { writes, .. }) | Self::Prepare(Prepare { writes, .. }) => {
                writes.iter().all(|write| write.value.is_none())
            }
            Self::Decide(_) | Self::Abandon(_) | Self::Finish(_) | Self::Purge(_) | Self::Expire(_) => true,
        }
    }

    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        match self {
            Self::Commit(command) => command.apply(rows),
            Self::Prepare(command) => command.apply(rows),
            Self::Decide(command) => command.apply(rows),
            Self::Abandon(command) => command.apply(rows),
            Self::Finish(command) => command.apply(rows),
            Self::Purge(command) => command.apply(rows),
            Self::Expire(command) => command.apply(rows),
        }
    }
}
