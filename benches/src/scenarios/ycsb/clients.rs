//! The clients of one phase. They check every row that they read.

use super::database::Connection;
use super::rows::{Values, Zipfian, key};
use super::{Options, Store, Workload};
use crate::harness::cluster::BoxError;
use crate::report::Latencies;
use parking_lot::Mutex;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const SCAN_ROWS_MAX: usize = 100;

#[derive(Clone, Copy)]
pub(super) enum Phase {
    Load,
    Run(Workload),
}

/// The number of requests, and their latencies.
type Totals = (u64, Latencies);

pub(super) struct Clients {
    options: Options,
    connections: Vec<Connection>,
    values: Values,
    zipfian: Zipfian,
    /// The number of the next new row.
    next_row: AtomicU64,
}

impl Clients {
    pub(super) fn new(options: &Options, connections: Vec<Connection>) -> Self {
        let (values, zipfian) = (Values::new(options.payload as usize), Zipfian::new(options.rows));
        Self { options: options.clone(), connections, values, zipfian, next_row: AtomicU64::new(0) }
    }

    pub(super) fn run(self: &Arc<Self>, phase: Phase) -> Result<Totals, BoxError> {
        // Calls to a bare RocksDB are blocking.
        let (threads, clients) = match self.options.store {
            Store::Ranges => (1, self.options.clients as usize),
            Store::Rocksdb => (std::thread::available_parallelism().map_or(1, NonZero::get), 1),
        };
        let (begun, mut totals) = (Instant::now(), Totals::default());
        std::thread::scope(|scope| {
            for thread in Vec::from_iter((0..threads).map(|_| scope.spawn(|| self.run_thread(phase, begun, clients)))) {
                let (requests, latencies) = thread.join().expect("the clients do not panic")?;
                totals.0 += requests;
                totals.1.merge(&latencies);
            }
            Ok(totals)
        })
    }

    fn run_thread(self: &Arc<Self>, phase: Phase, begun: Instant, clients: usize) -> Result<Totals, BoxError> {
        let totals = Arc::new(Mutex::new(Totals::default()));
        let spawn = |client: usize| {
            let (this, totals) = (Arc::clone(self), Arc::clone(&totals));
            tokio::spawn(async move {
                let connection = &this.connections[client % this.connections.len()];
                while let Some(latency) = this.next_request(connection, phase, begun).await? {
                    let (requests, latencies) = &mut *totals.lock();
                    *requests += 1;
                    latencies.record(latency.as_nanos() as u64, 1);
                    if matches!(phase, Phase::Run(_)) && begun.elapsed().as_secs() >= this.options.duration {
                        break;
                    }
                }
                Ok::<_, BoxError>(())
            })
        };
        tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
            for client in Vec::from_iter((0..clients).map(spawn)) {
                client.await??;
            }
            Ok(std::mem::take(&mut *totals.lock()))
        })
    }

    /// Returns its latency, or `None` at the end of the load.
    async fn next_request(&self, via: &Connection, phase: Phase, begun: Instant) -> Result<Option<Duration>, BoxError> {
        let mut start = Instant::now();
        match phase {
            Phase::Load => {
                let next = |row| (row < self.options.rows).then_some(row + 1);
                let Ok(row) = self.next_row.try_update(Ordering::Relaxed, Ordering::Relaxed, next) else {
                    return Ok(None);
                };
                if let Some(rate) = self.options.rate {
                    start = wait_until(begun + Duration::from_secs_f64(row as f64 / f64::from(rate))).await;
                }
                self.put(via, row).await?;
            }
            Phase::Run(workload) => self.request(via, workload).await?,
        }
        Ok(Some(start.elapsed()))
    }

    async fn request(&self, via: &Connection, workload: Workload) -> Result<(), BoxError> {
        let row = if self.options.uniform { fastrand::u64(..self.options.rows) } else { self.zipfian.rank() };
        match (workload, fastrand::u8(..100)) {
            (Workload::A, ..50) | (Workload::B, ..5) => self.put(via, row).await,
            (Workload::D | Workload::E, ..5) => self.put(via, self.next_row.fetch_add(1, Ordering::Relaxed)).await,
            (Workload::D, _) => self.get(via, self.next_row.load(Ordering::Relaxed) - 1 - row).await,
            (Workload::E, _) => {
                let rows = via.scan(key(row), fastrand::usize(1..=SCAN_ROWS_MAX)).await?;
                self.check(row, rows.first().map(|(_, value)| value))
            }
            (Workload::F, ..50) => {
                self.get(via, row).await?;
                self.put(via, row).await
            }
            _ => self.get(via, row).await,
        }
    }

    async fn put(&self, via: &Connection, row: u64) -> Result<(), BoxError> {
        via.put(key(row), self.values.new_value(row)).await
    }

    async fn get(&self, via: &Connection, row: u64) -> Result<(), BoxError> {
        self.check(row, via.get(key(row)).await?.as_ref())
    }

    fn check(&self, row: u64, value: Option<&Vec<u8>>) -> Result<(), BoxError> {
        // The insert of a row after the load may be in flight.
        let is_right = value.map_or(row >= self.options.rows, |value| self.values.is_of_row(value, row));
        if is_right { Ok(()) } else { Err(format!("row {row} is missing or wrong").into()) }
    }
}

/// Returns the time from which a latency counts: `due`, unless only the timer has made the request late.
async fn wait_until(due: Instant) -> Instant {
    if due <= Instant::now() {
        return due;
    }
    tokio::time::sleep_until(due.into()).await;
    Instant::now()
}
