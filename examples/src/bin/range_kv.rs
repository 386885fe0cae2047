//! A key-value server whose ranges split as they grow. `examples/README.md` lists its requests, which are lines of text.

use clap::Parser;
use longboat::{Client, ConfigFile, Factory, GroupConfig, GroupId, HostId, NewGroup, NodeHost, OnDisk, Postcard};
use longboat_examples::range::{Command, END, Query, RangeKv, Reply, Store};
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Outcome = std::result::Result<Postcard<Reply>, longboat::ClientError>;

const MACHINE: &str = "range";
const ROOT: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const LINE_BYTES_MAX: u64 = 1 << 20;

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
    /// The known groups by their first key, which never changes.
    routes: Mutex<BTreeMap<String, GroupId>>,
}

impl Server {
    /// Sends a request to the group that owns `key`.
    async fn ask<F: Future<Output = Outcome>>(&self, key: &str, request: impl Fn(GroupId) -> F) -> Result<Reply> {
        loop {
            let group = self.routes.lock().range(..=key.to_owned()).next_back().map_or(ROOT, |route| *route.1);
            match request(group).await?.0 {
                Reply::Moved(Some((start, next))) => self.routes.lock().insert(start, next),
                Reply::Moved(None) => return Err("the key is out of range".into()),
                reply => return Ok(reply),
            };
        }
    }

    async fn execute(&self, line: &str) -> Result<String> {
        let Self { host, client, .. } = self;
        let reply = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["put", key, value] if key < END => {
                let put = Postcard(Command::Put(key.into(), value.into()));
                self.ask(key, |group| client.propose(group, &put, TIMEOUT)).await?
            }
            ["get", key, ref staleness @ ..] if key < END && staleness.len() < 2 => {
                let bound = staleness.first().map(|ms| ms.parse().map(Duration::from_millis)).transpose()?;
                let get = Postcard(Query::Get(key.into()));
                let bounded = |group, bound| client.bounded_read(group, &get, bound, TIMEOUT);
                let read = |group| bound.map_or_else(|| client.read(group, &get, TIMEOUT), |max| bounded(group, max));
                self.ask(key, read).await?
            }
            ["count", key] if key < END => {
                self.ask(key, |group| client.read(group, &Postcard(Query::Count(key.into())), TIMEOUT)).await?
            }
            ["init", ref hosts @ ..] => {
                let hosts = hosts.iter().map(|id| Ok(HostId(id.parse()?))).collect::<Result<Vec<_>>>()?;
                let own = Postcard(Command::Own(String::new()..END.into()));
                let root = NewGroup::new(ROOT, MACHINE, hosts).first_command::<OnDisk<RangeKv>>(&own);
                host.create_group(root, TIMEOUT).await.map(|_| Reply::Done)?
            }
            ["replicas"] => {
                let ids: Vec<_> = host.replicas().iter().map(|it| (it.group, it.replica)).collect();
                return Ok(serde_json::to_string(&ids)?);
            }
            ["move", group, replica, to] => {
                let (group, replica, to) = (GroupId(group.parse()?), replica.parse()?, HostId(to.parse()?));
                let moved = host.move_replica(group, longboat::ReplicaId(replica), to, None, 6 * TIMEOUT);
                moved.await.map(|_| Reply::Done)?
            }
            _ => return Err("expected put, get, count, init, replicas or move, with its arguments".into()),
        };
        Ok(serde_json::to_string(&reply)?)
    }

    async fn serve(self: Arc<Self>, stream: tokio::net::TcpStream) -> Result {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        while (&mut stream).take(LINE_BYTES_MAX).read_line(&mut line).await? > 0 && line.ends_with('\n') {
            let reply = self.execute(&std::mem::take(&mut line)).await;
            let reply = reply.unwrap_or_else(|error| serde_json::json!({ "Error": error.to_string() }).to_string());
            stream.write_all((reply + "\n").as_bytes()).await?;
        }
        Ok(())
    }

    /// Splits the ranges that this host leads and that have outgrown `bytes`. It measures a range only after writes to it.
    async fn split_large_ranges(self: Arc<Self>, store: Arc<Store>, bytes: usize) -> Result {
        let mut measured = BTreeMap::new();
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for replica in self.host.replicas().into_iter().filter(|replica| replica.leader == Some(replica.replica)) {
                let (group, store) = (replica.group, Arc::clone(&store));
                if measured.insert(group, replica.applied) != Some(replica.applied)
                    && let Some(key) = tokio::task::spawn_blocking(move || store.split_key(group, bytes)).await??
                {
                    let child = GroupId(RandomState::new().hash_one(group) >> 16);
                    let split = async { self.host.split_group(group, child, MACHINE, &key, TIMEOUT)?.await };
                    if let Err(error) = split.await {
                        tracing::warn!(%group, %error, "cannot split; retrying");
                        measured.remove(&group);
                    }
                }
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let options = Options::parse();
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;

    let (file, store) = (ConfigFile::load(&options.config)?, Store::open(&options.store)?);
    let (to_build, to_delete) = (Arc::clone(&store), Arc::clone(&store));
    let factory = Factory::new(MACHINE, move |group, _| Ok(OnDisk(RangeKv::new(&to_build, group))))
        .config(|_| GroupConfig { snapshot_entries: 1_000, compaction_overhead: 500, ..GroupConfig::default() })
        .on_delete(move |group, _| to_delete.delete(group));
    let builder = NodeHost::builder(file.host).options(file.options).factory(factory);
    let host = builder.read_leases(Duration::from_millis(500), |_| true).open()?;
    let server = Arc::new(Server { client: host.client(MACHINE)?, host, routes: Mutex::default() });
    let listener = tokio::net::TcpListener::bind(options.listen).await?;
    let mut splitter = tokio::spawn(Arc::clone(&server).split_large_ranges(store, options.split_bytes));
    loop {
        tokio::select! {
            accepted = listener.accept() => drop(tokio::spawn(Arc::clone(&server).serve(accepted?.0))),
            failed = &mut splitter => return failed?,
        }
    }
}
