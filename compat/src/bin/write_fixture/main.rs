//! `write_fixture DIR` writes the stores and exports that `layout.rs`, `cluster.rs`, `catalog.rs`, `fileless.rs`,
//! `ranges.rs`, `refusal.rs`, `key_space.rs`, `write_merged.rs`, `pruned.rs` and `timeline.rs` describe.
//!
//! `scripts/compat.sh fixture COMMIT` compiles this directory inside a checkout of that commit, so it may use only
//! `std` and the public APIs of `longboat`, `longboat_ranges` and `longboat_examples::range`.
#![forbid(unsafe_code)]

mod catalog;
mod cluster;
mod fileless;
mod key_space;
mod layout;
mod machines;
mod pruned;
mod ranges;
mod refusal;
mod timeline;
mod write_catalog;
mod write_cluster;
mod write_key_space;
mod write_merged;
mod write_pruned;
mod write_ranges;
mod write_refusal;
mod write_timeline;

use layout::*;
use longboat::{
    ClientSession, GroupId, HostId, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart, SnapshotOptions, SnapshotOutcome,
};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Commands of [`ARCHIVED`] that the first incarnation writes: over two segments, leaving over one for the second.
const ARCHIVED_FIRST: u64 = 65;

fn main() -> Result {
    let root = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: write_fixture DIR")?);
    write_checkpointed(&root)?;
    let host = NodeHost::open(host_config(&root, 1))?;
    write_journal(&root, &host)?;
    // Hosts 1 and 2 get the finalized store version. Host 4 keeps the unfinalized one.
    host.finalize_upgrade()?;
    write_peers(&root, &host)?;
    host.close(TIMEOUT)?;
    import_exports(&root, 4)?;
    write_fileless(&root.join(fileless::DIR))?;
    write_cluster::write_cluster(&root)?;
    write_catalog::write_catalog(&root.join(catalog::DIR))?;
    write_ranges::write_ranges(&root.join(ranges::DIR))?;
    write_refusal::write_refusal(&root.join(refusal::DIR))?;
    write_key_space::write_key_space(&root.join(key_space::DIR))?;
    write_merged::write_merged(&root.join("merged"))?;
    write_pruned::write_pruned(&root.join(pruned::DIR))?;
    write_timeline::write_timeline(&root.join(timeline::DIR))
}

fn write_fileless(root: &Path) -> Result {
    fs::create_dir(root)?;
    let (host, group) = fileless::open(root, ReplicaStart::Bootstrap(sole_voter(1)))?;
    group.assert_commands(0);
    (0..fileless::COMMANDS).try_for_each(|n| group.write(n, ClientSession::noop()))?;
    wait_for("a compaction", || group.info().first_index.0 > 1);
    Ok(host.close(TIMEOUT)?)
}

/// With the smallest journal, every segment is checkpointed as soon as it is full.
fn write_checkpointed(root: &Path) -> Result {
    let host = NodeHost::open(NodeHostConfig { journal_bytes_max: 2 << 20, ..host_config(root, 1) })?;
    for id in MACHINES {
        let group = bootstrap(root, &host, id)?;
        write(root, &*group, IN_SNAPSHOT)?;
        group.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
        write(root, &*group, IN_ROWS)?;
        match group.request_snapshot(SnapshotOptions::export_to(root), TIMEOUT)?.wait()? {
            SnapshotOutcome::Exported { dir, .. } => fs::rename(dir, root.join(format!("export-{id}")))?,
            other => return Err(format!("group {id} was not exported: {other:?}").into()),
        }
    }
    write_removed(root, &host, REMOVED[0])?;
    let compacted = bootstrap(root, &host, COMPACTED)?;
    for n in 0..LARGE_COMMANDS {
        compacted.write(n, ClientSession::noop())?;
        compacted.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    }
    write(root, &*bootstrap(root, &host, ARCHIVED)?, 0..ARCHIVED_FIRST)?;
    wait_for("an archived segment", || host.info().log.archived_segments > 0);
    Ok(host.close(TIMEOUT)?)
}

/// With the default journal size, nothing is checkpointed.
fn write_journal(root: &Path, host: &NodeHost) -> Result {
    write(root, &*start(root, host, ARCHIVED, ReplicaStart::Restart)?, ARCHIVED_FIRST..LARGE_COMMANDS)?;
    for id in MACHINES {
        write(root, &*start(root, host, id, ReplicaStart::Restart)?, IN_JOURNAL)?;
    }
    write_removed(root, host, REMOVED[1])
}

/// Fills the `peers` file of host 1: host 3 loses its store, and host 2 restarts.
fn write_peers(root: &Path, host: &NodeHost) -> Result {
    let open = |id| NodeHost::open(host_config(root, id)).inspect(|peer| connect(host, peer));
    let group = start(root, host, REPLICATED, bootstrap_replicated())?;
    for _ in 0..2 {
        if root.join("host-3").exists() {
            fs::remove_dir_all(root.join("host-3"))?;
        }
        let peer = open(3)?;
        wait_for("the store ID of host 3", || host.peer_store(HostId(3)) == Some(peer.info().store));
        peer.close(TIMEOUT)?;
    }
    let peer = open(2)?;
    peer.start_witness(bootstrap_replicated(), group_config(REPLICATED, 2))?;
    write(root, &*group, 0..1)?;
    group.add_non_voting(ReplicaId(5), HostId(5), TIMEOUT)?.wait()?;
    peer.close(TIMEOUT)?;
    let copied = Command::new("cp").current_dir(root).args(["-R", "host-2", "host-2-backup"]).status()?;
    assert!(copied.success(), "cannot copy host-2: {copied}");
    let peer = open(2)?;
    peer.start_witness(ReplicaStart::Restart, group_config(REPLICATED, 2))?;
    write(root, &*group, 1..2)?;
    // Host 1 stores the new incarnation in the background.
    let incarnation = fs::read(root.join("host-2/openings"))?[32..40].to_vec();
    let is_stored = |peers: Vec<u8>| peers.windows(8).any(|bytes| bytes == incarnation);
    wait_for("the incarnation of host 2", || fs::read(root.join("host-1/peers")).is_ok_and(is_stored));
    Ok(peer.close(TIMEOUT)?)
}

fn write_removed(root: &Path, host: &NodeHost, id: u64) -> Result {
    write(root, &*bootstrap(root, host, id)?, 0..2)?;
    host.stop_replica(GroupId(id))?;
    Ok(host.remove_data(GroupId(id))?.wait()?)
}

fn bootstrap(root: &Path, host: &NodeHost, id: u64) -> Result<Box<dyn AnyGroup>> {
    Ok(start(root, host, id, ReplicaStart::Bootstrap(sole_voter(1)))?)
}

fn write(root: &Path, group: &dyn AnyGroup, commands: Range<u64>) -> Result {
    let id = group.id().0;
    group.assert_commands(commands.start);
    for n in commands.clone() {
        let mut session = ClientSession::noop();
        if n == commands.start && MACHINES.contains(&id) && !ON_DISK.contains(&id) {
            session = group.register()?;
            fs::write(root.join(format!("session-{id}-{n}")), session.id().0.to_string())?;
        }
        group.write(n, session)?;
    }
    Ok(())
}
