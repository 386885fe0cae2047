//! Replicas, snapshots and exports name a group's parent and children.
use super::shards::{CHILD, Kind, PARENT, Shards, TYPE, config};
use super::survivors::lose_two_hosts;
use super::with_counts;
use longboat::*;
use std::path::{Path, PathBuf};
use testkit::*;

fn links(children: Vec<SplitChild>) -> Vec<(GroupId, Index)> {
    children.into_iter().map(|split| (split.child, split.index)).collect()
}

/// The children that host `i` knows once it has caught up.
fn children<M: Kind>(shards: &Shards<M>, i: u64, group: GroupId) -> Vec<(GroupId, Index)> {
    shards.read(i, group);
    links(shards.group(i, group).children())
}

fn export(replica: &Replica, options: SnapshotOptions) -> PathBuf {
    match until("an export", || replica.request_snapshot(options.clone(), TIMEOUT).ok()?.wait().ok()) {
        SnapshotOutcome::Exported { dir, .. } => dir,
        other => panic!("{other:?}"),
    }
}

fn stored(dir: &Path) -> Vec<(GroupId, Index)> {
    links(StoreReader::open(dir, None).unwrap().children(PARENT).unwrap())
}

pub(super) fn replicas_know_their_children_after_replays_and_snapshots<M: Kind>() {
    let mut shards = with_counts::<M>();
    shards.abort(3);
    shards.leader(PARENT);
    shards.split(1, PARENT, GroupId(9), 200).unwrap_err();
    shards.increment(1, PARENT, 10);
    let expected = [(CHILD, 50), (GroupId(3), 20)].map(|(id, at)| (id, shards.split(1, PARENT, id, at).unwrap().index));
    shards.increment(1, PARENT, 10);
    assert_eq!((children(&shards, 2, PARENT), children(&shards, 2, CHILD)), (expected.to_vec(), vec![]));

    // The lineage is recovered from the log.
    shards.close(2);
    assert_eq!(stored(shards.dir(2)), expected);
    shards.open(2);
    assert_eq!(children(&shards, 2, PARENT), expected);
    // The lineage is recovered from the leader's snapshot.
    (1..=2).for_each(|i| shards.compact(i, PARENT));
    shards.open(3);
    assert_eq!(children(&shards, 3, PARENT), expected);
    assert!(shards.group(3, PARENT).info().snapshots_installed > 0);
    // The lineage is recovered from the local snapshots, and includes a deleted child.
    shards.read(3, CHILD);
    shards.host(1).cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    shards.crash_all();
    (1..=3).for_each(|i| assert_eq!(children(&shards, i, PARENT), expected));
    shards.close(1);
    assert_eq!(stored(shards.dir(1)), expected);
}

#[test]
fn a_restore_keeps_the_lineage_and_a_new_group_has_none() {
    let mut shards = with_counts::<Counters>();
    let (index, dir) = (shards.split(1, PARENT, CHILD, 50).unwrap().index, temp_dir());
    shards.read(1, PARENT);
    let [parent, child] =
        [PARENT, CHILD].map(|id| export(&shards.group(1, id), SnapshotOptions::export_to(dir.path())));
    let [of_parent, of_child] = [&parent, &child].map(|dir| inspect_snapshot(dir).unwrap());
    assert_eq!((of_parent.parent, links(of_parent.children)), (None, vec![(CHILD, index)]));
    assert_eq!(
        (of_child.parent.map(|link| (link.parent, link.index)), of_child.children),
        (Some((PARENT, index)), vec![])
    );

    let (alone, copy) = (voters([1]), GroupId(7));
    let start = ReplicaStart::from_snapshot(&parent, alone);
    shards.start_replica(1, copy, start);
    assert_eq!(children(&shards, 1, copy), []);

    let _ = shards.try_found_from(&[1], &parent, OnlineRestoreOptions::default().factory(TYPE)).unwrap();
    assert_eq!(children(&shards, 1, PARENT), [(CHILD, index)]);
    shards.close(1);
    assert_eq!(stored(shards.dir(1)), [(CHILD, index)]);
}

#[test]
fn a_survivors_exports_name_the_unfinished_split() {
    let mut shards = with_counts::<Counters>();
    (1..=3).for_each(|i| shards.compact(i, PARENT));
    let (survivor, dir) = (lose_two_hosts(&mut shards), temp_dir());
    let stale = export(&shards.group(survivor, PARENT), SnapshotOptions::export_to(dir.path()).allow_stale(true));
    let named = inspect_snapshot(&stale).unwrap().children;
    assert!(matches!(named[..], [SplitChild { child: CHILD, .. }]), "{named:?}");

    shards.abort(survivor);
    let offline = export_latest_snapshot(&shards.config(survivor), PARENT, dir.path()).unwrap();
    assert_eq!((offline.later_splits, inspect_snapshot(&offline.dir).unwrap().children), (named, vec![]));
}

/// Counters with room for one more child.
struct Crowded(Counters);

impl Machine for Crowded {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Shard;
    const KIND: MachineKind = MachineKind::Exclusive;

    fn session_results() -> Option<OutputCodec<u64>> {
        None
    }

    fn into_dyn(self) -> Box<dyn longboat_rsm::DynMachine> {
        let links = [0, 0].into_iter().chain((1000..1000 + 65_535).flat_map(|id| [id, id]));
        let mut section = [3, 65_535].map(u32::to_le_bytes).concat();
        section.extend(links.flat_map(u64::to_le_bytes));
        let mut machine = self.0.into_dyn();
        machine.restore_sessions(&section).unwrap();
        machine
    }
}

#[test]
fn a_group_with_the_most_children_refuses_to_split() {
    let shards = Shards::<Counters>::without_groups(500);
    let parent = shards[1].start_replica(bootstrap([1]), config(PARENT, 1), || Crowded(Counters::default())).unwrap();
    let split = |child, at| parent.split(GroupId(child), TYPE, &[at], TIMEOUT).unwrap().wait();
    split(2, 50).unwrap();
    let error = split(3, 20).unwrap_err();
    assert!(matches!(&error, RequestError::SplitRefused(SplitError::Invalid(why)) if why.contains("65536")), "{error}");
    assert_eq!((parent.children().len(), shards.host(1).has_replica(GroupId(3))), (65_536, false));
}
