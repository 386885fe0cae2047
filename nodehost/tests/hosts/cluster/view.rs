//! The view of a cluster, and what hosts that are not part of it say about themselves.

use longboat::view::*;
use longboat::*;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};
use testkit::{Hosts, Sum, TIMEOUT, assert_has, group_config, host_config, members, temp_dir, until, wait_for};

/// Three hosts, and groups 1 to `groups` on all of them.
fn start(groups: u64) -> Hosts {
    let hosts = Hosts::in_memory(3, |_| {});
    (1..=3).for_each(|id| start_groups(&hosts[id], id, groups, group_config));
    hosts
}

fn start_groups(host: &NodeHost, id: u64, groups: u64, config: fn(u64, u64) -> GroupConfig) {
    let spec = |group| (ReplicaStart::bootstrap(members(3)), config(group, id), Sum::default());
    host.start_replicas((1..=groups).map(spec)).unwrap();
}

/// Waits until the findings have exactly these kinds, apart from a missing catalog.
#[track_caller]
fn health(host: &NodeHost, kinds: &[FindingKind]) -> Health {
    until(&format!("findings {kinds:?}"), || {
        let health = host.cluster().health(DEFAULT_TIMEOUT).wait().unwrap();
        let found = health.findings.iter().map(|finding| &finding.kind);
        found.filter(|kind| **kind != FindingKind::NoCatalog).eq(kinds).then_some(health)
    })
}

#[track_caller]
fn finding(host: &NodeHost, kind: FindingKind) -> Finding {
    let findings = || host.cluster().health(DEFAULT_TIMEOUT).wait().unwrap().findings;
    until(kind.name(), || findings().into_iter().find(|finding| finding.kind == kind))
}

fn groups(host: &NodeHost, select: impl FnOnce(&mut GroupFilter)) -> Groups {
    let mut filter = GroupFilter::default();
    select(&mut filter);
    host.cluster().groups(filter, TIMEOUT).wait().unwrap()
}

#[test]
fn health_names_a_lost_host_and_then_the_lost_quorum() {
    let mut hosts = start(3);
    let healthy = health(&hosts[1], &[]);
    assert!(healthy.healthy && healthy.groups[&Condition::Healthy] == 3, "{healthy:?}");
    assert_eq!(healthy.coverage.catalog, CatalogAccess::Absent);
    assert!(healthy.hosts.iter().all(|host| (host.members, host.running) == (3, Some(3))), "{healthy:?}");

    hosts.abort(3);
    let degraded = health(&hosts[1], &[FindingKind::HostDown, FindingKind::UnderReplicated]);
    assert!(!degraded.healthy && degraded.coverage.unanswered == [HostId(3)], "{degraded:?}");
    assert_eq!(degraded.findings[1].groups, [1, 2, 3].map(GroupId));
    assert_has(&degraded.findings[1].cause, "host 3 does not answer");
    let lost = &degraded.hosts[2];
    assert_eq!((lost.condition, lost.members, lost.running), (HostCondition::Down, 3, None));

    hosts.abort(2);
    let down = health(&hosts[1], &[FindingKind::NoQuorum, FindingKind::HostDown, FindingKind::HostDown]);
    assert_eq!(down.findings[0].group_count, 3);
    assert_has(&down.findings[0].remedy, "`longboat cluster recover --lost 2,3`");
}

#[test]
fn a_group_that_is_stopped_everywhere_is_found_although_no_replica_complains() {
    let hosts = start(2);
    health(&hosts[1], &[]);
    hosts[3].stop_replica(GroupId(2)).unwrap();
    let found = health(&hosts[1], &[FindingKind::UnderReplicated]);
    assert_has(&found.findings[0].cause, "the replica on host 3 is stopped");
    (1..=2).for_each(|id| hosts[id].stop_replica(GroupId(2)).unwrap());
    assert_eq!(health(&hosts[1], &[FindingKind::NoQuorum]).findings[0].groups, [GroupId(2)]);
    until("one unhealthy group", || {
        let listed = groups(&hosts[2], |filter| filter.unhealthy = true).groups;
        (listed.len() == 1 && listed[0].members.iter().all(|m| m.condition == MemberCondition::Stopped)).then_some(())
    });
}

/// Hosts with a catalog. Group 7 is only on the last host.
fn with_catalog(count: u64) -> Hosts {
    let hosts = Hosts::in_memory(count, |setup| setup.factory::<Sum>("sum"));
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(GroupId(7), "sum", &[count]).unwrap();
    hosts
}

#[test]
fn the_catalog_reveals_a_group_whose_only_host_is_down_and_its_own_outage_is_reported() {
    let mut hosts = with_catalog(3);
    let healthy = health(&hosts[1], &[]);
    assert_eq!((healthy.coverage.catalog, healthy.groups[&Condition::Healthy]), (CatalogAccess::Available, 2));

    hosts.abort(3);
    let found = health(&hosts[1], &[FindingKind::Missing, FindingKind::HostDown, FindingKind::UnderReplicated]);
    assert_eq!((&found.findings[0].groups[..], &found.findings[0].hosts[..]), (&[GroupId(7)][..], &[HostId(3)][..]));

    hosts.abort(2);
    let kinds = [FindingKind::NoQuorum, FindingKind::CatalogUnavailable, FindingKind::HostDown, FindingKind::HostDown];
    assert_eq!(health(&hosts[1], &kinds).coverage.catalog, CatalogAccess::Unavailable);
}

#[test]
fn a_clash_that_the_catalog_finds_leaves_the_recorded_group_healthy() {
    let mut hosts = with_catalog(3);
    let alone = ReplicaStart::bootstrap([(ReplicaId(9), HostId(4))]);
    hosts.open_without_seats(4, |hosts| drop(hosts[4].start_replica(alone, group_config(7, 9), Sum::default).unwrap()));
    wait_for("the stray", || !hosts[2].cluster().stray_replicas(TIMEOUT).wait().unwrap().remaining.is_empty());
    let found = health(&hosts[2], &[FindingKind::Clash]);
    assert_eq!((&found.findings[0].hosts[..], found.groups[&Condition::Healthy]), (&[HostId(4)][..], 2));
}

#[test]
fn two_groups_with_one_id_clash() {
    let hosts = Hosts::in_memory(2, |_| {});
    for id in 1..=2 {
        let alone = ReplicaStart::bootstrap([(ReplicaId(id), HostId(id))]);
        hosts[id].start_replica(alone, group_config(7, id), Sum::default).unwrap();
    }
    assert_eq!(health(&hosts[1], &[FindingKind::Clash]).findings[0].groups, [GroupId(7)]);
}

#[test]
fn groups_are_paged_and_filtered_and_bad_arguments_are_refused() {
    let hosts = start(5);
    health(&hosts[1], &[]);
    let ids = |page: &Groups| page.groups.iter().map(|group| group.group.0).collect::<Vec<_>>();
    let first = groups(&hosts[1], |filter| filter.limit = 3);
    assert_eq!((ids(&first), first.remaining), (vec![1, 2, 3], 2));
    let second = groups(&hosts[2], |filter| filter.after = first.next);
    assert_eq!((ids(&second), second.next), (vec![4, 5], None));
    assert!(groups(&hosts[1], |filter| filter.host = Some(HostId(9))).groups.is_empty());

    let (cluster, mut filter) = (hosts[1].cluster(), GroupFilter::default());
    filter.limit = 0;
    assert!(matches!(cluster.groups(filter, TIMEOUT).wait(), Err(ClusterError::Invalid(_))));
    assert!(matches!(cluster.hosts(Duration::ZERO).wait(), Err(ClusterError::Invalid(_))));
}

#[test]
fn metrics_name_the_ten_hottest_and_ten_unhealthy_groups() {
    let mut hosts = start(12);
    let named = |host: &NodeHost, name: &str| {
        let prefix = format!("longboat_{name}{{group=");
        host.metrics().lines().filter(|line| line.starts_with(&prefix)).map(str::to_owned).collect::<Vec<_>>()
    };
    until("the hottest groups", || {
        (1..=12).chain([12; 5]).for_each(|group| _ = hosts.put::<Sum>(1, GroupId(group), 1));
        let hottest = named(&hosts[1], "hottest_group_commits_per_second");
        (hottest.len() == 10 && hottest[0].contains("\"12\"")).then_some(())
    });
    (2..=3).for_each(|id| hosts.abort(id));
    wait_for("ten unhealthy groups", || {
        let unhealthy = named(&hosts[1], "unhealthy_group");
        unhealthy.len() == 10 && unhealthy.iter().all(|line| line.contains("problem=\"no_quorum\""))
    });
}

#[test]
fn no_remedy_names_a_rust_item() {
    for remedy in Problem::ALL.iter().map(|problem| problem.remedy()) {
        let prose: String = remedy.split('`').step_by(2).collect();
        assert!(!prose.contains('_') && !remedy.contains("::"), "{remedy}");
    }
}

/// Opens a gossiping host that serves probes.
fn gossiping(dir: &std::path::Path, id: u64, seed: Option<std::net::SocketAddr>) -> NodeHost {
    let mut options = HostOptions::default();
    options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into());
    (options.discovery.gossip, options.discovery.insecure) = (true, true);
    options.discovery.seeds = seed.into_iter().map(Into::into).collect();
    NodeHost::builder(host_config(dir, id)).options(options).waive_catalog().open().unwrap()
}

pub(super) fn readiness(host: &NodeHost) -> String {
    let mut socket = std::net::TcpStream::connect(host.metrics_address().unwrap()).unwrap();
    socket.write_all(b"GET /readyz HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    format!("{} {}", &response[9..12], response.lines().last().unwrap())
}

#[test]
fn a_host_that_is_one_of_its_seeds_is_unhealthy_until_it_has_met_another() {
    let (dirs, mute) = ([temp_dir(), temp_dir()], std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    // No other test uses this loopback address, so the port stays free until the host binds it.
    let own = std::net::TcpListener::bind("127.0.55.1:0").unwrap().local_addr().unwrap();
    let open = |seeds: &[std::net::SocketAddr]| {
        let mut options = HostOptions::default();
        (options.discovery.gossip, options.discovery.insecure) = (true, true);
        options.discovery.seeds = seeds.iter().copied().map(Into::into).collect();
        let config = NodeHostConfig { listen_address: own, ..host_config(dirs[0].path(), 1) };
        NodeHost::builder(config).options(options).waive_catalog().open().unwrap()
    };
    let examine = |host: &NodeHost| host.cluster().health(TIMEOUT).wait().unwrap();
    let alone = open(&[own]);
    assert!(examine(&alone).healthy);
    alone.close(TIMEOUT).unwrap();
    drop(alone);

    let first = open(&[own, mute.local_addr().unwrap()]);
    let found = examine(&first);
    assert!(!found.healthy);
    assert_has(&found.findings[0].cause, &format!("none of its seeds, {}", mute.local_addr().unwrap()));
    let _second = gossiping(dirs[1].path(), 2, Some(own));
    wait_for("clean health", || examine(&first).healthy);
}

#[test]
fn a_host_is_not_ready_before_it_reaches_a_seed_or_after_it_is_retired() {
    let dirs = [(); 3].map(|()| temp_dir());
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    assert_eq!(readiness(&gossiping(dirs[2].path(), 3, mute.local_addr().ok())), "503 seed not reached");

    let first = gossiping(dirs[0].path(), 1, None);
    let second = gossiping(dirs[1].path(), 2, Some(first.local_address()));
    wait_for("readiness", || first.hosts().len() == 2 && [&second, &first].map(readiness) == ["200 ok"; 2]);
    first.retire_host(HostId(2)).unwrap();
    wait_for("the retired host to learn it", || readiness(&second) == "503 retired");
    assert_eq!(readiness(&first), "200 ok");
    assert_eq!(health(&first, &[]).hosts[1].condition, HostCondition::Retired);
    wait_for("its health to say so", || finding(&second, FindingKind::HostDown).cause.contains("host 2 is retired"));
}

#[test]
fn a_host_that_has_reached_no_seed_is_unhealthy_and_founds_no_cluster() {
    let (dir, mute) = (temp_dir(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let (seed, host) = (mute.local_addr().unwrap().to_string(), gossiping(dir.path(), 3, mute.local_addr().ok()));
    let health = health(&host, &[FindingKind::HostDown]);
    assert!(!health.healthy && health.findings.len() == 1, "{health:?}");
    assert_has(&health.findings[0].cause, &seed);
    let refused = host.cluster().init(InitOptions::default().timeout(Duration::from_millis(200))).wait();
    assert_has(&refused.unwrap_err().to_string(), &seed);
    assert!(!host.cluster().verify(VerifyOptions::default()).wait().unwrap().verified);
    let briefly = Duration::from_millis(300);
    assert!(matches!(host.cursors(GroupId(1), briefly).wait(), Err(StreamError::Timeout { .. })));
    let read = host.client::<Sum>("sum").unwrap().read(GroupId(1), &(), briefly).wait();
    assert_eq!(read.unwrap_err().kind, ClientErrorKind::Timeout);
}

#[test]
fn a_new_machine_is_not_ready_until_it_may_take_over_its_host_id() {
    let dirs = [(); 3].map(|()| temp_dir());
    let first = gossiping(dirs[0].path(), 1, None);
    let old = gossiping(dirs[1].path(), 2, Some(first.local_address()));
    let is_connected = || first.hosts().iter().any(|known| known.host == HostId(2) && known.connected);
    wait_for("the old machine", is_connected);
    // The new host opens before the old host stops, so that it cannot get the old host's port.
    let new = gossiping(dirs[2].path(), 2, Some(first.local_address()));
    old.abort().unwrap();
    wait_for("the refusal", || !is_connected() && first.hosts()[1].conflict.is_some());
    wait_for("the new machine to hear of its seed", || new.hosts().len() == 2);
    wait_for("the new machine to notice", || readiness(&new) == "503 not admitted");
    first.cluster().replace_host(HostId(2), None, TIMEOUT).wait().unwrap();
    wait_for("readiness", || readiness(&new) == "200 ok");
}

#[test]
fn the_refusals_of_a_retired_host_are_logged_once_per_interval() {
    let (dirs, id) = ([(); 2].map(|()| temp_dir()), crate::tls::unique_id());
    let first = gossiping(dirs[0].path(), 1, None);
    let _second = gossiping(dirs[1].path(), id.0, Some(first.local_address()));
    wait_for("the second host", || first.hosts().iter().any(|known| known.host == id && known.connected));
    let start = Instant::now();
    first.retire_host(id).unwrap();
    wait_for("repeated refusals", || first.info().transport.closed_bad >= 6);
    let refusal = format!("host {id} is refused");
    let logged = crate::tls::LOG.lock().iter().filter(|line| line.contains(&refusal)).count() as u64;
    // Each of the two hosts logs at most one such line per 30 seconds.
    assert!((1..=2 * (1 + start.elapsed().as_secs() / 30)).contains(&logged), "{logged}");
}

/// Blocks the host's poller until the result is dropped, so that it stays connected and answers nothing.
fn pause(host: &NodeHost) -> mpsc::Sender<()> {
    let ((resume, resumed), (pausing, paused)) = (mpsc::channel(), mpsc::channel());
    let (cluster, caller) = (host.cluster(), std::thread::current().id());
    host.cluster().node().spawn(async move {
        while std::thread::current().id() == caller {
            cluster.node().sleep(Duration::from_millis(1)).await.unwrap();
        }
        pausing.send(()).unwrap();
        let _ = resumed.recv();
    });
    paused.recv().unwrap();
    resume
}

#[test]
fn a_paused_host_is_reported_and_not_waited_for() {
    let hosts = start(2);
    health(&hosts[1], &[]);
    let paused = pause(&hosts[3]);
    let found = health(&hosts[1], &[FindingKind::HostDown, FindingKind::UnderReplicated]);
    assert_has(&found.findings[0].cause, "host 3 does not answer");
    drop(paused);
    health(&hosts[1], &[]);
}

/// A waker that blocks the thread which calls it, until the channel closes.
struct Blocker(Mutex<mpsc::Receiver<()>>);

impl Wake for Blocker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.lock().unwrap().recv();
    }
}

#[test]
fn a_busy_host_is_examined_with_a_longer_timeout() {
    let hosts = Hosts::in_memory(2, |setup| setup.config.threads = Threads::Separate);
    let start = |group, count| {
        hosts[1].start_replica(ReplicaStart::bootstrap(members(count)), group_config(group, 1), Sum::default).unwrap()
    };
    // The step worker fails the reads of a group without a quorum.
    let (_, leaderless) = (start(1, 1), start(2, 2));
    let (release, released) = mpsc::channel();
    let waker = Waker::from(Arc::new(Blocker(Mutex::new(released))));
    let _read = until("a read that waits", || {
        let mut read = Box::pin(leaderless.read_index(Duration::from_millis(200)).ok()?);
        read.as_mut().poll(&mut Context::from_waker(&waker)).is_pending().then_some(read)
    });
    assert_has(&finding(&hosts[1], FindingKind::HostSlow).remedy, "a longer --timeout");
    let longer = hosts[1].cluster().health(TIMEOUT);
    drop(release);
    assert!(longer.wait().unwrap().findings.iter().all(|finding| finding.kind != FindingKind::HostSlow));
}

/// Prints the time of each view while one of three hosts is paused, with a catalog. `LONGBOAT_VIEW_GROUPS` sets the
/// size.
#[test]
#[ignore = "a measurement, which needs an optimized build and an idle machine"]
fn views_answer_within_two_seconds_with_a_host_paused() {
    let count = std::env::var("LONGBOAT_VIEW_GROUPS").map_or(100_000, |groups| groups.parse().unwrap());
    let hosts =
        Hosts::in_memory(3, |setup| setup.config.journal_bytes_max = NodeHostConfig::default().journal_bytes_max);
    let config = |group, id| GroupConfig { group: GroupId(group), replica: ReplicaId(id), ..GroupConfig::default() };
    (1..=3).for_each(|id| start_groups(&hosts[id], id, count, config));
    (1..=3).for_each(|id| hosts[id].wait_ready(10 * TIMEOUT).unwrap());
    let start = Instant::now();
    let recorded = hosts[1].cluster().init(InitOptions::default()).wait().unwrap().groups;
    println!("init: {:?}", start.elapsed());
    assert_eq!(recorded, count);
    health(&hosts[1], &[]);
    let _paused = pause(&hosts[3]);
    let (cluster, mut slowest) = (hosts[1].cluster(), Duration::ZERO);
    let mut timed = |name: &str, view: &dyn Fn() -> Coverage| {
        let start = Instant::now();
        let Coverage { unanswered, catalog, .. } = view();
        println!("{name}: {:?}, catalog {catalog:?}, no answer from {unanswered:?}", start.elapsed());
        assert_eq!(unanswered, [HostId(3)]);
        slowest = slowest.max(start.elapsed());
        catalog
    };
    let mut round = || {
        [
            timed("health", &|| cluster.health(DEFAULT_TIMEOUT).wait().unwrap().coverage),
            timed("hosts", &|| cluster.hosts(DEFAULT_TIMEOUT).wait().unwrap().coverage),
            timed("groups", &|| cluster.groups(GroupFilter::default(), DEFAULT_TIMEOUT).wait().unwrap().coverage),
        ]
    };
    // The paused host may lead the catalog, which the first views then do without.
    round();
    cluster.policy(TIMEOUT).wait().unwrap();
    (0..2).for_each(|_| assert_eq!(round(), [CatalogAccess::Available; 3]));
    assert!(slowest < Duration::from_secs(2), "{slowest:?}");
}

#[test]
fn the_watches_of_a_key_space_that_no_host_has_are_an_error() {
    let hosts = Hosts::start(1, |setup| setup.options.admin.enabled = true);
    hosts.found();
    let args = serde_json::json!({ "space": "nope", "timeout_ms": 60_000 });
    let request = serde_json::json!({ "command": "cluster", "name": "watches", "args": args });
    let refusal = AdminClient::new(hosts.dir(1)).request(&request, TIMEOUT, drop).unwrap_err();
    assert_has(&refusal.to_string(), "the key space \"nope\"");
}
