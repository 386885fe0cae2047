//! Hosts that `RangeStore::open` and `open_dev` open, which create their key spaces by themselves.

use crate::support::Lists;
use longboat::{ConfigFile, HostId, InitOptions, NodeHost, PolicyChange};
use longboat_ranges::{Kv, RangeStore, Ranges};
use std::path::Path;
use testkit::{TIMEOUT, assert_has, temp_dir, wait_for};

fn handle(host: &NodeHost, name: &str) -> Ranges<Kv> {
    Ranges::new(host, name).unwrap().with_timeout(TIMEOUT)
}

/// The number of hosts of each range, as the catalog records it.
fn replicas(host: &NodeHost) -> Vec<usize> {
    let catalog = host.cluster().catalog(TIMEOUT).wait().unwrap();
    catalog.groups.values().filter(|group| group.factory.is_some()).map(|group| group.hosts.len()).collect()
}

#[test]
fn a_development_host_has_its_key_spaces_at_once_and_gains_more_at_a_restart() {
    let dir = temp_dir();
    let host = RangeStore::new().space::<Kv>("boats").open_dev(dir.path()).unwrap();
    assert_eq!(replicas(&host), [1]);
    handle(&host, "boats").put("longboat", "12 oars").wait().unwrap();
    drop(host);

    let host = RangeStore::new().space::<Kv>("boats").space::<Kv>("crews").open_dev(dir.path()).unwrap();
    assert_eq!(replicas(&host), [1, 1]);
    assert_eq!(handle(&host, "boats").get("longboat").wait(), Ok(Some(b"12 oars".to_vec())));
    assert_eq!(handle(&host, "crews").get("longboat").wait(), Ok(None));
}

#[test]
fn a_key_space_is_not_opened_with_another_machine() {
    let dir = temp_dir();
    drop(RangeStore::new().space::<Lists>("boats").open_dev(dir.path()).unwrap());
    let refusal = RangeStore::new().space::<Kv>("boats").open_dev(dir.path()).unwrap_err();
    assert_has(&refusal.to_string(), "with another machine");
}

#[test]
fn a_file_names_only_key_spaces_of_the_program_or_plain_key_spaces() {
    let dir = temp_dir();
    let open = |store: RangeStore, named: &[&str], plain: &[&str]| {
        let mut file = ConfigFile::default();
        file.host.host_id = HostId(1);
        file.host.data_dir = dir.path().to_owned();
        file.host.listen_address = ([127, 0, 0, 1], 0).into();
        file.options.ranges.key_spaces = named.iter().map(ToString::to_string).collect();
        file.options.ranges.plain_key_spaces = plain.iter().map(ToString::to_string).collect();
        store.open(file)
    };
    let refusal = |opened: Result<NodeHost, longboat::OpenError>| opened.unwrap_err().to_string();
    assert_has(&refusal(open(RangeStore::new(), &["boats"], &[])), "must name only key spaces that the program adds");

    let store = || RangeStore::new().space::<Lists>("lists");
    let host = open(store(), &["lists"], &["boats"]).unwrap();
    host.cluster().init(InitOptions::default().new_cluster().timeout(TIMEOUT)).wait().unwrap();
    handle(&host, "boats").put("longboat", "12 oars").wait().unwrap();
    assert_eq!(crate::support::handle::<Lists>(&host, "lists").write(("oars".to_owned(), 12)).wait(), Ok(1));
    drop(host);
    assert_has(&refusal(open(store(), &["lists"], &[])), "add that name to ranges.plain_key_spaces");
    assert_has(&refusal(open(store().space::<Lists>("boats"), &[], &[])), "move that name to ranges.plain_key_spaces");
}

/// Opens one of two hosts, whose file names the key space `boats`.
fn open_of_two(dir: &Path, id: u64, addresses: &[std::net::SocketAddr]) -> NodeHost {
    let (own, other) = (id as usize - 1, 2 - id as usize);
    let mut file = ConfigFile::default();
    (file.host.host_id, file.host.data_dir) = (HostId(id), dir.join(id.to_string()));
    file.host.listen_address = addresses[own];
    file.host.peers.insert(HostId(3 - id), addresses[other]);
    file.options.ranges.plain_key_spaces = vec!["boats".to_owned()];
    RangeStore::new().open(file).unwrap()
}

#[test]
fn the_policy_lets_two_hosts_create_a_key_space() {
    let (dir, addresses) = (temp_dir(), testkit::process::free_addresses(2).unwrap());
    let hosts = [1, 2].map(|id| open_of_two(dir.path(), id, &addresses));
    let cluster = hosts[0].cluster();
    cluster.init(InitOptions::default().new_cluster().timeout(TIMEOUT)).wait().unwrap();
    assert!(replicas(&hosts[0]).is_empty(), "three replicas are the default");

    cluster.set_policy(PolicyChange::default().replicas(Some(2)), TIMEOUT).wait().unwrap();
    wait_for("the key space", || handle(&hosts[1], "boats").put("longboat", "12 oars").wait().is_ok());
    assert_eq!(replicas(&hosts[0]), [2]);
}
