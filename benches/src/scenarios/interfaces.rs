//! Measures each public way to write and read under the same load, so that a slow way stands out from its neighbours.

use crate::harness::cluster::{BoxError, introduce};
use crate::machines::value::Value;
use crate::report::rows;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use longboat::{Concurrent, Connection, Factory, GroupId, HostId, Machine, NodeHostConfig, OnDisk};
use longboat_examples::shared::{Register, SharedStore};
use longboat_ranges::{Kv, RangeStore, Ranges};
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};
use testkit::Hosts;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The rows of a batch, and the most bytes of their values. The clients together have no more bytes in flight.
const BATCH_ROWS: usize = 1_000;
const BATCH_BYTES_MAX: usize = 16 << 20;

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Sizes of a value, in bytes.
    #[arg(long, value_delimiter = ',', default_values_t = [16, 1_000, 1 << 20])]
    pub payloads: Vec<usize>,
    /// Clients of one group or range, each with one request at a time. Batches have one client.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    pub clients: u16,
    /// Add this many milliseconds to each round trip between hosts.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub rtt_ms: u64,
    /// Duration of each case, in milliseconds. Each client makes at least one request.
    #[arg(long, value_name = "MS", default_value_t = 1_000)]
    pub case_ms: u64,
    /// Run only the cases whose name has this text.
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub only: String,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct InterfacesReport {
    /// The sizes of the values.
    pub payloads: Vec<usize>,
    /// Each case, with its values per second at each size.
    pub cases: Vec<(String, Vec<f64>)>,
}

impl InterfacesReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let cells = |rates: &[f64]| String::from_iter(rates.iter().map(|rate| format!("{rate:>10.0}")));
        let table = Vec::from_iter(self.cases.iter().map(|(name, rates)| (name.as_str(), cells(rates))));
        format!("interfaces: values per second at {:?} bytes, three hosts in this process\n", self.payloads)
            + &rows(&table)
    }
}

/// The hosts for one size of values, and the rates so far.
struct Bench<'a> {
    options: &'a Options,
    hosts: Hosts,
    connection: Connection,
    value: Bytes,
    rates: RefCell<Vec<(String, f64)>>,
}

/// Runs all cases, on new hosts under `dir` for each size.
///
/// # Errors
/// When a group cannot be created, or a request fails.
pub fn run(options: &Options, dir: &Path) -> Result<InterfacesReport, BoxError> {
    let mut cases = Vec::new();
    for payload in &options.payloads {
        let dir = tempfile::tempdir_in(dir)?;
        let hosts = start(dir.path());
        let _relays = introduce(&Vec::from_iter(hosts.iter().cloned()), Duration::from_millis(options.rtt_ms))?;
        hosts.connected();
        hosts.found();
        let value = Bytes::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(*payload));
        let bench = Bench { options, connection: hosts.external(1), hosts, value, rates: RefCell::default() };
        bench.groups::<Value>("StateMachine", GroupId(1))?;
        bench.groups::<Concurrent<Value>>("ConcurrentMachine", GroupId(2))?;
        bench.groups::<OnDisk<Register>>("DiskMachine", GroupId(3))?;
        bench.ranges()?;
        for (nth, (name, rate)) in bench.rates.take().into_iter().enumerate() {
            if nth == cases.len() {
                cases.push((name, Vec::new()));
            }
            cases[nth].1.push(rate);
        }
    }
    Ok(InterfacesReport { payloads: options.payloads.clone(), cases })
}

fn start(dir: &Path) -> Hosts {
    let dir = dir.to_owned();
    Hosts::start(3, move |setup| {
        setup.production();
        setup.endpoint();
        let data_dir = dir.join(format!("host-{}", setup.id));
        setup.config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..NodeHostConfig::default() };
        setup.is_introduced = false;
        let (store, _) = SharedStore::open(&dir.join(format!("rows-{}", setup.id))).expect("the directory is new");
        setup.factories.extend([
            Factory::new("StateMachine", |_, _| Ok(Value::default())),
            Factory::new("ConcurrentMachine", |_, _| Ok(Concurrent(Value::default()))),
            // No replica is deleted.
            Factory::new("DiskMachine", move |group, _| Ok(OnDisk(store.register(group)))).on_delete(|_, _| Ok(())),
        ]);
        let ranges = RangeStore::new().space::<Kv>("kv").split_requests_per_second(0).balance_leaders(false);
        setup.builder(|builder| builder.extension(ranges));
    })
}

impl Bench<'_> {
    fn groups<S>(&self, machine: &str, id: GroupId) -> Result<(), BoxError>
    where
        S: Machine<Command = Bytes, Output = u64, Query = (), Answer = Bytes>,
    {
        let Self { hosts, value, .. } = self;
        hosts.iter().try_for_each(|host| host.serve_clients::<S>(machine))?;
        hosts.create(id, machine, &[1, 2, 3])?;
        let leader = hosts.leader(id);
        let (group, clients) = (&hosts.group::<S>(leader, id), usize::from(self.options.clients));
        group.propose(value.clone(), TIMEOUT)?.wait()?;
        let name = |way: &str, call: &str| format!("{machine}, {way}: {call}");
        self.time(name("Group", "write"), 1, async |_| Ok(group.propose(value.clone(), TIMEOUT)?.await.map(drop)?))?;
        let register = |_| Ok(RefCell::new(group.register_session(TIMEOUT)?.wait()?));
        let sessions = (0..clients).map(register).collect::<Result<Vec<_>, BoxError>>()?;
        self.time(name("Group", "write in a session"), 1, async |client| {
            let series = sessions[client].borrow_mut().begin().ok_or("the session is full")?;
            let pending = group.propose_in(&sessions[client].borrow(), series, value.clone(), TIMEOUT)?;
            pending.await?;
            sessions[client].borrow_mut().end(series);
            Ok(())
        })?;
        self.time(name("Group", "read"), 1, async |_| Ok(group.read((), TIMEOUT)?.await.map(drop)?))?;
        for (way, client) in
            [("Client", hosts[leader].client::<S>(machine)?), ("front end", self.connection.client(machine)?)]
        {
            for (call, client) in [("write", client.without_sessions()), ("write in a session", client.clone())] {
                self.time(name(way, call), 1, async |_| Ok(client.propose(id, value, TIMEOUT).await.map(drop)?))?;
            }
            self.time(name(way, "read"), 1, async |_| Ok(client.read(id, &(), TIMEOUT).await.map(drop)?))?;
        }
        Ok(())
    }

    fn ranges(&self) -> Result<(), BoxError> {
        let own = Ranges::<Kv>::new(&self.hosts[1], "kv")?.with_timeout(TIMEOUT);
        own.create((1..=3).map(HostId)).wait()?;
        let (count, value) = (self.fitting(BATCH_ROWS), || self.value.to_vec());
        let (keys, last) = (|| (0..count).map(usize::to_be_bytes), Cell::new(0));
        let next_key = || (last.replace(last.get() + 1) % count).to_be_bytes();
        own.put_many(keys().map(|key| (key, value()))).wait()?.all()?;
        let ways =
            [("Ranges", own.clone()), ("front end", Ranges::connect(&self.connection, "kv")?.with_timeout(TIMEOUT))];
        for (way, kv) in &ways {
            let name = |call: &str| format!("Kv, {way}: {call}");
            self.time(name("put"), 1, async |_| Ok(kv.put(next_key(), value()).await?))?;
            let put_many = async |_| Ok(kv.put_many(keys().map(|key| (key, value()))).await?.all().map(drop)?);
            self.time(name("put_many"), count, put_many)?;
            self.time(name("get"), 1, async |_| Ok(kv.get(next_key()).await.map(drop)?))?;
            self.time(name("get_many"), count, async |_| Ok(kv.get_many(keys()).await?.all().map(drop)?))?;
        }
        let _watch = own.watch("bench", ..).wait()?;
        for (way, kv) in &ways {
            let name = |call: &str| format!("Kv with a watch, {way}: {call} of one key");
            self.time(name("put"), 1, async |_| Ok(kv.put("key", value()).await?))?;
            let put_many = async |_| Ok(kv.put_many(keys().map(|_| ("key", value()))).await?.all().map(drop)?);
            self.time(name("put_many"), count, put_many)?;
        }
        Ok(())
    }

    /// How many of `count` values may be in flight.
    fn fitting(&self, count: usize) -> usize {
        (BATCH_BYTES_MAX / self.value.len().max(1)).clamp(1, count)
    }

    /// Records the rate of a `call` that carries this many `values`. The call gets the number of its client.
    fn time(
        &self,
        name: String,
        values: usize,
        call: impl AsyncFn(usize) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        if !name.contains(&self.options.only) {
            return Ok(());
        }
        let (began, calls, call) = (Instant::now(), &Cell::new(0), &call);
        let client = |number| async move {
            loop {
                call(number).await?;
                calls.set(calls.get() + 1);
                if began.elapsed() >= Duration::from_millis(self.options.case_ms) {
                    return Ok::<(), BoxError>(());
                }
            }
        };
        let clients = if values == 1 { self.fitting(self.options.clients.into()) } else { 1 };
        let clients = FuturesUnordered::from_iter((0..clients).map(client));
        let all = tokio::runtime::Builder::new_current_thread().build()?.block_on(clients.try_collect::<()>());
        all.map_err(|error| format!("{name}: {error}"))?;
        self.rates.borrow_mut().push((name, (calls.get() * values) as f64 / began.elapsed().as_secs_f64()));
        Ok(())
    }
}
