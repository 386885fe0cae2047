//! What a host establishes before it serves keys: that its [`Layout`] is the cluster's. A directory records that, so an
//! ordinary restart waits for nothing.
//!
//! Invariant: a host bootstraps no group and sends no client's key to one under a layout that it has only been given.

use super::agreement::{Peers, Support};
use super::catalog::Inventory;
use super::cluster::{Cluster, READ_TIMEOUT};
use super::layout::{self, Layout, Record};
use super::machines::Machines;
use crate::kv::{Answer, Query};
use crate::slot_map::{MAP_GROUP, NO_GROUP, SlotMap};
use crate::slots::slot;
use longboat::{Address, ClientErrorKind, ConfigFile, GroupId, HostId, KnownHost, ReplicaId, ReplicaStart, StartError};
use parking_lot::Mutex;
use std::error::Error;
use std::net::ToSocketAddrs;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long new members wait for silent hosts, which may have a cluster already, before they begin one. Also how long
/// opening waits for the answer of a cluster that should be running.
const GRACE: Duration = Duration::from_secs(2);
/// The shortest and the longest time between two attempts.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_millis(250);
/// How often a host reports that it is waiting.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// The number of groups whose keys are compared with the layout.
const SAMPLED_GROUPS: usize = 8;

/// Why a host does not serve keys.
#[derive(Debug)]
pub(super) enum Doubt {
    Wait(String),
    Refuse(String),
}

/// Whether the host serves keys.
#[derive(Debug, Default)]
pub(super) struct Gate {
    outcome: OnceLock<Result<Record, String>>,
    waiting_for: Mutex<String>,
}

impl Gate {
    pub(super) fn check(&self) -> Result<(), Doubt> {
        match self.outcome.get() {
            Some(outcome) => outcome.clone().map(drop).map_err(Doubt::Refuse),
            None => Err(Doubt::Wait(format!("this host is starting: {}", self.waiting_for.lock()))),
        }
    }

    pub(super) fn wait(&self) -> Result<(), String> {
        self.outcome.wait().clone().map(drop)
    }

    /// Whether the host serves keys, and has begun its cluster.
    pub(super) fn is_founder(&self) -> bool {
        matches!(self.outcome.get(), Some(Ok(record)) if record.is_founder)
    }
}

pub(super) struct Startup {
    cluster: Arc<Cluster>,
    machines: Arc<Machines>,
    layout: Layout,
    file: ConfigFile,
    record: Record,
    begun: Instant,
    /// `None` until the other hosts have supported the layout, or the directory has.
    support: Option<Support>,
    /// Whether the directory had replicas.
    has_data: bool,
    /// Whether one of them has been restored, imported or recovered.
    is_restored: bool,
}

impl Startup {
    /// Checks the layout against the directory, whose replicas must have been resumed.
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        machines: &Arc<Machines>,
        layout: &Layout,
        file: &ConfigFile,
        record: Record,
    ) -> Result<Self, Box<dyn Error>> {
        let host = cluster.host();
        let is_restored = cluster.lives.is_restored();
        let has_data = !host.replicas().is_empty();
        let is_proven = match record.has_layout {
            true => has_data,
            false => layout.check_groups(file, host, machines)? && has_data || is_restored,
        };
        let (cluster, machines, layout, file) = (cluster.clone(), machines.clone(), layout.clone(), file.clone());
        let support = is_proven.then_some(Support::Stated);
        Ok(Self { cluster, machines, layout, file, record, begun: Instant::now(), support, has_data, is_restored })
    }

    /// Continues on a thread if the outcome depends on hosts that have not answered.
    pub(super) fn run(mut self) -> Result<Arc<Gate>, Box<dyn Error>> {
        let (gate, own) = (Arc::new(Gate::default()), self.file.host.host_id.0);
        let expects_cluster = !self.layout.members.contains(&own) || !self.file.options.discovery.seeds.is_empty();
        let timeout = if expects_cluster && self.support.is_none() { GRACE } else { Duration::ZERO };
        if self.support.is_some() {
            self.bootstrap()?;
        }
        // Reading groups takes a quorum, which may be waiting for this host to open.
        if self.support.is_none() || !self.must_read_groups() {
            self.attempt_for(Some(timeout), &gate);
        }
        match gate.check() {
            Ok(()) => {}
            Err(Doubt::Refuse(error)) => return Err(error.into()),
            Err(Doubt::Wait(_)) => {
                let gate = Arc::clone(&gate);
                std::thread::Builder::new().name("startup".into()).spawn(move || self.attempt_for(None, &gate))?;
            }
        }
        Ok(gate)
    }

    fn attempt_for(&mut self, timeout: Option<Duration>, gate: &Gate) {
        let (mut delay, mut warned) = (DELAY_MIN, Instant::now());
        let outcome = loop {
            match self.attempt() {
                _ if self.cluster.is_stopped() => return,
                Ok(()) => break Ok(self.record),
                Err(Doubt::Refuse(error)) => break Err(error),
                Err(Doubt::Wait(reason)) => {
                    if warned.elapsed() > WARNING_INTERVAL {
                        tracing::warn!(reason, "this host serves no keys yet");
                        warned = Instant::now();
                    }
                    *gate.waiting_for.lock() = reason;
                }
            }
            if timeout.is_some_and(|timeout| self.begun.elapsed() >= timeout) {
                return;
            }
            std::thread::sleep(delay);
            delay = DELAY_MAX.min(delay + DELAY_MIN);
        };
        gate.outcome.get_or_init(|| outcome);
    }

    fn attempt(&mut self) -> Result<(), Doubt> {
        if self.support.is_none() {
            self.support = Some(self.ask_peers()?);
            // A directory with all the groups would pass as proof of the layout, so it is recorded first if possible.
            if !self.must_read_groups() {
                self.save()?;
            }
            self.bootstrap().map_err(|error| Doubt::Refuse(error.to_string()))?;
        }
        if self.must_read_groups() {
            self.check_groups()?;
            self.save()?;
        }
        self.layout.publish(&self.file, self.cluster.host());
        Ok(())
    }

    fn must_read_groups(&self) -> bool {
        self.support != Some(Support::Stated) || self.has_data && !self.record.has_layout
    }

    fn save(&self) -> Result<(), Doubt> {
        let record = Record { has_layout: true, joined: self.bootstraps_nothing(), ..self.record };
        self.layout.record(&self.file.host.data_dir, record).map_err(Doubt::Refuse)
    }

    fn ask_peers(&mut self) -> Result<Support, Doubt> {
        let own = self.file.host.host_id;
        let mut survey = self.cluster.survey(READ_TIMEOUT);
        survey.remove(&own);
        let (known, seeds) = (self.cluster.host().hosts(), &self.file.options.discovery.seeds);
        let has_all_answers = seeds.is_empty() && survey.values().all(Result::is_ok);
        let has_contact = || seeds.is_empty() || survey.values().any(Result::is_ok) || self.is_seed(&known);
        let may_found = has_all_answers || self.begun.elapsed() >= GRACE && has_contact();
        let peers = Peers { layout: &self.layout, own, known: &known, survey: &survey };
        let support = peers.support(may_found)?;
        if self.has_data || self.record.joined || !self.layout.members.contains(&own.0) {
            return Ok(support);
        }
        let initial = (1..=self.layout.groups.into()).map(GroupId);
        let planned = initial.filter(|group| self.layout.initial_hosts(*group).contains(&own.0));
        let may_have_catalog = !self.record.has_layout && survey.values().any(Result::is_ok);
        let wait = |error| Doubt::Wait(format!("cannot tell whether the cluster has a catalog: {error}"));
        if peers.exist_without_this_host()? {
            tracing::warn!("the cluster began without this host, so it joins without replicas");
            self.record.joined = true;
        } else if may_have_catalog && self.cluster.records_any(planned).map_err(wait)? {
            tracing::warn!("this host's groups have begun on another data directory, so it joins without replicas");
            self.record.joined = true;
        } else {
            let has_groups = survey.values().flatten().any(|page| !page.replicas.is_empty());
            self.record.is_founder |= support == Support::Stated && !has_groups;
        }
        Ok(support)
    }

    /// Whether this host is one of its own seeds, as the first hosts of a cluster are.
    fn is_seed(&self, known: &[KnownHost]) -> bool {
        let resolve = |address: &Address| address.to_string().to_socket_addrs().into_iter().flatten();
        let advertised = known.iter().filter(|known| known.host == self.file.host.host_id).flat_map(|k| &k.address);
        let own: Vec<_> = advertised.flat_map(resolve).chain([self.cluster.host().local_address()]).collect();
        self.file.options.discovery.seeds.iter().flat_map(resolve).any(|seed| own.contains(&seed))
    }

    /// Compares the layout with the slot map or the stored keys.
    fn check_groups(&self) -> Result<(), Doubt> {
        let inventory = self.cluster.inventory();
        let map = self.cluster.slot_map_of(&inventory).map_err(|error| Doubt::Wait(error.to_string()))?;
        if map.version() > 0 { self.check_slot_map(&map) } else { self.check_keys(&inventory) }
    }

    /// No split or merge changes the first slot of a group.
    fn check_slot_map(&self, map: &SlotMap) -> Result<(), Doubt> {
        let initial = self.cluster.initial_map();
        let is_misplaced = |first, group| {
            group != NO_GROUP && group < MAP_GROUP && !(initial.starts_range(first) && initial.owner(first) == group)
        };
        // What is left of a deleted group's range can start anywhere.
        let is_wrong = |first, group| is_misplaced(first, group) && !self.cluster.is_deleted(group);
        match map.ranges().find(|(slots, group)| is_wrong(slots.start, *group)) {
            Some((slots, group)) => Err(self.wrong_count(&format!("group {group} starts at slot {}", slots.start))),
            None => Ok(()),
        }
    }

    /// Reads some keys of the highest local groups, whose slots depend most on the number of groups.
    fn check_keys(&self, inventory: &Inventory) -> Result<(), Doubt> {
        let (host, last) = (self.cluster.host(), GroupId(self.layout.groups.into()));
        let local = host.replicas().into_iter().rev().filter(|replica| replica.running && replica.group <= last);
        let ask = |group| (group, self.cluster.read(group, &[Query::Page(None)], READ_TIMEOUT));
        let asked: Vec<_> = local.take(SAMPLED_GROUPS).map(|replica| ask(replica.group)).collect();
        let (mut answers, mut keys, mut misplaced, mut failure) = (0, 0, 0, None);
        for (group, pending) in asked {
            match pending.wait().pop() {
                Some(Ok(Answer::Page(pairs))) => {
                    let slots = self.cluster.initial_map().slots_of(group);
                    let is_merged = || self.cluster.describe(group).is_ok_and(|group| !group.shard.is_unassigned());
                    let outside = pairs.iter().filter(|(key, _)| !slots.contains(&slot(key))).count();
                    misplaced += if outside > 0 && is_merged() { 0 } else { outside };
                    (answers, keys) = (answers + 1, keys + pairs.len());
                }
                Some(Err(error)) if error.kind == ClientErrorKind::WrongMachine => {
                    return Err(Doubt::Refuse(format!("{error}; --on-disk must be the same on all hosts")));
                }
                Some(Err(error)) => failure = Some(error.to_string()),
                _ => {}
            }
        }
        // A host with a wrong count may have misplaced a few.
        if 2 * misplaced > keys {
            return Err(self.wrong_count("the stored keys are in other groups"));
        }
        let has_last = match host.replica(last).ok().filter(|replica| !replica.membership().hosts.is_empty()) {
            Some(replica) => self.is_restored || replica.info().last_index.0 > 0,
            None => keys > 0 || self.support == Some(Support::Stated) || inventory.groups.contains(&last),
        };
        match failure {
            Some(error) if answers == 0 => Err(Doubt::Wait(error)),
            _ if !has_last => Err(Doubt::Wait(format!("group {last} has never had a leader; check --groups"))),
            _ => Ok(()),
        }
    }

    fn wrong_count(&self, evidence: &str) -> Doubt {
        Doubt::Refuse(format!("--groups is {}, but {evidence}; restart with the original number", self.layout.groups))
    }

    /// Restored and resharded clusters have had all their initial groups, and a missing one must not start again, empty.
    fn bootstraps_nothing(&self) -> bool {
        let host = self.cluster.host();
        self.record.joined || self.is_restored || !host.unrestored_groups().is_empty() || layout::was_resharded(host)
    }

    /// Starts this host's replicas of the initial groups, unless it has or had them.
    fn bootstrap(&self) -> Result<(), StartError> {
        let groups = match self.bootstraps_nothing() {
            true => self.layout.recreate.clone(),
            false => (1..=self.layout.groups.into()).collect(),
        };
        let (host, own) = (self.cluster.host(), self.file.host.host_id.0);
        for group in groups.into_iter().map(GroupId).filter(|group| !host.has_replica(*group)) {
            let hosts = self.layout.initial_hosts(group);
            if !hosts.contains(&own) {
                continue;
            }
            let start = ReplicaStart::bootstrap(hosts.iter().map(|id| (ReplicaId(*id), HostId(*id))));
            match self.machines.start(host, start, group, ReplicaId(own)) {
                Err(StartError::Removed { .. }) if self.layout.recreate.contains(&group.0) => {
                    tracing::warn!(%group, "--recreate skips a group that was deleted or has split; use LONGBOAT RECREATE");
                }
                // It has moved away, or an invitation came first.
                Ok(())
                | Err(StartError::Removed { .. } | StartError::BeingRemoved(_) | StartError::AlreadyStarted(_)) => {}
                Err(error @ (StartError::Corrupt { .. } | StartError::CorruptUnknown { .. })) => {
                    tracing::error!(%error, "skipping a corrupt replica; replace it under a new ID");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
