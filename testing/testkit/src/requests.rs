//! Requests to one replica.

use crate::{TIMEOUT, bootstrap, until};
use longboat::*;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout of an attempt that may be repeated. A request can be lost with its connection.
const ATTEMPT: Duration = Duration::from_secs(2);

/// Starts a group whose only member is on `host`, with the default settings.
#[track_caller]
pub fn start_alone<M: Machine>(host: &NodeHost, group: u64, machine: M) -> Group<M> {
    let id = host.info().host.0;
    let config = GroupConfig { group: GroupId(group), replica: ReplicaId(id), ..GroupConfig::default() };
    host.start_replica(bootstrap([id]), config, || machine).unwrap()
}

/// Applies a command exactly once, and returns its output. Panics if the outcome is unknown.
#[track_caller]
pub fn put<M: Machine<Command = u64>>(group: &Group<M>, value: u64) -> M::Output {
    until("a proposal", || match group.propose(value, TIMEOUT).unwrap().wait() {
        Err(error) if error.may_have_applied() => panic!("proposal of {value}: {error}"),
        outcome => outcome.ok(),
    })
}

/// Applies a batch of commands in one attempt.
#[track_caller]
pub fn put_batch<M: Machine<Command = u64>>(group: &Group<M>, values: impl IntoIterator<Item = u64>) {
    let outcomes = group.propose_batch(Vec::from_iter(values), TIMEOUT).unwrap().wait();
    assert_eq!(outcomes.into_iter().find_map(Result::err), None);
}

/// Applies a command at least once.
#[track_caller]
pub fn write<M: Machine<Command = u64>>(group: &Group<M>, value: u64) {
    until("a write", || group.propose(value, ATTEMPT).ok()?.wait().ok());
}

/// Repeats a linearizable read until it succeeds.
#[track_caller]
pub fn read<M: Machine<Query = ()>>(group: &Group<M>) -> M::Answer {
    until("a read", || group.read((), ATTEMPT).ok()?.wait().ok())
}

/// Performs a linearizable read that must succeed at the first attempt.
#[track_caller]
pub fn read_once<M: Machine<Query = ()>>(group: &Group<M>) -> M::Answer {
    group.read((), TIMEOUT).unwrap().wait().unwrap()
}

/// Saves a snapshot, and returns its index.
#[track_caller]
pub fn snapshot(replica: &Replica) -> Index {
    match replica.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait() {
        Ok(SnapshotOutcome::Saved { index }) => index,
        other => panic!("expected a saved snapshot, got {other:?}"),
    }
}

/// Exports a snapshot into `dir`, and returns the export's directory.
#[track_caller]
pub fn export(replica: &Replica, dir: impl AsRef<Path>) -> PathBuf {
    match replica.request_snapshot(SnapshotOptions::export_to(dir.as_ref()), TIMEOUT).unwrap().wait() {
        Ok(SnapshotOutcome::Exported { dir, .. }) => dir,
        other => panic!("expected an export, got {other:?}"),
    }
}
