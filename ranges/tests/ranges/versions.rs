//! Commands that only a later version of a machine has, during a rolling upgrade.

use crate::support::*;
use longboat::{ClusterError, Factory, GroupId, HostId, OpenError};
use longboat_ranges::{Abort, RangeMachine, RangeStore, Ranges, Rows, Span};
use std::time::Duration;
use testkit::{Hosts, Sum, TIMEOUT, assert_has, bootstrap, group_config, until, wait_for};

/// A command is the number of the version that has introduced it. An older build panics at such a command.
struct Versioned<const VERSION: u32>;

impl<const VERSION: u32> RangeMachine for Versioned<VERSION> {
    type Command = u32;
    type Output = ();
    type Query = ();
    type Answer = ();
    const NAME: &str = "versioned";
    const VERSION: u32 = VERSION;

    fn command_version(command: &u32) -> u32 {
        *command
    }

    fn command_span(_: &u32) -> Span {
        Span::key("last")
    }

    fn query_span((): &()) -> Span {
        Span::key("last")
    }

    fn apply(rows: &mut Rows, command: u32) -> Result<(), Abort> {
        assert!(command <= VERSION);
        rows.put("last", command.to_string())
    }

    fn lookup(_: &Rows, (): ()) -> Result<(), Abort> {
        Ok(())
    }
}

fn build<const VERSION: u32>() -> RangeStore {
    store().space::<Versioned<VERSION>>("app")
}

fn upgrade(hosts: &mut Hosts, id: u64) -> Ranges<Versioned<2>> {
    hosts.close(id);
    hosts.open_with(id, |setup| install(setup, build::<2>()));
    hosts.connected();
    handle(&hosts[id], "app")
}

#[test]
fn a_new_command_waits_until_every_host_has_it_and_then_excludes_old_builds() {
    let mut hosts = start(3, |_| build::<1>());
    create::<Versioned<1>>(&hosts, "app", 3);
    upgrade(&mut hosts, 2);
    let new = upgrade(&mut hosts, 1);
    new.write(1).wait().unwrap();
    // The command is refused at every host, even by a build that can decode it.
    let is_refused =
        || new.write(2).wait().is_err_and(|error| !error.may_have_applied && error.detail.contains("finalize"));
    assert!(is_refused());
    assert_eq!(hosts[1].cluster().finalize_factories(TIMEOUT).wait(), Err(ClusterError::OlderBuild(HostId(3))));

    // Nothing is final yet, so a host can go back.
    hosts.restart(2);
    upgrade(&mut hosts, 2);
    upgrade(&mut hosts, 3);
    assert!(is_refused());
    let finalized = until("the finalization", || hosts[2].cluster().finalize_factories(TIMEOUT).wait().ok());
    assert_eq!(finalized, [("ranges.app:versioned".to_owned(), 2)].into());
    new.write(2).wait().unwrap();

    hosts.close(3);
    let error = hosts.try_open_with(3, |_| {}).unwrap_err();
    assert!(matches!(error, OpenError::OlderFactory(_)), "{error}");
    assert_has(&error.to_string(), r#""ranges.app:versioned" has version 1, but the cluster has finalized 2"#);
    hosts.open_with(3, |setup| install(setup, build::<2>()));
    handle::<Versioned<2>>(&hosts[3], "app").write(2).wait().unwrap();

    // An old build on an empty directory learns the finalized version from its peers.
    let old = hosts.add_host();
    wait_for("the old build to fail", || hosts[old].info().failed.is_some());
    hosts.abort(old);
    assert!(matches!(hosts.try_open_with(old, |_| {}), Err(OpenError::OlderFactory(_))));
}

#[test]
fn a_host_without_a_replica_sends_no_new_command_to_an_old_build() {
    let mut hosts = start(2, |_| build::<1>());
    create::<Versioned<1>>(&hosts, "app", 1);
    for store in [build::<2>(), store()] {
        hosts.close(2);
        hosts.open_with(2, |setup| install(setup, store));
        let new = handle::<Versioned<2>>(&hosts[2], "app");
        let refusal = new.write(2).wait().unwrap_err();
        assert!(!refusal.may_have_applied && refusal.detail.contains("finalize"), "{refusal}");
        new.write(1).wait().unwrap();
    }
    upgrade(&mut hosts, 1);
    until("the finalization", || hosts[1].cluster().finalize_factories(TIMEOUT).wait().ok());
    handle::<Versioned<2>>(&hosts[2], "app").write(2).wait().unwrap();
}

#[test]
fn a_client_learns_the_versions_of_its_commands_from_its_hosts_factory() {
    let factory = |version: u32| {
        let needs = move |amount: &u64| version.min(*amount as u32);
        Factory::new("sums", |_, _| Ok(Sum::default())).version(version, needs)
    };
    // Each host's version is its ID.
    let hosts = Hosts::in_memory(2, move |setup| setup.factories.push(factory(setup.config.host_id.0 as u32)));
    hosts.connected();
    let [_, client] = [1, 2].map(|id| hosts[id].client::<Sum>("sum").unwrap());
    hosts.create(GroupId(1), "sums", &[1]).unwrap();
    for _ in 0..2 {
        let refusal = client.propose(GroupId(1), &2, TIMEOUT).wait().unwrap_err();
        assert!(!refusal.may_have_applied && refusal.detail.contains("finalize"), "{refusal}");
        // Another factory of the type neither admits a command nor refuses one.
        client.declare_version("other", 2, |amount| if *amount == 1 { 2 } else { 1 });
    }
    assert_eq!(client.propose(GroupId(1), &1, TIMEOUT).wait(), Ok(1));
}

#[test]
fn a_host_without_the_factory_checks_commands_by_its_declarations() {
    let needs = |amount: &u64| *amount as u32;
    let hosts = Hosts::in_memory(2, move |setup| {
        if setup.config.host_id == HostId(1) {
            setup.factories.push(Factory::new("new", |_, _| Ok(Sum::default())).version(2, needs));
            setup.factories.push(Factory::new("plain", |_, _| Ok(Sum::default())));
        }
    });
    hosts.connected();
    let [_, client] = [1, 2].map(|id| hosts[id].client::<Sum>("sum").unwrap());
    client.declare_version("new", 2, needs);
    client.declare_version("plain", 1, |_| 1);
    let create = |factory: &str| {
        let group = longboat::NewGroup::new(GroupId(1), factory, [HostId(1)]).first_command::<Sum>(&2);
        hosts[2].cluster().create_group(group, TIMEOUT).wait()
    };
    assert_has(&create("new").unwrap_err().to_string(), "finalize");
    create("plain").unwrap();
    assert_eq!(client.propose(GroupId(1), &2, TIMEOUT).wait(), Ok(4));
}

#[test]
fn a_new_key_space_starts_at_the_version_of_its_machine() {
    let hosts = start(2, |_| build::<2>());
    let app = create::<Versioned<2>>(&hosts, "app", 2);
    app.write(2).wait().unwrap();
    assert_has(&app.write(3).wait().unwrap_err().detail, "raise VERSION");
}

#[test]
fn the_creation_of_an_existing_key_space_finalizes_no_upgrade() {
    let mut hosts = start(1, |_| build::<1>());
    let group = range_of(&create::<Versioned<1>>(&hosts, "app", 1), "").group;
    let new = upgrade(&mut hosts, 1);
    new.write(1).wait().unwrap();
    stop(&hosts, group);
    // The stopped range gives no hint, and fails the call unless the call starts the range.
    drop(new.with_timeout(Duration::from_secs(3)).create([HostId(1)]).wait());
    hosts.close(1);
    assert!(hosts.try_open_with(1, |_| {}).is_ok());
}

/// A factory at version 2, whose commands are the numbers of their versions.
fn adopting_sums() -> Factory {
    Factory::new("sum", |_, _| Ok(Sum::default())).adopts(|_| true).version(2, |command: &u64| *command as u32)
}

#[test]
fn a_group_that_an_old_build_starts_by_hand_gets_no_new_command() {
    let mut hosts = Hosts::start(3, |setup| setup.factories.extend((setup.id == 2).then(adopting_sums)));
    hosts.connected();
    hosts.finalized();
    hosts[1].start_replica(bootstrap([1]), group_config(1, 1), Sum::default).unwrap();
    let (client, cluster) = (hosts[2].client::<Sum>("sum").unwrap(), hosts[2].cluster());
    hosts[1].serve_clients::<Sum>("sum").unwrap();
    assert_eq!(client.propose(GroupId(1), &1, TIMEOUT).wait().unwrap(), 1);
    let declaring = hosts[3].client::<Sum>("sum").unwrap();
    declaring.declare_version("sum", 2, |command| *command as u32);
    for sender in [&client, &declaring] {
        assert_has(&sender.propose(GroupId(1), &2, TIMEOUT).wait().unwrap_err().to_string(), "finalize");
    }
    assert_has(&cluster.finalize_factories(TIMEOUT).wait().unwrap_err().to_string(), "host 1 has a replica of group 1");

    hosts.close(1);
    hosts.open_with(1, |setup| setup.factories.push(adopting_sums()));
    hosts[1].serve_clients::<Sum>("sum").unwrap();
    until("the finalization", || cluster.finalize_factories(TIMEOUT).wait().ok());
    assert_eq!(client.propose(GroupId(1), &2, TIMEOUT).wait().unwrap(), 3);

    // A repeated finalization notices that the host has been rolled back to the build without the factory.
    hosts.restart(1);
    let refusal = || cluster.finalize_factories(TIMEOUT).wait().unwrap_err().to_string();
    wait_for("the refusal", || refusal().contains("host 1 has a replica of group 1"));
}

#[test]
fn a_finalization_fails_while_the_only_host_with_the_factory_is_down() {
    let mut hosts = Hosts::start(2, |setup| setup.factories.extend((setup.id == 2).then(adopting_sums)));
    hosts.connected();
    hosts.close(2);
    let (cluster, briefly) = (hosts[1].cluster(), Duration::from_millis(500));
    cluster.finalize_factories(briefly).wait().unwrap_err();
    cluster.finalize_factory("sum", briefly).wait().unwrap_err();
}

#[test]
fn a_group_that_an_old_build_runs_by_another_factory_gets_no_new_command() {
    for members in [vec![1], vec![1, 2]] {
        let hosts = Hosts::start(2, |setup| {
            setup.factories.extend((setup.id == 2).then(adopting_sums));
            setup.factories.push(Factory::new("old", |_, _| Ok(Sum::default())).adopts(|_| true));
        });
        hosts.connected();
        hosts.finalized();
        for &id in &members {
            hosts[id].start_replica(bootstrap(members.clone()), group_config(1, id), Sum::default).unwrap();
        }
        let [_, client] = [1, 2].map(|id| hosts[id].client::<Sum>("sum").unwrap());
        assert_eq!(client.propose(GroupId(1), &1, TIMEOUT).wait(), Ok(1));
        assert_has(&client.propose(GroupId(1), &2, TIMEOUT).wait().unwrap_err().to_string(), "finalize");
        let refusal = hosts[2].cluster().finalize_factories(TIMEOUT).wait().unwrap_err();
        assert_has(&refusal.to_string(), "host 1 has a replica of group 1");
    }
}

#[test]
fn names_that_are_too_long_together_are_refused_with_that_limit() {
    let name = "s".repeat(48);
    let message = "at most 56 bytes together with its machine's name \"versioned\"";
    let mut hosts = start(1, |_| store());
    assert_has(&Ranges::<Versioned<1>>::new(&hosts[1], &name).unwrap_err().to_string(), message);
    hosts.close(1);
    let refusal = hosts.try_open_with(1, |setup| install(setup, store().space::<Versioned<1>>(&name)));
    assert_has(&refusal.unwrap_err().to_string(), message);
    hosts.open_with(1, |setup| install(setup, store().space::<Versioned<1>>(&name[1..])));
}

#[test]
fn a_cluster_that_is_founded_from_a_backup_needs_and_keeps_its_versions() {
    let strict = |store: fn() -> RangeStore| {
        Hosts::start(1, move |setup| {
            setup.options.cluster.strict = true;
            install(setup, store());
        })
    };
    let (old, dir) = (start(1, |_| build::<2>()), testkit::temp_dir());
    create::<Versioned<2>>(&old, "app", 1).write(2).wait().unwrap();
    back_up_whole(&old, dir.path());

    let refusal = crate::from_backup::restore(&strict(build::<1>)[1], dir.path()).unwrap_err();
    assert_has(&refusal.to_string(), "the backup needs 2");
    let new = strict(build::<3>);
    let _ = crate::from_backup::restore(&new[1], dir.path()).unwrap();
    let app = handle::<Versioned<3>>(&new[1], "app");
    app.write(2).wait().unwrap();
    assert_has(&app.write(3).wait().unwrap_err().detail, "finalize");
}

#[test]
fn an_external_client_sends_a_new_command_only_once_it_is_finalized() {
    let mut hosts = Hosts::start(3, |setup| {
        setup.endpoint();
        install(setup, build::<1>());
    });
    create::<Versioned<1>>(&hosts, "app", 3);
    let connection = hosts.external(1);
    let new = crate::external::connect::<Versioned<2>>(&connection, "app");
    for id in 1..=3 {
        new.write(1).wait().unwrap();
        assert!(new.write(2).wait().is_err_and(|error| !error.may_have_applied && error.detail.contains("finalize")));
        upgrade(&mut hosts, id);
        hosts.await_reached(&connection);
    }
    until("the finalization", || hosts[2].cluster().finalize_factories(TIMEOUT).wait().ok());
    wait_for("the new command", || new.write(2).wait().is_ok());
}
