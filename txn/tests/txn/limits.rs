//! Transactions at and past each limit, in one range and across ranges.

use crate::support::{start, store};
use longboat_txn::limits::{KEY_BYTES_MAX, READ_CALLS_MAX, ROWS_MAX, VALUE_BYTES_MAX};
use longboat_txn::{Db, Error, ErrorKind, Tx};

#[track_caller]
fn assert_too_large(db: &Db, cause: &str, closure: impl AsyncFn(Tx) -> Result<(), Error>) {
    let transaction = db.transact(|tx| {
        tx.put("witness", "written");
        closure(tx)
    });
    let error = transaction.wait().unwrap_err();
    assert!(error.kind == ErrorKind::TooLarge && !error.may_have_applied && error.detail.contains(cause), "{error}");
    assert_eq!(db.get("witness").wait().unwrap(), None);
}

fn numbered(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("{number:05}{:47}", ""))
}

#[test]
fn the_largest_transaction_commits_and_a_larger_transaction_is_refused() {
    for boundaries in [&[][..], &["00001", "05000"]] {
        let (_hosts, db) = start(1, store(), boundaries);
        let largest = db.transact(async |tx| {
            assert_eq!(tx.get_many(numbered(ROWS_MAX)).await?.len(), ROWS_MAX);
            numbered(ROWS_MAX).for_each(|key| tx.put(key, [7; 209]));
            Ok::<_, Error>(())
        });
        largest.wait().unwrap();
        assert_eq!(db.transact(async |tx| tx.scan(.., usize::MAX).await).wait().unwrap().len(), ROWS_MAX);
        db.put("one more", "").wait().unwrap();
        assert_too_large(&db, "keys that the transaction reads", async |tx| tx.scan(.., usize::MAX).await.map(drop));
        assert_too_large(&db, "keys that the transaction writes", async |tx| {
            numbered(ROWS_MAX).for_each(|key| tx.delete(key));
            Ok(())
        });
    }
}

#[test]
fn each_size_has_a_limit() {
    let (_hosts, db) = start(1, store(), &["m"]);
    let put = |tx: &Tx, count, key_bytes, value_bytes| {
        (0..count).for_each(|number| tx.put(vec![number; key_bytes], vec![0; value_bytes]));
        Ok(())
    };
    assert_too_large(&db, "of a key", async |tx| put(&tx, 1, KEY_BYTES_MAX + 1, 0));
    assert_too_large(&db, "of a value", async |tx| put(&tx, 1, 1, VALUE_BYTES_MAX + 1));
    assert_too_large(&db, "values that the transaction writes", async |tx| put(&tx, 2, 1, VALUE_BYTES_MAX));
    assert_too_large(&db, "keys that the transaction names", async |tx| put(&tx, 128, KEY_BYTES_MAX, 0));
    // A closure that ignores the error cannot commit either.
    assert_too_large(&db, "calls", async |tx| {
        for _ in 0..=READ_CALLS_MAX {
            let _ = tx.scan("a".."a", 1).await;
        }
        Ok(())
    });
    let large = || (0..17).map(|number| vec![number; KEY_BYTES_MAX]);
    large().for_each(|key| db.put(key, vec![0; VALUE_BYTES_MAX]).wait().unwrap());
    assert_too_large(&db, "bytes that the transaction reads", async |tx| tx.get_many(large()).await.map(drop));
    assert_too_large(&db, "replaces or deletes", async |tx| {
        large().for_each(|key| tx.delete(key));
        Ok(())
    });
    db.delete_span(..).wait().unwrap();
    assert_eq!(db.scan(..).count(), 0);
}

#[test]
fn a_transaction_that_empties_a_queue_reads_each_key_once() {
    let (_hosts, db) = start(1, store(), &["00100"]);
    let fill = db.transact(async |tx| {
        numbered(400).for_each(|key| tx.put(&key, &key));
        Ok::<_, Error>(())
    });
    fill.wait().unwrap();
    let drain = db.transact(async |tx| {
        let mut taken = Vec::new();
        while let Some(entry) = tx.scan(.., 1).await?.pop() {
            tx.delete(&entry.key);
            taken.push(String::from_utf8(entry.value).unwrap());
        }
        Ok::<_, Error>(taken)
    });
    assert_eq!(drain.wait().unwrap(), Vec::from_iter(numbered(400)));
    assert_eq!(db.scan(..).count(), 0);
}
