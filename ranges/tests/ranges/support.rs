//! Clusters and machines for the tests.

use longboat::{
    BackupOptions, ClusterError, GroupId, HostId, NodeHost, RangeState, RecoverOptions, RecoveryReport, ReplicaId,
};
use longboat_ranges::testing::{ManualMerge, MergeStep};
use longboat_ranges::{Abort, Kv, MemoryStore, RangeInfo, RangeMachine, RangeStore, Ranges, Row, Rows, Scan, Span};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use testkit::{Hosts, Setup, TIMEOUT, until, wait_for};

/// Longer than any test.
pub(crate) const NEVER: Duration = Duration::from_secs(3600);

/// Each key has a list of numbers. A command appends a number, and returns the list's new length.
pub(crate) struct Lists;

impl RangeMachine for Lists {
    type Command = (String, u64);
    type Output = usize;
    type Query = String;
    type Answer = Vec<u64>;
    const NAME: &str = "lists";
    const SPLITS_BY_LOAD: bool = true;

    fn command_span((key, _): &(String, u64)) -> Span {
        Span::key(key)
    }

    fn query_span(key: &String) -> Span {
        Span::key(key)
    }

    fn apply(rows: &mut Rows, (key, item): (String, u64)) -> Result<usize, Abort> {
        let list = [&rows.get(&key)?.unwrap_or_default()[..], &item.to_le_bytes()].concat();
        rows.put(key, &list[..])?;
        Ok(list.len() / 8)
    }

    fn lookup(rows: &Rows, key: String) -> Result<Vec<u64>, Abort> {
        Ok(items(&rows.get(key)?.unwrap_or_default()))
    }
}

pub(crate) fn items(list: &[u8]) -> Vec<u64> {
    list.as_chunks().0.iter().map(|item| u64::from_le_bytes(*item)).collect()
}

/// A store with the key space `kv`, and fast elections.
pub(crate) fn store() -> RangeStore {
    let store = RangeStore::new().space::<Kv>("kv").cache_bytes(1 << 20).balance_leaders(false);
    let store = store.split_requests_per_second(0);
    store.group_config(|config| (config.election_timeout_ms, config.heartbeat_interval_ms) = (500, 40))
}

/// Like `store`, but ranges merge only on request. A merged range is deleted after `delay`.
pub(crate) fn manual_store(delay: Duration) -> RangeStore {
    store().merge_bytes(0).merge_delay(delay)
}

pub(crate) fn install(setup: &mut Setup, store: RangeStore) {
    setup.options.cluster.balance = true;
    setup.builder(|builder| builder.extension(store));
}

/// Starts hosts with the stores that `store` returns for their IDs.
pub(crate) fn start(count: u64, store: impl Fn(u64) -> RangeStore + Send + Sync + 'static) -> Hosts {
    Hosts::start(count, move |setup| install(setup, store(setup.id)))
}

/// Starts hosts with stores in memory. Index the stores by a host's ID.
pub(crate) fn start_in_memory(count: u64, store: RangeStore) -> (Hosts, Arc<[MemoryStore]>) {
    let stores: Arc<[_]> = (0..=count).map(|_| MemoryStore::default()).collect();
    let shared = Arc::clone(&stores);
    (start(count, move |id| store.clone().in_memory(&shared[id as usize])), stores)
}

pub(crate) fn handle<M: RangeMachine>(host: &NodeHost, name: &str) -> Ranges<M> {
    Ranges::new(host, name).unwrap().with_timeout(TIMEOUT)
}

pub(crate) fn kv(host: &NodeHost) -> Ranges<Kv> {
    handle(host, "kv")
}

/// Creates a key space on the first `replicas` hosts. No replica moves unless the test moves it.
pub(crate) fn create<M: RangeMachine>(hosts: &Hosts, name: &str, replicas: u64) -> Ranges<M> {
    hosts[1].cluster().init(longboat::InitOptions::default()).wait().unwrap();
    let ranges = handle(&hosts[1], name);
    ranges.create((1..=replicas).map(HostId)).wait().unwrap();
    hosts[1].cluster().set_policy(longboat::PolicyChange::default().balance(false), TIMEOUT).wait().unwrap();
    ranges
}

/// Checks that every group of a recovery serves, and that its gaps begin at `starts`.
#[track_caller]
pub(crate) fn assert_gaps(report: &RecoveryReport, starts: &[&str]) {
    assert!(report.groups.iter().all(|group| group.reason.is_none()), "{report:?}");
    assert_eq!(Vec::from_iter(report.gaps.iter().map(|gap| String::from_utf8_lossy(&gap.start))), starts);
    assert_eq!(report.is_complete(), starts.is_empty());
}

pub(crate) fn key(number: usize) -> String {
    format!("k{number:05}")
}

/// Bytes that do not compress.
pub(crate) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    fastrand::Rng::with_seed(seed).fill(&mut noise);
    noise
}

/// Writes the keys with these numbers concurrently, and returns their rows.
pub(crate) fn fill(kv: &Ranges<Kv>, numbers: std::ops::Range<usize>, value_bytes: usize) -> Vec<Row> {
    let rows = Vec::from_iter(numbers.map(|number| (key(number).into_bytes(), noise(number as u64, value_bytes))));
    for rows in rows.chunks(32) {
        let calls = Vec::from_iter(rows.iter().map(|(key, value)| kv.put(key.clone(), value.clone())));
        calls.into_iter().for_each(|call| call.wait().unwrap());
    }
    rows
}

pub(crate) fn collect<M: RangeMachine>(scan: Scan<M>) -> Vec<Row> {
    scan.collect::<Result<_, _>>().unwrap()
}

pub(crate) fn range_of<M: RangeMachine>(ranges: &Ranges<M>, key: &str) -> RangeInfo {
    ranges.list(Span::key(key)).wait().unwrap().remove(0)
}

/// Makes a boundary that a merge may remove.
pub(crate) fn divide<M: RangeMachine>(ranges: &Ranges<M>, key: &str) {
    ranges.split_at(key).wait().unwrap();
    ranges.release_boundary(key).wait().unwrap();
}

/// A merge that no leader takes over.
pub(crate) fn plan<M: RangeMachine>(ranges: &Ranges<M>, key: &str) -> ManualMerge {
    ManualMerge::plan(ranges, key, NEVER).wait().unwrap()
}

/// Returns the state of the last step's group, unless that group is deleted.
pub(crate) fn send<M: RangeMachine>(merge: &ManualMerge, via: &Ranges<M>, steps: &[MergeStep]) -> Option<RangeState> {
    steps.iter().fold(None, |_, step| until("a step", || merge.send(via, *step).wait().ok()))
}

/// Waits until every range serves or is in the state `also`, and each key has one owner. Returns the groups that serve.
pub(crate) fn at_rest(host: &NodeHost, also: RangeState) -> Vec<GroupId> {
    until("the end of all merges", || {
        let map = host.cluster().ranges(TIMEOUT).wait().unwrap();
        let (serving, others): (Vec<_>, Vec<_>) =
            map.ranges.iter().partition(|it| it.descriptor.state == RangeState::Serving);
        let is_at_rest = map.faults.is_empty() && others.iter().all(|it| it.descriptor.state == also);
        is_at_rest.then(|| serving.iter().map(|range| range.group).collect())
    })
}

pub(crate) fn starts<M: RangeMachine>(ranges: &Ranges<M>) -> Vec<String> {
    let listed = ranges.list(..).wait().unwrap();
    listed.iter().map(|range| range.span.start().escape_ascii().to_string()).collect()
}

pub(crate) fn move_replica(via: &NodeHost, group: GroupId, from: u64, to: u64) {
    let members = via.cluster().locate_group(group, TIMEOUT).wait().unwrap().membership;
    let old: ReplicaId = *members.hosts.iter().find(|(_, member)| member.host == HostId(from)).unwrap().0;
    until("the move", || via.cluster().move_replica(group, old, HostId(to), None, TIMEOUT).wait().ok());
}

/// Stops host 1's replica of the group, until that host restarts.
pub(crate) fn stop(hosts: &Hosts, group: GroupId) {
    hosts[1].stop_replica(group).unwrap();
    wait_for("the stop", || hosts[1].replica(group).is_err());
}

pub(crate) fn back_up_whole(hosts: &Hosts, dir: &Path) {
    let backup = hosts[1].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(()));
    let manifest = backup.wait().unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
}

/// Checks that all replicas of each range have the same state.
pub(crate) fn verify<M: RangeMachine>(hosts: &Hosts, ranges: &Ranges<M>) {
    for RangeInfo { group, .. } in ranges.list(..).wait().unwrap() {
        let verdict = until("a comparison of all replicas", || {
            let replica = hosts.iter().find_map(|host| host.replica(group).ok().filter(|it| it.is_leader()))?;
            replica.verify(TIMEOUT / 8).ok()?.wait().ok().filter(|verdict| verdict.not_compared.is_empty())
        });
        assert!(verdict.is_equal(), "group {group}: {verdict:?}");
    }
}

pub(crate) fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The value of a series, by its name and labels without the common prefix.
pub(crate) fn metric(host: &NodeHost, series: &str) -> Option<f64> {
    host.metrics()
        .lines()
        .find_map(|line| line.strip_prefix("longboat_")?.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Runs a recovery. A host that has just responded is refused for some seconds, so this function repeats the recovery
/// until it is accepted.
#[track_caller]
pub(crate) fn run_recovery(host: &NodeHost, options: RecoverOptions) -> Result<RecoveryReport, ClusterError> {
    until("the lost hosts to fall silent", || match host.cluster().recover(options.clone()).wait() {
        Err(ClusterError::LostHostAnswers(_)) => None,
        outcome => Some(outcome),
    })
}
