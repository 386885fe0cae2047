//! A host in a child process, controlled by the [`driver`](super::driver) over standard input and output.
//!
//! Each command is one line, and its reply is one line that starts with the same word. One thread polls all pending
//! requests, and sleeps until a command arrives or a request completes.

use crate::BoxError;
use crate::harness::cluster::HOSTS;
use crate::harness::driver::Line;
use crossbeam_channel::Sender;
use longboat::{
    Group, GroupConfig, GroupId, HostId, HostOptions, NodeHost, NodeHostConfig, Pending, ReplicaId, ReplicaStart,
    RequestError, StateMachine,
};
use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, BufWriter, Write as _};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// The timeout of ordinary requests, and of closing the host.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of draining and of catching up.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
/// The time between two attempts to drain the host.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// Events handled between two flushes of standard output.
const BATCH_MAX: usize = 1024;

/// The replicas of this host, by group ID.
pub(crate) type Groups<S> = BTreeMap<u64, Group<S>>;

/// Resolves to the reply line, without its first word.
pub(crate) type Reply = Pin<Box<dyn Future<Output = String>>>;

/// Runs host `id` until standard input closes. Handles `address`, `peer ID ADDRESS`, `start FIRST LAST`,
/// `join FIRST LAST`, `resume`, `drain` and `catch-up`, and passes all other commands to `handle`.
pub(crate) fn serve<S: StateMachine + Default>(
    id: u64,
    dir: &Path,
    template: &GroupConfig,
    handle: impl Fn(&Groups<S>, &Line) -> Result<Reply, BoxError>,
) -> Result<(), BoxError> {
    serve_with(id, dir, HostOptions::default(), template, handle)
}

/// Like [`serve`], with these options.
pub(crate) fn serve_with<S: StateMachine + Default>(
    id: u64,
    dir: &Path,
    options: HostOptions,
    template: &GroupConfig,
    handle: impl Fn(&Groups<S>, &Line) -> Result<Reply, BoxError>,
) -> Result<(), BoxError> {
    let config = NodeHostConfig {
        data_dir: dir.join(format!("host-{id}")),
        host_id: HostId(id),
        deployment_id: 1,
        ..NodeHostConfig::default()
    };
    let host = NodeHost::builder(config).options(options).waive_catalog().open()?;
    let mut groups = Groups::<S>::new();
    event_loop(|command| match command.word(0) {
        "address" => Ok(ready(host.local_address().to_string())),
        "peer" => {
            host.set_peer_address(HostId(command.number(1)?), command.word(2).parse()?);
            Ok(ready(String::new()))
        }
        verb @ ("start" | "join") => {
            let specs = (command.number(1)?..=command.number(2)?).map(|group| {
                let members = (1..=HOSTS as u64).map(|n| (ReplicaId(n), HostId(n)));
                let start = if verb == "join" { ReplicaStart::Join } else { ReplicaStart::bootstrap(members) };
                (start, GroupConfig { group: GroupId(group), replica: ReplicaId(id), ..template.clone() }, S::default())
            });
            groups.extend(host.start_replicas(specs)?.into_iter().map(|group| (group.id().0, group)));
            Ok(ready(String::new()))
        }
        "resume" => {
            let resumed = host.resume_all(template, |_, _| S::default());
            if let Some((group, error)) = resumed.failed.first() {
                return Err(format!("cannot resume group {group}: {error}").into());
            }
            groups.extend(resumed.groups.into_iter().map(|group| (group.id().0, group)));
            Ok(ready(String::new()))
        }
        "drain" => drain(&host, id).map(|()| ready(String::new())),
        "catch-up" => match host.wait_caught_up(RESTART_TIMEOUT) {
            Ok(()) => Ok(ready(String::new())),
            Err(behind) => Err(format!("{} groups have not caught up on host {id}", behind.len()).into()),
        },
        _ => handle(&groups, command),
    })?;
    Ok(host.close(TIMEOUT)?)
}

/// Repeats the drain until the host can stop safely. The host cannot stop safely while another host is paused.
fn drain(host: &NodeHost, id: u64) -> Result<(), BoxError> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        let report = host.drain(deadline.saturating_duration_since(Instant::now()))?;
        if report.is_safe() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("host {id} cannot stop safely: {report:?}").into());
        }
        std::thread::sleep(DRAIN_INTERVAL);
    }
}

/// An immediate reply.
pub(crate) fn ready(text: String) -> Reply {
    Box::pin(std::future::ready(text))
}

/// Submits a request to the group named by the command's first argument. The reply is `GROUP ok VALUE`,
/// `GROUP refused ERROR` if the request had no effect, or `GROUP unknown ERROR` if it may have been applied.
pub(crate) fn request<S: StateMachine, T: Send + 'static>(
    groups: &Groups<S>,
    command: &Line,
    submit: impl FnOnce(&Group<S>) -> Result<Pending<T>, RequestError>,
    show: fn(T) -> String,
) -> Result<Reply, BoxError> {
    let group = command.number(1)?;
    let pending = submit(groups.get(&group).ok_or_else(|| format!("group {group} not found on this host"))?);
    Ok(Box::pin(async move {
        match async { pending?.await }.await {
            Ok(value) => format!("{group} ok {}", show(value)),
            Err(error) if error.may_have_applied() => format!("{group} unknown {error}"),
            Err(error) => format!("{group} refused {error}"),
        }
    }))
}

enum Event {
    Command(usize, Line),
    Woken(usize),
    InputClosed,
}

struct ReplyWaker {
    id: usize,
    events: Sender<Event>,
}

impl Wake for ReplyWaker {
    fn wake(self: Arc<Self>) {
        // The receiver has been dropped once the process is shutting down.
        let _ = self.events.send(Event::Woken(self.id));
    }
}

fn event_loop(mut handle: impl FnMut(&Line) -> Result<Reply, BoxError>) -> Result<(), BoxError> {
    let (sender, events) = crossbeam_channel::unbounded();
    let input = sender.clone();
    std::thread::spawn(move || {
        for (id, line) in std::io::stdin().lock().lines().map_while(Result::ok).enumerate() {
            let _ = input.send(Event::Command(id, Line(line)));
        }
        let _ = input.send(Event::InputClosed);
    });
    let mut output = BufWriter::new(std::io::stdout());
    let mut pending = HashMap::new();
    loop {
        output.flush()?;
        for event in std::iter::once(events.recv()?).chain(events.try_iter().take(BATCH_MAX)) {
            let id = match event {
                Event::Command(id, command) => {
                    pending.insert(id, (handle(&command)?, command));
                    id
                }
                Event::Woken(id) => id,
                Event::InputClosed => return Ok(()),
            };
            let Some((reply, command)) = pending.get_mut(&id) else { continue };
            let waker = Waker::from(Arc::new(ReplyWaker { id, events: sender.clone() }));
            if let Poll::Ready(text) = reply.as_mut().poll(&mut Context::from_waker(&waker)) {
                writeln!(output, "{} {text}", command.word(0))?;
                pending.remove(&id);
            }
        }
    }
}
