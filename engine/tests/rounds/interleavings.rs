//! Random interleavings of requests, applies, aborts, compactions, partitions, crashes, restarts and installs.
//! Acknowledged writes must survive, refused writes must not appear, replicas must converge, every request must
//! complete once, and the counters must match the reported outcomes.

use crate::disk_list::{DiskList, Storage};
use crate::fixtures::data_disk;
use crate::list::List;
use crate::single_host::MILLI;
use crate::three_hosts::{ThreeHosts, write};
use longboat_engine::{AdminRequest, Compacted, LogRequest, SnapshotOptions, SnapshotOutcome, Start, Worker};
use longboat_io::{Clock, SharedDisk};
use longboat_raft::{Index, ProposeOptions, Rng, Time};
use longboat_rsm::snapshot::verify_export;
use longboat_rsm::{OnDisk, Pending, RequestError};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tempfile::TempDir;

/// The number of seeds, and of steps per seed.
const SEEDS: u64 = 10;
const STEPS: usize = 400;
/// The timeout of a proposal or compaction request.
const TIMEOUT_NANOS: u64 = 2_000 * MILLI;
/// The time allowed for a healed group to converge.
const CONVERGENCE_MS: u64 = 20_000;

/// The pending requests and the results of a host's current incarnation.
#[derive(Default)]
struct Incarnation {
    proposals: Vec<(u64, Pending<usize>)>,
    snapshots: Vec<Pending<SnapshotOutcome>>,
    compactions: Vec<Pending<Compacted>>,
    /// The number of snapshots reported as saved.
    saved: u64,
}

/// The outcomes of the proposed values.
#[derive(Default)]
struct Values {
    next: u64,
    acknowledged: BTreeSet<u64>,
    /// The values whose outcome is unknown.
    open: BTreeSet<u64>,
}

impl Values {
    /// Does not check the order, because a forwarded proposal may be overtaken.
    fn check(&self, found: &[u64], context: &str) {
        let set: BTreeSet<u64> = found.iter().copied().collect();
        assert_eq!(set.len(), found.len(), "{context}: a value was applied twice: {found:?}");
        let lost: Vec<_> = self.acknowledged.difference(&set).collect();
        assert!(lost.is_empty(), "{context}: {lost:?} were acknowledged but lost");
        let refused: Vec<_> = set.iter().filter(|v| !self.acknowledged.contains(v) && !self.open.contains(v)).collect();
        assert!(refused.is_empty(), "{context}: {refused:?} were refused but applied");
    }

    /// Records a proposal's result.
    fn ended(&mut self, value: u64, result: Result<usize, RequestError>) {
        match result {
            Ok(_) => {
                self.open.remove(&value);
                self.acknowledged.insert(value);
            }
            Err(error) if !error.may_have_applied() => {
                self.open.remove(&value);
            }
            Err(_) => {}
        }
    }
}

struct Simulation {
    three: ThreeHosts,
    rng: Rng,
    context: String,
    values: Values,
    incarnations: Vec<Incarnation>,
    /// The directory and storage of each crashed host, by position.
    left: Vec<Option<(TempDir, Storage)>>,
    /// The newest snapshot that each host has reported in any incarnation.
    newest: Vec<Index>,
    exports: u64,
    installs: u64,
}

impl Simulation {
    fn new(seed: u64, hosts: u64) -> Self {
        let (kept, in_memory) = (1 + seed % 3, !seed.is_multiple_of(2));
        let mut three = ThreeHosts::down(
            hosts,
            match kept {
                1 => |config| (config.snapshots_kept, config.compaction_overhead) = (1, 0),
                2 => |config| (config.snapshots_kept, config.compaction_overhead) = (2, 3),
                _ => |config| (config.snapshots_kept, config.compaction_overhead) = (3, 3),
            },
        );
        three.in_memory = in_memory;
        three.disks = (0..hosts).map(|host| data_disk(seed << 8 | host)).collect();
        three.bootstrap();
        three.leader();
        Self {
            three,
            rng: Rng::new(seed),
            context: format!("seed {seed}, {hosts} hosts"),
            values: Values::default(),
            incarnations: (0..hosts).map(|_| Incarnation::default()).collect(),
            left: (0..hosts).map(|_| None).collect(),
            newest: vec![Index::ZERO; hosts as usize],
            exports: 0,
            installs: 0,
        }
    }

    fn is_up(&self, id: u64) -> bool {
        self.three.hosts[id as usize - 1].is_some()
    }

    /// Performs one random action on a random host.
    fn act(&mut self) {
        let id = 1 + self.rng.below(self.three.hosts.len() as u64);
        if !self.is_up(id) {
            return match self.rng.below(12) {
                0 => self.restart(id),
                _ => self.three.pass(1),
            };
        }
        match self.rng.below(30) {
            0..5 => self.propose(id),
            5 => self.ask(id, SnapshotOptions::default()),
            6 => {
                let kept = self.rng.below(9);
                self.ask(id, SnapshotOptions::default().with_compaction_overhead(kept));
            }
            7 => {
                let applied = self.three.one(id).shared.published.applied().0;
                let index = Index(self.rng.below(applied + 3));
                self.ask(id, SnapshotOptions::default().with_compaction_index(index));
            }
            8 => {
                self.exports += 1;
                let dir = format!("/data/exports/{}", self.exports);
                self.three.disks[id as usize - 1].process().create_dir_all(Path::new(&dir)).unwrap();
                self.ask(id, SnapshotOptions::export_to(dir));
            }
            9 => drop(self.three.one(id).shared.abort_snapshots()),
            10 => self.compact(id),
            11..24 => self.work(id),
            24..26 => {
                let millis = 1 + self.rng.below(30);
                self.three.pass(millis);
            }
            26 => self.leave_behind(id),
            27..29 => self.three.wires.open(),
            _ => self.die(id),
        }
        self.collect_results();
        self.three.check();
    }

    /// Partitions a host, while the others write and compact their logs.
    fn leave_behind(&mut self, id: u64) {
        self.three.wires.isolate(id);
        let others: Vec<u64> = (1..=self.three.hosts.len() as u64).filter(|&n| n != id && self.is_up(n)).collect();
        for &other in &others {
            self.three.pass(150);
            self.propose(other);
        }
        self.three.pass(20);
        for other in others {
            self.ask(other, SnapshotOptions::default().with_compaction_overhead(0));
        }
        self.three.pass(5);
    }

    /// Runs one round of a random worker of a host.
    fn work(&mut self, id: u64) {
        let (kind, now) = (self.rng.below(6), self.three.clock.now());
        let ThreeHosts { hosts, disks, .. } = &mut self.three;
        let (one, disk) = (hosts[id as usize - 1].as_mut().unwrap(), &disks[id as usize - 1]);
        match kind {
            0 => drop(one.host.poller.run_round(now)),
            1 => drop(one.host.steps[0].run_round(now)),
            2 => drop(one.host.applies[0].run_round(now)),
            3 => write(one, Some(disk), now),
            _ => one.jobs.step_all(),
        }
    }

    fn propose(&mut self, id: u64) {
        let count = 1 + self.rng.below(9);
        let values: Vec<u64> = (self.values.next..self.values.next + count).collect();
        self.values.next += count;
        let deadline = self.three.clock.now().plus_nanos(TIMEOUT_NANOS);
        let in_memory = self.three.in_memory;
        let shared = &self.three.one(id).shared;
        let (each, options) = (values.iter().copied(), ProposeOptions::default());
        let parts = match in_memory {
            true => shared.enqueue::<List>(each, options, deadline),
            false => shared.enqueue::<OnDisk<DiskList>>(each, options, deadline),
        };
        let Ok(parts) = parts else { return };
        let slots = parts.into_iter().flat_map(|(c, slots)| slots.map(move |slot| Pending::new(Arc::clone(&c), slot)));
        let incarnation = &mut self.incarnations[id as usize - 1];
        incarnation.proposals.extend(values.iter().copied().zip(slots));
        self.values.open.extend(values);
    }

    fn ask(&mut self, id: u64, options: SnapshotOptions) {
        match self.three.one(id).shared.enqueue_snapshot(options, Time(u64::MAX)) {
            Ok(pending) => self.incarnations[id as usize - 1].snapshots.push(pending),
            Err(error) => assert_eq!(error, RequestError::Busy, "{}", self.context),
        }
    }

    fn compact(&mut self, id: u64) {
        let deadline = self.three.clock.now().plus_nanos(TIMEOUT_NANOS);
        let asked =
            self.three.one(id).shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Compact(None, reply)));
        self.incarnations[id as usize - 1].compactions.push(asked.unwrap());
    }

    /// Collects and checks the requests that have completed.
    fn collect_results(&mut self) {
        for at in 0..self.incarnations.len() {
            let (incarnation, context) = (&mut self.incarnations[at], &self.context);
            for (value, pending) in std::mem::take(&mut incarnation.proposals) {
                match pending.wait_timeout(Duration::ZERO) {
                    Err(open) => incarnation.proposals.push((value, open)),
                    Ok(result) => self.values.ended(value, result),
                }
            }
            for pending in std::mem::take(&mut incarnation.snapshots) {
                match pending.wait_timeout(Duration::ZERO) {
                    Err(open) => incarnation.snapshots.push(open),
                    Ok(Ok(SnapshotOutcome::Saved { index })) => {
                        assert!(index > self.newest[at], "{context}: {index} after {}", self.newest[at]);
                        (self.newest[at], incarnation.saved) = (index, incarnation.saved + 1);
                    }
                    Ok(Ok(SnapshotOutcome::Exported { index, dir })) => {
                        let disk: SharedDisk = self.three.disks[at].process();
                        assert_eq!(verify_export(&disk, &dir).unwrap().meta.pos.index, index, "{context}");
                    }
                    Ok(Ok(_) | Err(RequestError::SnapshotAborted | RequestError::SnapshotRefused(_))) => {}
                    // An install overtook the save, or the replica is waiting for a snapshot.
                    Ok(Err(RequestError::Busy | RequestError::Snapshot(_) | RequestError::StateLost)) => {}
                    Ok(Err(other)) => panic!("{context}: {other}"),
                }
            }
            for pending in std::mem::take(&mut incarnation.compactions) {
                match pending.wait_timeout(Duration::ZERO) {
                    Err(open) => incarnation.compactions.push(open),
                    Ok(Ok(done)) => {
                        let snapshot = self.three.hosts[at].as_ref().unwrap().shared.published.snapshot().0;
                        assert!(
                            done.through.0 <= snapshot,
                            "{context}: {done:?}, the newest snapshot is at {snapshot}"
                        );
                    }
                    Ok(Err(_)) => {}
                }
            }
        }
    }

    /// Kills a host or cuts its power, and forgets its pending requests.
    fn die(&mut self, id: u64) {
        self.collect_results();
        let power = self.rng.below(2) == 0;
        self.crash(id, power);
    }

    fn crash(&mut self, id: u64, power: bool) {
        let at = id as usize - 1;
        self.installs += self.three.one(id).shared.published.counters.installed.load(Ordering::Relaxed);
        self.left[at] = Some(self.three.die(id, power));
        self.incarnations[at] = Incarnation::default();
    }

    /// Restarts a crashed host.
    fn restart(&mut self, id: u64) {
        let at = id as usize - 1;
        let (dir, storage) = self.left[at].take().unwrap();
        self.three.start_on(id, Start::Restart, dir, storage);
        let newest = self.snapshots(id).last().copied().unwrap_or_default();
        assert!(
            newest >= self.newest[at],
            "{}: host {id} reported snapshot {}, but its newest is {newest}",
            self.context,
            self.newest[at]
        );
    }

    /// Heals all faults, waits for convergence and checks the result. Returns the final values.
    fn converge(&mut self) -> Vec<u64> {
        self.three.wires.open();
        let hosts = self.three.hosts.len() as u64;
        for id in 1..=hosts {
            if !self.is_up(id) {
                self.restart(id);
            }
        }
        for _ in 0..CONVERGENCE_MS / 100 {
            self.three.pass(100);
            self.collect_results();
            if self.has_converged() {
                break;
            }
        }
        let (context, first) = (self.context.clone(), self.three.state(1));
        if !self.has_converged() {
            let hosts: Vec<_> = (1..=hosts).map(|id| self.describe(id)).collect();
            panic!("{context}: a request never completed, or the replicas did not converge:\n{}", hosts.join("\n"));
        }
        self.values.check(&first, &context);
        for id in 1..=hosts {
            let at = id as usize - 1;
            let counted = self.three.one(id).shared.published.counters.saved.load(Ordering::Relaxed);
            // The counter may exceed the reported saves: an on-disk state machine also saves a snapshot to replace each
            // one that it has received, before or after its latest start.
            let installed = self.three.one(id).shared.published.counters.installed.load(Ordering::Relaxed);
            let (reported, replaced) =
                (self.incarnations[at].saved, if self.three.in_memory { 0 } else { installed + 1 });
            assert!(
                (reported..=reported + replaced).contains(&counted),
                "{context}: host {id}'s save counter differs from the reported saves"
            );
            let (files, start, recorded) = (self.snapshots(id), self.three.start_index(id), self.three.recorded(id));
            assert_eq!(files.last().copied().unwrap_or_default(), recorded, "{context}: host {id} has {files:?}");
            assert!(recorded >= self.newest[at], "{context}: host {id} reported {}", self.newest[at]);
            assert!(files.len() as u64 <= 3, "{context}: host {id} has {files:?}");
            let oldest = files.first().copied().unwrap_or_default();
            assert!(start <= oldest, "{context}: host {id} has {files:?}, and its log begins after {start}");
        }
        self.three.check();
        first
    }

    /// Describes a host's state for a failure message.
    fn describe(&mut self, id: u64) -> String {
        let incarnation = &self.incarnations[id as usize - 1];
        let open = (incarnation.proposals.len(), incarnation.snapshots.len(), incarnation.compactions.len());
        let (count, files) = (self.three.state(id).len(), self.three.files(id));
        let one = self.three.one(id);
        let (shared, jobs) = (&one.shared, one.jobs.len());
        let transfers = one.host.shared.transfers.list();
        format!(
            "host {id}: {count} values, leader {:?}, {:?}, open {open:?}, files {files:?}, {jobs} jobs, {transfers:?}",
            shared.leader(),
            shared.published,
        )
    }

    fn has_converged(&mut self) -> bool {
        let open = |l: &Incarnation| !l.proposals.is_empty() || !l.snapshots.is_empty() || !l.compactions.is_empty();
        if self.incarnations.iter().any(open) {
            return false;
        }
        let first = self.three.state(1);
        (1..=self.three.hosts.len() as u64)
            .all(|id| self.three.state(id) == first && self.old_snapshots_are_deleted(id))
    }

    /// Whether the background job has deleted the obsolete snapshots.
    fn old_snapshots_are_deleted(&mut self, id: u64) -> bool {
        let recorded = self.three.recorded(id);
        let files = self.snapshots(id);
        files.last().copied().unwrap_or_default() == recorded && files.len() <= 3
    }

    /// The indexes of a host's snapshots, including a snapshot that has replaced a received file and has no file of its
    /// own.
    fn snapshots(&mut self, id: u64) -> Vec<Index> {
        let (mut files, recorded) = (self.three.files(id), self.three.recorded(id));
        let lacks_file = self.three.one(id).shared.published.snapshot_file().is_none();
        if !self.three.in_memory && lacks_file && files.last() < Some(&recorded) && !recorded.is_zero() {
            files.push(recorded);
        }
        files
    }
}

/// Returns how many snapshots were installed.
fn run(seed: u64, hosts: u64) -> u64 {
    let mut sim = Simulation::new(seed, hosts);
    for _ in 0..STEPS {
        sim.act();
    }
    let before = sim.converge();
    // Everything must survive a simultaneous power loss on all hosts.
    (1..=hosts).for_each(|id| sim.crash(id, true));
    assert_eq!(sim.converge(), before, "{}", sim.context);
    sim.installs
}

fn seeds(hosts: u64, test: &str) -> u64 {
    let asked = std::env::var("LONGBOAT_SEED").ok().map(|s| s.parse().unwrap());
    let seeds = asked.map_or(0..SEEDS, |seed: u64| seed..seed + 1);
    seeds
        .map(|seed| {
            eprintln!("LONGBOAT_SEED={seed} cargo test --release -p longboat-engine --test rounds {test}");
            run(seed, hosts)
        })
        .sum()
}

#[test]
fn any_interleaving_on_one_host_keeps_acknowledged_writes() {
    seeds(1, "any_interleaving_on_one_host_keeps_acknowledged_writes");
}

#[test]
fn any_interleaving_on_three_hosts_ends_with_equal_states() {
    let installs = seeds(3, "any_interleaving_on_three_hosts_ends_with_equal_states");
    if std::env::var_os("LONGBOAT_SEED").is_none() {
        assert!(installs > SEEDS, "only {installs} installs were seen");
    }
}
