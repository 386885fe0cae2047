//! Passes HTTP requests to the S3 server, and makes that server seem faulty, distant or like another S3 implementation.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// What the relay does with a request.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Forwards the request.
    None,
    /// Answers with this status and error code. Like S3, the reply repeats the request's headers.
    Refuse(u16, &'static str),
    /// Closes the connection.
    Cut,
    /// Answers nothing until the client leaves.
    Silent,
    /// Closes the connection once the server has answered.
    LoseReply,
    /// Closes the connection before the last byte of the reply.
    CutReply,
    /// Forwards the request without the headers that begin with this text.
    Ignore(&'static str),
    /// Changes the last byte of the request's body, and forwards the request without the checksums that would reveal
    /// the change.
    Corrupt,
    /// Refuses the request if its body does not match its SHA-256 checksum, as Amazon S3 does. SeaweedFS 4.18 does not.
    VerifyChecksum,
    /// Forwards the request once this many different requests have met this fault. So a client that waits for each
    /// reply before its next request gets no reply.
    Gather(usize),
}

/// A network path to the server.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The delay of each request.
    pub round_trip: Duration,
    /// The rate of each connection.
    pub bytes_per_s: u64,
}

type Choice = Box<dyn FnMut(&str) -> Fault + Send>;

pub(super) struct Relay {
    server: SocketAddr,
    choose: Mutex<Choice>,
    link: Mutex<Option<Link>>,
    /// The first lines of the requests that have met [`Fault::Gather`].
    gathered: Mutex<BTreeSet<String>>,
    arrival: Condvar,
}

impl Relay {
    pub(super) fn start(listener: TcpListener, server: SocketAddr) -> Arc<Self> {
        let relay = Arc::new(Self {
            server,
            choose: Mutex::new(Box::new(|_| Fault::None)),
            link: Mutex::default(),
            gathered: Mutex::default(),
            arrival: Condvar::new(),
        });
        let shared = Arc::clone(&relay);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let relay = Arc::clone(&shared);
                std::thread::spawn(move || relay.serve(&client));
            }
        });
        relay
    }

    pub(super) fn inject(&self, choose: Choice) {
        self.gathered.lock().unwrap().clear();
        *self.choose.lock().unwrap() = choose;
    }

    pub(super) fn slow_down(&self, link: Link) {
        *self.link.lock().unwrap() = Some(link);
    }

    /// Serves one request, and has the connection closed after it.
    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        let mut input = BufReader::new(client);
        let head = read_head(&mut input)?;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        input.read_exact(&mut body)?;
        let fault = self.choose.lock().unwrap()(&head);
        let fault = match fault {
            Fault::VerifyChecksum if has_wrong_checksum(&head, &body) => Fault::Refuse(400, "BadDigest"),
            other => other,
        };
        match fault {
            Fault::None | Fault::VerifyChecksum => client.write_all(&self.forward(&head, &body)?)?,
            Fault::Refuse(status, code) => {
                let xml = format!("<Error><Code>{code}</Code><CanonicalRequest>{head}</CanonicalRequest></Error>");
                let length = xml.len();
                write!(client, "HTTP/1.1 {status} No\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{xml}")?;
            }
            Fault::Cut => {}
            Fault::Silent => _ = io::copy(&mut input, &mut io::sink())?,
            Fault::LoseReply => _ = self.forward(&head, &body)?,
            Fault::CutReply => client.write_all(self.forward(&head, &body)?.split_last().map_or(&[], |it| it.1))?,
            Fault::Ignore(prefix) => client.write_all(&self.forward(&without(&head, prefix), &body)?)?,
            Fault::Corrupt => {
                *body.last_mut().unwrap() ^= 1;
                client.write_all(&self.forward(&without(&head, "x-amz-"), &body)?)?;
            }
            Fault::Gather(count) => {
                self.gather(&head, count);
                client.write_all(&self.forward(&head, &body)?)?;
            }
        }
        client.shutdown(Shutdown::Both)
    }

    fn gather(&self, head: &str, count: usize) {
        let mut gathered = self.gathered.lock().unwrap();
        gathered.extend(head.lines().next().map(str::to_owned));
        self.arrival.notify_all();
        drop(self.arrival.wait_while(gathered, |gathered| gathered.len() < count).unwrap());
    }

    /// Returns the server's reply, after the time that the link needs for the request and the reply.
    fn forward(&self, head: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let mut server = TcpStream::connect(self.server)?;
        server.write_all(format!("{}\r\nconnection: close\r\n\r\n", head.trim_end()).as_bytes())?;
        server.write_all(body)?;
        let reply = read_reply(&mut BufReader::new(server), head.starts_with("HEAD "))?;
        let link = *self.link.lock().unwrap();
        if let Some(link) = link {
            let transfer_s = (body.len() + reply.len()) as f64 / link.bytes_per_s as f64;
            std::thread::sleep(link.round_trip + Duration::from_secs_f64(transfer_s));
        }
        Ok(reply)
    }
}

/// Reads a reply by its framing, because SeaweedFS leaves about one connection in a hundred open after its reply.
pub(super) fn read_reply(input: &mut impl BufRead, is_of_head: bool) -> io::Result<Vec<u8>> {
    let head = read_head(input)?;
    let fields = head.to_ascii_lowercase();
    let mut reply = head.into_bytes();
    if is_of_head || matches!(fields.split(' ').nth(1), Some("204" | "304")) {
        return Ok(reply);
    }
    if let Some(length) = fields.lines().find_map(|line| line.strip_prefix("content-length: ")) {
        input.take(length.parse().unwrap()).read_to_end(&mut reply)?;
    } else {
        // Only listings and errors lack a length, and their text never looks like a last chunk.
        while !reply.ends_with(b"\r\n0\r\n\r\n") && input.read_until(b'\n', &mut reply)? > 0 {}
    }
    Ok(reply)
}

/// Compares the body's hash with the hash in the signature, which is the checksum in hexadecimal.
fn has_wrong_checksum(head: &str, body: &[u8]) -> bool {
    let hash = || hex::encode(ring::digest::digest(&ring::digest::SHA256, body));
    head.contains("x-amz-checksum-sha256: ") && !head.contains(&format!("x-amz-content-sha256: {}", hash()))
}

/// Removes the headers that begin with `prefix`. Also removes the signature, which covers the removed headers.
fn without(head: &str, prefix: &str) -> String {
    let is_kept = |line: &&str| !line.starts_with(prefix) && !line.starts_with("authorization:");
    head.split_inclusive('\n').filter(is_kept).collect()
}

pub(super) fn read_head(input: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if input.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}
