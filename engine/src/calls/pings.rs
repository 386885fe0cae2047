//! Distinguishes a peer that has stopped answering from a peer whose handlers are slow.
//!
//! A paused host or a cut link breaks no connection, and hosts that share no group exchange no heartbeats. So this host
//! pings a peer while a watched call waits for it, and on request. The peer's poller answers at once. A peer that does
//! not answer counts as unreachable (`is_silent`) until it answers again.
//!
//! Time is counted in ticks, so a pause of this host counts as a single tick, however long it lasts.

/// The interval between pings.
pub(super) const PING_NANOS: u64 = 100_000_000;
/// The service number of a ping.
pub(super) const PING_SERVICE: u8 = 0;
/// The number of unanswered pings that make a peer unreachable. One ping is enough if the peer's heartbeats have
/// stopped too.
const UNANSWERED_MAX: u32 = 10;

/// The pings to one peer.
#[derive(Default)]
pub(super) struct Pings {
    /// The pings sent since the peer's last reply of any kind.
    unanswered: u32,
    /// The peer has replied since the last tick.
    has_replied: bool,
    /// The peer answers pings although the failure detector suspects it. This happens when all of the peer's replicas
    /// have stopped, so that it sends no heartbeats.
    defies_suspicion: bool,
    is_silent: bool,
    /// A ping is due at the next tick, even if no call waits.
    is_requested: bool,
}

impl Pings {
    pub(super) fn is_silent(&self) -> bool {
        self.is_silent
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Records a reply. `is_awaited` says whether a watched call is in flight.
    pub(super) fn replied(&mut self, is_awaited: bool) {
        self.has_replied |= is_awaited || self.unanswered > 0;
        (self.unanswered, self.is_silent) = (0, false);
    }

    /// Returns whether to send a ping.
    pub(super) fn tick(&mut self, is_awaited: bool, is_suspected: bool) -> bool {
        let has_replied = std::mem::take(&mut self.has_replied);
        let is_awaited = std::mem::take(&mut self.is_requested) || is_awaited;
        self.defies_suspicion = is_suspected && (self.defies_suspicion || has_replied);
        if has_replied || (!is_awaited && self.unanswered == 0) {
            return false;
        }
        self.is_silent |= self.unanswered >= if is_suspected && !self.defies_suspicion { 1 } else { UNANSWERED_MAX };
        self.unanswered = self.unanswered.saturating_add(1);
        true
    }
}
