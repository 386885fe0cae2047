//! A view that reports each read to the host, so that clients switch to another replica if this replica's disk hangs.

use super::{Storage, StoredRange};
use crate::model::span::Span;
use crate::model::store::{Order, ReadStore, RowIter, Visitor};
use longboat::GroupId;
use longboat_engine::state::storage_reads::StorageReads;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

pub(crate) struct TrackedView<'a> {
    view: Box<dyn ReadStore>,
    reads: &'a StorageReads,
    group: GroupId,
}

impl<'a> TrackedView<'a> {
    /// Returns `None` if the view has no range of the group.
    pub(crate) fn of_range(
        storage: &Storage,
        reads: &'a StorageReads,
        group: GroupId,
    ) -> io::Result<Option<(Self, Arc<StoredRange>)>> {
        let (view, copy) = reads.track(group, || storage.view_of(group));
        let view = Self { view, reads, group };
        let range = if copy.is_some() { copy } else { StoredRange::read(&view, group)?.map(Arc::new) };
        Ok(range.map(|range| (view, range)))
    }
}

impl ReadStore for TrackedView<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.reads.track(self.group, || self.view.get(key))
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        let mut rows = self.reads.track(self.group, || self.view.scan(span, order));
        Box::new(std::iter::from_fn(move || self.reads.track(self.group, || rows.next())))
    }

    fn visit(&self, span: &Span, order: Order, visitor: &mut Visitor<'_>) -> io::Result<ControlFlow<()>> {
        // Each row counts as a finished read, so a slow disk is not mistaken for a hung disk.
        let mut counted = |key: &[u8], value: &[u8]| self.reads.track(self.group, || visitor(key, value));
        self.reads.track(self.group, || self.view.visit(span, order, &mut counted))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::model::store::{Batch, Store};
    use crate::{Kv, MemoryStore, RangeStore, Ranges};
    use longboat::HostId;
    use parking_lot::RwLock;
    use std::sync::atomic::{AtomicBool, Ordering};
    use testkit::{Hosts, TIMEOUT};

    /// The first read of the key `cold`, on any host, waits for this lock.
    static DISK: RwLock<()> = RwLock::new(());
    static HAS_HUNG: AtomicBool = AtomicBool::new(false);

    struct Hanging<S: ?Sized>(Box<S>);

    impl<S: ReadStore + ?Sized> ReadStore for Hanging<S> {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            if key.ends_with(b"cold") && !HAS_HUNG.swap(true, Ordering::SeqCst) {
                drop(DISK.read());
            }
            self.0.get(key)
        }

        fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
            self.0.scan(span, order)
        }
    }

    impl Store for Hanging<MemoryStore> {
        fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
            Box::new(Hanging(Arc::new((*self.0).clone()).view()))
        }

        fn write(&self, batch: Batch) -> io::Result<()> {
            self.0.write(batch)
        }

        fn sync(&self) -> io::Result<()> {
            self.0.sync()
        }
    }

    #[test]
    fn a_read_that_hangs_in_the_store_is_answered_by_another_replica() {
        let store = RangeStore::new().space::<Kv>("kv").on(|| Ok(Hanging(Box::<MemoryStore>::default())));
        let hosts = Hosts::start(3, move |setup| {
            let store = store.clone();
            setup.builder(|builder| builder.extension(store));
        });
        let kv = Ranges::<Kv>::new(&hosts[1], "kv").unwrap().with_timeout(TIMEOUT);
        kv.create((1..=3).map(HostId)).wait().unwrap();
        let _hung = DISK.write();
        assert_eq!(kv.get("cold").wait().unwrap(), None);
        assert!(HAS_HUNG.load(Ordering::SeqCst));
    }
}
