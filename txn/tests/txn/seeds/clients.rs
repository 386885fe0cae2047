//! The clients: they run random transactions at random hosts and front ends, and stall or die between two steps.

use super::attempt::{Action, Attempt};
use super::history::{KEYS, Operation, Seen, Value};
use super::leases::{Holding, LEASE_KEYS};
use super::workload::{Caller, Workload, key};
use crate::gate::Gate;
use futures_util::future::{Either, select};
use longboat_range_sim::MILLI;
use longboat_sim::workload::splits::until;
use longboat_txn::steps::Step;
use longboat_txn::{Error, ErrorKind};
use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

/// The mean time between two calls of a client.
const PAUSE_NANOS: u64 = 15 * MILLI;
const ACTIONS_MAX: usize = 5;
const LIFETIME_MILLIS_MAX: u64 = 1_000;
const STEPS: [Step; 9] = [
    Step::Read,
    Step::Check,
    Step::Commit,
    Step::PreparePrimary,
    Step::Prepare,
    Step::Decide,
    Step::Abandon,
    Step::Finish,
    Step::Purge,
];

/// What happens to the client of a transaction.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// The client waits for this mean time before the step.
    Stalls(Step, u64),
    Dies(Step),
    /// The client drops its call after this mean time.
    Drops(u64),
}

impl Workload {
    pub(super) async fn run_client(&self) {
        let mut held = None;
        while !self.sim.is_stopped() {
            until(|| !self.is_paused.get()).await;
            match self.below(10) {
                0 => self.read_outside().await,
                1..3 => self.use_lease(&mut held).await,
                _ => self.transact(&self.draw_actions(held.as_ref().map(|(_, it)| it)), self.draw_fate()).await,
            };
            self.rest(PAUSE_NANOS).await;
        }
    }

    /// Leaves work for the sweepers: expiring keys, and the locks or the record of a killed client.
    pub(super) async fn leave_leftovers(&self) {
        let actions = [0, KEYS / 2, KEYS - 1].map(|number| Action::PutFor(number, self.draw_lifetime()));
        let step = self.sim.pick(&[Step::Prepare, Step::Decide, Step::Finish, Step::Purge]).unwrap();
        self.transact(&actions, Fate::Dies(step)).await;
    }

    /// Returns `None` unless the call ends.
    async fn transact(&self, actions: &[Action], fate: Fate) -> Option<()> {
        let caller = self.any_caller()?;
        let (db, gate) = Gate::new(&caller.handle.db, move |next| match fate {
            Fate::Stalls(step, _) | Fate::Dies(step) => next == step,
            Fate::Drops(_) => false,
        });
        // The operation of the attempt whose closure has returned.
        let asked = &Cell::new(None);
        let transaction = db.transact(|tx| async move {
            if let Some(earlier) = asked.take() {
                self.history.borrow_mut().deny(earlier);
                self.count("reruns", 1);
            }
            let operation = Attempt::begin(self, tx).run(actions).await?;
            self.sim.say(format!("a client asks to commit {operation:?}"));
            asked.set(Some(self.history.borrow_mut().push(operation)));
            Ok::<_, Error>(())
        });
        let result = match self.at(&caller, select(transaction, pin!(self.suffer(fate, &gate)))).await? {
            Either::Left((result, _)) => result,
            Either::Right(_) => return None,
        };
        if !matches!(fate, Fate::Dies(_)) {
            gate.open();
        }
        self.sim.say(format!("{}: {actions:?} with {fate:?} gave {result:?}", caller.name()));
        self.settle(asked.get()?, result.as_ref().map(drop));
        Some(())
    }

    /// Returns when the client drops its call.
    async fn suffer(&self, fate: Fate, gate: &Gate) {
        match fate {
            Fate::Stalls(_, nanos) => {
                until(|| gate.reached().is_some()).await;
                self.sim.pause(nanos).await;
                gate.open();
                pending().await
            }
            Fate::Dies(_) => {
                until(|| gate.reached().is_some()).await;
                self.count("killed clients", 1);
            }
            Fate::Drops(nanos) => {
                self.sim.pause(nanos).await;
                self.count("dropped calls", 1);
            }
        }
    }

    /// Records what a caller was told about the operation at `index`.
    pub(super) fn settle(&self, index: usize, result: Result<(), &Error>) {
        let mut history = self.history.borrow_mut();
        match result {
            Ok(()) => {
                history.confirm(index, self.now());
                self.count("commits", 1);
            }
            Err(error) if error.may_have_applied => self.count("unknown outcomes", 1),
            Err(error) => {
                assert_ne!(error.kind, ErrorKind::Conflict, "a conflict has reached the caller");
                history.deny(index);
                self.count("failures", 1);
            }
        }
    }

    /// Reads a key, or scans all keys outside a transaction. Such a scan reads each key at an instant of its own.
    async fn read_outside(&self) -> Option<()> {
        let began = self.now();
        if self.chance(700) {
            let number = self.any_key();
            let get = async |caller: &Caller| caller.handle.db.entry(key(number)).await;
            let entry = self.attempt_anywhere("a read", get).await?;
            self.record_read(began, [(number, self.state_of(entry.as_slice())[number])]);
            return Some(());
        }
        let scan = async |caller: &Caller| {
            let scan = caller.handle.db.scan(..).page_rows(2 + self.below(KEYS) as u32);
            let mut scan = if self.chance(500) { scan.reverse() } else { scan };
            let mut entries = Vec::new();
            while let Some(page) = scan.next_page().await? {
                entries.extend(page);
            }
            Ok::<_, Error>(entries)
        };
        let state = self.state_of(&self.attempt_anywhere("a scan", scan).await?);
        state.into_iter().enumerate().for_each(|read| self.record_read(began, [read]));
        Some(())
    }

    /// Records a read of one instant that ends now.
    pub(super) fn record_read(&self, began: u64, values: impl IntoIterator<Item = (usize, Option<Value>)>) {
        let reads = values.into_iter().map(|(number, value)| (number, Seen::of(value))).collect();
        self.history.borrow_mut().push(Operation { began, ended: Some(self.now()), reads, writes: Vec::new() });
    }

    fn draw_fate(&self) -> Fate {
        let step = self.sim.pick(&STEPS).unwrap();
        // A lock that is left for seconds soon blocks all clients.
        match self.below(200) {
            0..3 => Fate::Dies(step),
            3..5 => Fate::Stalls(step, 2_000 * MILLI),
            5..15 => Fate::Drops(10 * MILLI),
            _ => Fate::Stalls(step, self.sim.rng().magnitude(1, 60) * MILLI),
        }
    }

    /// Half of the transactions use neighbouring keys, which are often in one range.
    fn draw_actions(&self, holding: Option<&Holding>) -> Vec<Action> {
        let first = self.below(KEYS - 2);
        let keys = if self.chance(500) { first..first + 3 } else { 0..KEYS };
        let any = || keys.start + self.below(keys.len());
        let writable = || std::iter::repeat_with(any).find(|number| !LEASE_KEYS.contains(number)).unwrap();
        let read = || match self.below(4) {
            0 | 1 => Action::Get(any()),
            2 => Action::GetMany(Vec::from_iter((0..3).map(|_| any()))),
            _ => {
                let ends = [any(), any()];
                let keys = ends[0].min(ends[1])..ends[0].max(ends[1]) + 1;
                Action::Scan { keys, is_reverse: self.chance(500), limit: 1 + self.below(6) }
            }
        };
        let draw = |_| match (self.below(20), holding) {
            (0..5, _) => Action::Put(writable()),
            (5, _) => Action::PutFor(writable(), self.draw_lifetime()),
            (6..9, _) => Action::Delete(writable()),
            (9..11, _) => Action::Both(Box::new((read(), read()))),
            (11..14, Some(holding)) => Action::Require(holding.clone()),
            _ => read(),
        };
        (0..=self.below(ACTIONS_MAX)).map(draw).collect()
    }

    pub(super) fn draw_lifetime(&self) -> Duration {
        Duration::from_millis(self.sim.rng().magnitude(20, LIFETIME_MILLIS_MAX))
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        self.sim.rng().below(bound as u64) as usize
    }
}
