//! Finds the keys of `range_kv`, whose groups share one RocksDB per host.

use crate::copies::{ATTEMPT, HostCopy, Hosts};
use crate::{Dump, Result, owners};
use longboat::{Factory, GroupId, OnDisk};
use longboat_examples::range::{END, RangeKv, Store};
use rocksdb::{DB, IteratorMode, Options, ReadOptions};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The name of two files that tie the store to the data directory. Each of these directories has one of the files.
const PAIRING: &str = "range-pairing";

/// The store's pairing file. The data directory's file has one of these tokens.
#[derive(Deserialize)]
struct Pairing {
    token: Option<u64>,
    next: Option<u64>,
}

/// A group's row in the column family `meta`.
#[derive(Default, Deserialize)]
struct Meta {
    keys: Range<String>,
    /// Zero while the range is incomplete.
    applied: u64,
}

pub(crate) fn dump(copies: &[HostCopy], timeout: Duration, out: &mut Dump) -> Result {
    let hosts = Hosts::open(copies, factory)?;
    let current = hosts.read_all(
        |_| true,
        timeout,
        |copy, host, group| host.group::<OnDisk<RangeKv>>(group)?.read_index(ATTEMPT)?.wait().map(|_| copy),
    )?;

    let mut stores = BTreeMap::new();
    for copy in copies {
        let db = DB::open_cf_for_read_only(&Options::default(), copy.store().join("db"), ["meta"], false)?;
        stores.insert(copy.config.host_id, db);
    }
    let mut ranges = Vec::new();
    for (group, copy) in current {
        let db = &stores[&copy.config.host_id];
        ranges.push((group, complete_keys(db, group)?, db));
    }
    owners::check("keys", ""..END, ranges.iter().map(|(group, keys, _)| (*group, &*keys.start..&*keys.end)))?;

    for (_, keys, db) in ranges.into_iter().filter(|(_, keys, _)| !keys.is_empty()) {
        let mut bounds = ReadOptions::default();
        bounds.set_iterate_range(keys);
        for row in db.iterator_opt(IteratorMode::Start, bounds) {
            let (key, value) = row?;
            out.set(&key, &value)?;
        }
    }
    Ok(())
}

fn factory(copy: &HostCopy) -> Result<Factory> {
    check_pairing(copy)?;
    let to_build = Store::open(&copy.store())?;
    let to_delete = Arc::clone(&to_build);
    let factory = Factory::new("range", move |group, _| Ok(OnDisk(RangeKv::new(&to_build, group))));
    Ok(factory.adopts(|_| true).on_delete(move |group, _| to_delete.delete(group)))
}

/// The stores of release 0.1.2, and the empty stores of restored hosts, have no token.
fn check_pairing(copy: &HostCopy) -> Result {
    let in_store = copy.store().join("db").join(PAIRING);
    if !in_store.try_exists()? {
        return Ok(());
    }
    let pairing: Pairing = serde_json::from_slice(&fs::read(in_store)?)?;
    let token = fs::read_to_string(copy.config.data_dir.join(PAIRING)).ok().and_then(|text| text.parse().ok());
    if pairing.token.is_some() && !(token.is_some() && [pairing.token, pairing.next].contains(&token)) {
        let data = copy.original.display();
        return Err(format!("{data} was not last used with its --store; check the order of the directories").into());
    }
    Ok(())
}

/// The keys that the store has for `group`.
fn complete_keys(db: &DB, group: GroupId) -> Result<Range<String>> {
    let row = db.get_cf(db.cf_handle("meta").expect("it was opened"), group.0.to_be_bytes())?;
    let meta: Option<Meta> = row.map(|row| serde_json::from_slice(&row)).transpose()?;
    Ok(meta.filter(|meta| meta.applied > 0).unwrap_or_default().keys)
}
