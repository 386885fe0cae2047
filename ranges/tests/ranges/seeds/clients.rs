//! The clients: they write, read and scan at random hosts and front ends, and never pause.

use super::checker::{Contents, KEYS, Outcome};
use super::workload::{Caller, Workload};
use crate::support::{items, key};
use longboat_range_sim::{MILLI, RETRY_NANOS};
use longboat_ranges::{Error, Row};
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::all;
use std::time::Duration;

/// The mean time between two requests of a client.
const PAUSE_NANOS: u64 = 50 * MILLI;
const BATCH_ITEMS: usize = 4;
const STALENESS_NANOS: u64 = 200 * MILLI;
/// The staleness bound on the global clock. It is larger, because a host's clock may run slow.
const GLOBAL_STALENESS_NANOS: u64 = STALENESS_NANOS + STALENESS_NANOS / 8;

impl Workload {
    pub(super) async fn run_client(&self) {
        while !self.sim.is_stopped() {
            let choice = self.sim.rng().below(20);
            match choice {
                0..5 if self.sim.has(Feature::Reads) => self.read(self.any_key(), false).await,
                5..10 if self.sim.has(Feature::BoundedReads) => self.read(self.any_key(), true).await,
                10 if self.sim.has(Feature::Reads) => self.scan().await.map(drop),
                11 if self.sim.has(Feature::Reads) => self.read_many().await,
                12..15 => self.write_many().await,
                _ => self.write(self.key_to_write()).await,
            };
            self.rest(PAUSE_NANOS).await;
        }
    }

    /// Returns `None` unless the write is acknowledged.
    async fn write(&self, number: usize) -> Option<()> {
        let (caller, item, began) = (self.any_caller()?, self.sim.fresh_number(), self.now());
        let result = self.at(&caller, caller.handle.write((key(number), item))).await?;
        self.record_write(&caller, (number, item), began, result)
    }

    async fn write_many(&self) -> Option<()> {
        let (caller, began) = (self.any_caller()?, self.now());
        let items = [(); BATCH_ITEMS].map(|()| (self.key_to_write(), self.sim.fresh_number()));
        let call = caller.handle.write_many(items.map(|(number, item)| (key(number), item)));
        let mut lengths = [0; KEYS];
        for (item @ (number, _), result) in items.into_iter().zip(self.at(&caller, call).await?.ok()?) {
            // A restore or a recovery may shorten a list between two items.
            if let Ok(length) = result
                && self.undisturbed_since.get().is_some_and(|since| since <= began)
            {
                assert!(std::mem::replace(&mut lengths[number], length) < length, "{items:?} ran out of order");
            }
            self.count("batched writes", u64::from(self.record_write(&caller, item, began, result).is_some()));
        }
        Some(())
    }

    async fn read_many(&self) -> Option<()> {
        let (caller, began, numbers) = (self.any_caller()?, self.now(), [(); BATCH_ITEMS].map(|()| self.any_key()));
        let lists = self.at(&caller, caller.handle.read_many(numbers.map(key))).await?.ok()?;
        for (number, list) in numbers.into_iter().zip(lists).filter_map(|(number, list)| Some((number, list.ok()?))) {
            self.checker.borrow_mut().record(number, (began, self.now()), Outcome::Read(list));
        }
        Some(())
    }

    fn record_write(
        &self,
        caller: &Caller,
        (number, item): (usize, u64),
        began: u64,
        result: Result<usize, Error>,
    ) -> Option<()> {
        self.sim.say(format!("{}: writing {item} to key {number} gave {result:?}", caller.name()));
        let outcome = match result {
            Ok(length) => Outcome::Written { item, length },
            Err(Error { may_have_applied: true, .. }) => return None,
            Err(_) => Outcome::Denied { item },
        };
        self.checker.borrow_mut().record(number, (began, self.now()), outcome);
        result.ok()?;
        self.note_acknowledged(number, item);
        self.count("writes", 1);
        Some(())
    }

    async fn read(&self, number: usize, is_bounded: bool) -> Option<()> {
        let caller = self.any_caller()?;
        let (lists, began) = match is_bounded {
            true => {
                let lists = caller.handle.with_staleness(Duration::from_nanos(STALENESS_NANOS));
                (lists, self.now().saturating_sub(GLOBAL_STALENESS_NANOS))
            }
            false => (caller.handle.clone(), self.now()),
        };
        let list = self.at(&caller, lists.read(key(number))).await?.ok()?;
        self.checker.borrow_mut().record(number, (began, self.now()), Outcome::Read(list));
        self.count("reads", 1);
        Some(())
    }

    async fn scan(&self) -> Option<Contents> {
        let scan = async |caller: &Caller| {
            let (mut scan, mut rows) = (caller.handle.scan(..), Vec::new());
            while let Some(page) = scan.next_page().await? {
                rows.extend(page);
            }
            Ok::<_, Error>(rows)
        };
        let began = self.now();
        let rows = self.attempt_anywhere("a scan", scan).await?;
        Some(self.record_rows(began, &rows))
    }

    /// Records a read of all keys that ends now, and returns their lists.
    pub(super) fn record_rows(&self, began: u64, rows: &[Row]) -> Contents {
        assert!(rows.is_sorted_by(|one, next| one.0 < next.0), "rows are repeated or out of order: {rows:?}");
        std::array::from_fn(|number| {
            let name = key(number).into_bytes();
            let list = rows.iter().find(|row| row.0 == name).map_or(Vec::new(), |row| items(&row.1));
            self.checker.borrow_mut().record(number, (began, self.now()), Outcome::Read(list.clone()));
            list
        })
    }

    /// Repeats a scan until it succeeds.
    pub(super) async fn read_all_keys(&self) -> Contents {
        loop {
            if let Some(contents) = self.scan().await {
                return contents;
            }
            self.sim.pause(RETRY_NANOS).await;
        }
    }

    /// Returns once every key has acknowledged a write.
    pub(super) async fn write_all_keys(&self) {
        all((0..KEYS).map(async |number| {
            while self.write(number).await.is_none() {
                self.sim.awaits(format!("key {number} acknowledges no write"));
                self.sim.pause(RETRY_NANOS).await;
            }
        }))
        .await;
    }
}
