//! A sharded key-value server that speaks the Redis protocol, on the ready-made store of `longboat-ranges`.
//! `examples/README.md` lists its commands.

mod commands;
mod connection;
mod cursors;
mod parser;
mod replicas;
mod session;

use clap::Parser;
use commands::Store;
use longboat::{ConfigFile, HostEvent, HostId, Listeners, NodeHost, SystemEventListener};
use longboat_examples::server::listen;
use longboat_ranges::{Kv, RangeStore, Ranges};
use replicas::Replicas;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

const SPACE: &str = "redis";
/// For moving a replica, and for closing the host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A key-value server for redis-cli, whose ranges split as they grow, and merge as they shrink.
#[derive(Parser)]
struct Options {
    /// The host's configuration file.
    #[arg(long)]
    config: PathBuf,
    /// The address for clients.
    #[arg(long)]
    listen: SocketAddr,
    /// Create the store on these hosts, unless it exists.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    create: Vec<u64>,
    /// The size at which a range splits.
    #[arg(long, default_value_t = 256 << 20)]
    split_bytes: u64,
    /// How long a small range must be calm before it merges. Choose more than the timeout.
    #[arg(long, default_value_t = 30_000)]
    merge_delay_ms: u64,
    /// How long a command waits for a range. Choose less than the time after which clients send it again, often 5 s.
    #[arg(long, default_value_t = 4_000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    timeout_ms: u64,
    /// Exit when the parent process does (Linux only).
    #[arg(long)]
    die_with_parent: bool,
}

/// Creates the store, for which the other hosts may have yet to start.
async fn create(kv: Ranges<Kv>, hosts: Vec<HostId>) {
    while let Err(error) = kv.create(hosts.clone()).await {
        tracing::warn!(%error, "cannot create the store; retrying");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Ends the process when the host fails, which only a restart repairs.
struct Stop(mpsc::Sender<Result>);

impl SystemEventListener for Stop {
    fn event(&self, event: &HostEvent) {
        if matches!(event, HostEvent::LogFailed(_) | HostEvent::RolledBack { .. }) {
            let _ = self.0.send(Err(format!("the host failed: {event:?}").into()));
        }
    }
}

fn run(options: Options) -> Result {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;
    let ((stop, stopped), mut signals) = (mpsc::channel(), Signals::new([SIGTERM, SIGINT])?);
    let listeners = Listeners { system: Some(Arc::new(Stop(stop.clone()))), raft: None };
    thread::spawn(move || signals.forever().next().map(|_| stop.send(Ok(()))));

    let file = ConfigFile::load(&options.config)?;
    let store = RangeStore::new().space::<Kv>(SPACE).split_bytes(options.split_bytes);
    let store = store.merge_delay(Duration::from_millis(options.merge_delay_ms));
    let host = NodeHost::builder(file.host).options(file.options).listeners(listeners).extension(store).open()?;
    let kv = Ranges::new(&host, SPACE)?;
    let listener = listen(options.listen);
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    listener.set_nonblocking(true)?;

    // Opening and closing a host block, so they stay outside the runtime.
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
    let timeout = Duration::from_millis(options.timeout_ms);
    let store = Box::leak(Box::new(Store::new(&kv, timeout, Some(Replicas(host.clone())))));
    runtime.spawn(connection::accept(listener, store));
    if !options.create.is_empty() {
        runtime.spawn(create(kv, options.create.into_iter().map(HostId).collect()));
    }

    stopped.recv()??;
    Ok(host.close(TIMEOUT)?)
}

fn main() -> ExitCode {
    longboat_examples::output::init_logging("info");
    let Err(error) = run(Options::parse()) else { return ExitCode::SUCCESS };
    tracing::error!(%error, "exiting");
    ExitCode::FAILURE
}
