//! A state machine of each kind that records its calls, and can be held in one of them.

use crate::cluster::{PATIENCE, until};
use longboat::*;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Apply,
    Lookup,
    Save,
    Recover,
    Close,
    /// A held call has seen its stop signal.
    Interrupted,
    /// A held call was released.
    Released,
}

/// The command that fails.
pub(crate) const POISON: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(crate) struct Probe {
    calls: Mutex<Vec<Call>>,
    held: Mutex<Option<Call>>,
    on_close: Option<fn() -> MachineError>,
}

impl Probe {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    pub(crate) fn failing_close(error: fn() -> MachineError) -> Arc<Self> {
        Arc::new(Self { on_close: Some(error), ..Self::default() })
    }

    /// Holds these calls until they are released or their stop signal is set.
    pub(crate) fn hold(&self, call: Call) {
        *self.held.lock().unwrap() = Some(call);
    }

    pub(crate) fn release(&self) {
        *self.held.lock().unwrap() = None;
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.calls.lock().unwrap().clone()
    }

    pub(crate) fn count(&self, call: Call) -> usize {
        self.calls().into_iter().filter(|&made| made == call).count()
    }

    pub(crate) fn wait_for(&self, call: Call, times: usize) {
        until(&format!("{call:?}"), || (self.count(call) >= times).then_some(()));
    }

    fn enter(&self, call: Call, stop: &StopSignal) {
        let is_held = || *self.held.lock().unwrap() == Some(call);
        let (was_held, start) = (is_held(), Instant::now());
        self.calls.lock().unwrap().push(call);
        if was_held {
            while is_held() && !stop.is_set() && start.elapsed() < 2 * PATIENCE {
                std::thread::sleep(Duration::from_millis(1));
            }
            self.calls.lock().unwrap().push(if stop.is_set() { Call::Interrupted } else { Call::Released });
        }
    }
}

/// Sums its commands. As an on-disk state machine it starts with empty storage.
#[derive(Clone, Debug)]
pub(crate) struct Sum {
    probe: Arc<Probe>,
    sum: u64,
}

pub(crate) trait Probed: Machine<Command = u64, Output = u64, Query = (), Answer = u64> {
    fn with(probe: &Arc<Probe>) -> Self;
}

impl Probed for Sum {
    fn with(probe: &Arc<Probe>) -> Self {
        Self { probe: Arc::clone(probe), sum: 0 }
    }
}

impl Probed for Concurrent<Sum> {
    fn with(probe: &Arc<Probe>) -> Self {
        Self(Sum::with(probe))
    }
}

impl Probed for OnDisk<Sum> {
    fn with(probe: &Arc<Probe>) -> Self {
        Self(Sum::with(probe))
    }
}

impl Sum {
    fn add(&mut self, value: u64) -> Result<u64, MachineError> {
        self.probe.enter(Call::Apply, &StopSignal::default());
        if value == POISON {
            return Err(MachineError::user("poisoned"));
        }
        self.sum += value;
        Ok(self.sum)
    }

    fn get(&self) -> Result<u64, MachineError> {
        self.probe.enter(Call::Lookup, &StopSignal::default());
        Ok(self.sum)
    }

    /// Reports success when it is interrupted, although it has written nothing.
    fn write(&self, out: &mut dyn Write, stop: &StopSignal) -> Result<(), MachineError> {
        self.probe.enter(Call::Save, stop);
        if stop.is_set() { Ok(()) } else { Ok(out.write_all(&self.sum.to_le_bytes())?) }
    }

    fn read(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.probe.enter(Call::Recover, stop);
        if stop.is_set() {
            return Err(MachineError::user("interrupted"));
        }
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.sum = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn finish(&self) -> Result<(), MachineError> {
        self.probe.enter(Call::Close, &StopSignal::default());
        self.probe.on_close.map_or(Ok(()), |error| Err(error()))
    }
}

impl StateMachine for Sum {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, value: u64) -> Result<u64, MachineError> {
        self.add(value)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        self.get()
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        self.write(out, &StopSignal::default())
    }

    fn save_with_stop_signal(&self, out: &mut dyn Write, stop: &StopSignal) -> Result<(), MachineError> {
        self.write(out, stop)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.read(input, &StopSignal::default())
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.read(input, stop)
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.finish()
    }
}

impl ConcurrentMachine for Sum {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;
    type View = Self;

    fn apply(&mut self, _: Index, value: u64) -> Result<u64, MachineError> {
        self.add(value)
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn lookup(view: &Self, (): ()) -> Result<u64, MachineError> {
        view.get()
    }

    fn save(view: &Self, out: &mut dyn Write) -> Result<(), MachineError> {
        view.write(out, &StopSignal::default())
    }

    fn save_with_stop_signal(view: &Self, out: &mut dyn Write, stop: &StopSignal) -> Result<(), MachineError> {
        view.write(out, stop)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.read(input, &StopSignal::default())
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.read(input, stop)
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.finish()
    }
}

impl DiskMachine for Sum {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;
    type Reader = Self;
    type View = Self;

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    /// Does not follow later commands, which no test reads.
    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(reader: &Self, (): ()) -> Result<u64, MachineError> {
        reader.get()
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        for (_, value) in commands {
            outputs.push(self.add(value)?);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<Self, MachineError> {
        Ok(self.clone())
    }

    fn save_part(view: &mut Self, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        Self::save_part_with_stop_signal(view, out, &StopSignal::default())
    }

    fn save_part_with_stop_signal(
        view: &mut Self,
        out: &mut dyn Write,
        stop: &StopSignal,
    ) -> Result<SavePart, MachineError> {
        view.write(out, stop).map(|()| SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.read(input, &StopSignal::default())
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.read(input, stop)
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.finish()
    }
}
