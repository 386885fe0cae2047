//! A snapshot that the application has not asked for never causes a loss of state, even if the state machine's `save`
//! or `recover` is only a stub.

use super::Unfinished;
use longboat::*;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use testkit::*;

const GROUP: GroupId = GroupId(1);

/// A state machine whose state is its last command. With `SAVES` it saves any value but 0, and with `RECOVERS` it loads
/// that value.
#[derive(Default)]
struct Register<const SAVES: bool, const RECOVERS: bool>(u64);

type Stub = Register<false, false>;
type Whole = Register<true, true>;

impl<const SAVES: bool, const RECOVERS: bool> StateMachine for Register<SAVES, RECOVERS> {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, value: u64) -> Result<(), MachineError> {
        self.0 = value;
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        if SAVES && self.0 != 0 {
            write!(out, "{}", self.0)?;
        }
        Ok(())
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        if RECOVERS {
            self.0 = std::io::read_to_string(input)?.parse().unwrap_or(0);
        }
        Ok(())
    }
}

/// One type for a state machine with a real `save`, and for another with a stub.
struct Either {
    saves: bool,
    register: Whole,
}

impl StateMachine for Either {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, index: Index, value: u64) -> Result<(), MachineError> {
        self.register.apply(index, value)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        self.register.lookup(())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        if self.saves { self.register.save(out) } else { Ok(()) }
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.register.recover(input)
    }
}

/// Two hosts of a cluster, of which the first has the group.
fn start(factory: fn() -> Factory) -> Hosts {
    let hosts = Hosts::start(2, move |setup| setup.factories.push(factory()));
    hosts.connected();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(GROUP, "m", &[1]).unwrap();
    hosts
}

fn factory<M: StateMachine + Default>() -> Factory {
    Factory::new("m", |_, _| Ok(M::default()))
}

fn add_member(hosts: &Hosts, group: GroupId) -> PendingPlacement<ReplicaChange> {
    hosts[1].cluster().add_replica(group, HostId(2), ReplicaKind::Voter, None, TIMEOUT)
}

/// Whether the host has counted a failure of this operation on a snapshot.
fn has_failed(host: &NodeHost, operation: &str) -> bool {
    let is_count = |line: &&str| line.starts_with("longboat_snapshot_failures_total") && line.contains(operation);
    host.metrics().lines().filter(is_count).any(|line| !line.ends_with(" 0"))
}

fn attempt(hosts: &Hosts, options: BackupOptions) -> Result<BackupManifest, BackupError> {
    let dir = temp_dir();
    Ok(hosts[1].cluster().backup(&dir, options, |_| ControlFlow::Continue(())).wait()?.manifest)
}

fn back_up(hosts: &Hosts) -> BackupManifest {
    attempt(hosts, BackupOptions::default()).unwrap()
}

#[test]
fn a_new_member_gets_no_snapshot_of_a_stub() {
    let mut hosts = start(factory::<Stub>);
    hosts.put::<Stub>(1, GROUP, 100);
    let _waiting = add_member(&hosts, GROUP);
    let leader = hosts[1].replica(GROUP).unwrap();
    wait_for("the finding", || {
        let diagnoses = leader.status().unwrap().wait().unwrap().diagnoses;
        diagnoses.iter().any(|found| found.cause.contains("has saved no state"))
    });
    assert_eq!((leader.info().snapshot_index, leader.membership().voters.len()), (Index::ZERO, 1));
    assert_eq!(hosts[2].replica(GROUP).unwrap().info().applied, Index::ZERO);
    hosts.restart(1);
    assert_eq!(hosts.read::<Stub>(1, GROUP), 100);
}

#[test]
fn a_new_member_gets_no_stream_of_a_stub_on_disk() {
    let hosts = start(|| Factory::new("m", |_, _| Ok(OnDisk(Unfinished::default()))).on_delete(|_, _| Ok(())));
    hosts.put::<OnDisk<Unfinished>>(1, GROUP, 100);
    let _waiting = add_member(&hosts, GROUP);
    wait_for("the failure of the stream", || has_failed(&hosts[1], "send"));
    assert_eq!(hosts[2].replica(GROUP).unwrap().info().applied, Index::ZERO);
}

#[track_caller]
fn assert_backup_skips(hosts: &Hosts, group: GroupId) {
    let mut options = BackupOptions::default();
    assert_has(&attempt(hosts, options.clone()).unwrap_err().to_string(), "it has written nothing");
    options.allow_inconsistent = true;
    let skipped = attempt(hosts, options).unwrap().skipped;
    assert_eq!(Vec::from_iter(skipped.iter().map(|it| (it.group, it.cause))), [(group, SkipCause::ExportFailed)]);
    assert_has(&skipped[0].reason, "it has written nothing");
}

#[test]
fn a_backup_skips_a_group_with_a_stub_even_if_its_snapshots_are_turned_off() {
    let turned_off =
        || factory::<Stub>().config(|_| GroupConfig { snapshot_entries: u32::MAX.into(), ..Default::default() });
    for factory in [factory::<Stub>, turned_off] {
        let hosts = start(factory);
        assert!(back_up(&hosts).is_complete(), "no command has changed the state");
        hosts.put::<Stub>(1, GROUP, 100);
        assert_backup_skips(&hosts, GROUP);
    }
}

#[test]
fn a_state_that_came_from_a_snapshot_is_not_taken_for_empty() {
    let (hosts, dir, copy) = (start(factory::<Whole>), temp_dir(), GroupId(2));
    hosts.put::<Whole>(1, GROUP, 100);
    let start = ReplicaStart::from_snapshot(export(&hosts[1].replica(GROUP).unwrap(), &dir), voters([1]));
    let group = hosts[1].start_replica(start, group_config(copy.0, 1), Register::<false, true>::default).unwrap();
    assert_eq!(read(&group), 100);
    assert_backup_skips(&hosts, copy);
}

#[test]
fn the_save_of_one_factory_does_not_vouch_for_another_of_the_same_type() {
    let hosts = Hosts::start(1, |setup| {
        for (name, saves) in [("stub", false), ("real", true)] {
            setup.factories.push(Factory::new(name, move |_, _| Ok(Either { saves, register: Whole::default() })));
        }
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    for (group, name) in [(GROUP, "stub"), (GroupId(2), "real")] {
        hosts.create(group, name, &[1]).unwrap();
        hosts.put::<Either>(1, group, 100);
    }
    (0..2).for_each(|_| assert_backup_skips(&hosts, GROUP));
}

#[test]
fn the_save_of_one_group_without_a_factory_vouches_for_no_other() {
    let hosts = Hosts::start(1, |_| {});
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    for (group, saves) in [(GROUP.0, false), (2, true)] {
        put(&start_alone(&hosts[1], group, Either { saves, register: Whole::default() }), 100);
    }
    (0..2).for_each(|_| assert_backup_skips(&hosts, GROUP));
}

#[test]
fn a_corrupt_snapshot_is_not_replaced_by_that_of_a_stub() {
    let (mut hosts, dir, copy) = (start(factory::<Whole>), temp_dir(), GroupId(2));
    hosts.put::<Whole>(1, GROUP, 100);
    let exported = export(&hosts[1].replica(GROUP).unwrap(), &dir);
    let start = |hosts: &Hosts, id| {
        let start = ReplicaStart::from_snapshot(&exported, voters([1, 2]));
        hosts[id].start_replica(start, group_config(copy.0, id), Register::<false, true>::default).unwrap()
    };
    let [leader, _] = [1, 2].map(|id| start(&hosts, id));
    (1..=2).for_each(|id| assert_eq!(hosts.read::<Register<false, true>>(id, copy), 100));
    hosts.close(2);
    let index = leader.info().snapshot_index;
    for id in 1..=2 {
        flip_a_bit(&hosts.dir(id).join(format!("snapshots/{copy}/{id}/snapshot-{index}/snapshot.bin")));
    }
    hosts.open(2);
    let follower = start(&hosts, 2);
    wait_for("the failure of the replacement", || has_failed(&hosts[1], "save"));
    assert_eq!((leader.info().snapshot_index, follower.info().snapshots_installed), (index, 0));
}

#[test]
fn a_recovery_keeps_the_log_of_a_stub_until_its_save_is_real() {
    let mut hosts = Hosts::start(2, |setup| setup.factories.push(factory::<Stub>()));
    hosts.connected();
    hosts.finalized();
    hosts.create(GROUP, "m", &[1, 2]).unwrap();
    hosts.put::<Stub>(1, GROUP, 100);
    hosts.abort(2);
    let recover = |hosts: &Hosts| {
        until("the recovery", || hosts[1].cluster().recover(RecoverOptions::new([HostId(2)])).wait().ok())
    };
    let report = recover(&hosts);
    assert!(!report.is_complete());
    assert_has(&format!("{report:?}"), "it has written nothing");
    hosts.close(1);
    hosts.open_with(1, |setup| setup.factories = vec![factory::<Whole>()]);
    assert!(recover(&hosts).is_complete());
    assert_eq!(hosts.read::<Whole>(1, GROUP), 100);
}

#[test]
fn an_operator_cannot_compact_the_log_of_a_stub() {
    let hosts = Hosts::start(1, |setup| setup.options.admin.enabled = true);
    let group = start_alone(&hosts[1], 1, Stub::default());
    put(&group, 100);
    let request = serde_json::json!({ "command": "compact", "group": 1, "timeout_ms": 60_000 });
    let refusal = AdminClient::new(hosts.dir(1)).request(&request, TIMEOUT, drop).unwrap_err();
    assert_has(&refusal.to_string(), "it has written nothing");
    assert_eq!(group.info().first_index, Index(1));
}

#[test]
fn an_empty_state_is_copied_before_the_first_command_and_once_its_factory_has_saved_state() {
    let hosts = start(factory::<Whole>);
    let [untouched, emptied] = [2, 3].map(GroupId);
    [untouched, emptied].into_iter().for_each(|group| _ = hosts.create(group, "m", &[1]).unwrap());
    add_member(&hosts, untouched).wait().unwrap();
    hosts.put::<Whole>(1, GROUP, 100);
    add_member(&hosts, GROUP).wait().unwrap();
    hosts.put::<Whole>(1, emptied, 0);
    add_member(&hosts, emptied).wait().unwrap();
    assert_eq!([GROUP, untouched, emptied].map(|group| hosts.read::<Whole>(2, group)), [100, 0, 0]);
    assert!(back_up(&hosts).is_complete());
}

#[test]
fn the_application_may_request_an_empty_snapshot() {
    let hosts = start(factory::<Whole>);
    hosts.put::<Whole>(1, GROUP, 0);
    let replica = hosts[1].replica(GROUP).unwrap();
    assert_eq!(snapshot(&replica), replica.info().applied);
}

#[test]
fn a_recover_that_reads_nothing_stops_its_replica_and_keeps_the_snapshot() {
    let mut hosts = Hosts::start(1, |_| {});
    let group = start_alone(&hosts[1], 1, Register::<true, false>::default());
    put(&group, 100);
    snapshot(&group);
    hosts.restart(1);
    start_alone(&hosts[1], 1, Register::<true, false>::default());
    let failure = until("the failure", || hosts[1].replica(GROUP).err());
    assert_has(&failure.to_string(), "`recover` has read nothing");
    hosts.restart(1);
    assert_eq!(read(&start_alone(&hosts[1], 1, Whole::default())), 100);
}
