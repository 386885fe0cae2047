//! What the commands and the queries of a replica share, and the [`Context`] of one request.
//!
//! Invariant: the mark (see `Rows::mark`) that a query reads reflects every command whose writes the query sees. A
//! command raises the mark before its writes are stored, and a query reads the mark after it has taken its view.

use super::Space;
use crate::host::load::Meter;
use crate::host::store::{Progress, StoredRange};
use crate::model::context::{Context, Position};
use crate::model::rows::Rows;
use crate::model::span::Span;
use crate::model::store::ReadStore;
use longboat::{GroupId, Index};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The state of a replica that its queries read on other threads.
pub(crate) struct Shared {
    pub(super) space: Arc<Space>,
    pub(super) group: GroupId,
    pub(super) meter: Arc<Meter>,
    mark: Mutex<Position>,
}

/// A log entry or a query, on one state of the store.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) replica: &'a Shared,
    pub(super) store: &'a dyn ReadStore,
    pub(super) range: &'a StoredRange,
    /// The entry's index. A query has none.
    pub(super) index: Option<Index>,
}

impl Shared {
    pub(super) fn new(space: Arc<Space>, group: GroupId) -> Self {
        let meter = space.meters.meter(group);
        Self { space, group, meter, mark: Mutex::default() }
    }

    /// Sets the mark to the highest possible position while a snapshot replaces the rows.
    pub(super) fn suspend_mark(&self) {
        *self.mark.lock() = Position { tenure: u64::MAX, index: u64::MAX };
    }

    /// Starts the mark at the position of a stored state, because that state's commands may have raised the mark.
    pub(super) fn start_mark(&self, range: Option<&StoredRange>, applied: Index) {
        *self.mark.lock() = range.map_or_else(Position::default, |range| position(range, applied));
    }
}

impl Request<'_> {
    pub(super) fn rows(&self, span: Span) -> Rows<'_> {
        Rows::new(self.store, self.range.prefix, span, self)
    }
}

impl Context for Request<'_> {
    fn is_query(&self) -> bool {
        self.index.is_none()
    }

    fn position(&self) -> io::Result<Position> {
        let index = match self.index {
            Some(index) => index,
            None => Progress::read(self.store, self.replica.group)?.applied,
        };
        Ok(position(self.range, index))
    }

    fn mark(&self) -> Position {
        *self.replica.mark.lock()
    }

    fn raise_mark(&self, position: Position) {
        let mut mark = self.replica.mark.lock();
        *mark = position.max(*mark);
    }

    fn date(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.replica.space.unix_nanos())
    }

    fn count(&self, event: &'static str, amount: u64) {
        let Shared { space, group, .. } = self.replica;
        if amount > 0 && (self.is_query() || space.leads(*group)) {
            space.events.add(event, amount);
        }
    }
}

/// The highest tenure includes the tenure of keys that a merge has just added, so their positions rise at once.
fn position(range: &StoredRange, index: Index) -> Position {
    Position { tenure: range.descriptor.highest_tenure(), index: index.0 }
}
