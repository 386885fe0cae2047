//! Many groups on several workers replicate over one link with a finite rate, in simulated time.

use crate::count::Count;
use crate::single_host::{SingleHost, spec, voters};
use crate::three_hosts::{Frame, ThreeHosts};
use bytes::Bytes;
use longboat_engine::{GroupShared, ReplicaConfig, Worker};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{GroupId, HostId, ProposeOptions, ReplicaId, Time};
use longboat_transport::Lane;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The link's rate, in bytes per millisecond.
const RATE: usize = 4 << 10;
/// The most bytes that the window may queue on the link: 100 ms, one append, and a margin for estimation error.
const QUEUE_BYTES: usize = 160 * RATE;

/// The bulk lane from host 1 to host 3.
#[derive(Default)]
struct Link {
    /// Each queued frame, with the total bytes that the link had accepted once the frame was added.
    queue: VecDeque<(usize, Frame)>,
    accepted: usize,
    carried: usize,
    is_down: bool,
    /// Drop every nth large frame; 0 drops none.
    drop_every: usize,
    large_frames: usize,
}

impl Link {
    fn send(&mut self, frame: Frame) -> Option<Frame> {
        if frame.to != HostId(3) {
            return Some(frame);
        }
        let is_large = frame.bytes.len() > 16 << 10;
        self.large_frames += usize::from(is_large);
        if self.is_down || (is_large && self.large_frames.checked_rem(self.drop_every) == Some(0)) {
            return None;
        }
        if frame.lane != Lane::Bulk {
            return Some(frame);
        }
        self.accepted += frame.bytes.len();
        self.queue.push_back((self.accepted, frame.clone()));
        // Address the original to a nonexistent host, so that the sender sees a success but nothing arrives early.
        Some(Frame { to: HostId(9), ..frame })
    }
}

struct Group {
    leader: Arc<GroupShared>,
    proposed: usize,
    /// The commands that host 3 has applied.
    applied: Arc<AtomicUsize>,
}

struct Cluster {
    three: ThreeHosts,
    link: Arc<Mutex<Link>>,
    groups: Vec<Group>,
    needed: usize,
    millis: usize,
}

impl Cluster {
    fn new(groups: u64) -> Self {
        let mut three = ThreeHosts::down(3, |_| {});
        three.engine = |config| (config.step_workers, config.log_cache_bytes_max) = (3, 64 << 10);
        three.disks = (1..=3).map(|seed| SimDisk::new(seed, SimDiskConfig::default())).collect();
        three.bootstrap();
        let mut start = |group, id| {
            let applied = Arc::new(AtomicUsize::new(0));
            let config =
                ReplicaConfig { group: GroupId(group), preferred: Some(ReplicaId(1)), ..SingleHost::config(id) };
            let count = Arc::clone(&applied);
            let spec = spec(config, voters(3), Count::new(move |_: Bytes| _ = count.fetch_add(1, Ordering::Relaxed)));
            (three.one(id).host.starter.start(vec![spec]).unwrap().remove(0), applied)
        };
        let group = |group| {
            let [(leader, _), _, (_, applied)] = [1, 2, 3].map(|id| start(group, id));
            Group { leader, proposed: 0, applied }
        };
        let groups = (100..100 + groups).map(group).collect();
        let link = Arc::new(Mutex::new(Link::default()));
        let shared = Arc::clone(&link);
        three.wires.filter(move |frame| shared.lock().send(frame));
        let mut c = Self { three, link, groups, needed: 0, millis: 0 };
        c.until(|c| c.groups.iter().all(|group| group.leader.leader().is_some_and(|(_, id)| id == ReplicaId(1))));
        c.pass(50);
        c
    }

    fn pass(&mut self, millis: usize) {
        for _ in 0..millis {
            self.millis += 1;
            self.three.pass(1);
            for worker in self.three.hosts.iter_mut().flatten().flat_map(|one| &mut one.host.steps) {
                worker.run_round(self.three.clock.now());
            }
            let link = &mut *self.link.lock();
            link.carried = link.accepted.min(link.carried + RATE);
            while link.queue.front().is_some_and(|(end, _)| *end <= link.carried) {
                self.three.wires.inject(link.queue.pop_front().unwrap().1);
            }
        }
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            assert!(self.millis < 30_000, "no progress; sent {} of {} bytes", self.link.lock().accepted, self.needed);
            self.pass(1);
        }
    }

    fn propose(&mut self, group: usize, bytes: usize) {
        let (group, command) = (&mut self.groups[group], std::iter::once(Bytes::from(vec![7; bytes])));
        group.leader.enqueue::<Count<Bytes>>(command, ProposeOptions::default(), Time(u64::MAX)).unwrap();
        group.proposed += 1;
        self.needed += bytes;
    }

    /// Proposes to every group but the first.
    fn load(&mut self, commands: usize, bytes: usize) {
        for _ in 0..commands {
            (1..self.groups.len()).for_each(|group| self.propose(group, bytes));
            self.pass(2);
        }
    }

    fn has_caught_up(&self, group: usize) -> bool {
        self.groups[group].applied.load(Ordering::Relaxed) == self.groups[group].proposed
    }

    /// Writes commands of `bytes` to the first group until all groups have caught up. Returns the most bytes that
    /// crossed the link during one write, ignoring the first write, during which the link is not yet measured.
    fn finish(&mut self, bytes: usize) -> usize {
        let mut waits = Vec::new();
        while waits.len() < 2 || !(0..self.groups.len()).all(|group| self.has_caught_up(group)) {
            let before = self.link.lock().carried;
            self.propose(0, bytes);
            self.until(|c| c.has_caught_up(0));
            waits.push(self.link.lock().carried - before);
        }
        self.three.check();
        waits.into_iter().skip(1).max().unwrap()
    }

    fn assert_sent_once(&self) {
        let sent = self.link.lock().accepted;
        assert!(sent <= self.needed * 21 / 20, "sent {sent} bytes for {}", self.needed);
    }

    fn assert_link_used(&self, since: usize) {
        let capacity = (self.millis - since) * RATE;
        assert!(self.needed >= capacity * 8 / 10, "{} bytes took the time of {capacity}", self.needed);
    }
}

#[test]
fn large_commands_delay_another_group_by_one_entry() {
    const ENTRY_BYTES: usize = 900 << 10;
    let mut c = Cluster::new(5);
    let begun = c.millis;
    c.load(2, ENTRY_BYTES);
    let waited = c.finish(10);
    c.assert_sent_once();
    c.assert_link_used(begun);
    assert!(waited <= ENTRY_BYTES + QUEUE_BYTES, "waited for {waited} bytes");
}

#[test]
fn catch_up_fills_the_link_without_starving_other_groups() {
    for other_bytes in [10, 20 << 10] {
        let mut c = Cluster::new(25);
        c.link.lock().is_down = true;
        c.load(8, 32 << 10);
        c.pass(200);
        c.link.lock().is_down = false;
        let begun = c.millis;
        c.pass(200);
        let waited = c.finish(other_bytes);
        c.assert_sent_once();
        c.assert_link_used(begun);
        // A paced write waits for its turn, and each other group may send as many bytes before it.
        assert!(waited <= QUEUE_BYTES + 25 * other_bytes, "waited for {waited} bytes");
    }
}

#[test]
fn only_the_frames_that_the_transport_dropped_are_sent_again() {
    let mut c = Cluster::new(3);
    c.three.wires.says_what_is_lost(true);
    c.link.lock().drop_every = 4;
    c.load(30, 64 << 10);
    c.finish(10);
    c.assert_sent_once();
}

#[test]
fn frames_that_vanish_do_not_close_the_window() {
    let mut c = Cluster::new(9);
    c.link.lock().drop_every = 1;
    c.load(4, 100 << 10);
    c.pass(500);
    assert!(!c.has_caught_up(1));
    c.link.lock().drop_every = 5;
    c.finish(20 << 10);
}

#[test]
fn a_replica_that_stops_on_either_host_frees_the_window() {
    for host in [1, 3] {
        let mut c = Cluster::new(2);
        c.load(2, 900 << 10);
        assert!(c.three.one(host).host.starter.stop(c.groups.pop().unwrap().leader.group));
        c.finish(100 << 10);
    }
}
