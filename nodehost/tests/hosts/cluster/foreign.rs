//! A store talks only to its own cluster, and a refused host leaves no trace on either side.

use super::second_faults::{GROUP, finding, plain};
use longboat::view::FindingKind;
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use testkit::*;

fn gossiping(setup: &mut Setup) {
    plain(setup);
    let discovery = &mut setup.options.discovery;
    (discovery.gossip, discovery.insecure, discovery.gossip_interval_ms) = (true, true, 50);
}

/// Three hosts with a catalog, whose group has this value.
fn cluster(value: u64) -> Hosts {
    let hosts = Hosts::start(3, gossiping);
    hosts[1].cluster().init(InitOptions::default().new_cluster()).wait().unwrap();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, value);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts
}

fn known(host: &NodeHost) -> Vec<u64> {
    host.hosts().iter().map(|peer| peer.host.0).collect()
}

fn back_up(hosts: &Hosts, dir: &Path) {
    let backup = hosts[1].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(()));
    assert!(backup.wait().unwrap().manifest.is_complete());
}

fn assert_untouched(hosts: &Hosts, value: u64) {
    for host in hosts.iter() {
        assert_eq!(known(host), [1, 2, 3]);
        wait_for("clean health", || host.cluster().health(Duration::from_secs(2)).wait().unwrap().findings.is_empty());
    }
    back_up(hosts, temp_dir().path());
    assert_eq!(hosts.read::<List>(2, GROUP), [value]);
}

/// Seeds that lead to the hosts of a cluster, and count the queries that those hosts have answered.
struct Seeds {
    addresses: Vec<Address>,
    answers: Arc<AtomicUsize>,
}

impl Seeds {
    fn of(hosts: &Hosts) -> Self {
        let answers = Arc::new(AtomicUsize::new(0));
        let seed = |host: &NodeHost| {
            let (answers, target) = (Arc::clone(&answers), host.local_address());
            relay(target, move |mut from, mut to| {
                let is_answer = from.peer_addr().is_ok_and(|address| address == target);
                if std::io::copy(&mut from, &mut to).is_ok_and(|bytes| bytes > 0) && is_answer {
                    answers.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        Self { addresses: hosts.iter().map(seed).map(Address::from).collect(), answers }
    }

    fn await_repeated_queries(&self) {
        wait_for("the queries", || self.answers.load(Ordering::Relaxed) >= 4 * self.addresses.len());
    }
}

#[test]
fn a_restore_drill_with_the_seeds_of_production_leaves_no_trace_there() {
    let (production, dir) = (cluster(42), temp_dir());
    back_up(&production, dir.path());
    let seeds = Seeds::of(&production);
    // Empty hosts with those seeds would join production.
    let mut drill = Hosts::start(0, gossiping);
    drill.found_from(&[11, 12, 13], &dir);
    for id in [11, 12, 13] {
        drill.close(id);
        drill.open_with(id, |setup| setup.options.discovery.seeds.clone_from(&seeds.addresses));
    }
    drill.put::<List>(11, GROUP, 7);
    seeds.await_repeated_queries();
    assert!(drill.iter().all(|host| known(host) == [11, 12, 13]));
    drop(drill);
    assert_untouched(&production, 42);
}

#[test]
fn clusters_with_the_same_host_ids_and_each_other_as_seeds_stay_apart() {
    let (first, mut second) = (cluster(1), cluster(2));
    let seeds = Seeds::of(&first);
    second.close(3);
    second.open_with(3, |setup| setup.options.discovery.seeds.clone_from(&seeds.addresses));
    seeds.await_repeated_queries();
    assert_untouched(&first, 1);
    assert_untouched(&second, 2);
}

#[test]
fn a_host_on_the_directory_of_another_cluster_says_so_and_fences_nothing() {
    let (mut hosts, mut other) = (cluster(1), cluster(2));
    other.close_all();
    hosts.close(3);
    hosts.open_with(3, |setup| setup.config.data_dir = other.dir(3).into());
    finding(&hosts[3], FindingKind::Clash, "host 3 is refused by host 1 and host 2");
    assert_has(&finding(&hosts[1], FindingKind::Clash, "different clusters").remedy, "data_dir");
    assert_no_drastic_advice(&hosts[3]);

    hosts.close(3);
    hosts.open(3);
    assert_untouched(&hosts, 1);
    (1..=3).for_each(|id| other.open(id));
    assert_untouched(&other, 2);
}

#[test]
fn a_new_host_that_is_refused_says_why_and_founds_nothing() {
    let hosts = cluster(1);
    for is_strict in [false, true] {
        let seed = hosts[1].local_address().into();
        let mut stranger = Hosts::start(0, gossiping);
        stranger.open_with(4, |setup| {
            setup.options.cluster.strict = is_strict;
            setup.options.discovery.seeds = vec![seed];
            setup.config.deployment_id += 1;
        });
        assert_has(&finding(&stranger[4], FindingKind::HostDown, "host 4 is refused by its seeds").cause, "deployment");
        assert_no_drastic_advice(&stranger[4]);
        let new = InitOptions::default().new_cluster().timeout(Duration::from_secs(1));
        assert_has(&stranger[4].cluster().init(new).wait().unwrap_err().to_string(), "deployment");
    }
    assert_untouched(&hosts, 1);
}

#[test]
fn a_host_that_has_reached_none_of_its_other_seeds_founds_no_new_cluster() {
    let [own, down] = process::free_addresses(2).unwrap().try_into().unwrap();
    let hosts = Hosts::start(1, move |setup| {
        gossiping(setup);
        (setup.config.listen_address, setup.options.discovery.seeds) = (own, vec![own.into(), down.into()]);
    });
    let new = InitOptions::default().new_cluster().timeout(Duration::from_secs(1));
    assert_has(&hosts[1].cluster().init(new).wait().unwrap_err().to_string(), "none of its seeds");
}

fn assert_no_drastic_advice(host: &NodeHost) {
    for found in host.cluster().health(Duration::from_secs(2)).wait().unwrap().findings {
        assert!(
            ["decommission", "recover", "cluster init"].iter().all(|step| !found.remedy.contains(step)),
            "{found:?}"
        );
    }
}
