//! Replicas, snapshots and exports name a group's parent and children.

use super::machines::{Counters, Kind, Shard};
use super::shards::{CHILD, PARENT, Shards, TYPE, config};
use super::survivors::lose_two_hosts;
use super::with_counts;
use crate::cluster::{PATIENCE, until};
use crate::older_store::older_store;
use longboat::*;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

fn links(children: Vec<SplitChild>) -> Vec<(GroupId, Index)> {
    children.into_iter().map(|split| (split.child, split.index)).collect()
}

/// The children that host `i` knows once it has caught up.
fn children<M: Kind>(shards: &Shards<M>, i: usize, group: GroupId) -> Vec<(GroupId, Index)> {
    shards.read(i, group);
    links(shards.group(i, group).children())
}

fn export(replica: &Replica, options: SnapshotOptions) -> PathBuf {
    match until("an export", || replica.request_snapshot(options.clone(), PATIENCE).ok()?.wait().ok()) {
        SnapshotOutcome::Exported { dir, .. } => dir,
        other => panic!("{other:?}"),
    }
}

fn stored(dir: &Path) -> Vec<(GroupId, Index)> {
    links(StoreReader::open(dir, None).unwrap().children(PARENT).unwrap())
}

pub(super) fn replicas_know_their_children_after_replays_and_snapshots<M: Kind>() {
    let mut shards = with_counts::<M>();
    shards.cluster.abort(2);
    shards.leader();
    shards.split(0, PARENT, GroupId(9), 200).unwrap_err();
    shards.increment(0, PARENT, 10);
    let expected = [(CHILD, 50), (GroupId(3), 20)].map(|(id, at)| (id, shards.split(0, PARENT, id, at).unwrap().index));
    shards.increment(0, PARENT, 10);
    assert_eq!((children(&shards, 1, PARENT), children(&shards, 1, CHILD)), (expected.to_vec(), vec![]));

    // From the log.
    shards.cluster.close(1);
    assert_eq!(stored(shards.cluster.dirs[1].path()), expected);
    shards.open(1);
    assert_eq!(children(&shards, 1, PARENT), expected);
    // From the leader's snapshot.
    (0..2).for_each(|i| shards.compact(i, PARENT));
    shards.open(2);
    assert_eq!(children(&shards, 2, PARENT), expected);
    assert!(shards.group(2, PARENT).info().snapshots_installed > 0);
    // From the local snapshots, also of a deleted child.
    shards.read(2, CHILD);
    shards.host(0).delete_group(CHILD, PATIENCE).wait().unwrap();
    shards.crash_all();
    (0..3).for_each(|i| assert_eq!(children(&shards, i, PARENT), expected));
    shards.cluster.close(0);
    assert_eq!(stored(shards.cluster.dirs[0].path()), expected);
}

#[test]
fn an_import_keeps_the_lineage_and_a_new_group_has_none() {
    let mut shards = with_counts::<Counters>();
    let (index, dir) = (shards.split(0, PARENT, CHILD, 50).unwrap().index, TempDir::new().unwrap());
    shards.read(0, PARENT);
    let [parent, child] =
        [PARENT, CHILD].map(|id| export(&shards.group(0, id), SnapshotOptions::export_to(dir.path())));
    let [of_parent, of_child] = [&parent, &child].map(|dir| inspect_snapshot(dir).unwrap());
    assert_eq!((of_parent.parent, links(of_parent.children)), (None, vec![(CHILD, index)]));
    assert_eq!(
        (of_child.parent.map(|link| (link.parent, link.index)), of_child.children),
        (Some((PARENT, index)), vec![])
    );

    let (alone, copy) = (InitialMembers::voters([(ReplicaId(1), HostId(1))]), GroupId(7));
    let start = ReplicaStart::from_snapshot(&parent, alone.clone());
    shards.host(0).start_replica(start, config(copy, 0), || Counters::new(&shards.envs[0])).unwrap();
    assert_eq!(children(&shards, 0, copy), []);

    (0..3).for_each(|i| shards.cluster.close(i));
    let import = || [Import::new(&parent, ReplicaId(1), alone.clone())];
    import_snapshots(&shards.cluster.host_config(0), import()).unwrap();
    shards.open(0);
    assert_eq!(children(&shards, 0, PARENT), [(CHILD, index)]);
    let new = TempDir::new().unwrap();
    import_snapshots(&crate::cluster::config(&new, 1), import()).unwrap();
    assert_eq!(stored(new.path()), [(CHILD, index)]);
}

#[test]
fn a_survivors_exports_name_the_unfinished_split() {
    let mut shards = with_counts::<Counters>();
    (0..3).for_each(|i| shards.compact(i, PARENT));
    let (survivor, dir) = (lose_two_hosts(&mut shards), TempDir::new().unwrap());
    let stale = export(&shards.group(survivor, PARENT), SnapshotOptions::export_to(dir.path()).allow_stale(true));
    let named = inspect_snapshot(&stale).unwrap().children;
    assert!(matches!(named[..], [SplitChild { child: CHILD, .. }]), "{named:?}");

    shards.cluster.abort(survivor);
    let offline = export_latest_snapshot(&shards.cluster.host_config(survivor), PARENT, dir.path()).unwrap();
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
    let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let parent = shards.host(0).start_replica(start, config(PARENT, 0), || Crowded(Counters::new(&shards.envs[0])));
    let parent = parent.unwrap();
    let split = |child, at| parent.split(GroupId(child), TYPE, &[at], PATIENCE).unwrap().wait();
    split(2, 50).unwrap();
    let error = split(3, 20).unwrap_err();
    assert!(matches!(&error, RequestError::SplitRefused(SplitError::Invalid(why)) if why.contains("65536")), "{error}");
    assert_eq!((parent.children().len(), shards.host(0).has_replica(GroupId(3))), (65_536, false));
}

#[test]
fn a_store_that_may_be_rolled_back_gets_no_lineage() {
    let (shards, dir) = (with_counts::<Counters>(), TempDir::new().unwrap());
    shards.host(0).cursor(PARENT, "feed").unwrap().create(CursorOptions::default(), PATIENCE).wait().unwrap();
    shards.split(0, PARENT, CHILD, 50).unwrap();
    shards.read(0, PARENT);
    let exported = export(&shards.group(0, PARENT), SnapshotOptions::export_to(dir.path()));
    for level in [0, 1] {
        let data = TempDir::new().unwrap();
        let own = crate::cluster::config(&data, 1);
        older_store(&own, level);
        let import = Import::new(&exported, ReplicaId(1), InitialMembers::voters([(ReplicaId(1), HostId(1))]));
        let imported = import_snapshots(&own, [import]).unwrap()[0];
        assert_eq!((imported.lineage_dropped, imported.prevents_rollback), (true, level == 0));
        assert_eq!(stored(data.path()), []);

        let env = std::sync::Arc::clone(&shards.envs[0]);
        let factory = Factory::new(TYPE, move |_, _| Ok(Counters::new(&env))).adopts(|_| true);
        let host = NodeHost::builder(own).factory(factory).open().unwrap();
        let cursor = host.cursor(PARENT, "feed").unwrap();
        assert_eq!(until("the cursor", || cursor.info(PATIENCE).wait().ok()).lag_changes, 2, "a split and an epoch");
        if level == 0 {
            continue;
        }
        // Level 1 has cursors without generations, and a lineage only in memory.
        cursor.delete(PATIENCE).wait().unwrap();
        let created = cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
        assert_eq!(created.generation, StreamPosition::default());
        let parent = host.replica(PARENT).unwrap();
        let split = parent.split(GroupId(3), TYPE, &[20], PATIENCE).unwrap().wait().unwrap();
        let inspect = |replica: &Replica| {
            let to = TempDir::new().unwrap();
            inspect_snapshot(&export(replica, SnapshotOptions::export_to(to.path()))).unwrap()
        };
        assert_eq!((inspect(&parent).children, inspect(&host.replica(split.child).unwrap()).parent), (vec![], None));
        host.finalize_upgrade().unwrap();
        assert_eq!(links(inspect(&parent).children), [(split.child, split.index)]);
    }
}
