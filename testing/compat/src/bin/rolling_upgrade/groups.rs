//! Upgrades three `test_host` processes under load, and rolls one back on the way.
//!
//! Each step kills a host, keeps it down until it needs snapshots, restarts it with the other build and makes it the
//! leader of every initial group. So votes, appends, forwarded requests and snapshots cross builds in both directions.
//! The restarted host then splits a group, for which the new build needs a catalog.

use crate::cluster::{Builds, Cluster};
use crate::load::Load;
use crate::{HOSTS, RELEASED_LEVEL};
use longboat::FEATURE_LEVEL;
use testkit::process::Result;

const GROUPS: usize = 4;

/// `level` is the finalized level of the old cluster, either 0 or the level of the old release.
pub(crate) fn run(builds: &Builds, level: u32, flags: &[&'static str]) -> Result {
    let Builds { old, new } = builds;
    let mut cluster = Cluster::of_test_hosts(level, flags)?;
    Load::during(cluster.resp.clone(), |load| {
        cluster.start_all(&[old; HOSTS])?;
        load.wait_for_writes(None)?;
        cluster.expect_levels(level)?;
        if level == RELEASED_LEVEL {
            cluster.send(0, "LONGBOAT CURSOR CREATE 1 feed")?;
            cluster.administer(old, "cluster init")?;
        }
        let mut groups = GROUPS;
        for (step, (host, build)) in builds.steps().into_iter().enumerate() {
            let id = host + 1;
            cluster.processes.kill([host]);
            load.wait_for_writes(Some(host))?;
            cluster.start(host, build)?;
            cluster.await_counter(host, "snapshots_installed", 1)?;
            for group in 1..=GROUPS {
                cluster.send(host, &format!("LONGBOAT TRANSFER {group} {id}"))?;
            }
            if level == RELEASED_LEVEL || build.name == old.name {
                cluster.send(host, &format!("LONGBOAT SPLIT {}", 3_500 - 500 * step))?;
                groups += 1;
            }
            // The first new host brings an unfinalized cluster to the release's level, and no further.
            cluster.expect_levels(RELEASED_LEVEL)?;
            if level == RELEASED_LEVEL {
                back_up(&cluster, builds, step)?;
            }
            verify(&cluster, load, &format!("host {id} runs the {} build", build.name))?;
        }

        cluster.expect_levels(RELEASED_LEVEL)?;
        cluster.administer(new, "upgrade finalize")?;
        cluster.expect_levels(FEATURE_LEVEL)?;
        cluster.expect_output(new, "cluster init --json", "\"created\":false")?;
        cluster.expect_output(new, "cluster init --json", &format!("\"groups\":{groups}"))?;
        cluster.send(1, "LONGBOAT SPLIT 10000")?;
        cluster.administer(new, "cluster health")?;
        cluster.administer(new, "cluster backup --to backup")?;
        expect_manifest(&cluster, "backup", "longboat-backup 4 ")?;
        verify(&cluster, load, "the upgrade is finalized")
    })
}

/// A backup of one moment is refused until the last step has upgraded every host. The release can read all backups.
fn back_up(cluster: &Cluster, builds: &Builds, step: usize) -> Result {
    let dir = format!("backup-{step}");
    let mut command = format!("cluster backup --to {dir}");
    if step + 1 < builds.steps().len() {
        cluster.expect_output(&builds.new, &command, "release 0.1.4")?;
        command += " --allow-inconsistent";
    }
    cluster.administer(&builds.new, &command)?;
    expect_manifest(cluster, &dir, "longboat-backup 2 ")
}

fn expect_manifest(cluster: &Cluster, dir: &str, start: &str) -> Result {
    let manifest = std::fs::read_to_string(cluster.dir.path().join(dir).join("manifest"))?;
    if manifest.starts_with(start) { Ok(()) } else { Err(format!("{dir} has the manifest {manifest}").into()) }
}

fn verify(cluster: &Cluster, load: &Load, event: &str) -> Result {
    load.verify(event)?;
    (0..HOSTS).try_for_each(|host| match cluster.counter(host, "frames_refused")? {
        0 => Ok(()),
        count => Err(format!("host {} refused {count} frames from its peers", host + 1).into()),
    })
}
