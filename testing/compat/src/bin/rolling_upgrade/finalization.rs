//! Finalization in a cluster that mixes the two builds.

use crate::RELEASED_LEVEL;
use crate::cluster::{Builds, Cluster};
use longboat::FEATURE_LEVEL;
use std::fs;
use testkit::process::{Result, retry};

const FINALIZE: &str = "upgrade finalize";

pub(crate) fn run(Builds { old, new }: &Builds) -> Result {
    let mut cluster = Cluster::of_test_hosts(RELEASED_LEVEL, &[])?;
    cluster.start_all(&[old, old, old])?;
    cluster.write_and_read(0, 1)?;
    // The third host will not answer during finalization, so the finalizing host could not create the catalog then.
    cluster.administer(old, "cluster init")?;
    cluster.start_all(&[new, new])?;
    cluster.write_and_read(1, 2)?;
    cluster.expect_output(new, FINALIZE, "host 3 runs an older build")?;
    cluster.processes.kill([2]);
    cluster.expect_output(new, FINALIZE, "host 3 is not connected")?;
    cluster.expect_levels(RELEASED_LEVEL)?;
    println!("new hosts work with an old host, which blocks finalization whether it is up or down");

    cluster.start(2, new)?;
    cluster.write_and_read(0, 2)?;
    let next = cluster.data(2).join("store.next");
    fs::write(&next, b"LONGBOAT\x08")?;
    cluster.start(2, old)?;
    cluster.write_and_read(2, 1)?;
    println!("a host rolls back after all were upgraded, with the leftover of a crash during finalization");

    // A directory in place of the temporary file keeps the third host from finalizing with the others.
    fs::remove_file(&next).and_then(|()| fs::create_dir(&next))?;
    cluster.start(2, new)?;
    cluster.send(0, "LONGBOAT FINALIZE")?;
    cluster.start(0, old)?;
    retry("the old build to refuse the store", || {
        Ok(cluster.processes.take_exited(0)?.filter(|status| !status.success()).ok_or("it has not failed")?)
    })?;
    cluster.start(0, new)?;
    cluster.expect_level(1, FEATURE_LEVEL)?;
    println!("finalization survives a crash and spreads, and the old build refuses the store");

    cluster.start(2, old)?;
    expect_third_refused(&mut cluster)?;
    let aside = cluster.dir.path().join("aside");
    fs::remove_dir(&next).and_then(|()| fs::rename(cluster.data(2), &aside))?;
    cluster.start(2, old)?;
    expect_third_refused(&mut cluster)?;
    println!("the old build is refused, both rolled back during finalization and wiped");

    fs::remove_dir_all(cluster.data(2)).and_then(|()| fs::rename(&aside, cluster.data(2)))?;
    cluster.start(2, new)?;
    cluster.write_and_read(0, 2)?;
    cluster.expect_level(2, FEATURE_LEVEL)?;
    println!("the refused host returns with the new build, unfenced");
    Ok(())
}

/// Checks that the third host's handshakes fail, and that it gets none of the entries that the others commit. Kills it.
fn expect_third_refused(cluster: &mut Cluster) -> Result {
    cluster.await_counter(2, "frames_refused", 4)?;
    cluster.write_and_read(0, 1)?;
    let entries = cluster.counter(2, "log_entries")?;
    cluster.processes.kill([2]);
    match entries {
        0 => Ok(()),
        count => Err(format!("the old build received {count} entries after finalization").into()),
    }
}
