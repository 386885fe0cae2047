//! Lines of JSON on a socket. Each line has a size limit and a deadline, however slowly the other side proceeds.

use rustix::event::{PollFd, PollFlags, poll};
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// A line that the host sends. The last one is a result or an error.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response<T> {
    Progress(T),
    Result(T),
    Error(String),
    /// The error of a `cluster` request.
    Failure(super::cluster::Failure),
}

/// One end of a connection.
#[derive(Debug)]
pub(super) struct Lines {
    socket: BufReader<Timed>,
    timeout: Duration,
}

impl Lines {
    /// `timeout` is the time allowed for each line.
    pub(super) fn new(stream: UnixStream, timeout: Duration) -> Self {
        Self { socket: BufReader::new(Timed { stream, deadline: Instant::now() }), timeout }
    }

    /// Reads a line, which ends with a newline or with the stream. Returns no bytes at the end of the stream.
    pub(super) fn read(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.socket.get_mut().deadline = crate::after(self.timeout);
        let mut line = Vec::new();
        (&mut self.socket).take(bytes_max as u64 + 1).read_until(b'\n', &mut line)?;
        if line.len() > bytes_max {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("it is longer than {bytes_max} bytes")));
        }
        Ok(line)
    }

    pub(super) fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(value)?;
        line.push(b'\n');
        self.socket.get_mut().deadline = crate::after(self.timeout);
        self.socket.get_mut().write_all(&line)
    }
}

#[derive(Debug)]
struct Timed {
    stream: UnixStream,
    deadline: Instant,
}

impl Timed {
    /// Retries a nonblocking operation until the deadline.
    fn retry(
        &self,
        ready: PollFlags,
        mut operation: impl FnMut(&UnixStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.stream.set_nonblocking(true)?;
        loop {
            match operation(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            let left = self.deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
            // Some systems reject a wait that does not fit in 32 bits of milliseconds.
            let wait = left.min(Duration::from_secs(3600)).try_into().expect("an hour is a valid timeout");
            poll(&mut [PollFd::new(&self.stream, ready)], Some(&wait))?;
        }
    }
}

impl Read for Timed {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, |mut stream| stream.read(buf))
    }
}

impl Write for Timed {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, |mut stream| stream.write(buf))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
