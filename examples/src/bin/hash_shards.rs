//! Counters in hash shards on the application's own storage: exactly-once commands, snapshots, a fourth host, and the
//! rollback of one shard. `docs/guide/hash-shards.md` explains each step.

#![forbid(unsafe_code)]

use longboat::{
    Commands, DiskMachine, Factory, GroupId, HostId, Index, InitOptions, MachineError, NodeHost, NodeHostConfig,
    OnDisk, OnlineRestoreOptions, OutputCodec, RebalanceOptions, SavePart, SnapshotOptions, SnapshotOutcome,
    StopSignal,
};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SHARDS: u64 = 8;
const FACTORY: &str = "counters";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The index of the last applied command, and the count of each key.
type State = (u64, BTreeMap<u64, u64>);

/// One shard. Its file stands in for your database, which must store the index and the data atomically.
struct Counters(PathBuf);
type Shard = OnDisk<Counters>;

fn load(path: &Path) -> io::Result<State> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(State::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

fn store(path: &Path, state: &State) -> io::Result<()> {
    let next = path.with_extension("next");
    fs::write(&next, serde_json::to_vec(state)?)?;
    File::open(&next)?.sync_data()?;
    fs::rename(next, path)
}

impl DiskMachine for Counters {
    /// The key to increment.
    type Command = u64;
    type Output = u64;
    type Query = u64;
    type Answer = u64;
    type Reader = PathBuf;
    type View = State;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index(load(&self.0)?.0))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let (mut applied, mut counts) = load(&self.0)?;
        for (index, key) in commands {
            applied = index.0;
            outputs.push(*counts.entry(key).and_modify(|count| *count += 1).or_insert(1));
        }
        Ok(store(&self.0, &(applied, counts))?)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(File::open(self.0.with_file_name(""))?.sync_all()?)
    }

    /// With this codec, the group remembers outputs, so that a client's retry is not applied twice.
    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn reader(&self) -> PathBuf {
        self.0.clone()
    }

    fn lookup(path: &PathBuf, key: u64) -> Result<u64, MachineError> {
        Ok(load(path)?.1.get(&key).copied().unwrap_or(0))
    }

    fn prepare(&mut self) -> Result<State, MachineError> {
        Ok(load(&self.0)?)
    }

    fn save_part(state: &mut State, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        serde_json::to_writer(out, state).map_err(io::Error::from)?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        store(&self.0, &serde_json::from_reader(input).map_err(io::Error::from)?)?;
        self.sync()
    }
}

/// The hash must never change. These keys are numbers, so they are their own hash.
fn shard_of(key: u64) -> GroupId {
    GroupId(1 + key % SHARDS)
}

/// Opens a host, and introduces it to the others. In production, their configuration has seeds instead.
fn open(dir: &Path, id: u64, others: &[NodeHost]) -> Result<NodeHost, Box<dyn Error>> {
    let storage = dir.join(format!("counters-{id}"));
    fs::create_dir_all(&storage)?;
    let path = move |group: GroupId| storage.join(group.to_string());
    let path_to_delete = path.clone();
    let factory = Factory::new(FACTORY, move |group, _| Ok(OnDisk(Counters(path(group)))));
    let factory = factory.on_delete(move |group, _| match fs::remove_file(path_to_delete(group)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    });
    let config = NodeHostConfig { data_dir: dir.join(format!("host-{id}")), host_id: HostId(id), ..Default::default() };
    let host = NodeHost::builder(config).factory(factory).open()?;
    host.serve_clients::<Shard>(FACTORY)?;
    for other in others {
        other.set_peer_address(HostId(id), host.local_address());
        host.set_peer_address(other.info().host, other.local_address());
    }
    Ok(host)
}

fn main() -> Result<(), Box<dyn Error>> {
    let (dir, mut hosts) = (tempfile::tempdir()?, Vec::new());
    for id in 1..=3 {
        hosts.push(open(dir.path(), id, &hosts)?);
    }
    let (cluster, client) = (hosts[0].cluster(), hosts[0].client::<Shard>(FACTORY)?);
    // Once per cluster. An operator would run `longboat cluster init --new`.
    cluster.init(InitOptions::default().new_cluster()).wait()?;
    // Safe at every start of every host.
    let shards = cluster.create_shards(FACTORY, (0..SHARDS).map(shard_of), 3, TIMEOUT).wait()?;
    println!("created {} shards", shards.created.len());

    let increment = |key| client.propose(shard_of(key), &key, TIMEOUT).wait();
    let count = |key| client.read(shard_of(key), &key, TIMEOUT).wait();
    for key in 0..100 {
        increment(key)?;
    }

    // A requested snapshot lets the replica compact its log. An export is a copy that belongs to you.
    let replica = hosts[0].replica(shard_of(42))?;
    replica.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    let outcome = replica.request_snapshot(SnapshotOptions::export_to(dir.path()), TIMEOUT)?.wait()?;
    let SnapshotOutcome::Exported { dir: export, .. } = outcome else {
        return Err(format!("nothing was exported: {outcome:?}").into());
    };
    println!("exported shard {}, in which key 42 is {}", shard_of(42), count(42)?);

    // The controller gives a new host its share by itself. This call waits until the new host has its share.
    hosts.push(open(dir.path(), 4, &hosts)?);
    cluster.rebalance(&RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait()?;
    println!("host 4 has {} replicas", hosts[3].replicas().len());

    println!("keys 42 and 43 are now {} and {}", increment(42)?, increment(43)?);
    let rollback = OnlineRestoreOptions::default().groups([shard_of(42)]).rollback(true);
    let report = cluster.restore(export, rollback).wait()?;
    println!("rolled shard {} back: they are {} and {}", report.groups[0].group, count(42)?, count(43)?);
    for host in hosts {
        host.close(TIMEOUT)?;
    }
    Ok(())
}
