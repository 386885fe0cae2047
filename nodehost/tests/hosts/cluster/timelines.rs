//! The restore of a whole cluster starts a timeline, which no host with another history enters.

use crate::recoveries::run_recovery;
use longboat::TimelineState::{Replaced, Serving, Waiting};
use longboat::view::{Finding, FindingKind};
use longboat::*;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use testkit::*;

const G: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
/// For requests that must not succeed.
const BRIEFLY: Duration = Duration::from_millis(500);

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn setup(s: &mut Setup) {
    s.factory::<Sum>("sum");
}

/// Gives the hosts a catalog and `G`, which holds 1, and backs them up.
fn backed_up(hosts: Hosts, on: &[u64]) -> (Hosts, TempDir) {
    hosts.connected();
    until("the catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok());
    hosts.create(G, "sum", on).unwrap();
    hosts.put::<Sum>(on[0], G, 1);
    let dir = back_up(&hosts);
    (hosts, dir)
}

fn start(count: u64, on: &[u64]) -> (Hosts, TempDir) {
    let hosts = Hosts::in_memory(count, setup);
    hosts.connected();
    hosts.finalized();
    backed_up(hosts, on)
}

fn back_up(hosts: &Hosts) -> TempDir {
    let dir = temp_dir();
    let report = hosts[1].cluster().backup(&dir, BackupOptions::default(), proceed).wait().unwrap();
    assert!(report.manifest.is_complete(), "{report:?}");
    dir
}

fn in_place() -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.remove_unknown_groups = true;
    options
}

fn in_epoch(epoch: u64) -> RestoreOptions {
    let mut options = in_place();
    options.epoch = Some(GroupEpoch(epoch));
    options
}

fn onto(ids: &[u64]) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Onto(ids.iter().copied().map(HostId).collect());
    options
}

#[track_caller]
fn restore(hosts: &Hosts, ids: &[u64], dir: &TempDir, options: &RestoreOptions) {
    for id in ids {
        restore_backup(&hosts.config(*id), dir, options.clone(), proceed).unwrap();
    }
}

#[track_caller]
fn restore_empty(hosts: &mut Hosts, ids: &[u64], dir: &TempDir, options: &RestoreOptions) {
    ids.iter().for_each(|id| hosts.wipe(*id));
    restore(hosts, ids, dir, options);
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

fn create_and_delete(hosts: &Hosts, group: GroupId) {
    create(hosts, group, &[1, 2, 3]);
    until("the deletion", || hosts[1].cluster().delete_group(group, TIMEOUT).wait().ok());
}

#[test]
fn a_forgotten_host_is_refused_deletes_nothing_and_is_healed_by_the_printed_remedy() {
    let hosts = Hosts::start(4, setup);
    hosts.finalized();
    let (mut hosts, dir) = backed_up(hosts, &[2, 3, 4]);
    hosts.put::<Sum>(4, G, 100);
    create_and_delete(&hosts, OTHER);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3], &dir, &in_place());
    open(&mut hosts, &[1, 2, 3]);
    create(&hosts, OTHER, &[1, 2, 3]);
    hosts.put::<Sum>(1, OTHER, 7);

    hosts.open(4);
    let own = problem(&hosts, 4, Replaced, "host 4 has missed the restore of backup");
    assert_eq!(hosts[4].info().failed, Some(own.to_string()));
    for at in [1, 4] {
        let remedy = finding(&hosts, at, 4, "host 4 has missed the restore").remedy;
        assert_has(&remedy, "away and keep it, restore the host from backup");
    }
    restore_empty(&mut hosts, &[4], &dir, &RestoreOptions::default());
    hosts.open(4);
    healthy(&hosts);
    assert_eq!((hosts.read::<Sum>(4, G), hosts.read::<Sum>(1, OTHER)), (1, 7));
}

#[test]
fn forgotten_hosts_that_are_a_quorum_stop_for_good_and_can_be_restored_in_place() {
    let (mut hosts, dir) = start(5, &[3, 4, 5]);
    hosts.partition(&[4, 5]);
    (1..=3).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2, 3], &dir, &in_place());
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
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    hosts.partition(&[]);
    restore(&hosts, &[4, 5], &dir, &in_place());
    open(&mut hosts, &[4, 5]);
    assert_eq!(hosts.read::<Sum>(5, G), 1);
    healthy(&hosts);
}

#[test]
fn a_rollback_stops_a_forgotten_host_that_has_joined_since_the_backup() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    let new = hosts.add_host();
    hosts.connected();
    create(&hosts, OTHER, &[new]);
    wait_for("its record", || hosts[new].cluster().record().is_some());
    (1..=3).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2, 3], &dir, &in_place());
    open(&mut hosts, &[1, 2, 3]);
    assert_has(
        &problem(&hosts, new, Replaced, "is no part of the restore").remedy,
        "keep it, start the host with an empty one",
    );
    assert_serves_nothing(&hosts, new, OTHER);
}

#[test]
fn of_two_plans_one_serves_and_the_other_names_the_difference() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    let plain = onto(&[1, 2, 3, 4, 5]);
    let mut zoned = plain.clone();
    zoned.zones = [1, 2, 3].map(|id| (HostId(id), "a".to_owned())).into();
    // Each plan has a quorum of its copy of the group.
    restore_empty(&mut hosts, &[4, 5], &dir, &zoned);
    restore_empty(&mut hosts, &[1, 2, 3], &dir, &plain);
    open(&mut hosts, &[4, 5, 1, 2]);
    for id in [1, 4] {
        problem(&hosts, id, Waiting, "with `--onto 1,2,3,4,5 --zones 1=a,2=a,3=a`");
        assert!(hosts[id].has_replica(G));
        assert_serves_nothing(&hosts, id, G);
    }
    hosts.open(3);
    assert_eq!(hosts.put::<Sum>(1, G, 1), 2);
    assert_serves_nothing(&hosts, 4, G);
    assert_has(&finding(&hosts, 1, 4, "--zones").remedy, "with `--onto 1,2,3,4,5`, and start it");
    finding(&hosts, 5, 5, "--zones");

    restore_empty(&mut hosts, &[4, 5], &dir, &plain);
    open(&mut hosts, &[4, 5]);
    agreed(&hosts, &[1, 2, 3, 4, 5]);
    healthy(&hosts);
}

/// Hosts 1 and 2 are a majority of the backup's hosts, and the others one of those that `--onto` lists.
fn with_onto_forgotten_on_two_hosts() -> (Hosts, TempDir) {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    restore_empty(&mut hosts, &[1, 2], &dir, &RestoreOptions::default());
    restore_empty(&mut hosts, &[3, 4, 5], &dir, &onto(&[1, 2, 3, 4, 5]));
    (hosts, dir)
}

#[test]
fn plans_for_different_hosts_hold_each_other_back() {
    let (mut hosts, dir) = with_onto_forgotten_on_two_hosts();
    for ids in [&[1, 3][..], &[2, 4, 5]] {
        open(&mut hosts, ids);
        ids.iter().for_each(|id| drop(problem(&hosts, *id, Waiting, "with `--onto 1,2,3,4,5`")));
    }
    [1, 3].into_iter().for_each(|id| assert_serves_nothing(&hosts, id, G));
    assert!((1..=5).all(|id| status(&hosts, id).state == Waiting));
    restore_empty(&mut hosts, &[1, 2], &dir, &onto(&[1, 2, 3, 4, 5]));
    open(&mut hosts, &[1, 2]);
    agreed(&hosts, &[1, 2, 3, 4, 5]);
}

#[test]
fn of_two_plans_for_different_hosts_that_have_settled_apart_one_stops() {
    let (mut hosts, _dir) = with_onto_forgotten_on_two_hosts();
    hosts.partition(&[1, 2]);
    open(&mut hosts, &[1, 2, 3, 4, 5]);
    let wider = agreed(&hosts, &[3, 4, 5]);
    assert_ne!(agreed(&hosts, &[1, 2]), wider);
    hosts.partition(&[]);
    [1, 2].into_iter().for_each(|id| drop(problem(&hosts, id, Replaced, "with `--onto 1,2,3,4,5`")));
    assert_eq!(agreed(&hosts, &[3, 4, 5]), wider);
}

#[test]
fn a_host_that_misses_a_second_restore_onto_fewer_hosts_stops() {
    let (mut hosts, dir) = start(5, &[3, 4, 5]);
    restore_empty(&mut hosts, &[1, 2, 3, 4, 5], &dir, &in_place());
    open(&mut hosts, &[1, 2, 3, 4, 5]);
    agreed(&hosts, &[1, 2, 3, 4, 5]);
    hosts.put::<Sum>(3, G, 100);
    healthy(&hosts);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    restore_empty(&mut hosts, &[1, 2], &dir, &onto(&[1, 2, 3]));
    open(&mut hosts, &[1, 2]);
    problem(&hosts, 3, Replaced, "with `--onto 1,2,3`");
    assert_eq!(hosts.put::<Sum>(1, G, 1), 2);
}

#[test]
fn a_rollback_in_place_brings_back_the_hosts_that_a_recovery_has_declared_lost() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let _ = run_recovery(&hosts[1], RecoverOptions::new([2, 3].map(HostId)).timeout(TIMEOUT)).unwrap();
    hosts.close(1);
    restore(&hosts, &[1, 2, 3], &dir, &in_epoch(5));
    open(&mut hosts, &[1, 2, 3]);
    assert_eq!([1, 2, 3].map(|id| hosts.put::<Sum>(id, G, 1)), [2, 3, 4]);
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
    for (gossips, is_restored) in [(true, false), (false, true)] {
        let hosts = Hosts::start(3, move |s| {
            setup(s);
            (s.options.discovery.gossip, s.options.discovery.insecure) = (gossips, gossips);
        });
        hosts.finalized();
        let (mut hosts, dir) = backed_up(hosts, &[1, 2, 3]);
        hosts.read::<Sum>(3, G);
        [1, 2].into_iter().for_each(|id| hosts.abort(id));
        if is_restored {
            restore(&hosts, &[1, 2], &dir, &in_place());
        }
        recover(&hosts, 3, &[1, 2]);
        for id in [1, 2] {
            wait_for("the retirement", || !gossips || hosts[3].retire_host(HostId(id)).is_ok());
            hosts[3].remove_peer(HostId(id));
            open_uninvited(&mut hosts, id, 3);
        }
        assert_lost(&hosts, &[1, 2]);
        drop(hosts.take(1).abort());
        hosts.open_with(1, |s| s.is_introduced = false);
        assert!(hosts[1].info().failed.is_some());
        assert_eq!(hosts.put::<Sum>(3, G, 1), 2);
    }
}

#[test]
fn a_forgotten_host_stops_although_the_restored_ones_refuse_its_handshake() {
    let hosts = Hosts::start(3, setup);
    hosts.finalized();
    let (mut hosts, dir) = backed_up(hosts, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2], &dir, &in_place());
    open(&mut hosts, &[1, 2]);
    agreed(&hosts, &[1, 2]);
    open_uninvited(&mut hosts, 3, 1);
    problem(&hosts, 3, Replaced, "has missed");
}

#[test]
fn a_recovery_prevails_over_a_rollback_that_was_given_up() {
    for (is_empty, settles_apart) in [(false, false), (true, true)] {
        let (mut hosts, dir) = start(3, &[1, 2, 3]);
        assert_eq!(hosts.put::<Sum>(3, G, 100), 101);
        [1, 2].into_iter().for_each(|id| if is_empty { hosts.wipe(id) } else { hosts.abort(id) });
        restore(&hosts, &[1, 2], &dir, &in_place());
        recover(&hosts, 3, &[1, 2]);
        if settles_apart {
            hosts.partition(&[3]);
        }
        open(&mut hosts, &[1, 2]);
        if settles_apart {
            agreed(&hosts, &[1, 2]);
            hosts.partition(&[]);
        }
        assert_lost(&hosts, &[1, 2]);
        assert_eq!((hosts.put::<Sum>(3, G, 1), agreed(&hosts, &[3])), (102, TimelineId::ZERO));
    }
}

#[test]
fn a_rollback_prevails_over_an_earlier_recovery_whose_survivor_was_forgotten() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2], &dir, &in_place());
    recover(&hosts, 3, &[1, 2]);
    restore(&hosts, &[1, 2], &dir, &in_place());
    open(&mut hosts, &[1, 2]);
    problem(&hosts, 3, Replaced, "has missed");
    assert_eq!(hosts.put::<Sum>(1, G, 1), 2);
}

#[test]
fn of_two_recoveries_that_name_each_other_the_later_prevails() {
    let (mut hosts, _dir) = start(2, &[1, 2]);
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
fn a_session_of_an_abandoned_timeline_has_expired() {
    let (mut hosts, dir) = start(1, &[1]);
    let [mut abandoned, mut present] = [(); 2].map(|()| {
        restore_empty(&mut hosts, &[1], &dir, &in_place());
        hosts.open(1);
        hosts.read::<Sum>(1, G);
        hosts.group::<Sum>(1, G).register_session(TIMEOUT).unwrap().wait().unwrap()
    });
    let add = |session: &mut ClientSession, value| {
        let series = session.begin().unwrap();
        hosts.group::<Sum>(1, G).propose_in(session, series, value, TIMEOUT).unwrap().wait()
    };
    assert_eq!(add(&mut present, 5), Ok(6));
    assert_eq!(add(&mut abandoned, 7), Err(RequestError::SessionExpired));
}

#[test]
fn a_host_that_is_restored_alone_serves_nothing_and_stops_no_other() {
    let (mut hosts, _) = start(3, &[3]);
    create(&hosts, OTHER, &[1, 2]);
    let dir = back_up(&hosts);
    hosts.close(3);
    restore(&hosts, &[3], &dir, &in_place());
    hosts.open(3);
    problem(&hosts, 3, Waiting, "and host 1 is not");
    assert_serves_nothing(&hosts, 3, G);
    finding(&hosts, 1, 3, "host 3 is restored");
    assert_eq!(agreed(&hosts, &[1, 2]), TimelineId::ZERO);
    let recovered = run_recovery(&hosts[3], RecoverOptions::new([HostId(1), HostId(2)]));
    assert_has(&recovered.unwrap_err().to_string(), "host 3 is restored");

    hosts.close(1);
    restore(&hosts, &[1], &dir, &in_place());
    hosts.open(1);
    assert_eq!(hosts.put::<Sum>(3, G, 1), 2);
    problem(&hosts, 2, Replaced, "has missed");
}

#[test]
fn a_majority_of_a_restore_waits_while_the_cluster_serves_on_other_hosts() {
    for is_empty in [true, false] {
        let (mut hosts, dir) = start(6, &[1, 2, 3]);
        create(&hosts, OTHER, &[4, 5, 6]);
        [1, 2].into_iter().for_each(|id| if is_empty { hosts.wipe(id) } else { hosts.abort(id) });
        restore(&hosts, &[1, 2], &dir, &in_place());
        // They meet only after they have heard all serving hosts, however slow the machine is.
        hosts.network().intercept(|from, to, _| from <= 2 && to <= 2);
        open(&mut hosts, &[1, 2]);
        wait_for("all statements", || [1, 2].iter().all(|id| status(&hosts, *id).refused.len() == 4));
        hosts.network().intercept(|_, _, _| false);
        problem(&hosts, 1, Waiting, "its cluster serves on hosts outside the restore");
        (0..5).for_each(|_| assert_serves_nothing(&hosts, 1, G));
        assert_eq!((agreed(&hosts, &[4, 5, 6]), hosts.put::<Sum>(4, OTHER, 7)), (TimelineId::ZERO, 7));

        (3..=6).for_each(|id| hosts.abort(id));
        (0..5).for_each(|_| assert_serves_nothing(&hosts, 1, G));
        hosts.restart(1);
        assert_eq!(hosts.put::<Sum>(1, G, 1), 2);
    }
}

#[test]
fn the_hosts_with_replicas_serve_although_most_hosts_of_the_backup_stay_off() {
    let (mut hosts, dir) = start(5, &[4, 5]);
    hosts.close_all();
    restore_empty(&mut hosts, &[4, 5], &dir, &RestoreOptions::default());
    open(&mut hosts, &[4, 5]);
    assert_eq!(hosts.put::<Sum>(4, G, 1), 2);
    restore_empty(&mut hosts, &[1], &dir, &RestoreOptions::default());
    hosts.open(1);
    agreed(&hosts, &[1, 4, 5]);
}

#[test]
fn a_host_that_cannot_reach_a_forgotten_one_reports_it_too() {
    let (mut hosts, dir) = start(4, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3], &dir, &in_place());
    hosts.network().intercept(|from, to, _| [(3, 4), (4, 3)].contains(&(from, to)));
    open(&mut hosts, &[1, 2, 3, 4]);
    finding(&hosts, 3, 4, "host 4 has missed the restore");
}

#[test]
fn a_second_restore_of_a_backup_does_not_continue_the_first() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    restore_empty(&mut hosts, &[1, 2, 3], &dir, &in_place());
    open(&mut hosts, &[1, 2, 3]);
    let first = agreed(&hosts, &[1, 2, 3]);
    hosts.put::<Sum>(3, G, 100);
    healthy(&hosts);

    restore_empty(&mut hosts, &[1, 2], &dir, &in_place());
    hosts.open(1);
    problem(&hosts, 1, Waiting, "host 1 was restored again, and host 3 continues the earlier restore");
    hosts.open(2);
    assert_ne!(agreed(&hosts, &[1, 2]), first);
    assert_eq!(hosts.read::<Sum>(1, G), 1);
    problem(&hosts, 3, Replaced, "has missed");
}

#[test]
fn a_second_rollback_stops_the_host_that_had_only_the_first_and_keeps_all_deletions() {
    let (mut hosts, _) = start(5, &[1, 2, 3]);
    create_and_delete(&hosts, OTHER);
    let has_deletion = |hosts: &Hosts| !hosts[4].cluster().node().host().factories.deletions().is_empty();
    wait_for("the deletion", || has_deletion(&hosts));
    let dir = back_up(&hosts);
    let mut timelines = Vec::new();
    for (ids, options) in [(&[1, 2, 3, 4, 5][..], in_place()), (&[1, 2, 3, 4], in_epoch(3))] {
        hosts.close_all();
        restore(&hosts, ids, &dir, &options);
        open(&mut hosts, ids);
        timelines.push(agreed(&hosts, ids));
        hosts.put::<Sum>(1, G, 100);
    }
    assert_ne!(timelines[0], timelines[1]);
    // Host 4 has no replica.
    assert_eq!(hosts[4].cluster().record(), hosts[1].cluster().record());
    assert_eq!(hosts[4].cluster().record().unwrap().generation, 3);
    assert!(has_deletion(&hosts));
    [2, 3, 4].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(5);
    problem(&hosts, 5, Replaced, "with `--epoch 3`");
}

#[test]
fn a_repeat_that_changes_nothing_keeps_the_timeline() {
    let (mut hosts, dir) = start(4, &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3, 4, 1, 4], &dir, &in_place());
    open(&mut hosts, &[1, 2, 3, 4]);
    let timeline = agreed(&hosts, &[1, 2, 3, 4]);
    hosts.close(4);
    restore(&hosts, &[4], &dir, &in_place());
    hosts.partition(&[4]);
    hosts.open(4);
    assert_eq!(status(&hosts, 4).id, Some(timeline));
    hosts.partition(&[]);
    healthy(&hosts);
}

#[test]
fn hosts_agree_although_the_proposer_crashes_at_any_point() {
    /// The first byte of a statement, after the envelope of a custom transport.
    const STATEMENT: (usize, u8) = (56, 8);
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    for delivered in [4, 8, 12, 16, 20] {
        restore_empty(&mut hosts, &[1, 2, 3], &dir, &in_place());
        hosts.network().intercept(|_, _, frame| frame.get(STATEMENT.0) == Some(&STATEMENT.1));
        open(&mut hosts, &[1, 2, 3]);
        let (count, counted) = (Arc::new(AtomicUsize::new(0)), |count: &AtomicUsize| count.load(Ordering::SeqCst));
        let counter = Arc::clone(&count);
        hosts.network().intercept(move |_, _, frame| {
            frame.get(STATEMENT.0) == Some(&STATEMENT.1) && counter.fetch_add(1, Ordering::SeqCst) >= delivered
        });
        wait_for("statements", || counted(&count) >= delivered || status(&hosts, 1).id.is_some());
        hosts.abort(1);
        hosts.abort(2);
        hosts.network().intercept(|_, _, _| false);
        hosts.open(2);
        let timeline = agreed(&hosts, &[2, 3]);
        hosts.open(1);
        assert_eq!(agreed(&hosts, &[1, 2, 3]), timeline);
    }
    assert_eq!(hosts.read::<Sum>(1, G), 1);
}

#[test]
fn an_empty_host_joins_the_timeline_unless_it_has_met_the_old_one() {
    let (mut hosts, dir) = start(3, &[1, 2, 3]);
    hosts.partition(&[3, 4]);
    restore_empty(&mut hosts, &[1, 2], &dir, &in_place());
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
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("three voters of the catalog, and no finding", || {
        let voters = hosts[1].cluster().locate_group(catalog, TIMEOUT).wait().map(|at| at.membership.voters.len());
        let is_clean = |id| hosts[id].cluster().health(TIMEOUT).wait().is_ok_and(|health| health.findings.is_empty());
        voters == Ok(3) && hosts.holders(catalog).len() == 3 && (1..=4).all(is_clean)
    });
}

#[test]
fn a_forgotten_host_does_not_retire_a_restored_one() {
    let hosts = Hosts::start(4, |s: &mut Setup| {
        setup(s);
        (s.options.discovery.gossip, s.options.discovery.insecure) = (true, true);
    });
    hosts.finalized();
    let (mut hosts, dir) = backed_up(hosts, &[1, 2, 3]);
    hosts.close(4);
    hosts[3].retire_host(HostId(4)).unwrap();
    hosts.close_all();
    restore_empty(&mut hosts, &[1, 2, 4], &dir, &in_place());
    open(&mut hosts, &[1, 2, 4]);
    agreed(&hosts, &[1, 2, 4]);
    // Host 3 would refuse to take it as a peer.
    hosts.close(4);
    hosts.open(3);
    problem(&hosts, 3, Replaced, "has missed");
    hosts[3].set_host_metadata([("is".to_owned(), "back".to_owned())].into()).unwrap();
    // Long enough for several rounds of gossip.
    std::thread::sleep(Duration::from_secs(3));
    assert!(hosts[1].hosts().iter().all(|known| !known.retired && known.metadata.is_empty()));
}

/// Rewrites the `timeline` file of a restored host as the restores below feature level 3 wrote it: on timeline zero.
fn without_timeline(hosts: &Hosts, id: u64) {
    let path = hosts.dir(id).join("timeline");
    let file = std::fs::read(&path).unwrap();
    let (start, rest): ((longboat_engine::RestorePlan, u64), _) = postcard::take_from_bytes(&file[12..]).unwrap();
    // A stage without a vote, and no hosts that have joined.
    let earlier = rest.strip_prefix(&[0; 5]).unwrap();
    let settled = (1u8, TimelineId::ZERO, vec![(id, start.1)]);
    let body = [&postcard::to_extend(&(start, settled), Vec::new()).unwrap(), earlier].concat();
    let checksum = longboat_raft::crc::crc32c(0, &body).to_le_bytes();
    std::fs::write(path, [&file[..8], &checksum, &body].concat()).unwrap();
}

#[test]
fn after_a_rollback_without_a_timeline_a_forgotten_host_forgets_its_deletions() {
    let (mut hosts, dir) = backed_up(Hosts::in_memory(5, setup), &[1, 2, 3]);
    for (ids, options) in [(&[1, 2, 3, 4, 5][..], in_place()), (&[1, 2, 3, 4], in_epoch(3))] {
        create_and_delete(&hosts, OTHER);
        hosts.close_all();
        restore(&hosts, ids, &dir, &options);
        ids.iter().for_each(|id| without_timeline(&hosts, *id));
        open(&mut hosts, ids);
        assert_eq!(hosts[4].cluster().record(), hosts[1].cluster().record());
        assert_eq!((agreed(&hosts, ids), hosts.read::<Sum>(1, G)), (TimelineId::ZERO, 1));
    }
    create(&hosts, OTHER, &[1, 2, 3]);
    hosts.put::<Sum>(1, OTHER, 7);
    hosts.open(5);
    wait_for("a report of every host", || {
        hosts[1].cluster().stray_replicas(TIMEOUT).wait().is_ok_and(|report| report.unreachable.is_empty())
    });
    assert_eq!(hosts[1].cluster().group_record(OTHER, TIMEOUT).wait().unwrap().unwrap().state, GroupState::Live);
    assert_eq!(hosts.read::<Sum>(1, OTHER), 7);
}

#[test]
fn a_new_disk_joins_a_rollback_without_a_timeline() {
    let (mut hosts, dir) = backed_up(Hosts::in_memory(3, setup), &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2], &dir, &in_place());
    (1..=2).for_each(|id| without_timeline(&hosts, id));
    restore_empty(&mut hosts, &[3], &dir, &in_place());
    open(&mut hosts, &[3, 1]);
    assert_eq!((agreed(&hosts, &[1, 3]), hosts.put::<Sum>(3, G, 1)), (TimelineId::ZERO, 2));
}

#[test]
fn a_disk_that_was_restored_without_a_timeline_joins_two_new_disks() {
    let (mut hosts, dir) = backed_up(Hosts::in_memory(3, setup), &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[3], &dir, &in_place());
    without_timeline(&hosts, 3);
    restore_empty(&mut hosts, &[1, 2], &dir, &in_place());
    open(&mut hosts, &[1, 2]);
    hosts.put::<Sum>(1, G, 1);
    hosts.open(3);
    assert_ne!(agreed(&hosts, &[1, 2, 3]), TimelineId::ZERO);
    assert_eq!(hosts.put::<Sum>(3, G, 1), 3);
}

#[test]
fn an_old_disk_does_not_join_a_second_restore_of_its_backup() {
    let (mut hosts, dir) = backed_up(Hosts::in_memory(3, setup), &[1, 2, 3]);
    hosts.close_all();
    restore(&hosts, &[1, 2, 3], &dir, &in_place());
    (1..=3).for_each(|id| without_timeline(&hosts, id));
    open(&mut hosts, &[1, 2, 3]);
    hosts.put::<Sum>(3, G, 100);
    healthy(&hosts);
    hosts.close_all();
    restore_empty(&mut hosts, &[1, 2], &dir, &in_place());
    open(&mut hosts, &[1, 2]);
    agreed(&hosts, &[1, 2]);
    hosts.open(3);
    problem(&hosts, 3, Replaced, "has missed");
}

#[test]
fn a_store_with_a_corrupt_file_of_the_cluster_fails_its_verification() {
    let (mut hosts, dir) = start(1, &[1]);
    restore_empty(&mut hosts, &[1], &dir, &in_place());
    let verify = || StoreReader::open(hosts.dir(1), None).unwrap().verify_host_files();
    for name in [
        "timeline",
        "replaced",
        "excluded",
        "decided",
        "unchecked",
        "refused",
        "together",
        "kept",
        "sources",
        "source-backups",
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
    let (mut hosts, dir) = start(1, &[1]);
    restore_empty(&mut hosts, &[1], &dir, &in_place());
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
    let ((mut hosts, dir), disk) = (start(3, &[1, 2, 3]), SlowDisk::default());
    hosts.close(3);
    let files = Arc::new(disk.clone());
    hosts.open_with(3, |s| s.builder(move |builder| builder.file_system(files)));
    hosts.connected();
    create(&hosts, OTHER, &[3]);
    hosts.partition(&[3]);
    (1..=2).for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2], &dir, &in_place());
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
    let ((mut hosts, _), disk) = (start(3, &[3]), SlowDisk::default());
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
    let (mut hosts, _) = start(3, &[1, 2, 3]);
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

#[test]
fn a_host_stops_for_a_later_restore_while_a_write_of_its_timeline_hangs() {
    let ((mut hosts, dir), disk) = (start(4, &[1, 2, 3, 4]), SlowDisk::default());
    (1..=4).for_each(|id| hosts.close(id));
    restore(&hosts, &[1, 2, 3, 4], &dir, &in_place());
    open(&mut hosts, &[1, 2]);
    let files = Arc::new(disk.clone());
    hosts.open_with(3, |s| s.builder(move |builder| builder.file_system(files)));
    agreed(&hosts, &[1, 2, 3]);
    hosts.read::<Sum>(3, G);
    let group = hosts[3].group::<Sum>(G).unwrap();
    disk.hang();
    // Host 3 records each host that joins.
    hosts.open(4);
    agreed(&hosts, &[1, 2, 4]);
    [1, 2, 4].into_iter().for_each(|id| hosts.abort(id));
    restore(&hosts, &[1, 2, 4], &dir, &in_epoch(5));
    open(&mut hosts, &[1, 2, 4]);
    until("a refusal", || group.stale_read(()).err());
    disk.recover();
    wait_for("the failure", || status(&hosts, 3).state == Replaced);
}
