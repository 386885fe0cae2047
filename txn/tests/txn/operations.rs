//! Full disks, backups, front ends and metrics, on real hosts.

use crate::gate::Gate;
use crate::support::{SPACE, db, keys, start, store};
use longboat::{HealthCause, HostId, InitOptions, NodeHost};
use longboat_ranges::{Kv, Ranges};
use longboat_txn::steps::{self, Leftovers, Step};
use longboat_txn::{BackupEntries, Db, Error, ErrorKind, Span};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use testkit::{Hosts, SlowDisk, TIMEOUT, complete_backup, until, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

fn leftovers(db: &Db) -> Leftovers {
    pollster::block_on(steps::leftovers(db, Span::ALL)).unwrap()
}

fn all_keys(db: &Db) -> Vec<String> {
    keys(db.scan(..).map(Result::unwrap))
}

/// Begins a transaction that puts and deletes keys, and kills its client before `step`.
fn kill_before(db: &Db, step: Step, puts: &[&str], deletions: &[&str]) {
    let (db, gate) = Gate::before(db, step);
    let mut transaction = Some(db.transact(async |tx| {
        puts.iter().for_each(|key| tx.put(*key, "new"));
        deletions.iter().for_each(|key| tx.delete(*key));
        Ok::<_, Error>(())
    }));
    wait_for("the step", || {
        transaction.take_if(|call| futures_util::FutureExt::now_or_never(call).map(Result::unwrap).is_some());
        gate.reached().is_some()
    });
}

/// The count of an event in the metrics.
fn events(host: &NodeHost, event: &str) -> u64 {
    let series = format!("longboat_range_events_total{{key_space=\"{SPACE}\",event=\"{event}\"}} ");
    host.metrics().lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
}

#[test]
fn deletions_expiry_and_the_clearing_of_locks_work_on_a_full_disk() {
    let disk = SlowDisk::default();
    let file_system = Arc::new(disk.clone());
    let hosts = Hosts::start(1, move |setup| {
        let file_system = Arc::clone(&file_system);
        setup.builder(|builder| builder.file_system(file_system).extension(store()));
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let db = db(&hosts[1]);
    db.create([HostId(1)]).wait().unwrap();
    db.split_at("m").wait().unwrap();
    ["a", "b", "c", "x", "y"].into_iter().for_each(|key| db.put(key, "old").wait().unwrap());
    kill_before(&db, Step::Decide, &["d", "v"], &[]);
    kill_before(&db, Step::Finish, &["e", "w"], &[]);
    let expiring = db.transact(async |tx| {
        tx.put_until("f", "old", SystemTime::now() + Duration::from_secs(1));
        Ok::<_, Error>(())
    });
    expiring.wait().unwrap();

    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes / 2);
    wait_for("the reserve", || hosts[1].health_of(HostId(1)).cause() == Some(HealthCause::LowDiskSpace));
    assert!(db.with_timeout(Duration::from_millis(200)).put("refused", "").wait().is_err());
    wait_for("the expiry", || db.get("f").wait().unwrap().is_none());
    assert_eq!(all_keys(&db), ["a", "b", "c", "e", "w", "x", "y"]);
    db.delete("a").wait().unwrap();
    let across = db.transact(async |tx| {
        for key in ["b", "x"] {
            assert!(tx.get(key).await?.is_some());
            tx.delete(key);
        }
        Ok::<_, Error>(())
    });
    across.wait().unwrap();
    assert_eq!(all_keys(&db), ["c", "e", "w", "y"]);
    db.delete_span(..).wait().unwrap();
    assert_eq!(all_keys(&db), [""; 0]);
    wait_for("the sweeper", || leftovers(&db) == Leftovers::default());
    assert_eq!(hosts[1].health_of(HostId(1)).cause(), Some(HealthCause::LowDiskSpace));
}

#[test]
fn the_entries_of_a_backup_are_whole_transactions() {
    let (hosts, db) = start(1, store(), &["h", "q"]);
    // A slow machine may let the sweeper clear the locks before the backup has them.
    let backup = until("a backup with locks", || {
        db.delete_span(..).wait().unwrap();
        ["c", "x", "y"].into_iter().for_each(|key| db.put(key, "old").wait().unwrap());
        kill_before(&db, Step::Decide, &["a", "i", "v"], &["x"]);
        kill_before(&db, Step::Finish, &["b", "j", "w"], &["y"]);
        // The primary key is the shortest key.
        kill_before(&db, Step::Finish, &["z", "cc", "kk"], &[]);
        let backup = complete_backup(&hosts[1]);
        (leftovers(&db) == Leftovers { locks: 9, records: 2, deadlines: 0 }).then_some(backup)
    });
    let read = |span: Span| Vec::from_iter(BackupEntries::open(&backup, SPACE, span).unwrap().map(Result::unwrap));
    assert_eq!(keys(read(Span::ALL)), ["b", "c", "cc", "j", "kk", "w", "x", "z"]);
    assert_eq!(keys(read(Span::from("h".."q"))), ["j", "kk"]);
    let last = read(Span::from("v".."z")).into_iter().map(|entry| (entry.key, entry.value));
    assert_eq!(Vec::from_iter(last), [("w".into(), "new".into()), ("x".into(), "old".into())]);
    assert_eq!(all_keys(&db), keys(read(Span::ALL)));
}

#[test]
fn the_backup_of_a_plain_key_space_has_no_entries() {
    let (hosts, _) = start(1, store().space::<Kv>("plain"), &[]);
    let plain = Ranges::<Kv>::new(&hosts[1], "plain").unwrap().with_timeout(TIMEOUT);
    plain.create([HostId(1)]).wait().unwrap();
    plain.put("a", "1").wait().unwrap();
    let backup = complete_backup(&hosts[1]);
    assert_eq!(BackupEntries::open(&backup, "plain", ..).unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(BackupEntries::open(&backup, "other", ..).unwrap_err().kind, ErrorKind::UnknownKeySpace);
}

#[test]
fn a_front_end_runs_transactions_and_holds_leases() {
    let hosts = Hosts::start(3, |setup| {
        setup.endpoint();
        setup.builder(|builder| builder.extension(store()));
    });
    hosts.found();
    let connection = hosts.external(1);
    let front_end = Db::connect(&connection, SPACE).unwrap().with_timeout(TIMEOUT);
    front_end.create((1..=3).map(HostId)).wait().unwrap();
    front_end.split_at("m").wait().unwrap();
    let inside = db(&hosts[2]);
    inside.put("draft", "text").wait().unwrap();
    let lease = front_end.acquire("lock", "front end", HOUR).wait().unwrap().unwrap();
    let rename = front_end.transact(async |tx| {
        tx.require(lease.key(), lease.token()).await?;
        let draft = tx.scan(.., 1).await?.remove(0);
        tx.delete(draft.key);
        tx.put("published", draft.value);
        Ok::<_, Error>(())
    });
    rename.wait().unwrap();
    assert!(lease.release().wait().unwrap());
    assert_eq!(all_keys(&inside), ["published"]);
    drop(connection);
    assert_eq!(front_end.get("published").wait().unwrap_err().kind, ErrorKind::Closed);
}

#[test]
fn the_metrics_count_commits_conflicts_and_resolved_locks() {
    let (hosts, db) = start(1, store(), &["m"]);
    let counts = || ["commits", "conflicts", "resolved_locks"].map(|event| events(&hosts[1], event));
    db.put("a", "1").wait().unwrap();
    assert_eq!(counts(), [1, 0, 0]);
    let overtaken = db.transact(async |tx| {
        if tx.get("a").await? == Some("1".into()) {
            db.put("a", "2").await?;
        }
        tx.put("a", "3");
        Ok::<_, Error>(())
    });
    overtaken.wait().unwrap();
    assert_eq!(counts(), [3, 1, 0]);
    kill_before(&db, Step::Finish, &["b", "y", "z"], &[]);
    assert_eq!(all_keys(&db), ["a", "b", "y", "z"]);
    assert_eq!([counts()[0], counts()[2]], [4, 2]);
}
