//! The clients' leases: they are acquired, renewed, released and left to expire. Their tokens must rise.

use super::history::{Operation, Seen, Value};
use super::workload::{Caller, Workload, key};
use longboat_range_sim::MILLI;
use longboat_txn::{ErrorKind, Lease};
use std::time::Duration;

/// Only leases write these keys. Scans and reads cover them like any key.
pub(super) const LEASE_KEYS: [usize; 2] = [3, 8];
const LIFETIME: Duration = Duration::from_millis(500);

/// A lease that a client has acquired, and may have lost.
#[derive(Clone, Debug)]
pub(super) struct Holding {
    pub(super) number: usize,
    pub(super) item: u64,
    pub(super) lease: Lease,
}

impl Workload {
    /// Takes the next step with the lease that is `held`, or tries to acquire a lease.
    pub(super) async fn use_lease(&self, held: &mut Option<(Caller, Holding)>) -> Option<()> {
        let Some((caller, holding)) = held.take() else {
            *held = self.acquire().await;
            return Some(());
        };
        let Holding { number, item, lease } = holding.clone();
        let began = self.now();
        let renews = self.chance(700);
        let index = self.ask(number, Seen::Item(item), renews.then(|| self.leased(item)));
        let is_held = match renews {
            true => self.at(&caller, lease.renew()).await?.map(|()| true),
            false => self.at(&caller, lease.release()).await?,
        };
        self.sim.say(format!("{}: the lease {item} (renews: {renews}) gave {is_held:?}", caller.name()));
        if is_held.as_ref().map_or_else(|error| error.kind == ErrorKind::LeaseLost, |is_held| !is_held) {
            self.refuse(index, began, (number, Seen::Not(item)));
            self.count("lost leases", 1);
            return Some(());
        }
        self.settle(index, is_held.as_ref().map(drop));
        *held = (renews && is_held.is_ok()).then_some((caller, holding));
        Some(())
    }

    async fn acquire(&self) -> Option<(Caller, Holding)> {
        let caller = self.any_caller()?;
        let number = self.sim.pick(&LEASE_KEYS)?;
        let item = self.sim.fresh_number();
        let began = self.now();
        let earlier = self.tokens.borrow()[number];
        let index = self.ask(number, Seen::Absent, Some(self.leased(item)));
        let result = self.at(&caller, caller.handle.db.acquire(key(number), item.to_le_bytes(), LIFETIME)).await?;
        let token = result.as_ref().map(|lease| lease.as_ref().map(Lease::token));
        self.sim.say(format!("{}: acquiring key {number} as {item} gave {token:?}", caller.name()));
        if let Ok(None) = result {
            self.refuse(index, began, (number, Seen::Present));
            return None;
        }
        self.settle(index, result.as_ref().map(drop));
        let lease = result.ok()??;
        let token = Some(lease.token());
        assert!(token > earlier, "the token of key {number} has gone from {earlier:?} to {token:?}");
        let highest = &mut self.tokens.borrow_mut()[number];
        *highest = token.max(*highest);
        self.count("leases", 1);
        Some((caller, Holding { number, item, lease }))
    }

    /// The value of a lease that is asked for now. Dates are rounded down.
    fn leased(&self, item: u64) -> Value {
        self.value(item, Some(self.now() - MILLI + LIFETIME.as_nanos() as u64))
    }

    /// Records a call that writes `value` if it finds what is `expected`. Returns the operation's index.
    fn ask(&self, number: usize, expected: Seen, value: Option<Value>) -> usize {
        let reads = vec![(number, expected)];
        let operation = Operation { began: self.now(), ended: None, reads, writes: vec![(number, value)] };
        self.history.borrow_mut().push(operation)
    }

    /// Records that the call has found something else.
    fn refuse(&self, index: usize, began: u64, read: (usize, Seen)) {
        let operation = Operation { began, ended: Some(self.now()), reads: vec![read], writes: Vec::new() };
        self.history.borrow_mut().replace(index, operation);
    }
}
