//! Chooses the target of a disk fault by trying it on copies of the disk, so that it never hits unused data.

use crate::World;
use longboat_io::sim::SimDisk;
use longboat_logdb::SharedLog;
use longboat_raft::HostId;
use std::path::Path;

/// The number of power losses to try. A record that spans several sectors is torn by more than half of all power
/// losses.
const LOSSES_MAX: u64 = 8;
/// The most byte offsets to try corrupting. Many may be needed, since the store reads few bytes of a journal that is
/// mostly checkpointed.
const BYTES_MAX: usize = 2_000;

/// Finds a disk seed with which a power loss now tears the journal record being written. `None` if no write is in
/// flight or it cannot be torn.
pub(super) fn tearing(disk: &SimDisk) -> Option<u64> {
    disk.next_completion()?;
    (1..=LOSSES_MAX).find(|seed| {
        let copy = disk.fork();
        copy.reseed(*seed);
        copy.power_loss();
        has_torn_journal(&copy)
    })
}

/// Whether the last power loss left a partial journal record.
pub(super) fn has_torn_journal(disk: &SimDisk) -> bool {
    disk.torn_files().iter().any(|path| path.extension().is_some_and(|end| end == "seg"))
}

/// Corrupts a byte of the host's journal that its store needs.
pub(super) fn corrupt(world: &mut World, host: HostId) {
    assert!(world.stop_for_corruption(host), "host {host} may not lose anything");
    for _ in 0..BYTES_MAX {
        let (path, byte) = world.corruptible(host).expect("it has a journal");
        if is_needed(world, host, &path, byte) {
            return world.rot_at(host, &path, byte);
        }
    }
    panic!("the journal of host {host} has no live data to corrupt");
}

/// Whether corrupting this byte makes the store refuse to open or quarantine a group.
fn is_needed(world: &World, host: HostId, path: &Path, byte: usize) -> bool {
    let host = &world.hosts[host.0 as usize - 1];
    let copy = host.disk.fork();
    copy.damage(path, |bytes| bytes[byte] ^= crate::faults::data_loss::FLIPPED).expect("it is there");
    let opened = SharedLog::open(copy.process(), world.around.swarm.store(host.id, host.store_seed()));
    !opened.is_ok_and(|opened| opened.groups.iter().all(|state| state.quarantined.is_none()))
}
