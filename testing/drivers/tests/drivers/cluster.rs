//! Replication, membership, splits and TLS among processes that are killed and restarted.

use crate::processes::{Cluster, GROUPS, to_text};
use longboat_drivers::client::Reply;
use longboat_drivers::writes::{self, Load};
use testkit::{assert_has, wait_for};

const MEMBERS: &str = "--members 1,2,3";

#[test]
fn any_host_serves_any_key_and_all_of_it_is_there_after_a_restart() {
    for kind in ["", "--on-disk"] {
        let mut cluster = Cluster::new(3, &format!("{MEMBERS} {kind}"));
        // Together these writes exceed each group's snapshot interval.
        let [_, _, keys] = [1, 2, 3].map(|id| cluster.fill(id, &format!("from{id}-")));
        cluster.assert_has(1, &keys);
        wait_for("a snapshot", || !to_text(cluster.done(2, "INFO")).contains("snapshots_saved:0\r"));
        cluster.kill_all();
        cluster.start_all();
        (1..=3).for_each(|id| cluster.assert_has(id, &keys));
    }
}

#[test]
fn host_with_a_corrupt_group_serves_the_others() {
    let mut cluster = Cluster::new(3, MEMBERS);
    // These writes are too few to cause a snapshot in any group.
    let keys = cluster.fill(1, "");
    cluster.assert_has(3, &keys);
    cluster.terminate(3);
    testkit::damage_journal(&cluster.path("3/journal"), 2);

    cluster.start(3);
    let info = to_text(cluster.done(3, "INFO"));
    for group in 1..=GROUPS {
        assert_eq!(info.contains(&format!("group{group}:replica=3")), group != 2, "{info}");
    }
    (1..=3).for_each(|id| cluster.assert_has(id, &keys));
}

#[test]
fn members_and_leaders_change_by_command_at_any_host() {
    let mut cluster = Cluster::stopped(4, MEMBERS);
    // Balancing would undo the transfers, and move replicas.
    (1..=4).for_each(|id| cluster.configure(id, "[leadership]\nbalance = false\n[cluster]\nbalance = false\n"));
    cluster.start_all();
    let keys = cluster.fill(4, "");
    for (id, to) in [(1, 2), (2, 3), (3, 1)] {
        wait_for("the new leader", || {
            cluster.done(id, &format!("LONGBOAT TRANSFER 1 {to}"));
            to_text(cluster.done(id, "INFO")).contains(&format!("group1:replica={id},leader={to},"))
        });
    }
    cluster.expect(1, "LONGBOAT TRANSFER 1 9", "not a voter");
    cluster.expect(1, "LONGBOAT STORE 4", &to_text(cluster.done(4, "LONGBOAT STORE 4")));

    // Each change is repeated until it is refused, because an attempt can succeed without a reply.
    cluster.expect(2, "LONGBOAT ADD 1 4 4 NONVOTING", "already a member");
    cluster.done(4, "LONGBOAT JOIN 1 4");
    cluster.expect(4, "LONGBOAT MEMBERS 1", "replica 4 on host 4 nonvoting");
    cluster.expect(3, "LONGBOAT ADD 1 4 4", "already a member");
    cluster.expect(4, "LONGBOAT MEMBERS 1", "replica 4 on host 4 voter");

    cluster.done(4, "LONGBOAT JOIN 2 4");
    cluster.done(1, "LONGBOAT REPLACE 2 3 4 4");
    let members = to_text(cluster.done(4, "LONGBOAT MEMBERS 2"));
    assert!(members.contains("replica 4 on host 4 voter") && !members.contains("replica 3"), "{members}");
    cluster.assert_has(4, &keys);

    cluster.expect(3, "LONGBOAT REMOVE 1 4", "not a member");
    cluster.expect(4, "LONGBOAT REMOVE 2 4", "has no running replica");
    for group in [1, 2] {
        cluster.expect(1, &format!("LONGBOAT ADD {group} 4 4"), "was removed");
    }
    cluster.expect(4, "INFO", "groups:0\r");
}

#[test]
fn a_host_that_misses_splits_gets_the_children_and_all_groups_are_verified() {
    for kind in ["", "--on-disk"] {
        let mut cluster = Cluster::new(3, &format!("{MEMBERS} {kind}"));
        cluster.fill(1, "old");
        cluster.run("cluster init --data-dir 1");
        cluster.kill(3);
        for slot in [1_000, 3_000, 500, 3_000] {
            assert_eq!(cluster.done(2, &format!("LONGBOAT SPLIT {slot}")), Reply::Integer(1_000_000 + slot));
        }
        let keys = cluster.fill(2, "new");
        cluster.start(3);
        cluster.expect(3, "INFO", "group1003000:replica=3");
        // The initial groups, three children and the catalog.
        assert_has(&cluster.run("cluster verify --data-dir 1"), "verified: 8 equal");
        cluster.kill_all();
        cluster.start_all();
        (1..=3).for_each(|id| cluster.assert_has(id, &keys));
    }
}

#[test]
fn keys_are_served_while_the_catalog_has_no_quorum() {
    let mut cluster = Cluster::stopped(3, "--members 1");
    (1..=3).for_each(|id| cluster.configure(id, "[cluster]\nbalance = false\n"));
    cluster.start_all();
    cluster.fill(1, "old");
    assert_has(&cluster.run("cluster init --data-dir 1 --json"), r#""voters":[1,2,3]"#);
    cluster.run("cluster set --repair-after off --balance off --data-dir 1");
    cluster.kill_all();
    cluster.start(1);
    cluster.assert_has(1, &cluster.fill(1, "new"));
}

#[test]
fn the_controller_gives_a_wiped_host_its_replicas_back() {
    let mut cluster = Cluster::new(3, MEMBERS);
    let keys = cluster.fill(1, "");
    cluster.run("cluster init --data-dir 1");
    cluster.wipe(3);
    cluster.flags.clear();
    cluster.start(3);
    (1..=GROUPS).for_each(|group| cluster.expect(3, &format!("LONGBOAT MEMBERS {group}"), "on host 3 voter"));
    cluster.run("cluster health --data-dir 1");
    cluster.kill(1);
    cluster.assert_has(3, &keys);
}

#[test]
fn one_host_moves_to_tls_by_reloads_and_the_other_by_restarts() {
    let mut cluster = Cluster::new(2, "--members 1,2");
    cluster.run("cert init --dir tls --hosts 1,2");
    cluster.expect(1, "LONGBOAT TLS", "mode=off");
    for mode in ["accept", "dial", "require"] {
        for id in [1, 2] {
            let files = format!("certificate_file = 'tls/host-{id}.pem'\nkey_file = 'tls/host-{id}.key'");
            cluster.configure(id, &format!("[tls]\nmode = '{mode}'\nca_file = 'tls/ca.pem'\n{files}\n"));
        }
        cluster.done(1, "LONGBOAT TLS RELOAD");
        cluster.start(2);
        cluster.done(1, &format!("SET key {mode}"));
        cluster.expect(2, "GET key", mode);
        let connections = if mode == "accept" { "" } else { "plaintext=0 reconnecting=false" };
        [1, 2].into_iter().for_each(|id| cluster.expect(id, "LONGBOAT TLS", &format!("mode={mode} {connections}")));
    }
    std::fs::remove_file(cluster.path("tls/ca.pem")).unwrap();
    assert_has(&cluster.ask(1, "LONGBOAT TLS RELOAD").unwrap_err(), "ca.pem");
}

#[test]
fn the_demo_counts_a_missing_or_changed_write_as_lost() {
    let cluster = Cluster::new(1, "--members 1");
    cluster.done(1, "DBSIZE");
    let addresses = [cluster.resp[&1]];
    // Each client has its own count, because one may do all the writing while the other is paused.
    let loads = ["x", "y"].map(|name| Load::start(name, 1, &addresses).unwrap());
    wait_for("writes of both clients", || loads.iter().all(|load| load.acknowledged() >= 300));
    loads.iter().for_each(Load::stop);
    let written: Vec<_> = loads.into_iter().flat_map(Load::finish).collect();
    assert!(writes::count(&written) >= 600);
    assert_eq!(writes::count_lost(&written, &addresses), Ok(0));

    cluster.done(1, "DEL x0:0");
    cluster.done(1, "SET y0:1 other");
    assert_eq!(writes::count_lost(&written, &addresses), Ok(2));
}
