//! A ledger as each kind of state machine, correct or with one bug.

use longboat::testing::{Random, Storage};
use longboat::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

const FORMAT: StateFormat = StateFormat::new(1);
const ACCOUNTS: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Bug {
    None,
    /// `apply` reads a value that is not in the command.
    Nondeterministic,
    /// `apply_batch` charges a fee per batch.
    BatchDependent,
    ApplyPanics,
    /// `save` omits `deposits`.
    FieldNotSaved,
    SaveFails,
    /// `recover` keeps accounts that the snapshot lacks.
    RecoverMerges,
    /// A view shows later commands.
    LiveView,
    /// The index and the data are in two files, each replaced atomically.
    IndexApart,
    /// The index is written only by `sync` and on close.
    IndexOnSync,
    SyncDoesNothing,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Command {
    Deposit(u64, u64),
    Close(u64),
}

#[derive(Debug)]
pub(super) enum Query {
    Balance(u64),
    Deposits,
}

pub(super) fn command(random: &mut Random) -> Postcard<Command> {
    let account = random.below(ACCOUNTS);
    Postcard(if random.chance(70) { Command::Deposit(account, random.below(100)) } else { Command::Close(account) })
}

pub(super) fn query(random: &mut Random) -> Query {
    if random.chance(20) { Query::Deposits } else { Query::Balance(random.below(ACCOUNTS)) }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    balances: BTreeMap<u64, u64>,
    deposits: u64,
}

impl Ledger {
    fn apply(&mut self, Postcard(command): Postcard<Command>, bug: Bug) -> u64 {
        static CLOCK: AtomicU64 = AtomicU64::new(0);
        match command {
            Command::Deposit(account, amount) => {
                assert!(bug != Bug::ApplyPanics || amount < 90, "amount too large");
                let bonus = if bug == Bug::Nondeterministic { CLOCK.fetch_add(1, Ordering::Relaxed) } else { 0 };
                self.deposits += 1;
                let balance = self.balances.entry(account).or_default();
                *balance += amount + bonus;
                *balance
            }
            Command::Close(account) => self.balances.remove(&account).unwrap_or(0),
        }
    }

    fn lookup(&self, query: Query) -> u64 {
        match query {
            Query::Balance(account) => self.balances.get(&account).copied().unwrap_or(0),
            Query::Deposits => self.deposits,
        }
    }
}

pub(super) struct Exclusive(Ledger, Bug);

impl Exclusive {
    pub(super) fn new(bug: Bug) -> Self {
        Self(Ledger::default(), bug)
    }
}

impl StateMachine for Exclusive {
    type Command = Postcard<Command>;
    type Output = u64;
    type Query = Query;
    type Answer = u64;

    fn apply(&mut self, _: Index, command: Self::Command) -> Result<u64, MachineError> {
        Ok(self.0.apply(command, self.1))
    }
    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Self::Command>,
        outputs: &mut Vec<u64>,
    ) -> Result<(), MachineError> {
        self.0.deposits += u64::from(self.1 == Bug::BatchDependent);
        outputs.extend(commands.map(|(_, command)| self.0.apply(command, self.1)));
        Ok(())
    }
    fn lookup(&self, query: Query) -> Result<u64, MachineError> {
        Ok(self.0.lookup(query))
    }
    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        match self.1 {
            Bug::FieldNotSaved => Ok(FORMAT.save(&Ledger { deposits: 0, ..self.0.clone() }, out)?),
            Bug::SaveFails => Err(MachineError::user("not implemented")),
            _ => Ok(FORMAT.save(&self.0, out)?),
        }
    }
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let old = std::mem::replace(&mut self.0, FORMAT.recover(input)?);
        if self.1 == Bug::RecoverMerges {
            self.0.balances = old.balances.into_iter().chain(self.0.balances.clone()).collect();
        }
        Ok(())
    }
    fn state_hash(&self) -> Option<u64> {
        Some(self.0.deposits)
    }
}

pub(super) struct Viewed(Arc<Mutex<Ledger>>, Bug);

impl Viewed {
    pub(super) fn new(bug: Bug) -> Concurrent<Self> {
        Concurrent(Self(Arc::default(), bug))
    }
}

impl ConcurrentMachine for Viewed {
    type Command = Postcard<Command>;
    type Output = u64;
    type Query = Query;
    type Answer = u64;
    type View = Arc<Mutex<Ledger>>;

    fn apply(&mut self, _: Index, command: Self::Command) -> Result<u64, MachineError> {
        Ok(self.0.lock().unwrap().apply(command, self.1))
    }
    fn view(&self) -> Self::View {
        if self.1 == Bug::LiveView { self.0.clone() } else { Arc::new(Mutex::new(self.0.lock().unwrap().clone())) }
    }
    fn lookup(view: &Self::View, query: Query) -> Result<u64, MachineError> {
        Ok(view.lock().unwrap().lookup(query))
    }
    fn save(view: &Self::View, out: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(FORMAT.save(&*view.lock().unwrap(), out)?)
    }
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.0 = Arc::new(Mutex::new(FORMAT.recover(input)?));
        Ok(())
    }
}

/// Rewrites its whole state after each batch.
pub(super) struct Stored {
    files: Arc<dyn FileSystem>,
    dir: PathBuf,
    lock: Option<Box<dyn Send + Sync>>,
    index: Index,
    ledger: Arc<Mutex<Ledger>>,
    bug: Bug,
}

impl Stored {
    pub(super) fn simulated(storage: &Storage, bug: Bug) -> OnDisk<Self> {
        Self::new(storage.file_system(), storage.simulated_dir(), bug)
    }

    pub(super) fn real(storage: &Storage, bug: Bug) -> OnDisk<Self> {
        Self::new(Arc::new(OsFileSystem::default()), &storage.real_dir(), bug)
    }

    fn new(files: Arc<dyn FileSystem>, dir: &Path, bug: Bug) -> OnDisk<Self> {
        OnDisk(Self { files, dir: dir.to_owned(), lock: None, index: Index::ZERO, ledger: Arc::default(), bug })
    }

    fn read<T: serde::de::DeserializeOwned + Default>(&self, name: &str) -> Result<T, MachineError> {
        let file = match self.files.open(&self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(T::default()),
            file => file?,
        };
        let mut bytes = vec![0; file.size()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(FORMAT.recover(&mut &bytes[..])?)
    }

    /// Atomic, and durable once the directory is synced.
    fn replace(&self, name: &str, value: &impl Serialize) -> Result<(), MachineError> {
        let (temporary, mut bytes) = (self.dir.join("new"), Vec::new());
        FORMAT.save(value, &mut bytes)?;
        if self.files.exists(&temporary)? {
            self.files.remove_file(&temporary)?;
        }
        let mut file = self.files.create(&temporary)?;
        file.write_all_at(&bytes, 0)?;
        file.sync()?;
        Ok(self.files.rename(&temporary, &self.dir.join(name))?)
    }

    fn store(&self) -> Result<(), MachineError> {
        self.replace("state", &(self.index, &*self.ledger.lock().unwrap()))?;
        if self.bug == Bug::IndexApart { self.replace("index", &self.index) } else { Ok(()) }
    }
}

impl DiskMachine for Stored {
    type Command = Postcard<Command>;
    type Output = u64;
    type Query = Query;
    type Answer = u64;
    type Reader = Arc<Mutex<Ledger>>;
    type View = (Index, Ledger);

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        // Fails if the previous instance is still alive.
        self.lock = Some(self.files.lock_dir(&self.dir)?);
        (self.index, *self.ledger.lock().unwrap()) = self.read("state")?;
        if matches!(self.bug, Bug::IndexApart | Bug::IndexOnSync) {
            self.index = self.read("index")?;
        }
        Ok(self.index)
    }
    fn reader(&self) -> Self::Reader {
        self.ledger.clone()
    }
    fn lookup(reader: &Self::Reader, query: Query) -> Result<u64, MachineError> {
        Ok(reader.lock().unwrap().lookup(query))
    }
    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Self::Command>,
        outputs: &mut Vec<u64>,
    ) -> Result<(), MachineError> {
        for (index, command) in commands {
            outputs.push(self.ledger.lock().unwrap().apply(command, self.bug));
            self.index = index;
        }
        self.store()
    }
    fn sync(&mut self) -> Result<(), MachineError> {
        if self.bug == Bug::IndexOnSync {
            self.replace("index", &self.index)?;
        }
        if self.bug != Bug::SyncDoesNothing {
            self.files.sync_dir(&self.dir)?;
        }
        Ok(())
    }
    fn prepare(&mut self) -> Result<Self::View, MachineError> {
        Ok((self.index, self.ledger.lock().unwrap().clone()))
    }
    fn save_part(view: &mut Self::View, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        FORMAT.save(view, out)?;
        Ok(SavePart::Done)
    }
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        (self.index, *self.ledger.lock().unwrap()) = FORMAT.recover(input)?;
        self.store()?;
        self.sync()
    }
    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.sync()
    }
}
