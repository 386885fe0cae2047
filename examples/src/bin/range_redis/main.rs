//! A sharded key-value server that speaks the Redis protocol, on the ready-made store of `longboat-ranges`.
//! `examples/README.md` lists its commands.

mod commands;
mod connection;
mod cursors;
mod memory;
mod parser;
mod password;
mod replicas;
mod session;

use clap::Parser;
use commands::Store;
use longboat::{ConfigFile, ConnectError, ConnectOptions, Connection, HostId, NodeHost, TlsOptions};
use longboat_ranges::{Kv, RangeStore, Ranges};
use password::Password;
use replicas::Replicas;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

const SPACE: &str = "redis";
/// For moving a replica, and for closing.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A key-value server for redis-cli, whose ranges split as they grow, and merge as they shrink.
#[derive(Parser)]
struct Options {
    /// The host's configuration file.
    #[arg(long, required_unless_present = "endpoints")]
    config: Option<PathBuf>,
    /// Run as a stateless front end of the hosts with these endpoints, instead of as a host.
    #[arg(long, value_name = "NAME:PORT,...", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["config", "split_bytes", "merge_delay_ms"])]
    endpoints: Vec<String>,
    /// The CA of the hosts, for a front end.
    #[arg(long, conflicts_with = "config", requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// The front end's certificate, with the role `client`.
    #[arg(long, requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The private key of the front end's certificate.
    #[arg(long, requires = "tls_ca")]
    tls_key: Option<PathBuf>,
    /// The address for clients. Beyond loopback it needs --password-file or --insecure.
    #[arg(long)]
    listen: SocketAddr,
    /// A file with the password that clients must send with AUTH or HELLO.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Listen beyond loopback without a password, so that anyone who reaches the port can read or destroy the data.
    #[arg(long, conflicts_with = "password_file")]
    insecure: bool,
    /// Create the store on these hosts, unless it exists.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    create: Vec<u64>,
    /// The size at which a range splits.
    #[arg(long, default_value_t = 256 << 20)]
    split_bytes: u64,
    /// How long a small range must be calm before it merges. Choose more than the timeout.
    #[arg(long, default_value_t = 30_000)]
    merge_delay_ms: u64,
    /// How long a command waits for memory and a range. Choose less than the time after which clients send it again,
    /// often 5 s.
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

/// Checks the options before anything is opened, and returns the password.
fn prepare(options: &Options) -> Result<Option<Password>> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;
    let password = options.password_file.as_deref().map(Password::load).transpose()?;
    if password.is_none() && !options.insecure && !options.listen.ip().to_canonical().is_loopback() {
        let remedy = "add --password-file, or --insecure on a network that you trust";
        return Err(format!("anyone who reaches {} could read or destroy the data; {remedy}", options.listen).into());
    }
    Ok(password)
}

/// Opens a host that serves Redis clients itself.
fn open_host(options: &Options, config: &Path) -> Result<(NodeHost, Runtime)> {
    let (password, file) = (prepare(options)?, ConfigFile::load(config)?);
    let store = RangeStore::new().space::<Kv>(SPACE).split_bytes(options.split_bytes);
    let store = store.merge_delay(Duration::from_millis(options.merge_delay_ms));
    let host = NodeHost::builder(file.host).options(file.options).extension(store).open()?;
    let runtime = serve(options, password, Ranges::new(&host, SPACE)?, Some(Replicas(host.clone())))?;
    Ok((host, runtime))
}

/// Serves Redis clients as a front end, until a signal arrives.
fn run_front_end(options: &Options) -> Result {
    let (password, mut signals) = (prepare(options)?, Signals::new([SIGTERM, SIGINT])?);
    while signals.pending().next().is_none() {
        match connect(options) {
            Err(error @ ConnectError::Timeout(_)) => tracing::warn!(%error, "waiting for the cluster"),
            opened => {
                let connection = opened?;
                let _runtime = serve(options, password, Ranges::connect(&connection, SPACE)?, None)?;
                signals.forever().next();
                connection.close(TIMEOUT);
                break;
            }
        }
    }
    Ok(())
}

fn connect(options: &Options) -> std::result::Result<Connection, ConnectError> {
    let plain = ConnectOptions::new(&options.endpoints).timeout(Duration::from_secs(2));
    Connection::open(match (&options.tls_ca, &options.tls_cert, &options.tls_key) {
        (Some(ca), Some(certificate), Some(key)) => plain.tls(TlsOptions::new(ca, certificate, key)),
        _ => plain,
    })
}

/// Serves clients until the runtime is dropped.
fn serve(options: &Options, password: Option<Password>, kv: Ranges<Kv>, replicas: Option<Replicas>) -> Result<Runtime> {
    let listener = connection::listen(options.listen);
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    listener.set_nonblocking(true)?;
    tracing::info!(address = %options.listen, "listening for Redis clients");
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
    let store = Box::leak(Box::new(Store::new(&kv, Duration::from_millis(options.timeout_ms), replicas)));
    runtime.spawn(connection::accept(listener, store, password.map(|password| &*Box::leak(Box::new(password)))));
    if !options.create.is_empty() {
        runtime.spawn(create(kv, options.create.iter().copied().map(HostId).collect()));
    }
    Ok(runtime)
}

/// Opening and closing block, so they stay outside the runtime.
fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(config) = &options.config {
        // The runtime outlives the host, so that the clients get their last replies.
        let mut runtime = None;
        return longboat::serve(|| {
            let (host, started) = open_host(&options, config).map_err(|error| error as Box<dyn std::error::Error>)?;
            runtime = Some(started);
            Ok(host)
        });
    }
    longboat::log_to_stderr();
    let Err(error) = run_front_end(&options) else { return ExitCode::SUCCESS };
    tracing::error!(%error, "exiting");
    ExitCode::FAILURE
}
