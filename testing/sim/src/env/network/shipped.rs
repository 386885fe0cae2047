//! The production transport on a simulated host, with [`wires`](super::wires) in place of sockets.

use super::wires::EndId;
use super::{Delivery, Network};
use bytes::{Bytes, BytesMut};
use longboat_io::Clock;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::tcp::sockets::{Connection, Errno, Event, EventFlags, Listener, Sockets};
use longboat_transport::{FrameSink, Lane, Sent, StaticRegistry, TcpConfig, TcpTransport, Transport, TransportStats};
use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const PORT: u16 = 7000;
/// The deployment ID of every host. It is nonzero so that the handshake compares a real value.
const DEPLOYMENT: u64 = 0x51B0;

fn address(host: HostId) -> SocketAddr {
    (Ipv4Addr::from(0x0A00_0000 | host.0 as u32), PORT).into()
}

fn host_at(address: SocketAddr) -> Option<HostId> {
    match address {
        SocketAddr::V4(v4) => Some(HostId(u64::from(u32::from(*v4.ip()) & 0x00FF_FFFF))),
        SocketAddr::V6(_) => None,
    }
}

/// The sockets of one host incarnation.
#[derive(Debug)]
struct SimSockets {
    network: Arc<Network>,
    host: HostId,
    pending: Arc<AtomicBool>,
}

#[derive(Debug)]
struct SimConnection {
    network: Arc<Network>,
    end: EndId,
}

#[derive(Debug)]
struct SimListener {
    network: Arc<Network>,
    host: HostId,
}

impl Sockets for SimSockets {
    fn now(&self) -> Instant {
        self.network.instant(self.network.clock.now())
    }

    fn dial(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let Some(to) = host_at(address) else { return Err(io::ErrorKind::AddrNotAvailable.into()) };
        let number = self.network.net.lock().dial(self.network.clock.now(), self.host, to);
        Ok(Box::new(SimConnection { network: Arc::clone(&self.network), end: (number, 0) }))
    }

    fn wait(&self, _timeout: Duration, _is_busy: &dyn Fn() -> bool, _events: &mut Vec<Event>) {}

    fn gather(&self, events: &mut Vec<Event>) {
        events.extend(self.network.net.lock().events(self.host));
    }

    fn wake(&self) {
        self.pending.store(true, Ordering::Relaxed);
    }
}

impl Connection for SimConnection {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.network.net.lock().watch(self.end, name, events);
        Ok(())
    }

    fn established(&self) -> io::Result<()> {
        Ok(self.network.net.lock().established(self.end)?)
    }

    fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno> {
        let parts: Vec<&[u8]> = buffers.iter().map(|buffer| &**buffer).collect();
        self.network.net.lock().write(self.network.clock.now(), self.end, &parts)
    }

    fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno> {
        let bytes_max = bytes_max.min(into.capacity() - into.len());
        self.network.net.lock().read(self.end, |arrived| {
            let taken = arrived.len().min(bytes_max);
            into.extend_from_slice(&arrived[..taken]);
            taken
        })
    }
}

impl Drop for SimConnection {
    fn drop(&mut self) {
        self.network.net.lock().close(self.network.clock.now(), self.end);
    }
}

impl Listener for SimListener {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.network.net.lock().watch_listener(self.host, name, events);
        Ok(())
    }

    fn accept(&self) -> io::Result<(Box<dyn Connection>, Option<SocketAddr>)> {
        let accepted = self.network.net.lock().accept(self.host);
        let Some((number, from)) = accepted else { return Err(io::ErrorKind::WouldBlock.into()) };
        let connection = SimConnection { network: Arc::clone(&self.network), end: (number, 1) };
        Ok((Box::new(connection), Some(address(from))))
    }
}

/// The production transport of one incarnation of a host, whose frames the checkers see.
#[derive(Debug)]
pub struct ShippedTransport {
    tcp: Arc<TcpTransport>,
    network: Arc<Network>,
    host: HostId,
    at: HostId,
    pending: Arc<AtomicBool>,
    /// The host claims the ID of another cluster.
    is_foreign: bool,
}

impl ShippedTransport {
    /// Listens as `host` at the address of `at`, in a cluster of `hosts` hosts.
    pub(super) fn join(
        network: &Arc<Network>,
        host: HostId,
        at: HostId,
        store: StoreId,
        incarnation: u64,
        hosts: u64,
    ) -> Arc<Self> {
        let pending = network.net.lock().listen(at);
        let config = TcpConfig {
            deployment_id: DEPLOYMENT,
            store_id: store,
            incarnation,
            seed: incarnation,
            ..TcpConfig::new(host, address(at))
        };
        let registry = StaticRegistry::new((1..=hosts).map(|host| (HostId(host), address(HostId(host)))));
        let network = Arc::clone(network);
        let sockets = SimSockets { network: Arc::clone(&network), host: at, pending: Arc::clone(&pending) };
        let listener = Box::new(SimListener { network: Arc::clone(&network), host: at });
        let tcp = TcpTransport::over(config, Arc::new(registry), Arc::new(sockets), listener, address(at));
        let tcp = tcp.expect("the configuration is valid, and watching a listener never fails");
        let is_foreign = network.oracle.timelines.is_foreign(host);
        Arc::new(Self { tcp, network, host, at, pending, is_foreign })
    }

    fn check_contact(&self) {
        if self.is_foreign {
            self.network.oracle.violate(format!("host {} exchanges frames with another cluster", self.host));
        }
    }

    /// Whether the poller was woken.
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Relaxed)
    }

    /// Like [`Self::is_pending`], but clears the flag.
    pub(crate) fn take_pending(&self) -> bool {
        self.is_pending() && self.pending.swap(false, Ordering::Relaxed)
    }

    /// The transport's next timer deadline.
    pub(crate) fn due(&self) -> Option<Time> {
        self.tcp.due().map(|due| self.network.time(due))
    }
}

/// A sink that forwards received frames and captures them for the timeline.
struct CapturingSink<'a> {
    sink: &'a mut dyn FrameSink,
    network: &'a Network,
    to: HostId,
}

impl FrameSink for CapturingSink<'_> {
    fn frame(&mut self, from: HostId, lane: Lane, frame: Bytes) {
        self.network.overhear(|| Delivery { from, to: self.to, lane, frame: frame.clone() });
        self.sink.frame(from, lane, frame);
    }

    fn disconnected(&mut self, host: HostId) {
        self.sink.disconnected(host);
    }

    fn connected(&mut self, host: HostId, store: StoreId, incarnation: u64) {
        self.sink.connected(host, store, incarnation);
    }

    fn notice_for(&mut self, host: HostId, store: StoreId) -> Vec<u8> {
        self.sink.notice_for(host, store)
    }

    fn refused(&mut self, host: HostId, store: StoreId, notice: &[u8]) {
        self.sink.refused(host, store, notice);
    }

    fn connect_failed(&mut self, host: HostId, reason: &str) {
        self.sink.connect_failed(host, reason);
    }
}

impl Transport for ShippedTransport {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        self.send_after(to, lane, &[], parts)
    }

    fn send_after(&self, to: HostId, lane: Lane, before: &[Bytes], parts: &[Bytes]) -> Sent {
        for frame in before.iter().cloned().chain([parts.concat().into()]) {
            self.network.check_sent(self.host, to, lane, frame);
        }
        let sent = self.tcp.send_after(to, lane, before, parts);
        self.network.count(sent);
        if sent == Sent::Queued {
            self.check_contact();
        }
        sent
    }

    fn is_bulk_clear(&self, to: HostId) -> bool {
        self.tcp.is_bulk_clear(to)
    }

    fn knows(&self, host: HostId) -> bool {
        self.tcp.knows(host)
    }

    fn set_admission(&self, admission: Box<dyn longboat_transport::Admission>) {
        self.tcp.set_admission(admission);
    }

    fn connect(&self, host: HostId) {
        self.tcp.connect(host);
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        let frames = self.tcp.poll(&mut CapturingSink { sink, network: &self.network, to: self.host });
        self.network.net.lock().look_again(self.at);
        if frames > 0 {
            self.check_contact();
        }
        frames
    }

    fn wait(&self, _timeout: Duration) {}

    fn wake(&self) {
        self.tcp.wake();
    }

    fn check_connections(&self) {
        self.tcp.check_connections();
    }

    fn shrink(&self) {
        self.tcp.shrink();
    }

    fn stats(&self) -> TransportStats {
        self.tcp.stats()
    }

    fn close(&self) {
        self.tcp.close();
    }
}
