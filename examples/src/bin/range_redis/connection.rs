//! Accepts clients, and answers the commands of each in order.

use crate::commands::{Store, error_reply};
use crate::parser::Parser;
use crate::password::Password;
use crate::session::{NOT_AUTHENTICATED, Session};
use bytes::BytesMut;
use longboat_examples::resp::ProtocolError;
use rustix::process::{Resource, getrlimit};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

static CONNECTIONS: Semaphore = Semaphore::const_new(512);
/// The bytes that all clients together may send while they do not read their replies.
static BACKLOG: Semaphore = Semaphore::const_new(256 << 20);
/// Only commands that were read together can run together.
const READ_BYTES: usize = 256 << 10;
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
    let mut connection = Connection { stream, input: BytesMut::new(), backlog: None };
    let mut parser = Parser::default();
    let mut session = Session::new(store, password);
    if !timeout(LOGIN_TIMEOUT, log_in(&mut connection, &mut parser, &mut session)).await?? {
        return Ok(());
    }
    loop {
        let parsed = parser.fill(&mut session.waiting, &mut connection.input);
        // Sending a reply can add to the input, so only a pass without requests waits for more.
        if parsed.is_ok() && session.waiting.is_empty() && connection.receive().await? == 0 {
            return Ok(());
        }
        while let Some(reply) = session.next_reply().await {
            connection.send(&reply).await?;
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
        if let Some(reply) = session.next_reply().await {
            // Unlike `send`, this reads nothing while the client does not read.
            connection.stream.write_all(&reply).await?;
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
    /// Accounts for what `send` has added to `input`.
    backlog: Option<SemaphorePermit<'static>>,
}

impl Connection {
    async fn receive(&mut self) -> io::Result<usize> {
        if self.backlog.take().is_some() {
            // The backlog is answered, so free its buffer.
            self.input = BytesMut::from(&self.input[..]);
        }
        self.input.reserve(READ_BYTES);
        self.stream.read_buf(&mut self.input).await
    }

    /// Keeps reading while the write is blocked, because many clients send a whole pipeline before they read a reply.
    async fn send(&mut self, mut reply: &[u8]) -> io::Result<()> {
        let (mut reader, mut writer) = self.stream.split();
        while !reply.is_empty() {
            let bytes = tokio::select! {
                biased;
                written = writer.write_buf(&mut reply) => {
                    written?;
                    continue;
                }
                read = reader.read_buf(&mut self.input) => read?,
            };
            if bytes == 0 {
                return writer.write_all(reply).await;
            }
            let Ok(permit) = BACKLOG.try_acquire_many(bytes as u32) else {
                tracing::warn!("closing a connection that sends too many commands without reading the replies");
                return Err(io::ErrorKind::OutOfMemory.into());
            };
            match &mut self.backlog {
                Some(backlog) => backlog.merge(permit),
                None => self.backlog = Some(permit),
            }
        }
        Ok(())
    }
}
