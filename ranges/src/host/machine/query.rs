//! Answers the queries of a range, from one view of the store.

use super::request::{Request, Shared};
use crate::host::load::Meter;
use crate::host::store::{StoredRange, TrackedView};
use crate::model::codec::{Blob, decode, encode, encode_output};
use crate::model::descriptor::State;
use crate::model::error::Result;
use crate::model::machine::RangeMachine;
use crate::model::message::{Description, ItemResult, Query, Redundancy, Reply, Target, Weight};
use crate::model::page::{PAGE_BYTES, PageWriter};
use crate::model::span::Span;
use crate::model::step::MERGE_BYTES_MAX;
use crate::model::store::{Order, ReadStore, Row, size_of_rows};
use std::io;
use std::time::Duration;

/// The time after which a message with many queries is answered in part.
const LOOKUPS_TIME: Duration = Duration::from_millis(100);
/// Scanning this many rows counts as one request.
const ROWS_PER_REQUEST: usize = 32;

pub(super) fn answer<M: RangeMachine>(replica: &Shared, query: Query) -> io::Result<Reply> {
    let Shared { space, meter, .. } = replica;
    let group = replica.group;
    let Some((view, range)) = TrackedView::of_range(&space.storage, &space.storage_reads, group)? else {
        return Ok(Reply::NotOwner(None));
    };
    let (store, not_owner) = (&view, || Ok(Reply::NotOwner(Some(Box::new(range.descriptor.clone())))));
    let descriptor = &range.descriptor;
    let request = Request { replica, store, range: &range, index: None };
    let answer = match (query, Reply::unless_serving(descriptor)) {
        (Query::Status, _) => encode_output(descriptor),
        (Query::Weigh(bytes_max), _) => {
            let payload_bytes_max = space.host()?.config.payload_bytes_max;
            encode_output(&range.rows(store, bytes_max)?.map(|rows| weigh(rows, payload_bytes_max)))
        }
        (Query::LacksSpace, _) => encode_output(&space.lacks_space()),
        (Query::Redundancy, _) => match space.host()?.group(group) {
            Some(replica) => encode_output(&Redundancy::of(&replica.membership())),
            None => return Ok(Reply::NotOwner(None)),
        },
        (Query::FrozenRows(merge), _) => {
            let rows =
                if *descriptor.state() == State::Frozen(merge) { range.rows(store, MERGE_BYTES_MAX)? } else { None };
            encode_output(&rows.map(blobs))
        }
        (_, Some(refusal)) => return Ok(refusal),
        (Query::Lookup(Blob(query)), None) => match lookup::<M>(request, &query)? {
            Some(answer) => answer,
            None => return not_owner(),
        },
        (Query::LookupMany(queries), None) => match lookup_many::<M>(request, &queries)? {
            results if results.is_empty() => return not_owner(),
            results => encode_output(&results),
        },
        (Query::Describe(target), None) if target.is_in(&descriptor.span) => {
            let (bytes, is_calm) = (range.size.map(|size| size.bytes), space.time_to_calm(group).is_zero());
            encode_output(&Description { descriptor: descriptor.clone(), bytes, is_calm })
        }
        (Query::Scan { span, is_reverse, rows_max }, None) if Target::of(&span, is_reverse).is_in(&descriptor.span) => {
            Ok(page(store, &range, meter, &span, is_reverse, rows_max as usize)?)
        }
        (Query::Describe(_) | Query::Scan { .. }, None) => return not_owner(),
    };
    Ok(answer.map_or_else(Reply::refused, |answer| Reply::Unchanged(Blob(answer))))
}

/// Returns the encoded answer, or `None` if the range does not own the query's span.
fn lookup<M: RangeMachine>(request: Request<'_>, query: &[u8]) -> io::Result<Option<Result<Vec<u8>>>> {
    let query = match decode::<M::Query>(query) {
        Ok(query) => query,
        Err(error) => return Ok(Some(Err(error))),
    };
    let span = M::query_span(&query);
    if !request.range.descriptor.owns(&span) {
        return Ok(None);
    }
    request.replica.meter.count_read(span.start());
    let rows = request.rows(span);
    let answer = M::lookup(&rows, query);
    Ok(Some(rows.finish(answer)?.and_then(|(answer, _)| encode_output(&answer))))
}

/// Answers the queries in order. Stops at a query whose span the range does not own, or once the answers are large or
/// slow.
fn lookup_many<M: RangeMachine>(request: Request<'_>, queries: &[Blob]) -> io::Result<Vec<ItemResult>> {
    let space = &request.replica.space;
    let (mut results, mut bytes, end) = (Vec::new(), 0, space.now() + LOOKUPS_TIME);
    for Blob(query) in queries {
        let Some(answer) = lookup::<M>(request, query)? else { break };
        bytes += answer.as_ref().map_or_else(|error| error.detail.len(), Vec::len);
        results.push(answer.map(Blob).map_err(|error| (error.kind, error.detail)));
        if bytes >= PAGE_BYTES || space.now() >= end {
            break;
        }
    }
    Ok(results)
}

fn blobs(rows: Vec<Row>) -> Vec<(Blob, Blob)> {
    rows.into_iter().map(|(key, value)| (Blob(key), Blob(value))).collect()
}

fn weigh(rows: Vec<Row>, payload_bytes_max: usize) -> Weight {
    let bytes = size_of_rows(&rows);
    Weight { bytes, encoded_bytes: encode(&blobs(rows)).len() - encode(&blobs(Vec::new())).len(), payload_bytes_max }
}

/// Returns an encoded [`Page`](crate::model::page::Page).
fn page(
    store: &dyn ReadStore,
    range: &StoredRange,
    meter: &Meter,
    span: &Span,
    is_reverse: bool,
    rows_max: usize,
) -> io::Result<Vec<u8>> {
    let (own, order) = (&range.descriptor.span, if is_reverse { Order::Descending } else { Order::Ascending });
    let mut rest = if is_reverse { Some(span.before(own.start())) } else { span.beyond(own) };
    let (mut page, mut rows) = (PageWriter::new(rows_max), 0);
    let _ = range.prefix.visit(store, &span.intersection(own), order, &mut |key, value| {
        // A scan's load is counted at the keys of its rows, because its span may reach far beyond what it reads.
        if rows % ROWS_PER_REQUEST == 0 {
            meter.count_read(key);
        }
        rows += 1;
        let flow = page.push(key, value);
        if flow.is_break() {
            rest = Some(if is_reverse { span.before(key) } else { span.after(key) });
        }
        flow
    })?;
    let rest = rest.filter(|rest| !rest.is_empty());
    // An empty page counts as load only if the scan ends here. Otherwise scans that cross an empty range would keep it
    // from merging.
    if rows == 0 && rest.is_none() {
        meter.count_read(span.start().max(own.start()));
    }
    Ok(page.finish(rest))
}
