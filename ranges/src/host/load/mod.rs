//! Splits busy ranges, and spreads their leaders over the hosts.
//!
//! Every replica counts the writes that it applies and the reads that it answers. Once per tick, a host reports the
//! reads of its busy replicas to the other hosts. So each host knows a range's total load, and the leader's host acts
//! on that load.
//!
//! Invariants: a load is only a hint. A host without requests has no timer, and a host without a busy range sends
//! nothing.

mod depths;
mod history;
mod leaders;
mod meter;

pub(crate) use meter::{Meter, Meters};

use crate::host::machine::Space;
use crate::host::split::Splitter;
use depths::Depths;
use history::{History, Usage};
use longboat::{GroupId, HostId};
use longboat_cluster::Node;
use longboat_cluster::rpc::Method;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The default of `split_requests_per_second`.
pub(crate) const SPLIT_RATE: u64 = 2_500;
/// A range is *busy* once its rate reaches the split rate divided by this number. Both halves of a split by load are
/// busy, so they do not merge again.
const BUSY_DIVISOR: u64 = 10;
/// A replica reports its reads once their rate reaches the busy rate divided by this number.
const REPORTED_DIVISOR: u64 = 4;
/// The most replicas in a report.
const REPORTED_MAX: usize = 256;
/// A *share* is the host's load divided by the number of voters or of step workers, whichever is larger. A range does
/// not split by load if its rate is below a share divided by this number.
const RANGES_PER_SHARE: u64 = 2;
/// If the host's total load reaches the split rate, a range with this fraction of the load splits too. The reason is
/// that two ranges cannot keep three hosts busy.
const DOMINANT_SHARE: f64 = 0.4;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// In requests per second. Zero turns splits by load off.
    pub(crate) split_rate: u64,
    pub(crate) tick: Duration,
    pub(crate) balances_leaders: bool,
}

/// The reads that the caller's replicas have answered in its last tick.
#[derive(Serialize, Deserialize)]
struct ReportReads(Vec<(GroupId, Usage)>);

impl Method for ReportReads {
    const ID: u8 = 172;
    /// The requests per second of the ranges that the host leads, if it balances leaders.
    type Reply = Option<u64>;
}

/// The loads of a host's ranges, in all key spaces.
struct Loads {
    node: Arc<Node>,
    settings: Settings,
    meters: Arc<Meters>,
    spaces: Vec<(Arc<Space>, Option<Arc<Splitter>>)>,
    /// The histories of the replicas that have had requests recently.
    histories: Mutex<BTreeMap<GroupId, History>>,
    /// The depths, by the name of the key space. Lock `histories` first.
    depths: Mutex<BTreeMap<String, Depths>>,
}

/// Runs until the host closes. A key space has a splitter here if its machine allows splits by load.
pub(crate) fn start(
    node: &Arc<Node>,
    settings: Settings,
    meters: Arc<Meters>,
    spaces: Vec<(Arc<Space>, Option<Arc<Splitter>>)>,
) {
    let (histories, depths) = Default::default();
    let loads = Arc::new(Loads { node: Arc::clone(node), settings, meters, spaces, histories, depths });
    let served = Arc::downgrade(&loads);
    node.serve(move |_, ReportReads(reads), _| {
        let led = Weak::upgrade(&served).and_then(|loads| loads.receive(reads));
        async move { led }
    });
    node.spawn(loads.run());
}

impl Loads {
    async fn run(self: Arc<Self>) {
        loop {
            if self.histories.lock().is_empty() {
                self.meters.wait().await;
            }
            let began = self.node.rpc().now();
            if self.node.sleep(self.settings.tick).await.is_err() {
                return;
            }
            let elapsed = Duration::from_nanos(self.node.rpc().now().nanos_since(began));
            let reads = self.end_tick(elapsed);
            let busy = self.mark_busy();
            self.split_hot(&busy);
            if !(busy.is_empty() && reads.is_empty()) {
                self.node.spawn(Arc::clone(&self).exchange(reads, busy));
            }
        }
    }

    fn busy_rate(&self) -> u64 {
        Some(self.settings.split_rate).filter(|rate| *rate > 0).unwrap_or(SPLIT_RATE).div_ceil(BUSY_DIVISOR)
    }

    /// Moves the counts to the histories. Returns the reads that should be reported.
    fn end_tick(&self, elapsed: Duration) -> Vec<(GroupId, Usage)> {
        let (mut histories, mut reported) = (self.histories.lock(), Vec::new());
        let reported_min = (self.busy_rate() / REPORTED_DIVISOR) as f64 * elapsed.as_secs_f64();
        for (group, counted) in self.meters.take() {
            if counted.own_reads.requests() as f64 > reported_min {
                reported.push((group, counted.own_reads.clone()));
            }
            let history = histories.entry(group).or_default();
            [counted.writes, counted.own_reads].into_iter().for_each(|usage| history.add(usage));
            counted.reported_reads.into_iter().for_each(|usage| history.add(usage));
        }
        histories.retain(|group, history| {
            let Some(replica) = self.node.host().group(*group) else { return false };
            let descriptor = replica.descriptor();
            let generation = descriptor.as_ref().map_or(0, |it| it.generation);
            if let Some(previous) = history.end_tick(elapsed, generation, self.busy_rate())
                && let Some((descriptor, (space, _))) = descriptor.zip(self.space_of(*group))
                && let Some(end) = &descriptor.end
            {
                let (parent, halves) = (
                    (descriptor.start.clone(), previous),
                    [&descriptor.start, end].map(|key| (key.clone(), generation)),
                );
                self.depths.lock().entry(space.name.clone()).or_default().note_split(&parent, halves, space.now());
            }
            replica.set_placed_by_load(self.settings.balances_leaders && history.rate() >= self.busy_rate());
            !history.is_idle()
        });
        reported.sort_by_key(|(_, reads)| std::cmp::Reverse(reads.requests()));
        reported.truncate(REPORTED_MAX);
        reported
    }

    /// Keeps the busy ranges from merging, and returns them.
    fn mark_busy(&self) -> Vec<GroupId> {
        let histories = self.histories.lock();
        let busy = Vec::from_iter(histories.iter().filter(|(_, it)| it.rate() >= self.busy_rate()).map(|it| *it.0));
        for (space, _) in &self.spaces {
            busy.iter().for_each(|group| space.postpone_merges(*group));
        }
        busy
    }

    fn space_of(&self, group: GroupId) -> Option<&(Arc<Space>, Option<Arc<Splitter>>)> {
        self.spaces.iter().find(|(space, _)| space.local(group).is_some())
    }

    fn split_hot(&self, busy: &[GroupId]) {
        let (host, mut histories, split_rate) = (self.node.host(), self.histories.lock(), self.settings.split_rate);
        let total = histories.values().map(History::rate).sum::<u64>();
        for replica in busy.iter().filter_map(|group| host.group(*group)).filter(|_| split_rate > 0) {
            let Some(history) = histories.get_mut(&replica.group) else { continue };
            let shares = replica.membership().voters.len().max(host.mailboxes.all_step().len()) as u64;
            let is_hot = history.rate() >= split_rate.max(total / (RANGES_PER_SHARE * shares))
                || (total >= split_rate && history.rate() as f64 >= total as f64 * DOMINANT_SHARE);
            if !is_hot {
                continue;
            }
            history.mark_hot();
            if let Some((space, Some(splitter))) = self.space_of(replica.group)
                && leaders::leads(&replica)
                && let Some(descriptor) = replica.descriptor()
            {
                let range = (descriptor.start.clone(), descriptor.generation);
                let patience = self.depths.lock().get(&space.name).map_or(0, |it| it.patience(&range, space.now()));
                if let Some(key) = history.divider(patience, |key| splitter.boundary(key)) {
                    splitter.split_hot(replica.group, key);
                }
            }
        }
    }

    /// Reports reads to the other hosts of the busy ranges, and gives leaders to the hosts that have less load.
    async fn exchange(self: Arc<Self>, reads: Vec<(GroupId, Usage)>, busy: Vec<GroupId>) {
        let (host, rpc) = (self.node.host(), self.node.rpc());
        let replicas = busy.iter().chain(reads.iter().map(|(group, _)| group)).filter_map(|group| host.group(*group));
        let mut peers = BTreeSet::<HostId>::new();
        replicas.for_each(|replica| peers.extend(replica.membership().hosts.values().map(|member| member.host)));
        peers.retain(|peer| *peer != rpc.id() && !host.health_of(*peer).is_unfit());
        let replies = rpc.call_all(peers, &ReportReads(reads), self.settings.tick).all().await;
        if self.settings.balances_leaders {
            let peers = replies.into_iter().filter_map(|(peer, led)| Some((peer, led.ok()??))).collect();
            leaders::balance(host, &mut self.histories.lock(), self.busy_rate(), peers);
        }
    }

    fn receive(&self, reads: Vec<(GroupId, Usage)>) -> Option<u64> {
        let host = self.node.host();
        for (group, usage) in reads.into_iter().take(REPORTED_MAX).filter(|(group, _)| host.group(*group).is_some()) {
            self.meters.add_reported(group, usage);
        }
        self.settings.balances_leaders.then(|| leaders::led_rate(host, &self.histories.lock()))
    }
}
