//! Arbitrary bytes as a frame of calls, and as the client service's messages. The fuzz target `calls` includes this
//! file.

use bytes::Bytes;
use longboat_cluster::client::message::{Reply, Request};
use longboat_transport::wire::CallRecord;

/// Each decoder rejects `data` and the payloads in it, or returns what survives a round trip. Returns the number of
/// requests and replies that were accepted.
pub(crate) fn check(data: &[u8]) -> usize {
    let data = Bytes::copy_from_slice(data);
    let records = CallRecord::decode(&data).unwrap_or_default();
    assert_eq!(CallRecord::decode(&CallRecord::encode(&records)).as_ref(), Ok(&records));
    let mut accepted = 0;
    for payload in records.iter().map(|record| &record.payload).chain([&data]) {
        if let Some((name, request)) = Request::decode(payload) {
            assert_eq!(Request::decode(&request.encode(name)), Some((name, request)));
            accepted += 1;
        }
        if let Some(reply) = Reply::decode(payload) {
            assert_eq!(Reply::decode(&reply.encode()), Some(reply));
            accepted += 1;
        }
    }
    accepted
}

#[test]
fn the_corpus_and_its_mutations_are_rejected_or_round_trip() {
    assert_eq!(check(include_bytes!("../../../../testing/fuzz/corpus/calls/version-1")), 6);
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/fuzz/corpus/calls")).unwrap() {
        let data = std::fs::read(file.unwrap().path()).unwrap();
        for at in 0..data.len() {
            check(&data[..at]);
            for flip in [1, 0x80, 0xff] {
                let mut mutated = data.clone();
                mutated[at] ^= flip;
                check(&mutated);
            }
        }
    }
}
