//! Restores a backup in place in the middle of an upgrade, with each host's own `longboat`, and once more after it.

use crate::cluster::{Build, Builds, Cluster};
use crate::{HOSTS, RELEASED_LEVEL};
use testkit::process::Result;

pub(crate) fn run(Builds { old, new }: &Builds) -> Result {
    let mut cluster = Cluster::of_test_hosts(RELEASED_LEVEL, &[])?;
    cluster.start_all(&[old; HOSTS])?;
    cluster.write_and_read(0, 1)?;
    cluster.administer(old, "cluster init")?;
    cluster.start_all(&[new, new])?;
    cluster.write_and_read(0, 2)?;
    cluster.administer(new, "cluster backup --to backup")?;
    let backed_up = cluster.value;
    let roll_back = |cluster: &mut Cluster, builds: &[&Build], epoch: u64| -> Result {
        cluster.write_and_read(0, 2)?;
        cluster.processes.kill(0..HOSTS);
        builds.iter().enumerate().try_for_each(|(host, build)| restore(cluster, host, build, epoch))?;
        cluster.start_all(builds)?;
        cluster.value = backed_up;
        (0..builds.len()).try_for_each(|host| cluster.read(host))
    };

    roll_back(&mut cluster, &[new, new, old], 2)?;
    cluster.administer(new, "cluster health")?;
    println!("hosts of both builds are restored together");

    roll_back(&mut cluster, &[new, new], 3)?;
    restore_third_late(&mut cluster, old, new, 3)?;
    cluster.expect_levels(RELEASED_LEVEL)?;
    println!("an old host that missed a restore is refused, and rejoins once it is restored");

    cluster.start(2, new)?;
    cluster.administer(new, "upgrade finalize")?;
    cluster.expect_levels(longboat::FEATURE_LEVEL)?;
    roll_back(&mut cluster, &[new, new], 4)?;
    restore_third_late(&mut cluster, new, new, 4)?;
    cluster.administer(new, "cluster health")?;
    println!("the backup from the middle of the upgrade is restored after finalization");
    Ok(())
}

fn restore(cluster: &mut Cluster, host: usize, build: &Build, epoch: u64) -> Result {
    cluster.processes.kill([host]);
    cluster.longboat(build, host, &format!("restore --from backup --host-id {} --epoch {epoch}", host + 1)).map(drop)
}

/// Starts the third host with `build`, first without the restore that the others have had, and then with it.
fn restore_third_late(cluster: &mut Cluster, build: &Build, new: &Build, epoch: u64) -> Result {
    cluster.start(2, build)?;
    cluster.expect_output(new, "cluster health", "host 3 has missed the restore")?;
    cluster.read(0)?;
    restore(cluster, 2, build, epoch)?;
    cluster.start(2, build)?;
    cluster.read(2)
}
