//! Restores from the data that a cluster of the old release has left: its exports, and the timeline of its offline
//! restore.

use crate::cluster::{Builds, Cluster};
use crate::{HOSTS, RELEASED_LEVEL};
use testkit::process::Result;

/// An unfinalized cluster without a catalog or factories loses two of three hosts.
pub(crate) fn from_exports(Builds { old, new }: &Builds) -> Result {
    let mut lost = Cluster::of_test_hosts(0, &["--on-disk", "--no-factory"])?;
    lost.start_all(&[old; HOSTS])?;
    lost.write_and_read(0, 1)?;
    let exports = lost.dir.path().join("exports");
    std::fs::create_dir(&exports)?;
    (1..=4).try_for_each(|group| lost.send(0, &format!("LONGBOAT EXPORT {group} exports")).map(drop))?;
    lost.expect_levels(0)?;
    lost.processes.kill(0..HOSTS);
    (1..HOSTS).try_for_each(|host| std::fs::remove_dir_all(lost.data(host)))?;

    let mut cluster = Cluster::new(RELEASED_LEVEL, vec!["test_host", "--groups", "4", "--on-disk"])?;
    cluster.settings += "[cluster]\nstrict = true\n";
    cluster.value = lost.value;
    std::fs::rename(exports, cluster.dir.path().join("exports"))?;
    cluster.start_all(&[new; HOSTS])?;
    cluster.administer(new, "cluster init --new --from exports")?;
    // The restore has only stored the replicas. The application starts them when it opens its hosts.
    cluster.start_all(&[new; HOSTS])?;
    (0..HOSTS).try_for_each(|host| cluster.read(host))?;
    cluster.write_and_read(1, 2)?;
    cluster.administer(new, "cluster health")?;
    println!("a new cluster has the groups of the exports");
    Ok(())
}

/// The old release restores its cluster in place, which starts a timeline. That cluster is upgraded, and then rolled
/// back.
pub(crate) fn on_a_timeline(builds: &Builds) -> Result {
    let Builds { old, new } = builds;
    let mut cluster = Cluster::of_test_hosts(RELEASED_LEVEL, &[])?;
    cluster.start_all(&[old; HOSTS])?;
    cluster.write_and_read(0, 1)?;
    cluster.administer(old, "cluster init")?;
    cluster.administer(old, "cluster backup --to backup")?;
    let backed_up = cluster.value;
    cluster.processes.kill(0..HOSTS);
    for host in 0..HOSTS {
        cluster.longboat(old, host, &format!("restore --from backup --host-id {} --epoch 2", host + 1))?;
    }
    cluster.start_all(&[old; HOSTS])?;
    (0..HOSTS).try_for_each(|host| cluster.read(host))?;

    for (host, build) in builds.steps() {
        cluster.start(host, build)?;
        cluster.write_and_read(host, (host + 1) % HOSTS)?;
        cluster.administer(new, "cluster health")?;
        println!("host {} runs the {} build on the timeline", host + 1, build.name);
    }
    cluster.administer(new, "upgrade finalize")?;
    cluster.expect_levels(longboat::FEATURE_LEVEL)?;

    cluster.longboat(new, 0, "cluster restore --from backup --groups 1,2,3,4 --rollback")?;
    cluster.value = backed_up;
    (0..HOSTS).try_for_each(|host| cluster.read(host))?;
    cluster.administer(new, "cluster health")?;
    println!("the groups are rolled back to the backup of the release");
    Ok(())
}
