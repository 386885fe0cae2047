//! The on-disk state machine: a [`Shard`] that each sync writes to one file. A kill loses the commands since the last
//! sync, which the log must then supply.

use crate::shard::{Command, Outcome, Query, Shard};
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, Postcard, ReplicaId, SavePart};
use longboat::{Split, SplitRefusal, StateMachine, StopSignal};
use parking_lot::RwLock;
use std::fs::{self, File};
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Result<T = ()> = std::result::Result<T, MachineError>;

/// The size of each part of a snapshot.
const PART_BYTES: u64 = 256 << 10;

pub(crate) struct DiskShard {
    dir: PathBuf,
    path: PathBuf,
    shard: Arc<RwLock<Shard>>,
    applied: Index,
}

/// The format of the file and of snapshots.
fn encode(applied: Index, shard: &Shard) -> Vec<u8> {
    [&applied.0.to_le_bytes()[..], &shard.encode()].concat()
}

impl DiskShard {
    pub(crate) fn new(dir: &Path, group: GroupId, replica: ReplicaId) -> Self {
        let path = dir.join(format!("{group}-{replica}"));
        Self { dir: dir.to_owned(), path, shard: Arc::default(), applied: Index::ZERO }
    }

    pub(crate) fn delete(&self) -> Result {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }

    fn load(&mut self, input: &mut dyn Read) -> Result {
        let mut applied = [0; 8];
        input.read_exact(&mut applied)?;
        self.shard = Arc::new(RwLock::new(Shard::decode(input)?));
        self.applied = Index(u64::from_le_bytes(applied));
        Ok(())
    }
}

impl DiskMachine for DiskShard {
    type Command = Postcard<Command>;
    type Output = Postcard<Outcome>;
    type Query = Postcard<Query>;
    type Answer = Postcard<Outcome>;
    type Reader = Arc<RwLock<Shard>>;
    type View = Cursor<Vec<u8>>;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index> {
        fs::create_dir_all(&self.dir)?;
        match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            file => self.load(&mut file?)?,
        }
        Ok(self.applied)
    }

    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.shard)
    }

    fn lookup(shard: &Self::Reader, query: Self::Query) -> Result<Self::Answer> {
        shard.read().lookup(query)
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Self::Command>, outputs: &mut Vec<Self::Output>) -> Result {
        let mut shard = self.shard.write();
        for (index, command) in commands {
            outputs.push(shard.apply(index, command)?);
            self.applied = index;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result {
        let next = self.path.with_extension("next");
        let mut file = File::create(&next)?;
        file.write_all(&encode(self.applied, &self.shard.read()))?;
        file.sync_data()?;
        fs::rename(next, &self.path)?;
        Ok(File::open(&self.dir)?.sync_all()?)
    }

    fn prepare(&mut self) -> Result<Self::View> {
        Ok(Cursor::new(encode(self.applied, &self.shard.read())))
    }

    fn save_part(view: &mut Self::View, out: &mut dyn Write) -> Result<SavePart> {
        io::copy(&mut view.take(PART_BYTES), out)?;
        Ok(if view.position() < view.get_ref().len() as u64 { SavePart::More } else { SavePart::Done })
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result {
        self.load(input)?;
        self.sync()
    }

    fn check_split(&self, split: &Split) -> std::result::Result<(), SplitRefusal> {
        self.shard.read().check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result {
        Ok(out.write_all(&encode(split.index(), &self.shard.read().child(split)))?)
    }

    fn apply_split(&mut self, split: &Split) -> Result {
        self.applied = split.index();
        self.shard.write().apply_split(split)
    }

    fn state_hash(&self) -> Option<u64> {
        self.shard.read().state_hash()
    }
}
