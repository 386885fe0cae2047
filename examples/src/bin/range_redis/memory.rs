//! The memory for the buffers of all connections: their commands, and their replies.
//!
//! A buffer is reserved before it is filled, at the largest size that it can reach.
//!
//! Invariants:
//! - Connections cannot wait for each other forever, because one at a time may overdraw the total. It does so only
//!   until it has answered the commands that it has begun to read.
//! - Reads that have no values yet reserve at most half of the total and [`CONFIRMED_BYTES`], so they cannot keep a
//!   connection from its input.

use std::io;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

const TOTAL_BYTES: usize = 256 << 20;
/// The share of the second half of the total for reads whose ranges have just answered.
const CONFIRMED_BYTES: usize = 96 << 20;
/// With less free memory than this, a connection that holds much is closed once its client has stalled for the timeout.
const SCARCE_BYTES: usize = 2 << 20;
const HARMLESS_BYTES_MAX: usize = 64 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// What a connection's transaction may always hold, what it may hold at most, and what all hold beyond the first.
const HELD_BYTES_MIN: usize = 64 << 10;
const HELD_BYTES_MAX: usize = 4 << 20;
const HELD_TOTAL_BYTES: usize = 64 << 20;

static HELD: Semaphore = Semaphore::const_new(HELD_TOTAL_BYTES);
static FREE: Semaphore = Semaphore::const_new(TOTAL_BYTES);
static CONFIRMED: Semaphore = Semaphore::const_new(CONFIRMED_BYTES);
static OVERDRAFT: Semaphore = Semaphore::const_new(1);

#[derive(Clone, Copy)]
pub(crate) enum Buffer {
    Input,
    Reply,
}

/// The memory of one connection, or of one command that runs ahead of the connection's next reply.
pub(crate) struct Account {
    /// By [`Buffer`].
    bytes: [usize; 2],
    granted: SemaphorePermit<'static>,
    overdraft: Option<SemaphorePermit<'static>>,
}

impl Account {
    pub(crate) fn new() -> Self {
        Self { bytes: [0; 2], granted: FREE.try_acquire_many(0).expect("it is never closed"), overdraft: None }
    }

    /// Reserves a reply that is not needed yet, if that leaves half of the total free.
    pub(crate) fn ahead(bytes: usize) -> Option<Self> {
        let mut account = Self::new();
        account.try_reserve_reply(bytes).then_some(account)
    }

    /// Reserves a reply if the account has the memory already, or half of the total stays free.
    pub(crate) fn try_reserve_reply(&mut self, bytes: usize) -> bool {
        let missing = (self.bytes[Buffer::Input as usize] + bytes).saturating_sub(self.granted.num_permits());
        if missing > 0 && self.overdraft.is_none() {
            match FREE.try_acquire_many(missing as u32) {
                Ok(granted) if FREE.available_permits() >= TOTAL_BYTES / 2 => self.granted.merge(granted),
                _ => return false,
            }
        }
        self.bytes[Buffer::Reply as usize] = bytes;
        true
    }

    /// Waits until the reply may grow by `bytes`, for a read whose ranges have just answered. They can still fail, so
    /// the read must keep the permit until it ends. Call it only after [`Self::try_reserve_reply`] has failed.
    pub(crate) async fn reserve_confirmed(&mut self, bytes: usize) -> SemaphorePermit<'static> {
        let permit = CONFIRMED.acquire_many(bytes as u32).await.expect("it is never closed");
        self.reserve(Buffer::Reply, self.bytes[Buffer::Reply as usize] + bytes).await;
        permit
    }

    /// Waits until `buffer` may grow to `bytes`.
    pub(crate) async fn reserve(&mut self, buffer: Buffer, bytes: usize) {
        if self.overdraft.is_some() {
            self.bytes[buffer as usize] = bytes;
            return;
        }
        tokio::select! {
            biased;
            () = self.reserve_within_total(buffer, bytes) => {}
            overdraft = OVERDRAFT.acquire() => self.overdraft = overdraft.ok(),
        }
    }

    /// Reserves memory without using the overdraft, for a buffer that has no limit of its own.
    pub(crate) async fn reserve_within_total(&mut self, buffer: Buffer, bytes: usize) {
        self.bytes[buffer as usize] = bytes;
        let missing = self.bytes.iter().sum::<usize>().saturating_sub(self.granted.num_permits()) as u32;
        // Unlike an attempt, a wait may yield to other tasks although memory is free.
        let granted = match FREE.try_acquire_many(missing) {
            Ok(granted) => granted,
            Err(_) => FREE.acquire_many(missing).await.expect("it is never closed"),
        };
        self.granted.merge(granted);
    }

    /// Records the size that `buffer` has, and returns the memory that is not needed.
    pub(crate) fn settle(&mut self, buffer: Buffer, bytes: usize) {
        self.bytes[buffer as usize] = bytes;
        if let Some(spare) = self.granted.num_permits().checked_sub(self.bytes.iter().sum()) {
            drop(self.granted.split(spare));
            self.end_overdraft();
        }
    }

    /// Lets another connection overdraw the total. The next reservation then also waits for what this account lacks.
    pub(crate) fn end_overdraft(&mut self) {
        self.overdraft = None;
    }

    /// Resolves if a client that makes no progress meanwhile should lose its connection, since others need the memory.
    pub(crate) fn stalled(&self) -> impl Future<Output = io::Error> + use<> {
        let holds_much = self.overdraft.is_some() || self.bytes.iter().sum::<usize>() > HARMLESS_BYTES_MAX;
        async move {
            if !holds_much {
                return std::future::pending().await;
            }
            loop {
                tokio::time::sleep(STALL_TIMEOUT).await;
                if FREE.available_permits() < SCARCE_BYTES {
                    tracing::warn!(
                        "closing a stalled connection, because the clients' buffers have reached their limit"
                    );
                    return io::ErrorKind::OutOfMemory.into();
                }
            }
        }
    }
}

/// The memory of a connection's watched keys and queued commands. A client may keep them for any time, so they have a
/// total of their own, and nothing waits for it.
#[derive(Default)]
pub(crate) struct Held {
    bytes: usize,
    granted: Option<SemaphorePermit<'static>>,
}

impl Held {
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), String> {
        let total = self.bytes + bytes;
        if total > HELD_BYTES_MAX {
            return Err(format!("the queued commands and watched keys exceed {HELD_BYTES_MAX} bytes; divide them"));
        }
        if total > HELD_BYTES_MIN {
            let missing = total - self.bytes.max(HELD_BYTES_MIN);
            let more = HELD.try_acquire_many(missing as u32);
            let more = more.map_err(|_| "the open transactions of all connections have used up their memory")?;
            match &mut self.granted {
                Some(granted) => granted.merge(more),
                None => self.granted = Some(more),
            }
        }
        self.bytes = total;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    fn now<T>(future: impl Future<Output = T>) -> Option<T> {
        let Poll::Ready(output) = pin!(future).poll(&mut Context::from_waker(Waker::noop())) else { return None };
        Some(output)
    }

    #[test]
    fn reads_whose_ranges_fail_after_a_confirmation_leave_memory_for_input() {
        let unconfirmed = Vec::from_iter(std::iter::from_fn(|| Account::ahead(1 << 20)));
        let confirmed = Vec::from_iter(std::iter::from_fn(|| {
            let mut account = Account::new();
            now(account.reserve_confirmed(1 << 20)).map(|permit| (account, permit))
        }));
        assert_eq!((unconfirmed.len(), confirmed.len()), (128, 96));
        assert!(now(Account::new().reserve_within_total(Buffer::Input, 32 << 20)).is_some());
    }
}
