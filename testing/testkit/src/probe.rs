//! Observing and disturbing the calls of a state machine.

use crate::wait_for;
use longboat::{MachineError, StopSignal};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// A call of a state machine, or the end of a blocked call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named after the methods")]
pub enum Call {
    Open,
    Apply,
    Lookup,
    Sync,
    Save,
    Recover,
    CheckSplit,
    SaveSplit,
    ApplySplit,
    Close,
    /// A held call saw its stop signal.
    Interrupted,
    /// A held call was released.
    Released,
}

type Hook = Arc<dyn Fn() -> Result<(), MachineError> + Send + Sync>;

/// Records the calls of the state machines that share it, and makes them fail, panic or block.
#[derive(Clone, Default)]
pub struct Probe(Arc<(Mutex<Shared>, Condvar)>);

#[derive(Default)]
struct Shared {
    calls: Vec<Call>,
    hooks: Vec<(Call, Hook)>,
    blocks: Option<Call>,
    is_interruptible: bool,
    blocked: usize,
}

impl Probe {
    /// Runs `hook` at the start of each such call, which fails if the hook does.
    pub fn on(&self, call: Call, hook: impl Fn() -> Result<(), MachineError> + Send + Sync + 'static) {
        self.lock().hooks.push((call, Arc::new(hook)));
    }

    /// Makes these calls slow.
    pub fn delay(&self, call: Call, delay: Duration) {
        self.on(call, move || {
            std::thread::sleep(delay);
            Ok(())
        });
    }

    /// Makes these calls return an error.
    pub fn fail(&self, call: Call) {
        self.on(call, || Err(MachineError::user("planned")));
    }

    /// Makes these calls panic.
    pub fn panic(&self, call: Call) {
        self.on(call, || panic!("planned"));
    }

    /// Removes all hooks, delays, failures and panics.
    pub fn clear(&self) {
        self.lock().hooks.clear();
    }

    /// Blocks these calls until [`release`](Self::release), whatever their stop signal says.
    pub fn hang(&self, call: Call) {
        self.block(Some(call), false);
    }

    /// Blocks these calls until [`release`](Self::release), or until their stop signal is set.
    pub fn hold(&self, call: Call) {
        self.block(Some(call), true);
    }

    /// Lets the blocked calls, and later ones, continue.
    pub fn release(&self) {
        self.block(None, false);
    }

    /// Waits until a call is blocked.
    #[track_caller]
    pub fn wait_until_held(&self) {
        wait_for("a blocked call", || self.lock().blocked > 0);
    }

    /// The calls so far, without `Open` and `Sync`, which only some kinds of state machine get.
    pub fn calls(&self) -> Vec<Call> {
        self.lock().calls.iter().copied().filter(|call| !matches!(call, Call::Open | Call::Sync)).collect()
    }

    /// How often `call` has begun.
    pub fn count(&self, call: Call) -> usize {
        self.lock().calls.iter().filter(|made| **made == call).count()
    }

    /// Waits until `call` has begun this often.
    #[track_caller]
    pub fn wait_for(&self, call: Call, times: usize) {
        wait_for(&format!("{call:?}"), || self.count(call) >= times);
    }

    pub(crate) fn enter(&self, call: Call, stop: Option<&StopSignal>) -> Result<(), MachineError> {
        let mut shared = self.lock();
        shared.calls.push(call);
        if shared.blocks == Some(call) {
            let stop = stop.filter(|_| shared.is_interruptible);
            let is_stopped = || stop.is_some_and(StopSignal::is_set);
            // A stop signal wakes nobody, so it is polled.
            let interval = if stop.is_some() { Duration::from_millis(1) } else { crate::TIMEOUT };
            shared.blocked += 1;
            while shared.blocks == Some(call) && !is_stopped() {
                shared = self.0.1.wait_timeout(shared, interval).unwrap().0;
            }
            shared.blocked -= 1;
            shared.calls.push(if is_stopped() { Call::Interrupted } else { Call::Released });
        }
        let hooks: Vec<Hook> = shared.hooks.iter().filter(|hook| hook.0 == call).map(|hook| hook.1.clone()).collect();
        drop(shared);
        hooks.iter().try_for_each(|hook| hook())
    }

    fn block(&self, call: Option<Call>, is_interruptible: bool) {
        let mut shared = self.lock();
        (shared.blocks, shared.is_interruptible) = (call, is_interruptible);
        self.0.1.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.0.lock().unwrap()
    }
}

impl std::fmt::Debug for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Probe").finish_non_exhaustive()
    }
}
