//! `test_host`: the key-value server that the demo, the chaos run and the rolling upgrade start and kill.
//!
//! Do not use this server as a model for a service. It has no authentication, it trusts its flags to be the same on
//! every host, and with `--members` it founds a cluster whenever all hosts are empty.
//!
//! `make compat` also compiles this directory against the last release. So the code must not use `longboat_drivers`,
//! or any name or dependency that the release lacks.

#![forbid(unsafe_code)]

mod admin;
mod connection;
mod disk;
mod keys;
mod shard;
mod store;

use clap::Parser;
use disk::DiskShard;
use longboat::{Client, ConfigFile, Factory, GroupConfig, GroupId, HostEvent, HostId, Listeners, NodeHost, OnDisk};
use longboat::{ReplicaId, ReplicaStart, StartError, SystemEventListener};
use shard::{SLOTS, Shard};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::IsTerminal;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use store::{Machines, Store};
use tracing_subscriber::EnvFilter;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

/// The name of the factory, and of the state machine for clients.
const MACHINE: &str = "shard";
/// How long a command waits for a group.
const TIMEOUT: Duration = Duration::from_secs(4);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Run one host of the key-value server that Longboat's demo, chaos run and upgrade test use.
#[derive(Parser)]
struct Options {
    /// The host's configuration file. Its group table applies to every group.
    #[arg(long)]
    config: PathBuf,
    /// The address for clients, which speak the Redis protocol.
    #[arg(long)]
    listen: SocketAddr,
    /// The number of initial groups. It must be the same on every host, and at every start.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=SLOTS))]
    groups: u64,
    /// The hosts that bootstrap those groups. A host that lost its data directory must not list itself.
    ///
    /// This turns `cluster.strict` off, whatever the file says, so empty hosts found a cluster without
    /// `cluster init --new`.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    members: Vec<u64>,
    /// Use an on-disk state machine. It must be the same on every host, and at every start.
    #[arg(long)]
    on_disk: bool,
    /// Register no factory. The host then runs only the replicas that it starts by hand, and restarts none.
    #[arg(long)]
    no_factory: bool,
    /// Exit when the parent process does (Linux only).
    #[arg(long)]
    die_with_parent: bool,
}

/// A listener that ends the process when the host fails, because only a restart repairs a failed host.
struct Stop(mpsc::Sender<Result>);

impl SystemEventListener for Stop {
    fn event(&self, event: &HostEvent) {
        if matches!(event, HostEvent::LogFailed(_) | HostEvent::RolledBack { .. }) {
            let _ = self.0.send(Err(format!("the host failed: {event:?}").into()));
        }
    }
}

fn open(options: &Options, listeners: Listeners) -> Result<Store> {
    let mut file = ConfigFile::load(&options.config)?;
    file.options.admin.enabled = true;
    file.options.cluster.strict &= options.members.is_empty();
    let dir = file.host.data_dir.join("shards");
    let factory = if options.on_disk {
        let build_dir = dir.clone();
        let delete_dir = dir.clone();
        Factory::new(MACHINE, move |group, replica| Ok(OnDisk(DiskShard::new(&build_dir, group, replica))))
            .on_delete(move |group, replica| DiskShard::new(&delete_dir, group, replica).delete())
    } else {
        Factory::new(MACHINE, |_, _| Ok(Shard::default()))
    };
    let template = file.group.clone();
    let factory = factory.config(move |_| template.clone()).adopts(|_| true);
    let builder = NodeHost::builder(file.host).options(file.options).listeners(listeners);
    let host = if options.no_factory { builder } else { builder.factory(factory) }.open()?;
    let machines = if options.on_disk {
        let client: Client<OnDisk<DiskShard>> = host.client(MACHINE)?;
        Machines::OnDisk(client, dir)
    } else {
        Machines::InMemory(host.client(MACHINE)?)
    };
    Ok(Store { host, machines, groups: options.groups, template: file.group, config_path: options.config.clone() })
}

/// Starts this host's replicas of the initial groups, unless it has or had them.
fn bootstrap(store: &Store, members: &[u64]) -> Result {
    let own = store.host.info().host.0;
    if !members.contains(&own) {
        return Ok(());
    }
    for group in (1..=store.groups).map(GroupId).filter(|group| !store.host.has_replica(*group)) {
        let start = ReplicaStart::bootstrap(members.iter().map(|id| (ReplicaId(*id), HostId(*id))));
        match store.start_replica(start, GroupConfig { group, replica: ReplicaId(own), ..store.template.clone() }) {
            // The replica has moved away, an invitation came first, or a restore put the group on other hosts.
            Err(StartError::Removed { .. } | StartError::BeingRemoved(_) | StartError::AlreadyStarted(_)) => {}
            // The catalog has refused the replica. The host stays up, so that the group can be repaired.
            Err(error) if store.host.cluster().record().is_some() => tracing::warn!(%error, "a replica was not begun"),
            started => started?,
        }
    }
    Ok(())
}

fn run(options: &Options) -> Result {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;
    let (stop, stopped) = mpsc::channel();
    let listeners = Listeners { system: Some(Arc::new(Stop(stop.clone()))), raft: None };
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    std::thread::spawn(move || signals.forever().next().map(|_| stop.send(Ok(()))));

    let store: &'static Store = Box::leak(Box::new(open(options, listeners)?));
    bootstrap(store, &options.members)?;
    let listener = TcpListener::bind(options.listen);
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    std::thread::spawn(move || connection::accept(&listener, store));
    stopped.recv()??;
    Ok(store.host.close(CLOSE_TIMEOUT)?)
}

fn main() -> ExitCode {
    #[cfg(feature = "plant")]
    longboat::plant::set(std::env::var("LONGBOAT_PLANT").ok().as_deref());
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("warn"));
    let has_colour = std::io::stderr().is_terminal();
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(has_colour).with_writer(std::io::stderr).init();
    let Err(error) = run(&Options::parse()) else { return ExitCode::SUCCESS };
    eprintln!("test_host: {error}");
    ExitCode::FAILURE
}
