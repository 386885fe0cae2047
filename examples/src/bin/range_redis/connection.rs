//! Accepts clients, and answers the commands of each in order.

use crate::commands::{Store, error_reply};
use crate::memory::{Account, Buffer};
use crate::parser::Parser;
use crate::password::Password;
use crate::session::{NOT_AUTHENTICATED, Session};
use bytes::{BufMut, BytesMut};
use longboat_examples::resp::ProtocolError;
use rustix::process::{Resource, getrlimit};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::ReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

static CONNECTIONS: Semaphore = Semaphore::const_new(512);
/// Only commands that were read together can run together.
const READ_BYTES: usize = 256 << 10;
/// A connection keeps its buffer after commands of up to this size.
const KEPT_BYTES_MAX: usize = 16 << 10;
/// The standard library allows 128, and a client that finds no room tries again only after a second.
const PENDING_CONNECTIONS_MAX: i32 = 4096;
/// A client that has yet to send the password may hold a connection for this long, and have this many bytes buffered.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const LOGIN_BYTES_MAX: usize = 64 << 10;
/// The backoff after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens at `address`, with room for a burst of connections.
pub(crate) fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    rustix::net::listen(&listener, PENDING_CONNECTIONS_MAX)?;
    Ok(listener)
}

/// Whether a descriptor is in the last eighth of the process's limit, which is left to the host. The system assigns the
/// lowest free descriptor first.
fn is_reserved(descriptor: RawFd) -> bool {
    getrlimit(Resource::Nofile).current.is_some_and(|limit| descriptor as u64 >= limit - limit / 8)
}

pub(crate) async fn accept(listener: TcpListener, store: &'static Store, password: Option<&'static Password>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve(stream, store, password))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(mut stream: TcpStream, store: &'static Store, password: Option<&'static Password>) -> io::Result<()> {
    let Some(_slot) = CONNECTIONS.try_acquire().ok().filter(|_| !is_reserved(stream.as_raw_fd())) else {
        return stream.write_all(b"-ERR max number of clients reached\r\n").await;
    };
    stream.set_nodelay(true)?;
    let mut connection =
        Connection { stream, input: BytesMut::new(), input_bytes: 0, account: Account::new(), waited: Duration::ZERO };
    let mut parser = Parser::default();
    let mut session = Session::new(store, password);
    if !timeout(LOGIN_TIMEOUT, log_in(&mut connection, &mut parser, &mut session)).await?? {
        return Ok(());
    }
    loop {
        let parsed = parser.fill(&mut session.waiting, &mut connection.input);
        // Sending a reply can add to the input, so only a pass without requests waits for more.
        if !session.waiting.is_empty() {
            session.waited = std::mem::take(&mut connection.waited);
        } else if parsed.is_ok() && connection.receive().await? == 0 {
            return Ok(());
        }
        while let Some(reply) = session.next_reply(&mut connection.account).await {
            connection.send(&reply.bytes).await?;
        }
        if session.has_quit {
            return Ok(());
        }
        if let Err(ProtocolError(problem)) = parsed {
            return connection.send(&error_reply(&format!("Protocol error: {problem}").into())).await;
        }
    }
}

/// Answers requests until the client is authenticated. Returns false if the connection must close before that.
async fn log_in(connection: &mut Connection, parser: &mut Parser, session: &mut Session) -> io::Result<bool> {
    while !session.is_authenticated() {
        let parsed = parser.fill(&mut session.waiting, &mut connection.input);
        if let Some(reply) = session.next_reply(&mut connection.account).await {
            // Unlike `send`, this reads nothing while the client does not read.
            connection.stream.write_all(&reply.bytes).await?;
        } else if session.has_quit || parsed.is_err() {
            return Ok(false);
        } else if connection.input.len() > LOGIN_BYTES_MAX {
            return connection.stream.write_all(NOT_AUTHENTICATED).await.map(|()| false);
        } else if connection.receive().await? == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

struct Connection {
    stream: TcpStream,
    input: BytesMut,
    /// The size of `input`, and of the commands that were parsed from it, which share its memory.
    input_bytes: usize,
    account: Account,
    /// How long the input has waited for memory since the last request was parsed.
    waited: Duration,
}

impl Connection {
    /// Waits for more input. All commands that were parsed must have been answered.
    async fn receive(&mut self) -> io::Result<usize> {
        let answered_bytes = self.input_bytes - self.input.len();
        if answered_bytes > KEPT_BYTES_MAX {
            self.input = BytesMut::from(&self.input[..]);
        }
        if answered_bytes > 0 {
            self.input_bytes = self.input.len();
            self.account.end_overdraft();
        }
        self.account.settle(Buffer::Reply, 0);
        loop {
            self.account.settle(Buffer::Input, self.input_bytes);
            let (mut reader, _) = self.stream.split();
            tokio::select! {
                biased;
                ready = reader.readable() => ready?,
                error = self.account.stalled() => return Err(error),
            }
            let began = Instant::now();
            self.account.reserve(Buffer::Input, self.input_bytes + READ_BYTES).await;
            self.waited += began.elapsed();
            if let Some(bytes) = read_now(&mut reader, &mut self.input).await? {
                self.input_bytes += bytes;
                self.account.settle(Buffer::Input, self.input_bytes);
                return Ok(bytes);
            }
        }
    }

    /// Keeps reading while the write is blocked, because many clients send a whole pipeline before they read a reply.
    async fn send(&mut self, mut reply: &[u8]) -> io::Result<()> {
        let (mut reader, mut writer) = self.stream.split();
        let mut has_ended = false;
        while !reply.is_empty() {
            let stalled = self.account.stalled();
            let read = async {
                reader.readable().await?;
                self.account.reserve_within_total(Buffer::Input, self.input_bytes + READ_BYTES).await;
                read_now(&mut reader, &mut self.input).await
            };
            tokio::select! {
                biased;
                written = writer.write_buf(&mut reply) => {
                    written?;
                }
                read = read, if !has_ended => match read? {
                    Some(0) => has_ended = true,
                    bytes => self.input_bytes += bytes.unwrap_or(0),
                },
                error = stalled => return Err(error),
            }
            self.account.settle(Buffer::Input, self.input_bytes);
        }
        self.account.settle(Buffer::Reply, 0);
        Ok(())
    }
}

/// Reads what has arrived, if anything has. It does not wait for the client, since memory is reserved meanwhile.
async fn read_now(reader: &mut ReadHalf<'_>, input: &mut BytesMut) -> io::Result<Option<usize>> {
    input.reserve(READ_BYTES);
    timeout(Duration::ZERO, reader.read_buf(&mut input.limit(READ_BYTES))).await.ok().transpose()
}
