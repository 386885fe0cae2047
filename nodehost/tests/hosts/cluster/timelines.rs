//! A timeline that an earlier release's offline restore has started admits no host from another timeline.

use longboat::TimelineState::{Replaced, Serving};
use longboat::view::{Finding, FindingKind};
use longboat::*;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testkit::*;

const G: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
/// The timeout of requests that must not succeed.
const BRIEFLY: Duration = Duration::from_millis(500);

fn setup(s: &mut Setup) {
    s.factory::<Sum>("sum");
}

/// Gives the hosts a catalog and `G`, whose sum is 1.
fn prepare(hosts: Hosts, on: &[u64]) -> Hosts {
    hosts.connected();
    hosts.finalized();
    with_a_catalog(&hosts[1]);
    hosts.create(G, "sum", on).unwrap();
    hosts.put::<Sum>(on[0], G, 1);
    wait_for("the records", || hosts.iter().all(|host| host.cluster().record().is_some()));
    hosts
}

fn start(count: u64, on: &[u64]) -> Hosts {
    prepare(Hosts::in_memory(count, setup), on)
}

/// Records on closed hosts that they serve on a timeline, after a restore in place of the `named` hosts.
pub(super) fn restore(hosts: &Hosts, ids: &[u64], named: &[u64], timeline: u64) {
    let earlier = Vec::from_iter((0..timeline).map(|id| format!("{id:016x}")));
    let joined = Vec::from_iter(ids.iter().map(|id| (*id, timeline)));
    for id in ids {
        let file = longboat_engine::PeerFile::new(Arc::new(longboat_io::RealDisk), hosts.dir(*id));
        let cluster = longboat_cluster::identity::read_record(&file).unwrap().unwrap().cluster.0;
        // See docs/internals/timelines.md.
        let (plan, settled) = ((cluster, 7u64, timeline, named, ""), (1u8, format!("{timeline:016x}")));
        let body = postcard::to_extend(&(plan, timeline, settled, &joined, &earlier), Vec::new()).unwrap();
        let checksum = longboat_raft::crc::crc32c(0, &body).to_le_bytes();
        std::fs::write(hosts.dir(*id).join("timeline"), [&b"LBTIMEL1"[..], &checksum, &body].concat()).unwrap();
    }
}

fn open(hosts: &mut Hosts, ids: &[u64]) {
    ids.iter().for_each(|id| hosts.open(*id));
}

fn status(hosts: &Hosts, id: u64) -> TimelineStatus {
    hosts[id].info().timeline
}

/// Waits until these hosts serve on one timeline.
#[track_caller]
fn agreed(hosts: &Hosts, ids: &[u64]) -> TimelineId {
    until("one timeline", || {
        let id = status(hosts, ids[0]).id?;
        ids.iter().map(|id| status(hosts, *id)).all(|own| (own.id, own.state) == (Some(id), Serving)).then_some(id)
    })
}

/// Waits until a host is in this state for a cause that has this text.
#[track_caller]
fn problem(hosts: &Hosts, id: u64, state: TimelineState, text: &str) -> TimelineProblem {
    until(text, || {
        let status = status(hosts, id);
        // The application may exit as soon as it sees this state.
        assert!(status.state != Replaced || hosts.dir(id).join("replaced").exists());
        status.problem.filter(|problem| status.state == state && problem.cause.contains(text))
    })
}

/// Waits until the first finding at a host is about the timeline of `subject`, and has this text.
#[track_caller]
fn finding(hosts: &Hosts, at: u64, subject: u64, text: &str) -> Finding {
    until(text, || {
        let health = hosts[at].cluster().health(BRIEFLY).wait().ok()?;
        let first = health.findings.first().filter(|first| first.kind == FindingKind::Timeline)?;
        assert!(!health.healthy);
        (first.hosts == [HostId(subject)] && first.cause.contains(text)).then(|| first.clone())
    })
}

#[track_caller]
fn healthy(hosts: &Hosts) {
    wait_for("health", || hosts[1].cluster().health(TIMEOUT).wait().is_ok_and(|health| health.healthy));
}

#[track_caller]
fn assert_serves_nothing(hosts: &Hosts, id: u64, group: GroupId) {
    let written = hosts[id].group::<Sum>(group).ok().and_then(|group| group.propose(0, BRIEFLY).ok()?.wait().ok());
    assert_eq!(written, None);
}

fn create(hosts: &Hosts, group: GroupId, on: &[u64]) {
    let new = NewGroup::new(group, "sum", on.iter().copied().map(HostId)).unreachable_hosts_max(1);
    until("the creation", || hosts[1].cluster().create_group(new.clone(), TIMEOUT).wait().ok());
}

#[test]
fn a_forgotten_host_is_refused_and_is_healed_by_the_printed_remedy() {
    let hosts = Hosts::start(4, setup);
    let mut hosts = prepare(hosts, &[2, 3, 4]);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3], &[1, 2, 3, 4], 1);
    open(&mut hosts, &[1, 2, 3]);
    create(&hosts, OTHER, &[1, 2, 3]);
    hosts.put::<Sum>(1, OTHER, 7);

    hosts.open(4);
    let own = problem(&hosts, 4, Replaced, "host 4 has missed the restore of backup");
    assert_eq!(hosts[4].info().failed, Some(own.to_string()));
    for at in [1, 4] {
        let remedy = finding(&hosts, at, 4, "host 4 has missed the restore").remedy;
        assert_has(&remedy, "away and keep it, start the host with an empty one");
    }
    hosts.wipe(4);
    hosts.open(4);
    hosts.connected();
    let repair =
        || hosts[1].cluster().repair(HostId(4), &RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait();
    wait_for("the repair", || repair().is_ok() && hosts[4].has_replica(G));
    healthy(&hosts);
    assert_eq!((hosts.read::<Sum>(4, G), hosts.read::<Sum>(1, OTHER)), (1, 7));
}

#[test]
fn forgotten_hosts_that_are_a_quorum_stop_for_good() {
    let mut hosts = start(5, &[3, 4, 5]);
    hosts.partition(&[4, 5]);
    (1..=3).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2, 3], &[1, 2, 3, 4, 5], 1);
    open(&mut hosts, &[1, 2, 3]);
    agreed(&hosts, &[1, 2, 3]);
    wait_for("a leader", || [4, 5].iter().any(|id| hosts[*id].replica(G).is_ok_and(|own| own.is_leader())));
    assert_eq!(hosts.put::<Sum>(4, G, 100), 101);
    hosts.partition(&[]);
    [4, 5].into_iter().for_each(|id| drop(problem(&hosts, id, Replaced, "has missed")));

    hosts.partition(&[4, 5]);
    for id in [4, 5] {
        hosts.abort(id);
        hosts.open(id);
        assert_eq!(status(&hosts, id).state, Replaced);
    }
    assert_serves_nothing(&hosts, 4, G);
}

#[test]
fn a_rollback_stops_a_forgotten_host_that_has_joined_since_the_backup() {
    let mut hosts = start(3, &[1, 2, 3]);
    let new = hosts.add_host();
    hosts.connected();
    create(&hosts, OTHER, &[new]);
    wait_for("its record", || hosts[new].cluster().record().is_some());
    (1..=3).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2, 3], &[1, 2, 3], 1);
    open(&mut hosts, &[1, 2, 3]);
    assert_has(
        &problem(&hosts, new, Replaced, "is no part of the restore").remedy,
        "keep it, start the host with an empty one",
    );
    assert_serves_nothing(&hosts, new, OTHER);
}

#[track_caller]
fn recover(hosts: &Hosts, at: u64, lost: &[u64]) {
    let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
    let _ = until("the recovery", || hosts[at].cluster().recover(options.clone()).wait().ok());
}

#[track_caller]
fn assert_lost(hosts: &Hosts, ids: &[u64]) {
    for id in ids {
        assert_has(&until("the notice", || hosts[*id].info().failed), "declared this host lost");
    }
}

/// Opens a host that knows `peer`, while no other host knows it.
fn open_uninvited(hosts: &mut Hosts, id: u64, peer: u64) {
    hosts.open_with(id, |s| s.is_introduced = false);
    hosts[id].set_peer_address(HostId(peer), hosts[peer].local_address());
}

#[test]
fn lost_hosts_stop_although_they_were_retired() {
    let gossiping = |s: &mut Setup| {
        setup(s);
        (s.options.discovery.gossip, s.options.discovery.insecure) = (true, true);
    };
    let mut hosts = prepare(Hosts::start(3, gossiping), &[1, 2, 3]);
    hosts.read::<Sum>(3, G);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    recover(&hosts, 3, &[1, 2]);
    for id in [1, 2] {
        wait_for("the retirement", || hosts[3].retire_host(HostId(id)).is_ok());
        hosts[3].remove_peer(HostId(id));
        open_uninvited(&mut hosts, id, 3);
    }
    assert_lost(&hosts, &[1, 2]);
    drop(hosts.take(1).abort());
    hosts.open_with(1, |s| s.is_introduced = false);
    assert!(hosts[1].info().failed.is_some());
    assert_eq!(hosts.put::<Sum>(3, G, 1), 2);
}

#[test]
fn a_forgotten_host_stops_although_the_restored_ones_refuse_its_handshake() {
    let hosts = Hosts::start(3, setup);
    let mut hosts = prepare(hosts, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2], &[1, 2, 3], 1);
    open(&mut hosts, &[1, 2]);
    agreed(&hosts, &[1, 2]);
    open_uninvited(&mut hosts, 3, 1);
    problem(&hosts, 3, Replaced, "has missed");
}

#[test]
fn of_two_recoveries_that_name_each_other_the_later_prevails() {
    let mut hosts = start(2, &[1, 2]);
    hosts.abort(2);
    recover(&hosts, 1, &[2]);
    hosts.abort(1);
    hosts.open(2);
    recover(&hosts, 2, &[1]);
    hosts.open(1);
    assert_lost(&hosts, &[1]);
    assert_eq!(hosts.put::<Sum>(2, G, 1), 2);
}

#[test]
fn a_host_that_has_missed_a_second_restore_stops() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[3], &[1, 2, 3], 1);
    restore(&hosts, &[1, 2], &[1, 2, 3], 2);
    open(&mut hosts, &[1, 2, 3]);
    problem(&hosts, 3, Replaced, "has missed");
    assert_eq!(hosts.put::<Sum>(1, G, 1), 2);
}

#[test]
fn a_host_that_cannot_reach_a_forgotten_one_reports_it_too() {
    let mut hosts = start(4, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3], &[1, 2, 3, 4], 1);
    hosts.network().intercept(|from, to, _| [(3, 4), (4, 3)].contains(&(from, to)));
    open(&mut hosts, &[1, 2, 3, 4]);
    finding(&hosts, 3, 4, "host 4 has missed the restore");
}

#[test]
fn an_empty_host_joins_the_timeline_unless_it_has_met_the_old_one() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.partition(&[3, 4]);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2], &[1, 2, 3], 1);
    open(&mut hosts, &[1, 2, 4]);
    let timeline = agreed(&hosts, &[1, 2]);
    wait_for("the old record", || hosts[4].cluster().record().is_some());
    hosts.partition(&[]);
    problem(&hosts, 3, Replaced, "has missed");
    let refused = |at, peer| status(&hosts, at).refused.into_iter().find(|problem| problem.host == HostId(peer));
    for (at, peer) in [(1, 4), (4, 1)] {
        let problem = until("the refusal", || refused(at, peer));
        assert_has(&problem.cause, "host 4 is no part of the restore");
        assert_has(&problem.remedy, "to keep the side of host 4, stop the restored hosts");
        assert_has(&problem.remedy, "keep it, start the host with an empty one");
    }

    [3, 4].into_iter().for_each(|id| hosts.wipe(id));
    open(&mut hosts, &[3, 4]);
    wait_for("the timeline", || [3, 4].iter().all(|id| status(&hosts, *id).id == Some(timeline)));
    create(&hosts, OTHER, &[1, 3, 4]);
    assert_eq!(hosts.put::<Sum>(4, OTHER, 5), 5);
    hosts.restart(4);
    assert_eq!((status(&hosts, 4).id, hosts.read::<Sum>(4, OTHER)), (Some(timeline), 5));
}

#[test]
fn a_store_with_a_corrupt_file_of_the_cluster_fails_its_verification() {
    let mut hosts = start(1, &[1]);
    hosts.close(1);
    let verify = || StoreReader::open(hosts.dir(1), None).unwrap().verify_host_files();
    for name in [
        "timeline",
        "replaced",
        "excluded",
        "decided",
        "unchecked",
        "kept",
        "ancestors",
        "unrestored",
        "versions",
        "cluster",
        "recovery",
    ] {
        let path = hosts.dir(1).join(name);
        let intact = std::fs::read(&path);
        std::fs::write(&path, "corrupt").unwrap();
        assert_has(&verify().unwrap_err().to_string(), name);
        intact.map_or_else(|_| std::fs::remove_file(&path), |bytes| std::fs::write(&path, bytes)).unwrap();
        verify().unwrap();
    }
}

#[test]
fn a_corrupt_timeline_file_keeps_the_host_closed() {
    let mut hosts = start(1, &[1]);
    hosts.close(1);
    restore(&hosts, &[1], &[1], 1);
    let path = hosts.dir(1).join("timeline");
    let bytes = std::fs::read(&path).unwrap();
    std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert_has(&hosts.try_open_with(1, |_| {}).unwrap_err().to_string(), "timeline is corrupt");
    std::fs::write(&path, bytes).unwrap();
    hosts.open(1);
    assert_eq!(hosts.read::<Sum>(1, G), 1);
}

#[test]
fn a_replaced_host_stops_serving_before_its_disk_has_recorded_that() {
    let (mut hosts, disk) = (start(3, &[1, 2, 3]), SlowDisk::default());
    hosts.close(3);
    let files = Arc::new(disk.clone());
    hosts.open_with(3, |s| s.builder(move |builder| builder.file_system(files)));
    hosts.connected();
    create(&hosts, OTHER, &[3]);
    hosts.partition(&[3]);
    (1..=2).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2], &[1, 2, 3], 1);
    open(&mut hosts, &[1, 2]);
    agreed(&hosts, &[1, 2]);
    let group = hosts[3].group::<Sum>(G).unwrap();
    disk.hang();
    let hung_at = Instant::now();
    hosts.partition(&[]);
    let refusal = until("a refusal", || group.stale_read(()).err());
    assert!(!hosts[3].is_caught_up());
    // This group needs no other host.
    assert!(hosts[3].group::<Sum>(OTHER).ok().is_none_or(|alone| alone.propose(0, BRIEFLY).is_err()));
    let is_told = refusal != RequestError::Busy || hosts[3].info().failed.is_some();
    // An application may exit as soon as it is told, so the host waits this long for its disk.
    assert!(!is_told || hung_at.elapsed() >= Duration::from_secs(10), "{refusal}");
    disk.recover();
    wait_for("the failure", || hosts[3].info().failed.is_some());
    [G, OTHER].into_iter().for_each(|group| assert_serves_nothing(&hosts, 3, group));
    wait_for("the record", || hosts.dir(3).join("replaced").exists());
}

#[test]
fn a_lost_host_stops_when_its_link_returns_without_a_new_connection() {
    let (mut hosts, disk) = (start(3, &[3]), SlowDisk::default());
    hosts.close(3);
    let files = Arc::new(disk.clone());
    hosts.open_with(3, |s| s.builder(move |builder| builder.file_system(files)));
    hosts.connected();
    hosts.read::<Sum>(3, G);
    let group = hosts[3].group::<Sum>(G).unwrap();
    hosts.partition(&[3]);
    recover(&hosts, 1, &[3]);
    // The recovery's own notice, which is repeated only for a while, takes effect after a write.
    disk.hang();
    hosts.partition(&[]);
    until("a refusal", || group.stale_read(()).err());
    disk.recover();
    assert_lost(&hosts, &[3]);
}

#[test]
fn a_host_that_fails_while_it_opens_tells_its_listener() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.close(3);
    recover(&hosts, 1, &[3]);
    hosts.open(3);
    assert_lost(&hosts, &[3]);
    (1..=3).for_each(|id| hosts.abort(id));
    let events = Events::default();
    let listeners = events.listeners();
    hosts.open_with(3, |s| s.builder(move |builder| builder.listeners(listeners)));
    wait_for("the event", || events.all().iter().any(|event| matches!(event, HostEvent::LogFailed(_))));
}
