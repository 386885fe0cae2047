//! The only host that survives in the middle of a split can still export both halves.
use super::shards::{CHILD, Kind, PARENT, Shards, TYPE};
use super::with_counts;
use longboat::*;
use testkit::*;

/// Loses two hosts in `save_split`, and returns the third once it has dropped the child's part.
pub(super) fn lose_two_hosts<M: Kind>(shards: &mut Shards<M>) -> u64 {
    let survivor = shards.leader(PARENT);
    let lost = [nth_after(survivor, 1), nth_after(survivor, 2)];
    lost.iter().for_each(|&i| shards.probe(i).fail(Call::SaveSplit));
    let parent = shards.group(survivor, PARENT);
    drop(parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap());
    until("the drop", || (parent.stale_read(()).ok()?.to == 50).then_some(()));
    lost.iter().for_each(|&i| shards.abort(i));
    survivor
}

pub(super) fn stale_exports_have_both_halves<M: Kind>() {
    for restarts in [false, true] {
        let mut shards = with_counts::<M>();
        let survivor = lose_two_hosts(&mut shards);
        if restarts {
            shards.abort(survivor);
            shards.open(survivor);
            shards.group(survivor, CHILD);
            shards.group(survivor, PARENT);
        }
        let dir = temp_dir();
        for group in [PARENT, CHILD] {
            let options = SnapshotOptions::export_to(dir.path()).allow_stale(true);
            let outcome = shards.group(survivor, group).request_snapshot(options, TIMEOUT).unwrap().wait();
            assert!(matches!(outcome, Ok(SnapshotOutcome::Exported { .. })), "{outcome:?}");
        }
        let _ = shards.try_found_from(&[9], &dir, OnlineRestoreOptions::default().factory(TYPE)).unwrap();
        shards.expect(9, PARENT, 0..50, &[(10, 1)]);
        shards.expect(9, CHILD, 50..KEYS, &[(70, 2)]);
    }
}
