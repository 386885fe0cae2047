//! Restores in place in the middle of an upgrade, with each host's own `longboat`, and once more after it.

use super::cluster::Cluster;
use super::{FINALIZE, HOSTS, Result, ask, expect_level, longboat, longboat_at, retry};

/// The feature level from which a restore starts a timeline.
const TIMELINE_LEVEL: u32 = 3;

pub(super) fn run(old: &str, new: &str, old_level: u32) -> Result {
    let mut cluster = Cluster::new()?;
    let dir = cluster.dir.path().to_owned();
    (0..HOSTS).try_for_each(|host| cluster.start(host, old, HOSTS))?;
    cluster.write_and_read(0, 1)?;
    retry("the catalog", || longboat(old, &dir, "cluster init"))?;
    let mixed = [new, new, old];
    (0..2).try_for_each(|host| cluster.start(host, new, HOSTS))?;
    cluster.write_and_read(0, 2)?;
    retry("a complete backup", || longboat(new, &dir, "cluster backup --to backup"))?;
    let backed_up = cluster.value;
    let restore = |cluster: &mut Cluster, host: usize, binary: &str, epoch: u64| {
        cluster.processes.kill([host]);
        longboat_at(binary, &dir, host, &format!("restore --from backup --host-id {} --epoch {epoch}", host + 1))
    };
    let roll_back = |cluster: &mut Cluster, binaries: &[&str], epoch: u64| -> Result {
        cluster.write_and_read(0, 2)?;
        cluster.processes.kill(0..HOSTS);
        binaries.iter().enumerate().try_for_each(|(host, binary)| restore(cluster, host, binary, epoch).map(drop))?;
        binaries.iter().enumerate().try_for_each(|(host, binary)| cluster.start(host, binary, HOSTS))?;
        cluster.value = backed_up;
        (0..binaries.len()).try_for_each(|host| cluster.read(host))
    };
    let expect_output = |binary: &str, host: usize, arguments: &str, text: &str| {
        retry(&format!("\"{text}\" from `longboat {arguments}`"), || {
            let said = longboat_at(binary, &dir, host, arguments).unwrap_or_else(|error| error.to_string());
            if said.contains(text) { Ok(()) } else { Err(said.into()) }
        })
    };

    roll_back(&mut cluster, &mixed, 2)?;
    retry("a healthy cluster", || longboat(new, &dir, "cluster health"))?;
    println!("hosts of both releases are rolled back together");

    roll_back(&mut cluster, &mixed[..2], 3)?;
    cluster.start(2, old, HOSTS)?;
    if old_level < TIMELINE_LEVEL {
        expect_output(old, 2, "groups", "superseded")?;
    } else {
        expect_output(new, 0, "cluster health", "host 3 has missed the restore")?;
    }
    cluster.read(0)?;
    restore(&mut cluster, 2, old, 3)?;
    cluster.start(2, old, HOSTS)?;
    cluster.read(2)?;
    (0..HOSTS).try_for_each(|host| expect_level(&dir, host, old_level))?;
    println!("an old host that missed a rollback stops serving, and rejoins once it is restored");

    cluster.start(2, new, HOSTS)?;
    retry("finalization", || ask(cluster.resp(0), &FINALIZE))?;
    (0..HOSTS).try_for_each(|host| cluster.expect_finalized(host))?;
    roll_back(&mut cluster, &[new, new], 4)?;
    cluster.start(2, new, HOSTS)?;
    expect_output(new, 0, "cluster health", "host 3 has missed the restore")?;
    restore(&mut cluster, 2, new, 4)?;
    cluster.start(2, new, HOSTS)?;
    cluster.read(2)?;
    retry("a healthy cluster", || longboat(new, &dir, "cluster health"))?;
    println!("after finalization a rollback starts a timeline, which refuses the host that missed it");
    Ok(())
}
