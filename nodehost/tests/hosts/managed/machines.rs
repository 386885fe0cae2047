//! A list of values as a concurrent and as an on-disk state machine.

use longboat::*;
use std::io::{self, Read, Write};
use std::path::PathBuf;

fn words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect()
}

fn read_all(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes).map(|_| bytes)
}

#[derive(Default)]
pub(super) struct ViewedList(Vec<u8>);

impl ConcurrentMachine for ViewedList {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = Vec<u64>;
    type View = Vec<u8>;

    fn apply(&mut self, _: Index, value: u64) -> Result<(), MachineError> {
        self.0.extend(value.to_le_bytes());
        Ok(())
    }

    fn view(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn lookup(view: &Vec<u8>, (): ()) -> Result<Vec<u64>, MachineError> {
        Ok(words(view))
    }

    fn save(view: &Vec<u8>, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(view)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0 = read_all(input)?;
        Ok(())
    }
}

/// A file of (index, value) pairs.
pub(super) struct FileList(pub(super) PathBuf);

impl FileList {
    pub(super) fn delete(&self) -> Result<(), MachineError> {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        std::fs::File::options().create(true).append(true).open(&self.0)?.write_all(bytes)
    }
}

impl DiskMachine for FileList {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = Vec<u64>;
    type Reader = PathBuf;
    type View = Vec<u8>;

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        self.append(&[])?;
        Ok(Index(words(&std::fs::read(&self.0)?).chunks(2).last().map_or(0, |pair| pair[0])))
    }

    fn reader(&self) -> PathBuf {
        self.0.clone()
    }

    fn lookup(path: &PathBuf, (): ()) -> Result<Vec<u64>, MachineError> {
        Ok(words(&std::fs::read(path)?).into_iter().skip(1).step_by(2).collect())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<()>) -> Result<(), MachineError> {
        for (index, value) in commands {
            self.append(&[index.0.to_le_bytes(), value.to_le_bytes()].concat())?;
            outputs.push(());
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<Vec<u8>, MachineError> {
        Ok(std::fs::read(&self.0)?)
    }

    fn save_part(view: &mut Vec<u8>, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(view)?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        Ok(std::fs::write(&self.0, read_all(input)?)?)
    }
}
