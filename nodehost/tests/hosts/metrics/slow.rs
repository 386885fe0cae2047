//! What the log and the metrics tell of slow requests, hot groups and warnings that repeat.

use crate::tls::{LOG, unique_id};
use longboat::*;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testkit::*;

const DELAY_MS: u64 = 600;
const DELAY: Duration = Duration::from_millis(DELAY_MS);

/// The lines of a host's threads that have `text`.
fn logged(host: HostId, text: &str) -> Vec<String> {
    let thread = format!("lb{host}-");
    LOG.lock().iter().filter(|line| line.contains(&thread) && line.contains(text)).cloned().collect()
}

fn field(line: &str, name: &str) -> u64 {
    let value = line.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("no {name} in {line}")).parse().unwrap()
}

/// Repeats `request` until a line blames `stage` for the delay.
#[track_caller]
fn expect_slow(host: HostId, text: &str, stage: &str, mut request: impl FnMut()) {
    let line = until("the line", || {
        request();
        logged(host, text).into_iter().find(|line| field(line, stage) >= DELAY_MS)
    });
    let sum: u64 = ["queued_ms", "replicating_ms", "applying_ms"].map(|name| field(&line, name)).iter().sum();
    assert!((sum..sum + 3).contains(&field(&line, "total_ms")), "{line}");
}

#[test]
fn slow_applies_and_lookups_are_logged_at_a_limited_rate_and_counted() {
    let (id, dir, probe, start) = (unique_id(), temp_dir(), Probe::default(), Instant::now());
    let host = NodeHost::open(host_config(&dir, id.0)).unwrap();
    let group = start_alone(&host, 1, Sum::probed(&probe));
    put(&group, 1);
    [Call::Apply, Call::Lookup].into_iter().for_each(|call| probe.delay(call, DELAY));
    expect_slow(id, "slow read", "applying_ms", || _ = read(&group));
    expect_slow(id, "slow proposal", "applying_ms", || (0..3).for_each(|_| _ = put(&group, 1)));
    assert!(logged(id, "slow proposal").len() as u64 <= 1 + start.elapsed().as_secs() / 5);
    wait_for("the count", || super::series(&host)[r#"slow_requests_total{operation="proposal"}"#] >= 3.0);
}

#[test]
fn a_client_logs_the_time_that_it_has_waited_for_another_host() {
    let (ids, dirs, probe) = ([unique_id(), unique_id()], [temp_dir(), temp_dir()], Probe::default());
    let hosts = [0, 1].map(|at| NodeHost::builder(host_config(&dirs[at], ids[at].0)).waive_catalog().open().unwrap());
    connect(&hosts);
    hosts[1].serve_clients::<Sum>("sum").unwrap();
    put(&start_alone(&hosts[1], 1, Sum::probed(&probe)), 1);
    probe.delay(Call::Apply, DELAY);
    let client = hosts[0].client::<Sum>("sum").unwrap();
    let line = until("the line", || {
        drop(client.propose(GroupId(1), &1, TIMEOUT).wait());
        logged(ids[0], "slow client request").into_iter().find(|line| field(line, "sent_ms") >= DELAY_MS)
    });
    assert_eq!(field(&line, "to"), ids[1].0);
    let sum: u64 = ["routing_ms", "sent_ms", "backoff_ms"].map(|name| field(&line, name)).iter().sum();
    assert!((sum..sum + 3).contains(&field(&line, "total_ms")), "{line}");
}

#[test]
fn a_slow_disk_counts_as_replicating() {
    let (id, dir, disk) = (unique_id(), temp_dir(), SlowDisk::default());
    let host = NodeHost::builder(host_config(&dir, id.0)).file_system(Arc::new(disk.clone())).open().unwrap();
    let group = start_alone(&host, 1, Sum::default());
    put(&group, 1);
    disk.delay(DELAY + Duration::from_millis(100));
    expect_slow(id, "slow proposal", "replicating_ms", || _ = put(&group, 1));
    disk.recover();
}

#[test]
fn the_wait_for_a_leader_counts_as_queued() {
    let (ids, dirs) = ([unique_id(), unique_id()], [temp_dir(), temp_dir()]);
    let hosts = [0, 1].map(|at| NodeHost::builder(host_config(&dirs[at], ids[at].0)).waive_catalog().open().unwrap());
    connect(&hosts);
    let start = |at: usize, group| {
        let members = ReplicaStart::bootstrap([(ReplicaId(1), ids[0]), (ReplicaId(2), ids[1])]);
        hosts[at].start_replica(members, group_config(group, at as u64 + 1), Sum::default).unwrap()
    };
    let mut groups = 1..;
    expect_slow(ids[0], "slow proposal", "queued_ms", || {
        let group = groups.next().unwrap();
        let write = start(0, group).propose(1, TIMEOUT).unwrap();
        std::thread::sleep(DELAY + Duration::from_millis(100));
        start(1, group);
        // Ignore the result, because a second election may drop the write.
        drop(write.wait());
    });
}

#[test]
fn a_group_that_is_only_read_is_among_the_hottest() {
    let dir = temp_dir();
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    let groups = [1, 2].map(|group| start_alone(&host, group, Sum::default()));
    wait_for("both rates", || {
        read(&groups[0]);
        groups[1].stale_read(()).unwrap();
        let values = super::series(&host);
        let rate = |group| values.get(&format!(r#"hottest_group_reads_per_second{{group="{group}"}}"#));
        [1, 2].map(rate).iter().all(|rate| *rate > Some(&0.0))
    });
}

#[test]
fn a_warning_that_repeats_is_summarized() {
    let (id, dir, probe, start) = (unique_id(), temp_dir(), Probe::default(), Instant::now());
    // Use separate threads: each thread counts its own repeated warnings, and on a busy machine a spare thread may
    // replace the single thread of the compact layout.
    let config = NodeHostConfig { threads: Threads::Separate, ..host_config(&dir, id.0) };
    let host = NodeHost::open(config).unwrap();
    let group = start_alone(&host, 1, Sum::probed(&probe));
    put(&group, 1);
    probe.fail(Call::Save);
    while probe.count(Call::Save) < 60 {
        assert!(group.request_snapshot(SnapshotOptions::default(), TIMEOUT).and_then(Pending::wait).is_err());
    }
    let lines = logged(id, "snapshot save failed");
    assert!(lines.len() as u64 <= 10 + start.elapsed().as_secs() / 30 && lines[9].contains("repeats=10"), "{lines:?}");
}
