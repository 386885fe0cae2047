//! A sharded key-value server that speaks the Redis protocol, on the transactions of `longboat-txn`.
//! `examples/README.md` lists its commands.

mod commands;
mod connection;
mod cursors;
mod host;
mod keys;
mod memory;
mod multi;
mod parser;
mod password;
mod replicas;
mod session;
mod space;

use clap::Parser;
use commands::Store;
use longboat::{ConnectError, ConnectOptions, Connection, HostId, TlsOptions};
use password::Password;
use replicas::Replicas;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use space::{Finder, with_handle};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::Instant;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

/// For moving a replica, and for closing.
const TIMEOUT: Duration = Duration::from_secs(60);
/// For one attempt to create the key space.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// The key space to serve.
    #[arg(long, value_name = "NAME", default_value = "redis")]
    space: String,
    /// Create the key space on these hosts, with transactions, unless it exists.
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

/// Creates the key space, for which the other hosts may have yet to start.
async fn create(finder: &Finder, hosts: Vec<HostId>) {
    let space = finder.to_create();
    while let Err(error) = with_handle!(&space, CREATE_TIMEOUT, |handle| handle.create(hosts.clone())).await {
        if finder.has_found_plain(Instant::now() + CREATE_TIMEOUT).await {
            return;
        }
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

/// Serves Redis clients as a front end, until a signal arrives.
fn run_front_end(options: &Options) -> Result {
    let (password, mut signals) = (prepare(options)?, Signals::new([SIGTERM, SIGINT])?);
    while signals.pending().next().is_none() {
        match connect(options) {
            Err(error @ ConnectError::Timeout(_)) => tracing::warn!(%error, "waiting for the cluster"),
            opened => {
                let connection = opened?;
                let _runtime = serve(options, password, Finder::connect(&connection, &options.space)?, None)?;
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
fn serve(options: &Options, password: Option<Password>, finder: Finder, replicas: Option<Replicas>) -> Result<Runtime> {
    let listener = connection::listen(options.listen);
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    listener.set_nonblocking(true)?;
    tracing::info!(address = %options.listen, "listening for Redis clients");
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
    let finder = &*Box::leak(Box::new(finder));
    let store = Box::leak(Box::new(Store::new(finder, Duration::from_millis(options.timeout_ms), replicas)));
    runtime.spawn(connection::accept(listener, store, password.map(|password| &*Box::leak(Box::new(password)))));
    if !options.create.is_empty() {
        runtime.spawn(create(finder, options.create.iter().copied().map(HostId).collect()));
    }
    Ok(runtime)
}

/// Opening and closing block, so they stay outside the runtime.
fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(config) = &options.config {
        return host::run(&options, config);
    }
    longboat::log_to_stderr();
    let Err(error) = run_front_end(&options) else { return ExitCode::SUCCESS };
    tracing::error!(%error, "exiting");
    ExitCode::FAILURE
}
