//! Runs the actions of one attempt, checks its reads of its own writes, and records its other reads.

use super::history::{KEYS, Operation, Seen, Value};
use super::leases::Holding;
use super::workload::{Workload, key, unix_nanos};
use futures_util::future::try_join;
use longboat_range_sim::MILLI;
use longboat_txn::{Entry, Error, ErrorKind, Tx};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// One call of a [`Tx`], with the numbers of its keys.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Get(usize),
    GetMany(Vec<usize>),
    Scan {
        keys: Range<usize>,
        is_reverse: bool,
        limit: usize,
    },
    /// Two reads at once.
    Both(Box<(Action, Action)>),
    Put(usize),
    PutFor(usize, Duration),
    Delete(usize),
    Require(Holding),
}

pub(super) struct Attempt<'a> {
    workload: &'a Workload,
    tx: Tx,
    began: u64,
    /// The operation that has the reads so far. These reads must be of one state, even if the attempt fails.
    index: usize,
    reads: RefCell<Vec<(usize, Seen)>>,
    writes: RefCell<BTreeMap<usize, Option<Value>>>,
}

impl<'a> Attempt<'a> {
    pub(super) fn begin(workload: &'a Workload, tx: Tx) -> Self {
        let index = workload.history.borrow_mut().push(Operation::default());
        Self { workload, tx, began: workload.now(), index, reads: RefCell::default(), writes: RefCell::default() }
    }

    /// Returns the operation that the attempt asks to commit.
    pub(super) async fn run(self, actions: &[Action]) -> Result<Operation, Error> {
        for action in actions {
            self.act(action).await?;
        }
        let writes = self.writes.take().into_iter().collect();
        Ok(Operation { began: self.began, ended: None, reads: self.reads.take(), writes })
    }

    async fn act(&self, action: &Action) -> Result<(), Error> {
        let began = self.workload.now();
        match action {
            Action::Get(number) => {
                let entry = self.tx.entry(key(*number)).await?;
                self.see(began, &[*number], entry.as_slice());
            }
            Action::GetMany(numbers) => {
                let entries = self.tx.entries(numbers.iter().copied().map(key)).await?;
                numbers.iter().zip(entries).for_each(|(number, entry)| self.see(began, &[*number], entry.as_slice()));
            }
            Action::Scan { keys, is_reverse, limit } => self.scan(keys.clone(), *is_reverse, *limit).await?,
            Action::Both(reads) => _ = Box::pin(try_join(self.act(&reads.0), self.act(&reads.1))).await?,
            Action::Put(number) => self.put(*number, None),
            Action::PutFor(number, lifetime) => self.put(*number, Some(self.tx.now().await? + *lifetime)),
            Action::Delete(number) => {
                self.tx.delete(key(*number));
                self.writes.borrow_mut().insert(*number, None);
            }
            Action::Require(Holding { number, item, lease }) => {
                let result = self.tx.require(lease.key(), lease.token()).await;
                match &result {
                    Ok(()) => self.note(*number, Seen::Item(*item)),
                    Err(error) if error.kind == ErrorKind::LeaseLost => self.note(*number, Seen::Not(*item)),
                    Err(_) => {}
                }
                result?;
            }
        }
        Ok(())
    }

    async fn scan(&self, keys: Range<usize>, is_reverse: bool, limit: usize) -> Result<(), Error> {
        let began = self.workload.now();
        let span = key(keys.start)..key(keys.end);
        let entries =
            if is_reverse { self.tx.scan_back(span, limit).await? } else { self.tx.scan(span, limit).await? };
        let is_ordered = entries.is_sorted_by(|one, next| (one.key < next.key) != is_reverse);
        assert!(is_ordered && entries.len() <= limit, "a scan with the limit {limit} gave {entries:?}");
        let mut covered = Vec::from_iter(keys);
        if let Some(last) = entries.last().filter(|_| entries.len() == limit) {
            let is_beyond = |key: &[u8]| if is_reverse { *key < *last.key } else { *key > *last.key };
            covered.retain(|number| !is_beyond(key(*number).as_bytes()));
        }
        self.see(began, &covered, &entries);
        Ok(())
    }

    fn put(&self, number: usize, deadline: Option<std::time::SystemTime>) {
        let item = self.workload.sim.fresh_number();
        self.tx.put_until(key(number), item.to_le_bytes(), deadline);
        let value = self.workload.value(item, deadline.map(|deadline| unix_nanos(deadline) / MILLI * MILLI));
        self.writes.borrow_mut().insert(number, Some(value));
    }

    /// Takes the result of a read that has covered the keys with these `numbers`.
    fn see(&self, began: u64, numbers: &[usize], entries: &[Entry]) {
        let state = self.workload.state_of(entries);
        let is_covered = (0..KEYS).all(|number| state[number].is_none() || numbers.contains(&number));
        assert!(is_covered, "a read of the keys {numbers:?} gave {entries:?}");
        for &number in numbers {
            if let Some(own) = self.writes.borrow().get(&number) {
                assert_eq!(state[number], *own, "an attempt does not see its own write of key {number}");
                continue;
            }
            let deadline = entries.iter().find(|it| it.key == key(number).as_bytes()).and_then(|it| it.expires_at);
            assert!(deadline.is_none_or(|it| unix_nanos(it) > began), "a read at {began} gave {entries:?}");
            self.note(number, Seen::of(state[number]));
        }
    }

    fn note(&self, number: usize, seen: Seen) {
        self.reads.borrow_mut().push((number, seen));
        let reads = self.reads.borrow().clone();
        let operation = Operation { began: self.began, ended: Some(self.workload.now()), reads, writes: Vec::new() };
        self.workload.history.borrow_mut().replace(self.index, operation);
    }
}
