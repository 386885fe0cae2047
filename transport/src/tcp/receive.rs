//! The receive buffer of a connection.
//!
//! Frames share the buffer's memory. It starts small and grows while reads fill it, so a busy connection reads up to 1
//! MiB at a time and a frame retained by an idle group pins little memory.

use super::sockets::Connection;
use bytes::BytesMut;
use rustix::io::Errno;

/// The minimum read size.
const ROOM_BYTES_MIN: usize = 16 << 10;
/// The maximum read size: about what a socket buffers under load.
const ROOM_BYTES_MAX: usize = 1 << 20;
/// The read size shrinks after this many consecutive reads that use less than an eighth of it.
const QUIET_READS: u32 = 64;

/// The outcome of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// This many bytes were read, and more may be available.
    Some(usize),
    /// This many bytes were read, possibly zero. No more are available until the socket is readable again.
    Drained(usize),
    /// The other side has closed.
    Closed,
    /// The connection is broken.
    Failed(Errno),
}

#[derive(Debug)]
pub(super) struct ReceiveBuffer {
    pub(super) bytes: BytesMut,
    room_bytes: usize,
    quiet: u32,
}

impl ReceiveBuffer {
    /// Creates a buffer that allocates no memory until the first read.
    pub(super) fn new() -> Self {
        Self { bytes: BytesMut::new(), room_bytes: ROOM_BYTES_MIN, quiet: 0 }
    }

    /// Frees the buffer, unless it holds a partial frame.
    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() {
            *self = Self::new();
        }
    }

    /// Reads once. `needed` is the total size of the frame at the buffer's front, or 0 while that size is unknown.
    pub(super) fn receive(&mut self, socket: &dyn Connection, needed: usize) -> Received {
        let missing = needed.saturating_sub(self.bytes.len());
        let spare = self.bytes.capacity() - self.bytes.len();
        if spare < missing.max(self.room_bytes / 2) {
            self.bytes.reserve(missing.max(self.room_bytes));
        }
        let room_bytes = (self.bytes.capacity() - self.bytes.len()).min(ROOM_BYTES_MAX);
        let read = match socket.read(&mut self.bytes, room_bytes) {
            Ok(0) => return Received::Closed,
            Ok(read) => read,
            Err(Errno::AGAIN) => return Received::Drained(0),
            Err(errno) => return Received::Failed(errno),
        };
        self.adapt(read, room_bytes);
        if read < room_bytes { Received::Drained(read) } else { Received::Some(read) }
    }

    fn adapt(&mut self, read: usize, room_bytes: usize) {
        if read >= room_bytes {
            self.room_bytes = (self.room_bytes * 4).min(ROOM_BYTES_MAX);
            self.quiet = 0;
        } else if read * 8 >= self.room_bytes {
            self.quiet = 0;
        } else {
            self.quiet += 1;
            if self.quiet >= QUIET_READS {
                self.room_bytes = (self.room_bytes / 4).max(ROOM_BYTES_MIN);
                self.quiet = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tcp::system::{System, SystemSocket};
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    fn pair() -> (UnixStream, SystemSocket) {
        let (far, near) = UnixStream::pair().expect("a socket pair");
        (far, System::new().expect("descriptors").adopt(std::os::fd::OwnedFd::from(near).into()))
    }

    #[test]
    fn reads_grow_under_load_and_shrink_when_it_is_over() {
        let (mut far, near) = pair();
        far.set_nonblocking(true).expect("a socket option");
        let mut buffer = ReceiveBuffer::new();
        for _ in 0..6 {
            while far.write(&[1; 64 << 10]).is_ok() {}
            let _ = buffer.receive(&near, 0);
            buffer.bytes.clear();
        }
        let grown = buffer.room_bytes;
        assert!(grown > ROOM_BYTES_MIN, "room of {grown} bytes");
        while matches!(buffer.receive(&near, 0), Received::Some(_)) {}
        for _ in 0..QUIET_READS * 8 {
            far.write_all(b"x").expect("room in the socket");
            assert_eq!(buffer.receive(&near, 0), Received::Drained(1));
            buffer.bytes.clear();
        }
        assert_eq!(buffer.room_bytes, ROOM_BYTES_MIN);
        far.shutdown(std::net::Shutdown::Write).expect("a connected socket");
        assert_eq!(buffer.receive(&near, 0), Received::Closed);
    }

    #[test]
    fn released_buffer_keeps_a_partial_frame() {
        let (mut far, near) = pair();
        far.write_all(b"head").expect("room in the socket");
        let mut buffer = ReceiveBuffer::new();
        assert_eq!(buffer.receive(&near, 0), Received::Drained(4));
        buffer.shrink();
        assert_eq!(&buffer.bytes[..], b"head");
        buffer.bytes.clear();
        buffer.shrink();
        assert_eq!(buffer.bytes.capacity(), 0);
    }

    #[test]
    fn a_large_frame_gets_room_at_once() {
        let (mut far, near) = pair();
        far.write_all(b"head").expect("room in the socket");
        let mut buffer = ReceiveBuffer::new();
        assert_eq!(buffer.receive(&near, 5 << 20), Received::Drained(4));
        assert!(buffer.bytes.capacity() >= 5 << 20);
    }
}
