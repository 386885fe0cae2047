//! A key-value store with an on-disk state machine backed by RocksDB: one host, one group.
//!
//! The process can be killed at any time without losing an acknowledged command or applying a command twice. Each
//! command of `load` increments a new key, so a value of 2 would reveal a duplicate.

#![forbid(unsafe_code)]

use bytes::Bytes;
use clap::{Parser, Subcommand};
use longboat::{
    Group, GroupConfig, GroupId, HostId, NodeHost, NodeHostConfig, OnDisk, ReplicaId, ReplicaStart, SnapshotOptions,
};
use longboat_examples::disk::{Change, DiskKv, Done, Question, Shown};
use std::collections::VecDeque;
use std::error::Error;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// A single-host key-value store with an on-disk state machine.
#[derive(Debug, Parser)]
struct Options {
    /// Directory for the log, the snapshots and the state.
    #[arg(long)]
    data: PathBuf,
    /// Applied entries between snapshots, each of which compacts the log.
    #[arg(long, default_value_t = 1_000)]
    snapshot_entries: u64,
    /// Log entries to retain before a snapshot.
    #[arg(long, default_value_t = 100)]
    compaction_overhead: u64,
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Set a key.
    Set {
        /// The key.
        key: String,
        /// The key's new value.
        value: String,
    },
    /// Print a key's value.
    Get {
        /// The key.
        key: String,
    },
    /// Print all keys and values.
    Dump,
    /// Export a snapshot of the whole state to a directory.
    Export {
        /// An existing directory.
        to: PathBuf,
    },
    /// Increment the keys FROM, FROM + 1, ... until killed, printing each key once it is acknowledged.
    Load {
        /// The first key.
        from: u64,
    },
}

const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of in-flight commands during `load`.
const WINDOW: usize = 64;

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Unlike `eprintln!`, this does not panic if the stream is closed.
            let _ = writeln!(std::io::stderr(), "disk_kv: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let host = NodeHost::open(NodeHostConfig {
        data_dir: options.data.join("host"),
        host_id: HostId(1),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 64 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    })?;
    let config = GroupConfig {
        group: GroupId(1),
        replica: ReplicaId(1),
        election_timeout_ms: 100,
        heartbeat_interval_ms: 20,
        snapshot_entries: options.snapshot_entries,
        compaction_overhead: options.compaction_overhead,
        ..GroupConfig::default()
    };
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let state = DiskKv::new(options.data.join("state"));
    let group = host.start_replica(members, config, || OnDisk(state))?;
    carry_out(&group, &options.task)?;
    drop(group);
    Ok(host.close(TIMEOUT)?)
}

fn carry_out(group: &Group<OnDisk<DiskKv>>, task: &Task) -> Result<(), Box<dyn Error>> {
    let key = |key: &str| Bytes::copy_from_slice(key.as_bytes());
    match task {
        Task::Set { key: name, value } => {
            group.propose(Change::Set(key(name), key(value)), TIMEOUT)?.wait()?;
        }
        Task::Get { key: name } => {
            if let Shown::Value(Some(value)) = group.read(Question::Get(key(name)), TIMEOUT)?.wait()? {
                writeln!(std::io::stdout(), "{}", String::from_utf8_lossy(&value))?;
            }
        }
        Task::Dump => {
            if let Shown::All(all) = group.read(Question::All, TIMEOUT)?.wait()? {
                let mut out = std::io::stdout().lock();
                for (key, value) in all {
                    writeln!(out, "{} {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))?;
                }
            }
        }
        Task::Export { to } => {
            let outcome = group.request_snapshot(SnapshotOptions::export_to(to), TIMEOUT)?.wait()?;
            writeln!(std::io::stdout(), "{outcome:?}")?;
        }
        Task::Load { from } => load(group, *from)?,
    }
    Ok(())
}

/// Runs until the process is killed or a command fails.
fn load(group: &Group<OnDisk<DiskKv>>, from: u64) -> Result<(), Box<dyn Error>> {
    let mut open = VecDeque::new();
    let mut out = std::io::stdout().lock();
    // Keep commands in flight, so that they overlap with snapshots and kills.
    for n in from.. {
        open.push_back((n, group.propose(Change::Add(Bytes::from(n.to_string())), TIMEOUT)?));
        if open.len() >= WINDOW
            && let Some((n, pending)) = open.pop_front()
        {
            if pending.wait()? != Done::Number(1) {
                return Err(format!("key {n} already existed; start from an unused key").into());
            }
            writeln!(out, "{n}")?;
            out.flush()?;
        }
    }
    unreachable!("the key range is unbounded")
}
