//! Sends overlapping commands together to a range that accepts only one command per log entry. Each command has its own
//! log entry, and the commands' session keeps them in order.
//!
//! Invariant: a command that has not run is sent again only if no later command that overlaps it can have run.

use super::share::Item;
use crate::client::Ranges;
use crate::model::codec::Blob;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Reply, Target};
use longboat::{ClientError, Postcard};
use std::collections::{BTreeSet, VecDeque};

/// The feature level from which hosts accept a series of commands in one request.
const SERIES_LEVEL: u32 = 5;
/// The limits of a series.
const COMMANDS_MAX: usize = 64;
const BYTES_MAX: usize = 128 << 10;

/// The encoded output of each command, or `None` for a command that must be sent again.
type Results = Vec<Option<Result<Vec<u8>>>>;

/// Sends the first `items` as a series, if at least two items overlap and their range is known.
pub(super) fn send<M: RangeMachine>(
    ranges: &Ranges<M>,
    items: &VecDeque<Item<M>>,
) -> Option<impl Future<Output = Results> + use<M>> {
    let mut bytes = 0;
    let fits = |item: &&Item<M>| {
        bytes += item.request.encoded().len();
        bytes <= BYTES_MAX
    };
    let items = Vec::from_iter(items.iter().take(COMMANDS_MAX).take_while(fits));
    let overlaps = BTreeSet::from_iter(items.iter().map(|item| item.chain)).len() < items.len();
    if !overlaps || ranges.router.rpc.finalized_level() < SERIES_LEVEL {
        return None;
    }
    let group = ranges.router.cached_group(&Target::of(&items[0].span, false));
    let group = group.filter(|group| !ranges.router.has_retired(*group) && !ranges.router.may_lack_space(*group))?;
    let commands = items.iter().map(|item| item.request.proposal().encoded().clone());
    let replies = ranges.client.propose_series(group, commands, ranges.timeout);
    let chains = Vec::from_iter(items.iter().map(|item| item.chain));
    Some(async move { results(replies.await, chains) })
}

fn results(replies: Vec<Result<Postcard<Reply>, ClientError>>, chains: Vec<usize>) -> Results {
    let mut overtaken = BTreeSet::new();
    let mut results = Vec::from_iter(replies.into_iter().zip(chains).rev().map(|(reply, chain)| {
        let result = match reply {
            Ok(Postcard(Reply::Changed(Blob(output)) | Reply::Unchanged(Blob(output)))) => Ok(output),
            Ok(Postcard(Reply::Refused(kind, detail))) => return Some(Err(Error::new(kind, detail))),
            Err(error) if error.may_have_applied => Err(Error::of_client(error)),
            _ if overtaken.contains(&chain) => Err(Error::new(
                ErrorKind::Failed,
                "its range was changing, and has run only later commands of the batch",
            )),
            _ => return None,
        };
        overtaken.insert(chain);
        Some(result)
    }));
    results.reverse();
    results
}
