//! Splits every group in rounds, and kills a host in the middle of a split.

use crate::cluster::Cluster;
use crate::connection::{Connection, send_each};
use crate::slot_map::{self, SlotRange};
use longboat_examples::drivers::Result;
use parking_lot::Mutex;
use std::thread;
use std::time::Duration;

/// The number of splits in progress at a time.
const CONCURRENT_SPLITS: usize = 8;
/// How often to look for a split in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The number of groups at which to give up on interrupting a split.
const GROUPS_MAX: usize = 512;

/// Doubles the number of groups until there are `target`. Host `victim` receives the commands, is killed in mid-split,
/// and is restarted after the others have finished the round. If no kill has hit a split by then, more rounds follow.
pub(crate) fn split_and_kill(cluster: &mut Cluster, target: usize, victim: u64, say: &dyn Fn(&str)) -> Result {
    let mut addresses = cluster.running_addresses();
    addresses.sort_by_key(|&address| address != cluster.address(victim));
    let mut observer = Connection::new(&addresses[1..]);
    let mut ranges = slot_map::ranges(&mut observer)?;
    let mut interrupted = false;
    while ranges.len() < target || !interrupted {
        let before = ranges.len();
        if before >= GROUPS_MAX {
            return Err(format!("host {victim} was never killed in mid-split").into());
        }
        let commands = Mutex::new(at_midpoints(&ranges));
        let (child, unanswered) = thread::scope(|scope| -> Result<_> {
            let split = || send_each(&commands, &addresses).map_err(|error| error.to_string());
            let splitters: Vec<_> = (0..CONCURRENT_SPLITS).map(|_| scope.spawn(split)).collect();
            let mut child = None;
            while !interrupted && child.is_none() && !splitters.iter().all(|splitter| splitter.is_finished()) {
                thread::sleep(POLL_INTERVAL);
                child = unfinished_child(cluster, victim, &mut observer)?;
            }
            if child.is_some() {
                cluster.kill(&[victim])?;
            }
            let results = splitters.into_iter().map(|splitter| splitter.join().expect("a splitter does not panic"));
            Ok((child, results.sum::<std::result::Result<usize, _>>()?))
        })?;
        ranges = slot_map::ranges(&mut observer)?;
        if ranges.len() != 2 * before {
            return Err(format!("splitting each of {before} groups made {} groups", ranges.len()).into());
        }
        if let Some(child) = child {
            interrupted = unanswered > 0;
            say(&format!("killed host {victim} as it created group {child}; {unanswered} splits were interrupted"));
        }
        say(&format!("{before} groups split to {}", ranges.len()));
        if child.is_some() {
            cluster.start(&[victim])?;
            say(&format!("restarted host {victim}"));
        }
    }
    Ok(())
}

/// Returns the commands that split each range in half.
pub(crate) fn at_midpoints(ranges: &[SlotRange]) -> Vec<String> {
    ranges.iter().map(|range| format!("LONGBOAT SPLIT {}", (range.first + range.last).div_ceil(2))).collect()
}

/// Returns a child group that has a replica on `host`, but is not yet in the slot map.
fn unfinished_child(cluster: &Cluster, host: u64, observer: &mut Connection) -> Result<Option<u64>> {
    let replicas = cluster.replicas(host)?;
    let owners = slot_map::groups(observer)?;
    Ok(replicas.into_keys().find(|group| !owners.contains(group) && *group != slot_map::GROUP))
}
