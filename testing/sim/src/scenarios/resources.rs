//! Efficiency within a host: disk space against live data, file descriptors, and the pause of healthy groups.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use super::disk_full::command;
use longboat_engine::{AdminRequest, LogRequest};
use longboat_raft::GroupId;

const SEGMENT_BYTES: u64 = MIB;
const ENTRY_BYTES: u64 = MIB / 32;

/// A cluster of a single host, so that leadership cannot move away and hide that host's problems.
fn single_host(seed: u64, groups: u64) -> Cluster {
    Cluster::start(seed, groups, |swarm| {
        swarm.hosts = 1;
        swarm.groups.iter_mut().for_each(|(_, hosts)| hosts.truncate(1));
        (swarm.segment_bytes, swarm.ballast) = (SEGMENT_BYTES, 1000);
    })
}

/// The size of all files but snapshots, which are the only live data once the logs are compacted.
fn dead_bytes(cluster: &Cluster) -> u64 {
    let disk = &cluster.world.hosts[0].disk;
    let files = disk.files().into_iter().filter(|path| !path.starts_with("/data/snapshots"));
    files.map(|path| disk.contents(&path).expect("just listed").len() as u64).sum()
}

fn compact_all(cluster: &mut Cluster) {
    cluster.snapshot(LEADER);
    for group in cluster.groups() {
        let compact = |reply| AdminRequest::Log(LogRequest::Compact(None, reply));
        let request = cluster.replica(LEADER, group).request(cluster.deadline(), compact);
        assert_eq!(cluster.outcome(request).err(), None, "the compaction of group {group} failed");
    }
    cluster.pass(5 * SECOND);
}

/// After a requested compaction, empty logs take no more than the active segment, the preallocated ones and metadata.
pub fn compaction_frees_the_space_of_the_log() {
    // The first log fits in the journal; most of the second log has been checkpointed.
    for (seed, bytes) in [(1, 10 * MIB), (2, 40 * MIB)] {
        let mut cluster = single_host(seed, 4);
        for _ in 0..bytes / ENTRY_BYTES / 4 {
            cluster.write(&cluster.groups(), ENTRY_BYTES);
        }
        assert!(dead_bytes(&cluster) >= bytes, "the log was compacted early");
        compact_all(&mut cluster);
        let dead = dead_bytes(&cluster);
        cluster.finish(&[("KiB used by empty logs", dead >> 10, (4 * SEGMENT_BYTES) >> 10)]);
    }
}

/// The log repeatedly fills a volume that is smaller than the journal's limit. Each compaction frees most of it.
pub fn writes_resume_after_a_full_log_is_compacted() {
    let mut cluster = single_host(1, 4);
    let usable = 8 * SEGMENT_BYTES;
    let capacity = cluster.world.around.swarm.disk_reserve_bytes() + usable;
    cluster.world.hosts[0].disk.set_capacity(capacity);
    let mut least = usable;
    for _ in 0..3 {
        let writes = cluster.world.clients.outcomes.writes;
        while command(&cluster.world, LEADER, GroupId(1)).is_ok() {
            cluster.groups().into_iter().for_each(|group| cluster.propose(group, ENTRY_BYTES));
            cluster.pass(100 * MILLI);
        }
        least = least.min((cluster.world.clients.outcomes.writes - writes) * ENTRY_BYTES);
        compact_all(&mut cluster);
    }
    cluster.finish(&[("KiB without live data on a full disk", (usable - least) >> 10, (4 * SEGMENT_BYTES) >> 10)]);
}

/// Snapshots are requested for more groups than the process has descriptors. All succeed.
pub fn requested_snapshots_share_few_descriptors() {
    let mut cluster = single_host(1, 400);
    cluster.world.hosts[0].disk.set_handles_max(64);
    cluster.snapshot(LEADER);
    let millis = cluster.write(&cluster.groups(), 0);
    cluster.finish(&[("next write in ms", millis, 100)]);
}

/// One group applies batches of slow commands. The other groups of its apply worker keep their latency and leaders.
pub fn a_busy_group_does_not_pause_its_neighbours() {
    for (seed, commands, nanos) in [(1, 2000, MILLI), (2, 200, 10 * MILLI)] {
        let mut cluster = Cluster::start(seed, 6, |swarm| swarm.apply_nanos = [(GroupId(1), nanos)].into());
        let (groups, terms, mut pause) = (cluster.groups(), cluster.terms(), 0);
        for _ in 0..2 {
            (0..commands).for_each(|_| cluster.propose(groups[0], 0));
            pause = pause.max(cluster.longest_pause(&groups[1..]));
        }
        let measurements = [
            ("pause of other groups in ms", pause, 100),
            ("new terms", cluster.terms() - terms, 0),
            ("failed writes", cluster.world.clients.outcomes.errors, 0),
        ];
        cluster.finish(&measurements);
    }
}
