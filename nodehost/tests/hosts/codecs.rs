//! The postcard and prost codecs, and saved serde state.

use longboat::bytes::BytesMut;
use longboat::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use testkit::*;

const FORMAT: StateFormat = StateFormat::new(7);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Put(String, u64),
    Undecodable(Untagged),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
}

#[derive(Clone, PartialEq, prost::Message)]
struct Node {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, boxed, tag = "2")]
    child: Option<Box<Node>>,
}

#[derive(Default)]
struct Map(BTreeMap<String, u64>);

impl StateMachine for Map {
    type Command = Postcard<Command>;
    type Output = Postcard<Option<u64>>;
    type Query = ();
    type Answer = BTreeMap<String, u64>;

    fn apply(&mut self, _: Index, Postcard(command): Self::Command) -> Result<Self::Output, MachineError> {
        let Command::Put(key, value) = command else { unreachable!("it cannot be proposed") };
        Ok(Postcard(self.0.insert(key, value)))
    }
    fn lookup(&self, (): ()) -> Result<Self::Answer, MachineError> {
        Ok(self.0.clone())
    }
    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(FORMAT.save(&self.0, out)?)
    }
    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.0 = FORMAT.recover(input)?;
        Ok(())
    }
    fn session_results() -> Option<OutputCodec<Self::Output>> {
        Some(OutputCodec::new())
    }
}

fn saved<T: Serialize>(format: StateFormat, state: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    format.save(state, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_serde_machine_survives_an_undecodable_command_and_a_restart() {
    let dir = temp_dir();
    let start = || {
        let host = NodeHost::open(host_config(&dir, 1)).unwrap();
        let group = start_alone(&host, 1, Map::default());
        until("a leader", || group.leader());
        (host, group)
    };
    let put = |value| Postcard(Command::Put("key".to_owned(), value));
    let (host, group) = start();
    assert_eq!(group.propose(put(1), TIMEOUT).unwrap().wait(), Ok(Postcard(None)));

    let undecodable = Postcard(Command::Undecodable(Untagged::Number(1)));
    assert!(undecodable.validate().unwrap_err().0.contains("self-describing"));
    catch_unwind(AssertUnwindSafe(|| group.propose(undecodable, TIMEOUT))).expect_err("the proposer panics");

    let mut session = group.register_session(TIMEOUT).unwrap().wait().unwrap();
    let series = session.begin().unwrap();
    let client_state = serde_json::to_string(&session).unwrap();
    assert_eq!(group.propose_in(&session, series, put(2), TIMEOUT).unwrap().wait(), Ok(Postcard(Some(1))));
    group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();

    let (_host, group) = start();
    assert!(!group.info().snapshot_index.is_zero());
    let session: ClientSession = serde_json::from_str(&client_state).unwrap();
    assert_eq!(session.outstanding(), [series]);
    let retried = group.propose_in(&session, series, put(2), TIMEOUT).unwrap().wait();
    assert_eq!(retried, Ok(Postcard(Some(1))), "the cached output, not that of a second apply");
    assert_eq!(group.read((), TIMEOUT).unwrap().wait().unwrap(), [("key".to_owned(), 2)].into());
}

#[test]
fn postcard_appends_and_rejects_truncated_trailing_and_unknown_data() {
    let command = Postcard(Command::Put("k".to_owned(), 300));
    let mut out = BytesMut::from(&b"x"[..]);
    command.encode(&mut out);
    assert_eq!(&out[..], b"x\x00\x01k\xac\x02");
    let decode = |bytes| Postcard::<Command>::decode(Payload::borrowed(bytes));
    assert_eq!(decode(&out[1..]), Ok(command));
    for (bytes, problem) in
        [(&out[1..5], "ends early"), (b"\x00\x01k\x01\x01", "1 of 5 bytes are left over"), (b"\x09", "unknown enum")]
    {
        let error = decode(bytes).unwrap_err().to_string();
        assert!(error.contains(problem) && error.contains("Command"), "{error}");
    }
}

#[test]
fn prost_appends_and_rejects_invalid_and_too_deep_messages() {
    let leaf = Node { name: "a".to_owned(), child: None };
    let mut out = BytesMut::from(&b"x"[..]);
    Prost(leaf.clone()).encode(&mut out);
    assert_eq!(&out[..], b"x\x0a\x01a");
    assert_eq!(Prost::decode(Payload::borrowed(&out[1..])), Ok(Prost(leaf.clone())));
    let error = Prost::<Node>::decode(Payload::borrowed(&out[1..3])).unwrap_err().to_string();
    assert!(error.contains("Node as protobuf"), "{error}");

    let deep = Prost((0..101).fold(leaf, |child, _| Node { name: String::new(), child: Some(Box::new(child)) }));
    assert!(deep.validate().unwrap_err().0.contains("recursion"));
    catch_unwind(|| deep.encode(&mut BytesMut::new())).expect_err("replicas could not decode it");
}

#[test]
fn the_first_state_format_is_read_and_written_unchanged() {
    let fixture = include_bytes!("../../../testing/fuzz/corpus/serde_state/version-1");
    let state = (BTreeMap::from([("key".to_owned(), vec![1u8, 2])]), Some(300u64));
    assert_eq!(saved(FORMAT, &state), fixture);
    assert_eq!(FORMAT.recover::<(BTreeMap<String, Vec<u8>>, Option<u64>)>(&mut &fixture[..]).unwrap(), state);
    for end in 0..fixture.len() {
        let error = FORMAT.recover::<(BTreeMap<String, Vec<u8>>, Option<u64>)>(&mut &fixture[..end]).unwrap_err();
        let is_right =
            if end < 8 { matches!(error, StateError::UnknownFormat) } else { error.to_string().contains("ends early") };
        assert!(is_right, "{end}: {error}");
    }
}

#[test]
fn a_state_of_another_version_or_type_is_refused_and_an_older_one_can_be_migrated() {
    let old = saved(StateFormat::new(6), &(5u8, 6u8));
    let error = FORMAT.recover::<(u8, u8)>(&mut &old[..]).unwrap_err();
    assert!(matches!(error, StateError::Version { found: 6, expected: 7, .. }), "{error}");
    assert!(matches!(StateFormat::new(5).open(&mut &old[..]), Err(StateError::Version { found: 6, .. })));
    assert!(matches!(FORMAT.open(&mut &b"hand-written"[..]), Err(StateError::UnknownFormat)));

    let mut input = &old[..];
    let state = FORMAT.open(&mut input).unwrap();
    assert_eq!((state.version(), state.decode::<(u8, u8)>().unwrap()), (6, (5, 6)));
    let error = FORMAT.open(&mut &old[..]).unwrap().decode::<u8>().unwrap_err().to_string();
    assert!(error.contains("u8 at byte 1") && error.contains("left over"), "{error}");
}

#[test]
fn the_size_limit_is_the_same_for_saving_and_recovering() {
    let state = "x".repeat(99);
    let (enough, short) = (FORMAT.with_bytes_max(100), FORMAT.with_bytes_max(99));
    let bytes = saved(enough, &state);
    assert_eq!(enough.recover::<String>(&mut &bytes[..]).unwrap(), state);
    assert!(matches!(short.save(&state, &mut io::sink()), Err(StateError::TooLarge { bytes_max: 99, .. })));
    assert!(matches!(short.recover::<String>(&mut &bytes[..]), Err(StateError::TooLarge { bytes_max: 99, .. })));

    // A length that no allocator could satisfy, followed by nothing.
    let bytes = saved(FORMAT, &(1u64 << 60));
    let error = FORMAT.with_bytes_max(u64::MAX).recover::<String>(&mut &bytes[..]).unwrap_err();
    assert!(matches!(error, StateError::Decode { offset: 9, .. }), "{error}");
}

#[test]
fn a_state_is_streamed_and_io_errors_are_kept() {
    /// Fails after `left` bytes.
    struct Failing {
        left: usize,
    }
    impl io::Write for Failing {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.left = self.left.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    impl io::Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::TimedOut.into())
        }
    }
    /// A sequence far too long to buffer.
    struct Endless;
    impl Serialize for Endless {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_seq(0..usize::MAX)
        }
    }
    let kind = |error: StateError| match error.into() {
        MachineError::Io(error) => error.kind(),
        other => panic!("{other}"),
    };
    assert_eq!(kind(FORMAT.save(&Endless, &mut Failing { left: 100_000 }).unwrap_err()), io::ErrorKind::StorageFull);
    assert_eq!(kind(FORMAT.save(&1u8, &mut Failing { left: 8 }).unwrap_err()), io::ErrorKind::StorageFull);
    let bytes = saved(FORMAT, &"text");
    for end in 0..=bytes.len() {
        let mut input = io::Read::chain(&bytes[..end], Failing { left: 0 });
        assert_eq!(kind(FORMAT.recover::<String>(&mut input).unwrap_err()), io::ErrorKind::TimedOut, "{end}");
    }
}

#[test]
fn types_that_deserialize_borrowed_strings_are_recovered() {
    #[derive(Debug, PartialEq, Serialize)]
    struct Name(String);
    impl<'de> Deserialize<'de> for Name {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            <&str>::deserialize(deserializer).map(|name| Self(name.to_owned()))
        }
    }
    let names: Vec<_> = (0..100_000).map(|n| Name(n.to_string())).collect();
    assert!(FORMAT.recover::<Vec<Name>>(&mut &saved(FORMAT, &names)[..]).unwrap() == names);
}
