//! The metrics, alert rules and dashboard, checked by `promtool` and a Prometheus server on loopback.

mod reference;

use super::{get, listening};
use longboat::*;
use longboat_cluster::monitor::{EventCounts, StoreStats};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
const ALERT_TESTS: &str = include_str!("../../../../deploy/monitoring/alerts.test.yml");
const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");
const MISSING: &str = "Prometheus is missing; run scripts/setup.sh prometheus";

/// The program that `scripts/setup.sh` unpacked, or else the one on the path.
fn program(name: &str) -> Command {
    let var = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = var("XDG_CACHE_HOME").or_else(|| Some(var("HOME")?.join(".cache")));
    let unpacked = cache.map(|cache| cache.join("longboat/prometheus/usr/bin").join(name));
    Command::new(unpacked.filter(|path| path.exists()).unwrap_or_else(|| name.into()))
}

/// Runs `promtool` in `deploy/monitoring/`, and returns its output if it succeeds.
fn promtool(args: &[&str], input: impl Into<Stdio>) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring");
    let output = program("promtool").args(args).current_dir(dir).stdin(input).output().expect(MISSING);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "promtool {args:?}: {text}");
    text
}

/// The metric names that a text mentions, without the suffixes of a histogram's series.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|w| w.starts_with("longboat_"));
    words
        .map(|word| ["_bucket", "_count", "_sum"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word))
        .collect()
}

/// Three hosts with TLS and listeners, which share one group. The first has a backup, and stands in for a range store.
fn start() -> Groups {
    let certificates = crate::tls::pki::Authority::new().directory();
    let hosts = Hosts::start(3, move |host| {
        host.options = listening();
        host.older_release();
        host.options.tls = Some(TlsOptions::in_dir(&certificates, HostId(host.id)));
    });
    let cluster = Groups { template: GroupConfig::default(), ..Groups::new(hosts, Hosts::machine) }.with_groups(1);
    work(&cluster);
    let (first, lookups) = (cluster[1].cluster(), AtomicU64::new(0));
    first.init(InitOptions::default()).wait().unwrap();
    first.node().monitor().watch_store(move || {
        Some(StoreStats { cache_hits: lookups.fetch_add(1, Ordering::Relaxed), ..StoreStats::default() })
    });
    let events = std::sync::Arc::<EventCounts>::default();
    events.add("commits", 1);
    first.node().monitor().watch_events("main", events);
    let dir = temp_dir();
    let backup = first.backup(dir.path().join("backup"), BackupOptions::default(), |_| ControlFlow::Continue(()));
    assert!(backup.wait().unwrap().manifest.is_complete());
    cluster
}

/// Proposes and reads on each host.
fn work(cluster: &Groups) {
    for id in 1..=3 {
        write(&cluster.group(id, 1), 1);
        cluster.read(id, 1);
    }
}

struct Prometheus {
    process: Process,
    dir: TempDir,
}

impl Prometheus {
    /// Scrapes `targets` every second. Alerts fire without their delay, which `promtool test rules` covers.
    fn start(targets: &[String]) -> Self {
        let dir = temp_dir();
        let rules: Vec<_> = ALERTS.lines().filter(|line| !line.trim_start().starts_with("for:")).collect();
        fs::write(dir.path().join("alerts.yml"), rules.join("\n")).unwrap();
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [alerts.yml]\n\
             scrape_configs: [{{job_name: longboat, static_configs: [{{targets: {targets:?}}}]}}]"
        );
        fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        let process = program("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"])
            .current_dir(&dir)
            .stdin(Stdio::null())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .expect(MISSING);
        Self { process: Process(process), dir }
    }

    /// Waits until the server is ready, and returns the address from its log.
    fn address(&mut self) -> SocketAddr {
        until("Prometheus", || {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
            assert!(self.process.0.try_wait().unwrap().is_none(), "{log}");
            let line = log.lines().find(|line| line.contains("\"Listening on\"") && log.contains("Server is ready"))?;
            line.split(' ').find_map(|field| field.strip_prefix("address=")?.parse().ok())
        })
    }
}

/// Whether the query returns a series whose value is a number.
fn has_data(server: SocketAddr, query: &str) -> bool {
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let (status, body) = get(server, &format!("/api/v1/query?query={encoded}"));
    assert_eq!(status, 200, "{query}: {body}");
    let body: Value = serde_json::from_str(&body).unwrap();
    let values = body["data"]["result"].as_array().unwrap().iter().map(|series| series["value"][1].as_str().unwrap());
    values.map(|value| value.parse::<f64>().unwrap()).any(f64::is_finite)
}

fn await_data(server: SocketAddr, query: &str, meanwhile: impl Fn()) {
    until(query, || {
        has_data(server, query).then_some(()).or_else(|| {
            meanwhile();
            std::thread::sleep(Duration::from_millis(200));
            None
        })
    });
}

#[test]
fn the_text_passes_promtool_and_has_the_documented_metrics() {
    let (hosts, file) = (start(), tempfile::NamedTempFile::new().unwrap());
    let (_, text) = get(hosts[1].metrics_address().unwrap(), "/metrics");
    fs::write(&file, &text).unwrap();
    assert_eq!(promtool(&["check", "metrics"], file.reopen().unwrap()).trim(), "");
    // Only the catalog's leader reports the cluster's health.
    let text = text
        + &until("a health check", || hosts.iter().map(NodeHost::metrics).find(|it| it.contains("cluster_healthy")));
    let page = reference::compare(&text);
    assert_eq!(names(&page), names(&text));
    assert_eq!(names(ALERTS).difference(&names(&text)).next(), None);
}

#[test]
fn every_alert_fires_for_a_sick_host_and_none_for_a_healthy_one() {
    assert!(promtool(&["check", "rules", "--lint-fatal", "alerts.yml"], Stdio::null()).contains("SUCCESS"));
    assert!(promtool(&["test", "rules", "alerts.test.yml"], Stdio::null()).contains("SUCCESS"));
    let alerts = ALERTS.matches("- alert: ").count();
    assert_eq!(ALERT_TESTS.matches("alertname=\"").count(), alerts, "each alert needs a case in alerts.test.yml");
}

#[test]
fn dashboard_queries_return_data_and_a_lost_host_fires_its_alerts() {
    let mut hosts = start();
    let targets: Vec<_> = hosts.iter().map(|host| host.metrics_address().unwrap().to_string()).collect();
    let mut prometheus = Prometheus::start(&targets);
    let server = prometheus.address();

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row");
    let queries: Vec<_> = panels.flat_map(|panel| panel["targets"].as_array().unwrap()).collect();
    assert_eq!(queries.len(), DASHBOARD.matches("\"expr\"").count());
    for query in queries.iter().map(|target| target["expr"].as_str().unwrap()) {
        // Two clusters can share a Prometheus, and even the names of their instances.
        assert_eq!(query.matches("longboat_").count(), query.matches(r#"{job="$job""#).count(), "{query}");
        let query = query.replace("$job", "longboat").replace("$instance", &targets.join("|"));
        let query = query.replace("$__rate_interval", "1m");
        await_data(server, &query, || work(&hosts));
    }

    let firing = |alert: &str, labels: &str| format!(r#"ALERTS{{alertstate="firing",alertname=~"{alert}",{labels}}}"#);
    let outages = "Longboat(HostDown|PeerUnreachable|UnderReplicatedGroups|LeaderlessGroups)";
    await_data(server, &format!("absent({})", firing(outages, "")), || ());
    hosts.abort(3);
    await_data(server, &firing("LongboatHostDown", &format!("instance={:?}", targets[2])), || ());
    await_data(server, &firing("LongboatPeerUnreachable", r#"peer="3""#), || ());
    await_data(server, &firing("LongboatUnderReplicatedGroups", ""), || ());
    hosts.abort(2);
    await_data(server, &firing("LongboatLeaderlessGroups", &format!("instance={:?}", targets[0])), || ());
}
