//! Lines of JSON on a socket. Each line has a size limit and a deadline, however slowly the other side proceeds.

use longboat_transport::tcp::links::Established;
use longboat_transport::tcp::tls::EndpointSession;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use socket2::Socket;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A page of rows ends at this size.
const PAGE_BYTES: usize = 256 << 10;

/// Divides a list into pages that each fit in a line.
pub(crate) fn pages<T: Serialize>(mut rows: &[T]) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fills_page = |row: &T| {
            bytes += serde_json::to_vec(row).map_or(0, |json| json.len());
            bytes >= PAGE_BYTES
        };
        let count = rows.iter().position(fills_page).map_or(rows.len(), |last| last + 1);
        rows.split_off(..count).filter(|page| !page.is_empty())
    })
}

/// A line that the host sends. The last one is a result or an error.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response<T> {
    Progress(T),
    Result(T),
    Error(String),
    /// The error of a `cluster` request.
    Failure(Failure),
}

/// Why a request failed.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    /// A stable name in snake case.
    pub(crate) kind: String,
    pub(crate) message: String,
    /// The fields of the error, or null.
    #[serde(default)]
    pub(crate) details: Value,
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Lines(BufReader<Channel>);

#[derive(Debug)]
struct Channel {
    socket: Timed,
    tls: Option<EndpointSession>,
}

impl Lines {
    /// `timeout` is the time allowed for each line.
    pub(crate) fn new(socket: Socket, timeout: Duration) -> Self {
        Self::over(Timed::new(Arc::new(socket), timeout), None)
    }

    pub(crate) fn over(socket: Timed, tls: Option<EndpointSession>) -> Self {
        Self(BufReader::new(Channel { socket, tls }))
    }

    pub(crate) fn session(&self) -> Option<&EndpointSession> {
        self.0.get_ref().tls.as_ref()
    }

    /// Converts the connection into a link that carries frames. Neither side may have sent anything after its last
    /// line.
    pub(crate) fn into_link(self, level: u32) -> io::Result<Established> {
        if !self.0.buffer().is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "data follows the hello"));
        }
        let Channel { socket, tls } = self.0.into_inner();
        let socket = Arc::try_unwrap(socket.stream).or_else(|shared| shared.try_clone())?;
        Ok(Established { stream: socket.into(), tls, level })
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.0.get_mut().socket.timeout = timeout;
    }

    /// Reads a line, which ends with a newline or with the stream. Returns no bytes at the end of the stream.
    pub(crate) fn read(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.0.get_mut().socket.restart();
        let mut line = Vec::new();
        (&mut self.0).take(bytes_max as u64 + 1).read_until(b'\n', &mut line)?;
        if line.len() > bytes_max {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("it is longer than {bytes_max} bytes")));
        }
        Ok(line)
    }

    pub(crate) fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(value)?;
        line.push(b'\n');
        let Channel { socket, tls } = self.0.get_mut();
        socket.restart();
        match tls {
            Some(tls) => tls.write_all(socket, &line),
            None => socket.write_all(&line),
        }
    }
}

impl Read for Channel {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.read(&mut self.socket, buf),
            None => self.socket.read(buf),
        }
    }
}

/// A socket whose operations block until a common deadline.
#[derive(Debug)]
pub(crate) struct Timed {
    stream: Arc<Socket>,
    timeout: Duration,
    deadline: Instant,
}

impl Timed {
    pub(crate) fn new(stream: Arc<Socket>, timeout: Duration) -> Self {
        Self { stream, timeout, deadline: crate::after(timeout) }
    }

    /// Returns the next byte without consuming it, or `None` at the end of the stream.
    pub(crate) fn peek(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        let bytes = self.retry(PollFlags::IN, |stream| Ok(recv(stream, &mut byte[..], RecvFlags::PEEK)?.0))?;
        Ok((bytes > 0).then_some(byte[0]))
    }

    fn restart(&mut self) {
        self.deadline = crate::after(self.timeout);
    }

    /// Retries a nonblocking operation until the deadline.
    fn retry(&self, ready: PollFlags, mut operation: impl FnMut(&Socket) -> io::Result<usize>) -> io::Result<usize> {
        self.stream.set_nonblocking(true)?;
        loop {
            match operation(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            let left = self.deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
            // Some systems reject a wait that does not fit in 32 bits of milliseconds.
            let wait = left.min(Duration::from_secs(3600)).try_into().expect("an hour is a valid timeout");
            poll(&mut [PollFd::new(&*self.stream, ready)], Some(&wait))?;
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
        self.retry(PollFlags::OUT, |stream| Ok(send(stream, buf, SendFlags::NOSIGNAL)?))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_bounded_by_bytes_and_have_every_row() {
        let rows = vec!["x".repeat(PAGE_BYTES / 4); 9];
        assert_eq!(Vec::from_iter(pages(&rows).map(<[_]>::len)), [4, 4, 1]);
        assert_eq!(pages(&[0; 5_000]).count(), 1);
        assert_eq!(pages::<u8>(&[]).count(), 0);
    }
}
