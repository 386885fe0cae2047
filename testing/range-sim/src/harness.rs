//! `Harness`: what the tasks of one run share, and their calls at random hosts and front ends.

use crate::{Handle, Home, MILLI, RETRY_NANOS};
use longboat::HostId;
use longboat_sim::workload::splits::{Context, RunningHost, next_poll, until};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

/// Once an episode has lasted this long, the pauses between requests double, which halves the request rate.
const SLOWDOWN_NANOS: u64 = 2_000 * MILLI;

/// How often each kind of event took place.
pub type Counts = BTreeMap<&'static str, u64>;

/// One run of a key space whose handles are of the type `H`.
pub struct Harness<H> {
    /// The simulator.
    pub sim: Context,
    /// The simulated time at which the latest episode or disturbance began, in nanoseconds.
    pub busy_since: Cell<u64>,
    /// The events so far.
    pub counts: Rc<RefCell<Counts>>,
    /// The keys at which ranges may begin.
    pub(crate) keys: Vec<String>,
    open: Box<dyn Fn(&Home) -> H>,
    hosts: RefCell<BTreeMap<HostId, Host<H>>>,
}

/// One incarnation of a host.
#[derive(Clone)]
pub struct Host<H> {
    /// The host.
    pub running: RunningHost,
    /// The host's handle.
    pub handle: H,
}

/// A handle on one incarnation of a host, or in a front end.
pub struct Caller<H> {
    host: Option<RunningHost>,
    /// The handle.
    pub handle: H,
}

impl<H> Caller<H> {
    /// Describes the caller for the timeline.
    pub fn name(&self) -> String {
        self.host.as_ref().map_or("a front end".to_owned(), |host| format!("host {}", host.shared.config.host))
    }
}

impl<H: Handle> Harness<H> {
    /// Creates a harness whose operators split ranges at `keys`. `open` creates a key space handle on a host or front
    /// end.
    pub fn new(sim: Context, keys: Vec<String>, open: impl Fn(&Home) -> H + 'static) -> Self {
        let open = Box::new(open);
        Self { sim, busy_since: Cell::new(0), counts: Rc::default(), keys, open, hosts: RefCell::default() }
    }

    /// The global time, in nanoseconds.
    pub fn now(&self) -> u64 {
        self.sim.now().0
    }

    /// Pauses between two requests. The pause grows as an episode goes on, since long episodes spend most of their time
    /// waiting.
    pub async fn rest(&self, mean_nanos: u64) {
        let since = self.busy_since.get();
        let elapsed = self.now().saturating_sub(since);
        let end = self.now() + self.sim.rng().below(2 * mean_nanos * (1 + elapsed / SLOWDOWN_NANOS));
        next_poll().await;
        until(|| self.now() >= end || self.busy_since.get() != since || self.sim.is_stopped()).await;
    }

    /// Returns `true` in `permille` of 1,000 calls.
    pub fn chance(&self, permille: u32) -> bool {
        self.sim.rng().chance(permille)
    }

    /// Draws the number of a key.
    pub fn any_key(&self) -> usize {
        self.sim.rng().below(self.keys.len() as u64) as usize
    }

    /// Adds to the count of `event`.
    pub fn count(&self, event: &'static str, times: u64) {
        *self.counts.borrow_mut().entry(event).or_default() += times;
    }

    /// Picks a random running host. The host's handle is reused until the host restarts, so it keeps its cached routes.
    pub fn any_host(&self) -> Option<Host<H>> {
        let running = self.sim.any_host()?;
        let id = running.shared.config.host;
        let mut hosts = self.hosts.borrow_mut();
        if hosts.get(&id).is_none_or(|known| !Arc::ptr_eq(&known.running.node, &running.node)) {
            let handle = (self.open)(&Home::Host(Arc::clone(&running.node)));
            hosts.insert(id, Host { running, handle });
        }
        hosts.get(&id).cloned()
    }

    /// Draws a front end for a third of the calls, and otherwise a running host.
    pub fn any_caller(&self) -> Option<Caller<H>> {
        if let Some(client) = self.sim.any_front_end().filter(|_| self.chance(333)) {
            self.count("calls at front ends", 1);
            return Some(Caller { host: None, handle: (self.open)(&Home::FrontEnd(client)) });
        }
        self.any_host().map(|Host { running, handle }| Caller { host: Some(running), handle })
    }

    /// Awaits `call`. Returns `None` if the caller runs on a host and that host stops before the call ends.
    pub async fn at<T>(&self, caller: &Caller<H>, call: impl Future<Output = T>) -> Option<T> {
        match &caller.host {
            Some(host) => self.sim.on(&host.shared, call).await,
            None => Some(call.await),
        }
    }

    /// Makes a call at any host or front end. Returns `None` unless the call succeeds.
    pub async fn attempt_anywhere<T, E: Debug>(
        &self,
        what: &str,
        call: impl AsyncFn(&Caller<H>) -> Result<T, E>,
    ) -> Option<T> {
        let caller = self.any_caller()?;
        let outcome = self.at(&caller, call(&caller)).await?;
        outcome.inspect_err(|error| self.sim.awaits(format!("{what} at {} gave {error:?}", caller.name()))).ok()
    }

    /// Awaits `call`. Returns `None` if `host` stops before the call ends.
    pub async fn on<T>(&self, host: &Host<H>, call: impl Future<Output = T>) -> Option<T> {
        self.sim.on(&host.running.shared, call).await
    }

    /// Makes a call at any host. Returns `None` unless the call succeeds.
    pub async fn attempt<T, E: Debug>(&self, what: &str, call: impl AsyncFn(&Host<H>) -> Result<T, E>) -> Option<T> {
        let host = self.any_host()?;
        let outcome = self.on(&host, call(&host)).await?;
        let id = host.running.shared.config.host;
        outcome.inspect_err(|error| self.sim.awaits(format!("{what} at host {id} gave {error:?}"))).ok()
    }

    /// Makes a call at random hosts until the call succeeds.
    pub async fn insist<T, E: Debug>(&self, what: &str, call: impl AsyncFn(&Host<H>) -> Result<T, E>) -> T {
        loop {
            if let Some(result) = self.attempt(what, &call).await {
                return result;
            }
            self.sim.pause(RETRY_NANOS).await;
        }
    }
}
