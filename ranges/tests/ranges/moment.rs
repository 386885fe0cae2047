//! A backup of a key space is one moment. The hosts and the calls have their default settings.

use crate::from_backup::restore;
use crate::strict::{create_everywhere, found};
use crate::support::*;
use longboat::*;
use longboat_ranges::{Kv, RangeStore, Ranges};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use testkit::*;

const TOKENS: usize = 128;
const MOVERS: usize = 8;
/// The places between which tokens move. Ranges split between places.
const PLACES: usize = 1_000;

fn default_hosts() -> Hosts {
    Hosts::with_default_timing(3, |setup| {
        let data_dir = setup.config.data_dir.clone();
        setup.config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..NodeHostConfig::default() };
        setup.production();
        setup.options.cluster.strict = true;
        setup.builder(|builder| builder.extension(RangeStore::new().space::<Kv>("kv")));
    })
}

fn token_key(place: usize, token: usize) -> String {
    format!("{place:04}/{token}")
}

fn split_somewhere(kv: &Ranges<Kv>) {
    kv.split_at(format!("{:04}", fastrand::usize(1..PLACES))).wait().unwrap();
}

/// Moves some of the tokens until `is_done`: each is written in its new place, and then deleted in its old place.
fn move_tokens(kv: &Ranges<Kv>, mover: usize, moves: &AtomicU64, is_done: &AtomicBool) {
    let mut places = [0; TOKENS];
    for token in (mover..TOKENS).step_by(MOVERS).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let next = (places[token] + fastrand::usize(1..PLACES)) % PLACES;
        kv.put(token_key(next, token), token.to_string()).wait().unwrap();
        kv.delete(token_key(std::mem::replace(&mut places[token], next), token)).wait().unwrap();
        moves.fetch_add(1, Ordering::Relaxed);
    }
}

/// `LONGBOAT_BACKUPS` sets the number of backups.
#[test]
fn no_restore_lacks_a_token_that_moves_between_ranges() {
    let hosts = default_hosts();
    found(&hosts[1]).unwrap();
    create_everywhere(&hosts);
    let first = kv(&hosts[1]);
    (0..8).for_each(|_| split_somewhere(&first));
    first.put_many((0..TOKENS).map(|token| (token_key(0, token), token.to_string()))).wait().unwrap().all().unwrap();
    let moves = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let backups = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for mover in 0..MOVERS {
            let kv = Ranges::new(&hosts[mover as u64 % 3 + 1], "kv").unwrap();
            let (moves, is_done) = (&moves, &is_done);
            scope.spawn(move || move_tokens(&kv, mover, moves, is_done));
        }
        let back_up = |number: u64| {
            let goal = moves.load(Ordering::Relaxed) + TOKENS as u64;
            wait_for("moves", || moves.load(Ordering::Relaxed) > goal);
            let dir = temp_dir();
            let backup =
                hosts[number % 3 + 1].cluster().backup(&dir, BackupOptions::default(), |_| ControlFlow::Continue(()));
            split_somewhere(&first);
            let manifest = backup.wait().unwrap().manifest;
            assert!(manifest.consistent && manifest.is_complete(), "{manifest:?}");
            dir
        };
        Vec::from_iter((0..variable("LONGBOAT_BACKUPS").unwrap_or(2)).map(back_up))
    });
    drop(hosts);
    for (number, backup) in backups.iter().enumerate() {
        let restored = Hosts::start(1, crate::strict::strict);
        let report = restore(&restored[1], backup.path()).unwrap().restore;
        assert!(report.consistent && !report.leaves_others, "{report:?}");
        let tokens = BTreeSet::from_iter(collect(kv(&restored[1]).scan(..)).into_iter().map(|(_, token)| token));
        assert_eq!(tokens.len(), TOKENS, "backup {number}");
    }
}

#[test]
fn the_moment_is_exported_from_other_replicas_if_a_host_restarts() {
    let mut hosts = default_hosts();
    found(&hosts[1]).unwrap();
    create_everywhere(&hosts);
    let kv = kv(&hosts[1]);
    let rows = fill(&kv, 0..60, 10);
    (1..6).for_each(|range| kv.split_at(key(10 * range)).wait().unwrap());
    let coordinator = hosts.add_host();
    hosts.connected();
    wait_for("the new host", || hosts[coordinator].cluster().record().is_some());
    let (pause, paused) = mpsc::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let dir = temp_dir();
    let backup = hosts[coordinator].cluster().backup(&dir, BackupOptions::default(), move |at| {
        if at.phase == BackupPhase::Export {
            _ = (pause.send(()), resumed.recv());
        }
        ControlFlow::Continue(())
    });
    paused.recv().unwrap();
    fill(&kv, 0..60, 20);
    let pins = hosts.iter().map(|host| metric(host, "backup_pins").unwrap());
    let pins = Vec::from_iter(pins);
    assert!(pins.iter().sum::<f64>() >= 6.0 && metric(&hosts[2], "backup_kept_bytes").is_some(), "{pins:?}");
    // A host that answered the backup too late has pinned no state for it. The host that restarts next may then have
    // had the only pinned state of a range.
    let has_spares = pins[..3] == [6.0; 3];
    hosts.restart(2);
    drop(resume);
    assert!(backup.wait().unwrap().manifest.consistent);
    assert!(crate::backup_rows::read(&dir, ..).unwrap() == rows || !has_spares);
    wait_for("the release of the pins", || hosts.iter().all(|host| metric(host, "backup_pins") == Some(0.0)));
}

#[test]
fn a_range_without_a_running_replica_is_refused_before_anything_is_exported() {
    let hosts = default_hosts();
    found(&hosts[1]).unwrap();
    create_everywhere(&hosts);
    kv(&hosts[1]).split_at("m").wait().unwrap();
    let group = until("the child on every host", || {
        let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().ok()?.ranges;
        ranges.get(1).filter(|range| range.hosts.len() == 3).map(|range| range.group)
    });
    hosts.iter().for_each(|host| host.stop_replica(group).unwrap());
    wait_for("the stops", || hosts.iter().all(|host| host.replica(group).is_err()));
    let mut options = BackupOptions::default();
    options.barrier_timeout = std::time::Duration::from_millis(300);
    // The short timeout may also fail the other range, or the read of the catalog.
    wait_for("the refusal", || {
        let dir = temp_dir();
        let outcome = hosts[1].cluster().backup(&dir, options.clone(), |_| ControlFlow::Continue(())).wait();
        let Err(BackupError::NotOneMoment(MomentObstacle::Unavailable(groups))) = outcome else { return false };
        assert_eq!(count_files(dir.path().join("groups")), 0);
        groups.iter().map(|skipped| skipped.group).eq([group])
    });
}
