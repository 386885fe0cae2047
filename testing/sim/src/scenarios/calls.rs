//! Calls between hosts: their outcomes, limits and batching, and replies that outlive their caller.

use super::cluster::{Cluster, SECOND};
use bytes::Bytes;
use longboat_engine::calls::{CALL_BYTES_MAX, CallError, Calls, PendingCall, Request, Service};
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const CALLER: HostId = HostId(3);
const SERVER: HostId = HostId(2);
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

impl Cluster {
    /// Runs until `future` resolves.
    pub(super) fn block_on<F: Future + Unpin>(&mut self, mut future: F) -> F::Output {
        let mut outcome = Poll::Pending;
        self.wait("a future resolves", |_| {
            outcome = poll(&mut future);
            outcome.is_ready()
        });
        let Poll::Ready(outcome) = outcome else { unreachable!("the wait has ended") };
        outcome
    }

    pub(super) fn calls(&self, host: HostId) -> Arc<Calls> {
        Arc::clone(
            &self.world.hosts[host.0 as usize - 1].incarnation.as_ref().expect("the host runs").host.shared.calls,
        )
    }
}

fn call(cluster: &Cluster, to: HostId, payload: &'static str) -> PendingCall {
    cluster.calls(CALLER).call(to, Service::Planner, payload.into(), TIMEOUT)
}

/// Makes `host` echo requests, except those that say "drop" or "hold". Returns the held ones.
fn serve(cluster: &Cluster, host: HostId) -> Arc<Mutex<Vec<Request>>> {
    let held = Arc::new(Mutex::new(Vec::new()));
    let hold = Arc::clone(&held);
    cluster.calls(host).serve(Service::Planner, move |request| {
        let payload = request.payload().clone();
        match &payload[..] {
            b"drop" => {}
            b"hold" => hold.lock().push(request),
            _ => request.reply(payload),
        }
    });
    held
}

/// Remote and local calls are answered, and each failure has its own error.
pub fn every_call_resolves_with_its_reply_or_a_typed_error() {
    let mut cluster = Cluster::start(1, 1, |_| {});
    for host in [CALLER, SERVER] {
        assert_eq!(cluster.block_on(call(&cluster, host, "ping")), Err(CallError::NoService));
        let held = serve(&cluster, host);
        assert_eq!(cluster.block_on(call(&cluster, host, "ping")), Ok("ping".into()));
        assert_eq!(cluster.block_on(call(&cluster, host, "drop")), Err(CallError::Unanswered));
        assert_eq!(cluster.block_on(call(&cluster, host, "hold")), Err(CallError::Timeout));
        assert_eq!(held.lock().drain(..).map(|request| request.from()).collect::<Vec<_>>(), [CALLER]);
    }
    assert_eq!(cluster.block_on(call(&cluster, HostId(9), "ping")), Err(CallError::Unreachable));
    let bytes = CALL_BYTES_MAX + 1;
    let oversized = cluster.calls(CALLER).call(SERVER, Service::Planner, vec![0; bytes].into(), TIMEOUT);
    assert_eq!(cluster.block_on(oversized), Err(CallError::TooLarge { bytes }));
    let (remote, local) = (call(&cluster, SERVER, "hold"), call(&cluster, CALLER, "hold"));
    cluster.pass(SECOND);
    cluster.stop(SERVER);
    assert_eq!(cluster.block_on(remote), Err(CallError::Disconnected));
    cluster.stop(CALLER);
    assert_eq!(cluster.block_on(local), Err(CallError::Closed));
    cluster.finish(&[]);
}

/// Each incarnation numbers its calls from 1, so a late reply to the old incarnation has the same call number as a new
/// call. It must still be ignored.
pub fn a_late_reply_does_not_answer_a_call_made_after_a_restart() {
    let mut cluster = Cluster::start(1, 1, |_| {});
    let held = serve(&cluster, SERVER);
    drop(call(&cluster, SERVER, "hold"));
    cluster.pass(SECOND);
    cluster.stop(CALLER);
    cluster.restart(CALLER);
    cluster.pass(5 * SECOND);
    let mut pending = call(&cluster, SERVER, "hold");
    cluster.pass(SECOND);
    let [old, new]: [Request; 2] = std::mem::take(&mut *held.lock()).try_into().expect("both requests arrived");
    old.reply("old".into());
    cluster.pass(SECOND);
    assert_eq!(poll(&mut pending), Poll::Pending);
    new.reply("new".into());
    assert_eq!(cluster.block_on(pending), Ok("new".into()));
    cluster.finish(&[]);
}

/// A burst of calls is batched into a few frames, and the calls beyond the limit are refused without being sent.
pub fn concurrent_calls_share_frames_and_are_bounded() {
    const LIMIT: usize = 16 << 10;
    let mut cluster = Cluster::start(1, 1, |_| {});
    serve(&cluster, SERVER);
    let sent = cluster.world.around.network.sent();
    for _ in 0..2 {
        let pending: Vec<_> = (0..=LIMIT).map(|_| call(&cluster, SERVER, "ping")).collect();
        let mut replies: Vec<_> = pending.into_iter().map(|pending| cluster.block_on(pending)).collect();
        assert_eq!(replies.pop(), Some(Err(CallError::Busy)));
        assert!(replies.iter().all(|reply| *reply == Ok(Bytes::from("ping"))));
    }
    let frames = cluster.world.around.network.sent() - sent;
    cluster.finish(&[("frames", frames, 50)]);
}
