//! Drives hosts in [child processes](super::child), and keeps a write load running while it waits for their replies.
//!
//! Each group has one write in flight at a time: `write GROUP SERIAL`, answered by `write GROUP ok COUNT HASH`. A write
//! refused without effect is retried; one with an unknown outcome is not. Dropping the driver kills its children.

use crate::BoxError;
use crate::machines::chain::{Acknowledged, Link};
use crossbeam_channel::{Receiver, Sender};
use std::collections::{BTreeMap, VecDeque};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testkit::Process;

/// The delay before a refused request is retried.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long the load runs before and after the measured operation.
pub(crate) const LOAD_MARGIN: Duration = Duration::from_secs(1);
/// The run fails if any one wait takes longer.
const WAIT_MAX: Duration = Duration::from_secs(150);

/// The child processes of one scenario, and the write load on them.
pub(crate) struct Driver {
    scenario: &'static str,
    dir: PathBuf,
    hosts: BTreeMap<u64, Host>,
    sender: Sender<Line>,
    lines: Receiver<Line>,
    /// Replies that the scenario has not taken yet, by their first word.
    replies: BTreeMap<String, VecDeque<Line>>,
    /// Indexed by group ID minus one.
    writers: Vec<Writer>,
    /// The pause between the writes of a group, or `None` if no new writes start.
    interval: Option<Duration>,
    retries_max: u32,
    last_serial: u64,
    stats: WriteStats,
}

/// The outcomes of the write load.
#[derive(Debug, Default)]
pub(crate) struct WriteStats {
    pub(crate) acknowledged: u64,
    pub(crate) retries: u64,
    /// One message for each write that ran out of retries or has an unknown outcome.
    pub(crate) failures: Vec<String>,
    /// The longest acknowledged write, including its retries.
    pub(crate) acknowledged_ms_max: f64,
    /// The longest write with any reply, including its retries.
    pub(crate) answered_ms_max: f64,
}

struct Host {
    process: Process,
    reader: JoinHandle<()>,
    address: String,
}

/// The write load on one group.
struct Writer {
    host: u64,
    /// The serial number and start time of the current write.
    write: Option<(u64, Instant)>,
    /// When the next attempt is due, or `None` while one is in flight.
    due: Option<Instant>,
    retries: u32,
    acknowledged: Acknowledged,
}

impl Driver {
    /// Starts hosts `1..=hosts`, each as this program with `SCENARIO --child ID --dir DIR`.
    pub(crate) fn start(scenario: &'static str, dir: &Path, hosts: u64, retries_max: u32) -> Result<Self, BoxError> {
        let (sender, lines) = crossbeam_channel::unbounded();
        let mut driver = Self {
            scenario,
            dir: dir.to_path_buf(),
            hosts: BTreeMap::new(),
            sender,
            lines,
            replies: BTreeMap::new(),
            writers: Vec::new(),
            interval: None,
            retries_max,
            last_serial: 0,
            stats: WriteStats::default(),
        };
        (1..=hosts).try_for_each(|id| driver.spawn(id))?;
        Ok(driver)
    }

    /// Starts a host and exchanges addresses between it and the running hosts.
    pub(crate) fn spawn(&mut self, id: u64) -> Result<(), BoxError> {
        let mut process = spawn_self(&[self.scenario, "--child", &id.to_string()], &self.dir)?;
        let (lines, sender) = (process.take_lines(), self.sender.clone());
        // The receiver is dropped together with the driver.
        let reader = std::thread::spawn(move || lines.for_each(|line| drop(sender.send(Line(line)))));
        let peers: Vec<_> = self.hosts.iter().map(|(peer, host)| (*peer, host.address.clone())).collect();
        self.hosts.insert(id, Host { process, reader, address: String::new() });
        let address = self.call(id, "address")?.word(1).to_owned();
        for (peer, peer_address) in peers {
            self.call(id, &format!("peer {peer} {peer_address}"))?;
            self.call(peer, &format!("peer {id} {address}"))?;
        }
        self.hosts.get_mut(&id).expect("inserted above").address = address;
        Ok(())
    }

    /// Kills a host and moves its writers to `successor`. Replies that it sent before it died still count.
    pub(crate) fn kill(&mut self, id: u64, successor: u64) -> Result<(), BoxError> {
        let host = self.hosts.remove(&id).expect("the host is running");
        host.process.kill().map_err(|error| format!("host {id}: {error}"))?;
        host.reader.join().expect("the reader does not panic");
        self.receive(Duration::ZERO)?;
        for (group, writer) in (1..).zip(&mut self.writers).filter(|(_, writer)| writer.host == id) {
            if writer.due.is_none() {
                writer.write = None;
                self.stats.failures.push(format!("a write to group {group} was in flight when host {id} was killed"));
            }
            (writer.host, writer.due) = (successor, Some(Instant::now()));
        }
        Ok(())
    }

    /// Kills all hosts at once, which ends the load.
    pub(crate) fn kill_all(&mut self) -> Result<(), BoxError> {
        self.hosts.values_mut().try_for_each(|host| host.process.0.kill())?;
        Vec::from_iter(self.hosts.keys().copied()).into_iter().try_for_each(|id| self.kill(id, id))?;
        self.writers.iter_mut().for_each(|writer| writer.write = None);
        self.interval = None;
        Ok(())
    }

    /// Shuts a host down by closing its input, and runs the load until it has exited. It must have no writers.
    pub(crate) fn stop(&mut self, id: u64) -> Result<(), BoxError> {
        self.hosts.get_mut(&id).expect("the host is running").process.0.stdin = None;
        let status = self.run_until(&format!("host {id} to exit"), Duration::ZERO, |driver| {
            Ok(driver.hosts.get_mut(&id).expect("the host is listed").process.exit_status()?)
        })?;
        self.hosts.remove(&id);
        if status.success() { Ok(()) } else { Err(format!("host {id} failed: {status}").into()) }
    }

    /// Shuts the hosts down by closing their input, and removes their directories.
    pub(crate) fn finish(mut self) -> Result<WriteStats, BoxError> {
        self.hosts.values_mut().for_each(|host| host.process.0.stdin = None);
        for (id, host) in &mut self.hosts {
            let status = host.process.0.wait()?;
            if !status.success() {
                return Err(format!("host {id} failed: {status}").into());
            }
        }
        self.hosts.keys().try_for_each(|id| std::fs::remove_dir_all(self.dir.join(format!("host-{id}"))))?;
        Ok(self.stats)
    }

    /// Sends one command, or several separated by newlines.
    pub(crate) fn send(&mut self, id: u64, commands: &str) -> Result<(), BoxError> {
        let input =
            self.hosts.get_mut(&id).and_then(|host| host.process.0.stdin.as_mut()).expect("the host is running");
        Ok(writeln!(input, "{commands}").map_err(|error| format!("cannot send a command to host {id}: {error}"))?)
    }

    /// Sends a command and waits for its reply. No other command with the same first word may be outstanding.
    pub(crate) fn call(&mut self, id: u64, command: &str) -> Result<Line, BoxError> {
        self.send(id, command)?;
        self.reply(command.split(' ').next().unwrap_or_default())
    }

    /// Starts groups `1..=groups` on these hosts in parallel.
    pub(crate) fn start_groups(&mut self, hosts: &[u64], groups: u64) -> Result<(), BoxError> {
        hosts.iter().try_for_each(|id| self.send(*id, &format!("start 1 {groups}")))?;
        hosts.iter().try_for_each(|_| self.reply("start").map(drop))
    }

    /// Takes the oldest reply to a `verb` command, if one has arrived.
    pub(crate) fn try_reply(&mut self, verb: &str) -> Option<Line> {
        self.replies.get_mut(verb)?.pop_front()
    }

    /// Waits for a reply to a `verb` command.
    pub(crate) fn reply(&mut self, verb: &str) -> Result<Line, BoxError> {
        self.run_until(&format!("a reply to `{verb}`"), Duration::ZERO, |driver| Ok(driver.try_reply(verb)))
    }

    /// Runs the load until `poll`, called once per `period`, returns a value.
    pub(crate) fn run_until<T>(
        &mut self,
        what: &str,
        period: Duration,
        mut poll: impl FnMut(&mut Self) -> Result<Option<T>, BoxError>,
    ) -> Result<T, BoxError> {
        let begun = Instant::now();
        while begun.elapsed() < WAIT_MAX {
            if let Some(value) = poll(self)? {
                return Ok(value);
            }
            self.run_for(period)?;
        }
        Err(format!("timed out after {WAIT_MAX:?} waiting for {what}").into())
    }

    /// Runs the load for `duration`, and for at least one round.
    pub(crate) fn run_for(&mut self, duration: Duration) -> Result<(), BoxError> {
        let begun = Instant::now();
        loop {
            self.send_due_writes()?;
            self.receive(Duration::from_millis(1))?;
            if begun.elapsed() >= duration {
                return Ok(());
            }
        }
    }

    /// Starts the load. `writers` gives, for each group in order, its host and the delay before its first write.
    pub(crate) fn start_writes(&mut self, interval: Duration, writers: impl Iterator<Item = (u64, Duration)>) {
        let (now, mut earlier) = (Instant::now(), std::mem::take(&mut self.writers).into_iter());
        let writer = |(host, delay)| {
            let acknowledged = earlier.next().map(|writer| writer.acknowledged).unwrap_or_default();
            Writer { host, write: None, due: Some(now + delay), retries: 0, acknowledged }
        };
        (self.writers, self.interval) = (writers.map(writer).collect(), Some(interval));
    }

    /// Stops the load and waits for the outstanding writes, since any of them may still fail.
    pub(crate) fn stop_writes(&mut self) -> Result<(), BoxError> {
        self.interval = None;
        self.run_until("the last writes", Duration::ZERO, |driver| {
            Ok(driver.writers.iter().all(|writer| writer.write.is_none()).then_some(()))
        })
    }

    /// Sends the group's future writes to `host`.
    pub(crate) fn redirect(&mut self, group: u64, host: u64) {
        self.writers[group as usize - 1].host = host;
    }

    /// Spreads the groups' future writes over `hosts`, and waits for the writes that are in flight.
    pub(crate) fn spread_over(&mut self, hosts: &[u64]) -> Result<(), BoxError> {
        self.writers.iter_mut().zip(hosts.iter().cycle()).for_each(|(writer, host)| writer.host = *host);
        let last = self.last_serial;
        self.run_until("the writes in flight", Duration::ZERO, |driver| {
            Ok(driver.writers.iter().all(|writer| writer.write.is_none_or(|(serial, _)| serial > last)).then_some(()))
        })
    }

    /// The longest write that was answered since the last call, in milliseconds.
    pub(crate) fn take_longest_ms(&mut self) -> f64 {
        std::mem::take(&mut self.stats.answered_ms_max)
    }

    /// The group's acknowledged writes.
    pub(crate) fn writes_of(&mut self, group: u64) -> &mut Acknowledged {
        &mut self.writers[group as usize - 1].acknowledged
    }

    /// Writes acknowledged so far.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.stats.acknowledged
    }

    fn send_due_writes(&mut self) -> Result<(), BoxError> {
        let now = Instant::now();
        let mut commands = BTreeMap::<u64, Vec<String>>::new();
        for (group, writer) in (1..).zip(&mut self.writers) {
            if (writer.write.is_some() || self.interval.is_some()) && writer.due.take_if(|due| *due <= now).is_some() {
                let (serial, _) = writer.write.get_or_insert_with(|| {
                    self.last_serial += 1;
                    (self.last_serial, now)
                });
                commands.entry(writer.host).or_default().push(format!("write {group} {serial}"));
            }
        }
        commands.into_iter().try_for_each(|(host, commands)| self.send(host, &commands.join("\n")))
    }

    /// Handles all lines that have arrived, waiting up to `timeout` for the first.
    fn receive(&mut self, timeout: Duration) -> Result<(), BoxError> {
        let mut next = self.lines.recv_timeout(timeout).ok();
        while let Some(line) = next {
            match line.word(0) {
                "write" => self.complete_write(&line)?,
                verb => self.replies.entry(verb.to_owned()).or_default().push_back(line),
            }
            next = self.lines.try_recv().ok();
        }
        Ok(())
    }

    fn complete_write(&mut self, reply: &Line) -> Result<(), BoxError> {
        let (now, group) = (Instant::now(), reply.number(1)?);
        let (writer, stats) = (&mut self.writers[group as usize - 1], &mut self.stats);
        if reply.is_refused() && writer.retries < self.retries_max {
            writer.retries += 1;
            writer.due = Some(now + RETRY_DELAY);
            stats.retries += 1;
            return Ok(());
        }
        let (serial, begun) = writer.write.take().ok_or_else(|| format!("unexpected reply {:?}", reply.0))?;
        (writer.retries, writer.due) = (0, Some(now + self.interval.unwrap_or_default()));
        let elapsed_ms = (now - begun).as_secs_f64() * 1e3;
        stats.answered_ms_max = stats.answered_ms_max.max(elapsed_ms);
        if reply.is_ok() {
            writer.acknowledged.add(serial, reply.link()?);
            stats.acknowledged += 1;
            stats.acknowledged_ms_max = stats.acknowledged_ms_max.max(elapsed_ms);
        } else {
            stats.failures.push(format!("a write to group {group} failed: {}", reply.detail()));
        }
        Ok(())
    }
}

/// Starts this program with its data in `dir`, and with pipes for its input and output.
fn spawn_self(arguments: &[&str], dir: &Path) -> std::io::Result<Process> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(arguments).arg("--dir").arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map(Process)
}

/// A command or reply: words separated by spaces. The reply to a request is `VERB GROUP STATUS DETAIL`.
pub(crate) struct Line(pub(crate) String);

impl Line {
    pub(crate) fn word(&self, at: usize) -> &str {
        self.0.split(' ').nth(at).unwrap_or_default()
    }

    pub(crate) fn number(&self, at: usize) -> Result<u64, BoxError> {
        Ok(self.word(at).parse().map_err(|_| format!("word {at} of {:?} is not a number", self.0))?)
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.word(2) == "ok"
    }

    /// Whether the request failed without effect, so that a retry is safe.
    pub(crate) fn is_refused(&self) -> bool {
        self.word(2) == "refused"
    }

    /// The value or the error message.
    pub(crate) fn detail(&self) -> &str {
        self.0.splitn(4, ' ').nth(3).unwrap_or_default()
    }

    /// The value, as a position in the group's history.
    pub(crate) fn link(&self) -> Result<Link, BoxError> {
        Ok(Link { count: self.number(3)?, hash: self.number(4)? })
    }
}
