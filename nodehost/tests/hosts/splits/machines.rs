//! Counters over a range of keys, as each kind of state machine.

use longboat::*;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

pub(crate) const KEYS: u64 = 100;

/// The calls of a split at which a test can intervene.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Save,
    Drop,
}

/// What the state machines of one host share with the test.
#[derive(Debug, Default)]
pub(crate) struct Env {
    pub(crate) dir: PathBuf,
    /// The calls of `save_split`.
    pub(crate) saves: AtomicUsize,
    pub(crate) fails_at: Mutex<Option<Step>>,
    paused: Mutex<bool>,
    resumed: Condvar,
}

impl Env {
    pub(crate) fn in_dir(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { dir, ..Self::default() })
    }

    /// Makes `check_split` wait.
    pub(crate) fn pause(&self, paused: bool) {
        *self.paused.lock().unwrap() = paused;
        self.resumed.notify_all();
    }

    fn reach(&self, step: Step) -> Result<(), MachineError> {
        if *self.fails_at.lock().unwrap() == Some(step) { Err(MachineError::user("planned")) } else { Ok(()) }
    }
}

/// The counters of the keys `from..to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) counts: BTreeMap<u64, u64>,
    applied: u64,
}

impl Shard {
    fn encode(&self) -> Vec<u8> {
        let counts = self.counts.iter().flat_map(|(key, count)| [*key, *count]);
        [self.from, self.to, self.applied].into_iter().chain(counts).flat_map(u64::to_le_bytes).collect()
    }

    fn decode(bytes: &[u8]) -> Self {
        let words: Vec<u64> = bytes.chunks_exact(8).map(|word| u64::from_le_bytes(word.try_into().unwrap())).collect();
        let counts = words[3..].chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
        Self { from: words[0], to: words[1], applied: words[2], counts }
    }

    /// Removes and returns the keys from the split's argument on.
    fn split_off(&mut self, split: &Split) -> Self {
        let at = u64::from(split.argument()[0]);
        self.applied = split.index().0;
        Self { from: at, to: std::mem::replace(&mut self.to, at), counts: self.counts.split_off(&at), ..*self }
    }
}

/// A command increments a key and returns its count, or zero if another group owns the key.
#[derive(Debug)]
pub(crate) struct Counters {
    env: Arc<Env>,
    shard: Shard,
}

impl Counters {
    pub(crate) fn new(env: &Arc<Env>) -> Self {
        Self { env: Arc::clone(env), shard: Shard { from: 0, to: KEYS, counts: BTreeMap::new(), applied: 0 } }
    }
}

impl StateMachine for Counters {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Shard;

    fn apply(&mut self, index: Index, key: u64) -> Result<u64, MachineError> {
        self.shard.applied = index.0;
        if !(self.shard.from..self.shard.to).contains(&key) {
            return Ok(0);
        }
        Ok(*self.shard.counts.entry(key).and_modify(|count| *count += 1).or_insert(1))
    }

    fn lookup(&self, (): ()) -> Result<Shard, MachineError> {
        Ok(self.shard.clone())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.shard.encode())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        self.shard = Shard::decode(&bytes);
        Ok(())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        drop(self.env.resumed.wait_while(self.env.paused.lock().unwrap(), |paused| *paused).unwrap());
        match split.argument() {
            [at] if (self.shard.from + 1..self.shard.to).contains(&u64::from(*at)) => Ok(()),
            _ => Err(SplitRefusal::rejected("outside the range")),
        }
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        self.env.saves.fetch_add(1, Ordering::SeqCst);
        self.env.reach(Step::Save)?;
        Ok(out.write_all(&self.shard.clone().split_off(split).encode())?)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.env.reach(Step::Drop)?;
        self.shard.split_off(split);
        Ok(())
    }
}

pub(crate) struct Viewed(Counters);

impl ConcurrentMachine for Viewed {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Shard;
    type View = Shard;

    fn apply(&mut self, index: Index, key: u64) -> Result<u64, MachineError> {
        self.0.apply(index, key)
    }

    fn view(&self) -> Shard {
        self.0.shard.clone()
    }

    fn lookup(view: &Shard, (): ()) -> Result<Shard, MachineError> {
        Ok(view.clone())
    }

    fn save(view: &Shard, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&view.encode())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0.recover(input)
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.0.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        self.0.save_split(split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.0.apply_split(split)
    }
}

/// Rewrites its file after every change, so that a restart finds it ahead of the newest snapshot.
pub(crate) struct Filed {
    counters: Counters,
    path: PathBuf,
}

impl Filed {
    fn store(&self) -> Result<(), MachineError> {
        let next = self.path.with_extension("next");
        std::fs::write(&next, self.counters.shard.encode())?;
        Ok(std::fs::rename(next, &self.path)?)
    }
}

impl DiskMachine for Filed {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Shard;
    type Reader = PathBuf;
    type View = Shard;

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        match std::fs::read(&self.path) {
            Ok(bytes) => self.counters.shard = Shard::decode(&bytes),
            Err(_) => self.store()?,
        }
        Ok(Index(self.counters.shard.applied))
    }

    fn reader(&self) -> PathBuf {
        self.path.clone()
    }

    fn lookup(path: &PathBuf, (): ()) -> Result<Shard, MachineError> {
        Ok(Shard::decode(&std::fs::read(path)?))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        self.counters.apply_batch(commands, outputs)?;
        self.store()
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<Shard, MachineError> {
        Ok(self.counters.shard.clone())
    }

    fn save_part(view: &mut Shard, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(&view.encode())?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.counters.recover(input)?;
        self.store()
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.counters.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        self.counters.save_split(split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.counters.apply_split(split)?;
        self.store()
    }
}

/// One of the three machines.
pub(crate) trait Kind: Machine<Command = u64, Output = u64, Query = (), Answer = Shard> {
    fn build(env: &Arc<Env>, group: GroupId) -> Self;
}

impl Kind for Counters {
    fn build(env: &Arc<Env>, _: GroupId) -> Self {
        Self::new(env)
    }
}

impl Kind for Concurrent<Viewed> {
    fn build(env: &Arc<Env>, _: GroupId) -> Self {
        Self(Viewed(Counters::new(env)))
    }
}

impl Kind for OnDisk<Filed> {
    fn build(env: &Arc<Env>, group: GroupId) -> Self {
        Self(Filed { counters: Counters::new(env), path: env.dir.join(format!("shard-{group}")) })
    }
}
