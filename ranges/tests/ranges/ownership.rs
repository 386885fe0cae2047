//! The ranges as the cluster's tools see them, and their check that each key has one owner.

use crate::support::*;
use longboat::view::FindingKind;
use longboat::{BackupOptions, HostId, OnlineRestoreError, OnlineRestoreOptions, RangeDescriptor};
use longboat::{Factory, GroupId, Index, MachineError, NewGroup, StateMachine};
use longboat_ranges::{ErrorKind, Kv};
use std::ops::ControlFlow;
use testkit::{Hosts, TIMEOUT, assert_has, temp_dir, until, wait_for};

/// The findings about ownership, as soon as there is such a finding.
fn findings(hosts: &Hosts) -> Vec<String> {
    until("a finding", || {
        let health = hosts[1].cluster().health(TIMEOUT).wait().unwrap();
        let findings = health.findings.iter().filter(|finding| finding.kind == FindingKind::KeyOwnership);
        let causes = Vec::from_iter(findings.map(|finding| finding.cause.clone()));
        assert!(causes.is_empty() || !health.healthy);
        Some(causes).filter(|causes| !causes.is_empty())
    })
}

/// Backs the cluster up, which must be incomplete, and returns the outcomes of a plain and a partial restore.
fn restores(hosts: &mut Hosts, fault: &str) -> [Result<(), OnlineRestoreError>; 2] {
    let (dir, proceed) = (temp_dir(), |_| ControlFlow::Continue(()));
    let manifest = hosts[1].cluster().backup(dir.path(), BackupOptions::default(), proceed).wait().unwrap().manifest;
    assert_eq!((manifest.is_complete(), manifest.ownership_faults), (false, vec![fault.to_owned()]));
    [false, true]
        .map(|allows| hosts.try_found_from(&[1], &dir, OnlineRestoreOptions::default().allow_partial(allows)).map(drop))
}

#[test]
fn ranges_are_listed_and_no_split_looks_like_a_fault() {
    let mut hosts = start(3, |_| store().split_bytes(1 << 20));
    let kv = create::<Kv>(&hosts, "kv", 3);
    fill(&kv, 0..20, 1_000);
    std::thread::scope(|scope| {
        let splits = scope.spawn(|| (1..10).rev().for_each(|boundary| kv.split_at(key(boundary)).wait().unwrap()));
        let cluster = hosts[2].cluster();
        while !splits.is_finished() {
            assert_eq!(cluster.ranges(TIMEOUT).wait().unwrap().faults, []);
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    });
    let listed = kv.list(..).wait().unwrap();
    wait_for("sizes and leaders", || {
        let ranges = hosts[2].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
        let starts = ranges.iter().map(|range| (range.group, &range.descriptor.start[..]));
        starts.eq(listed.iter().map(|range| (range.group, range.span.start())))
            && ranges.iter().all(|range| range.leader.is_some() && range.hosts == [1, 2, 3].map(HostId))
            && ranges.iter().map(|range| range.size.unwrap_or(0)).sum::<u64>() == 20 * 1_006
    });

    // Neither a stopped range nor a silent host proves a gap.
    hosts.iter().for_each(|host| host.stop_replica(listed[4].group).unwrap());
    wait_for("the stop", || hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges.len() == 9);
    assert_eq!(hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().faults, []);
    hosts.abort(3);
    assert_eq!(hosts[1].cluster().ranges(TIMEOUT / 30).wait().unwrap().unreachable.last(), Some(&HostId(3)));
}

#[test]
fn a_deleted_range_is_a_gap_in_health_and_in_backups() {
    let mut hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    ["f", "m"].into_iter().for_each(|boundary| kv.split_at(boundary).wait().unwrap());
    hosts[1].cluster().delete_group(range_of(&kv, "g").group, TIMEOUT).wait().unwrap();
    let fault = r#"no group owns the keys "f".."m" of "kv""#;
    assert_eq!(findings(&hosts), [fault]);
    let [plain, partial] = restores(&mut hosts, fault);
    assert_has(&plain.unwrap_err().to_string(), fault);
    partial.unwrap();
}

#[test]
fn a_key_space_without_any_range_is_a_gap_until_it_is_filled() {
    let mut hosts = start(1, |_| store().space::<Kv>("other").space::<Kv>("never-created"));
    let (first, _other) = (create::<Kv>(&hosts, "kv", 1), create::<Kv>(&hosts, "other", 1));
    hosts[1].cluster().delete_group(range_of(&first, "").group, TIMEOUT).wait().unwrap();
    let fault = r#"no group owns the keys "".. of "kv""#;
    assert_eq!(findings(&hosts), [fault]);
    assert_eq!(hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().faults[0].to_string(), fault);
    let refused = first.create([HostId(1)]).wait().unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Failed);
    assert_has(&refused.detail, "fill-gaps");
    let [plain, partial] = restores(&mut hosts, fault);
    assert_has(&plain.unwrap_err().to_string(), fault);
    partial.unwrap();

    assert_eq!(findings(&hosts), [fault]);
    kv(&hosts[1]).fill_gaps([HostId(1)]).wait().unwrap();
    back_up_whole(&hosts, temp_dir().path());
    // A stopped range may have all keys.
    stop(&hosts, range_of(&kv(&hosts[1]), "").group);
    assert_eq!(hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().faults, []);
}

/// An in-memory state machine that claims some keys of `kv`.
struct Squatter(RangeDescriptor);

impl StateMachine for Squatter {
    type Command = ();
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn std::io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn std::io::Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        Some(&self.0)
    }
}

#[test]
fn two_owners_are_a_finding_and_are_never_restored() {
    let mut hosts = Hosts::start(1, |setup| {
        let squatter = |_, _| Ok(Squatter(RangeDescriptor::new("kv", "c".into(), Some("d".into()), 1)));
        setup.factories.push(Factory::new("squatter", squatter));
        install(setup, store());
    });
    let first = range_of(&create::<Kv>(&hosts, "kv", 1), "").group;
    hosts[1].cluster().create_group(NewGroup::new(GroupId(7), "squatter", [HostId(1)]), TIMEOUT).wait().unwrap();
    let fault = format!(r#"groups {first} and 7 both own the keys "c".."d" of "kv""#);
    assert_eq!(findings(&hosts), [&fault[..]]);
    let [plain, partial] = restores(&mut hosts, &fault);
    assert_has(&plain.unwrap_err().to_string(), &fault);
    assert_has(&partial.unwrap_err().to_string(), "may own keys");
}
