//! A backup of the application's own state machines captures all groups at one moment. The simulator tests the
//! protocol's races.

use super::{Node, attempt, cancel_at, patient, proceed, restored};
use longboat::*;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use testkit::*;

const GROUPS: u64 = 4;
const TOKENS: u64 = 8;

/// A command adds a token if the group lacks it, and removes it otherwise.
#[derive(Clone, Default)]
struct Tokens(BTreeSet<u64>);

impl State for Tokens {
    type Query = ();
    type Answer = BTreeSet<u64>;

    fn apply(&mut self, token: u64) -> u64 {
        u64::from(!self.0.remove(&token) && self.0.insert(token))
    }

    fn lookup(&self, (): ()) -> Result<BTreeSet<u64>, MachineError> {
        Ok(self.0.clone())
    }

    fn to_words(&self) -> Vec<u64> {
        self.0.iter().copied().collect()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(words.iter().copied().collect())
    }
}

#[test]
fn no_restore_of_plain_machines_lacks_a_moving_token() {
    tokens_survive::<InMemory<Tokens>>();
}

#[test]
fn no_restore_of_concurrent_machines_lacks_a_moving_token() {
    tokens_survive::<Viewed<InMemory<Tokens>>>();
}

#[test]
fn no_restore_of_on_disk_machines_lacks_a_moving_token() {
    tokens_survive::<Filed<InMemory<Tokens>>>();
}

/// `LONGBOAT_BACKUPS` sets the number of backups.
fn tokens_survive<M: TestMachine<Query = (), Answer = BTreeSet<u64>>>() {
    let mut hosts = Hosts::with_default_timing(3, |setup| setup.factory::<M>("tokens"));
    with_a_catalog(&hosts[1]);
    (1..=GROUPS).for_each(|group| drop(hosts.create(GroupId(group), "tokens", &[1, 2, 3]).unwrap()));
    (0..TOKENS).for_each(|token| assert_eq!(hosts.put::<M>(1, GroupId(1), token), 1));
    let moves = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let mover = |token: u64| {
        let groups = Vec::from_iter((1..=GROUPS).map(|group| hosts.group::<M>(token % 3 + 1, GroupId(group))));
        let mut at = 0;
        while !is_done.load(Ordering::Relaxed) {
            let next = (at + 1 + (moves.load(Ordering::Relaxed) % (GROUPS - 1)) as usize) % groups.len();
            assert_eq!([put(&groups[next], token), put(&groups[at], token)], [1, 0]);
            at = next;
            moves.fetch_add(1, Ordering::Relaxed);
        }
    };
    let back_up = |number: u64| {
        let goal = moves.load(Ordering::Relaxed) + 4 * TOKENS;
        wait_for("moves", || moves.load(Ordering::Relaxed) > goal);
        complete_backup(&hosts[number % 3 + 1])
    };
    let count = std::env::var("LONGBOAT_BACKUPS").map_or(2, |count| count.parse().unwrap());
    let backups = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        (0..TOKENS).for_each(|token| drop(scope.spawn(move || mover(token))));
        Vec::from_iter((0..count).map(back_up))
    });
    for (number, backup) in backups.iter().enumerate() {
        assert!(hosts.try_found_from(&[1], backup, OnlineRestoreOptions::default()).unwrap().consistent);
        let tokens = BTreeSet::from_iter((1..=GROUPS).flat_map(|group| hosts.read::<M>(1, GroupId(group))));
        assert_eq!(tokens.len() as u64, TOKENS, "backup {number}");
    }
}

#[test]
fn a_repeated_backup_takes_a_new_moment_and_reuses_the_exports_of_unchanged_groups() {
    let node = Node::with_groups(3);
    let backup = temp_dir();
    let cancelled = attempt(&node.host, &backup, patient(), cancel_at(BackupPhase::Export, 3));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!(!inspect_backup(&backup).unwrap().consistent);
    node.put(2, 9);
    let report = attempt(&node.host, &backup, patient(), proceed).unwrap();
    assert!(report.consistent && report.manifest.consistent && report.groups_reused == 2, "{report:?}");
    let restored = restored(&backup);
    assert_eq!([1, 2, 3].map(|group| restored.read(group)), [vec![1], vec![2, 9], vec![3]]);
}

#[test]
fn a_plain_machine_that_changes_after_its_pin_is_saved_first() {
    let node = Node::with_groups(2);
    let backup = temp_dir();
    let mut has_written = false;
    let report = attempt(&node.host, &backup, patient(), |at| {
        if at.phase == BackupPhase::Export && !std::mem::replace(&mut has_written, true) {
            node.put(2, 9);
        }
        proceed(at)
    });
    assert!(report.unwrap().manifest.consistent);
    assert_eq!([node.read(2), restored(&backup).read(2)], [vec![2, 9], vec![2]]);
    wait_for("an empty spool", || count_files(node.dir.path().join("exports")) == 0);
}

#[test]
fn an_unavailable_group_is_named_unless_the_backup_may_be_inconsistent() {
    let node = Node::with_groups(2);
    let backup = temp_dir();
    node.host.stop_replica(GroupId(2)).unwrap();
    wait_for("the stop", || node.host.stopped_groups() == [GroupId(2)]);
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_millis(300);
    wait_for("a refusal for that group alone", || {
        let refusal = attempt(&node.host, &backup, options.clone(), proceed).unwrap_err().to_string();
        refusal.contains("unavailable: 2 (group 2: no full replica is running)")
            && refusal.contains("--allow-inconsistent")
    });
    options.allow_inconsistent = true;
    let report = attempt(&node.host, &backup, options.clone(), proceed).unwrap();
    assert!(!report.consistent && !report.manifest.consistent && !report.manifest.is_complete(), "{report:?}");
    options.pause_max = Duration::from_secs(61);
    assert_has(&attempt(&node.host, &backup, options, proceed).unwrap_err().to_string(), "exceeds the limit");
}

#[test]
fn a_rollback_of_one_group_says_that_it_leaves_the_moment_of_the_others() {
    let node = Node::with_groups(2);
    let backup = complete_backup(&node.host);
    for (groups, leaves_others) in [(&[1][..], true), (&[1, 2], false)] {
        let options = OnlineRestoreOptions::default().groups(groups.iter().copied().map(GroupId));
        let report = node.host.cluster().restore(&backup, options.rollback(true).dry_run(true)).wait().unwrap();
        assert!(report.consistent && report.leaves_others == leaves_others, "{report:?}");
    }
}

#[test]
fn the_manifest_stays_readable_by_the_last_release_until_the_upgrade_is_finalized() {
    let mut hosts = Hosts::in_memory(0, |setup| setup.factory::<Sum>("sum"));
    let old = hosts.add_closed();
    older_store(&hosts.config(old));
    hosts.open(old);
    with_a_catalog(&hosts[old]);
    hosts.create(GroupId(1), "sum", &[old]).unwrap();
    for (version, says_so) in [("2", false), ("4", true)] {
        let backup = temp_dir();
        let report = attempt(&hosts[old], &backup, patient(), proceed).unwrap();
        assert!(report.consistent && inspect_backup(&backup).unwrap().consistent == says_so);
        let text = std::fs::read_to_string(backup.path().join("manifest")).unwrap();
        assert_eq!((text.split(' ').nth(1), text.contains("consistent")), (Some(version), says_so));
        hosts[old].finalize_upgrade().unwrap();
    }
}

#[test]
fn a_hold_keeps_commands_waiting_but_neither_reads_nor_admission_notice_it() {
    let hosts = Hosts::start(1, |host| host.options.admission.backlog_ms_max = 3);
    let group = start_alone(&hosts[1], 1, Sum::default());
    put(&group, 1);
    let node = hosts[1].cluster().node().clone();
    node.host().hold_commands(7, None, node.rpc().after(TIMEOUT));
    // A worker round that began before writes were paused may still accept commands, so let it finish first.
    (0..2).for_each(|_| assert_eq!(read(&group), 1));
    let mut held = Vec::new();
    for _ in 0..20 {
        held.extend((0..200).map(|_| group.propose(1, TIMEOUT).unwrap()));
        assert_eq!(read(&group), 1);
        std::thread::sleep(Duration::from_millis(2));
    }
    node.host().hold_commands(7, None, node.rpc().now());
    assert_eq!(held.into_iter().map(|proposal| proposal.wait().unwrap()).max(), Some(4_001));
}
