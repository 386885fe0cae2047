//! The `clients` and `failover` commands, run as a user runs them, and the load generator of `clients`.

use crate::{bench, report};
use longboat_bench::harness::cluster::{Cluster, ClusterConfig};
use longboat_bench::harness::generator::{Arrivals, Entry, Generator, Requests, Tally, Targets};
use longboat_bench::machines::counter::Counter;
use std::time::Duration;

/// Longer than any test, so that no request times out.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Puts load on five groups over four hosts until `is_done`. Returns the tally, and the commands that the groups
/// applied.
fn load(reads_percent: u32, arrivals: Arrivals, is_done: impl Fn(&Tally) -> bool) -> (Tally, u64) {
    let dir = tempfile::tempdir().expect("a directory");
    let config = ClusterConfig { dir: dir.path().into(), groups: 5, hosts: 4, ..ClusterConfig::default() };
    let cluster = Cluster::<Counter>::start(&config).expect("a cluster");
    let requests = Requests { payload: &[7; 16], reads_percent, timeout: TIMEOUT };
    let generator = Generator::start(&Targets::new(Entry::Leader, cluster.groups.clone(), 0.0), requests, arrivals, 2)
        .expect("threads");
    let mut tally = Tally::default();
    while !is_done(&tally) {
        std::thread::sleep(Duration::from_millis(10));
        tally.merge(&generator.take());
    }
    drop(generator);
    let applied =
        cluster.groups.iter().map(|group| group[0].read((), TIMEOUT).expect("room").wait().expect("a count")).sum();
    (tally, applied)
}

fn ended(tally: &Tally) -> u64 {
    tally.completed() + tally.errors.values().sum::<u64>()
}

#[test]
fn closed_loop_clients_count_only_proposals_that_were_applied() {
    let (tally, applied) = load(50, Arrivals::Closed { clients: 3 }, |tally| tally.proposals.min(tally.reads) >= 100);
    assert!(applied >= tally.proposals, "{applied} applied, {} counted", tally.proposals);
}

#[test]
fn the_open_loop_sends_every_scheduled_request_once() {
    let arrivals = Arrivals::Open { per_s: 800.0, lasts: Duration::from_millis(250), inflight_max: 200 };
    let (tally, applied) = load(0, arrivals, |tally| ended(tally) >= 200);
    assert_eq!((ended(&tally), tally.reads, tally.errors.get("unsent")), (200, 0, None), "{:?}", tally.errors);
    assert!((tally.proposals..=200).contains(&applied), "{applied} applied, {} counted", tally.proposals);
}

#[test]
fn requests_beyond_the_limit_in_flight_are_counted_as_unsent() {
    let arrivals = Arrivals::Open { per_s: 8e6, lasts: Duration::from_millis(125), inflight_max: 2 };
    let (tally, applied) = load(0, arrivals, |tally| ended(tally) >= 1_000_000);
    assert_eq!(ended(&tally), 1_000_000);
    assert!(tally.errors["unsent"] > 0 && applied + tally.errors["unsent"] <= 1_000_000, "{:?}", tally.errors);
}

#[test]
fn a_flood_accounts_for_every_scheduled_request() {
    let arrivals = Arrivals::Flood { per_s: 8e6, lasts: Duration::from_millis(125), inflight_max: 100 };
    let (tally, applied) = load(0, arrivals, |tally| ended(tally) >= 1_000_000);
    assert_eq!(ended(&tally), 1_000_000);
    let sent = 1_000_000 - tally.errors["unsent"];
    assert!((tally.proposals..=sent).contains(&applied), "{applied} applied, {tally:?}");
}

#[test]
fn clients_reports_every_second_and_every_thread() {
    let report = report(
        "clients --groups 8 --clients 4 --hosts 4 --zipf 1 --rtt-ms 2 --threads separate --step-workers 2 --warmup 0 \
         --duration 1.5 --ready-limit 3600",
    );
    assert_eq!((&report["ready"], &report["leaderless"]), (&true.into(), &0.into()), "{report}");
    for series in ["ops_per_s", "p99_us", "rss_mb"] {
        assert_eq!(report["series"][series].as_array().map(Vec::len), Some(2), "{report}");
    }
    for (role, threads) in [("step", 8), ("poll", 4), ("log", 4)] {
        assert_eq!(report["roles"][role]["threads"], threads, "{role} in {report}");
    }
    for role in ["apply", "housekeeping", "clients", "relay"] {
        assert!(report["roles"][role].is_object(), "no {role} in {report}");
    }
}

#[test]
fn remote_clients_write_and_read_through_one_more_host() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = ClusterConfig { dir: dir.path().into(), groups: 5, client_host: true, ..ClusterConfig::default() };
    let cluster = Cluster::<Counter>::start(&config).expect("a cluster");
    let targets =
        Targets::new(Entry::Clients(cluster.clients().expect("clients").split_off(3)), cluster.groups.clone(), 0.0);
    let requests = Requests { payload: &[7; 16], reads_percent: 50, timeout: TIMEOUT };
    let arrivals = Arrivals::Open { per_s: 800.0, lasts: Duration::from_millis(250), inflight_max: 200 };
    let (generator, mut tally) =
        (Generator::start(&targets, requests, arrivals, 2).expect("threads"), Tally::default());
    while ended(&tally) < 200 {
        std::thread::sleep(Duration::from_millis(10));
        tally.merge(&generator.take());
    }
    let count = |group: &longboat::Group<Counter>| group.read((), TIMEOUT).expect("room").wait().expect("a count");
    let applied: u64 = cluster.groups.iter().map(|group| count(&group[0])).sum();
    assert_eq!((tally.completed(), tally.proposals), (200, applied), "{:?}", tally.errors);

    let report = report("clients --remote --groups 2 --clients 2 --warmup 0 --duration 0.2 --threads separate");
    assert_eq!((&report["remote"], &report["sessions"]), (&true.into(), &true.into()), "{report}");
    assert_eq!(report["roles"]["poll"]["threads"], 4, "{report}");
}

#[test]
fn a_surge_offers_five_times_the_measured_rate() {
    let report = report("clients --groups 2 --rate 100 --warmup 0 --duration 0.5 --surge 0.2");
    let (before, offered) = (report["ops_per_s"].as_f64(), report["surge"]["offered_per_s"].as_f64());
    assert!((offered.expect("a surge") - (5.0 * before.expect("a rate")).max(100.0)).abs() < 1e-6, "{report}");
    assert!(report["surge"]["after_per_s"].as_array().is_some_and(|seconds| seconds.len() >= 3), "{report}");
}

#[test]
fn a_cluster_that_misses_the_limit_is_reported_as_not_ready() {
    let clients = report("clients --groups 1000 --ready-limit 0");
    assert_eq!((&clients["ready"], &clients["ops_per_s"]), (&false.into(), &0.0.into()), "{clients}");
    assert!(clients["leaderless"].as_u64() > Some(0) && clients["elected_s"].is_null(), "{clients}");
    let failover = report("failover --groups 5 --limit 0");
    assert!(failover["ready"] == false && failover["create"]["leaders_s"].is_null(), "{failover}");
}

#[test]
fn failover_serves_the_probed_groups_in_every_phase() {
    let report = report("failover --groups 12 --probes 3 --idle 0 --limit 3600");
    assert!(report["ready"] == true && report["groups_lost"].as_u64() >= Some(3), "{report}");
    for phase in ["create", "loss", "restart"] {
        assert!(report[phase]["served"] == 3 && report[phase]["leaders_s"].is_number(), "{phase} in {report}");
    }
}

#[test]
fn invalid_options_are_refused_by_name() {
    for arguments in ["--hosts 2", "--zipf nan", "--reads 101", "--rate 5 --clients 5", "--rtt-ms 1 --hosts 10"] {
        let output = bench(&format!("clients {arguments}"));
        let (stderr, flag) = (String::from_utf8_lossy(&output.stderr), arguments.split(' ').next().expect("a flag"));
        assert!(!output.status.success() && stderr.contains(flag), "{arguments}: {stderr}");
    }
}
