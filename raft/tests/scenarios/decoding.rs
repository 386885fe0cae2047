//! Arbitrary bytes either fail to decode or yield a run on which every operation works.

use bytes::{Bytes, BytesMut};
use longboat_raft::{Index, Run, Term};

/// The first byte selects whether the checksums are corrected before decoding.
pub fn runs(data: &[u8]) {
    let Some((mode, bytes)) = data.split_first() else { return };
    let mut bytes = bytes.to_vec();
    if mode & 1 == 0 {
        Run::make_sums(&mut bytes);
    }
    let mut input = Bytes::from(bytes.clone());
    let verified = Run::verify(&bytes);
    let Ok(run) = Run::decode(&mut input) else {
        assert!(verified.is_err(), "the run passes verification but does not decode");
        return;
    };
    assert_eq!(verified, Ok(run.encoded_len()));
    assert_eq!(run.entries().count(), run.count());
    let mut again = BytesMut::new();
    run.encode(&mut again);
    assert_eq!(again[..], bytes[..run.encoded_len()]);
    let moved = run.rebase(Term(u64::MAX), Index(7));
    let stripped = run.strip();
    assert_eq!((moved.count(), stripped.count(), stripped.last()), (run.count(), run.count(), run.last()));
    for (at, entry) in run.entries().enumerate().take(64) {
        let part = run.slice(entry.index..=entry.index);
        let one = part.entries().next().expect("one entry");
        assert_eq!((one.index, one.kind, one.payload), (entry.index, entry.kind, entry.payload), "entry {at}");
        let (mut bytes, mut short) = (BytesMut::new(), BytesMut::new());
        part.encode(&mut bytes);
        part.strip().encode(&mut short);
        for bytes in [bytes, short] {
            Run::decode(&mut bytes.freeze()).expect("a slice of a run decodes");
        }
    }
}
