//! What subscriptions of unwritten spans cost the puts to one range, and the calls of an idle subscription.

use super::{Bench, SETUP_CALLS, SPACE, TIMEOUT, key, pause};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use longboat::Connection;
use longboat_ranges::{Kv, Ranges, Span, Subscription};
use std::time::{Duration, Instant};

/// The seconds after which the hosts have certainly forgotten a dropped subscription.
const FORGOTTEN_S: f64 = 13.0;
/// The series of the calls that a host has answered for subscriptions.
const CALLS: &str = r#"longboat_range_events_total{key_space="bench",event="subscription_calls"} "#;

impl Bench<'_> {
    pub(super) fn subscriptions(&mut self) -> Result<(), BoxError> {
        self.await_balanced_leaders()?;
        let connection = self.connect()?;
        let kv = handle(&connection)?;
        self.compare("subscriptions", &vec![kv.clone(); self.options.subscriptions as usize])?;
        pause(FORGOTTEN_S.min(4.0 * self.options.warmup))?;

        let connections = (0..self.options.front_ends).map(|_| self.connect()).collect::<Result<Vec<_>, _>>()?;
        self.compare("front_ends", &connections.iter().map(handle).collect::<Result<Vec<_>, _>>()?)?;
        drop(connections);
        self.idle(&kv)
    }

    fn connect(&self) -> Result<Connection, BoxError> {
        Ok(Connection::open(self.hosts.connect_options(1))?)
    }

    /// Measures the puts without subscriptions, and with a subscription per handle: in the other ranges, and between
    /// the written keys.
    fn compare(&mut self, name: &str, handles: &[Ranges<Kv>]) -> Result<(), BoxError> {
        let written = self.options.ranges - 1;
        let without = self.puts_per_s()?;
        self.report.extend([(&format!("{name}_none_puts_per_s"), without)]);
        for (place, ranges) in [("elsewhere", 0..written), ("inside", written..written + 1)] {
            let mut subscriptions = Vec::new();
            for handles in handles.chunks(SETUP_CALLS) {
                // No written key is as long as these keys.
                let span = || Span::prefix([key(fastrand::u32(ranges.clone()), fastrand::u64(..)), vec![1]].concat());
                for call in Vec::from_iter(handles.iter().map(|kv| kv.subscribe(span()))) {
                    subscriptions.push(call.wait()?);
                }
            }
            let share = self.puts_per_s()? / without;
            self.report.extend([
                (&format!("{name}_{place}_puts_percent"), 100.0 * share),
                (&format!("{name}_{place}_spurious_notices"), take_notices(&mut subscriptions)? as f64),
            ]);
        }
        Ok(())
    }

    /// The rate of puts to the last range.
    fn puts_per_s(&self) -> Result<f64, BoxError> {
        let last = self.options.ranges - 1;
        self.under_load(last, || pause(self.options.warmup))?;
        let begun = Instant::now();
        let (puts, _) = self.under_load(last, || pause(self.options.duration))?;
        Ok(puts as f64 / begun.elapsed().as_secs_f64())
    }

    /// Measures a subscription of all ranges, without puts.
    fn idle(&mut self, kv: &Ranges<Kv>) -> Result<(), BoxError> {
        let _subscription = kv.subscribe(..).wait()?;
        pause(self.options.warmup)?;
        let before = self.calls();
        let cpu = process::cpu_time();
        let begun = Instant::now();
        pause(self.options.duration)?;
        let seconds = begun.elapsed().as_secs_f64();
        let cpu_share = (process::cpu_time() - cpu).as_secs_f64() / seconds;
        let most = self.calls().iter().zip(before).map(|(after, before)| after - before).fold(0.0, f64::max);
        self.report.extend([("idle_calls_per_host_and_s", most / seconds), ("idle_cpu_percent", 100.0 * cpu_share)]);
        Ok(())
    }

    /// The calls that each host has answered.
    fn calls(&self) -> Vec<f64> {
        let count = |metrics: String| metrics.lines().find_map(|line| line.strip_prefix(CALLS)?.parse().ok());
        self.hosts.iter().map(|host| count(host.metrics()).unwrap_or(0.0)).collect()
    }
}

fn handle(connection: &Connection) -> Result<Ranges<Kv>, BoxError> {
    Ok(Ranges::connect(connection, SPACE)?.with_timeout(TIMEOUT))
}

fn take_notices(subscriptions: &mut [Subscription]) -> Result<usize, BoxError> {
    let waiting = subscriptions.iter_mut().flat_map(|it| std::iter::from_fn(|| it.next_timeout(Duration::ZERO)));
    Ok(waiting.collect::<Result<Vec<_>, _>>()?.len())
}
