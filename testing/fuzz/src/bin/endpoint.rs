//! The input of an endpoint: a handshake and then frames. The decoded frames must not depend on how the bytes are
//! fragmented.
#![no_main]

#[path = "../../../../nodehost/src/external/hello.rs"]
mod hello;

use bytes::Bytes;
use hello::{HELLO_BYTES_MAX, Hello};
use longboat_transport::tcp::links::FrameReader;

/// The memory limit for any input of a few kilobytes, whatever length its headers claim.
const BYTES_MAX: usize = 1 << 20;

/// The frames in `stream` if it arrives in pieces of this size, and whether it is valid so far.
fn frames(stream: &[u8], piece_bytes: usize) -> (Vec<Bytes>, bool) {
    let (mut reader, mut frames) = (FrameReader::default(), Vec::new());
    for piece in stream.chunks(piece_bytes) {
        reader.extend(piece);
        loop {
            match reader.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return (frames, false),
            }
        }
    }
    (frames, true)
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    if let Ok(hello) = serde_json::from_slice::<Hello>(&data[..data.len().min(HELLO_BYTES_MAX)]) {
        let encoded = serde_json::to_vec(&hello).expect("a hello has only text keys");
        assert_eq!(serde_json::from_slice(&encoded).ok(), Some(hello));
    }
    let Some((&[piece, a, b, c, d], body)) = data.split_first_chunk().filter(|(_, body)| !body.is_empty()) else {
        return;
    };
    // A valid frame, and then one with any length. Random bytes would never pass the header's checksum.
    let claimed = u32::from_le_bytes([a, b, c, d]) as usize;
    let stream =
        [&FrameReader::header(body, body.len()), body, &FrameReader::header(body, claimed), body, data].concat();
    let whole = frames(&stream, stream.len());
    assert_eq!(whole.0[0], body);
    assert_eq!(frames(&stream, usize::from(piece) + 1), whole);
}));
