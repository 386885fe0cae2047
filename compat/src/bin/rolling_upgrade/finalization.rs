//! Finalization and origin fingerprints in clusters that mix the two binaries.

use super::cluster::Cluster;
use super::{FINALIZE, HOSTS, Result, ask, counter, expect_level, retry};
use std::fs;

pub(super) fn run(old: &str, new: &str, old_level: u32) -> Result {
    finalize(old, new, old_level)?;
    // A group that level 0 created has no fingerprint. One that it only ran has kept it.
    [old, new].into_iter().try_for_each(|creator| extend_peers(creator, old, new))
}

fn finalize(old: &str, new: &str, old_level: u32) -> Result {
    let mut cluster = Cluster::new()?;
    [old, new, new].into_iter().enumerate().try_for_each(|(host, binary)| cluster.start(host, binary, HOSTS))?;
    cluster.write_and_read(1, 0)?;
    cluster.expect_error(1, &FINALIZE, "host 1 runs an older build")?;
    (0..HOSTS).try_for_each(|host| expect_level(cluster.dir.path(), host, old_level))?;
    if old_level == 0 {
        for command in ["LONGBOAT SPLIT 7", "LONGBOAT MERGE 8192", "LONGBOAT CURSOR CREATE 1 name"] {
            cluster.expect_error(1, &command.split(' ').collect::<Vec<_>>(), "needs a finalized upgrade")?;
        }
    }
    cluster.processes.kill([0]);
    cluster.expect_error(1, &FINALIZE, "host 1 is not connected")?;
    println!("new hosts work with an old one, which blocks finalization whether it is up or down");

    cluster.start(0, new, HOSTS)?;
    cluster.write_and_read(0, 2)?;
    fs::write(cluster.data(2).join("store.next"), b"LONGBOAT\x04")?;
    cluster.start(2, old, HOSTS)?;
    cluster.write_and_read(2, 1)?;
    println!("a host rolls back after all were upgraded, with the leftover of a crash during finalization");

    // A directory in place of the temporary file keeps the third host from finalizing with the others.
    let obstacle = cluster.data(2).join("store.next");
    fs::remove_file(&obstacle).and_then(|()| fs::create_dir(&obstacle))?;
    cluster.start(2, new, HOSTS)?;
    retry("finalization", || ask(cluster.resp(0), &FINALIZE))?;
    cluster.start(0, old, HOSTS)?;
    retry("the old binary to refuse the store", || {
        Ok(cluster.processes.take_exited(0)?.filter(|s| !s.success()).ok_or("it has not failed")?)
    })?;
    cluster.start(0, new, HOSTS)?;
    cluster.expect_finalized(1)?;
    println!("finalization survives a crash and spreads, and the old binary refuses the store");

    cluster.start(2, old, HOSTS)?;
    cluster.expect_refused(2)?;
    cluster.processes.kill([2]);
    let aside = cluster.dir.path().join("aside");
    fs::remove_dir(&obstacle).and_then(|()| fs::rename(cluster.data(2), &aside))?;
    cluster.start(2, old, HOSTS)?;
    cluster.expect_refused(2)?;
    println!("the old binary is refused, both rolled back during finalization and wiped");

    cluster.processes.kill([2]);
    fs::remove_dir_all(cluster.data(2)).and_then(|()| fs::rename(&aside, cluster.data(2)))?;
    cluster.start(2, new, HOSTS)?;
    cluster.write_and_read(0, 2)?;
    cluster.expect_finalized(2)?;
    println!("the refused host returns on the new binary, unfenced");

    for (command, slot) in [("SPLIT", "2048"), ("MERGE", "8192")] {
        retry(command, || ask(cluster.resp(1), &["LONGBOAT", command, slot]))?;
    }
    (0..HOSTS).try_for_each(|host| cluster.read(host))?;
    println!("groups that the old binary ran split and merge");
    Ok(())
}

fn extend_peers(creator: &str, old: &str, new: &str) -> Result {
    let mut cluster = Cluster::new()?;
    for binary in [creator, old] {
        cluster.start(0, binary, 1)?;
        cluster.write_and_read(0, 0)?;
    }
    (0..HOSTS).try_for_each(|host| cluster.start(host, new, HOSTS))?;
    for host in 1..HOSTS {
        retry("the empty replicas to stop", || match counter(cluster.resp(host), "groups")? {
            0 => Ok(()),
            count => Err(format!("{count} are running").into()),
        })?;
    }
    (0..HOSTS).try_for_each(|host| cluster.read(host))?;
    println!("extending the peers of a host that ran the old binary loses no key, and stops the new hosts' replicas");
    Ok(())
}
