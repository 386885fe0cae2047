//! Proposals that a follower forwards, and that are lost, delayed or accepted under a stable leader.

use crate::disk_list::DiskList;
use crate::fixtures::has_entries;
use crate::fixtures::{request_change, submit};
use crate::single_host::MILLI;
use crate::three_hosts::{Frame, ThreeHosts};
use longboat_engine::GroupShared;
use longboat_io::Clock;
use longboat_raft::{Body, ConfigChange, HostId, Member, ReplicaId, Term, Time};
use longboat_rsm::{OnDisk, Pending, RequestError};
use longboat_transport::wire::{self, FrameBuilder};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const ELECTION_MS: u64 = 100;
/// The timeout of a request, far longer than any test runs.
const DEADLINE_MS: u64 = 60_000;

fn is_forward(body: &Body) -> bool {
    matches!(body, Body::Forward(_))
}

fn is_question(body: &Body) -> bool {
    matches!(body, Body::CloseForwards { .. })
}

fn is_answer(body: &Body) -> bool {
    matches!(body, Body::ForwardsClosed { .. })
}

/// Three hosts with a leader, and the follower that forwards.
struct Forwarding {
    three: ThreeHosts,
    follower: u64,
}

impl Forwarding {
    fn new() -> Self {
        let mut three = ThreeHosts::voters();
        let leader = three.leader();
        Self { three, follower: 1 + leader % 3 }
    }

    fn shared(&mut self) -> Arc<GroupShared> {
        Arc::clone(&self.three.one(self.follower).shared)
    }

    fn term(&mut self) -> (Term, ReplicaId) {
        self.shared().leader().unwrap()
    }

    fn deadline(&self) -> Time {
        self.three.clock.now().plus_nanos(DEADLINE_MS * MILLI)
    }

    /// Proposes at the follower.
    fn propose(&mut self, value: u64) -> Pending<usize> {
        submit::<OnDisk<DiskList>>(&self.shared(), [value], self.deadline())
    }

    /// Holds back the frames with matching messages, and delivers all others.
    fn keep(&self, of: fn(&Body) -> bool) -> Arc<Mutex<Vec<Frame>>> {
        self.three.wires.hold(move |frame| frame.has(of))
    }

    /// Delivers the held frames, and stops holding frames back.
    fn let_go(&mut self, kept: &Mutex<Vec<Frame>>) {
        self.three.wires.open();
        kept.lock().drain(..).for_each(|frame| self.three.wires.inject(frame));
    }
}

/// Returns the outcome, or the request itself while it is pending.
fn end<T: std::fmt::Debug + Send + 'static>(pending: Pending<T>) -> Result<Result<T, RequestError>, Pending<T>> {
    pending.wait_timeout(Duration::ZERO)
}

/// Rewrites the `ForwardsClosed` answers in a frame to cover every command's sequence number, since each start of a
/// replica numbers its commands from a random value.
fn of_all_commands(frame: &Frame) -> Frame {
    let mut builder = FrameBuilder::new();
    for incoming in wire::messages(frame.bytes.clone()) {
        let wire::Incoming { group, history, mut message } = incoming.unwrap();
        if let Body::ForwardsClosed { forwards, .. } = &mut message.body {
            forwards.commands = 1 << 63;
        }
        builder.push(group, history, &message);
    }
    Frame { bytes: builder.finish().concat().into(), ..frame.clone() }
}

#[test]
fn a_lost_proposal_ends_although_its_leader_stays() {
    let mut setup = Forwarding::new();
    let before = setup.term();
    let kept = setup.keep(is_forward);
    let pending = setup.propose(7);
    setup.three.pass(ELECTION_MS / 2);
    let pending = end(pending).expect_err("an answer may come yet");
    setup.three.pass(2 * ELECTION_MS);
    assert_eq!(end(pending).expect("an election timeout has passed"), Err(RequestError::Dropped));
    assert_eq!((setup.term(), kept.lock().len()), (before, 1));
    // The delayed frame arrives.
    setup.let_go(&kept);
    setup.three.pass(ELECTION_MS);
    for host in 1..=3 {
        assert_eq!(setup.three.values(host), [], "it was said not to have been applied");
    }
    let again = setup.propose(8);
    setup.three.pass(ELECTION_MS);
    assert_eq!(end(again).expect("the leader hears again"), Ok(1));
    setup.three.check();
}

#[test]
fn a_proposal_that_is_in_the_log_stays_open_until_it_is_applied() {
    let mut setup = Forwarding::new();
    let before = setup.term();
    let asked = Arc::<AtomicUsize>::default();
    let counts = Arc::clone(&asked);
    // Only the leader's heartbeats are delivered, not its entries.
    setup.three.wires.filter(move |frame| {
        counts.fetch_add(usize::from(frame.has(is_question)), Ordering::Relaxed);
        (!frame.has(has_entries)).then_some(frame)
    });
    let pending = setup.propose(7);
    setup.three.pass(5 * ELECTION_MS);
    let pending = end(pending).expect_err("it is in the leader's log");
    assert_eq!(asked.load(Ordering::Relaxed), 1, "one answer is enough");
    setup.three.wires.open();
    setup.three.pass(2 * ELECTION_MS);
    assert_eq!(end(pending).expect("the followers hear again"), Ok(1));
    assert_eq!(setup.term(), before);
    setup.three.check();
}

#[test]
fn an_answer_to_an_earlier_incarnation_ends_nothing() {
    let mut setup = Forwarding::new();
    let before = setup.term();
    // The proposal is lost, and the answer is in flight when the host crashes.
    let lost = setup.keep(is_forward);
    let first = setup.propose(7);
    setup.three.pass(ELECTION_MS / 2);
    assert_eq!(lost.lock().len(), 1);
    let answers = setup.keep(is_answer);
    setup.three.pass(2 * ELECTION_MS);
    assert!(!answers.lock().is_empty());
    setup.three.restart(setup.follower, |storage| storage);
    drop(first);
    setup.three.wires.open();
    setup.three.until("the previous leader", |three| three.one(before.1.0).shared.leader() == Some(before));
    setup.three.pass(2 * ELECTION_MS);
    assert_eq!(setup.term(), before);
    // The new incarnation's first proposal is in the leader's log, and its sequence number may be in the range that the
    // old answer covers.
    setup.three.wires.filter(|frame| (!frame.has(has_entries)).then_some(frame));
    let second = setup.propose(8);
    setup.three.pass(5);
    answers.lock().drain(..).for_each(|frame| setup.three.wires.inject(of_all_commands(&frame)));
    setup.three.pass(5);
    let second = end(second).expect_err("it is in the leader's log");
    setup.three.wires.open();
    setup.three.pass(2 * ELECTION_MS);
    assert_eq!(end(second).expect("the followers hear again"), Ok(1));
}

/// Seed 2077 of the simulator: a replica restarted twice while its clock stood still after being set back.
#[test]
fn a_proposal_of_an_earlier_incarnation_completes_nothing_if_the_clock_stands_still() {
    let mut setup = Forwarding::new();
    let (follower, before, at) = (setup.follower, setup.term(), setup.three.clock.now());
    let again = |setup: &mut Forwarding| {
        setup.three.restart_replica_at(follower, at);
        setup.three.until("the previous leader", |three| three.one(follower).shared.leader() == Some(before));
    };
    again(&mut setup);
    let appends = setup.keep(has_entries);
    drop(setup.propose(7));
    setup.three.pass(5);
    assert!(!appends.lock().is_empty(), "the leader has it");
    again(&mut setup);
    // The second incarnation's first proposal is lost. The first incarnation's proposal then arrives with the log.
    let _lost = setup.keep(is_forward);
    let second = setup.propose(8);
    setup.three.until("the first incarnation's value", |three| three.values(follower) == [7]);
    setup.three.pass(3 * ELECTION_MS);
    assert_eq!(setup.term(), before);
    assert_eq!(end(second).expect("its leader was asked"), Err(RequestError::Dropped));
    assert_eq!(setup.three.values(follower), [7]);
}

#[test]
fn a_proposal_that_did_not_leave_ends_at_once() {
    let mut setup = Forwarding::new();
    setup.three.wires.says_what_is_lost(true);
    let _kept = setup.keep(is_forward);
    let pending = setup.propose(7);
    setup.three.pass(3);
    assert_eq!(end(pending).expect("it is known not to have left"), Err(RequestError::Dropped));
    setup.three.wires.open();
    setup.three.pass(2 * ELECTION_MS);
    assert_eq!(setup.three.values(setup.follower), []);
}

#[test]
fn proposals_of_a_deposed_leader_resolve_at_the_next_leaders_first_entry() {
    let mut setup = Forwarding::new();
    let (before, old) = (setup.term(), setup.term().1.0);
    setup.follower = old;
    setup.three.wires.isolate(old);
    let mut pending = Vec::new();
    for value in 0..3 {
        pending.push(setup.propose(value));
        setup.three.pass(2);
    }
    setup.three.pass(5 * ELECTION_MS);
    setup.three.wires.open();
    let term = setup.three.leader();
    assert!(setup.term().0 > before.0, "{term} leads");
    setup.three.pass(2 * ELECTION_MS);
    for pending in pending {
        assert_eq!(end(pending).expect("its place is passed, or never reached"), Err(RequestError::Dropped));
    }
}

#[test]
fn a_lost_change_ends_although_its_leader_stays() {
    let mut setup = Forwarding::new();
    let before = setup.term();
    let kept = setup.keep(is_forward);
    let change = || ConfigChange::add_learner(ReplicaId(4), Member { host: HostId(4), ..Member::default() });
    let (deadline, shared) = (setup.deadline(), setup.shared());
    let pending = request_change(&shared, change(), deadline);
    setup.three.pass(3 * ELECTION_MS);
    assert_eq!(end(pending).expect("an election timeout has passed").unwrap_err(), RequestError::Dropped);
    setup.let_go(&kept);
    setup.three.pass(ELECTION_MS);
    assert_eq!(setup.term(), before);
    assert!(!shared.membership().contains(ReplicaId(4)));
    let again = request_change(&shared, change(), deadline);
    setup.three.pass(ELECTION_MS);
    assert!(end(again).expect("the leader hears again").expect("made").membership.contains(ReplicaId(4)));
}

#[test]
fn no_query_is_sent_while_completions_arrive_in_time() {
    let mut setup = Forwarding::new();
    let kept = setup.keep(is_question);
    let mut open: Vec<Pending<usize>> = Vec::new();
    for value in 0..20 * ELECTION_MS {
        open.push(setup.propose(value));
        setup.three.pass(1);
        open = open.into_iter().filter_map(|pending| end(pending).err()).collect();
        assert!(open.len() < 50, "{} are open", open.len());
    }
    assert_eq!(kept.lock().len(), 0);
}

#[test]
fn lost_query_or_response_is_retried() {
    for lost in [is_question as fn(&Body) -> bool, is_answer] {
        let mut setup = Forwarding::new();
        let forwards = setup.keep(is_forward);
        let pending = setup.propose(7);
        setup.three.pass(ELECTION_MS / 2);
        assert_eq!(forwards.lock().len(), 1);
        let kept = setup.keep(lost);
        setup.three.pass(5 * ELECTION_MS);
        let pending = end(pending).expect_err("nothing is known of it");
        let asked = kept.lock().len();
        assert!((3..=5).contains(&asked), "asked {asked} times in about five election timeouts");
        setup.three.wires.open();
        setup.three.pass(2 * ELECTION_MS);
        assert_eq!(end(pending).expect("answered"), Err(RequestError::Dropped));
    }
}

/// Loses the forward of value 1 and delivers the forwards of `later`, then crashes the leader. Returns the outcome of
/// value 1 and the group's values.
fn lose_a_forward_then_the_leader(later: &[u64]) -> (Result<usize, RequestError>, Vec<u64>) {
    let mut setup = Forwarding::new();
    let (leader, lost) = (setup.three.leader(), setup.keep(is_forward));
    let first = setup.propose(1);
    setup.three.until("the forward", |_| !lost.lock().is_empty());
    setup.three.wires.open();
    for &value in later {
        drop(setup.propose(value));
        setup.three.until("the later value", |three| three.values(setup.follower).contains(&value));
    }
    setup.three.kill(leader);
    setup.three.pass(10 * ELECTION_MS);
    (end(first).expect("a later term has committed"), setup.three.values(setup.follower))
}

#[test]
fn a_lost_proposal_goes_to_the_next_leader_unless_a_later_one_has_overtaken_it() {
    assert_eq!(lose_a_forward_then_the_leader(&[]), (Ok(1), vec![1]));
    assert_eq!(lose_a_forward_then_the_leader(&[2, 3]), (Err(RequestError::Dropped), vec![2, 3]));
}
