//! Backs the cluster up while its ranges split.

use crate::cluster::Cluster;
use crate::connection::send_each;
use crate::ranges;
use longboat_drivers::Result;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::thread;

/// The directory of the backup.
pub(crate) const DIR: &str = "nightly";
/// Few splits run at once, so that the splits outlast the backup.
const CONCURRENT_SPLITS: usize = 2;

/// Takes and verifies a backup while sending `commands`, which make groups split. The commands are sent in reverse
/// order. Returns a summary, and the number of commands that were not needed.
pub(crate) fn back_up_during_splits(cluster: &mut Cluster, commands: Vec<String>) -> Result<(String, usize)> {
    let (addresses, commands) = (cluster.addresses(), Mutex::new(commands));
    let groups =
        |cluster: &Cluster| ranges::list(cluster).map(|all| BTreeSet::from_iter(all.iter().map(|it| it.group)));
    let initial = groups(cluster)?;
    let ((before, after), unsent) = thread::scope(|scope| -> Result<_> {
        let split = || send_each(&commands, &addresses).map_err(|error| error.to_string());
        let splitters: Vec<_> = (0..CONCURRENT_SPLITS).map(|_| scope.spawn(split)).collect();
        let mut back_up = || -> Result<_> {
            let before = cluster.wait("a split", |cluster| {
                Ok(Some(groups(cluster)?).filter(|now| !now.is_subset(&initial)).ok_or("none")?)
            })?;
            cluster.run(&format!("cluster backup --to {DIR}"))?;
            Ok((before.len(), groups(cluster)?.len()))
        };
        let counts = back_up();
        let unsent = std::mem::take(&mut *commands.lock()).len();
        splitters.into_iter().try_for_each(|splitter| splitter.join().expect("a splitter does not panic"))?;
        Ok((counts?, unsent))
    })?;
    let intact = cluster.run_offline(&format!("backup verify {DIR}"))?;
    if !intact.contains("; one moment") {
        return Err(format!("the backup is not one moment: {intact}").into());
    }
    let intact = intact.lines().last().unwrap_or_default();
    Ok((format!("{before} groups split to {after} meanwhile; one moment; {intact}"), unsent))
}
