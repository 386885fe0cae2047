//! A key-value server whose ranges split as they grow. `examples/README.md` lists its requests, which are lines of text.

use clap::Parser;
use longboat::view::GroupFilter;
use longboat::{Client, ConfigFile, Factory, GroupConfig, GroupId, HostId, NewGroup, NodeHost, OnDisk, Postcard};
use longboat::{ClientErrorKind, HostEvent, Listeners, SystemEventListener};
use longboat_examples::range::{Command, END, Pairing, Query, RangeKv, Reply, Store};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, mpsc};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, process::ExitCode, time::Duration};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{RwLock, Semaphore};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Outcome = std::result::Result<Postcard<Reply>, longboat::ClientError>;

const MACHINE: &str = "range";
const ROOT: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const LINE_BYTES_MAX: usize = 1 << 20;
/// The file descriptors that clients cannot take, or half of all if that is less.
const DESCRIPTORS_RESERVED: u64 = 1_024;
/// The backoff after a failed `accept`, which leaves the connection pending.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// A key-value server with ranges of keys in one RocksDB per host.
#[derive(Parser)]
struct Options {
    /// The host's configuration file.
    #[arg(long)]
    config: PathBuf,
    /// The directory of the RocksDB.
    #[arg(long)]
    store: PathBuf,
    /// The address for clients.
    #[arg(long)]
    listen: SocketAddr,
    /// The size at which a range splits.
    #[arg(long, default_value_t = 256 << 20)]
    split_bytes: usize,
    /// Exit when the parent process does (Linux only).
    #[arg(long)]
    die_with_parent: bool,
}

struct Server {
    host: NodeHost,
    client: Client<OnDisk<RangeKv>>,
    /// The known groups by the first key that each is known to own. A split never takes a range's first key.
    routes: Mutex<BTreeMap<String, GroupId>>,
    /// Each request in progress shares this lock, so that a shutdown can wait for them and hold back others.
    requests: RwLock<()>,
}

impl Server {
    /// Sends a request to the group that owns `key`.
    async fn ask<F: Future<Output = Outcome>>(&self, key: &str, request: impl Fn(GroupId) -> F) -> Result<Reply> {
        let mut has_searched = false;
        loop {
            let group = self.routes.lock().range(..=key.to_owned()).next_back().map_or(ROOT, |route| *route.1);
            let reply = match request(group).await {
                // It had no effect, and a new command learns where the key is.
                Err(error) if error.kind == ClientErrorKind::CommandRefused => continue,
                // One of its children may own the key, or its parent after a recovery or a restore.
                Err(error)
                    if error.kind == ClientErrorKind::UnknownGroup && !error.may_have_applied && !has_searched =>
                {
                    let owner = self.search(key).await?.ok_or(error)?;
                    let mut routes = self.routes.lock();
                    routes.retain(|_, route| *route != group);
                    routes.insert(key.to_owned(), owner);
                    has_searched = true;
                    continue;
                }
                outcome => outcome?.0,
            };
            match reply {
                Reply::Moved(Some((start, next))) => self.routes.lock().insert(start, next),
                Reply::Moved(None) => return Err("the key is out of range".into()),
                reply => return Ok(reply),
            };
        }
    }

    /// Asks every group whether it owns `key`.
    async fn search(&self, key: &str) -> Result<Option<GroupId>> {
        let mut all = GroupFilter::default();
        all.limit = GroupFilter::LIMIT_MAX;
        let (listing, get) = (self.host.cluster().groups(all, TIMEOUT).await?, Postcard(Query::Get(key.into())));
        let reads = listing.groups.iter().map(|view| (view.group, self.client.read(view.group, &get, TIMEOUT)));
        for (group, read) in Vec::from_iter(reads) {
            if let Ok(Postcard(Reply::Value(_))) = read.await {
                return Ok(Some(group));
            }
        }
        Ok(None)
    }

    async fn execute(&self, line: &str) -> Result<String> {
        let Self { host, client, .. } = self;
        let reply = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["put" | "get" | "count", key, ..] if key >= END => return Err("the key is out of range".into()),
            ["put", key, value] => {
                let put = Postcard(Command::Put(key.into(), value.into()));
                self.ask(key, |group| client.propose(group, &put, TIMEOUT)).await?
            }
            ["get", key, ref staleness @ ..] if staleness.len() < 2 => {
                let bound = staleness.first().map(|ms| ms.parse().map(Duration::from_millis)).transpose()?;
                let get = Postcard(Query::Get(key.into()));
                let bounded = |group, bound| client.bounded_read(group, &get, bound, TIMEOUT);
                let read = |group| bound.map_or_else(|| client.read(group, &get, TIMEOUT), |max| bounded(group, max));
                self.ask(key, read).await?
            }
            ["count", key] => {
                self.ask(key, |group| client.read(group, &Postcard(Query::Count(key.into())), TIMEOUT)).await?
            }
            ["init", ref hosts @ ..] => {
                let hosts = hosts.iter().map(|id| Ok(HostId(id.parse()?))).collect::<Result<Vec<_>>>()?;
                let own = Postcard(Command::Own(String::new()..END.into()));
                let root = NewGroup::new(ROOT, MACHINE, hosts).first_command::<OnDisk<RangeKv>>(&own);
                host.cluster().create_group(root, TIMEOUT).await.map(|_| Reply::Done)?
            }
            ["replicas"] => {
                let ids: Vec<_> = host.replicas().iter().map(|it| (it.group, it.replica)).collect();
                return Ok(serde_json::to_string(&ids)?);
            }
            ["move", group, replica, to] => {
                let (group, replica, to) = (GroupId(group.parse()?), replica.parse()?, HostId(to.parse()?));
                let moved = host.cluster().move_replica(group, longboat::ReplicaId(replica), to, None, 6 * TIMEOUT);
                moved.await.map(|_| Reply::Done)?
            }
            _ => return Err("expected put, get, count, init, replicas or move, with its arguments".into()),
        };
        Ok(serde_json::to_string(&reply)?)
    }

    /// Answers each line of a connection.
    async fn serve(&self, stream: TcpStream) -> Result {
        let mut stream = BufReader::new(stream);
        while let Some(line) = read_line(&mut stream).await? {
            let _request = self.requests.read().await;
            let reply = async { self.execute(&line?).await }.await;
            let reply = reply.unwrap_or_else(|error| serde_json::json!({ "Error": error.to_string() }).to_string());
            stream.write_all((reply + "\n").as_bytes()).await?;
        }
        Ok(())
    }

    /// Serves as many connections as leave file descriptors for the host and the store. Further ones wait.
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(1 << 24);
        let permits = Arc::new(Semaphore::new((limit - DESCRIPTORS_RESERVED.min(limit / 2)) as usize));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = Arc::clone(&self);
                    tokio::spawn(async move {
                        let _permit = permit;
                        server.serve(stream).await
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection; retrying");
                    tokio::time::sleep(ACCEPT_DELAY).await;
                }
            }
        }
    }

    async fn split_if_large(&self, store: Arc<Store>, group: GroupId, bytes: usize) -> Result {
        if let Some(key) = tokio::task::spawn_blocking(move || store.split_key(group, bytes)).await?? {
            let child = GroupId(RandomState::new().hash_one(group) >> 16);
            self.host.cluster().split_group(group, child, MACHINE, &key, TIMEOUT).await?;
        }
        Ok(())
    }

    /// Splits the ranges that this host leads and that have outgrown `bytes`. It measures a range only after writes to it.
    async fn split_large_ranges(self: Arc<Self>, store: Arc<Store>, bytes: usize) {
        let mut measured = BTreeMap::new();
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for replica in self.host.replicas().into_iter().filter(|replica| replica.leader == Some(replica.replica)) {
                let group = replica.group;
                if measured.insert(group, replica.applied) != Some(replica.applied)
                    && let Err(error) = self.split_if_large(Arc::clone(&store), group, bytes).await
                {
                    tracing::warn!(%group, %error, "cannot split; retrying");
                    measured.remove(&group);
                }
            }
        }
    }
}

/// Reads a line, or the reason why it is no request. Returns `None` at the end of the input.
async fn read_line(stream: &mut BufReader<TcpStream>) -> std::io::Result<Option<Result<String>>> {
    let (mut line, mut is_too_long) = (Vec::new(), false);
    while (&mut *stream).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).await? == LINE_BYTES_MAX
        && !line.ends_with(b"\n")
    {
        is_too_long = true;
        line.clear();
    }
    Ok(Some(match line.last() {
        _ if is_too_long => {
            Err(format!("the line is longer than {LINE_BYTES_MAX} bytes, counting its line feed").into())
        }
        None => return Ok(None),
        Some(b'\n') => String::from_utf8(line).map_err(|error| format!("the line is not UTF-8: {error}").into()),
        // It may be the beginning of another request.
        Some(_) => Err("the last line has no line feed, and was not executed".into()),
    }))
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

fn run(options: &Options) -> Result {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;
    let ((stop, stopped), mut signals) = (mpsc::channel(), Signals::new([SIGTERM, SIGINT])?);
    let listeners = Listeners { system: Some(Arc::new(Stop(stop.clone()))), raft: None };
    std::thread::spawn(move || signals.forever().next().map(|_| stop.send(Ok(()))));

    let (file, runtime) = (ConfigFile::load(&options.config)?, tokio::runtime::Runtime::new()?);
    let (store, pairing) = Pairing::open(&file.host, &options.store)?;
    let (to_build, to_delete) = (Arc::clone(&store), Arc::clone(&store));
    let factory = Factory::new(MACHINE, move |group, _| Ok(OnDisk(RangeKv::new(&to_build, group))))
        .config(|_| GroupConfig { snapshot_entries: 1_000, compaction_overhead: 500, ..GroupConfig::default() })
        .adopts(|_| true)
        .on_delete(move |group, _| to_delete.delete(group));
    let builder = NodeHost::builder(file.host).options(file.options).listeners(listeners).factory(factory);
    let host = builder.read_leases(Duration::from_millis(500), |_| true).open()?;
    pairing.renew()?;

    let (client, routes, requests) = (host.client(MACHINE)?, Mutex::default(), RwLock::default());
    let server = Arc::new(Server { host, client, routes, requests });
    let listener = runtime.block_on(TcpListener::bind(options.listen));
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    runtime.spawn(Arc::clone(&server).accept(listener));
    runtime.spawn(Arc::clone(&server).split_large_ranges(store, options.split_bytes));

    let outcome = stopped.recv()?;
    let _no_requests = runtime.block_on(async { tokio::time::timeout(TIMEOUT, server.requests.write()).await });
    runtime.shutdown_background();
    outcome?;
    server.host.close(TIMEOUT)?;
    if let Err(error) = pairing.renew() {
        tracing::warn!(%error, "cannot renew the pairing; the store and the data directory still match");
    }
    Ok(())
}

fn main() -> ExitCode {
    longboat_examples::output::init_logging("info");
    let Err(error) = run(&Options::parse()) else { return ExitCode::SUCCESS };
    tracing::error!(%error, "exiting");
    ExitCode::FAILURE
}
