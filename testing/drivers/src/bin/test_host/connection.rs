//! Serves the part of the Redis protocol that the drivers use: commands are arrays of UTF-8 strings.
//!
//! The replies of a pipeline are in order, but its commands run concurrently, even those with the same key. After an
//! error that starts with `TRYAGAIN`, the command had no effect. After an error that starts with `UNKNOWN`, the command
//! may have taken effect.

use crate::store::Store;
use crate::{Error, Result, admin, keys};
use longboat::{ClientError, RequestError};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

/// The commands of one connection that run at a time.
const PIPELINE_MAX: usize = 256;
/// The backoff after a failed `accept`, as when the process has no file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Waits for the reply to a command.
pub(crate) type Later = Box<dyn FnOnce() -> Result<Reply> + Send>;

pub(crate) enum Reply {
    Line(String),
    Integer(u64),
    Bulk(Option<String>),
    Array(Vec<Reply>),
}

impl Reply {
    pub(crate) fn ok() -> Self {
        Self::Line("OK".to_owned())
    }

    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        match self {
            Self::Line(line) => write!(out, "+{line}\r\n"),
            Self::Integer(number) => write!(out, ":{number}\r\n"),
            Self::Bulk(Some(text)) => write!(out, "${}\r\n{text}\r\n", text.len()),
            Self::Bulk(None) => write!(out, "$-1\r\n"),
            Self::Array(items) => {
                write!(out, "*{}\r\n", items.len())?;
                items.iter().try_for_each(|item| item.write(out))
            }
        }
    }
}

pub(crate) fn accept(listener: &TcpListener, store: &'static Store) {
    loop {
        let served =
            listener.accept().and_then(|(stream, _)| thread::Builder::new().spawn(move || serve(&stream, store)));
        if let Err(error) = served {
            tracing::warn!(%error, "cannot accept a connection");
            thread::sleep(ACCEPT_DELAY);
        }
    }
}

/// This thread starts the commands, and a second thread waits for their replies.
fn serve(stream: &TcpStream, store: &'static Store) -> Result {
    stream.set_nodelay(true)?;
    let (started, replies) = mpsc::sync_channel(PIPELINE_MAX);
    thread::scope(|scope| {
        scope.spawn(move || send_replies(stream, &replies).or_else(|_| stream.shutdown(Shutdown::Both)));
        start_commands(stream, store, started)
    })
}

/// Ends with an error when the input ends or is malformed.
fn start_commands(stream: &TcpStream, store: &'static Store, started: SyncSender<Later>) -> Result {
    let mut input = BufReader::new(stream);
    loop {
        let count = read_length(&mut input, '*')?;
        let words = (0..count).map(|_| read_word(&mut input)).collect::<Result<_>>()?;
        started.send(start(store, words)).map_err(|_| "the client takes no replies")?;
    }
}

fn read_length(input: &mut impl BufRead, marker: char) -> Result<u64> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    Ok(line.strip_prefix(marker).ok_or("expected a length")?.trim_end().parse()?)
}

fn read_word(input: &mut impl BufRead) -> Result<String> {
    let bytes = read_length(input, '$')?;
    let mut word = String::new();
    input.by_ref().take(bytes).read_to_string(&mut word)?;
    input.read_exact(&mut [0; 2])?;
    Ok(word)
}

fn start(store: &'static Store, words: Vec<String>) -> Later {
    let name = words.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    let arguments: Vec<&str> = words.iter().skip(1).map(String::as_str).collect();
    match (name.as_str(), &arguments[..]) {
        ("SET", &[key, value]) => keys::write(store, key, Some(value)),
        ("DEL", &[key]) => keys::write(store, key, None),
        ("GET", &[key]) => keys::get(store, key),
        ("MGET", keys) => keys::get_many(store, keys),
        ("DBSIZE", []) => Box::new(move || keys::count(store)),
        ("PING", []) => Box::new(|| Ok(Reply::Line("PONG".to_owned()))),
        ("INFO", _) => Box::new(move || Ok(admin::info(store))),
        ("LONGBOAT", _) => Box::new(move || admin::run(store, &Vec::from_iter(words[1..].iter().map(String::as_str)))),
        _ => Box::new(|| Err("unknown command, or wrong number of arguments".into())),
    }
}

fn send_replies(stream: &TcpStream, replies: &Receiver<Later>) -> io::Result<()> {
    let mut out = BufWriter::new(stream);
    while let Ok(first) = replies.recv() {
        for reply in std::iter::once(first).chain(replies.try_iter().take(PIPELINE_MAX)) {
            match reply() {
                Ok(reply) => reply.write(&mut out)?,
                Err(error) => write!(out, "-{} {}\r\n", code(&error), error.to_string().replace(['\r', '\n'], " "))?,
            }
        }
        out.flush()?;
    }
    Ok(())
}

/// The first word of an error reply.
fn code(error: &Error) -> &'static str {
    let of_client = error.downcast_ref::<ClientError>().map(|error| error.may_have_applied);
    match of_client.or(error.downcast_ref().map(RequestError::may_have_applied)) {
        Some(true) => "UNKNOWN",
        Some(false) => "TRYAGAIN",
        None => "ERR",
    }
}
