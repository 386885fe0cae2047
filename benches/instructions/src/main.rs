//! Runs a fixed load on three hosts and one thread, for `count.py` to count its instructions under callgrind.
//!
//! `longboat-instructions LOAD` warms up, prints `ready` and waits for the end of its input. It then prints the number
//! of requests that completed within [`counted`]. Nothing depends on the real clock, so every run makes the same
//! requests in the same rounds.
#![forbid(unsafe_code)]

mod clients;
mod counter;
mod hosts;

use clients::Clients;
use hosts::Hosts;
use longboat_engine::Operation;
use std::process::ExitCode;

/// The allocator of `make bench-compare`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const GROUPS: u64 = 1_000;
/// Enough to reach nearly every group, so that its buffers exist.
const WARM_UP_REQUESTS: u64 = 6_000;
/// Enough to fill the simulated caches.
const CACHE_FILL_REQUESTS: u64 = 250;
const COUNTED_REQUESTS: u64 = 2_500;

/// Clients that each keep one request in flight, at the leader of a random group.
struct Load {
    name: &'static str,
    operation: Operation,
    clients: usize,
    /// The time between two rounds of a host, chosen to give about the rate of real hosts on two cores.
    round_nanos: u64,
}

const LOADS: [Load; 3] = [
    Load { name: "writes-16", operation: Operation::Proposal, clients: 16, round_nanos: 300_000 },
    Load { name: "writes-256", operation: Operation::Proposal, clients: 256, round_nanos: 1_000_000 },
    Load { name: "reads-256", operation: Operation::Read, clients: 256, round_nanos: 500_000 },
];

fn main() -> ExitCode {
    let name = std::env::args().nth(1).unwrap_or_default();
    let Some(load) = LOADS.iter().find(|load| load.name == name) else {
        eprintln!("usage: longboat-instructions {}", LOADS.map(|load| load.name).join("|"));
        return ExitCode::FAILURE;
    };
    let mut hosts = Hosts::start(GROUPS);
    let mut clients = Clients::new(hosts.elect(), load.operation, load.clients);
    run(&mut hosts, &mut clients, load, WARM_UP_REQUESTS);
    // Callgrind's instrumentation is switched on only now, because it would make the set-up take most of a minute.
    println!("ready");
    std::io::read_to_string(std::io::stdin()).expect("the input is empty");
    run(&mut hosts, &mut clients, load, CACHE_FILL_REQUESTS);
    println!("{}", counted(&mut hosts, &mut clients, load));
    ExitCode::SUCCESS
}

/// Callgrind collects only within this function, which it finds by name.
#[inline(never)]
fn counted(hosts: &mut Hosts, clients: &mut Clients, load: &Load) -> u64 {
    run(hosts, clients, load, COUNTED_REQUESTS)
}

/// Runs rounds until at least `requests` have completed, and returns how many have.
fn run(hosts: &mut Hosts, clients: &mut Clients, load: &Load, requests: u64) -> u64 {
    let mut completed = 0;
    while completed < requests {
        completed += clients.run_round();
        hosts.run_round(load.round_nanos);
    }
    completed
}
