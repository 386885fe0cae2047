//! The hosts and clients of the benchmark. A child process prints a line once it is ready, and ends with its input.

use super::{VALUE_BYTES, random_key};
use crate::BoxError;
use crate::harness::process::memory_of;
use longboat::{
    AdminClient, ConnectOptions, Connection, HostId, HostOptions, NodeHost, NodeHostBuilder, NodeHostConfig,
};
use longboat_ranges::{Kv, RangeStore, Ranges};
use longboat_txn::Transactional;
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use testkit::process::{Process, free_addresses, retry};

const SPACE: &str = "bench";
/// A second key space, which has transactions.
pub(crate) const TXN_SPACE: &str = "bank";
const HOSTS: u64 = 3;
/// This timeout only turns a hang into a failure.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The options that make this process a child.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct Child {
    /// Run the host with this ID.
    #[arg(long, hide = true, requires_all = ["seed", "listen", "endpoint"])]
    host: Option<u64>,
    /// Give this host the key space with transactions as well.
    #[arg(long, hide = true)]
    transactions: bool,
    /// The address of host 1.
    #[arg(long, hide = true)]
    seed: Option<SocketAddr>,
    /// The address of this host.
    #[arg(long, hide = true)]
    listen: Option<SocketAddr>,
    /// Run this many clients.
    #[arg(long, hide = true, requires = "endpoint")]
    doomed: Option<u32>,
    /// The endpoint of this host, or the endpoint that the clients begin with.
    #[arg(long, hide = true)]
    endpoint: Option<SocketAddr>,
}

impl Child {
    /// Runs the child's job to its end, if this process is a child. Returns whether it is a child.
    pub(super) fn run(&self, dir: &Path) -> Result<bool, BoxError> {
        let wait = || std::io::stdin().lines().map_while(Result::ok).count();
        if let Self { host: Some(id), seed: Some(seed), listen: Some(listen), endpoint: Some(endpoint), .. } = *self {
            let is_new = !data_dir(dir, id).exists();
            let store = RangeStore::new().space::<Kv>(SPACE);
            let store = if self.transactions { store.transactional(TXN_SPACE) } else { store };
            let host = builder(id, dir, seed, [listen, endpoint]).extension(store).open()?;
            if id == HOSTS && is_new {
                host.cluster().init(longboat::InitOptions::default().new_cluster()).wait()?;
            }
            println!("ready");
            wait();
            host.abort()?;
        } else if let Some((count, endpoint)) = self.doomed.zip(self.endpoint) {
            let clients = (0..count).map(|_| Client::open(endpoint)).collect::<Result<Vec<_>, _>>()?;
            clients.iter().try_for_each(Client::exercise)?;
            println!("ready");
            wait();
        }
        Ok(self.host.is_some() || self.doomed.is_some())
    }

    fn spawn(arguments: &str, dir: &Path) -> Result<Process, BoxError> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("external-clients").args(arguments.split(' ')).arg("--dir").arg(dir);
        Ok(Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }
}

fn data_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("host-{id}"))
}

fn builder(id: u64, dir: &Path, seed: SocketAddr, [listen_address, endpoint]: [SocketAddr; 2]) -> NodeHostBuilder {
    let (data_dir, mut options) = (data_dir(dir, id), HostOptions::default());
    (options.admin.enabled, options.discovery.gossip, options.discovery.insecure) = (true, true, true);
    options.discovery.seeds.push(seed.into());
    (options.endpoint.listen_address, options.endpoint.insecure) = (Some(endpoint), true);
    NodeHost::builder(NodeHostConfig { data_dir, host_id: HostId(id), listen_address, ..Default::default() })
        .options(options)
}

pub(super) struct Client {
    connection: Connection,
    pub(super) kv: Ranges<Kv>,
}

impl Client {
    pub(super) fn open(endpoint: SocketAddr) -> Result<Self, BoxError> {
        let connection = Connection::open(ConnectOptions::new([endpoint]).timeout(TIMEOUT))?;
        Ok(Self { kv: Ranges::connect(&connection, SPACE)?.with_timeout(TIMEOUT), connection })
    }

    /// Writes a key, which registers a client session, and then makes a read.
    pub(super) fn exercise(&self) -> Result<(), BoxError> {
        let key = random_key();
        self.kv.put(key.clone(), [7; VALUE_BYTES]).wait()?;
        self.kv.get(key).wait()?.map(drop).ok_or_else(|| "a row is missing".into())
    }

    pub(super) fn is_fully_connected(&self) -> bool {
        self.connection.hosts().iter().filter(|host| host.problem.is_none()).count() as u64 == HOSTS
    }
}

/// A process with clients.
pub(super) struct Doomed(Process);

impl Doomed {
    pub(super) fn kill_when_ready(mut self) -> Result<(), BoxError> {
        self.0.read_line().ok_or("a process with clients has failed")?;
        self.0.kill().map_err(|error| error.to_string().into())
    }
}

pub(crate) struct Hosts {
    has_transactions: bool,
    processes: Vec<Process>,
    dir: PathBuf,
    /// Of each host, the address for its peers and then its endpoint.
    addresses: Vec<SocketAddr>,
}

impl Hosts {
    /// Starts the hosts, and creates the `Kv`.
    pub(crate) fn start(dir: &Path, has_transactions: bool) -> Result<Self, BoxError> {
        if data_dir(dir, 1).exists() {
            return Err(format!("{} has the data of an earlier run", dir.display()).into());
        }
        let addresses = free_addresses(2 * HOSTS as usize)?;
        let mut hosts = Self { has_transactions, processes: Vec::new(), dir: dir.to_owned(), addresses };
        hosts.start_missing()?;
        let client = Client::open(hosts.endpoint())?;
        let create = || Ok(client.kv.create((1..=HOSTS).map(HostId)).wait()?);
        retry("the key space", create).map_err(|error| error.to_string())?;
        Ok(hosts)
    }

    fn start_missing(&mut self) -> Result<(), BoxError> {
        for (id, addresses) in (1..=HOSTS).zip(self.addresses.chunks(2)).skip(self.processes.len()) {
            let (seed, listen, endpoint) = (self.addresses[0], addresses[0], addresses[1]);
            let flag = if self.has_transactions { " --transactions" } else { "" };
            let arguments = format!("--host {id} --seed {seed} --listen {listen} --endpoint {endpoint}{flag}");
            let mut process = Child::spawn(&arguments, &self.dir)?;
            process.read_line().ok_or_else(|| format!("host {id} has not started"))?;
            self.processes.push(process);
        }
        Ok(())
    }

    /// Kills the last `count` hosts, and starts them again at `back_at`.
    pub(super) fn restart(&mut self, count: usize, back_at: Instant) -> Result<(), BoxError> {
        self.processes.truncate(self.processes.len() - count);
        std::thread::sleep(back_at.saturating_duration_since(Instant::now()));
        self.start_missing()
    }

    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.addresses[1]
    }

    pub(super) fn start_clients(&self, count: u32) -> Result<Doomed, BoxError> {
        Child::spawn(&format!("--doomed {count} --endpoint {}", self.endpoint()), &self.dir).map(Doomed)
    }

    /// Opens a host in this process.
    pub(super) fn join_without_replicas(&self) -> Result<(NodeHost, Ranges<Kv>), BoxError> {
        let seed = self.addresses[0];
        let host = builder(HOSTS + 1, &self.dir, seed, [SocketAddr::new(seed.ip(), 0); 2]).open()?;
        let kv = Ranges::<Kv>::new(&host, SPACE)?.with_timeout(TIMEOUT);
        retry("the new host", || Ok(kv.list(..).wait()?)).map_err(|error| error.to_string())?;
        Ok((host, kv))
    }

    /// The most resident memory of any host.
    pub(super) fn memory_mib(&self) -> u64 {
        self.processes.iter().map(|process| memory_of(process.0.id()).resident_kb >> 10).max().unwrap_or(0)
    }

    /// Fails with the findings of the cluster's health check, unless they clear soon. A busy machine causes short-lived
    /// findings.
    pub(super) fn check_health(&self) -> Result<(), String> {
        let check = || {
            let admin = AdminClient::at_endpoint(self.endpoint().to_string(), None)?;
            let health = admin.request(&json!({ "command": "cluster", "name": "health" }), TIMEOUT, |_| {})?;
            if health["findings"] == json!([]) { Ok(()) } else { Err(health["findings"].to_string().into()) }
        };
        retry("a healthy cluster", check).map_err(|error| error.to_string())
    }

    /// Kills the hosts, and deletes their data.
    pub(super) fn stop(self) -> Result<(), BoxError> {
        drop(self.processes);
        Ok((1..=HOSTS + 1).try_for_each(|id| std::fs::remove_dir_all(data_dir(&self.dir, id)))?)
    }
}
