//! What a machine sees of its rows, and what happens when it misbehaves.

use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::HostId;
use longboat_ranges::{Abort, ErrorKind, Kv, RangeMachine, RangeStore, Row, Rows, Span, VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use testkit::{assert_has, until};

/// Runs steps in a given span, and returns what they read. The machine ignores errors. Keys are partitioned by their
/// first slash.
pub(crate) struct Scripts;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Get(Vec<u8>),
    Scan(Span),
    ScanBack(Span),
    /// A key, and the length of its value.
    Put(Vec<u8>, usize),
    Delete(Vec<u8>),
    DeleteSpan(Span),
    Abort,
}

fn read(rows: &Rows, step: &Step) -> Vec<Row> {
    match step {
        Step::Get(key) => Vec::from_iter(rows.get(key).ok().flatten().map(|value| (key.clone(), value))),
        Step::Scan(span) => rows.scan(span).flatten().collect(),
        Step::ScanBack(span) => rows.scan_back(span).flatten().collect(),
        _ => Vec::new(),
    }
}

impl RangeMachine for Scripts {
    type Command = (Span, Vec<Step>);
    type Output = Vec<Row>;
    type Query = (Span, Step);
    type Answer = Vec<Row>;
    const NAME: &str = "scripts";

    fn command_span((span, _): &Self::Command) -> Span {
        span.clone()
    }

    fn query_span((span, _): &Self::Query) -> Span {
        span.clone()
    }

    fn apply(rows: &mut Rows, (_, steps): Self::Command) -> Result<Vec<Row>, Abort> {
        let mut seen = Vec::new();
        for step in steps {
            match step {
                Step::Put(key, bytes) => drop(rows.put(key, vec![b'v'; bytes])),
                Step::Delete(key) => drop(rows.delete(key)),
                Step::DeleteSpan(span) => drop(rows.delete_span(span)),
                Step::Abort => return Err(Abort::new("insufficient funds")),
                step => seen.extend(read(rows, &step)),
            }
        }
        Ok(seen)
    }

    fn lookup(rows: &Rows, (_, step): Self::Query) -> Result<Vec<Row>, Abort> {
        Ok(read(rows, &step))
    }

    fn partition(key: &[u8]) -> &[u8] {
        key.split_inclusive(|byte| *byte == b'/').next().unwrap_or(key)
    }
}

fn put(key: &str, bytes: usize) -> Step {
    Step::Put(key.into(), bytes)
}

fn random_steps(rng: &mut fastrand::Rng) -> Vec<Step> {
    let (key, span) = (vec![rng.u8(..)], Span::from([rng.u8(..150)]..[rng.u8(..)]));
    match rng.u8(..16) {
        0..3 => vec![Step::Get(key)],
        3..5 => vec![Step::Scan(span)],
        5..7 => vec![Step::ScanBack(span)],
        7..9 => (key[0]..key[0].saturating_add(100)).map(|key| Step::Put(vec![key], rng.usize(..4))).collect(),
        9..12 => vec![Step::Put(key, rng.usize(..4))],
        12..14 => vec![Step::Delete(key)],
        14 => vec![Step::DeleteSpan(span)],
        _ => Vec::from_iter(rng.bool().then_some(Step::Abort)),
    }
}

/// Replicas of all releases must agree on the behaviour that this test checks.
#[test]
fn only_a_deleted_span_of_up_to_64_rows_counts_towards_what_a_command_writes() {
    let (hosts, _stores) = start_in_memory(1, store().space::<Scripts>("scripts"));
    let scripts = create::<Scripts>(&hosts, "scripts", 1);
    for (rows, outcome) in [(64, Err(ErrorKind::TooLarge)), (65, Ok(()))] {
        let long_keys = (0..rows).map(|number| put(&format!("k{number:08000}"), 0));
        scripts.write((Span::ALL, long_keys.collect())).wait().unwrap();
        let mut steps = vec![put("large", VALUE_BYTES_MAX - 1_000); 8];
        steps.push(Step::DeleteSpan(Span::prefix("k")));
        assert_eq!(scripts.write((Span::ALL, steps)).wait().map(drop).map_err(|error| error.kind), outcome);
    }
}

#[test]
fn commands_read_their_own_writes_and_are_atomic() {
    let hosts = start(1, |_| store().space::<Scripts>("scripts"));
    let scripts = create::<Scripts>(&hosts, "scripts", 1);
    let (mut rng, mut model) = (fastrand::Rng::with_seed(1), BTreeMap::<Vec<u8>, Vec<u8>>::new());
    // After deleting this much, a command deletes a span of over 64 rows as a whole instead of row by row.
    let large = [Step::Put(vec![255, 1], VALUE_BYTES_MAX), Step::DeleteSpan(Span::key([255, 1]))];
    for round in 0..300 {
        let mut steps = if round % 2 == 0 { large.to_vec() } else { Vec::new() };
        steps.extend((0..8).flat_map(|_| random_steps(&mut rng)));
        let (mut next, mut expected) = (model.clone(), Ok(Vec::new()));
        for step in steps.clone() {
            let Ok(seen) = &mut expected else { break };
            let within = |span: Span| next.iter().filter(move |(key, _)| span.contains(key));
            let owned = |(key, value): (&Vec<u8>, &Vec<u8>)| (key.clone(), value.clone());
            match step {
                Step::Get(key) => seen.extend(next.get_key_value(&key).map(owned)),
                Step::Scan(span) => seen.extend(within(span).map(owned)),
                Step::ScanBack(span) => seen.extend(within(span).rev().map(owned)),
                Step::Put(key, bytes) => drop(next.insert(key, vec![b'v'; bytes])),
                Step::Delete(key) => drop(next.remove(&key)),
                Step::DeleteSpan(span) => next.retain(|key, _| !span.contains(key)),
                Step::Abort => expected = Err("insufficient funds".to_owned()),
            }
        }
        assert_eq!(scripts.write((Span::ALL, steps)).wait().map_err(|error| error.detail), expected);
        if expected.is_ok() {
            model = next;
        }
    }
    assert_eq!(collect(scripts.scan(..)), Vec::from_iter(model));
}

#[test]
fn a_fault_that_the_machine_ignores_still_undoes_its_command() {
    let hosts = start(3, |_| store().space::<Scripts>("scripts"));
    let (scripts, span) = (create::<Scripts>(&hosts, "scripts", 3), Span::prefix("a"));
    scripts.write((Span::ALL, vec![put("b", 1)])).wait().unwrap();
    for (steps, kind) in [
        (vec![put("b", 2)], ErrorKind::OutsideSpan),
        (vec![Step::Get("b".into())], ErrorKind::OutsideSpan),
        (vec![Step::Delete("b".into())], ErrorKind::OutsideSpan),
        (vec![Step::ScanBack(Span::from("a"..))], ErrorKind::OutsideSpan),
        (vec![Step::DeleteSpan(Span::ALL)], ErrorKind::OutsideSpan),
        (vec![put("a", VALUE_BYTES_MAX + 1)], ErrorKind::TooLarge),
        (vec![put("a", VALUE_BYTES_MAX); 8], ErrorKind::TooLarge),
        (vec![put("a", 1 << 20), Step::Get("a".into())], ErrorKind::TooLarge),
        (vec![Step::Abort], ErrorKind::Aborted),
    ] {
        let error = scripts.write((span.clone(), [vec![put("a1", 1)], steps].concat())).wait().unwrap_err();
        assert_eq!((error.kind, error.may_have_applied), (kind, false), "{error}");
    }
    let error = scripts.read((span, Step::Get("b".into()))).wait().unwrap_err();
    assert_has(&error.to_string(), r#"the machine used "b", but named "a".."b""#);
    assert_eq!(collect(scripts.scan(..)), [(b"b".to_vec(), b"v".to_vec())]);
    verify(&hosts, &scripts);
}

#[test]
fn a_command_that_replicas_could_not_decode_is_not_proposed() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u64),
    }
    struct Unreadable;
    impl RangeMachine for Unreadable {
        type Command = Untagged;
        type Output = ();
        type Query = ();
        type Answer = ();
        const NAME: &str = "unreadable";

        fn command_span(_: &Untagged) -> Span {
            Span::ALL
        }

        fn query_span(_: &()) -> Span {
            Span::ALL
        }

        fn apply(_: &mut Rows, _: Untagged) -> Result<(), Abort> {
            Ok(())
        }

        fn lookup(_: &Rows, _: ()) -> Result<(), Abort> {
            Ok(())
        }
    }
    let hosts = start(1, |_| store().space::<Unreadable>("unreadable"));
    let ranges = create::<Unreadable>(&hosts, "unreadable", 1);
    let error = ranges.write(Untagged::Number(1)).wait().unwrap_err();
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Invalid, false));
    ranges.read(()).wait().unwrap();
}

#[test]
fn no_split_parts_a_partition() {
    let hosts = start(1, |_| store().space::<Scripts>("scripts").split_bytes(4 << 10));
    let scripts = create::<Scripts>(&hosts, "scripts", 1);
    let error = scripts.split_at("b/7").wait().unwrap_err();
    assert_has(&error.to_string(), r#"the boundary "b/7" is inside the partition "b/""#);
    assert_eq!(scripts.watch("w", "b/7"..).wait().unwrap_err().kind, ErrorKind::Invalid);

    // One partition is ten times too large, and the small partitions around it fit into one range on each side.
    let sizes = [("a1/", 1), ("a2/", 1), ("a3/", 1), ("b/", 400), ("c1/", 1), ("c2/", 1)];
    let puts =
        sizes.iter().flat_map(|(partition, rows)| (0..*rows).map(move |row| put(&format!("{partition}{row}"), 100)));
    scripts.write((Span::ALL, puts.collect())).wait().unwrap();
    let spans = until("two splits", || Some(scripts.list(..).wait().unwrap()).filter(|ranges| ranges.len() > 2));
    let expected = [Span::from(.."b/"), Span::from("b/".."c1/"), Span::from("c1/"..)];
    assert_eq!(Vec::from_iter(spans.into_iter().map(|range| range.span)), expected);

    let partition = Span::prefix("b/");
    assert_eq!(scripts.read((partition.clone(), Step::Scan(partition))).wait().unwrap().len(), 400);
    let parts = scripts.read_across("a2".., |part| (part.clone(), Step::Scan(part))).wait().unwrap();
    assert_eq!(Vec::from_iter(parts.iter().map(Vec::len)), [2, 400, 2]);
}

#[test]
fn another_machine_neither_runs_a_key_space_nor_sends_it_a_request() {
    let mut hosts = start(3, |_| store());
    let own = create::<Kv>(&hosts, "kv", 3);
    own.put("a", "1").wait().unwrap();
    let group = range_of(&own, "a").group;
    hosts.close(3);
    hosts.open_with(3, |setup| install(setup, RangeStore::new().space::<Lists>("kv")));
    own.put("b", "2").wait().unwrap();
    assert!(hosts[3].replica(group).is_err());
    for other in [1, 3].map(|id| handle::<Lists>(&hosts[id], "kv")) {
        let error = other.write(("a".into(), 1)).wait().unwrap_err();
        assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Invalid, false), "{error}");
        assert_eq!(other.read("a".into()).wait().unwrap_err().kind, ErrorKind::Invalid);
        assert_eq!(other.create([HostId(3)]).wait().unwrap_err().kind, ErrorKind::Invalid);
    }
    hosts.restart(3);
    verify(&hosts, &own);
    assert_eq!(collect(kv(&hosts[3]).scan(..)).len(), 2);
}

#[test]
fn another_machine_takes_no_keys_from_a_range_whose_host_is_down() {
    let mut hosts = start(3, |id| if id == 3 { store() } else { RangeStore::new().space::<Lists>("kv") });
    hosts.connected();
    hosts[1].cluster().init(longboat::InitOptions::default()).wait().unwrap();
    await_catalog_voters(&hosts);
    kv(&hosts[3]).create([HostId(3)]).wait().unwrap();
    hosts.close(3);
    let error = handle::<Lists>(&hosts[1], "kv").fill_gaps([HostId(1)]).wait().unwrap_err();
    assert_has(&error.detail, "another machine");
}
