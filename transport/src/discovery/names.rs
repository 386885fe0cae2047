//! Resolves DNS names in the background, and caches the results.
//!
//! Invariants: no caller waits for a lookup; a name has at most one lookup in flight; a failed lookup keeps the
//! previous result. Threads exist only while there are lookups, and nothing joins them, because a lookup cannot be
//! cancelled.

use super::address::{Address, Target};
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The most concurrent lookups. There are several, so that a slow name does not delay the others.
const THREADS_MAX: usize = 16;
/// The most addresses kept per name.
const ADDRESSES_MAX: usize = 16;
/// The minimum pause between two lookups of a name, since every lane reconnects separately.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// Resolves the DNS names in [`Address`]es.
pub trait Resolver: Send + Sync + 'static {
    /// Returns the addresses of `name`, most preferred first. The first 16 are used.
    ///
    /// This runs on a background thread and may block. Calls for different names run concurrently.
    ///
    /// # Errors
    /// After an error or an empty list, the host keeps the previous addresses and asks again later.
    fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

/// The operating system's resolver.
#[derive(Clone, Copy, Debug)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        (name, port).to_socket_addrs().map(Iterator::collect)
    }
}

/// The pending lookups of a host.
pub(crate) struct Lookups {
    host: HostId,
    resolver: Arc<dyn Resolver>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Weak<Endpoint>>,
    threads: usize,
}

/// An address, and what it last resolved to.
pub(crate) struct Endpoint {
    address: Address,
    lookups: Arc<Lookups>,
    on_change: Box<dyn Fn() + Send + Sync>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The resolved addresses. The first address is dialled.
    resolved: Vec<SocketAddr>,
    is_pending: bool,
    looked_up: Option<Instant>,
    is_failing: bool,
}

impl Lookups {
    pub(super) fn new(host: HostId, resolver: Arc<dyn Resolver>) -> Arc<Self> {
        Arc::new(Self { host, resolver, queue: Mutex::default() })
    }

    /// Starts to resolve `address`. `on_change` is called, with no lock held, whenever its result changes.
    pub(crate) fn endpoint(
        self: &Arc<Self>,
        address: Address,
        on_change: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Endpoint> {
        let cache = Mutex::new(Cache { resolved: address.socket_addr().into_iter().collect(), ..Cache::default() });
        let endpoint = Arc::new(Endpoint { address, lookups: Arc::clone(self), on_change: Box::new(on_change), cache });
        endpoint.refresh();
        endpoint
    }

    /// Queues a lookup. Returns false if no thread can run it.
    fn submit(self: &Arc<Self>, endpoint: Weak<Endpoint>) -> bool {
        let mut queue = self.queue.lock();
        if queue.threads < THREADS_MAX {
            let lookups = Arc::clone(self);
            match std::thread::Builder::new().name(format!("lb{}-dns", self.host)).spawn(move || lookups.work()) {
                Ok(_) => queue.threads += 1,
                Err(error) => tracing::warn!(%error, "cannot spawn a thread to resolve a name"),
            }
        }
        if queue.threads > 0 {
            queue.waiting.push_back(endpoint);
        }
        queue.threads > 0
    }

    fn work(&self) {
        loop {
            let mut queue = self.queue.lock();
            let Some(next) = queue.waiting.pop_front() else {
                queue.threads -= 1;
                return;
            };
            drop(queue);
            if let Some(endpoint) = next.upgrade() {
                endpoint.look_up();
            }
        }
    }
}

impl Endpoint {
    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    /// The address to dial.
    pub(crate) fn current(&self) -> Option<SocketAddr> {
        self.cache.lock().resolved.first().copied()
    }

    pub(crate) fn all(&self) -> Vec<SocketAddr> {
        self.cache.lock().resolved.clone()
    }

    /// Records that connecting to `address` failed, and switches to the name's next address, unless another lane has
    /// switched already.
    pub(crate) fn failed(&self, address: SocketAddr) {
        let mut cache = self.cache.lock();
        if cache.resolved.first() == Some(&address) {
            cache.resolved.rotate_left(1);
        }
    }

    /// Resolves the name again in the background, unless that was just done.
    pub(crate) fn refresh(self: &Arc<Self>) {
        let mut cache = self.cache.lock();
        let is_fresh = cache.looked_up.is_some_and(|at| at.elapsed() < LOOKUP_INTERVAL);
        if self.address.socket_addr().is_none() && !cache.is_pending && !is_fresh {
            cache.is_pending = self.lookups.submit(Arc::downgrade(self));
        }
    }

    fn look_up(&self) {
        let Target::Name(name, port) = &self.address.0 else { return };
        let found = match catch_unwind(AssertUnwindSafe(|| self.lookups.resolver.resolve(name, *port))) {
            Ok(Ok(found)) if found.is_empty() => Err(io::Error::other("the name has no address")),
            Ok(found) => found,
            Err(_) => Err(io::Error::other("the resolver panicked")),
        };
        let mut cache = self.cache.lock();
        (cache.is_pending, cache.looked_up) = (false, Some(Instant::now()));
        let was_failing = std::mem::replace(&mut cache.is_failing, found.is_err());
        let has_changed = found.as_ref().is_ok_and(|found| cache.update(found));
        drop(cache);
        match found {
            Ok(found) if has_changed => {
                tracing::info!(address = %self.address, ?found, "name resolved");
                (self.on_change)();
            }
            Err(error) if !was_failing => tracing::warn!(address = %self.address, %error, "cannot resolve; retrying"),
            _ => {}
        }
    }
}

impl Cache {
    /// Adopts the result of a lookup, and returns whether it differs from the previous result. Known addresses keep
    /// their order, so a DNS server that shuffles its answers causes no reconnect.
    fn update(&mut self, found: &[SocketAddr]) -> bool {
        let before = self.resolved.clone();
        self.resolved.retain(|address| found.contains(address));
        for address in found {
            if self.resolved.len() < ADDRESSES_MAX && !self.resolved.contains(address) {
                self.resolved.push(*address);
            }
        }
        self.resolved != before
    }
}
