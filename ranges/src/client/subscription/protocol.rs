//! The calls with which subscribers read the ring buffers in which a host's replicas record their recently written
//! keys. A host keeps nothing about a subscriber between two calls.

use crate::model::span::Span;
use longboat::GroupId;
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The most [`weight`] of the spans in a request, in the reply to [`Open`], and of the exact changes in a reply.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The longest time for which a host delays its reply to a [`Poll`] while there are no changes.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(2_500);
/// How long a host waits for the read barriers of a call.
pub(crate) const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// The fixed overhead in a span's estimated size, besides its start and end keys.
const SPAN_BYTES: usize = 128;

/// A position in one replica's ring buffer of written keys. The position means nothing at another replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) group: GroupId,
    /// A replica gets a new ring whenever its rows or its keys may change without a command.
    pub(crate) ring: u64,
    /// The number of the first write that the subscriber has yet to hear of.
    pub(crate) next: u64,
}

/// Asks for the current position in the ring buffer of each replica that serves some keys of the spans, and that passes
/// a read barrier.
#[derive(Serialize, Deserialize)]
pub(crate) struct Open {
    pub(crate) space: String,
    pub(crate) spans: Vec<Span>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Opened {
    /// The index of the span in the request.
    pub(crate) at: usize,
    /// The keys of that span that the replica serves.
    pub(crate) span: Span,
    pub(crate) place: Place,
}

/// Asks for the writes to each span since its place. The host replies once it has any news, or after `wait`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Poll {
    pub(crate) space: String,
    pub(crate) wait: Duration,
    pub(crate) parts: Vec<(Span, Place)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Polled {
    /// The new [`Place::next`].
    pub(crate) next: u64,
    pub(crate) changed: Vec<Span>,
}

impl Method for Open {
    const ID: u8 = 190;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = Vec<Opened>;
}

impl Method for Poll {
    const ID: u8 = 191;
    const IS_FOR_CLIENTS: bool = true;
    /// An item per part. `None` means that the ring is gone, or that the replica has failed the read barrier.
    type Reply = Vec<Option<Polled>>;
}

/// The size of a span in memory or in a message, roughly.
pub(crate) fn weight(span: &Span) -> usize {
    SPAN_BYTES + span.start().len() + span.end().map_or(0, <[u8]>::len)
}
