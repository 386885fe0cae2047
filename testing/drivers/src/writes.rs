//! Clients that write unique values, and the check that every acknowledged write can be read back.

use crate::client::{Client, Reply};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Writes that a client sends before it reads their replies.
const PIPELINE: u64 = 4;
/// Keys per `MGET`.
const KEYS_PER_READ: usize = 64;
/// In-flight reads per connection.
const READS_AT_ONCE: usize = 4;
/// The reply timeout. It exceeds the server's command timeout, so reaching it means that the server is stalled.
const REPLY_WITHIN: Duration = Duration::from_secs(15);
/// How long to retry a failed read while groups elect leaders.
const READ_WITHIN: Duration = Duration::from_secs(20);

/// The writes of one client that were acknowledged.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    client: String,
    writes: Vec<u64>,
    /// The longest time between two acknowledgements, counting the start and the end of the load as acknowledgements.
    longest_pause: Duration,
    /// Replies that were errors, and connections that broke.
    failures: u64,
}

impl Acknowledged {
    /// Forgets the writes whose keys `keep` does not select.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.writes.retain(|write| keep(&key(&self.client, *write)));
    }
}

fn key(client: &str, write: u64) -> String {
    format!("{client}:{write}")
}

/// Returns a value that is different for every write.
fn value(client: &str, write: u64) -> String {
    let mixed = (write + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ client.len() as u64;
    format!("{client}={write}={mixed:016x}")
}

/// The running clients.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    clients: Vec<JoinHandle<Acknowledged>>,
}

impl Load {
    /// Starts `count` clients, each with keys of its own that start with `name`.
    pub fn start(name: &str, count: usize, addresses: &[SocketAddr]) -> io::Result<Self> {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let start = |n: usize| {
            let mut addresses = addresses.to_vec();
            let own = n % addresses.len();
            addresses.rotate_left(own);
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            let client = format!("{name}{n}");
            let run = move || write_until(&stop, client, &addresses, &acknowledged);
            std::thread::Builder::new().stack_size(256 << 10).spawn(run)
        };
        let clients = (0..count).map(start).collect::<io::Result<_>>()?;
        Ok(Self { stop, acknowledged, clients })
    }

    /// Writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Signals the clients to stop.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the clients and returns their acknowledged writes.
    pub fn finish(self) -> Vec<Acknowledged> {
        self.stop();
        self.clients.into_iter().map(|client| client.join().expect("a client does not panic")).collect()
    }
}

/// Runs one client, which writes at whichever host serves it until it is told to stop.
fn write_until(stop: &AtomicBool, client: String, addresses: &[SocketAddr], total: &AtomicU64) -> Acknowledged {
    let mut all = Acknowledged { client, writes: Vec::new(), longest_pause: Duration::ZERO, failures: 0 };
    let (mut connection, mut turn, mut next) = (None, 0, 0);
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let Some(open) = &mut connection else {
            connection = Client::connect(addresses[turn % addresses.len()], REPLY_WITHIN).ok();
            turn += 1;
            if connection.is_none() {
                std::thread::sleep(Duration::from_millis(10));
            }
            continue;
        };
        let mut commands = Vec::new();
        let batch = next..next + PIPELINE;
        for write in batch.clone() {
            let (key, value) = (key(&all.client, write), value(&all.client, write));
            Client::write_command(&mut commands, &[b"SET", key.as_bytes(), value.as_bytes()]);
        }
        next = batch.end;
        let mut broken = open.send(&commands).is_err();
        for write in batch {
            match open.reply() {
                Ok(Reply::Simple(ok)) if ok == "OK" => {
                    all.writes.push(write);
                    total.fetch_add(1, Ordering::Relaxed);
                    all.longest_pause = all.longest_pause.max(last.elapsed());
                    last = Instant::now();
                }
                Ok(_) => all.failures += 1,
                Err(_) => {
                    broken = true;
                    break;
                }
            }
        }
        if broken {
            all.failures += 1;
            connection = None;
        }
    }
    all.longest_pause = all.longest_pause.max(last.elapsed());
    all
}

/// The longest time that any client had to wait for an acknowledgement.
pub fn longest_pause(all: &[Acknowledged]) -> Duration {
    all.iter().map(|client| client.longest_pause).max().unwrap_or_default()
}

/// How many writes were acknowledged.
pub fn count(all: &[Acknowledged]) -> u64 {
    all.iter().map(|client| client.writes.len() as u64).sum()
}

/// Returns the number of failed or interrupted requests, whose outcome is unknown.
pub fn failures(all: &[Acknowledged]) -> u64 {
    all.iter().map(|client| client.failures).sum()
}

/// Reads every acknowledged write back, through all hosts at once. Returns how many are missing or changed.
pub fn count_lost(all: &[Acknowledged], addresses: &[SocketAddr]) -> Result<u64, String> {
    std::thread::scope(|scope| {
        let part = |n: usize| {
            let address = addresses[n];
            let clients: Vec<_> = all.iter().skip(n).step_by(addresses.len()).collect();
            scope.spawn(move || clients.iter().map(|client| lost_of(client, address)).sum::<Result<u64, String>>())
        };
        let parts: Vec<_> = (0..addresses.len()).map(part).collect();
        parts.into_iter().map(|part| part.join().expect("a reader does not panic")).sum()
    })
}

fn lost_of(all: &Acknowledged, address: SocketAddr) -> Result<u64, String> {
    let (mut lost, mut connection) = (0, None);
    for writes in all.writes.chunks(KEYS_PER_READ * READS_AT_ONCE) {
        let start = Instant::now();
        loop {
            match read_back(&mut connection, address, &all.client, writes) {
                Ok(missing) => {
                    lost += missing;
                    break;
                }
                Err(error) if start.elapsed() > READ_WITHIN => {
                    return Err(format!("cannot read back the writes of client {}: {error}", all.client));
                }
                Err(_) => {
                    connection = None;
                    std::thread::sleep(Duration::from_millis(50));
                }
            }
        }
    }
    Ok(lost)
}

fn read_back(connection: &mut Option<Client>, address: SocketAddr, client: &str, writes: &[u64]) -> io::Result<u64> {
    if connection.is_none() {
        *connection = Some(Client::connect(address, REPLY_WITHIN)?);
    }
    let open = connection.as_mut().expect("just made sure");
    let mut commands = Vec::new();
    for writes in writes.chunks(KEYS_PER_READ) {
        let keys: Vec<_> = writes.iter().map(|&write| key(client, write)).collect();
        let args: Vec<_> = std::iter::once(&b"MGET"[..]).chain(keys.iter().map(String::as_bytes)).collect();
        Client::write_command(&mut commands, &args);
    }
    open.send(&commands)?;
    let mut missing = 0;
    for writes in writes.chunks(KEYS_PER_READ) {
        let values = match open.reply()? {
            Reply::Array(values) if values.len() == writes.len() => values,
            other => return Err(io::Error::other(format!("unexpected reply: {other:?}"))),
        };
        for (&write, found) in writes.iter().zip(values) {
            if found != Reply::Bulk(Some(value(client, write).into_bytes())) {
                eprintln!("LOST: {} was acknowledged, found {found:?}", key(client, write));
                missing += 1;
            }
        }
    }
    Ok(missing)
}
