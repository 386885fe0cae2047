//! A list of numbers as each kind of state machine.

use crate::machine::List;
use longboat::*;
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::sync::Arc;

/// An on-disk state machine's applied index and values, which outlive its host.
pub(super) type Disk = Arc<Mutex<(u64, Vec<u64>)>>;

pub(super) trait Kind: 'static {
    type Machine: Machine<Command = u64, Query = (), Answer = Vec<u64>>;

    fn new(disk: &Disk) -> Self::Machine;
}

fn write(values: &[u64], out: &mut dyn Write) -> Result<(), MachineError> {
    Ok(values.iter().try_for_each(|value| out.write_all(&value.to_le_bytes()))?)
}

fn read(input: &mut dyn Read) -> Result<Vec<u64>, MachineError> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    Ok(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

pub(super) struct Plain;

impl Kind for Plain {
    type Machine = List;

    fn new(_disk: &Disk) -> List {
        List::default()
    }
}

pub(super) struct Viewed(Vec<u64>);

impl Kind for Viewed {
    type Machine = Concurrent<Self>;

    fn new(_disk: &Disk) -> Concurrent<Self> {
        Concurrent(Self(Vec::new()))
    }
}

impl ConcurrentMachine for Viewed {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = Vec<u64>;
    type View = Vec<u64>;

    fn apply(&mut self, _index: Index, value: u64) -> Result<(), MachineError> {
        self.0.push(value);
        Ok(())
    }

    fn view(&self) -> Vec<u64> {
        self.0.clone()
    }

    fn lookup(view: &Vec<u64>, (): ()) -> Result<Vec<u64>, MachineError> {
        Ok(view.clone())
    }

    fn save(view: &Vec<u64>, out: &mut dyn Write) -> Result<(), MachineError> {
        write(view, out)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        read(input).map(|values| self.0 = values)
    }

    fn session_results() -> Option<OutputCodec<()>> {
        Some(OutputCodec::new())
    }
}

pub(super) struct Shelved(Disk);

impl Kind for Shelved {
    type Machine = OnDisk<Self>;

    fn new(disk: &Disk) -> OnDisk<Self> {
        OnDisk(Self(Arc::clone(disk)))
    }
}

impl DiskMachine for Shelved {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = Vec<u64>;
    type Reader = Disk;
    type View = (u64, Vec<u64>);

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index(self.0.lock().0))
    }

    fn reader(&self) -> Disk {
        Arc::clone(&self.0)
    }

    fn lookup(disk: &Disk, (): ()) -> Result<Vec<u64>, MachineError> {
        Ok(disk.lock().1.clone())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<()>) -> Result<(), MachineError> {
        let mut disk = self.0.lock();
        for (index, value) in commands {
            disk.0 = index.0;
            disk.1.push(value);
            outputs.push(());
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<Self::View, MachineError> {
        Ok(self.0.lock().clone())
    }

    fn save_part((applied, values): &mut Self::View, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        write(&[*applied], out)?;
        write(values, out).map(|()| SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut values = read(input)?;
        *self.0.lock() = (values.remove(0), values);
        Ok(())
    }
}
