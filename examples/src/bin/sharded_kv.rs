//! One host of a replicated key-value server that `redis-cli` and `redis-benchmark` can talk to.
//!
//! CRC16 hash slots are spread over the groups, as in Redis cluster; any host serves any key; reads are linearizable.
//! `MSET`, `MGET`, `DEL` and `EXISTS` are per key: each key's part is atomic and linearizable, the whole is not.
//! `MULTI` and `EXEC` are atomic within one group, and refused across groups.
//! An error that starts with `TRYAGAIN` had no effect; one that starts with `UNKNOWN` may have had it.

#![forbid(unsafe_code)]
// They panic on a closed pipe, unlike `output`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

use clap::Parser;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use longboat::{Address, ConfigFile, HostEvent, HostId, Listeners, SystemEventListener, TlsMode, TlsOptions};
use longboat_examples::host::{KvHost, Layout, Settings};
use longboat_examples::output;
use longboat_examples::server::Server;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// The flags whose settings are in the configuration file, if there is one.
const FILE_REPLACES: [&str; 12] = [
    "host_id",
    "peers",
    "listen",
    "gossip",
    "insecure",
    "zone",
    "data",
    "snapshot_entries",
    "compaction_overhead",
    "election_timeout",
    "tls_dir",
    "tls_mode",
];

const GROUPS_DEFAULT: u16 = 64;
/// The time that requests in progress get at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Run one host of a replicated key-value server that speaks the Redis protocol (RESP).
#[derive(Debug, Parser)]
#[command(name = "sharded_kv", version = longboat::BUILD_VERSION)]
struct Options {
    /// TOML file with the settings of the host and its groups, in place of the flags for them.
    #[arg(long, value_name = "FILE", conflicts_with_all = FILE_REPLACES)]
    config: Option<PathBuf>,
    /// This host's ID, which must appear in --peers unless --listen is given.
    #[arg(long, required_unless_present = "config")]
    host_id: Option<u64>,
    /// Raft addresses of all hosts, including this one: IP addresses or DNS names, with ports.
    #[arg(long, value_name = "ID=ADDRESS,..", value_delimiter = ',', value_parser = peer)]
    #[arg(required_unless_present_any = ["config", "listen"])]
    peers: Vec<(u64, PeerAddress)>,
    /// This host's Raft address, in place of its entry in --peers.
    #[arg(long, value_name = "ADDRESS", value_parser = peer_address)]
    listen: Option<PeerAddress>,
    /// Join the cluster of the hosts at these Raft addresses, which have --gossip. This host starts without replicas,
    /// and takes --groups and --on-disk from the cluster. Implies --gossip.
    #[arg(long, value_name = "SEED,..", value_delimiter = ',', value_parser = seed)]
    #[arg(conflicts_with_all = ["members", "replicas"])]
    join: Vec<Address>,
    /// Exchange addresses with the other hosts, so that more can join. Needs --tls-dir or --insecure.
    #[arg(long)]
    gossip: bool,
    /// Allow gossip without TLS: anyone who reaches the Raft address can join.
    #[arg(long)]
    insecure: bool,
    /// This host's failure domain, which `longboat rebalance` learns by gossip.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Start each initial group on this many of the --members. It must be the same on all of them [default: all]
    #[arg(long, value_name = "N")]
    replicas: Option<usize>,
    /// Keep the keys in RocksDB instead of in memory. It must be the same on every host and cannot be changed later.
    #[arg(long)]
    on_disk: bool,
    /// Hosts that bootstrap the initial groups; others start without replicas. A host that lost its data directory must not
    /// list itself, or its replicas would start empty under IDs that have already voted [default: all peers]
    #[arg(long, value_name = "ID,..", value_delimiter = ',', value_parser = host_id)]
    members: Vec<u64>,
    /// After a restore, start these initial groups again without keys. First run `longboat backup abandon` for them, and
    /// give all --members the same list.
    #[arg(long, value_name = "GROUP,..", value_delimiter = ',', conflicts_with = "join")]
    recreate: Vec<u64>,
    /// Address to listen on for clients.
    #[arg(long, value_name = "ADDRESS")]
    resp: SocketAddr,
    /// Initial number of Raft groups, 1 to 16384. It must be the same on every host, also after splits. Without it,
    /// a host that has seeds and is not one of the --members takes it from the cluster [default: 64]
    #[arg(long)]
    groups: Option<u16>,
    /// Directory for logs and snapshots.
    #[arg(long, required_unless_present = "config")]
    data: Option<PathBuf>,
    /// Applied entries between a group's snapshots; 0 disables snapshots.
    #[arg(long, default_value_t = 100_000)]
    snapshot_entries: u64,
    /// Log entries to retain before a snapshot, for lagging followers.
    #[arg(long, default_value_t = 10_000)]
    compaction_overhead: u64,
    /// Minimum election timeout in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 500)]
    election_timeout: u64,
    /// Directory with ca.pem, host-ID.pem and host-ID.key, for mutual TLS between hosts. See `longboat cert init`.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Step of a migration from plaintext [default: require]
    #[arg(long, value_name = "MODE", requires = "tls_dir", value_parser = tls_mode())]
    tls_mode: Option<TlsMode>,
    /// Serve /metrics, /healthz and /readyz over HTTP at this address.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Keep the number of leaders even among the hosts that have this flag.
    #[arg(long)]
    balance_leaders: bool,
    /// Number of threads that serve clients.
    #[arg(long, default_value_t = 1)]
    resp_threads: usize,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    die_with_parent: bool,
}

/// An address in `--peers`. Unlike an `Address`, a host's own IP address may have port 0.
#[derive(Clone, Debug)]
enum PeerAddress {
    Ip(SocketAddr),
    Name(Address),
}

impl Options {
    /// Reads the configuration file, or builds its equivalent from the flags.
    fn config_file(&self) -> Result<ConfigFile, Box<dyn Error>> {
        let mut file = match &self.config {
            Some(path) => ConfigFile::load(path)?,
            None => self.config_from_flags()?,
        };
        file.options.admin.enabled = true;
        file.options.leadership.balance |= self.balance_leaders;
        file.options.metrics.listen_address = self.metrics.or(file.options.metrics.listen_address);
        let discovery = &mut file.options.discovery;
        discovery.gossip |= self.gossip || !self.join.is_empty();
        discovery.seeds.extend(self.join.iter().cloned());
        if self.config.is_none() && discovery.gossip && !self.insecure && self.tls_dir.is_none() {
            return Err("--gossip and --join need --tls-dir, or --insecure to let anyone join".into());
        }
        Ok(file)
    }

    fn layout(&self, file: &ConfigFile) -> Layout {
        let mut members: BTreeSet<_> = self.members.iter().copied().collect();
        if members.is_empty() && self.join.is_empty() {
            members.extend(self.peers.iter().map(|(id, _)| *id).chain(self.host_id));
        }
        let is_outsider = !members.is_empty() && !members.contains(&file.host.host_id.0);
        let has_seeds = !file.options.discovery.seeds.is_empty();
        let join = !self.join.is_empty() || is_outsider && has_seeds && self.groups.is_none();
        let (groups, replicas) = (self.groups.unwrap_or(GROUPS_DEFAULT), self.replicas.filter(|_| !join));
        Layout {
            groups,
            members,
            replicas,
            on_disk: self.on_disk,
            join,
            recreate: self.recreate.iter().copied().collect(),
        }
    }

    fn config_from_flags(&self) -> Result<ConfigFile, Box<dyn Error>> {
        let host_id = self.host_id.expect("required without --config");
        if self.peers.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len() < self.peers.len() {
            return Err("--peers lists a host ID twice".into());
        }
        let (mut peers, mut names) = (BTreeMap::new(), Vec::new());
        let own = self.listen.clone().map(|address| (host_id, address));
        let others = self.peers.iter().filter(|(id, _)| own.is_none() || *id != host_id);
        for (id, address) in others.chain(&own) {
            match address {
                PeerAddress::Ip(address) => _ = peers.insert(*id, *address),
                PeerAddress::Name(name) if *id == host_id => _ = peers.insert(*id, listen_address(name)?),
                PeerAddress::Name(name) => names.push((HostId(*id), name.clone())),
            }
        }
        let settings = Settings {
            host_id,
            peers,
            members: self.members.iter().copied().collect(),
            groups: self.groups.unwrap_or(GROUPS_DEFAULT),
            data: self.data.clone().expect("required without --config"),
            snapshot_entries: self.snapshot_entries,
            compaction_overhead: self.compaction_overhead,
            election_timeout_ms: self.election_timeout,
        };
        let mut file = settings.config()?;
        file.options.discovery.peers.extend(names);
        file.options.discovery.insecure = self.insecure;
        file.options.discovery.zone.clone_from(&self.zone);
        let tls = self.tls_dir.as_ref().map(|dir| TlsOptions::in_dir(dir, file.host.host_id));
        file.options.tls = tls.map(|tls| tls.with_mode(self.tls_mode.unwrap_or_default()));
        Ok(file)
    }
}

/// Exits when the host fails. The failure lasts until a restart, which is left to the process supervisor.
struct ExitOnFailure;

impl SystemEventListener for ExitOnFailure {
    fn event(&self, event: &HostEvent) {
        if matches!(event, HostEvent::LogFailed(_) | HostEvent::RolledBack { .. }) {
            output::print_error(format_args!("sharded_kv: host failed, exiting: {event:?}"));
            std::process::exit(1);
        }
    }
}

fn host_id(text: &str) -> Result<u64, String> {
    text.trim().parse().map_err(|error| format!("invalid host ID {text:?}: {error}"))
}

fn peer(text: &str) -> Result<(u64, PeerAddress), String> {
    let (id, address) = text.split_once('=').ok_or("must be ID=ADDRESS")?;
    Ok((host_id(id)?, peer_address(address)?))
}

fn peer_address(text: &str) -> Result<PeerAddress, String> {
    text.trim().parse().map(PeerAddress::Ip).or_else(|_| seed(text).map(PeerAddress::Name))
}

fn seed(text: &str) -> Result<Address, String> {
    text.trim().parse().map_err(|error| format!("invalid address {}: {error}", text.trim()))
}

fn listen_address(own: &Address) -> Result<SocketAddr, String> {
    let mut addresses = own.to_string().to_socket_addrs().map_err(|error| format!("cannot resolve {own}: {error}"))?;
    addresses.next().ok_or_else(|| format!("{own} has no address"))
}

fn tls_mode() -> impl TypedValueParser<Value = TlsMode> {
    PossibleValuesParser::new(["accept", "dial", "require"]).map(|name| match &*name {
        "accept" => TlsMode::Accept,
        "dial" => TlsMode::Dial,
        _ => TlsMode::Require,
    })
}

fn main() -> ExitCode {
    #[cfg(feature = "plant")]
    longboat::plant::set(std::env::var("LONGBOAT_PLANT").ok().as_deref());
    output::init_logging("warn");
    match serve(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::print_error(format_args!("sharded_kv: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// A signal also ends a process that is stopped.
#[cfg(target_os = "linux")]
fn die_with_parent() -> std::io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?)
}

#[cfg(not(target_os = "linux"))]
fn die_with_parent() -> std::io::Result<()> {
    let parent = std::os::unix::process::parent_id();
    let watch = move || {
        while std::os::unix::process::parent_id() == parent {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        std::process::exit(1)
    };
    std::thread::Builder::new().spawn(watch).map(drop)
}

/// On SIGTERM or SIGINT, moves the host's leaders away, closes it and exits.
fn close_on_signal(host: Arc<KvHost>) -> std::io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let close = move || {
        signals.forever().next();
        let closed =
            host.close(CLOSE_TIMEOUT).inspect_err(|error| output::print_error(format_args!("sharded_kv: {error}")));
        std::process::exit(closed.is_err().into())
    };
    std::thread::Builder::new().name("signals".into()).spawn(close).map(drop)
}

fn serve(options: &Options) -> Result<(), Box<dyn Error>> {
    if options.die_with_parent {
        die_with_parent()?;
    }
    let file = options.config_file()?;
    let (id, layout) = (file.host.host_id, options.layout(&file));
    let listeners = Listeners { system: Some(Arc::new(ExitOnFailure)), raft: None };
    let host = KvHost::open_with(file, layout, listeners)?.reloading_from(options.config.clone());
    let (groups, host) = (host.initial_groups(), Arc::new(host));
    close_on_signal(Arc::clone(&host))?;
    let server = Server::start(options.resp, options.resp_threads, Arc::clone(&host))
        .map_err(|error| format!("cannot serve clients on {}: {error}", options.resp))?;
    output::print(format_args!("host {id} serves {groups} groups at {}", server.address()));
    host.wait_until_serving()?;
    Ok(server.wait()?)
}
