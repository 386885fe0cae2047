//! One state machine of each kind. Their state is a text with one line per applied command.

use longboat::{
    Commands, ConcurrentMachine, DiskMachine, Index, MachineError, OutputCodec, RecoveredFiles, SavePart,
    SnapshotFiles, StateMachine, StopSignal,
};
use std::fs;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

type Result<T> = std::result::Result<T, MachineError>;

/// Appends a checksum of `command` to `state` and returns the number of commands applied so far.
pub(crate) fn record(state: &mut String, command: &str) -> u64 {
    let sum = command.bytes().fold(0u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    state.push_str(&format!("a command with checksum {sum:08x}\n"));
    state.lines().count() as u64
}

/// Exclusive access. Its snapshots carry a second copy of the state as an attached file.
pub(crate) struct Exclusive {
    state: String,
    attachment: PathBuf,
}

impl Exclusive {
    pub(crate) fn new(attachment: PathBuf) -> Self {
        Self { state: String::new(), attachment }
    }
}

impl StateMachine for Exclusive {
    type Command = String;
    type Output = u64;
    type Query = ();
    type Answer = String;

    fn apply(&mut self, _: Index, command: String) -> Result<u64> {
        Ok(record(&mut self.state, &command))
    }
    fn lookup(&self, (): ()) -> Result<String> {
        Ok(self.state.clone())
    }
    fn save(&self, out: &mut dyn Write) -> Result<()> {
        Ok(out.write_all(self.state.as_bytes())?)
    }
    fn save_files(&self, files: &mut SnapshotFiles) -> Result<()> {
        fs::write(&self.attachment, &self.state)?;
        files.add(7, &self.attachment, b"copy")
    }
    fn recover(&mut self, input: &mut dyn Read) -> Result<()> {
        self.state = io::read_to_string(input)?;
        Ok(())
    }
    fn recover_files(&mut self, files: &RecoveredFiles) -> Result<()> {
        let file = files.find(7).expect("every snapshot has the attached file");
        assert_eq!((file.metadata(), &fs::read_to_string(file.path())?), (&b"copy"[..], &self.state));
        Ok(())
    }
    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }
}

/// Concurrent lookups.
#[derive(Default)]
pub(crate) struct Viewed(String);

impl ConcurrentMachine for Viewed {
    type Command = String;
    type Output = u64;
    type Query = ();
    type Answer = String;
    type View = String;

    fn apply(&mut self, _: Index, command: String) -> Result<u64> {
        Ok(record(&mut self.0, &command))
    }
    fn view(&self) -> String {
        self.0.clone()
    }
    fn lookup(view: &String, (): ()) -> Result<String> {
        Ok(view.clone())
    }
    fn save(view: &String, out: &mut dyn Write) -> Result<()> {
        Ok(out.write_all(view.as_bytes())?)
    }
    fn recover(&mut self, input: &mut dyn Read) -> Result<()> {
        self.0 = io::read_to_string(input)?;
        Ok(())
    }
    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }
}

/// On disk: one file with the applied index on its first line, then the state.
pub(crate) struct Stored {
    path: PathBuf,
    applied: Index,
    state: Arc<Mutex<String>>,
}

impl Stored {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, applied: Index(0), state: Arc::default() }
    }
}

impl DiskMachine for Stored {
    type Command = String;
    type Output = u64;
    type Query = ();
    type Answer = String;
    type Reader = Arc<Mutex<String>>;
    type View = String;

    fn open(&mut self, _: &StopSignal) -> Result<Index> {
        if self.path.exists() {
            self.recover(&mut fs::File::open(&self.path)?)?;
        }
        Ok(self.applied)
    }
    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.state)
    }
    fn lookup(state: &Self::Reader, (): ()) -> Result<String> {
        Ok(state.lock().expect("not poisoned").clone())
    }
    fn apply_batch(&mut self, commands: &mut Commands<'_, String>, outputs: &mut Vec<u64>) -> Result<()> {
        for (index, command) in commands {
            outputs.push(record(&mut self.state.lock().expect("not poisoned"), &command));
            self.applied = index;
        }
        Ok(())
    }
    fn sync(&mut self) -> Result<()> {
        let text = self.prepare()?;
        Ok(fs::write(&self.path, text)?)
    }
    fn prepare(&mut self) -> Result<String> {
        Ok(format!("{}\n{}", self.applied.0, Self::lookup(&self.state, ())?))
    }
    fn save_part(view: &mut String, out: &mut dyn Write) -> Result<SavePart> {
        out.write_all(view.as_bytes())?;
        Ok(SavePart::Done)
    }
    fn recover(&mut self, input: &mut dyn Read) -> Result<()> {
        let text = io::read_to_string(input)?;
        let (applied, state) = text.split_once('\n').expect("the first line is the index");
        self.applied = Index(applied.parse().expect("the first line is the index"));
        *self.state.lock().expect("not poisoned") = state.to_owned();
        self.sync()
    }
}
