//! Front ends: processes that run the product's external client against the hosts' endpoints, and their faults.
//!
//! The front ends run whenever the workload's tasks are polled. Faults of the hosts' network do not affect the
//! connections of front ends, so a host that is cut off from its peers still answers front ends.

mod endpoint;
mod links;
mod process;

use crate::env::clock::SimClock;
use crate::env::host::SimHost;
use endpoint::Endpoint;
use longboat_cluster::external::ExternalClient;
use longboat_engine::calls::LinkSet;
use longboat_raft::{HostId, Rng, Time};
use process::Process;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of front ends.
pub(crate) const COUNT: usize = 2;

const MILLI: u64 = 1_000_000;
/// The mean time between two faults.
const FAULT_NANOS: u64 = 400 * MILLI;
/// The longest stall. The limit exceeds the time after which a client gives up on an unreachable host.
const STALL_MILLIS_MAX: u64 = 4_000;

/// The front ends of a run, and the endpoints of its hosts.
pub(crate) struct FrontEnds {
    clock: Arc<SimClock>,
    rng: Rng,
    endpoints: BTreeMap<HostId, Endpoint>,
    processes: [Process; COUNT],
    /// `None` once the faults have healed.
    fault_at: Option<Time>,
}

impl FrontEnds {
    pub(crate) fn new(clock: &Arc<SimClock>, mut rng: Rng) -> Self {
        let processes = std::array::from_fn(|_| Process::start(clock, &mut rng));
        Self { clock: Arc::clone(clock), rng, endpoints: BTreeMap::new(), processes, fault_at: Some(Time::ZERO) }
    }

    /// The client of a front end, unless that is still connecting. A restart replaces the client.
    pub(crate) fn client(&self, number: usize) -> Option<Arc<ExternalClient>> {
        self.processes[number].client()
    }

    /// Runs one round of each front end and endpoint. Returns a description of the fault that it has injected, if any.
    pub(crate) fn run(&mut self, now: Time, hosts: &[SimHost], is_calm: bool) -> Option<String> {
        self.endpoints.retain(|_, endpoint| !endpoint.has_ended());
        for process in &mut self.processes {
            if process.needs_restart() {
                *process = Process::start(&self.clock, &mut self.rng);
            }
            process.run(now, &mut self.endpoints, &mut self.rng);
        }
        for (id, incarnation) in hosts.iter().filter_map(|host| Some((host.id, host.incarnation.as_ref()?))) {
            let endpoint = self.endpoints.entry(id).or_insert_with(|| Endpoint::start(incarnation, &self.clock));
            endpoint.run(incarnation.is_suspended(now));
        }
        self.fault_at.take_if(|at| *at <= now && !is_calm)?;
        self.fault_at = Some(now.plus_nanos(self.rng.below(2 * FAULT_NANOS)));
        let host = self.rng.pick(hosts).id;
        Some(self.inject(now, host))
    }

    fn inject(&mut self, now: Time, host: HostId) -> String {
        let (number, millis) = (self.rng.below(COUNT as u64) as usize, self.rng.magnitude(10, STALL_MILLIS_MAX));
        let (links, until) = (self.processes[number].links(), now.plus_nanos(millis * MILLI));
        match self.rng.below(10) {
            0 => {
                self.processes[number] = Process::start(&self.clock, &mut self.rng);
                format!("front end {number}: killed and started")
            }
            1..4 => {
                self.endpoints.get(&host).into_iter().for_each(|endpoint| endpoint.stall(until));
                format!("host {host}: its replies to front ends stall for {millis} ms")
            }
            4..7 => {
                links.stall(host, until);
                format!("front end {number}: its requests to host {host} stall for {millis} ms")
            }
            _ => {
                links.stall(host, until);
                links.remove(host);
                format!("front end {number}: loses host {host}, which gets its last requests {millis} ms later")
            }
        }
    }

    /// Stalls the connections of a host that has lost power, so that its front ends notice the loss only after a delay.
    pub(crate) fn lose_power(&mut self, host: HostId, now: Time) {
        let until = now.plus_nanos(self.rng.below(STALL_MILLIS_MAX * MILLI));
        self.endpoints.get(&host).into_iter().for_each(|endpoint| endpoint.stall(until));
    }

    /// Injects no more faults. Stalls end by themselves.
    pub(crate) fn heal(&mut self) {
        self.fault_at = None;
    }
}
