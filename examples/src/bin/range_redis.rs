//! A sharded key-value server that speaks the Redis protocol, on the ready-made store of `longboat-ranges`.
//! `examples/README.md` lists its commands.

use bytes::{Bytes, BytesMut};
use clap::Parser;
use longboat::{ConfigFile, GroupId, HostEvent, HostId, Listeners, NodeHost, ReplicaId, SystemEventListener};
use longboat_examples::resp::{self, ProtocolError};
use longboat_examples::server::{is_reserved, listen};
use longboat_ranges::{ErrorKind, Kv, RangeStore, Ranges, Span};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T = ()> = std::result::Result<T, Error>;

const SPACE: &str = "redis";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Each has a thread and a file descriptor.
const CONNECTIONS_MAX: usize = 512;
/// The most keys in a reply to `KEYS`.
const KEYS_MAX: usize = 10_000;
/// The reads of one `MGET` in progress, and the most bytes in its reply.
const READS_AT_ONCE: usize = 32;
const REPLY_BYTES_MAX: usize = 64 << 20;
/// The backoff after a failed `accept` or creation.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A key-value server for redis-cli, whose ranges split as they grow, and merge as they shrink.
#[derive(Parser)]
struct Options {
    /// The host's configuration file.
    #[arg(long)]
    config: PathBuf,
    /// The address for clients.
    #[arg(long)]
    listen: SocketAddr,
    /// Create the store on these hosts, unless it exists.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    create: Vec<u64>,
    /// The size at which a range splits.
    #[arg(long, default_value_t = 256 << 20)]
    split_bytes: u64,
    /// How long a small range must be calm before it merges. Choose more than the timeout.
    #[arg(long, default_value_t = 30_000)]
    merge_delay_ms: u64,
    /// How long a command waits for a range.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    timeout_ms: u64,
    /// Exit when the parent process does (Linux only).
    #[arg(long)]
    die_with_parent: bool,
}

struct Server {
    host: NodeHost,
    kv: Ranges<Kv>,
}

impl Server {
    /// Appends the reply to one command. If it fails, `out` may have a part of it.
    fn execute(&self, name: &[u8], arguments: &[&[u8]], out: &mut Vec<u8>) -> Result {
        let kv = &self.kv;
        match (&name.to_ascii_uppercase()[..], arguments) {
            (b"PING", []) => resp::write_simple(out, "PONG"),
            (b"GET", &[key]) => resp::write_bulk(out, kv.get(key).wait()?.as_deref()),
            (b"MGET", keys @ [_, ..]) => {
                resp::write_array(out, keys.len());
                for keys in keys.chunks(READS_AT_ONCE) {
                    // A call runs without being polled, so these reads overlap.
                    let reads: Vec<_> = keys.iter().map(|&key| kv.get(key)).collect();
                    for read in reads {
                        resp::write_bulk(out, read.wait()?.as_deref());
                    }
                    if out.len() > REPLY_BYTES_MAX {
                        return Err(format!("the values exceed {REPLY_BYTES_MAX} bytes; ask for fewer keys").into());
                    }
                }
            }
            (b"SET", &[key, value]) => {
                kv.put(key, value).wait()?;
                resp::write_simple(out, "OK");
            }
            (b"SETNX", &[key, value]) => {
                let is_set = kv.compare_and_set(key, None, Some(value)).wait()?;
                resp::write_integer(out, is_set.into());
            }
            (b"DEL", &[key]) => resp::write_integer(out, kv.delete(key).wait()?.into()),
            (b"INCR", &[key]) => resp::write_integer(out, self.increment(key)?),
            (b"KEYS", &[pattern]) => {
                let keys = self.keys(pattern)?;
                resp::write_array(out, keys.len());
                keys.iter().for_each(|key| resp::write_bulk(out, Some(key)));
            }
            (b"DBSIZE", []) => resp::write_integer(out, kv.scan(..).try_fold(0, |count, row| row.map(|_| count + 1))?),
            (b"RANGES", []) => {
                let ranges = kv.list(..).wait()?;
                resp::write_array(out, ranges.len());
                for range in ranges {
                    resp::write_simple(out, &format!("{} {}", range.group, range.span));
                }
            }
            (b"SPLIT", &[key]) => {
                kv.split_at(key).wait()?;
                kv.release_boundary(key).wait()?;
                resp::write_simple(out, "OK");
            }
            (b"MERGE", &[key]) => {
                let start = kv.list(Span::key(key)).wait()?.remove(0).span.start().to_vec();
                kv.merge_at(start).wait()?;
                resp::write_simple(out, "OK");
            }
            (b"FILLGAPS", hosts @ [_, ..]) => {
                let hosts: Vec<_> = hosts.iter().map(|host| number(host).map(HostId)).collect::<Result<_>>()?;
                kv.fill_gaps(hosts).wait()?;
                resp::write_simple(out, "OK");
            }
            (b"REPLICAS", []) => {
                let replicas = self.host.replicas();
                resp::write_array(out, replicas.len());
                for replica in replicas {
                    resp::write_simple(out, &format!("{} {}", replica.group, replica.replica));
                }
            }
            (b"MOVEREPLICA", &[group, replica, to]) => {
                let (group, replica, to) = (GroupId(number(group)?), ReplicaId(number(replica)?), HostId(number(to)?));
                self.host.cluster().move_replica(group, replica, to, None, TIMEOUT).wait()?;
                resp::write_simple(out, "OK");
            }
            _ => return Err("unknown command, or wrong number of arguments".into()),
        }
        Ok(())
    }

    /// Retries until no other write comes between the read and the write. A machine of your own would need one command.
    fn increment(&self, key: &[u8]) -> Result<i64> {
        loop {
            let old = self.kv.get(key).wait()?;
            let count: i64 = old.as_deref().map_or(Ok(0), number)?;
            let new = count.checked_add(1).ok_or("increment would overflow")?;
            if self.kv.compare_and_set(key, old.as_deref(), Some(new.to_string().as_bytes())).wait()? {
                return Ok(new);
            }
        }
    }

    fn keys(&self, pattern: &[u8]) -> Result<Vec<Vec<u8>>> {
        let prefix = pattern.strip_suffix(b"*").filter(|prefix| !prefix.iter().any(|byte| b"*?[\\".contains(byte)));
        let rows = self.kv.scan(Span::prefix(prefix.ok_or("the pattern must be a prefix and a star")?));
        let keys: Vec<_> = rows.take(KEYS_MAX + 1).map(|row| Ok(row?.0)).collect::<Result<_>>()?;
        if keys.len() > KEYS_MAX {
            return Err(format!("more than {KEYS_MAX} keys match; use a longer prefix").into());
        }
        Ok(keys)
    }

    /// Answers the commands of one connection, in order.
    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (mut input, mut buffer) = (BytesMut::new(), vec![0; 64 << 10]);
        loop {
            let mut out = Vec::new();
            match resp::parse(&mut input) {
                Ok(Some(command)) => {
                    let words: Vec<&[u8]> = command.iter().map(Bytes::as_ref).collect();
                    if let Err(error) = self.execute(words[0], &words[1..], &mut out) {
                        out.clear();
                        resp::write_error(&mut out, &format!("{} {error}", error_code(&error)));
                    }
                    stream.write_all(&out)?;
                }
                Ok(None) => match stream.read(&mut buffer)? {
                    0 => return Ok(()),
                    bytes => input.extend_from_slice(&buffer[..bytes]),
                },
                Err(ProtocolError(problem)) => {
                    resp::write_error(&mut out, &format!("ERR Protocol error: {problem}"));
                    return stream.write_all(&out);
                }
            }
        }
    }

    fn accept(self: Arc<Self>, listener: &TcpListener) {
        for stream in listener.incoming() {
            let accepted = stream.and_then(|mut stream| {
                // Each connection holds one reference.
                if Arc::strong_count(&self) > CONNECTIONS_MAX || is_reserved(stream.as_raw_fd()) {
                    return stream.write_all(b"-ERR max number of clients reached\r\n");
                }
                let server = Arc::clone(&self);
                thread::Builder::new().spawn(move || server.serve(stream)).map(drop)
            });
            if let Err(error) = accepted {
                tracing::warn!(%error, "cannot accept a connection");
                thread::sleep(RETRY_DELAY);
            }
        }
    }
}

/// Returns the first word of an error reply, which tells a client whether to send the command again.
fn error_code(error: &Error) -> &'static str {
    match error.downcast_ref::<longboat_ranges::Error>() {
        Some(error) if error.may_have_applied => "UNKNOWN",
        Some(error) if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed) => "TRYAGAIN",
        _ => "ERR",
    }
}

fn number<T: FromStr>(word: &[u8]) -> Result<T> {
    Ok(str::from_utf8(word).ok().and_then(|text| text.parse().ok()).ok_or("value is not an integer or out of range")?)
}

/// Creates the store, for which the other hosts may have yet to start.
fn create(kv: &Ranges<Kv>, hosts: &[u64]) {
    while let Err(error) = kv.create(hosts.iter().copied().map(HostId)).wait() {
        tracing::warn!(%error, "cannot create the store; retrying");
        thread::sleep(10 * RETRY_DELAY);
    }
}

/// Ends the process when the host fails, which only a restart repairs.
struct Stop(mpsc::Sender<Result>);

impl SystemEventListener for Stop {
    fn event(&self, event: &HostEvent) {
        if matches!(event, HostEvent::LogFailed(_) | HostEvent::RolledBack { .. }) {
            let _ = self.0.send(Err(format!("the host failed: {event:?}").into()));
        }
    }
}

fn run(options: Options) -> Result {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(options.die_with_parent.then_some(rustix::process::Signal::KILL))?;
    let ((stop, stopped), mut signals) = (mpsc::channel(), Signals::new([SIGTERM, SIGINT])?);
    let listeners = Listeners { system: Some(Arc::new(Stop(stop.clone()))), raft: None };
    thread::spawn(move || signals.forever().next().map(|_| stop.send(Ok(()))));

    let file = ConfigFile::load(&options.config)?;
    let store = RangeStore::new().space::<Kv>(SPACE).split_bytes(options.split_bytes);
    let store = store.merge_delay(Duration::from_millis(options.merge_delay_ms));
    let host = NodeHost::builder(file.host).options(file.options).listeners(listeners).extension(store).open()?;
    let kv = Ranges::new(&host, SPACE)?.with_timeout(Duration::from_millis(options.timeout_ms));
    let listener = listen(options.listen);
    let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", options.listen))?;
    let server = Arc::new(Server { host: host.clone(), kv: kv.clone() });
    thread::spawn(move || server.accept(&listener));
    if !options.create.is_empty() {
        thread::spawn(move || create(&kv, &options.create));
    }

    stopped.recv()??;
    Ok(host.close(TIMEOUT)?)
}

fn main() -> ExitCode {
    longboat_examples::output::init_logging("info");
    let Err(error) = run(Options::parse()) else { return ExitCode::SUCCESS };
    tracing::error!(%error, "exiting");
    ExitCode::FAILURE
}
