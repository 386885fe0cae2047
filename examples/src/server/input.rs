//! The bytes that a connection has received and not yet parsed.
//!
//! Clients write a whole pipeline before they read, so the server reads on while their commands wait.

use crate::resp::{self, ProtocolError};
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

/// The most bytes of commands that wait on one connection.
pub(crate) const BACKLOG_BYTES_MAX: usize = 256 << 20;
/// The most bytes that move from the backlog to the parser at a time.
const STEP_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct Input {
    /// The oldest bytes. Parsed commands share this buffer, so growing it copies it.
    front: BytesMut,
    backlog: VecDeque<u8>,
}

impl Input {
    /// How many more bytes fit.
    pub(crate) fn room(&self) -> usize {
        BACKLOG_BYTES_MAX - self.backlog.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.front.is_empty() && self.backlog.is_empty()
    }

    /// Appends bytes that fit.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        if self.backlog.is_empty() && self.front.len() < STEP_BYTES {
            self.front.extend_from_slice(bytes);
        } else {
            self.backlog.extend(bytes);
        }
    }

    /// Takes the next command, if it is complete.
    pub(crate) fn parse(&mut self) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        loop {
            let command = resp::parse(&mut self.front)?;
            if command.is_some() || self.backlog.is_empty() {
                return Ok(command);
            }
            let (oldest, _) = self.backlog.as_slices();
            let bytes = oldest.len().min(STEP_BYTES);
            self.front.extend_from_slice(&oldest[..bytes]);
            self.backlog.drain(..bytes);
            if self.backlog.is_empty() {
                self.backlog.shrink_to(STEP_BYTES);
            }
        }
    }
}
