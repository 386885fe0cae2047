//! The header of a frame on a custom transport, which stands in for the handshake. See `docs/internals/wire-format.md`.

use super::Identity;
use crate::{FEATURE_LEVEL, Lane};
use bytes::{Buf, BufMut, Bytes};
use longboat_raft::{HostId, StoreId};

/// The size of an envelope without a cluster, and with one.
pub(super) const ENVELOPE_BYTES: usize = 56;
pub(super) const ENVELOPE_BYTES_MAX: usize = ENVELOPE_BYTES + size_of::<u128>();
const VERSION: u8 = 1;
/// The version of an envelope that ends with the sender's cluster ID.
const CLUSTER_VERSION: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) from: Identity,
    pub(super) to: HostId,
    pub(super) lane: Lane,
    /// The sender's finalized level.
    pub(super) finalized: u32,
    /// The feature level of the sender's build.
    pub(super) level: u32,
    /// The sender's cluster, if it has one.
    pub(super) cluster: Option<u128>,
}

impl Envelope {
    /// Returns the frame whose body is the concatenation of `parts`.
    pub(super) fn seal(&self, parts: &[Bytes]) -> Bytes {
        let mut frame = Vec::with_capacity(ENVELOPE_BYTES_MAX + parts.iter().map(Bytes::len).sum::<usize>());
        let version = if self.cluster.is_some() { CLUSTER_VERSION } else { VERSION };
        frame.put_slice(&[0, 0, 0, 0, version, self.lane as u8, self.finalized as u8, (self.level - 1) as u8]);
        for word in [self.from.deployment_id, self.from.host.0, self.to.0, self.from.incarnation] {
            frame.put_u64_le(word);
        }
        [self.from.store.0].into_iter().chain(self.cluster).for_each(|id| frame.put_u128_le(id));
        parts.iter().for_each(|part| frame.put_slice(part));
        set_checksum(&mut frame);
        frame.into()
    }

    /// Splits a frame into its envelope and body. Returns `None` if it is corrupt or has another version.
    pub(super) fn open(mut frame: Bytes) -> Option<(Self, Bytes)> {
        if frame.len() < ENVELOPE_BYTES || frame.get_u32_le() != crc32fast::hash(&frame) {
            return None;
        }
        let [version @ (VERSION | CLUSTER_VERSION), lane, finalized, level] = frame.get_u32().to_be_bytes() else {
            return None;
        };
        let (lane, finalized, level) = (*Lane::ALL.get(usize::from(lane))?, u32::from(finalized), u32::from(level) + 1);
        let [deployment_id, host, to, incarnation] = std::array::from_fn(|_| frame.get_u64_le());
        let from = Identity { deployment_id, host: HostId(host), store: StoreId(frame.get_u128_le()), incarnation };
        let cluster = (version == CLUSTER_VERSION).then(|| frame.try_get_u128_le()).transpose().ok()?;
        (finalized <= FEATURE_LEVEL).then_some((Self { from, to: HostId(to), lane, finalized, level, cluster }, frame))
    }
}

fn set_checksum(frame: &mut [u8]) {
    if let Some((checksum, rest)) = frame.split_first_chunk_mut() {
        *checksum = crc32fast::hash(rest).to_le_bytes();
    }
}

/// The fuzz target. Repairs the checksum in the input's first four bytes, and opens the input as a frame.
#[cfg(any(test, feature = "fuzz"))]
pub fn fuzz(data: &[u8]) {
    let mut frame = data.to_vec();
    set_checksum(&mut frame);
    if let Some((envelope, body)) = Envelope::open(frame.into()) {
        assert_eq!(Envelope::open(envelope.seal(std::slice::from_ref(&body))), Some((envelope, body)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_levels_are_bytes_6_and_7_and_an_unknown_finalized_level_is_refused() {
        let from = Identity { deployment_id: 7, host: HostId(1), store: StoreId(9), incarnation: 5 };
        let envelope = Envelope { from, to: HostId(2), lane: Lane::Bulk, finalized: 2, level: 2, cluster: None };
        assert_eq!(envelope.seal(&[])[4..8], [1, 1, 2, 1]);
        let later_build = Envelope { level: FEATURE_LEVEL + 1, ..envelope };
        assert_eq!(Envelope::open(later_build.seal(&[])), Some((later_build, Bytes::new())));
        assert_eq!(Envelope::open(Envelope { finalized: FEATURE_LEVEL + 1, ..later_build }.seal(&[])), None);
    }

    #[test]
    fn the_version_2_frame_has_the_cluster() {
        let frame = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/corpus/envelope/v2")).expect("the fixture");
        let from = Identity { deployment_id: 7, host: HostId(1), store: StoreId(9), incarnation: 5 };
        let envelope = Envelope { from, to: HostId(2), lane: Lane::Bulk, finalized: 4, level: 4, cluster: Some(11) };
        assert_eq!(envelope.seal(&["body".into()]), frame);
        assert_eq!(Envelope::open(frame.into()), Some((envelope, "body".into())));
    }

    #[test]
    fn the_version_1_frame_is_read_and_any_corruption_is_detected() {
        let frame = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/corpus/envelope/v1")).expect("the fixture");
        let from = Identity { deployment_id: 7, host: HostId(1), store: StoreId(9), incarnation: 5 };
        let (envelope, body) = (
            Envelope { from, to: HostId(2), lane: Lane::Bulk, finalized: 1, level: 1, cluster: None },
            Bytes::from("body"),
        );
        assert_eq!(Envelope::open(frame.clone().into()), Some((envelope, body)));
        for at in 0..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 2;
            fuzz(&damaged);
            assert_eq!((Envelope::open(damaged.into()), Envelope::open(frame[..at].to_vec().into())), (None, None));
        }
    }
}
