//! The queries, one per file.

mod read;
mod status;
mod sweep;

pub(crate) use read::{Found, Read, Wanted};
pub(crate) use status::Status;
pub(crate) use sweep::Swept;

use super::{Date, TxnId};
use longboat_ranges::{Abort, Bytes, Rows, Span};
use serde::{Deserialize, Serialize};

/// A query ends after it has visited rows of this size.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Read(Read),
    Status(TxnId),
    /// Asks for the wall-clock time of a host that has a replica of this key.
    Date(Bytes),
    Sweep(Span),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Found(Found),
    /// One of the earlier reads that the query was to validate is no longer current.
    Changed,
    Status(Status),
    Date(Date),
    Swept(Swept),
}

impl Query {
    pub(crate) fn span(&self) -> Span {
        match self {
            Self::Read(read) => read.span(),
            Self::Status(TxnId { primary: key, .. }) | Self::Date(key) => Span::key(key),
            Self::Sweep(span) => span.clone(),
        }
    }

    pub(super) fn answer(self, rows: &Rows<'_>) -> Result<Answer, Abort> {
        Ok(match self {
            Self::Read(read) => read.answer(rows)?.map_or(Answer::Changed, Answer::Found),
            Self::Status(id) => Answer::Status(Status::of(rows, &id)?),
            Self::Date(_) => Answer::Date(Date::today(rows)?),
            Self::Sweep(span) => Answer::Swept(Swept::of(rows, span)?),
        })
    }
}
