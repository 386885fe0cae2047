//! The results of the client load, as JSON and as a table.

use super::Options;
use crate::harness::generator::Tally;
use crate::harness::roles::RoleUse;
use crate::report::{rows, time_or};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The results of one run. `longboat-bench clients --help` describes the fields.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClientsReport {
    groups: u32,
    clients: u32,
    hosts: u32,
    remote: bool,
    sessions: bool,
    payload: u32,
    reads: u32,
    zipf: f64,
    rtt_ms: u32,
    rate: Option<f64>,
    client_threads: usize,
    pub(super) ready: bool,
    pub(super) leaderless: usize,
    pub(super) start_s: Option<f64>,
    pub(super) elected_s: Option<f64>,
    pub(super) ops_per_s: f64,
    proposals_per_s: f64,
    reads_per_s: f64,
    /// `None` if no request completed.
    cpu_us_per_op: Option<f64>,
    cores: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    errors: u64,
    errors_by_cause: BTreeMap<&'static str, u64>,
    pub(super) elections: u64,
    pub(super) fdatasyncs: u64,
    pub(super) entries_per_fdatasync: f64,
    pub(super) rss_mb: f64,
    pub(super) peak_rss_mb: f64,
    pub(super) rss_per_replica_kb: f64,
    pub(super) series: Series,
    pub(super) roles: BTreeMap<String, RoleUse>,
    pub(super) serial_threads: Vec<SerialThread>,
    pub(super) surge: Option<Surge>,
}

/// Work that a host cannot spread over more cores, per operation that passes through that host.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SerialThread {
    host: u32,
    role: &'static str,
    cpu_us_per_op: f64,
    /// The elapsed time of writes and syncs, which overlaps their CPU time. It shrinks as batches grow.
    disk_us_per_op: f64,
    /// The rate of operations at which the thread would fill a core.
    ceiling_per_s: f64,
}

impl SerialThread {
    /// The serial threads of a host that have used any CPU time. The host's writes and syncs took `synced`.
    pub(super) fn of_host(
        host: u32,
        roles: &BTreeMap<String, RoleUse>,
        synced: Duration,
        operations: u64,
    ) -> Vec<Self> {
        let describe = |(role, disk): (&'static str, Duration)| {
            let cpu_us_per_op = roles.get(role).map(|used| used.cpu_us_per_op).filter(|us| *us > 0.0)?;
            let disk_us_per_op = disk.as_secs_f64() * 1e6 / operations as f64;
            Some(Self { host, role, cpu_us_per_op, disk_us_per_op, ceiling_per_s: 1e6 / cpu_us_per_op })
        };
        let serial = [("poll", Duration::ZERO), ("log", synced), ("housekeeping", Duration::ZERO)];
        serial.into_iter().filter_map(describe).collect()
    }
}

/// One value for each second of the measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Series {
    pub(super) ops_per_s: Vec<f64>,
    pub(super) p99_us: Vec<f64>,
    pub(super) rss_mb: Vec<f64>,
}

/// An overload and the recovery from it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Surge {
    pub(super) offered_per_s: f64,
    pub(super) ops_per_s: f64,
    pub(super) recovered_s: Option<usize>,
    pub(super) after_per_s: Vec<f64>,
    pub(super) caught_up_s: Option<usize>,
    pub(super) lag_entries: Vec<u64>,
    pub(super) errors_by_cause: BTreeMap<&'static str, u64>,
    pub(super) elections: u64,
    pub(super) peak_rss_mb: f64,
}

impl ClientsReport {
    /// The report of a cluster that has not started.
    pub(super) fn new(options: &Options) -> Self {
        Self {
            groups: options.groups,
            clients: if options.rate.is_some() { 0 } else { options.clients },
            hosts: options.hosts,
            remote: options.remote,
            sessions: options.remote && !options.no_sessions,
            payload: options.payload,
            reads: options.reads,
            zipf: options.zipf,
            rtt_ms: options.rtt_ms,
            rate: options.rate,
            client_threads: options.client_threads(),
            leaderless: options.groups as usize,
            ..Self::default()
        }
    }

    /// Sets the rates, latencies and errors.
    pub(super) fn record(&mut self, tally: Tally, elapsed_s: f64, cpu_s: f64) {
        let completed = tally.completed() as f64;
        self.ops_per_s = completed / elapsed_s;
        self.proposals_per_s = tally.proposals as f64 / elapsed_s;
        self.reads_per_s = tally.reads as f64 / elapsed_s;
        self.cpu_us_per_op = (completed > 0.0).then(|| cpu_s * 1e6 / completed);
        self.cores = cpu_s / elapsed_s;
        [self.p50_us, self.p99_us, self.p999_us, self.max_us] =
            [0.5, 0.99, 0.999, 1.0].map(|q| tally.latencies.micros(q));
        self.errors = tally.errors.values().sum();
        self.errors_by_cause = tally.errors;
    }

    /// The report as a table.
    pub fn table(&self) -> String {
        let load = self.rate.map_or(format!("{} clients", self.clients), |rate| format!("{rate} requests/s offered"));
        let place = if self.remote { " from a host without replicas" } else { "" };
        let mut out = format!(
            "clients: {} groups, {load}{place}, {} B, {} hosts in this process, fsync on\n",
            self.groups, self.payload, self.hosts
        );
        out += &rows(&[
            ("started after", time_or(self.start_s, "not started")),
            ("all leaders elected after", time_or(self.elected_s, "not ready")),
            ("proposals", format!("{:.0}/s", self.proposals_per_s)),
            ("linearizable reads", format!("{:.0}/s", self.reads_per_s)),
            ("memory", format!("{:.0} MB", self.rss_mb)),
            ("memory, peak", format!("{:.0} MB", self.peak_rss_mb)),
        ]);
        if !self.ready {
            return out + &rows(&[("groups without a leader", self.leaderless.to_string())]);
        }
        out += &rows(&[
            ("memory per replica before load", format!("{:.1} KB", self.rss_per_replica_kb)),
            ("latency p50", format!("{:.0} us", self.p50_us)),
            ("latency p99", format!("{:.0} us", self.p99_us)),
            ("latency p99.9", format!("{:.0} us", self.p999_us)),
            ("latency, longest", format!("{:.0} us", self.max_us)),
            ("entries per fdatasync", format!("{:.1}", self.entries_per_fdatasync)),
            ("elections", self.elections.to_string()),
            ("errors", errors(&self.errors_by_cause)),
            ("CPU time per request", self.cpu_us_per_op.map_or("no requests".to_owned(), |us| format!("{us:.2} us"))),
            ("cores in use", format!("{:.2}", self.cores)),
        ]);
        for (role, used) in self.roles.iter().filter(|(_, used)| used.cores > 0.0) {
            out += &rows(&[(&format!("  {role}"), format!("{:.2}", used.cores))]);
        }
        for SerialThread { host, role, cpu_us_per_op, disk_us_per_op, ceiling_per_s } in &self.serial_threads {
            let disk = if *disk_us_per_op > 0.0 { format!("; {disk_us_per_op:.2} us on disk") } else { String::new() };
            let cost = format!("{cpu_us_per_op:.2} us, a full core at {ceiling_per_s:.0}/s{disk}");
            out += &rows(&[(&format!("per request: host {host} {role}"), cost)]);
        }
        if let Some(surge) = &self.surge {
            out += &rows(&[
                ("surge: offered", format!("{:.0}/s", surge.offered_per_s)),
                ("surge: completed", format!("{:.0}/s", surge.ops_per_s)),
                ("surge: elections", surge.elections.to_string()),
                ("surge: errors", errors(&surge.errors_by_cause)),
                ("surge: memory, peak", format!("{:.0} MB", surge.peak_rss_mb)),
                ("surge: recovered within", surge.recovered_s.map_or("not recovered".to_owned(), |s| format!("{s} s"))),
                (
                    "surge: followers caught up within",
                    surge.caught_up_s.map_or("not caught up".to_owned(), |s| format!("{s} s")),
                ),
            ]);
        }
        out
    }
}

fn errors(by_cause: &BTreeMap<&'static str, u64>) -> String {
    let counts: Vec<_> = by_cause.iter().map(|(cause, count)| format!("{count} {cause}")).collect();
    if counts.is_empty() { "0".to_owned() } else { counts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_serial_threads_have_a_ceiling_and_only_the_log_writer_waits_for_the_disk() {
        let roles = [("poll", 0.5), ("log", 0.25), ("step", 4.0), ("housekeeping", 0.0)]
            .map(|(role, cpu_us_per_op)| (role.to_owned(), RoleUse { cpu_us_per_op, ..RoleUse::default() }));
        let threads = SerialThread::of_host(1, &roles.into(), Duration::from_secs(2), 1_000_000);
        let figures = Vec::from_iter(threads.iter().map(|it| (it.role, it.ceiling_per_s, it.disk_us_per_op)));
        assert_eq!(figures, [("poll", 2e6, 0.0), ("log", 4e6, 2.0)]);
    }
}
