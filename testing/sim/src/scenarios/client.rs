//! A client on a host without replicas, under lost replies, stale hints and random faults.
//!
//! The oracle checks every result: no command is applied twice, none is applied after the client has said that it will
//! not be, and reads and writes are linearizable.

use super::calls::poll;
use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::env::host::Role;
use crate::env::network::NetworkFaults;
use crate::faults::gray::GrayFault;
use crate::machines::in_memory::{Add, Ledger, Seen};
use crate::machines::watched::Watched;
use crate::swarm::Swarm;
use bytes::BytesMut;
use longboat_cluster::client::message::{Action, Cause, Failure, InSession, Reply, Request};
use longboat_cluster::client::{Client, ClientError, ClientErrorKind, Clients, PendingRequest};
use longboat_engine::calls::Service;
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Rng, SessionCall, SessionId};
use longboat_rsm::{Codec, CodecError, Payload, RequestError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const OUTSIDE: HostId = HostId(4);
const NAME: &str = "ledger";
const TIMEOUT: Duration = Duration::from_secs(20);

impl Codec for Seen {
    fn encode(&self, out: &mut BytesMut) {
        self.count.encode(out);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        u64::decode(payload).map(|count| Self { count })
    }
}

/// A cluster, and a client on [`OUTSIDE`].
struct Scene {
    cluster: Cluster,
    client: Client<Ledger>,
    serial: u64,
}

/// A request in flight, and the length of the list when it began.
enum Open {
    Write { group: GroupId, serial: u64, floor: u64, pending: PendingRequest<u64> },
    Read { group: GroupId, floor: u64, pending: PendingRequest<Seen> },
}

fn serve(cluster: &Cluster, host: HostId) -> Client<Ledger> {
    let node = &cluster.world.hosts[host.0 as usize - 1].incarnation.as_ref().expect("the host runs").node;
    let clients = Clients::start(node.rpc());
    clients.client::<Ledger, Watched>(NAME).expect("a valid name")
}

impl Scene {
    /// Without `streams`, the network carries whole frames and can lose them.
    fn start(seed: u64, groups: u64, streams: bool) -> Self {
        Self::start_with(seed, groups, streams, |_| {})
    }

    fn start_with(seed: u64, groups: u64, streams: bool, change: impl Fn(&mut Swarm)) -> Self {
        let mut cluster = Cluster::start(seed, groups, |swarm| {
            swarm.hosts = OUTSIDE.0;
            swarm.streams = swarm.streams.filter(|_| streams);
            swarm.network.latency_nanos = 10 * MILLI;
            change(swarm);
        });
        cluster.pass(SECOND);
        let client = (1..=OUTSIDE.0).map(|host| serve(&cluster, HostId(host))).collect::<Vec<_>>().remove(3);
        // Start far above the serial numbers of the simulator's own clients.
        let mut scene = Self { cluster, client, serial: 1 << 40 };
        // The first reply names the leader, which the second request then uses.
        (0..2).for_each(|_| assert_eq!(scene.write(true), Ok(())));
        scene
    }

    fn begin_write(&mut self, group: GroupId, in_session: bool, timeout: Duration) -> Open {
        self.serial += 1;
        let (serial, oracle) = (self.serial, &self.cluster.world.around.oracle);
        let client = if in_session { self.client.clone() } else { self.client.without_sessions() };
        let floor = oracle.write_begins(group, serial, None);
        Open::Write { group, serial, floor, pending: client.propose(group, &Add { serial, padding: 0 }, timeout) }
    }

    fn begin_read(&self, group: GroupId, timeout: Duration) -> Open {
        let floor = self.cluster.world.around.oracle.read_begins(group);
        Open::Read { group, floor, pending: self.client.read(group, &(), timeout) }
    }

    /// Polls a request, and reports it to the oracle once it has finished.
    fn check(&self, open: &mut Open) -> Poll<Result<(), ClientError>> {
        let oracle = &self.cluster.world.around.oracle;
        match open {
            Open::Write { group, serial, floor, pending } => poll(pending).map(|outcome| {
                if outcome.as_ref().is_err_and(|error| !error.may_have_applied) {
                    oracle.write_refused(*group, *serial, &RequestError::Dropped);
                }
                outcome.map(|position| oracle.write_done(*group, *serial, position, *floor))
            }),
            Open::Read { group, floor, pending } => {
                poll(pending).map_ok(|seen| oracle.read_done(*group, seen.count, *floor))
            }
        }
    }

    fn complete(&mut self, mut open: Open) -> Result<(), ClientError> {
        let deadline = self.cluster.deadline();
        loop {
            if let Poll::Ready(outcome) = self.check(&mut open) {
                return outcome;
            }
            assert!(self.cluster.world.now() < deadline, "a request outlived its deadline");
            self.cluster.pass(MILLI);
        }
    }

    fn write(&mut self, in_session: bool) -> Result<(), ClientError> {
        let open = self.begin_write(GROUP, in_session, TIMEOUT);
        self.complete(open)
    }

    /// Writes to and reads each group in turn for `nanos`. Returns the longest latency, in milliseconds.
    fn slowest_request(&mut self, nanos: u64) -> u64 {
        let (until, mut slowest) = (self.cluster.world.now().plus_nanos(nanos), 0);
        for (group, writes) in self.cluster.groups().into_iter().flat_map(|g| [(g, true), (g, false)]).cycle() {
            let begun = self.cluster.world.now();
            if begun >= until {
                break;
            }
            let open = if writes { self.begin_write(group, true, TIMEOUT) } else { self.begin_read(group, TIMEOUT) };
            assert_eq!(self.complete(open), Ok(()));
            slowest = slowest.max(self.cluster.world.now().nanos_since(begun) / MILLI);
            self.cluster.pass(50 * MILLI);
        }
        slowest
    }

    fn length(&mut self) -> u64 {
        self.cluster.block_on(self.client.read(GROUP, &(), TIMEOUT)).expect("the group is available").count
    }

    fn finish(self, measurements: &[(&str, u64, u64)]) {
        drop(self.client);
        self.cluster.pass_and_finish(measurements);
    }
}

impl Cluster {
    /// Lets late attempts reach the log before the run ends.
    fn pass_and_finish(mut self, measurements: &[(&str, u64, u64)]) {
        self.pass(5 * SECOND);
        self.finish(measurements);
    }
}

/// In a session, another host returns the cached output. Without a session, the outcome is reported as unknown.
pub fn a_command_whose_reply_is_lost_is_applied_once() {
    for (in_session, streams) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut scene = Scene::start(1, 1, streams);
        let before = scene.length();
        scene.cluster.world.around.network.set_cut(LEADER, OUTSIDE, true);
        let begun = scene.cluster.world.now();
        let outcome = scene.write(in_session).map_err(|error| (error.kind, error.may_have_applied));
        assert!(scene.cluster.world.now().nanos_since(begun) >= SECOND, "the first reply was not lost");
        let is_unknown = matches!(outcome, Err((ClientErrorKind::Timeout | ClientErrorKind::Interrupted, true)));
        assert!(if in_session { outcome.is_ok() } else { is_unknown }, "{outcome:?}");
        assert_eq!(scene.length(), before + 1);
        scene.finish(&[]);
    }
}

/// The command cannot be repeated, but its caller need not wait for the timeout to learn that the outcome is unknown.
pub fn a_command_without_a_session_is_interrupted_when_its_host_goes_silent() {
    for (fault, from) in [
        (GrayFault::Paused(LEADER), OUTSIDE),
        (GrayFault::Cut(LEADER, OUTSIDE), OUTSIDE),
        // The local replica forwards the command.
        (GrayFault::Paused(LEADER), HostId(2)),
    ] {
        let mut scene = Scene::start(1, 1, true);
        scene.client = serve(&scene.cluster, from);
        scene.length();
        scene.cluster.world.inject(fault, 30 * SECOND);
        let begun = scene.cluster.world.now();
        let outcome = scene.write(false).map_err(|error| (error.kind, error.may_have_applied));
        let wait_ms = scene.cluster.world.now().nanos_since(begun) / MILLI;
        // A replica can tell that a forwarded command was lost, and then it is sent again.
        let is_repeated = from != OUTSIDE && outcome.is_ok();
        assert!(is_repeated || outcome == Err((ClientErrorKind::Interrupted, true)), "{fault:?}: {outcome:?}");
        assert_eq!(scene.write(false), Ok(()), "{fault:?}");
        scene.cluster.pass(30 * SECOND);
        scene.finish(&[("wait in ms", wait_ms, if from == OUTSIDE { 1300 } else { 3000 })]);
    }
}

/// The client's host is cut from the leader's host, in one direction or both. Both hosts reach a third host. The client
/// finds the route through the third host once, keeps that route, and returns to the leader after the cut. The scenario
/// runs with and without a replica on the client's host.
pub fn a_client_that_is_cut_from_the_leader_stays_on_the_working_route() {
    for (from, both_ways) in [(OUTSIDE, true), (OUTSIDE, false), (HostId(2), true), (HostId(2), false)] {
        let mut scene = Scene::start(1, 2, false);
        scene.client = serve(&scene.cluster, from);
        let direct = scene.slowest_request(SECOND);
        scene.cluster.world.around.network.set_cut(from, LEADER, true);
        scene.cluster.world.around.network.set_cut(LEADER, from, both_ways);
        let (first, later) = (scene.slowest_request(4 * SECOND), scene.slowest_request(20 * SECOND));
        scene.cluster.world.around.network.mend();
        scene.slowest_request(15 * SECOND);
        let healed = scene.slowest_request(SECOND);
        scene.finish(&[
            ("first stall in ms", first, 3500),
            ("slowest later request in ms", later, 200),
            ("slowest request after the cut in ms", healed, direct + 9),
        ]);
    }
}

/// The followers name the leader's host, which denies having a replica and names a follower.
pub fn stale_hints_do_not_form_a_cycle() {
    let mut scene = Scene::start(1, 1, true);
    let asked = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&asked);
    scene.cluster.calls(LEADER).serve(Service::Client, move |request| {
        count.fetch_add(1, Ordering::Relaxed);
        let failure = Failure { cause: Cause::NoReplica, may_have_applied: false, detail: String::new() };
        request.reply(Reply { history: History(1), leader: Some(HostId(2)), outcomes: [Err(failure)].into() }.encode());
    });
    (0..40).for_each(|n| assert_eq!(scene.write(n % 2 == 0), Ok(())));
    let asked = asked.load(Ordering::Relaxed);
    assert!(asked > 0, "the stale route was not used");
    scene.finish(&[("requests to the stale host", asked, 2)]);
}

/// The leader's host may still answer pings and probes, but the client does not wait for it.
pub fn a_client_leaves_a_paused_or_stalled_host() {
    let stuck = |role| GrayFault::StuckWorker(LEADER, role);
    // The longer limits include an election.
    for (fault, limit_ms) in [
        (GrayFault::Paused(LEADER), 2200),
        (stuck(Role::Poller), 2200),
        (stuck(Role::Step(0)), 2600),
        (stuck(Role::Apply(0)), 1100),
        (stuck(Role::Writer), 1100),
        (GrayFault::HungDisk(LEADER), 1100),
    ] {
        let mut scene = Scene::start(1, 4, true);
        scene.slowest_request(SECOND);
        scene.cluster.world.inject(fault, 12 * SECOND);
        let slowest = scene.slowest_request(8 * SECOND);
        scene.finish(&[(&format!("slowest request in ms under {fault:?}"), slowest, limit_ms)]);
    }
}

/// A leader that is cut off from its followers steps down only after two election timeouts. The client must move on to
/// the new leader sooner.
pub fn a_client_leaves_a_leader_without_a_quorum() {
    let mut scene = Scene::start_with(1, 1, true, |swarm| swarm.election_timeout_nanos = 3 * SECOND);
    scene.slowest_request(SECOND);
    [2, 3].into_iter().for_each(|host| scene.cluster.world.inject(GrayFault::Cut(LEADER, HostId(host)), 12 * SECOND));
    let slowest = scene.slowest_request(8 * SECOND);
    scene.finish(&[("slowest request in ms", slowest, 5500)]);
}

/// The group has no quorum for 8 s, while a call arrives every millisecond.
pub fn calls_that_keep_arriving_through_an_outage_wait_together() {
    const CALLS: u64 = 14_000;
    let (mut scene, mut open) = (Scene::start(1, 1, true), Vec::new());
    scene.cluster.world.around.network.listen_in();
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        scene.cluster.world.inject(GrayFault::Cut(HostId(one), HostId(other)), 8 * SECOND);
    }
    for call in 0..CALLS {
        open.push(if call % 2 == 0 {
            scene.begin_write(GROUP, true, TIMEOUT)
        } else {
            scene.begin_read(GROUP, TIMEOUT)
        });
        scene.cluster.pass(MILLI);
    }
    open.retain_mut(|call| scene.check(call).map(|outcome| assert_eq!(outcome, Ok(()))).is_pending());
    let unfinished = open.len() as u64;
    open.into_iter().for_each(|call| assert_eq!(scene.complete(call), Ok(())));
    let sent = scene.cluster.world.around.network.overheard().into_iter().filter(|it| it.from == OUTSIDE);
    let requests: usize = sent.map(|it| it.frame.windows(NAME.len()).filter(|it| *it == NAME.as_bytes()).count()).sum();
    scene.finish(&[
        ("requests per 100 calls", 100 * requests as u64 / CALLS, 125),
        ("unfinished calls", unfinished, 100),
    ]);
}

/// A write takes 400 ms of its 1 s. The client is cut off for 3 s, and 200 calls arrive each second.
pub fn calls_whose_timeout_is_a_few_round_trips_recover_from_an_outage() {
    let mut scene = Scene::start_with(1, 1, true, |swarm| {
        (swarm.network.latency_nanos, swarm.election_timeout_nanos) = (100 * MILLI, 3 * SECOND);
    });
    (1..=3).for_each(|host| scene.cluster.world.inject(GrayFault::Cut(OUTSIDE, HostId(host)), 3 * SECOND));
    let calls = Vec::from_iter((0..15 * 200).map(|_| {
        scene.cluster.pass(5 * MILLI);
        scene.begin_write(GROUP, true, Duration::from_secs(1))
    }));
    let outcomes = Vec::from_iter(calls.into_iter().map(|call| scene.complete(call)));
    let last_failure_ms = 5 * outcomes.iter().rposition(Result::is_err).expect("the outage fails calls") as u64;
    scene.finish(&[("last failed call in ms", last_failure_ms, 7_500)]);
}

/// The calls that queued up during an outage need many round trips to drain, and a new call does not wait behind them.
pub fn a_new_call_passes_the_backlog_of_an_outage() {
    let mut scene = Scene::start(1, 1, true);
    (1..=3).for_each(|host| scene.cluster.world.inject(GrayFault::Cut(OUTSIDE, HostId(host)), 4 * SECOND));
    let mut backlog = Vec::new();
    for _ in 0..400 {
        backlog.extend((0..20).map(|_| scene.begin_read(GROUP, TIMEOUT)));
        scene.cluster.pass(10 * MILLI);
    }
    assert_eq!(scene.complete(backlog.swap_remove(1_000)), Ok(()));
    scene.length();
    backlog.retain_mut(|call| scene.check(call).map(|outcome| assert_eq!(outcome, Ok(()))).is_pending());
    let served_earlier = 8_000 - backlog.len() as u64;
    backlog.into_iter().for_each(|call| assert_eq!(scene.complete(call), Ok(())));
    scene.finish(&[("calls served before the new call", served_earlier, 4_000)]);
}

/// A burst of new calls needs more sessions than the group has, so some of them are queued. They must still not wait
/// behind the older backlog.
pub fn new_calls_that_must_retry_do_not_wait_for_the_backlog() {
    const BACKLOG: u64 = 12_000;
    let mut scene = Scene::start(1, 1, true);
    (1..=3).for_each(|host| scene.cluster.world.inject(GrayFault::Cut(OUTSIDE, HostId(host)), 4 * SECOND));
    let mut backlog = Vec::new();
    for _ in 0..400 {
        backlog.extend((0..BACKLOG / 400).map(|_| scene.begin_write(GROUP, true, TIMEOUT)));
        scene.cluster.pass(10 * MILLI);
    }
    assert_eq!(scene.complete(backlog.swap_remove(1_000)), Ok(()));
    let burst = Vec::from_iter((0..1_500).map(|_| scene.begin_write(GROUP, true, TIMEOUT)));
    burst.into_iter().for_each(|call| assert_eq!(scene.complete(call), Ok(())));
    backlog.retain_mut(|call| scene.check(call).map(|outcome| assert_eq!(outcome, Ok(()))).is_pending());
    let served_earlier = BACKLOG - backlog.len() as u64;
    backlog.into_iter().for_each(|call| assert_eq!(scene.complete(call), Ok(())));
    scene.finish(&[("calls served before the burst", served_earlier, BACKLOG / 2)]);
}

/// Two hosts die, so `lost` groups lose their quorum. They keep getting calls. After 5 s, [`GROUP`] loses its leader.
/// Returns how many of 1,000 writes to [`GROUP`] fail, and the longest wait of a write in milliseconds.
fn failover_beside_lost_groups(lost: u64) -> (u64, u64) {
    let mut scene = Scene::start_with(1, 1 + lost, true, |swarm| {
        (swarm.hosts, swarm.network.latency_nanos) = (6, MILLI);
        swarm.groups.iter_mut().skip(1).for_each(|(_, hosts)| *hosts = [2, 5, 6].map(HostId).to_vec());
    });
    [5, 6].into_iter().for_each(|host| scene.cluster.stop(HostId(host)));
    let (mut open, mut failed, mut longest_ms) = (Vec::new(), 0, 0);
    for step in 0..2_100 {
        let now = scene.cluster.world.now();
        if step == 500 {
            scene.cluster.stop(LEADER);
        }
        for group in (0..5).map(|call| GroupId(2 + (5 * step + call) % lost)) {
            drop(scene.begin_read(group, Duration::from_secs(10)));
            drop(scene.begin_write(group, true, Duration::from_secs(10)));
        }
        if (500..1_500).contains(&step) {
            open.push((scene.begin_write(GROUP, true, Duration::from_secs(5)), now));
        }
        open.retain_mut(|(call, begun)| {
            let Poll::Ready(outcome) = scene.check(call) else { return true };
            (failed, longest_ms) =
                (failed + u64::from(outcome.is_err()), longest_ms.max(now.nanos_since(*begun) / MILLI));
            false
        });
        if step >= 1_500 && open.is_empty() {
            break;
        }
        scene.cluster.pass(10 * MILLI);
    }
    (failed, longest_ms)
}

/// Calls queued for a group that has a new leader are not delayed by the client's probes of other groups that stay
/// unavailable.
pub fn a_failover_does_not_wait_for_groups_without_a_quorum() {
    let (failed, longest_ms) = failover_beside_lost_groups(600);
    assert!(failed == 0 && longest_ms < 3_000, "{failed} writes failed, and the longest took {longest_ms} ms");
}

/// Makes 40,000 reads, of which up to `in_flight` are unfinished. Returns the failures and the milliseconds for all.
fn burst(in_flight: usize) -> (u64, u64) {
    let (mut scene, mut open, mut left, mut failed) = (Scene::start(1, 1, true), Vec::new(), 40_000, 0);
    let begun = scene.cluster.world.now();
    while left > 0 || !open.is_empty() {
        let count = left.min(in_flight - open.len());
        open.extend((0..count).map(|_| scene.begin_read(GROUP, Duration::from_secs(5))));
        left -= count;
        scene.cluster.pass(10 * MILLI);
        open.retain_mut(|call| scene.check(call).map(|outcome| failed += u64::from(outcome.is_err())).is_pending());
    }
    (failed, scene.cluster.world.now().nanos_since(begun) / MILLI)
}

/// Queued calls use the full flow control window to their target host, so a burst is not much slower than paced calls.
pub fn a_burst_is_as_fast_as_calls_that_their_caller_paces() {
    let (paced, at_once) = (burst(2_000), burst(usize::MAX));
    assert!(at_once.0 == 0 && at_once.1 < 2 * paced.1, "(failures, ms) paced: {paced:?}, at once: {at_once:?}");
}

/// Most of the calls are queued behind the flow control window of the paused leader's host, and must be redirected to
/// the new leader.
pub fn a_burst_follows_a_new_leader() {
    let mut scene = Scene::start(1, 1, true);
    scene.cluster.world.inject(GrayFault::Paused(LEADER), 15 * SECOND);
    let calls = Vec::from_iter((0..12_000).map(|_| scene.begin_read(GROUP, Duration::from_secs(10))));
    let failed = calls.into_iter().filter_map(|call| scene.complete(call).err()).count();
    scene.cluster.pass(15 * SECOND);
    scene.finish(&[("failed calls", failed as u64, 0)]);
}

/// Another group of [`LEADER`] loses its quorum, and gets `per_s` writes a second. Returns how many of 1,000 calls to
/// [`GROUP`] fail, and the longest wait of a call in milliseconds.
fn calls_beside_a_lost_group(per_s: u64, in_session: bool) -> (u64, u64) {
    let mut scene = Scene::start_with(1, 2, true, |swarm| {
        (swarm.hosts, swarm.network.latency_nanos) = (6, MILLI);
        swarm.groups[1].1 = [1, 5, 6].map(HostId).to_vec();
    });
    for _ in 0..2 {
        let call = scene.begin_write(GroupId(2), in_session, TIMEOUT);
        assert_eq!(scene.complete(call), Ok(()));
    }
    [5, 6].into_iter().for_each(|host| scene.cluster.stop(HostId(host)));
    let (mut open, mut failed, mut longest_ms) = (Vec::new(), 0, 0);
    for step in 0..800 {
        let now = scene.cluster.world.now();
        (0..per_s / 100).for_each(|_| drop(scene.begin_write(GroupId(2), in_session, Duration::from_secs(10))));
        if step < 500 {
            open.push((scene.begin_read(GROUP, Duration::from_secs(2)), now));
            open.push((scene.begin_write(GROUP, in_session, Duration::from_secs(2)), now));
        }
        open.retain_mut(|(call, begun)| {
            let Poll::Ready(outcome) = scene.check(call) else { return true };
            (failed, longest_ms) =
                (failed + u64::from(outcome.is_err()), longest_ms.max(now.nanos_since(*begun) / MILLI));
            false
        });
        scene.cluster.pass(10 * MILLI);
    }
    (failed, longest_ms)
}

/// Attempts to reach a group without a quorum must not fill the flow control window that it shares with the other
/// groups on its host.
pub fn a_group_without_a_quorum_does_not_delay_the_others_of_its_host() {
    let loads = [(5_000, true), (5_000, false)];
    let results = loads.map(|(per_s, in_session)| calls_beside_a_lost_group(per_s, in_session));
    assert!(results.iter().all(|(failed, longest_ms)| *failed == 0 && *longest_ms < 500), "{results:?}");
}

/// Locating the group and registering a session take 600 ms, and a write takes 400 ms, so each of the timeouts is long
/// enough.
pub fn first_commands_that_have_time_to_finish_are_sent() {
    let failed = [2_000, 1_500, 1_300].map(|timeout_ms| {
        let mut scene = Scene::start_with(1, 2, true, |swarm| {
            (swarm.network.latency_nanos, swarm.election_timeout_nanos) = (100 * MILLI, 3 * SECOND);
        });
        let timeout = Duration::from_millis(timeout_ms);
        let calls = Vec::from_iter((0..50).map(|_| scene.begin_write(GroupId(2), true, timeout)));
        calls.into_iter().filter_map(|call| scene.complete(call).err()).count()
    });
    assert_eq!(failed, [0; 3]);
}

/// Calls with different timeouts share a queue.
pub fn each_queued_call_ends_at_its_own_deadline() {
    let mut scene = Scene::start(1, 1, true);
    (1..=3).for_each(|host| scene.cluster.world.inject(GrayFault::Cut(OUTSIDE, HostId(host)), 12 * SECOND));
    let (mut open, mut error_ms) = (Vec::new(), 0);
    for step in 0..1_100 {
        let now = scene.cluster.world.now();
        if step < 500 {
            let millis = [5_000, 300, 2_000][step % 3];
            open.extend(
                (0..4)
                    .map(|_| (scene.begin_read(GROUP, Duration::from_millis(millis)), now.plus_nanos(millis * MILLI))),
            );
        }
        open.retain_mut(|(call, deadline)| {
            let Poll::Ready(outcome) = scene.check(call) else { return true };
            assert_eq!(outcome.map_err(|error| error.kind), Err(ClientErrorKind::Timeout));
            error_ms = error_ms.max(now.0.abs_diff(deadline.0) / MILLI);
            false
        });
        scene.cluster.pass(10 * MILLI);
    }
    scene.finish(&[("unfinished calls", open.len() as u64, 0), ("largest error in ms", error_ms, 20)]);
}

/// A replica that is far behind answers the search first, and is local to another client. Neither client waits for that
/// replica.
pub fn a_lagging_replica_is_passed_over() {
    let (mut scene, group, lagging) = (Scene::start(1, 2, true), GroupId(2), HostId(2));
    scene.cluster.stop(lagging);
    (0..64).for_each(|_| _ = scene.cluster.write(&[group], MIB / 64));
    let network = &scene.cluster.world.around.network;
    network.set_bandwidth(LEADER, lagging, MIB / 32);
    [LEADER, HostId(3)].into_iter().for_each(|host| network.set_bandwidth(host, OUTSIDE, 4096));
    scene.cluster.restart(lagging);
    let (local, replica) = (serve(&scene.cluster, lagging), scene.cluster.replica(lagging, group));
    scene.cluster.wait("the replica knows its leader", |_| replica.leader().is_some());
    for client in [scene.client.clone(), local] {
        scene.client = client;
        let open = scene.begin_write(group, false, TIMEOUT);
        assert_eq!(scene.complete(open), Ok(()));
    }
    assert!(replica.published.applied().0 < 64, "the requests waited for the replica");
    drop(replica);
    scene.finish(&[]);
}

/// With a cached route, a remote write or read takes the group's internal round trip, plus one round trip between
/// client and leader.
pub fn a_remote_request_costs_one_more_round_trip() {
    let mut scene = Scene::start(1, 1, true);
    let local = scene.cluster.write(&[GROUP], 0);
    let begun = scene.cluster.world.now();
    assert_eq!(scene.write(true), Ok(()));
    let written = scene.cluster.world.now();
    scene.length();
    let (write, read) = (written.nanos_since(begun) / MILLI, scene.cluster.world.now().nanos_since(written) / MILLI);
    // A round trip takes 20 ms. The rest of the limit is for the disks' jitter.
    scene.finish(&[("write in ms", write, local + 29), ("read in ms", read, 45)]);
}

/// A replica that an import left out refuses clients of the newer epoch, and a session ID is valid only in the history
/// that issued it.
pub fn a_replica_refuses_a_newer_epoch_and_a_session_of_another_history() {
    let mut scene = Scene::start(1, 1, true);
    let (before, history) = (scene.length(), scene.cluster.replica(LEADER, GROUP).history());
    let mut send = |action, epoch, session, items| {
        let request = Request {
            action,
            group: GROUP,
            epoch: GroupEpoch(epoch),
            session,
            condition: None,
            extension_ms: 0,
            items,
        }
        .encode(NAME);
        let pending = scene.cluster.calls(OUTSIDE).call(LEADER, Service::Client, request, TIMEOUT);
        let reply = scene.cluster.block_on(pending).expect("the host replies");
        Reply::decode(&reply).expect("a valid reply").outcomes.remove(0).map_err(|failure| failure.cause)
    };
    let id = send(Action::Register, 1, None, Default::default()).expect("a session");
    let session = SessionId(u64::decode(Payload::borrowed(&id)).expect("an ID"));
    let (call, command) = (SessionCall::Propose { session, series: 1, responded_to: 0 }, || [vec![9; 8].into()].into());
    assert_eq!(send(Action::Propose, 2, None, command()), Err(Cause::Unavailable));
    for history in [History(history.0 + 1), History(history.0 ^ (1 << 40))] {
        assert_eq!(send(Action::Propose, 1, Some(InSession { call, history }), command()), Err(Cause::SessionExpired));
    }
    assert_eq!(scene.length(), before);
    scene.finish(&[]);
}

/// Hosts crash, links fail in one direction and frames are lost or reordered, under concurrent requests of every kind.
/// The client's host has no replica, the first leader or a follower.
pub fn requests_stay_linearizable_under_random_faults() {
    for (seed, own) in (1..=18).zip([OUTSIDE, LEADER, HostId(2)].into_iter().cycle()) {
        let (mut scene, mut rng) = (Scene::start(seed, 2, seed % 2 == 0), Rng::new(seed));
        scene.client = serve(&scene.cluster, own);
        let network = Arc::clone(&scene.cluster.world.around.network);
        let calm = scene.cluster.world.around.swarm.network;
        network.set_faults(NetworkFaults { drop_permille: 20, jitter_nanos: 20 * MILLI, reorder: true, ..calm });
        let (mut open, mut succeeded) = (Vec::new(), 0);
        for step in 0..400 {
            if step % 25 == 0 {
                inject_fault(&mut scene.cluster, &mut rng, own);
            }
            let (group, timeout) = (GroupId(rng.between(1, 2)), Duration::from_millis(rng.magnitude(50, 10_000)));
            open.push(match rng.below(3) {
                0 => scene.begin_read(group, timeout),
                kind => scene.begin_write(group, kind == 1, timeout),
            });
            scene.cluster.pass(rng.below(100) * MILLI);
            open.retain_mut(|open| scene.check(open).map_ok(|()| succeeded += 1).is_pending());
        }
        network.mend();
        network.set_faults(calm);
        open.into_iter().for_each(|open| succeeded += u32::from(scene.complete(open).is_ok()));
        assert!(succeeded >= 100, "seed {seed}: only {succeeded} requests succeeded");
        assert_eq!(scene.write(true), Ok(()), "seed {seed}");
        drop(network);
        scene.finish(&[]);
    }
}

/// Disturbs a host with a replica, other than the client's `own`.
fn inject_fault(cluster: &mut Cluster, rng: &mut Rng, own: HostId) {
    let others: Vec<_> = (1..=3).map(HostId).filter(|host| *host != own).collect();
    let (host, network) = (others[rng.below(others.len() as u64) as usize], Arc::clone(&cluster.world.around.network));
    network.mend();
    match rng.below(5) {
        0 => network.set_cut(host, own, true),
        1 => network.set_cut(own, host, true),
        2 => network.reset(host, own),
        3 => (1..=3).map(HostId).filter(|other| *other != host).for_each(|other| network.set_cut(host, other, true)),
        _ => {
            cluster.stop(host);
            cluster.pass(rng.below(2000) * MILLI);
            cluster.restart(host);
            serve(cluster, host);
        }
    }
}
