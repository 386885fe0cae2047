//! Answers the queries of a range, from one view of the store.

use super::message::{Description, Page, Query, Redundancy, Reply, Target, Weight};
use super::{MERGE_BYTES_MAX, RangeMachine, Rows, Space};
use crate::codec::{Blob, decode, encode, encode_output};
use crate::descriptor::State;
use crate::span::Span;
use crate::store::{Order, ReadStore, Row, StoredRange, TrackedView, size_of_rows};
use longboat::GroupId;
use std::io;

/// The size at which a page of a scan ends.
const PAGE_BYTES: usize = 1 << 20;

pub(super) fn answer<M: RangeMachine>(space: &Space, group: GroupId, query: Query) -> io::Result<Reply> {
    let view = TrackedView::new(&space.storage, &space.storage_reads, group);
    let (store, Some(range)) = (&view, StoredRange::read(&view, group)?) else { return Ok(Reply::NotOwner(None)) };
    let descriptor = &range.descriptor;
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
        (Query::Lookup(Blob(query)), None) => {
            match decode::<M::Query>(&query).map(|query| (M::query_span(&query), query)) {
                Ok((span, query)) if descriptor.owns(&span) => {
                    let rows = Rows::new(store, range.prefix, span);
                    let answer = M::lookup(&rows, query);
                    rows.finish(answer)?.and_then(|(answer, _)| encode_output(&answer))
                }
                Ok(_) => return Ok(Reply::NotOwner(Some(Box::new(range.descriptor)))),
                Err(error) => Err(error),
            }
        }
        (Query::Describe(target), None) if target.is_in(&descriptor.span) => {
            let (bytes, is_calm) = (range.size.map(|size| size.bytes), space.time_to_calm(group).is_zero());
            encode_output(&Description { descriptor: descriptor.clone(), bytes, is_calm })
        }
        (Query::Scan { span, is_reverse, rows_max }, None) if Target::of(&span, is_reverse).is_in(&descriptor.span) => {
            encode_output(&page(store, &range, &span, is_reverse, rows_max as usize)?)
        }
        (Query::Describe(_) | Query::Scan { .. }, None) => {
            return Ok(Reply::NotOwner(Some(Box::new(range.descriptor))));
        }
    };
    Ok(answer.map_or_else(Reply::refused, |answer| Reply::Unchanged(Blob(answer))))
}

fn blobs(rows: Vec<Row>) -> Vec<(Blob, Blob)> {
    rows.into_iter().map(|(key, value)| (Blob(key), Blob(value))).collect()
}

fn weigh(rows: Vec<Row>, payload_bytes_max: usize) -> Weight {
    let bytes = size_of_rows(&rows);
    Weight { bytes, encoded_bytes: encode(&blobs(rows)).len() - encode(&blobs(Vec::new())).len(), payload_bytes_max }
}

fn page(
    store: &dyn ReadStore,
    range: &StoredRange,
    span: &Span,
    is_reverse: bool,
    rows_max: usize,
) -> io::Result<Page> {
    let (own, order) = (&range.descriptor.span, if is_reverse { Order::Descending } else { Order::Ascending });
    let mut rest = if is_reverse { Some(span.before(own.start())) } else { span.beyond(own) };
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in range.prefix.scan(store, &span.intersection(own), order) {
        let (key, value) = row?;
        bytes += key.len() + value.len() + 2;
        let is_last = rows.len() + 1 >= rows_max || bytes >= PAGE_BYTES;
        if is_last {
            rest = Some(if is_reverse { span.before(&key) } else { span.after(&key) });
        }
        rows.push((Blob(key), Blob(value)));
        if is_last {
            break;
        }
    }
    Ok(Page { rows, rest: rest.filter(|rest| !rest.is_empty()) })
}
