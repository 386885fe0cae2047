//! A counter that keeps its own state in a file. After a restart, Longboat applies only the commands that the file
//! lacks.

#![forbid(unsafe_code)]

use longboat::{
    Commands, DiskMachine, GroupConfig, GroupId, HostId, Index, MachineError, NodeHost, NodeHostConfig, OnDisk,
    ReplicaId, ReplicaStart, SavePart, StopSignal,
};
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The index of the last applied command and the total, as they are stored.
type State = [[u8; 8]; 2];

struct Counter {
    dir: PathBuf,
}

fn load(dir: &Path) -> io::Result<State> {
    let mut state = State::default();
    match File::open(dir.join("counter")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        file => file?.read_exact(state.as_flattened_mut())?,
    }
    Ok(state)
}

/// The rename is atomic, so neither a lookup nor a restart sees a total without its index.
fn store(dir: &Path, state: State) -> io::Result<()> {
    let mut file = File::create(dir.join("next"))?;
    file.write_all(state.as_flattened())?;
    file.sync_data()?;
    fs::rename(dir.join("next"), dir.join("counter"))
}

impl DiskMachine for Counter {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;
    type Reader = PathBuf;
    type View = State;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        let [index, total] = load(&self.dir)?.map(u64::from_le_bytes);
        println!("the file holds {total}");
        Ok(Index(index))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let [mut applied, mut total] = load(&self.dir)?.map(u64::from_le_bytes);
        for (index, add) in commands {
            println!("applying +{add}");
            (applied, total) = (index.0, total.wrapping_add(add));
            outputs.push(total);
        }
        Ok(store(&self.dir, [applied, total].map(u64::to_le_bytes))?)
    }

    /// Until `sync` makes the rename durable, Longboat keeps the commands in its log.
    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(File::open(&self.dir)?.sync_all()?)
    }

    fn reader(&self) -> PathBuf {
        self.dir.clone()
    }

    fn lookup(dir: &PathBuf, _query: ()) -> Result<u64, MachineError> {
        Ok(u64::from_le_bytes(load(dir)?[1]))
    }

    // The other three methods copy the state to a new follower or to an export.
    fn prepare(&mut self) -> Result<State, MachineError> {
        Ok(load(&self.dir)?)
    }

    fn save_part(state: &mut State, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(state.as_flattened())?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut state = State::default();
        input.read_exact(state.as_flattened_mut())?;
        store(&self.dir, state)?;
        self.sync()
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    for add in [40, 2] {
        let data_dir = dir.path().join("host-1");
        let host = NodeHost::open(NodeHostConfig { data_dir, host_id: HostId(1), ..Default::default() })?;
        let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
        let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..Default::default() };
        let group = host.start_replica(members, config, || OnDisk(Counter { dir: dir.path().to_owned() }))?;
        group.propose(add, TIMEOUT)?.wait()?;
        println!("the counter is {}", group.read((), TIMEOUT)?.wait()?);
        host.close(TIMEOUT)?;
    }
    Ok(())
}
