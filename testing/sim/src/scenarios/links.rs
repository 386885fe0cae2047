//! Efficiency on lossless links with a finite rate and delay: bytes sent against bytes needed, and time against the
//! link's capacity. Bytes are counted on the wire, with all headers and heartbeats.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::env::network::Streams;
use longboat_raft::{GroupId, HostId};

const FOLLOWER: HostId = HostId(3);
const SENT: &str = "bytes sent in % of needed";
const SENT_PERCENT_MAX: u64 = 120;

/// Limits the rate from the leader's host to `host`, and resets the link's byte count.
fn limit(cluster: &Cluster, host: HostId, bytes_per_s: u64) {
    cluster.world.around.network.set_bandwidth(LEADER, host, bytes_per_s);
}

/// The bytes sent to [`FOLLOWER`] as a percentage of `needed`, including duplicates that are still queued.
fn sent_percent(cluster: &mut Cluster, needed: u64) -> u64 {
    cluster.pass(10 * SECOND);
    100 * cluster.world.around.network.bytes_carried(LEADER, FOLLOWER) / needed
}

/// Entries whose transit outlasts several heartbeats are not resent, and delay other groups by at most one transit.
pub fn large_entries_cross_a_slow_link_once() {
    for (seed, bytes, rate) in [(1, 4 * MIB - 64, 6 * MIB), (2, MIB, MIB / 2)] {
        let mut cluster = Cluster::start(seed, 4, |swarm| swarm.segment_bytes = 20 * MIB);
        [HostId(2), FOLLOWER].into_iter().for_each(|host| limit(&cluster, host, rate));
        let (groups, terms, mut pause) = (cluster.groups(), cluster.terms(), 0);
        for _ in 0..3 {
            cluster.propose(groups[0], bytes);
            pause = pause.max(cluster.longest_pause(&groups[1..]));
        }
        cluster.catch_up();
        let measurements = [
            (SENT, sent_percent(&mut cluster, 3 * bytes), SENT_PERCENT_MAX),
            ("pause of other groups in ms", pause, 1200 * bytes / rate),
            ("new terms", cluster.terms() - terms, 0),
            ("failed writes", cluster.world.clients.outcomes.errors, 0),
        ];
        cluster.finish(&measurements);
    }
}

/// A host that missed entries of many groups, or many of one group, receives them once, at 80 % of the link's rate.
pub fn a_returning_host_catches_up_at_the_rate_of_its_link() {
    // The simulated network delivers each socket write in one piece, so the socket window must far exceed the
    // bandwidth-delay product.
    for (seed, groups, rate, delay, window_bytes) in
        [(1, 100, 6 * MIB, MILLI, 128 << 10), (2, 1, 2 * MIB, 20 * MILLI, 1 << 20)]
    {
        let mut cluster = Cluster::start(seed, groups, |swarm| {
            swarm.network.latency_nanos = delay;
            swarm.streams = Some(Streams { window_bytes, garble_permille: 0 });
        });
        let (needed, entry) = (25 * MIB, MIB / 16);
        cluster.stop(FOLLOWER);
        for _ in 0..needed / entry / groups {
            cluster.write(&cluster.groups(), entry);
        }
        cluster.pass(10 * SECOND);
        limit(&cluster, FOLLOWER, rate);
        cluster.restart(FOLLOWER);
        measure_catch_up(cluster, needed, rate * 8 / 10);
    }
}

/// Measures from the moment at which data flows, which excludes reconnecting.
fn measure_catch_up(mut cluster: Cluster, needed: u64, rate_min: u64) {
    cluster.wait("data flows", |w| w.around.network.bytes_carried(LEADER, FOLLOWER) > MIB / 32);
    let millis = cluster.catch_up();
    let sent = sent_percent(&mut cluster, needed);
    cluster.finish(&[(SENT, sent, SENT_PERCENT_MAX), ("duration in ms", millis, 1000 * needed / rate_min)]);
}

fn transfer_snapshot(bytes: u64, rate: u64, round_trip_nanos: u64, window_bytes: u64) {
    let mut cluster = Cluster::start(1, 1, |swarm| {
        swarm.ballast = bytes as usize;
        swarm.network.latency_nanos = round_trip_nanos / 2;
        swarm.streams = Some(Streams { window_bytes: window_bytes as usize, garble_permille: 0 });
    });
    cluster.stop(FOLLOWER);
    cluster.pass(SECOND);
    cluster.write(&[GroupId(1)], 0);
    cluster.pass(10 * SECOND);
    cluster.snapshot(LEADER);
    limit(&cluster, FOLLOWER, rate);
    cluster.restart(FOLLOWER);
    measure_catch_up(cluster, bytes, rate * 7 / 10);
}

/// A snapshot uses 70 % of a link with a large bandwidth-delay product.
pub fn a_snapshot_fills_a_link_with_a_long_round_trip() {
    transfer_snapshot(96 * MIB, 32 * MIB, 150 * MILLI, 8 * MIB);
}

/// No snapshot chunk is resent, although each takes seconds to cross the link.
pub fn a_snapshot_crosses_a_slow_link_once() {
    transfer_snapshot(3 * MIB, MIB / 8, 20 * MILLI, MIB / 32);
}

/// A relay stops forwarding on a host's connections without closing them, but accepts new ones.
pub fn hung_connections_are_replaced() {
    for (seed, idle_nanos) in [(1, 0), (2, 10 * SECOND)] {
        let mut cluster = Cluster::start(seed, 3, |_| {});
        cluster.pass(idle_nanos);
        cluster.world.around.network.hang(FOLLOWER);
        let millis = cluster.write(&cluster.groups(), 0) + cluster.catch_up();
        // Three election timeouts to redial, and one to replicate.
        let millis_max = 4 * cluster.world.around.swarm.election_timeout_nanos / MILLI;
        cluster.finish(&[("outage in ms", millis, millis_max)]);
    }
}

/// A follower that cannot store entries is not sent the same ones over and over.
pub fn entries_are_not_resent_to_a_full_follower() {
    let mut cluster = Cluster::start(1, 4, |_| {});
    cluster.world.hosts[2].fill_disk(MIB);
    for _ in 0..20 {
        cluster.write(&cluster.groups(), 0);
        cluster.pass(100 * MILLI);
        // Fill the disk again, as if another process took whatever space the host frees.
        cluster.world.hosts[2].fill_disk(MIB);
    }
    limit(&cluster, FOLLOWER, 12 * MIB);
    cluster.write(&cluster.groups(), MIB / 4);
    let sent = sent_percent(&mut cluster, MIB);
    cluster.world.hosts[2].lift_disk_limits();
    cluster.catch_up();
    cluster.finish(&[(SENT, sent, SENT_PERCENT_MAX)]);
}
