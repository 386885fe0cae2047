//! The soak's clients, which check every answer.

use super::meter::{Meter, Outcome, repeat};
use super::{Workload, rows};
use longboat_ranges::{ErrorKind, Kv, KvCommand, Ranges, Row, Span, Watch};
use std::collections::VecDeque;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

/// The clients that read and write rows. Each row has one writer.
const ROW_CLIENTS: usize = 16;
/// The pause of each client between two requests.
const PAUSE: Duration = Duration::from_millis(10);
/// With this exponent, over half of the requests go to a hundredth of the rows.
const SKEW: i32 = 8;
/// The puts in flight while the rows are loaded.
const LOADING_CALLS: usize = 128;
const SCAN_ROWS: u32 = 20;
/// The jobs that wait in the queue.
const QUEUE_JOBS: u64 = 200;
const JOB_BYTES: usize = 1 << 10;
/// The rows of a tenant, which is deleted once the next one is complete.
const TENANT_ROWS: u64 = 2_000;
const TENANT_ROW_BYTES: usize = 16 << 10;

pub(super) struct Load {
    kv: Ranges<Kv>,
    /// The last acknowledged version of each row.
    versions: Vec<AtomicU32>,
    jobs_pushed: AtomicU64,
    meter: Meter,
}

fn numbered(prefix: &str, numbers: &[u64]) -> Vec<u8> {
    prefix.bytes().chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect()
}

fn ensure(holds: bool, problem: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(problem().into()) }
}

impl Load {
    /// Writes rows of this size in all.
    pub(super) fn new(kv: Ranges<Kv>, bytes: u64) -> Outcome<Self> {
        let (mut versions, mut calls, mut loaded) = (Vec::new(), VecDeque::new(), 0);
        while loaded < bytes || versions.len() % ROW_CLIENTS != 0 {
            let row = versions.len();
            versions.push(AtomicU32::new(0));
            loaded += rows::value_bytes(row) as u64;
            calls.push_back(kv.put(rows::key(row), rows::value(row, 0)));
            if calls.len() == LOADING_CALLS {
                calls.drain(..LOADING_CALLS / 2).try_for_each(|call| call.wait())?;
            }
        }
        calls.into_iter().try_for_each(|call| call.wait())?;
        Ok(Self { kv, versions, jobs_pushed: AtomicU64::new(0), meter: Meter::new()? })
    }

    fn first_rows(&self, span: Span, count: u32) -> Outcome<Vec<Row>> {
        self.meter
            .request(|| self.kv.scan(span.clone()).page_rows(count).take(count as usize).collect::<Result<_, _>>())
    }

    /// Reads a row, or in three of ten cases writes one.
    fn use_row(&self, client: usize) -> Outcome {
        let row = (fastrand::f64().powi(SKEW) * self.versions.len() as f64) as usize;
        if fastrand::u8(..10) < 3 {
            let row = row - row % ROW_CLIENTS + client;
            let version = self.versions[row].load(SeqCst) + 1;
            self.meter.request(|| self.kv.put(rows::key(row), rows::value(row, version)).wait())?;
            self.versions[row].store(version, SeqCst);
            return Ok(());
        }
        let before = self.versions[row].load(SeqCst);
        let found = self.meter.request(|| self.kv.get(rows::key(row)).wait())?;
        rows::check(row, found.as_deref(), before..=self.versions[row].load(SeqCst) + 1)
    }

    fn scan_rows(&self) -> Outcome {
        let first = rows::key(fastrand::usize(..self.versions.len()));
        let found = self.first_rows(Span::from(first.clone()..b"s".to_vec()), SCAN_ROWS)?;
        let is_in_order = found.first().is_some_and(|row| row.0 == first) && found.is_sorted_by(|a, b| a.0 < b.0);
        ensure(is_in_order, || format!("a scan from {first:?} has other rows"))?;
        found.iter().try_for_each(|(key, value)| {
            let row = rows::row_of(key)?;
            rows::check(row, Some(value), 0..=self.versions[row].load(SeqCst) + 1)
        })
    }

    /// Adds a job, and takes the oldest. The search for it begins at the head of the queue, among the deleted jobs.
    fn use_queue(&self, job: u64) -> Outcome {
        self.meter.request(|| self.kv.put(numbered("q", &[job]), vec![job as u8; JOB_BYTES]).wait())?;
        self.jobs_pushed.store(job + 1, SeqCst);
        let Some(oldest) = job.checked_sub(QUEUE_JOBS) else { return Ok(()) };
        let (key, found) = (numbered("q", &[oldest]), self.first_rows(Span::prefix("q"), 1)?);
        ensure(found == [(key.clone(), vec![oldest as u8; JOB_BYTES])], || format!("job {oldest} is not the first"))?;
        self.meter.request(|| self.kv.delete(key.clone()).wait()).map(drop)
    }

    /// Takes the watch's next change, given the next job. Returns whether there was one.
    fn follow_queue(&self, (watch, job): &mut (Watch<Kv>, u64)) -> Outcome<bool> {
        match watch.next_timeout(Duration::from_secs(10)).map(|change| change.map(|change| change.command)) {
            Some(Ok(Some(KvCommand::Put { key, .. }))) => {
                // A put that has failed may have been applied twice.
                let is_repeat = self.meter.failures() > 0 && key == numbered("q", &[job.wrapping_sub(1)]);
                ensure(is_repeat || key == numbered("q", &[*job]), || {
                    format!("the watch has skipped or repeated at job {job}")
                })?;
                *job += u64::from(!is_repeat);
                if job.is_multiple_of(QUEUE_JOBS) {
                    self.meter.request(|| watch.ack().wait())?;
                }
            }
            Some(Ok(_)) => {}
            Some(Err(error)) if error.kind == ErrorKind::Timeout => self.meter.note_failure(&error),
            Some(Err(error)) => return Err(error.into()),
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Writes a tenant's next row. After the tenant's last row, deletes the previous tenant.
    fn fill_tenants(&self, step: u64) -> Outcome {
        let (tenant, row) = (step / TENANT_ROWS, step % TENANT_ROWS);
        let value = Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(TENANT_ROW_BYTES));
        self.meter.request(|| self.kv.put(numbered("t", &[tenant, row]), value.clone()).wait())?;
        if row + 1 < TENANT_ROWS || tenant == 0 {
            return Ok(());
        }
        self.meter.request(|| self.kv.delete_span(Span::prefix(numbered("t", &[tenant - 1]))).wait())?;
        let first = self.first_rows(Span::prefix("t"), 1)?.pop().map(|(key, _)| key);
        ensure(first == Some(numbered("t", &[tenant, 0])), || {
            format!("the first row of tenant {tenant} is not the first")
        })
    }
}

impl Workload for Load {
    fn run(&self, is_over: &AtomicBool) -> Outcome {
        let watch = self.kv.watch("jobs", Span::prefix("q")).wait().inspect_err(|_| is_over.store(true, SeqCst))?;
        let mut watch = (watch, 0);
        std::thread::scope(|scope| {
            let row_client = |client| scope.spawn(move || repeat(is_over, PAUSE, |_| self.use_row(client)));
            let mut clients = Vec::from_iter((0..ROW_CLIENTS).map(row_client));
            clients.push(scope.spawn(|| repeat(is_over, 5 * PAUSE, |_| self.scan_rows())));
            clients.push(scope.spawn(|| repeat(is_over, PAUSE, |job| self.use_queue(job))));
            clients.push(scope.spawn(|| repeat(is_over, PAUSE, |step| self.fill_tenants(step))));
            clients.push(scope.spawn(|| repeat(is_over, Duration::ZERO, |_| self.follow_queue(&mut watch).map(drop))));
            clients.into_iter().try_for_each(|client| client.join().map_err(|_| "a client has panicked")?)
        })?;
        while watch.1 < self.jobs_pushed.load(SeqCst) {
            ensure(self.follow_queue(&mut watch)?, || format!("the watch has not yielded job {}", watch.1))?;
        }
        Ok(())
    }

    /// Checks that each row has its last version, and that there are no others.
    fn check_all(&self) -> Outcome {
        let mut count = 0;
        for found in self.kv.scan(Span::prefix(rows::PREFIX)) {
            let (key, value) = found?;
            let row = rows::row_of(&key)?;
            let version = self.versions[row].load(SeqCst);
            rows::check(row, Some(&value), version..=version)?;
            count += 1;
        }
        ensure(count == self.versions.len(), || format!("there are {count} rows instead of {}", self.versions.len()))
    }

    fn meter(&self) -> &Meter {
        &self.meter
    }
}
