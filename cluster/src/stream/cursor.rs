//! `Cursor`: the handle to a named position in a group's change stream.

use super::{Change, ChangeStream, CursorCall, Gap, Route, StreamError};
use crate::rpc::Requester;
use longboat_raft::GroupId;
use longboat_rsm::Codec;
use longboat_rsm::cursor::wire::Read;
use longboat_rsm::cursor::{
    CursorInfo, LAG_BYTES_LIMIT, PAGE_CHANGES_MAX, Page, Refusal, StreamPosition, Update, is_valid_name,
};
use longboat_rsm::lineage::Remains;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The most characters of an invalid name that its error repeats.
const SHOWN_CHARS_MAX: usize = 100;

/// A named position in a group's change stream, from `NodeHost::cursor`.
///
/// The group replicates the cursor and retains the changes after it, up to a bound. The cursor and those changes
/// survive restarts, leader changes, log compaction and the replacement of replicas. The handle is cheap to clone and
/// works on any host, and through a `Connection`.
///
/// Each call tries the group's replicas until one responds or its `timeout` passes. All calls are safe to repeat.
///
/// A handle and its clones remember the [generation](CursorInfo::generation) that they have seen. If another handle
/// deletes the cursor and creates it again, the next call that would skip or acknowledge changes fails with a [`Gap`].
/// From then on the handle refers to the new cursor.
#[derive(Clone, Debug)]
pub struct Cursor {
    route: Route,
    name: Arc<str>,
    seen: Arc<Mutex<Option<Seen>>>,
}

/// The generation and last known position of the cursor that a handle refers to.
#[derive(Clone, Copy, Debug)]
struct Seen {
    generation: StreamPosition,
    /// A position that the cursor has reached.
    position: StreamPosition,
}

impl Seen {
    fn of(info: &CursorInfo) -> Self {
        Self { generation: info.generation, position: info.position }
    }
}

/// The settings of a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CursorOptions {
    /// The maximum size of the unacknowledged changes, in bytes. Each change counts as its encoded command plus 96
    /// bytes. Every replica keeps these changes in memory and in its snapshots. Beyond this bound the cursor expires,
    /// and reports a [`Gap`].
    ///
    /// The default is 32 MiB, and the limit is 128 MiB.
    pub lag_bytes_max: u64,
}

impl Default for CursorOptions {
    fn default() -> Self {
        Self { lag_bytes_max: 32 << 20 }
    }
}

impl CursorOptions {
    /// Sets [`CursorOptions::lag_bytes_max`].
    #[must_use]
    pub fn with_lag_bytes_max(mut self, bytes: u64) -> Self {
        self.lag_bytes_max = bytes;
        self
    }
}

/// The result of [`Cursor::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangePage<C> {
    /// Consecutive changes, in order.
    pub changes: Vec<Change<C>>,
    /// The position after which the next page starts.
    pub next: StreamPosition,
    /// Whether the page extends to the end of the stream, as it was when the page was requested.
    pub at_end: bool,
}

impl Cursor {
    /// As `NodeHost::cursor`.
    #[doc(hidden)]
    pub fn at(rpc: &Requester, group: GroupId, name: &str) -> Result<Self, StreamError> {
        Self::new(Route::new(rpc, group), name)
    }

    pub(crate) fn new(route: Route, name: &str) -> Result<Self, StreamError> {
        if !is_valid_name(name) {
            return Err(StreamError::InvalidName { name: name.chars().take(SHOWN_CHARS_MAX).collect() });
        }
        Ok(Self { route, name: name.into(), seen: Arc::default() })
    }

    /// The cursor's group.
    pub fn group(&self) -> GroupId {
        self.route.group()
    }

    /// The cursor's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the cursor at the current end of the stream. The cursor receives every command that is proposed after
    /// this call has resolved.
    ///
    /// An existing cursor keeps its position and takes the new options, so a consumer can call this at every start. An
    /// expired cursor stays expired until it is deleted.
    pub fn create(&self, options: CursorOptions, timeout: Duration) -> CursorCall<CursorInfo> {
        let CursorOptions { lag_bytes_max } = options;
        if !(1..=LAG_BYTES_LIMIT).contains(&lag_bytes_max) {
            return self.spawn(async move { Err(StreamError::InvalidBound(lag_bytes_max)) });
        }
        let Self { route, name, seen } = self.clone();
        self.spawn(async move {
            let info = route.create(&name, lag_bytes_max, timeout).await?;
            *seen.lock() = Some(Seen::of(&info));
            Ok(info)
        })
    }

    /// Returns the cursor's position and lag. The result is linearizable.
    pub fn info(&self, timeout: Duration) -> CursorCall<CursorInfo> {
        let this = self.clone();
        self.spawn(async move { this.find(timeout).await })
    }

    /// Deletes the cursor and releases the changes that only it retained. A split gives the child group a copy of the
    /// cursor, and this call does not delete such copies.
    ///
    /// A deletion that has succeeded never affects a later cursor of the same name.
    pub fn delete(&self, timeout: Duration) -> CursorCall<()> {
        let Self { route, name, seen } = self.clone();
        self.spawn(async move { route.delete(&name, timeout).await.inspect(|()| *seen.lock() = None) })
    }

    /// Streams the changes after the acknowledged position. `C` is the state machine's command type.
    ///
    /// The stream yields [`StreamError::Timeout`] whenever no replica has responded for `timeout`, and keeps trying. It
    /// waits longer for a page that a slow link delays: up to four minutes.
    pub fn changes<C: Codec>(&self, timeout: Duration) -> ChangeStream<C> {
        ChangeStream::new(self.clone(), timeout)
    }

    /// Reads one page of changes after `after`, or after the acknowledged position. It does not wait for new changes.
    ///
    /// A page has at most `changes_max` changes, never more than 4,096, and at most about 1 MiB. A page ends before a
    /// command that cannot be decoded. The next call then fails with [`StreamError::Decode`].
    pub fn read<C: Codec>(
        &self,
        after: Option<StreamPosition>,
        changes_max: usize,
        timeout: Duration,
    ) -> CursorCall<ChangePage<C>> {
        let this = self.clone();
        let read = Read { after, changes_max: changes_max.min(PAGE_CHANGES_MAX) as u32, wait: Duration::ZERO };
        self.spawn(async move {
            let Page { changes: encoded, next, at_end, .. } = this.page(read, timeout).await?;
            let mut changes: Vec<Change<C>> = Vec::with_capacity(encoded.len());
            for (position, kind) in encoded {
                match (Change::decode(this.group(), position, kind), changes.last().map(|last| last.position)) {
                    (Ok(change), _) => changes.push(change),
                    (Err(_), Some(next)) => return Ok(ChangePage { changes, next, at_end: false }),
                    (Err(error), None) => return Err(error),
                }
            }
            Ok(ChangePage { changes, next, at_end })
        })
    }

    /// Acknowledges the changes through `through`, which are then never delivered again. A position at or before the
    /// cursor changes nothing. This costs one log entry.
    pub fn ack(&self, through: StreamPosition, timeout: Duration) -> CursorCall<CursorInfo> {
        let (this, seen) = (self.clone(), *self.seen.lock());
        let ack =
            seen.map_or(Update::Ack(through), |Seen { generation, .. }| Update::AckGeneration { generation, through });
        self.spawn(async move {
            match (this.route.ack(&this.name, ack, timeout).await?, seen) {
                (Ok(info), _) => {
                    this.note(Seen::of(&info));
                    Ok(info)
                }
                (Err(Refusal::Stale), Some(seen)) => Err(this.replaced(seen, &this.find(timeout).await?)),
                (Err(refusal), _) => Err(this.failed(this.route.error(&this.name, refusal))),
            }
        })
    }

    /// Like [`Cursor::info`], but fails if the cursor has been replaced.
    pub(super) fn open(&self, timeout: Duration) -> CursorCall<CursorInfo> {
        let (this, seen) = (self.clone(), *self.seen.lock());
        self.spawn(async move {
            let info = this.find(timeout).await?;
            match seen.filter(|seen| seen.generation < info.generation) {
                Some(seen) => Err(this.replaced(seen, &info)),
                None => Ok(info),
            }
        })
    }

    async fn find(&self, timeout: Duration) -> Result<CursorInfo, StreamError> {
        let found = self.route.list(timeout).await?.into_iter().find(|cursor| *cursor.name == *self.name);
        found.inspect(|info| self.note(Seen::of(info))).ok_or_else(|| self.route.error(&self.name, Refusal::Unknown))
    }

    async fn page(&self, read: Read, timeout: Duration) -> Result<Page, StreamError> {
        let seen = *self.seen.lock();
        let page = self.route.read(&self.name, read, timeout).await.map_err(|error| self.failed(error))?;
        let found = Seen { generation: page.generation, position: page.generation };
        match (seen.filter(|seen| seen.generation < page.generation), read.after) {
            (Some(seen), None) => return Err(self.replaced(seen, &self.find(timeout).await?)),
            // The new cursor has every change after the given position.
            (Some(_), Some(_)) => *self.seen.lock() = Some(found),
            (None, _) => self.note(found),
        }
        Ok(page)
    }

    /// Remembers a cursor's position, unless that cursor is a newer generation than the one that the handle refers to.
    fn note(&self, found: Seen) {
        let mut seen = self.seen.lock();
        let seen = seen.get_or_insert(found);
        if found.generation <= seen.generation {
            seen.position = seen.position.max(found.position);
        }
    }

    /// Makes the handle refer to the `new` cursor, and returns the gap before it.
    fn replaced(&self, old: Seen, new: &CursorInfo) -> StreamError {
        *self.seen.lock() = Some(Seen::of(new));
        StreamError::Gap(Gap {
            group: self.group(),
            after: old.position,
            resume: (!new.expired).then_some(new.position),
        })
    }

    /// Forgets the cursor's generation if `error` is a gap, so that the next call does not report the same gap again.
    fn failed(&self, error: StreamError) -> StreamError {
        if matches!(error, StreamError::Gap(_)) {
            *self.seen.lock() = None;
        }
        error
    }

    /// Reads the changes after `after`, waiting up to `wait` for the first.
    pub(super) fn poll_page(&self, after: StreamPosition, wait: Duration, timeout: Duration) -> CursorCall<Page> {
        let this = self.clone();
        let read = Read { after: Some(after), changes_max: PAGE_CHANGES_MAX as u32, wait };
        self.route.listen(async move { this.page(read, timeout).await })
    }

    /// The copy of this cursor that `child` has inherited.
    pub(super) fn of_child(&self, child: GroupId) -> Self {
        Self { route: self.route.to_child(child), name: Arc::clone(&self.name), seen: Arc::default() }
    }

    /// What the hosts remember of the group, if the last call found it deleted.
    pub(super) fn remains(&self) -> Option<Remains> {
        self.route.remains()
    }

    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, StreamError>> + Send + 'static,
    ) -> CursorCall<T> {
        self.route.spawn(task)
    }
}

/// Lists the cursors of `group`.
pub fn cursors(rpc: &Requester, group: GroupId, timeout: Duration) -> CursorCall<Vec<CursorInfo>> {
    let route = Route::new(rpc, group);
    route.clone().spawn(async move { route.list(timeout).await })
}

/// The name of the range store's watch that has this cursor, if any. A hash of the watch's span follows that name.
pub fn watch_name(cursor: &str) -> Option<&str> {
    let (name, hash) = cursor.rsplit_once('.')?;
    (hash.len() == 15 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(name)
}
