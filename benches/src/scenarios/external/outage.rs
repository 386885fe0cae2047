//! Puts that keep arriving at a fixed rate, whether or not earlier puts have ended, while hosts are killed and return.

use super::processes::Hosts;
use super::{VALUE_BYTES, random_key};
use crate::BoxError;
use crate::scenarios::throughput::seconds;
use clap::{Args, value_parser};
use longboat_ranges::{Kv, Ranges};
use serde::Serialize;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The default timeout of a handle.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The load before the hosts are killed.
const LEAD: Duration = Duration::from_secs(1);
/// The client has recovered once no put fails or takes this long.
const SLOW: Duration = Duration::from_secs(1);

/// The options of the outage.
#[derive(Args, Clone, Debug)]
#[group(id = "outage-options")]
pub(super) struct Options {
    /// How long the hosts are down, in seconds.
    #[arg(long, value_name = "S", default_value_t = 8.0, value_parser = seconds)]
    outage: f64,
    /// The hosts that are killed.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=3))]
    outage_hosts: u8,
    /// The puts that arrive per second. The default is half of the measured rate.
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000_000))]
    outage_rate: Option<u32>,
    /// How long the load goes on after the hosts are started again, in seconds.
    #[arg(long, value_name = "S", default_value_t = 20.0, value_parser = seconds)]
    after_outage: f64,
}

/// The puts of one client through an outage.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Outage {
    /// The rate at which they have arrived.
    pub arrivals_per_s: u32,
    /// The puts that have succeeded.
    pub succeeded: u64,
    /// The puts that have failed.
    pub failed: u64,
    /// The time from the start of the hosts to the arrival of the last put that has failed.
    pub last_failure_s: f64,
    /// The time from the start of the hosts to the arrival of the last put that has failed or taken a second.
    pub recovery_s: f64,
}

impl std::fmt::Display for Outage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { arrivals_per_s, succeeded, failed, last_failure_s, recovery_s } = self;
        let all = succeeded + failed;
        write!(f, "{failed} of {all} puts failed at {arrivals_per_s}/s, the last after {last_failure_s:.1} s; ")?;
        write!(f, "recovered after {recovery_s:.1} s")
    }
}

/// `capacity_per_s` is the rate of puts that `kv` has reached.
pub(super) fn run(
    hosts: &mut Hosts,
    kv: &Ranges<Kv>,
    capacity_per_s: f64,
    options: &Options,
) -> Result<Outage, BoxError> {
    let arrivals_per_s = options.outage_rate.unwrap_or((capacity_per_s / 2.0).ceil() as u32);
    let (begun, outage) = (Instant::now(), Duration::from_secs_f64(options.outage));
    let back_at = begun + LEAD + outage;
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let end = back_at + Duration::from_secs_f64(options.after_outage);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
            std::io::Result::Ok(runtime.block_on(load(kv.with_timeout(TIMEOUT), arrivals_per_s, [begun, back_at, end])))
        });
        std::thread::sleep(LEAD);
        hosts.restart(options.outage_hosts.into(), back_at)?;
        Ok(load.join().expect("a put does not panic")?)
    })
}

async fn load(kv: Ranges<Kv>, arrivals_per_s: u32, [begun, back_at, end]: [Instant; 3]) -> Outage {
    let report = Arc::new(parking_lot::Mutex::new(Outage { arrivals_per_s, ..Outage::default() }));
    let arrivals = (0..).map(|number| begun + Duration::from_secs(number) / arrivals_per_s);
    for arrival in arrivals.take_while(|arrival| *arrival < end) {
        if arrival > Instant::now() {
            tokio::time::sleep_until(arrival.into()).await;
        }
        let (put, report) = (kv.put(random_key(), [7; VALUE_BYTES]), Arc::clone(&report));
        tokio::spawn(async move {
            let has_failed = put.await.is_err();
            let report = &mut *report.lock();
            *(if has_failed { &mut report.failed } else { &mut report.succeeded }) += 1;
            let since_return_s = arrival.saturating_duration_since(back_at).as_secs_f64();
            if has_failed {
                report.last_failure_s = report.last_failure_s.max(since_return_s);
            }
            if has_failed || arrival.elapsed() >= SLOW {
                report.recovery_s = report.recovery_s.max(since_return_s);
            }
        });
        tokio::task::coop::consume_budget().await;
    }
    while Arc::strong_count(&report) > 1 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    *report.lock()
}
