//! A stub for `save` or `recover` never costs the state, and a state that is really empty is no stub.

use super::Unfinished;
use longboat::*;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use testkit::*;

const GROUP: GroupId = GroupId(1);

/// Holds its last command. With `SAVES` it saves any value but 0, and with `RECOVERS` it loads that value.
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

fn back_up(hosts: &Hosts) -> BackupManifest {
    let dir = temp_dir();
    hosts[1].cluster().backup(&dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait().unwrap().manifest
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
    let is_failure = |line: &str| {
        line.starts_with("longboat_snapshot_failures_total") && line.contains("send") && !line.ends_with(" 0")
    };
    wait_for("the failure of the stream", || hosts[1].metrics().lines().any(is_failure));
    assert_eq!(hosts[2].replica(GROUP).unwrap().info().applied, Index::ZERO);
}

#[test]
fn a_backup_skips_a_group_with_a_stub() {
    let hosts = start(factory::<Stub>);
    assert!(back_up(&hosts).is_complete(), "no command has changed the state");
    hosts.put::<Stub>(1, GROUP, 100);
    let skipped = back_up(&hosts).skipped;
    assert_eq!(Vec::from_iter(skipped.iter().map(|it| (it.group, it.cause))), [(GROUP, SkipCause::ExportFailed)]);
    assert_has(&skipped[0].reason, "it has written nothing");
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
fn an_empty_state_is_copied_before_the_first_command_and_once_its_type_has_saved_state() {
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
