//! Level-triggered readiness on top of mio, which reports only changes.
//!
//! A reported flag is remembered, and repeated by every poll, until a read or write shows that the socket is no longer
//! ready. Detecting this takes no extra system call: a short read or write is enough.
//!
//! Invariant: only the polling thread sets flags, and a flag is cleared only if no event was recorded during the read
//! or write that found the socket not ready. So a race causes a spurious event, never a lost one.

use super::sockets::{Event, EventFlags};
use super::token;
use ahash::AHashMap;
use longboat_io::platform::PollTimer;
use mio::unix::SourceFd;
use mio::{Interest, Token};
use parking_lot::Mutex;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

/// The maximum number of events per system call. The rest are returned by the next call.
const EVENTS_MAX: usize = 256;
/// The token of all event sources whose only purpose is to end a wait.
pub(super) const WAKE: Token = Token(usize::MAX);
/// The unit of the event counter in [`State::ready`].
const ONE_EVENT: u32 = 1 << u8::BITS;

/// The part of the readiness tracking that the polling thread owns.
#[derive(Debug)]
pub(super) struct Poll {
    poll: mio::Poll,
    found: mio::Events,
    timer: PollTimer,
    registry: Arc<Registry>,
    /// The sockets that the last poll reported.
    ready: Vec<Arc<State>>,
}

/// The sockets of one [`Poll`].
#[derive(Debug)]
pub(super) struct Registry {
    mio: mio::Registry,
    watched: Mutex<AHashMap<Token, Arc<State>>>,
    next_token: AtomicUsize,
}

/// The registration of one socket. Drop it before the socket is closed.
#[derive(Debug)]
pub(super) struct Watch {
    registry: Arc<Registry>,
    descriptor: RawFd,
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    token: Token,
    name: AtomicU64,
    wanted: AtomicU32,
    /// The flags in the low byte, and a wrapping count of recorded events above it.
    ready: AtomicU32,
}

impl Poll {
    pub(super) fn new() -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        let timer = PollTimer::new()?;
        if let Some(descriptor) = timer.descriptor() {
            poll.registry().register(&mut SourceFd(&descriptor.as_raw_fd()), WAKE, Interest::READABLE)?;
        }
        let mio = poll.registry().try_clone()?;
        let registry = Arc::new(Registry { mio, watched: Mutex::default(), next_token: AtomicUsize::new(0) });
        Ok(Self { poll, found: mio::Events::with_capacity(EVENTS_MAX), timer, registry, ready: Vec::new() })
    }

    pub(super) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// For sources that use the [`WAKE`] token.
    pub(super) fn mio(&self) -> &mio::Registry {
        self.poll.registry()
    }

    /// Appends the events of all ready sockets. Blocks for at most `timeout` if there are none.
    pub(super) fn poll(&mut self, timeout: Duration, events: &mut Vec<Event>) {
        self.ready.retain(|state| state.event().is_some());
        let timeout = if self.ready.is_empty() { timeout } else { Duration::ZERO };
        self.timer.prepare(timeout);
        match self.poll.poll(&mut self.found, Some(timeout)) {
            Ok(()) => self.record(events),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => tracing::error!(%error, "polling sockets failed"),
        }
        events.extend(self.ready.iter().filter_map(|state| state.event()));
    }

    fn record(&mut self, events: &mut Vec<Event>) {
        let watched = self.registry.watched.lock();
        for event in &self.found {
            if event.token() == WAKE {
                events.push((token::WAKE, EventFlags::IN));
            } else if let Some(state) = watched.get(&event.token()) {
                let flags = u32::from(flags_of(event).bits());
                let _ = state.ready.try_update(SeqCst, SeqCst, |ready| Some(ready.wrapping_add(ONE_EVENT) | flags));
                self.ready.push(Arc::clone(state));
            }
        }
        self.ready.sort_unstable_by_key(|state| state.token);
        self.ready.dedup_by_key(|state| state.token);
    }
}

fn flags_of(event: &mio::event::Event) -> EventFlags {
    let mut flags = EventFlags::empty();
    flags.set(EventFlags::IN, event.is_readable());
    flags.set(EventFlags::OUT, event.is_writable());
    flags.set(EventFlags::ERR, event.is_error());
    flags.set(EventFlags::RDHUP, event.is_read_closed());
    flags.set(EventFlags::HUP, event.is_read_closed() && event.is_write_closed());
    flags
}

impl State {
    fn event(&self) -> Option<Event> {
        let flags = |bits: &AtomicU32| EventFlags::from_bits_truncate(bits.load(SeqCst) as u8);
        let mut ready = flags(&self.ready);
        // Once the peer has closed its side, keep reporting the socket as readable even after a short read, so that the
        // end of the stream is read.
        if ready.contains(EventFlags::RDHUP) {
            ready |= EventFlags::IN;
        }
        let reported = ready & flags(&self.wanted);
        (!reported.is_empty()).then(|| (self.name.load(SeqCst), reported))
    }
}

impl Watch {
    pub(super) fn new(registry: Arc<Registry>, descriptor: RawFd) -> Self {
        let token = Token(registry.next_token.fetch_add(1, SeqCst) % WAKE.0);
        let state = State { token, name: AtomicU64::new(0), wanted: AtomicU32::new(0), ready: AtomicU32::new(0) };
        Self { registry, descriptor, state: Arc::new(state) }
    }

    pub(super) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Reports `events`, errors and hang-ups under `name` from now on.
    pub(super) fn set(&self, name: u64, events: EventFlags) -> io::Result<()> {
        let (state, source) = (&self.state, &mut SourceFd(&self.descriptor));
        // mio cannot register interest in the end of the stream alone, or an empty interest. So unwanted flags are
        // masked instead.
        let interest =
            if events.contains(EventFlags::OUT) { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        let mut watched = self.registry.watched.lock();
        state.name.store(name, SeqCst);
        state.wanted.store((events | EventFlags::ERR | EventFlags::HUP).bits().into(), SeqCst);
        // Both `register` and `reregister` make the system report the socket if it is ready now, which also wakes the
        // polling thread.
        if watched.contains_key(&state.token) {
            return self.registry.mio.reregister(source, state.token, interest);
        }
        self.registry.mio.register(source, state.token, interest)?;
        watched.insert(state.token, Arc::clone(state));
        Ok(())
    }

    /// Runs a call on the socket, and clears `flag` if its result shows that another call would block.
    pub(super) fn consume<T>(&self, flag: EventFlags, call: impl FnOnce() -> T, exhausted: impl Fn(&T) -> bool) -> T {
        let (before, flag) = (self.state.ready.load(SeqCst), u32::from(flag.bits()));
        let result = call();
        if before & flag != 0 && exhausted(&result) {
            let _ = self.state.ready.compare_exchange(before, before & !flag, SeqCst, SeqCst);
        }
        result
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.state.wanted.store(0, SeqCst);
        if self.registry.watched.lock().remove(&self.state.token).is_some() {
            // On failure the system may still report the token, which is now unknown and ignored.
            let _ = self.registry.mio.deregister(&mut SourceFd(&self.descriptor));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A poll that ends by its own timeout returns no event. So an event proves that the timer ended the poll, and the
    /// test needs no clock.
    #[test]
    fn every_expiry_of_the_timer_ends_a_poll() -> io::Result<()> {
        let mut poll = Poll::new()?;
        if poll.timer.descriptor().is_none() {
            return Ok(());
        }
        for _ in 0..3 {
            let mut events = Vec::new();
            poll.poll(Duration::from_micros(250), &mut events);
            if events.is_empty() {
                // The kernel delivered the two timeouts out of order.
                poll.poll(Duration::from_secs(3600), &mut events);
            }
            assert_eq!(events, [(token::WAKE, EventFlags::IN)]);
        }
        Ok(())
    }
}
