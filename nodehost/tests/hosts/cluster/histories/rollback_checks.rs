//! The check of a rollback asks for a deletion only if the restore then brings those keys back.

use super::*;

fn check_rollback(hosts: &Hosts, dir: &TempDir, groups: &[GroupId]) -> Result<OnlineRestoreReport, Refusal> {
    until("a decision", || {
        match hosts[1].cluster().restore(claim(hosts, 1, dir), only(groups).rollback(true).dry_run(true)).wait() {
            Err(Refusal::RelativeUnavailable { .. }) => None,
            outcome => Some(outcome),
        }
    })
}

#[test]
fn a_restore_asks_for_the_deletion_of_a_group_only_if_it_would_then_succeed() {
    let hosts = start(1, &[1]);
    let before = back_up(&hosts);
    let all = hosts[1].cluster().restore(&before, OnlineRestoreOptions::default()).wait();
    assert!(matches!(all, Err(Refusal::NothingToRestore)), "{all:?}");
    split(&hosts, G, CHILD, 50);
    let check = || check_rollback(&hosts, &before, &[G]);
    assert_owned(check(), CHILD);
    delete(&hosts, CHILD);
    assert_eq!(Vec::from_iter(check().unwrap().replaced.iter().map(|it| it.group)), [G]);
    assert!(matches!(restore(&hosts, 1, &before, &[G]), Err(Refusal::GroupExists { group: G, .. })));
    assert_eq!(hosts.read::<Counters>(1, G).to, 50);
    delete(&hosts, G);
    let _ = restore(&hosts, 1, &before, &[G]).unwrap();
}

#[test]
fn a_restore_reports_an_ancestor_before_it_asks_for_the_deletion_of_a_child() {
    let mut hosts = start(1, &[1]);
    split(&hosts, G, CHILD, 67);
    let earlier = back_up(&hosts);
    split(&hosts, G, THIRD, 30);
    let later = back_up(&hosts);
    roll_back(&mut hosts, &earlier);
    split(&hosts, CHILD, OTHER, 80);
    assert_owned(check_rollback(&hosts, &later, &[CHILD, THIRD]), G);
    assert_owned(check_rollback(&hosts, &later, &[G, CHILD, THIRD]), OTHER);
    delete_whole(&hosts, CHILD);
    assert_owned(restore(&hosts, 1, &later, &[CHILD, THIRD]), G);
}

#[test]
fn a_rollback_does_not_replace_a_group_that_has_only_the_id_of_the_export() {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    let abandoned = back_up(&hosts);
    for parent in [OTHER, G] {
        roll_back(&mut hosts, &before);
        split(&hosts, parent, CHILD, 20);
        let present = back_up(&hosts);
        let refused = check_rollback(&hosts, &abandoned, &[G, CHILD]);
        assert!(matches!(refused, Err(Refusal::LineageMismatch(CHILD))), "{refused:?}");
        assert_eq!(check_rollback(&hosts, &present, &[G, CHILD]).unwrap().replaced.len(), 2);
    }
}

#[test]
fn undoing_a_rollback_needs_the_descendants_whose_keys_the_group_has_taken_back() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    split(&hosts, CHILD, THIRD, 80);
    let after = back_up(&hosts);
    roll_back(&mut hosts, &before);
    for (named, missing) in [(&[G][..], CHILD), (&[G, CHILD], THIRD)] {
        let refused = check_rollback(&hosts, &after, named);
        assert!(matches!(refused, Err(Refusal::ChildNotNamed { group: G, child }) if child == missing), "{refused:?}");
    }
    assert_eq!(check_rollback(&hosts, &after, &[G, CHILD, THIRD]).unwrap().replaced.len(), 1);
    delete(&hosts, G);
    let _ = restore(&hosts, 1, &after, &[G, CHILD, THIRD]).unwrap();
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
}

#[test]
fn a_rollback_of_a_deleted_group_needs_the_children_whose_keys_a_later_child_has() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    let after = back_up(&hosts);
    roll_back(&mut hosts, &before);
    split(&hosts, G, THIRD, 20);
    delete(&hosts, G);
    let refused = check_rollback(&hosts, &after, &[G]);
    assert!(matches!(refused, Err(Refusal::ChildNotNamed { group: G, child: CHILD })), "{refused:?}");
    assert_owned(check_rollback(&hosts, &after, &[G, CHILD]), THIRD);
}

#[test]
fn a_rollback_goes_on_after_its_deletion_although_a_child_was_given_up_before_the_backup() {
    let hosts = start(1, &[1]);
    split(&hosts, G, CHILD, 50);
    delete(&hosts, CHILD);
    let backup = back_up(&hosts);
    assert_eq!(check_rollback(&hosts, &backup, &[G]).unwrap().replaced.len(), 1);
    delete(&hosts, G);
    assert!(check_rollback(&hosts, &backup, &[G]).unwrap().replaced.is_empty());
}

/// Counters whose snapshot has many blocks, so that reading its header does not verify it.
#[derive(Clone, Default)]
struct Large(Shard);

const PADDING_WORDS: usize = 1 << 20;

impl State for Large {
    type Query = ();
    type Answer = Shard;

    fn apply(&mut self, key: u64) -> u64 {
        self.0.apply(key)
    }

    fn lookup(&self, (): ()) -> Result<Shard, MachineError> {
        self.0.lookup(())
    }

    fn to_words(&self) -> Vec<u64> {
        [Vec::from_iter(0..PADDING_WORDS as u64), self.0.to_words()].concat()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(Shard::from_words(&words[PADDING_WORDS..]))
    }

    fn split(&mut self, argument: &[u8]) -> Result<Self, SplitRefusal> {
        self.0.split(argument).map(Self)
    }
}

#[test]
fn a_restore_reports_a_corrupt_export_before_it_asks_for_the_deletion_of_a_child() {
    let hosts = Hosts::in_memory(1, |s| s.factory::<InMemory<Large>>("m"));
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1]).unwrap();
    let backup = back_up(&hosts);
    hosts.group::<InMemory<Large>>(1, G).split(CHILD, "m", &[50], TIMEOUT).unwrap().wait().unwrap();
    hosts.put::<InMemory<Large>>(1, CHILD, 70);
    delete_whole(&hosts, G);
    assert_owned(restore(&hosts, 1, &backup, &[G]), CHILD);

    let mut exports = std::fs::read_dir(backup.path().join("groups")).unwrap().map(Result::unwrap);
    let export = exports.find(|it| it.file_name().to_string_lossy().starts_with("snapshot-1-")).unwrap();
    flip_a_bit(&export.path().join("snapshot.bin"));
    assert_has(&restore(&hosts, 1, &backup, &[G]).unwrap_err().to_string(), "corrupt");
}
