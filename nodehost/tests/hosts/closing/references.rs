//! A closed host keeps no reference to the application's objects, and is freed with its last handle.

use longboat::*;
use std::any::Any;
use std::sync::{Arc, Weak};
use testkit::*;

const RUNNING: GroupId = GroupId(1);
const STOPPED: GroupId = GroupId(2);

/// Stands for a database that the factory, the state machines and their views share.
struct Database;

/// Opens host 1 again, with a factory that holds a database and a file system that only the host holds.
fn reopen<M: TestMachine>(hosts: &mut Hosts) -> (Weak<Database>, Weak<SlowDisk>) {
    let (database, disk, probe) = (Arc::new(Database), Arc::new(SlowDisk::default()), Probe::default());
    let weak = (Arc::downgrade(&database), Arc::downgrade(&disk));
    probe.on(Call::Open, move || {
        let _held = &database;
        Ok(())
    });
    hosts.close(1);
    hosts.open_with(1, |setup| {
        (setup.probe, setup.factories) = (probe, Vec::new());
        setup.factory::<M>("sum");
        setup.options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into());
        setup.builder(|builder| builder.file_system(disk));
    });
    weak
}

/// Uses each part of host 1, and returns the handles, some with a request in flight.
fn use_host<M: TestMachine<Query = (), Answer = u64>>(hosts: &Hosts) -> Vec<Box<dyn Any>> {
    let host = &hosts[1];
    hosts.finalized();
    host.cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(RUNNING, "sum", &[1, 2]).unwrap();
    hosts.create(STOPPED, "sum", &[1]).unwrap();
    let (running, stopped) = (hosts.group::<M>(1, RUNNING), hosts.group::<M>(1, STOPPED));
    host.close_replica(STOPPED).unwrap().wait().unwrap();

    hosts[2].serve_clients::<M>("sum").unwrap();
    let (client, cursor) = (host.client::<M>("sum").unwrap(), host.cursor(RUNNING, "feed").unwrap());
    until("a cursor", || cursor.create(CursorOptions::default(), TIMEOUT).wait().ok());
    until("a proposal", || client.propose(RUNNING, &1, TIMEOUT).wait().ok());
    let mut changes = cursor.changes::<u64>(TIMEOUT);
    changes.next_timeout(TIMEOUT).unwrap().unwrap();
    snapshot(&running);
    vec![
        Box::new(client.read(STOPPED, &(), TIMEOUT)),
        Box::new(host.cluster().locate_group(STOPPED, TIMEOUT)),
        Box::new(host.cluster().catalog(TIMEOUT)),
        Box::new(running.propose(2, TIMEOUT).unwrap()),
        Box::new((running, stopped, client, cursor, changes, host.cluster())),
    ]
}

/// `stop` returns the host's handle, unless it drops it.
fn check<M: TestMachine<Query = (), Answer = u64>>(stop: fn(NodeHost) -> Option<NodeHost>) {
    let mut hosts = Hosts::start(2, |setup| setup.factory::<M>("sum"));
    let (database, disk) = reopen::<M>(&mut hosts);
    let handles = use_host::<M>(&hosts);
    let node = hosts[1].cluster().node().clone();
    let (shared, weak_node) = (Arc::downgrade(node.host()), Arc::downgrade(&node));
    assert!(database.strong_count() > 0);

    let host = stop(hosts.take(1));
    assert_eq!(database.strong_count(), 0, "the database outlives the host");
    drop((host, handles, node));
    // The threads of the pools exit by themselves.
    wait_for("the host to be freed", || weak_node.strong_count() + shared.strong_count() + disk.strong_count() == 0);
}

fn close_releases_everything<M: TestMachine<Query = (), Answer = u64>>() {
    check::<M>(|host| host.close(TIMEOUT).map(|()| Some(host)).unwrap());
}

for_each_kind!(Sum: close_releases_everything,);

#[test]
fn abort_releases_everything() {
    check::<Viewed<Sum>>(|host| host.abort().map(|()| Some(host)).unwrap());
}

#[test]
fn dropping_the_last_handle_releases_everything() {
    check::<Viewed<Sum>>(|_| None);
}

#[test]
fn a_panic_in_the_destructor_of_a_factory_does_not_reach_the_caller_of_close() {
    struct Panics(#[expect(dead_code, reason = "it is only held")] Arc<Database>);

    impl Drop for Panics {
        fn drop(&mut self) {
            panic!("planned");
        }
    }

    let (dir, database) = (temp_dir(), Arc::new(Database));
    let panics = Panics(Arc::clone(&database));
    let factory = Factory::new("sum", move |_, _| {
        let _held = &panics;
        Ok(Sum::default())
    });
    let host = NodeHost::builder(host_config(&dir, 1)).factory(factory).open().unwrap();
    host.close(TIMEOUT).unwrap();
    assert_eq!(Arc::strong_count(&database), 1);
}
