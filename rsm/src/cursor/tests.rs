//! The cursor table, driven through a state machine's apply path.

use super::wire::{Read, Request, Response, encode_entry};
use super::*;
use crate::lineage::{Lineage, Remains};
use crate::machine::echo::Echo;
use crate::machine::{DynMachine, Typed};
use crate::split::SplitBegin;
use crate::{Completion, Pending};
use longboat_raft::{HostId, Member, Membership, Origin, ReplicaId, RunBuilder, SessionCall, SessionId, Term};

const EPOCH: GroupEpoch = GroupEpoch(1);
/// The bytes that a `u64` command adds to a cursor's lag.
const COMMAND_BYTES: u64 = 104;
/// A section with one cursor and one change of each kind. Never regenerate it.
const FIXTURE: &[u8] = include_bytes!("../../corpus/cursors/version-2");

struct Replica {
    machine: Typed<Echo>,
    last: Index,
}

fn at(index: u64) -> StreamPosition {
    StreamPosition::new(EPOCH, Index(index))
}

impl Replica {
    fn new() -> Self {
        Self { machine: Typed::new(Echo), last: Index::ZERO }
    }

    fn seal(&mut self, fill: impl FnOnce(&mut RunBuilder)) -> Run {
        let mut chunk = RunBuilder::new();
        fill(&mut chunk);
        let run = chunk.seal(Term(1), self.last.next(), Origin::default());
        self.last = run.last();
        run
    }

    fn apply(&mut self, fill: impl FnOnce(&mut RunBuilder)) {
        let run = self.seal(fill);
        self.machine.apply_run(&run, None).expect("applies");
    }

    fn commands(&mut self, commands: impl IntoIterator<Item = u64>) {
        self.apply(|chunk| commands.into_iter().for_each(|c| chunk.push(EntryKind::Command, 0, &c.to_le_bytes())));
    }

    fn update(&mut self, name: &str, update: Update) -> Updated {
        let run = self.seal(|chunk| chunk.push_control(ControlKind::Cursor, 0, &encode_entry(EPOCH, name, update)));
        let (pending, completion): (_, Arc<Completion<Updated>>) = Pending::single();
        self.machine.apply_run(&run, Some((&*completion, 0))).expect("applies");
        pending.wait().expect("resolved")
    }

    fn create(&mut self, name: &str, commands: u64) -> Updated {
        self.update(name, Update::Create { lag_bytes_max: commands * COMMAND_BYTES })
    }

    /// Applies the first entry of a split, and returns its index.
    fn begin_split(&mut self, child: u64, accepts: bool) -> Index {
        let members = Membership::from_voters([(ReplicaId(1), Member { host: HostId(1), ..Member::default() })]);
        let begin = SplitBegin {
            child: GroupId(child),
            machine_type: "sink".into(),
            argument: Bytes::new(),
            members,
            nonce: 0,
            generation_max: None,
        };
        if accepts {
            self.machine.apply_split(&begin.at(self.last.next())).expect("applies");
        }
        self.apply(|chunk| chunk.push_control(ControlKind::Split, 0, &SplitEntry::Begin(Box::new(begin)).encode()));
        self.last
    }

    fn end_split(&mut self, index: Index, accepted: bool) {
        self.apply(|chunk| chunk.push_control(ControlKind::Split, 0, &SplitEntry::End { index, accepted }.encode()));
    }

    fn page(&self, name: &str, after: Option<StreamPosition>) -> Result<Page, Refusal> {
        self.machine.cursors().ok_or(Refusal::Unknown)?.read(name, after, usize::MAX)
    }

    fn indexes(&self, name: &str) -> Result<Vec<u64>, Refusal> {
        Ok(self.page(name, None)?.changes.iter().map(|(position, _)| position.index.0).collect())
    }
}

#[test]
fn only_commands_that_reach_the_state_machine_are_changes() {
    let mut replica = Replica::new();
    replica.create("feed", 100).expect("created");
    let propose = |session| SessionCall::Propose { session: SessionId(session), series: 1, responded_to: 0 };
    replica.apply(|chunk| {
        let register = SessionCall::Register { sessions_max: 8, history: 0 };
        chunk.push_session_with(register, 0, 0, |_| ()).expect("fits");
        for call in [propose(2), propose(2), propose(99)] {
            chunk.push_session_with(call, 0, 8, |out| out.extend_from_slice(&[7; 8])).expect("fits");
        }
        chunk.push(EntryKind::Empty, 0, b"");
    });
    assert_eq!(replica.indexes("feed"), Ok(vec![3]));
}

#[test]
fn a_cursor_expires_one_byte_past_its_bound_and_spares_the_others() {
    let mut replica = Replica::new();
    replica.create("short", 3).expect("created");
    replica.create("long", 9).expect("created");
    replica.commands(0..3);
    assert_eq!(replica.indexes("short"), Ok(vec![3, 4, 5]));
    replica.update("short", Update::Create { lag_bytes_max: 3 * COMMAND_BYTES - 1 }).expect("updated");
    let gap = Refusal::Gap { after: at(1), resume: None };
    assert_eq!(replica.indexes("short"), Err(gap));
    assert_eq!(replica.update("short", Update::Ack(at(5))), Err(gap));
    assert!(replica.create("short", 9).expect("exists").expired);
    assert_eq!(replica.indexes("long"), Ok(vec![3, 4, 5]));
    replica.commands(0..7);
    assert!(replica.machine.sessions().len() < 64, "expired cursors retain nothing");
}

#[test]
fn acknowledgements_only_advance_and_stay_within_the_stream() {
    let mut replica = Replica::new();
    replica.create("feed", 9).expect("created");
    replica.commands(0..3);
    assert_eq!(replica.update("feed", Update::Ack(at(3))).map(|c| (c.position, c.lag_changes)), Ok((at(3), 1)));
    assert_eq!(replica.update("feed", Update::Ack(at(2))).map(|c| c.position), Ok(at(3)));
    assert_eq!(replica.update("feed", Update::Ack(at(50))), Err(Refusal::Ahead));
    assert_eq!(replica.update("other", Update::Ack(at(3))), Err(Refusal::Unknown));
    assert_eq!(replica.page("feed", Some(at(2))), Err(Refusal::Gap { after: at(2), resume: Some(at(3)) }));
    assert_eq!(replica.indexes("feed"), Ok(vec![4]));
}

#[test]
fn the_number_of_cursors_is_bounded_and_the_last_takes_the_table_with_it() {
    let mut replica = Replica::new();
    let names: Vec<String> = (0..CURSORS_MAX).map(|n| n.to_string()).collect();
    names.iter().for_each(|name| drop(replica.create(name, 1).expect("created")));
    assert_eq!(replica.create("more", 1), Err(Refusal::TooMany));
    replica.create("0", 2).expect("an existing one is updated");
    names.iter().for_each(|name| drop(replica.update(name, Update::Delete).expect("deleted")));
    assert_eq!(replica.update("0", Update::Delete), Err(Refusal::Unknown));
    assert!(replica.machine.cursors().is_none() && replica.machine.sessions().is_empty());
}

#[test]
fn a_page_is_bounded_and_the_next_continues_it() {
    let mut replica = Replica::new();
    replica.create("feed", 10_000).expect("created");
    replica.commands(0..5000);
    let first = replica.page("feed", None).expect("a page");
    assert_eq!((first.changes.len(), first.at_end), (PAGE_CHANGES_MAX, false));
    let second = replica.page("feed", Some(first.next)).expect("a page");
    assert_eq!((second.changes.len(), second.next, second.at_end), (5000 - PAGE_CHANGES_MAX, at(5001), true));
}

#[test]
fn a_restored_table_equals_the_saved_one_and_an_import_adds_an_epoch() {
    let (mut replica, mut restored) = (Replica::new(), Replica::new());
    replica.create("feed", 9).expect("created");
    replica.commands(0..2);
    restored.machine.restore_sessions(&replica.machine.sessions()).expect("valid");
    assert_eq!(restored.page("feed", None), replica.page("feed", None));
    assert!(imported_tables(replica.machine.sessions(), EPOCH, Index(3)).is_err());
    let imported = imported_tables(replica.machine.sessions(), GroupEpoch(4), Index(3)).expect("valid");
    restored.machine.restore_sessions(&imported).expect("valid");
    let changes = restored.page("feed", Some(at(70))).expect("a page").changes;
    assert_eq!(changes, [(StreamPosition::new(GroupEpoch(4), Index(3)), ChangeKind::NewEpoch)]);
}

#[test]
fn the_fixture_is_read_and_written_unchanged_and_no_mutation_of_it_panics() {
    let (sessions, cursors) = split_tables(FIXTURE).expect("valid");
    let kinds: Vec<_> = cursors.as_ref().expect("cursors").read("feed", None, 9).expect("a page").changes;
    let split = ChangeKind::Split { child: GroupId(9), argument: "arg".into() };
    let expected = [(at(6), ChangeKind::Command("abc".into())), (at(7), split)];
    assert_eq!((&kinds[..2], &kinds[2].1), (&expected[..], &ChangeKind::NewEpoch));
    assert_eq!(join_tables(sessions.to_vec(), cursors.as_ref()), FIXTURE);
    for at in 0..FIXTURE.len() {
        let _ = check_tables(&FIXTURE[..at]);
        for bit in 0..8 {
            let mut bytes = FIXTURE.to_vec();
            bytes[at] ^= 1 << bit;
            let _ = check_tables(&bytes);
        }
    }
}

#[test]
fn messages_survive_the_wire_and_invalid_requests_do_not() {
    let read = Read { after: Some(at(4)), changes_max: 7, wait: std::time::Duration::from_secs(2) };
    for request in [Request::List, Request::Read("a".into(), read), Request::Update("a".into(), Update::Ack(at(3)))] {
        assert_eq!(Request::decode(&request.encode(GroupId(5))), Some((GroupId(5), request)));
    }
    let too_large = Update::Create { lag_bytes_max: LAG_BYTES_LIMIT + 1 };
    for request in [Request::Update("a b".into(), Update::Delete), Request::Update("a".into(), too_large)] {
        assert_eq!(Request::decode(&request.encode(GroupId(5))), None);
    }
    let gap = Response::Refused(Refusal::Gap { after: at(0), resume: Some(at(2)) });
    assert_eq!(Response::decode(gap.clone().encode()), Some(gap));
}

#[test]
fn a_split_is_delivered_at_its_index_once_it_has_ended_and_only_if_accepted() {
    for accepted in [true, false] {
        let mut replica = Replica::new();
        replica.create("feed", 9).expect("created");
        replica.commands([0]);
        let index = replica.begin_split(5, accepted);
        replica.commands([1]);
        assert_eq!(replica.indexes("feed"), Ok(vec![2]));
        let expected = Ok(if accepted { vec![2, 3, 4] } else { vec![2, 4] });

        let mut restored = Replica::new();
        restored.machine.restore_sessions(&replica.machine.sessions()).expect("valid");
        assert_eq!(restored.indexes("feed"), expected, "a snapshot does not wait for the second entry");

        replica.end_split(index, accepted);
        assert_eq!(replica.indexes("feed"), expected);
        let children = replica.update("feed", Update::Ack(at(4))).expect("acknowledged").children;
        assert_eq!(children, Vec::from_iter(accepted.then_some(GroupId(5))));
    }
}

#[test]
fn a_membership_change_ends_a_split_that_has_no_second_entry() {
    let mut replica = Replica::new();
    replica.create("feed", 9).expect("created");
    replica.begin_split(5, true);
    replica.commands([1]);
    assert_eq!(replica.indexes("feed"), Ok(vec![]));
    replica.apply(|chunk| chunk.push(EntryKind::Config, 0, b"change"));
    assert_eq!(replica.indexes("feed"), Ok(vec![2, 3]));
}

#[test]
fn a_child_inherits_each_cursor_at_the_split_without_the_backlog() {
    let (mut parent, mut child) = (Replica::new(), Replica::new());
    parent.create("expired", 1).expect("created");
    parent.create("feed", 9).expect("created");
    parent.commands(0..3);
    child.last = parent.last.next();
    child.machine.restore_sessions(&parent.machine.cursors().expect("cursors").for_child(child.last)).expect("valid");
    child.commands([9]);
    assert_eq!(child.indexes("feed"), Ok(vec![7]));
    assert_eq!(child.indexes("expired"), Err(Refusal::Gap { after: at(6), resume: None }));
}

fn create_once(fence: StreamPosition, is_retry: bool) -> Update {
    Update::CreateOnce { lag_bytes_max: 9 * COMMAND_BYTES, fence, is_retry }
}

#[test]
fn updates_of_an_earlier_generation_change_nothing_also_after_a_snapshot() {
    let (mut first, mut replica) = (Replica::new(), Replica::new());
    let old = first.create("feed", 9).expect("created").generation;
    first.update("feed", Update::DeleteGeneration(old)).expect("deleted");
    let new = first.update("feed", create_once(StreamPosition::default(), false)).expect("created").generation;
    assert_eq!((old, new), (StreamPosition::default(), at(3)));
    first.commands([0]);
    replica.machine.restore_sessions(&first.machine.sessions()).expect("valid");
    replica.last = first.last;
    for update in [Update::DeleteGeneration(old), Update::AckGeneration { generation: old, through: at(4) }] {
        assert_eq!(replica.update("feed", update), Err(Refusal::Stale));
    }
    assert_eq!(replica.indexes("feed"), Ok(vec![4]));
    replica.update("feed", Update::DeleteGeneration(new)).expect("deleted");
    assert!(replica.machine.sessions().is_empty());
}

#[test]
fn a_retried_creation_fences_its_first_attempt_until_an_import() {
    let (mut first, mut replica, zero) = (Replica::new(), Replica::new(), StreamPosition::default());
    first.update("feed", create_once(zero, true)).expect("created");
    first.update("feed", Update::Delete).expect("deleted");
    let section = first.machine.sessions();
    replica.machine.restore_sessions(&section).expect("valid");
    replica.last = first.last;
    assert_eq!(replica.update("feed", create_once(zero, false)), Err(Refusal::Stale));
    assert_eq!(replica.machine.cursors().expect("a fence").for_child(Index(9)), []);
    assert_eq!(imported_tables(section, GroupEpoch(2), Index(2)).expect("valid"), []);
    replica.update("feed", create_once(at(1), false)).expect("created");
}

#[test]
fn the_fixture_with_a_generation_and_a_fence_is_read_and_written_unchanged() {
    let fixture = include_bytes!("../../corpus/cursors/generations");
    let cursors = split_tables(fixture).expect("valid").1.expect("cursors");
    assert_eq!((cursors.list()[0].generation, cursors.fence()), (at(3), at(2)));
    assert_eq!(join_tables(Vec::new(), Some(&cursors)), fixture);
}

#[test]
fn an_expiry_is_void_once_the_cursor_has_moved() {
    let mut table = Table::new(EPOCH);
    table.update(Index(1), "feed", Update::Create { lag_bytes_max: 1 << 20 }).expect("created");
    [2, 3].into_iter().for_each(|index| table.push_command(Index(index), Bytes::new()));
    table.update(Index(4), "feed", Update::Ack(at(2))).expect("acknowledged");
    let mut expire = |position| table.update(Index(5), "feed", Update::Expire(at(position))).expect("exists").expired;
    assert_eq!([expire(1), expire(2)], [false, true]);
}

#[test]
fn the_entries_of_feature_levels_2_and_4_are_read_and_written_unchanged() {
    let create = Update::CreateOnce { lag_bytes_max: 9, fence: at(2), is_retry: true };
    let ack = Update::AckGeneration { generation: at(2), through: at(4) };
    let fixtures: [(_, &[u8]); 4] = [
        (create, b"\x08\x06\x12\x01a\x20\x09\x28\x01\x42\x04\x08\x01\x10\x02\x48\x01"),
        (ack, b"\x08\x02\x12\x01a\x1a\x04\x08\x01\x10\x04\x28\x01\x42\x04\x08\x01\x10\x02"),
        (Update::Expire(at(2)), b"\x08\x08\x12\x01a\x28\x01\x42\x04\x08\x01\x10\x02"),
        (Update::DeleteGeneration(at(2)), b"\x08\x07\x12\x01a\x28\x01\x42\x04\x08\x01\x10\x02"),
    ];
    for (update, bytes) in fixtures {
        assert_eq!(encode_entry(EPOCH, "a", update), bytes);
        assert_eq!(wire::decode_entry(bytes), Some((EPOCH, "a".to_owned(), update)));
    }
}

#[test]
fn remains_vouch_only_for_the_live_cursors_of_a_final_state() {
    let mut replica = Replica::new();
    replica.create("expired", 1).expect("created");
    replica.create("done", 9).expect("created");
    replica.create("behind", 9).expect("created");
    let index = replica.begin_split(5, true);
    replica.end_split(index, true);
    replica.commands([0]);
    replica.update("done", Update::Ack(at(6))).expect("acknowledged");
    // Build the remains without the lineage, as after a restart below feature level 2.
    let cursors = replica.machine.cursors();
    let remains = |is_final| Remains::new(&Lineage::default(), cursors.as_ref(), replica.last, is_final);
    let consumed = |is_final| ["expired", "done", "behind"].map(|name| remains(is_final).is_consumed(name));
    assert_eq!((consumed(true), consumed(false)), ([false, true, false], [false; 3]));
    assert_eq!(Vec::from_iter(remains(false).children()), [GroupId(5)]);

    let mut merged = remains(false);
    merged.merge_from(remains(true));
    assert_eq!(merged, remains(true));
    merged.merge_from(Remains::new(&Lineage::default(), cursors.as_ref(), replica.last.next(), false));
    assert!(!merged.is_consumed("done"), "a longer log may have more changes");
}
