//! Writes the cluster that `ranges.rs` describes.

use crate::layout::{Result, TIMEOUT, connect, wait_for};
use crate::ranges::*;
use longboat::{
    BackupOptions, ClientSession, DiskMachine, HostId, InitOptions, NewGroup, NodeHost, Postcard, RecoverOptions,
    SnapshotOptions, StopSignal,
};
use longboat_examples::range::{Command, END, RangeKv, Reply, Store};
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

const LOST: u64 = 4;

pub(crate) fn write_ranges(root: &Path) -> Result {
    let (mut stores, mut hosts) = (Vec::new(), Vec::new());
    for id in 1..=LOST {
        let store = Store::open(&root.join(format!("store-{id}")))?;
        let host = open(root, id, &store)?;
        hosts.iter().for_each(|other| connect(&host, other));
        stores.push(store);
        hosts.push(host);
    }
    wait_for("finalization", || hosts.iter().all(|host| host.finalize_upgrade().is_ok()));
    write_groups(root, &hosts)?;

    let cluster = hosts[0].cluster();
    let backup = cluster.backup(root.join("backup"), BackupOptions::default(), |_| ControlFlow::Continue(())).wait()?;
    assert!(backup.manifest.is_complete(), "{backup:?}");
    hosts.pop().expect("the lost host").close(TIMEOUT)?;
    let report = cluster.recover(RecoverOptions::new([HostId(LOST)])).wait()?;
    assert!(report.is_complete() && report.groups.len() == 1, "{report:?}");
    wait_for("the new epoch's record", || {
        let record = cluster.group_record(RANGES[3].0, TIMEOUT).wait();
        record.is_ok_and(|record| record.is_some_and(|record| record.epoch.0 == 2))
    });
    hosts.iter().try_for_each(|host| host.close(TIMEOUT))?;

    for (group, _) in RANGES {
        let mut machine = RangeKv::new(&stores[0], group);
        machine.open(&StopSignal::default())?;
        fs::write(root.join(format!("hash-{group}")), machine.state_hash().ok_or("no hash")?.to_string())?;
    }
    drop(stores);
    Ok(["host", "store"].iter().try_for_each(|name| fs::remove_dir_all(root.join(format!("{name}-{LOST}"))))?)
}

fn write_groups(root: &Path, hosts: &[NodeHost]) -> Result {
    let (host, [(first, _), second, third, (fourth, border)]) = (&hosts[0], RANGES);
    let create = |group, keys: [&str; 2], members: &[u64]| {
        let own = Postcard(Command::Own(keys[0].to_owned()..keys[1].to_owned()));
        let new = NewGroup::new(group, FACTORY, members.iter().copied().map(HostId)).first_command::<Kv>(&own);
        host.create_group(new, TIMEOUT).wait()
    };
    let set = |group, key| -> Result {
        assert_eq!(put(host, group, ClientSession::noop(), [key, VALUE])?, Reply::Done, "key {key}");
        Ok(())
    };
    let set_in_session = |key| {
        let session = host.group::<Kv>(first)?.register_session(TIMEOUT)?.wait()?;
        fs::write(root.join(format!("session-{key}")), session.id().0.to_string())?;
        assert_eq!(put(host, first, session, [key, "first"])?, Reply::Done);
        set(first, key)
    };
    let split = |(child, key): (_, &str)| -> Result {
        host.split_group(first, child, FACTORY, key.as_bytes(), TIMEOUT)?.wait()?;
        wait_for("the child", || hosts[..3].iter().all(|host| host.has_replica(child)));
        Ok(())
    };
    create(first, ["", border], &[1, 2, 3])?;
    host.cluster().init(InitOptions::default()).wait()?;
    create(fourth, [border, END], &[1, LOST])?;
    RANGES.into_iter().try_for_each(|(group, key)| set(if group == fourth { fourth } else { first }, key))?;

    set_in_session(SESSION_KEYS[0])?;
    split(second)?;
    for host in &hosts[..3] {
        let replica = host.replica(first)?;
        replica.read_index(TIMEOUT)?.wait()?;
        replica.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    }
    split(third)?;
    assert!(matches!(put(host, first, ClientSession::noop(), [second.1, "refused"])?, Reply::Moved(_)));
    set_in_session(SESSION_KEYS[1])
}
