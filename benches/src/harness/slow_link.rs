//! Loopback TCP relays that simulate a link with a finite rate and a delay.

use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The bytes that a connection passes on before the next one has its turn.
const PIECE_BYTES: usize = 16 << 10;
/// The most pieces in transit per connection: 64 MiB.
const PIECES_MAX: usize = 4096;
/// How far ahead a connection reserves the link, so that a late wakeup does not leave it idle.
const RESERVE_AHEAD: Duration = Duration::from_millis(10);
/// How often an idle connection checks whether its relay has stopped.
const STOP_POLL: Duration = Duration::from_millis(50);

/// One direction of a link. All connections that are relayed over it share its rate.
#[derive(Debug)]
pub struct Link {
    bytes_per_s: u64,
    delay: Duration,
    busy_until: Mutex<Instant>,
    carried_bytes: AtomicU64,
}

impl Link {
    /// A link with this rate and one-way delay.
    pub fn new(bytes_per_s: u64, delay: Duration) -> Arc<Self> {
        Arc::new(Self { bytes_per_s, delay, busy_until: Mutex::new(Instant::now()), carried_bytes: AtomicU64::new(0) })
    }

    /// The bytes that have entered the link.
    pub fn carried_bytes(&self) -> u64 {
        self.carried_bytes.load(Ordering::Relaxed)
    }

    /// Waits until the link accepts `bytes`, and returns the time at which they arrive at the other end.
    fn carry(&self, bytes: usize) -> Instant {
        let (now, mut busy_until) = (Instant::now(), self.busy_until.lock());
        let sent = now.max(*busy_until) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        *busy_until = sent;
        drop(busy_until);
        thread::sleep((sent - now).saturating_sub(RESERVE_AHEAD));
        self.carried_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        sent + self.delay
    }
}

/// A relay to one address. Dropping it ends it and cuts its connections.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
}

impl Relay {
    /// Starts a relay to `target` over `link`, on a free loopback port. Replies are only delayed.
    ///
    /// # Errors
    /// If there is no free port.
    pub fn start(target: SocketAddr, link: &Arc<Link>) -> std::io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, stop) = (listener.local_addr()?, Arc::new(AtomicBool::new(false)));
        let (stopped, link, back) = (Arc::clone(&stop), Arc::clone(link), Link::new(u64::MAX, link.delay));
        thread::Builder::new().name("slow-link".into()).spawn(move || {
            for incoming in listener.incoming() {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                // A connection that cannot be relayed is dropped, and its host dials again.
                let Ok(from) = incoming else { continue };
                let Ok(to) = TcpStream::connect(target) else { continue };
                let (Ok(back_from), Ok(back_to)) = (to.try_clone(), from.try_clone()) else { continue };
                relay(from, to, Arc::clone(&link), Arc::clone(&stopped));
                relay(back_from, back_to, Arc::clone(&back), Arc::clone(&stopped));
            }
        })?;
        Ok(Self { address, stop })
    }

    /// Where the relay listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Wakes the listener.
        drop(TcpStream::connect(self.address));
    }
}

/// Starts two threads that pass bytes on until either side ends or the relay is stopped.
fn relay(mut from: TcpStream, mut to: TcpStream, link: Arc<Link>, stop: Arc<AtomicBool>) {
    let (sender, in_transit) = crossbeam_channel::bounded(PIECES_MAX);
    thread::spawn(move || {
        let mut piece = vec![0; PIECE_BYTES];
        let _ = from.set_read_timeout(Some(STOP_POLL));
        while !stop.load(Ordering::Acquire) {
            let count = match from.read(&mut piece) {
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => continue,
                Ok(0) | Err(_) => break,
                Ok(count) => count,
            };
            if sender.send((link.carry(count), piece[..count].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = to.set_nodelay(true);
        for (arrival, piece) in in_transit {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_pass_in_both_directions_unchanged() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let link = Link::new(100 << 20, Duration::from_millis(1));
        let relay = Relay::start(server.local_addr().expect("bound"), &link).expect("a free port");
        let mut client = TcpStream::connect(relay.address()).expect("the relay listens");
        let (mut served, _) = server.accept().expect("the relay connects");
        let sent: Vec<u8> = (0..100_000u32).map(|n| n as u8).collect();
        let (mut there, mut back) = (vec![0; sent.len()], vec![0; 3]);
        client.write_all(&sent).expect("passed on");
        served.read_exact(&mut there).expect("passed on");
        served.write_all(b"yes").expect("passed on");
        client.read_exact(&mut back).expect("passed on");
        assert!(there == sent && back == b"yes");
        assert_eq!(link.carried_bytes(), 100_000);
    }
}
