//! Writes the stores that `pruned.rs` describes.

use crate::layout::{Result, TIMEOUT, connect, wait_for};
use crate::pruned::*;
use longboat::{GroupId, HostId, NodeHost};
use longboat_ranges::{Kv, Ranges};
use std::fs;
use std::path::Path;
use std::time::Duration;

const SHORT_DELAY: Duration = Duration::from_millis(10);
/// Many times the records that a host prunes at once.
const MERGES_MAX: usize = 1_000;

pub(crate) fn write_pruned(root: &Path) -> Result {
    let source = merge_and_prune(root)?;
    fs::write(root.join("source"), source.0.to_string())?;

    // A host reports the merged IDs when it starts.
    let ((host, ranges), (peer, _)) = (open(root, 1, LONG_DELAY)?, open(root, 2, LONG_DELAY)?);
    connect(&host, &peer);
    wait_for("the mirror entry", || has_mirror_entry(root, source).is_ok_and(|has| has));

    let first = ranges.list(..).wait()?[0].group;
    merge(&ranges, BOUNDARY)?;
    wait_for("the target's deletion", || {
        // It stays incomplete while host 3 is down.
        _ = host.delete_group(first, TIMEOUT / 60).wait();
        [&host, &peer].iter().all(|host| !host.has_replica(first))
    });
    ranges.fill_gaps([1, 2].map(HostId)).wait()?;
    assert_eq!(ranges.scan(..).collect::<std::result::Result<Vec<_>, _>>()?.len(), ROWS.len());
    [&peer, &host].iter().try_for_each(|host| host.close(TIMEOUT))?;
    assert!(has_placement_4(root) && has_mirror_entry(root, source)?);
    Ok(())
}

/// Returns the first source.
fn merge_and_prune(root: &Path) -> Result<GroupId> {
    let open = |id| open(root, id, SHORT_DELAY);
    let ((host, ranges), (peer, _), (absent, _)) = (open(1)?, open(2)?, open(3)?);
    let hosts = [&host, &peer, &absent];
    [(&host, &peer), (&host, &absent), (&peer, &absent)].into_iter().for_each(|(a, b)| connect(a, b));
    wait_for("finalization", || hosts.iter().all(|host| host.finalize_upgrade().is_ok()));
    ranges.create([1, 2, 3].map(HostId)).wait()?;
    ranges.put(ROWS[0][0], ROWS[0][1]).wait()?;
    // The source gets the lowest ID.
    [MERGED, BOUNDARY].into_iter().try_for_each(|key| ranges.split_at(key).wait())?;
    let listed = Vec::from_iter(ranges.list(..).wait()?.into_iter().map(|range| range.group));
    let catalog = host.cluster().record().ok_or("there is no catalog")?.group;
    let votes = |host: &NodeHost, group| host.replica(group).is_ok_and(|own| own.membership().voters.len() == 3);
    for group in listed.iter().copied().chain([catalog]) {
        wait_for("three voters", || hosts.iter().all(|host| votes(host, group)));
    }
    absent.close(TIMEOUT)?;

    ranges.put(ROWS[1][0], ROWS[1][1]).wait()?;
    merge(&ranges, MERGED)?;
    wait_for("the source's deletion", || !host.has_replica(listed[2]));
    for _ in (0..MERGES_MAX).take_while(|_| !has_placement_4(root)) {
        ranges.split_at("c").wait()?;
        merge(&ranges, "c")?;
    }
    wait_for("the pruning", || has_placement_4(root));
    wait_for("the last deletions", || [&host, &peer].iter().all(|host| host.replicas().len() == 2));
    [&peer, &host].iter().try_for_each(|host| host.close(TIMEOUT))?;
    Ok(listed[2])
}

fn merge(ranges: &Ranges<Kv>, key: &str) -> Result {
    ranges.release_boundary(key).wait()?;
    Ok(ranges.merge_at(key).wait()?)
}
