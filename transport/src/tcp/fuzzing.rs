//! Fuzz targets for handshakes, frames and PEM files. The tests replay their corpus.

use super::TcpConfig;
use super::frame::FrameHeader;
use super::hello::{Greeting, HELLO_BYTES_MAX, HELLO_ENVELOPE_BYTES, Hello};
use super::inbound::{Inbound, Phase};
use super::system::System;
use super::tls::{Credentials, Pem, TlsMode};
use crate::counters::Counters;
use crate::wire::{
    self, FRAME_BYTES_LIMIT, FrameBuilder, HostMessage, Incoming, Parts, SnapshotFrame, WIRE_VERSION, WireError,
};
use crate::{FrameSink, Lane};
use bytes::{Bytes, BytesMut};
use longboat_raft::{GroupId, HostId, Run, StoreId};
use socket2::{Domain, Socket, Type};
use std::io::Write as _;
use std::net::Shutdown;
use std::sync::LazyLock;
use std::time::Instant;

/// The memory limit of a handshake in bytes, excluding the received bytes.
pub const HANDSHAKE_MEMORY_MAX: usize = 64 << 10;
/// The memory limit for a few frames: one of the maximum size, allocated after its header is verified, and small ones.
pub const FRAMES_MEMORY_MAX: usize = FRAME_BYTES_LIMIT + (1 << 20);

fn config() -> TcpConfig {
    TcpConfig { deployment_id: 77, incarnation: 5, ..TcpConfig::new(HostId(2), "127.0.0.1:1".parse().expect("one")) }
}

/// Wraps a message in a valid envelope, so that the decoder is reached.
fn enveloped(message: &[u8]) -> Vec<u8> {
    let mut out = b"longboat".to_vec();
    out.extend_from_slice(&(message.len() as u32).to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(message).to_le_bytes());
    out.extend_from_slice(message);
    out
}

/// Decodes a handshake. The first input byte selects whether to wrap the rest in a valid envelope. The second is the
/// offset at which the data is split into two reads.
pub fn handshake(data: &[u8]) {
    let [mode, cut, message @ ..] = data else { return };
    let bytes = if mode & 1 == 0 { enveloped(message) } else { message.to_vec() };
    let (front, back) = bytes.split_at(usize::from(*cut).min(bytes.len()));
    let mut received = BytesMut::from(front);
    let first = Hello::take(&mut received);
    if first == Ok(None) {
        received.extend_from_slice(back);
    }
    let taken = if first == Ok(None) { Hello::take(&mut received) } else { first };
    match taken {
        Ok(Some(hello)) => answered(&hello),
        Ok(None) => {
            assert!(received.len() < HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX, "it waits for more than there may be")
        }
        Err(error) => assert!(error.to_string().len() < HELLO_BYTES_MAX),
    }
}

fn answered(hello: &Hello) {
    let config = config();
    for lane in Lane::ALL {
        let _ = hello.check_answer(&config, HostId(1), lane);
    }
    let _ = hello.check_seed(&config);
    let asked = hello.check_request(&config, |host| host == HostId(1));
    let answer = Hello::answer(&config, hello, asked.as_ref().err());
    let mut wire = BytesMut::from(&answer.encode_enveloped()[..]);
    assert_eq!(Hello::take(&mut wire), Ok(Some(answer)), "what is answered can be read");
    if let Ok(greeting) = asked {
        assert_eq!(greeting.host, HostId(1));
    }
}

/// Validates the CAs, the certificates and the key of host 1, which are separated by zero bytes.
pub fn credentials(data: &[u8]) {
    let mut files = data.splitn(3, |byte| *byte == 0);
    let [ca, certificate, key] = std::array::from_fn(|_| files.next().unwrap_or_default());
    if let Err(error) = Credentials::new(HostId(1), 0, TlsMode::Require, Pem { ca, certificate, key }) {
        assert!(!error.to_string().contains(char::is_control), "{error:?}");
    }
}

/// Decodes frames as the engine does, and checks that they round-trip.
#[derive(Default)]
struct Reader(Vec<Incoming>);

impl FrameSink for Reader {
    fn frame(&mut self, _: HostId, lane: Lane, frame: Bytes) {
        if lane == Lane::Snapshot {
            if let Ok(understood) = SnapshotFrame::decode(frame) {
                let parts = match &understood {
                    SnapshotFrame::Chunk(chunk) => chunk.encode(),
                    SnapshotFrame::Status(status) => status.encode(),
                };
                assert_eq!(SnapshotFrame::decode(whole(&parts)), Ok(understood));
            }
        } else if HostMessage::is_one(&frame) {
            if let Ok(understood) = HostMessage::decode(&frame) {
                assert_eq!(HostMessage::decode(&understood.encode()), Ok(understood));
            }
        } else if let Ok(understood) = messages(&frame) {
            read_by_group(&frame, &understood);
            self.0.extend(understood);
        }
    }

    fn disconnected(&mut self, _: HostId) {}
}

fn whole(parts: &Parts) -> Bytes {
    parts.concat().into()
}

fn messages(frame: &Bytes) -> Result<Vec<Incoming>, WireError> {
    wire::messages(frame.clone()).collect()
}

/// Several workers share one frame, and each worker looks for the messages of its own groups.
fn read_by_group(frame: &Bytes, all: &[Incoming]) {
    let mut groups: Vec<GroupId> = Vec::new();
    wire::for_each_group(frame, |group| groups.push(group)).expect("it was understood");
    assert!(all.iter().map(|i| i.group).eq(groups.iter().copied()));
    let Some(first) = all.first() else { return };
    let wanted: Result<Vec<Incoming>, _> = wire::messages_for(frame.clone(), |group| group == first.group).collect();
    assert!(wanted.expect("it was understood").iter().eq(all.iter().filter(|i| i.group == first.group)));
    let mut builder = FrameBuilder::new();
    all.iter().for_each(|i| builder.push(i.group, i.history, &i.message));
    assert_eq!(messages(&whole(&builder.finish())).as_deref(), Ok(all));
}

/// Writes the input to an established connection, and returns the Raft messages that are decoded from it. The first
/// byte selects the lane and whether the input is a frame body or a raw stream. The second is where the stream is
/// split.
pub fn frames(data: &[u8]) -> Vec<Incoming> {
    let [mode, cut, bytes @ ..] = data else { return Vec::new() };
    let lane = Lane::ALL[usize::from(mode >> 1) % Lane::ALL.len()];
    let stream = if mode & 1 == 0 { framed(lane, bytes.to_vec()) } else { bytes.to_vec() };
    let (mut far, near) = Socket::pair(Domain::UNIX, Type::STREAM, None).expect("a socket pair");
    let greeting = Greeting {
        host: HostId(1),
        store: StoreId(1),
        incarnation: 1,
        lane,
        version: WIRE_VERSION,
        level: crate::FEATURE_LEVEL,
        gossips: false,
        cluster: None,
    };
    static SYSTEM: LazyLock<System> = LazyLock::new(|| System::new().expect("descriptors"));
    let mut connection = Inbound::new(Box::new(SYSTEM.adopt(near)), None, Instant::now());
    connection.phase = Phase::Open(greeting);
    let (front, back) = stream.split_at(usize::from(*cut).min(stream.len()));
    let (counters, mut reader, mut count) = (Counters::default(), Reader::default(), 0);
    for piece in [front, back] {
        far.write_all(piece).expect("a socket has room for little");
        if connection.read(&counters, &Default::default(), &mut reader, &mut count).is_err() {
            return reader.0;
        }
    }
    // Shut the socket down explicitly. A socket that is merely closed stays open while another process inspects it, as
    // tools that list open files do.
    far.shutdown(Shutdown::Write).expect("a connected socket");
    let ended = connection.read(&counters, &Default::default(), &mut reader, &mut count);
    assert!(ended.is_err(), "the other side has closed");
    reader.0
}

/// Prepends a frame header and repairs the checksums of chunks and runs.
fn framed(lane: Lane, mut body: Vec<u8>) -> Vec<u8> {
    if lane == Lane::Snapshot {
        wire::make_sum(&mut body);
    } else {
        let mut at = 0;
        while at < body.len() {
            at += Run::make_sums(&mut body[at..]).unwrap_or(1);
        }
    }
    [&FrameHeader::encode(WIRE_VERSION, 0, &body, body.len())[..], &body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::Body;
    use std::path::Path;

    fn corpus(name: &str) -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name)
    }

    #[test]
    fn the_fuzz_corpus_brings_refusals_at_worst() {
        replay("handshake", handshake);
        replay("credentials", credentials);
        replay("frame", |data| drop(frames(data)));
    }

    fn replay(name: &str, target: impl Fn(&[u8])) {
        let kept = std::fs::read_dir(corpus(name)).expect("kept inputs");
        let mut files: Vec<_> = kept.map(|f| f.expect("one").path()).collect();
        files.sort();
        for file in files {
            eprintln!("{}", file.display());
            target(&std::fs::read(file).expect("readable"));
        }
    }

    #[test]
    fn entries_are_read_once_their_checksums_are_right() {
        for name in ["append", "append-tail"] {
            let kept = std::fs::read(corpus("frame").join(name)).expect("a kept input");
            let read = frames(&kept);
            assert!(
                matches!(&read[..], [one] if matches!(&one.message.body, Body::Append { runs, .. } if runs.len() == 1))
            );
        }
    }
}
