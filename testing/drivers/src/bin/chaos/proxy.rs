//! A TCP proxy that blocks, delays, throttles, corrupts and drops connections.
//!
//! Each ordered pair of hosts has its own proxy, so faults can be one-way. With so few hosts, one thread per direction
//! of a connection is enough.

use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The size of the forwarding buffer.
const PIECE_BYTES: usize = 16 << 10;
/// The polling interval while a link is idle or blocked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The faults on one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkFaults {
    /// Traffic is held back until the fault ends.
    pub(crate) held: bool,
    /// The delay per buffer.
    pub(crate) delay: Duration,
    /// Bytes a second; 0 for no limit.
    pub(crate) bytes_per_s: u64,
    /// One in this many buffers has a bit flipped; 0 for none.
    pub(crate) corrupt_one_in: u64,
}

#[derive(Debug, Default)]
struct Shared {
    /// The faults on traffic towards the host behind the proxy, and on traffic from that host.
    link_faults: [Mutex<LinkFaults>; 2],
    /// Incremented to drop all connections.
    cuts: AtomicU64,
    corrupted: AtomicU64,
    ended: AtomicBool,
}

/// A proxy for the connections from one host to another.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Listens at a free port of `at` and passes on to `target`.
    pub(crate) fn start(at: IpAddr, target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((at, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared::default());
        let accepting = {
            let shared = Arc::clone(&shared);
            thread::Builder::new().name("proxy".into()).spawn(move || accept(&listener, target, &shared))?
        };
        Ok(Self { address, shared, accepting: Some(accepting) })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the faults on traffic to the target.
    pub(crate) fn set_towards(&self, link_faults: LinkFaults) {
        *self.shared.link_faults[0].lock() = link_faults;
    }

    /// Sets the faults on traffic from the target.
    pub(crate) fn set_back(&self, link_faults: LinkFaults) {
        *self.shared.link_faults[1].lock() = link_faults;
    }

    /// Cuts all connections, in the middle of whatever they carry.
    pub(crate) fn cut(&self) {
        self.shared.cuts.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of corrupted bytes.
    pub(crate) fn corrupted(&self) -> u64 {
        self.shared.corrupted.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
        self.cut();
        if let Some(accepting) = self.accepting.take() {
            let _ = accepting.join();
        }
    }
}

fn accept(listener: &TcpListener, target: SocketAddr, shared: &Arc<Shared>) {
    let mut pumps: Vec<JoinHandle<()>> = Vec::new();
    while !shared.ended.load(Ordering::Relaxed) {
        pumps.retain(|pump| !pump.is_finished());
        match listener.accept() {
            // A failed connect looks like a dropped connection, which the host retries.
            Ok((near, _)) => pumps.extend(connect(near, target, shared).unwrap_or_default()),
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
    for pump in pumps {
        let _ = pump.join();
    }
}

/// Connects to `target`, and starts a forwarding thread for each direction.
fn connect(near: TcpStream, target: SocketAddr, shared: &Arc<Shared>) -> io::Result<Vec<JoinHandle<()>>> {
    // Read the cut counter before connecting, so that a cut ends every connection that the target has accepted.
    let cuts = shared.cuts.load(Ordering::Relaxed);
    let far = TcpStream::connect_timeout(&target, Duration::from_secs(1))?;
    for stream in [&near, &far] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        // This timeout also bounds how long a cut takes if the receiver is not reading.
        stream.set_write_timeout(Some(Duration::from_secs(1)))?;
    }
    let pipes = [(near.try_clone()?, far.try_clone()?), (far, near)];
    let pumps = pipes.into_iter().enumerate().map(|(direction, (from, to))| {
        let shared = Arc::clone(shared);
        thread::Builder::new().name("pump".into()).spawn(move || {
            // When either direction ends, close both.
            let _ = pump(&from, &to, direction, cuts, &shared);
            let _ = from.shutdown(Shutdown::Both);
            let _ = to.shutdown(Shutdown::Both);
        })
    });
    pumps.collect()
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, direction: usize, cuts: u64, shared: &Shared) -> io::Result<()> {
    let mut piece = [0; PIECE_BYTES];
    let mut pieces = 0_u64;
    while shared.cuts.load(Ordering::Relaxed) == cuts {
        let link_faults = *shared.link_faults[direction].lock();
        if link_faults.held {
            thread::sleep(POLL_INTERVAL);
            continue;
        }
        let len = match from.read(&mut piece) {
            Ok(0) => return Ok(()),
            Ok(len) => len,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => continue,
            Err(error) => return Err(error),
        };
        // The faults may have changed during the read.
        let link_faults = *shared.link_faults[direction].lock();
        pieces += 1;
        thread::sleep(link_faults.delay);
        if link_faults.bytes_per_s > 0 {
            thread::sleep(Duration::from_secs_f64(len as f64 / link_faults.bytes_per_s as f64));
        }
        if link_faults.corrupt_one_in > 0 && pieces.is_multiple_of(link_faults.corrupt_one_in) {
            piece[pieces as usize * 7 % len] ^= 1 << (pieces % 8);
            shared.corrupted.fetch_add(1, Ordering::Relaxed);
        }
        to.write_all(&piece[..len])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    /// A proxy, a client's side of a connection through it, and the server's side.
    fn pair() -> (Proxy, TcpStream, TcpStream) {
        let server = TcpListener::bind("127.0.0.1:0").expect("bound");
        let target = server.local_addr().expect("bound");
        let proxy = Proxy::start(target.ip(), target).expect("started");
        let client = TcpStream::connect(proxy.address()).expect("connected");
        let (accepted, _) = server.accept().expect("accepted");
        for stream in [&client, &accepted] {
            stream.set_read_timeout(Some(Duration::from_secs(20))).expect("set");
        }
        (proxy, client, accepted)
    }

    #[test]
    fn bytes_pass_are_corrupted_and_wait_in_one_direction_alone() {
        let (proxy, mut client, mut server) = pair();
        let mut got = [0; 4];
        client.write_all(b"ping").expect("written");
        server.read_exact(&mut got).expect("read");
        assert_eq!(&got, b"ping");

        proxy.set_towards(LinkFaults { corrupt_one_in: 1, ..LinkFaults::default() });
        client.write_all(b"ping").expect("written");
        server.read_exact(&mut got).expect("read");
        assert_ne!(&got, b"ping");
        assert!(proxy.corrupted() > 0);

        proxy.set_towards(LinkFaults { held: true, ..LinkFaults::default() });
        client.write_all(b"held").expect("written");
        server.write_all(b"pong").expect("written");
        client.read_exact(&mut got).expect("the way back is open");
        assert_eq!(&got, b"pong");
        proxy.set_towards(LinkFaults::default());
        server.read_exact(&mut got).expect("it had waited");
        assert_eq!(&got, b"held");
    }

    #[test]
    fn bytes_come_no_sooner_than_they_may() {
        let (proxy, mut client, mut server) = pair();
        let least = Duration::from_millis(50);
        let (late, slow) = (
            LinkFaults { delay: least, ..LinkFaults::default() },
            LinkFaults { bytes_per_s: 80, ..LinkFaults::default() },
        );
        for link_faults in [late, slow] {
            proxy.set_towards(link_faults);
            let begun = Instant::now();
            client.write_all(b"ping").expect("written");
            server.read_exact(&mut [0; 4]).expect("read");
            assert!(begun.elapsed() >= least, "{link_faults:?}");
        }
    }

    #[test]
    fn a_cut_ends_both_sides() {
        let (proxy, client, server) = pair();
        proxy.cut();
        for mut stream in [&client, &server] {
            let read = stream.read(&mut [0]).map_err(|error| error.kind());
            assert!(matches!(read, Ok(0) | Err(io::ErrorKind::ConnectionReset)), "{read:?}");
        }
    }
}
