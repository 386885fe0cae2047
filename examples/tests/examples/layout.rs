//! A host whose flags do not describe its cluster joins it or is refused.

use crate::processes::{Cluster, is_error};
use longboat_examples::client::Reply;
use std::fs;

/// Writes the file of host 2, which has host 1 as its seed.
fn write_config(cluster: &Cluster) {
    let (own, seed) = (cluster.raft[&2], cluster.raft[&1]);
    let text = format!(
        "[host]\nhost_id = 2\ndeployment_id = 27510\ndata_dir = '2'\nlisten_address = '{own}'\n\
         [discovery]\ngossip = true\ninsecure = true\nseeds = ['{seed}']\n"
    );
    fs::write(cluster.dir.path().join("2.toml"), text).unwrap();
}

#[test]
fn a_new_host_with_seeds_in_its_file_joins_as_its_error_advises() {
    for flags in ["--members 1", "--members 1 --groups 2", "--members 2 --groups 2", "--members 1,2 --groups 2"] {
        let mut cluster = Cluster::new(1, "");
        cluster.fill(1, 1);
        write_config(&cluster);
        // A restart must not bootstrap either, although the seed is down at that time.
        for bytes in [2, 3] {
            let line = cluster.start_with(2, &format!("--config 2.toml {flags}"));
            assert!(line.contains("serves 2 groups"), "{flags}: {line}");
            if bytes == 3 {
                cluster.start(1);
            }
            cluster.assert_has(1, &cluster.fill(2, bytes));
            cluster.kill_all();
        }
        cluster.assert_refused("--config 2.toml", "pass --join SEED");
    }
}

#[test]
fn a_new_host_with_seeds_and_other_settings_is_refused() {
    let cluster = Cluster::new(1, "");
    write_config(&cluster);
    for flags in ["--members 1 --groups 64", "--members 2", "--members 1,2", "--members 1 --groups 2 --on-disk"] {
        cluster.assert_refused(&format!("--config 2.toml {flags}"), "host 1 has --groups 2 without --on-disk");
    }
}

#[test]
fn a_new_host_without_gossip_is_refused_until_its_flags_are_right() {
    let mut cluster = Cluster::stopped(3, "");
    let [one, two, three, four] = [1, 2, 3, 4].map(|id| format!("{} --members 1,2,3", cluster.flags(id, 4)));
    cluster.start_with(1, &format!("{one} --groups 4"));
    assert!(is_error(&cluster.ask(1, "SET key value"), "TRYAGAIN"));
    cluster.start_with(2, &format!("{two} --groups 4"));
    cluster.fill(1, 1);
    for (id, host) in [(3, &three), (4, &four)] {
        for flags in ["", "--groups 3", "--groups 4 --on-disk"] {
            cluster.assert_refused(&format!("{host} {flags}"), "has --groups 4 without --on-disk");
        }
        if id == 3 {
            cluster.assert_refused(&format!("{host} --groups 4 --replicas 1"), "--members and --replicas");
        }
        cluster.start_with(id, &format!("{host} --groups 4"));
        cluster.assert_has(1, &cluster.fill(id, id as usize));
    }
    assert!(matches!(cluster.done(3, "LONGBOAT INFO 4"), Reply::Bulk(_)), "host 3 has its replicas");

    // Release 0.1.1 recorded whatever a host had guessed.
    cluster.kill(4);
    fs::write(cluster.dir.path().join("4/kv-groups"), "64\n").unwrap();
    cluster.assert_refused(&four, "has --groups 4 without --on-disk");
}

#[test]
fn a_directory_of_the_first_release_refuses_other_settings() {
    let mut cluster = Cluster::stopped(1, "");
    let [one, two] = [1, 2].map(|id| format!("{} --members 1", cluster.flags(id, 2)));
    cluster.start_with(1, &format!("{one} --groups 4"));
    cluster.start_with(2, &format!("{two} --groups 4"));
    let keys = cluster.fill(1, 1);
    for group in [1, 2] {
        let command = format!("LONGBOAT JOIN {group} 2");
        assert_eq!(cluster.done(2, &command), Reply::Simple("OK".into()));
        cluster.done(1, &format!("LONGBOAT ADD {group} 2 2 NONVOTING"));
    }
    cluster.kill_all();
    // That release recorded no settings.
    for id in [1, 2] {
        fs::remove_file(cluster.dir.path().join(format!("{id}/kv-groups"))).unwrap();
    }
    cluster.assert_refused(&format!("{one} --groups 4 --on-disk"), "created without --on-disk; restart without it");
    cluster.start_with(1, &format!("{one} --groups 4"));
    cluster.assert_refused(&format!("{two} --groups 2"), "has --groups 4");
    cluster.start_with(2, &format!("{two} --groups 4"));
    cluster.assert_has(2, &keys);
}
