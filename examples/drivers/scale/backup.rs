//! Backs the cluster up while it splits, and restores it on other hosts.

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::{slot_map, splits};
use longboat_examples::drivers::Result;
use parking_lot::Mutex;
use std::thread;

/// The directory of the backup.
const DIR: &str = "backup";
/// Few, so that the splits outlast the backup.
const CONCURRENT_SPLITS: usize = 2;

/// Takes and verifies a backup, from before which until after which groups split. Returns a summary.
pub(crate) fn back_up_during_splits(cluster: &mut Cluster) -> Result<String> {
    let addresses = cluster.running_addresses();
    let mut observer = Connection::new(&addresses);
    let ranges = slot_map::ranges(&mut observer)?;
    let slots = Mutex::new(splits::midpoints(&ranges));
    let mut count = || slot_map::ranges(&mut observer).map(|ranges| ranges.len());
    let (before, after) = thread::scope(|scope| -> Result<_> {
        let split = || splits::split_each(&slots, &addresses).map_err(|error| error.to_string());
        let splitters: Vec<_> = (0..CONCURRENT_SPLITS).map(|_| scope.spawn(split)).collect();
        let mut back_up = || -> Result<_> {
            let before =
                cluster.wait("a split", |_| Ok(Some(count()?).filter(|now| *now > ranges.len()).ok_or("none")?))?;
            cluster.run(&format!("cluster backup --to {DIR}"))?;
            Ok((before, count()?))
        };
        let counts = back_up();
        slots.lock().clear();
        splitters.into_iter().try_for_each(|splitter| splitter.join().expect("a splitter does not panic").map(drop))?;
        counts
    })?;
    let intact = cluster.run_offline(&format!("backup verify {DIR}"))?;
    Ok(format!("{before} groups split to {after} meanwhile; {}", intact.lines().last().unwrap_or_default()))
}

/// Restores the backup on the founders of a cluster that has never run, and starts them.
pub(crate) fn restore(cluster: &mut Cluster, hosts: &[u64]) -> Result {
    let onto = crate::list(hosts);
    for id in hosts {
        cluster.run_offline(&format!("restore --from {DIR} --data-dir data-{id} --host-id {id} --onto {onto}"))?;
    }
    cluster.start(hosts)
}
