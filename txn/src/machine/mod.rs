//! The machine of a key space with transactions: its rows, commands and queries. `docs/internals/transactions.md` has
//! the protocol, and `testing/sim/src/model/txn.rs` checks it.
//!
//! The machine is private, so no plain handle or watch reaches the key space. The machine must not depend on the module
//! `client`.
//!
//! These types are serialized in logs, rows and replies, so change these types only by adding variants.

mod cell;
pub(crate) mod commands;
mod date;
mod obstacles;
pub(crate) mod queries;
mod stamp;

pub(crate) use cell::{Cell, Head, TxnId, Value, Write};
pub(crate) use date::Date;
pub(crate) use obstacles::{Locks, Obstacles};
pub(crate) use stamp::Stamp;

use commands::{Command, Output};
use longboat_ranges::{Abort, RangeMachine, Rows, Span};
use queries::{Answer, Query};

/// The events of the metric `longboat_range_events_total`.
const COMMITS: &str = "commits";
const CONFLICTS: &str = "conflicts";
const RESOLVED_LOCKS: &str = "resolved_locks";
const EXPIRED_KEYS: &str = "expired_keys";

pub(crate) struct Machine;

impl RangeMachine for Machine {
    type Command = Command;
    type Output = Output;
    type Query = Query;
    type Answer = Answer;
    const NAME: &str = "txn";

    fn frees_space(command: &Command) -> bool {
        command.frees_space()
    }

    fn command_span(command: &Command) -> Span {
        command.span()
    }

    fn query_span(query: &Query) -> Span {
        query.span()
    }

    fn apply(rows: &mut Rows<'_>, command: Command) -> Result<Output, Abort> {
        command.apply(rows)
    }

    fn lookup(rows: &Rows<'_>, query: Query) -> Result<Answer, Abort> {
        query.answer(rows)
    }
}

/// The smallest span that covers `keys` and `stamps`.
fn hull<'a>(keys: impl Iterator<Item = &'a [u8]> + Clone, stamps: &[Stamp]) -> Span {
    let of_keys = keys.clone().min().zip(keys.max()).map(|(first, last)| Span::from(first..=last));
    let spans = of_keys.into_iter().chain(stamps.iter().map(Stamp::span));
    spans.reduce(|hull, span| hull.hull(&span)).unwrap_or_else(|| Span::key([]))
}

/// The key that directly follows `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
