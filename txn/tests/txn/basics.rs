//! What one client sees, and concurrent transfers, on real hosts with default settings.

use crate::support::{SPACE, db, keys, start, store};
use longboat_ranges::{Kv, Ranges};
use longboat_txn::{Db, Error, ErrorKind, Span, Version, steps};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use testkit::{TIMEOUT, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn reads_and_scans_see_own_writes_like_a_map() {
    let (_hosts, db) = start(1, store(), &["c", "f", "g"]);
    let mut random = fastrand::Rng::with_seed(1);
    let mut committed = BTreeMap::<Vec<u8>, Vec<u8>>::new();
    for round in 0..150_u8 {
        let seed = random.u64(..);
        let transaction = db.transact(async |tx| {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut model = committed.clone();
            for _ in 0..12 {
                let [key, other] = [(); 2]
                    .map(|()| Vec::from_iter((0..random.usize(..3)).map(|_| *random.choice(b"\0acfgk").unwrap())));
                let span = if random.bool() { Span::from(&key..&other) } else { Span::from(&key..) };
                let limit = random.usize(..6);
                let within =
                    model.iter().filter(|(key, _)| span.contains(key)).map(|(key, value)| (key.clone(), value.clone()));
                let rows = |entries: Vec<longboat_txn::Entry>| {
                    Vec::from_iter(entries.into_iter().map(|it| (it.key, it.value)))
                };
                match random.u8(..6) {
                    0 => assert_eq!(rows(tx.scan(&span, limit).await?), Vec::from_iter(within.take(limit))),
                    1 => assert_eq!(rows(tx.scan_back(&span, limit).await?), Vec::from_iter(within.rev().take(limit))),
                    2 => {
                        let expected = [&key, &other, &key].map(|key| model.get(key).cloned());
                        assert_eq!(tx.get_many([key.clone(), other, key]).await?, expected);
                    }
                    3 => {
                        model.remove(&key);
                        tx.delete(key);
                    }
                    _ => {
                        model.insert(key.clone(), vec![round]);
                        tx.put(key, [round]);
                    }
                }
            }
            Ok::<_, Error>(model)
        });
        committed = transaction.wait().unwrap();
    }
    let rows =
        |scan: longboat_txn::Scan| Vec::from_iter(scan.map(Result::unwrap).map(|entry| (entry.key, entry.value)));
    assert_eq!(rows(db.scan(..).page_rows(2)), Vec::from_iter(committed.clone()));
    assert_eq!(rows(db.scan(..).page_rows(3).reverse()), Vec::from_iter(committed.into_iter().rev()));
    db.delete_span(..).wait().unwrap();
    assert_eq!(db.scan(..).count(), 0);
}

#[test]
fn the_error_of_a_closure_is_returned_and_writes_nothing() {
    let (_hosts, db) = start(1, store(), &["m"]);
    let refused = db.transact(async |tx| {
        tx.put("a", "1");
        tx.put("z", "1");
        Err::<(), Box<dyn std::error::Error>>("not today".into())
    });
    assert_eq!(refused.wait().unwrap_err().to_string(), "not today");
    assert_eq!(db.get_many(["a", "z"]).wait().unwrap(), [None, None]);
}

#[test]
fn versions_rise_through_deletions_splits_and_merges() {
    let (_hosts, db) = start(1, store(), &[]);
    let mut last = Version(0);
    let mut recreate = || {
        db.delete("x").wait().unwrap();
        db.put("x", "1").wait().unwrap();
        db.put("x", "2").wait().unwrap();
        let entry = db.entry("x").wait().unwrap().unwrap();
        assert!(last < entry.created && entry.created < entry.version, "{last} {entry:?}");
        last = entry.version;
    };
    recreate();
    db.split_at("m").wait().unwrap();
    // The right range's log gets ahead of the left range's log.
    (0..20).for_each(|_| recreate());
    db.release_boundary("m").wait().unwrap();
    db.merge_at("m").wait().unwrap();
    recreate();
}

#[test]
fn an_expired_key_is_gone_for_every_kind_of_read() {
    let (_hosts, db) = start(1, store(), &["m"]);
    let fill = || {
        let fill = db.transact(async |tx| {
            ["a", "b", "y"].iter().for_each(|key| tx.put_until(*key, "old", SystemTime::UNIX_EPOCH));
            tx.put_for("z", "new", HOUR).await
        });
        fill.wait().unwrap();
    };
    fill();
    assert_eq!(db.get("a").wait().unwrap(), None);
    assert_eq!(keys(db.scan(..).map(Result::unwrap)), ["z"]);
    fill();
    assert_eq!(keys(db.transact(async |tx| tx.scan(.., 1).await).wait().unwrap()), ["z"]);
    let expires_at = db.entry("z").wait().unwrap().unwrap().expires_at.unwrap();
    assert!(expires_at > SystemTime::now() && expires_at <= SystemTime::now() + HOUR);
    db.put("z", "for good").wait().unwrap();
    assert_eq!(db.entry("z").wait().unwrap().unwrap().expires_at, None);
    fill();
    wait_for("the sweeper", || pollster::block_on(steps::leftovers(&db, Span::ALL)).unwrap().deadlines == 1);
}

#[test]
fn a_lease_has_one_holder_and_a_rising_token() {
    let (_hosts, db) = start(1, store(), &["m"]);
    let first = db.acquire("lock", "one", HOUR).wait().unwrap().unwrap();
    assert!(db.acquire("lock", "two", HOUR).wait().unwrap().is_none());
    assert_eq!(db.entry("lock").wait().unwrap().unwrap().created, first.token());
    let guarded = |value: &'static str| {
        let mut attempts = 0;
        let write = db.transact(|tx| {
            attempts += 1;
            let first = &first;
            async move {
                tx.require(first.key(), first.token()).await?;
                first.renew().await?;
                tx.put("z", value);
                Ok::<_, Error>(())
            }
        });
        write.wait().map(|()| attempts).map_err(|error| error.kind)
    };
    assert_eq!(guarded("held"), Ok(1));
    assert!(first.clone().release().wait().unwrap());
    let brief = db.acquire("lock", "two", Duration::ZERO).wait().unwrap().unwrap();
    let third = db.acquire("lock", "three", HOUR).wait().unwrap().unwrap();
    assert!(first.token() < brief.token() && brief.token() < third.token());
    assert_eq!(guarded("lost"), Err(ErrorKind::LeaseLost));
    assert_eq!(brief.renew().wait().unwrap_err().kind, ErrorKind::LeaseLost);
    assert!(!brief.release().wait().unwrap());
    assert_eq!(db.get_many(["lock", "z"]).wait().unwrap(), [Some(b"three".to_vec()), Some(b"held".to_vec())]);
}

#[test]
fn a_handle_of_the_other_kind_is_refused() {
    let (hosts, db) = start(1, store().space::<Kv>("plain"), &[]);
    let kv = |name| Ranges::<Kv>::new(&hosts[1], name).unwrap().with_timeout(TIMEOUT);
    kv("plain").create([longboat::HostId(1)]).wait().unwrap();
    assert_eq!(kv(SPACE).put("a", "1").wait().unwrap_err().kind, longboat_ranges::ErrorKind::Invalid);
    let plain = Db::new(&hosts[1], "plain").unwrap().with_timeout(TIMEOUT);
    assert_eq!(plain.put("a", "1").wait().unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(db.get("a").wait().unwrap(), None);
}

#[test]
fn transfers_on_tokio_keep_their_total_while_ranges_split_and_merge() {
    let (hosts, admin) = start(3, store(), &["3", "6"]);
    let accounts = || (0..10).map(|number: u8| number.to_string());
    let balance =
        |value: &Option<Vec<u8>>| value.as_ref().map_or(0, |value| i64::from_le_bytes(value[..].try_into().unwrap()));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let clients = Vec::from_iter((0..9).map(|client| {
        let db = db(&hosts[1 + client % 3]);
        runtime.spawn(async move {
            let mut random = fastrand::Rng::with_seed(client);
            for _ in 0..30 {
                let from = random.u8(..10);
                let [from, to] = [from, (from + random.u8(1..10)) % 10].map(|number| number.to_string());
                let transfer = db.transact(async |tx| {
                    tx.put(&*from, (balance(&tx.get(&*from).await?) - 1).to_le_bytes());
                    tx.put(&*to, (balance(&tx.get(&*to).await?) + 1).to_le_bytes());
                    Ok::<_, Error>(())
                });
                transfer.await.unwrap();
                assert_eq!(db.get_many(accounts()).await.unwrap().iter().map(balance).sum::<i64>(), 0);
            }
        })
    }));
    runtime.block_on(async {
        for key in ["1", "8"] {
            admin.split_at(key).await.unwrap();
            admin.release_boundary(key).await.unwrap();
            admin.merge_at(key).await.unwrap();
        }
        for client in clients {
            client.await.unwrap();
        }
    });
    wait_for("no leftovers", || pollster::block_on(steps::leftovers(&admin, Span::ALL)).unwrap() == Default::default());
    let metrics = String::from_iter((1..=3).map(|host| hosts[host].metrics()));
    assert!(metrics.contains("longboat_range_events_total{key_space=\"main\",event=\"commits\"}"), "{metrics}");
}
