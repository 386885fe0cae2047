//! What a library on top of a key space uses: positions, the mark, and the settings and tasks of a key space.

use crate::support::*;
use longboat::Index;
use longboat_ranges::{Abort, ErrorKind, Kv, LedRange, Position, RangeMachine, RangeStore, Rows, Span};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use testkit::{Hosts, assert_has, temp_dir, until, wait_for};

/// A command does an action at a key, and returns its position. A query returns what it can learn at a key.
struct Probe;

#[derive(Serialize, Deserialize)]
enum Action {
    Write,
    RaiseMark,
    ReadMark,
    ReadDate,
}

#[derive(Serialize, Deserialize)]
struct Seen {
    position: Position,
    mark: Position,
    date: SystemTime,
}

impl RangeMachine for Probe {
    type Command = (char, Action);
    type Output = Position;
    type Query = char;
    type Answer = Seen;
    const NAME: &str = "probe";

    fn command_span((key, _): &(char, Action)) -> Span {
        Self::query_span(key)
    }

    fn query_span(key: &char) -> Span {
        Span::key(key.to_string())
    }

    fn apply(rows: &mut Rows, (key, action): (char, Action)) -> Result<Position, Abort> {
        let position = rows.position()?;
        match action {
            Action::Write => rows.put(key.to_string(), [0; 200])?,
            Action::RaiseMark => rows.raise_mark(position),
            // The command must fail although the machine ignores the error.
            Action::ReadMark => drop(rows.mark()),
            Action::ReadDate => drop(rows.date()),
        }
        rows.count("commands", 2);
        Ok(position)
    }

    fn lookup(rows: &Rows, _: char) -> Result<Seen, Abort> {
        Ok(Seen { position: rows.position()?, mark: rows.mark()?, date: rows.date()? })
    }
}

fn probe_store() -> RangeStore {
    manual_store(NEVER).space::<Probe>("probe")
}

fn act(hosts: &Hosts, key: char, action: Action) -> Position {
    handle::<Probe>(&hosts[1], "probe").write((key, action)).wait().unwrap()
}

fn look(hosts: &Hosts, id: u64, key: char) -> Seen {
    handle::<Probe>(&hosts[id], "probe").read(key).wait().unwrap()
}

#[test]
fn the_positions_of_a_key_rise_through_a_split_a_merge_and_a_restore() {
    let mut hosts = start(1, |_| probe_store());
    let probe = create::<Probe>(&hosts, "probe", 1);
    let dir = temp_dir();
    let mut positions = vec![act(&hosts, 'x', Action::Write)];
    assert_eq!(look(&hosts, 1, 'x').position, positions[0]);
    divide(&probe, "m");
    // The source's log becomes longer than the target's log.
    positions.extend((0..20).map(|_| act(&hosts, 'x', Action::Write)));
    probe.merge_at("m").wait().unwrap();
    positions.push(act(&hosts, 'x', Action::Write));
    back_up_whole(&hosts, dir.path());
    positions.extend((0..20).map(|_| act(&hosts, 'x', Action::Write)));
    hosts.found_from(&[1], &dir);
    positions.push(act(&hosts, 'x', Action::Write));
    assert!(positions.is_sorted_by(|one, next| one < next), "{positions:?}");
}

#[test]
fn the_mark_survives_a_snapshot_a_restart_and_a_split() {
    let mut hosts = start(3, |_| probe_store().log_bytes(1 << 10));
    let probe = create::<Probe>(&hosts, "probe", 3);
    let group = range_of(&probe, "").group;
    let first = act(&hosts, 'x', Action::Write);
    assert!(look(&hosts, 1, 'x').mark < first, "a write raises no mark");

    hosts.abort(3);
    let raised = act(&hosts, 'x', Action::RaiseMark);
    assert!(look(&hosts, 1, 'x').mark >= raised);
    wait_for("the compaction", || {
        act(&hosts, 'x', Action::Write);
        let log = |id| hosts[id].replica(group).ok()?.log_info(testkit::TIMEOUT).ok()?.wait().ok();
        [1, 2].into_iter().all(|id| log(id).is_some_and(|log| log.first > Index(raised.index + 1)))
    });
    hosts.open(3);
    verify(&hosts, &probe);
    assert!(metric(&hosts[3], r#"snapshots_total{operation="install"}"#) >= Some(1.0));
    hosts.restart(2);
    assert!((1..=3).all(|id| look(&hosts, id, 'x').mark >= raised));
    probe.split_at("m").wait().unwrap();
    for seen in (1..=3).map(|id| look(&hosts, id, 'x')) {
        assert!((raised..=seen.position).contains(&seen.mark), "{:?}", seen.mark);
    }
}

#[test]
fn only_a_query_reads_the_mark_and_the_date_and_events_are_counted() {
    let hosts = start(1, |_| probe_store());
    let probe = create::<Probe>(&hosts, "probe", 1);
    for (action, what) in [(Action::ReadMark, "mark"), (Action::ReadDate, "date")] {
        let error = probe.write(('x', action)).wait().unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert_has(&error.detail, what);
    }
    assert!(look(&hosts, 1, 'x').date > SystemTime::now() - NEVER);
    assert_eq!(metric(&hosts[1], r#"range_events_total{key_space="probe",event="commands"}"#), Some(4.0));
}

#[test]
fn automatic_splits_keep_keys_together() {
    let hosts = start(1, |_| manual_store(NEVER).split_bytes(2 << 10).keep_together("kv", |it| &it[..it.len().min(5)]));
    let kv = create::<Kv>(&hosts, "kv", 1);
    fill(&kv, 0..40, 500);
    wait_for("the splits", || starts(&kv).len() >= 4);
    assert_eq!(starts(&kv), ["", "k0001", "k0002", "k0003"]);
}

#[test]
fn a_key_space_splits_by_load_on_request() {
    let store = probe_store().split_requests_per_second(1).load_tick(Duration::from_millis(100));
    let hosts = start(1, move |_| store.clone().split_by_load("probe"));
    let probe = create::<Probe>(&hosts, "probe", 1);
    wait_for("a split", || {
        probe.read_many((0..100).map(|_| fastrand::lowercase())).wait().unwrap().all().unwrap();
        starts(&probe).len() > 1
    });
}

#[test]
fn a_task_sees_the_ranges_that_its_host_leads() {
    let led = Arc::<[Mutex<Vec<LedRange>>; 4]>::default();
    let shared = Arc::clone(&led);
    let hosts = start(3, move |id| {
        let led = Arc::clone(&shared);
        manual_store(NEVER).task::<Kv, _>("kv", move |kv, local| {
            let led = Arc::clone(&led);
            async move {
                while kv.sleep(Duration::from_millis(10)).await.is_ok() {
                    *led[id as usize].lock() = local.led();
                }
            }
        })
    });
    let kv = create::<Kv>(&hosts, "kv", 3);
    kv.split_at("m").wait().unwrap();
    let spans = [Span::from(.."m"), Span::from("m"..)];
    for range in kv.list(..).wait().unwrap() {
        let lists =
            |id: &u64| led[*id as usize].lock().iter().any(|it| it.group == range.group && it.span == range.span);
        until("one host to list the range", || (1..=3).filter(lists).eq([hosts.leader(range.group)]).then_some(()));
    }

    let own = kv.clone();
    let task = kv.spawn(async move {
        let began = own.now();
        own.sleep(Duration::from_millis(5)).await.unwrap();
        assert!(own.now() >= began + Duration::from_millis(5));
        [own.span_before(Some(b"m")).await.unwrap(), own.span_at(b"m").await.unwrap()]
    });
    assert_eq!(task.wait().unwrap(), spans);
}
