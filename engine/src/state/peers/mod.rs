//! The peers that share groups with this host, and the hash sums of their delegated and quiesced members. Used by
//! the poller and all workers.
//!
//! Invariant: except during an update, a peer's sums match the workers' liveness indexes. They are maintained
//! incrementally and never recomputed.

pub mod fencing;
mod health;
pub mod incarnations;
pub mod leadership;
pub(crate) mod links;
pub mod recoveries;
pub mod timeline;

use crate::state::flow::append_queue::AppendQueue;
use crate::state::flow::catch_up::CatchUp;
use longboat_raft::{GroupId, HostId, Membership, ReplicaId};
use longboat_transport::wire::{DIGEST_BUCKETS, QuiescedGroup, QuiescedSum, Side, Starts};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Called when a peer becomes suspected (true) or reachable again (false).
pub type HostListener = Box<dyn Fn(HostId, bool) + Send + Sync>;

/// Sums of hashes, by bucket. Addition commutes, so workers update them without a lock.
#[derive(Debug)]
pub struct QuiesceSums {
    count: AtomicU64,
    /// The sum of all buckets. It is kept separately, because read checks must read it atomically.
    sum: AtomicU64,
    buckets: [AtomicU64; DIGEST_BUCKETS],
}

impl Default for QuiesceSums {
    fn default() -> Self {
        Self { count: AtomicU64::new(0), sum: AtomicU64::new(0), buckets: std::array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl QuiesceSums {
    pub(crate) fn add(&self, silent: &QuiescedGroup) {
        self.buckets[bucket_of(silent.group)].fetch_add(hash_of(silent), Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(hash_of(silent), Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, silent: &QuiescedGroup) {
        self.buckets[bucket_of(silent.group)].fetch_sub(hash_of(silent), Ordering::Relaxed);
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.sum.fetch_sub(hash_of(silent), Ordering::SeqCst);
    }

    /// The sum of each bucket.
    pub fn buckets(&self) -> [u64; DIGEST_BUCKETS] {
        std::array::from_fn(|at| self.buckets[at].load(Ordering::Relaxed))
    }

    /// The total over all buckets.
    pub fn total(&self) -> QuiescedSum {
        QuiescedSum { count: self.count.load(Ordering::Relaxed), sum: self.sum.load(Ordering::SeqCst) }
    }
}

/// The shared state for one peer.
#[derive(Debug)]
pub struct Peer {
    /// The host.
    pub host: HostId,
    /// The number of replicas on this host whose group has a member on the peer.
    pub shares: AtomicU64,
    /// Local leaders with a delegated or quiesced member on the peer.
    pub led: QuiesceSums,
    /// Delegated or quiesced local followers with their leader on the peer.
    pub followed: QuiesceSums,
    /// Nothing was received from the peer for an election timeout.
    pub suspected: AtomicBool,
    /// The suspicion applies to the groups with an election timeout up to this value, in nanoseconds. Zero if the peer
    /// is not suspected.
    silent_nanos: AtomicU64,
    /// Flow control for the appends to the peer.
    pub(crate) appends: Mutex<AppendQueue>,
    /// The committed entries that the peer's voters lack.
    pub(crate) catch_up: Mutex<CatchUp>,
    started: Mutex<Starts>,
    health: Mutex<health::PeerHealth>,
}

impl Peer {
    /// The peer's highest known start count. A stop notice with a lower count may be stale, regardless of arrival
    /// order.
    pub(crate) fn started(&self) -> Starts {
        *self.started.lock()
    }

    /// Records the count from a heartbeat or handshake, ignoring stale ones.
    pub(crate) fn note_started(&self, starts: Starts) {
        let mut started = self.started.lock();
        *started = starts.max(*started);
    }

    /// Resets the count after the peer has lost its data directory.
    pub(crate) fn forget_started(&self) {
        *self.started.lock() = Starts::default();
    }

    /// The sums of one side.
    pub fn sums(&self, side: Side) -> &QuiesceSums {
        match side {
            Side::Led => &self.led,
            Side::Followed => &self.followed,
        }
    }
}

/// The table of the other hosts.
#[derive(Default)]
pub struct PeerTable {
    peers: RwLock<BTreeMap<HostId, Arc<Peer>>>,
    /// The number of replicas per election timeout.
    timeouts: Mutex<BTreeMap<u64, usize>>,
    /// The shortest timeout, or 0. Written under the table's lock, read without it.
    shortest_nanos: AtomicU64,
    starts: AtomicU64,
    version: AtomicU64,
    /// Since when the log writer has had a write outstanding, in nanoseconds of the host's clock; 0 without one.
    pub writing_since: AtomicU64,
    /// The number of quiesced replicas.
    pub quiesced: AtomicU64,
    listener: OnceLock<HostListener>,
}

impl PeerTable {
    /// The hosts with a member of a group that runs here.
    pub fn sharing(&self) -> Vec<HostId> {
        self.peers.read().values().filter(|p| p.shares.load(Ordering::Relaxed) > 0).map(|p| p.host).collect()
    }

    /// Gets or creates a peer. There is one peer for each host that the memberships name.
    pub fn peer(&self, host: HostId) -> Arc<Peer> {
        if let Some(peer) = self.peers.read().get(&host) {
            return Arc::clone(peer);
        }
        let make = || {
            Arc::new(Peer {
                host,
                shares: AtomicU64::new(0),
                led: QuiesceSums::default(),
                followed: QuiesceSums::default(),
                suspected: AtomicBool::new(false),
                silent_nanos: AtomicU64::new(0),
                appends: Mutex::default(),
                catch_up: Mutex::default(),
                started: Mutex::default(),
                health: Mutex::default(),
            })
        };
        Arc::clone(self.peers.write().entry(host).or_insert_with(make))
    }

    /// Adjusts the number of quiesced replicas.
    pub(crate) fn count_quiesced(&self, change: i64) {
        if change != 0 {
            self.quiesced.fetch_add(change as u64, Ordering::Relaxed);
        }
    }

    /// All peers, in ID order.
    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.peers.read().values().cloned().collect()
    }

    /// Gets a peer without creating it.
    pub fn known(&self, host: HostId) -> Option<Arc<Peer>> {
        self.peers.read().get(&host).cloned()
    }

    /// Whether `host` is suspected.
    pub fn is_suspected(&self, host: HostId) -> bool {
        self.peers.read().get(&host).is_some_and(|p| p.suspected.load(Ordering::SeqCst))
    }

    /// Whether `host` is suspected by the groups with this election timeout.
    pub(crate) fn is_suspected_within(&self, host: HostId, timeout_nanos: u64) -> bool {
        self.peers.read().get(&host).is_some_and(|p| p.silent_nanos.load(Ordering::SeqCst) >= timeout_nanos)
    }

    /// The shortest election timeout of the groups that do not suspect `peer` yet.
    pub(crate) fn next_timeout(&self, peer: &Peer) -> Option<u64> {
        let silent_nanos = peer.silent_nanos.load(Ordering::SeqCst);
        self.timeouts.lock().keys().map(|timeout| timeout & !LAST_RESORT).filter(|nanos| *nanos > silent_nanos).min()
    }

    /// Makes the groups whose election timeout is at most `silent_nanos` suspect the peer too.
    pub(crate) fn extend_suspicion(&self, peer: &Peer, silent_nanos: u64) {
        peer.silent_nanos.store(silent_nanos, Ordering::SeqCst);
        self.version.fetch_add(1, Ordering::SeqCst);
    }

    /// The suspected hosts.
    pub fn suspected(&self) -> Vec<HostId> {
        let peers = self.peers.read();
        peers.values().filter(|p| p.suspected.load(Ordering::SeqCst)).map(|p| p.host).collect()
    }

    /// Sets or clears the suspicion of a peer. The version is raised afterwards, so a worker that sees the new version
    /// also sees the change.
    pub(crate) fn suspect(&self, peer: &Peer, suspected: bool) {
        peer.suspected.store(suspected, Ordering::SeqCst);
        peer.silent_nanos.store(0, Ordering::SeqCst);
        self.version.fetch_add(1, Ordering::SeqCst);
        if let Some(listener) = self.listener.get() {
            listener(peer.host, suspected);
        }
    }

    /// Changes whenever a suspicion does; starts at 0.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Sets the only listener for suspicion changes. It runs on the polling thread, and must be quick.
    pub fn listen(&self, listener: HostListener) {
        let _ = self.listener.set(listener);
    }

    pub(crate) fn replica_started(&self, own: HostId, membership: &Membership, election_timeout_nanos: u64) {
        self.count_start();
        let mut timeouts = self.timeouts.lock();
        *timeouts.entry(election_timeout_nanos).or_default() += 1;
        self.note_shortest(&timeouts);
        drop(timeouts);
        hosts_of(own, membership).iter().for_each(|host| self.share(*host, 1));
    }

    pub(crate) fn count_start(&self) {
        self.starts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn replica_stopped(&self, own: HostId, membership: &Membership, election_timeout_nanos: u64) {
        let mut timeouts = self.timeouts.lock();
        if let Some(count) = timeouts.get_mut(&election_timeout_nanos) {
            *count -= 1;
            if *count == 0 {
                timeouts.remove(&election_timeout_nanos);
            }
        }
        self.note_shortest(&timeouts);
        drop(timeouts);
        hosts_of(own, membership).iter().for_each(|host| self.share(*host, -1));
    }

    pub(crate) fn members_changed(&self, own: HostId, before: &Membership, after: &Membership) {
        let (before, after) = (hosts_of(own, before), hosts_of(own, after));
        after.difference(&before).for_each(|host| self.share(*host, 1));
        before.difference(&after).for_each(|host| self.share(*host, -1));
    }

    fn share(&self, host: HostId, more: i64) {
        self.peer(host).shares.fetch_add(more as u64, Ordering::Relaxed);
    }

    fn note_shortest(&self, timeouts: &BTreeMap<u64, usize>) {
        let shortest = timeouts.keys().next().map_or(0, |timeout| timeout & !LAST_RESORT);
        self.shortest_nanos.store(shortest, Ordering::Release);
    }

    /// The smallest election timeout of the running replicas.
    pub fn shortest_timeout(&self) -> Option<u64> {
        let shortest = self.shortest_nanos.load(Ordering::Acquire);
        (shortest > 0).then_some(shortest)
    }

    /// The number of replica starts in this incarnation of the host.
    pub fn starts(&self) -> u64 {
        self.starts.load(Ordering::Relaxed)
    }
}

impl std::fmt::Debug for PeerTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerTable").field("peers", &self.peers.read().len()).finish_non_exhaustive()
    }
}

/// A flag bit that makes an election timeout sort after all unflagged timeouts.
const LAST_RESORT: u64 = 1 << 63;

/// A replica's election timeout as the peer table counts it. The catalog's timeout counts only if no other group runs,
/// since it would make the host suspect its peers sooner than the application's groups allow.
pub(crate) fn counted_timeout(is_catalog: bool, timeout_nanos: u64) -> u64 {
    if is_catalog { timeout_nanos | LAST_RESORT } else { timeout_nanos }
}

/// The hosts of a group's members, excluding this host.
pub(crate) fn hosts_of(own: HostId, membership: &Membership) -> BTreeSet<HostId> {
    membership.hosts.values().map(|m| m.host).filter(|h| *h != own && !h.is_zero()).collect()
}

/// The bucket of a group: the same at every host.
pub(crate) fn bucket_of(group: GroupId) -> usize {
    (mixed(group.0) >> 58) as usize
}

/// Hashes everything that two hosts must agree on about a quiesced group.
pub(crate) fn hash_of(silent: &QuiescedGroup) -> u64 {
    let QuiescedGroup { group, epoch, member, term, leader, lagging } = *silent;
    let ReplicaId(member) = member;
    let words = [group.0, epoch.0, member, term.0, leader.0, u64::from(lagging)];
    words.iter().fold(0x6C6F_6E67_626F_6174, |hash, word| mixed(hash ^ word).rotate_left(23))
}

/// Splitmix64's finalizer.
const fn mixed(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9E37_79B9_7F4A_7C15);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{GroupEpoch, Member, Term};

    fn silent(group: u64) -> QuiescedGroup {
        QuiescedGroup {
            group: GroupId(group),
            epoch: GroupEpoch(1),
            member: ReplicaId(2),
            term: Term(3),
            leader: ReplicaId(1),
            lagging: false,
        }
    }

    #[test]
    fn sums_depend_only_on_the_current_set_of_replicas() {
        let (one, other) = (QuiesceSums::default(), QuiesceSums::default());
        (1..100).for_each(|g| one.add(&silent(g)));
        (1..200).rev().for_each(|g| other.add(&silent(g)));
        assert_ne!(one.total(), other.total());
        (100..200).for_each(|g| other.remove(&silent(g)));
        assert_eq!((one.total(), one.buckets()), (other.total(), other.buckets()));
        assert_eq!(one.total().count, 99);
    }

    #[test]
    fn hash_covers_every_field_that_hosts_can_disagree_on() {
        let base = silent(1);
        let others = [
            QuiescedGroup { group: GroupId(2), ..base },
            QuiescedGroup { epoch: GroupEpoch(2), ..base },
            QuiescedGroup { member: ReplicaId(3), ..base },
            QuiescedGroup { term: Term(4), ..base },
            QuiescedGroup { leader: ReplicaId(3), ..base },
            QuiescedGroup { lagging: true, ..base },
        ];
        assert!(others.iter().all(|o| hash_of(o) != hash_of(&base)));
    }

    #[test]
    fn groups_spread_over_the_buckets() {
        let mut counts = [0; DIGEST_BUCKETS];
        (0..6400).for_each(|g| counts[bucket_of(GroupId(g))] += 1);
        assert!(counts.iter().all(|n| (50..150).contains(n)), "{counts:?}");
    }

    #[test]
    fn shares_and_timeouts_follow_the_replicas() {
        let members = |hosts: &[u64]| {
            let member = |h: &u64| (ReplicaId(*h), Member { host: HostId(*h), ..Member::default() });
            Membership::from_voters(hosts.iter().map(member))
        };
        let table = PeerTable::default();
        let shares = |h: u64| table.known(HostId(h)).map_or(0, |p| p.shares.load(Ordering::Relaxed));
        table.replica_started(HostId(1), &members(&[1, 2, 3]), 100);
        table.replica_started(HostId(1), &members(&[1, 2]), 50);
        assert_eq!((shares(1), shares(2), shares(3)), (0, 2, 1));
        assert_eq!((table.shortest_timeout(), table.starts()), (Some(50), 2));
        table.members_changed(HostId(1), &members(&[1, 2, 3]), &members(&[1, 3, 4]));
        assert_eq!((shares(2), shares(3), shares(4)), (1, 1, 1));
        table.replica_stopped(HostId(1), &members(&[1, 2]), 50);
        assert_eq!((shares(2), table.shortest_timeout()), (0, Some(100)));
    }
}
