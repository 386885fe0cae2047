//! Keeps the hosts of different clusters apart, before any of their data is recorded or read.
//!
//! Invariant: this module never refuses a host whose store belongs to no cluster yet, or whose build does not send a
//! cluster ID.

use longboat_raft::HostId;
use std::sync::OnceLock;

/// Phrases in the refusal messages, by which a [`LinkFault`](crate::LinkFault) is recognized as a cluster or timeline
/// mismatch.
const OTHER_CLUSTER: &str = "belong to different clusters";
const OTHER_TIMELINE: &str = "belongs to a restored copy of the other's cluster";

/// The cluster and the timeline to which a store belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Affiliation {
    /// The ID of the store's established cluster.
    pub cluster: u128,
    /// Identifies the last offline restore into the store. Zero if there was none.
    pub plan: u64,
    /// The store's timeline, or `None` while the store waits for the other hosts that take part in its restore.
    pub timeline: Option<u64>,
}

/// What a transport needs to know of its host in order to refuse the hosts of other clusters and timelines. No method
/// may block.
pub trait Admission: Send + Sync + 'static {
    /// The cluster and timeline of the host's store, once the store belongs to a cluster. The store's cluster never
    /// changes afterwards.
    fn affiliation(&self) -> Option<Affiliation>;

    /// Whether the local store has been in contact with `host` before, or the last restore into the store has listed
    /// `host`.
    fn is_member(&self, host: HostId) -> bool;
}

/// Why two hosts must not talk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Foreign {
    #[error("hosts {} and {} {OTHER_CLUSTER}, {:032x} and {:032x}", .0.0, .1.0, .0.1, .1.1)]
    Cluster((HostId, u128), (HostId, u128)),
    #[error("one of hosts {0} and {1} {OTHER_TIMELINE}")]
    Timeline(HostId, HostId),
}

impl Foreign {
    /// Whether the text of a refusal describes a `Foreign` error. The text may come from another host.
    pub(crate) fn is_described_by(refusal: &str) -> bool {
        [OTHER_CLUSTER, OTHER_TIMELINE].iter().any(|words| refusal.contains(words))
    }
}

/// A transport's [`Admission`]. Without one it refuses nobody.
#[derive(Default)]
pub(crate) struct Screen(OnceLock<Box<dyn Admission>>);

impl Screen {
    pub(crate) fn set(&self, admission: Box<dyn Admission>) {
        self.0.get_or_init(|| admission);
    }

    pub(crate) fn own(&self) -> Option<Affiliation> {
        self.0.get()?.affiliation()
    }

    /// Refuses a peer of another cluster.
    pub(crate) fn check_cluster(&self, local: HostId, peer: HostId, theirs: Option<u128>) -> Result<(), Foreign> {
        match theirs.and_then(|theirs| Some((self.own()?.cluster, theirs))) {
            Some((own, theirs)) if own != theirs => Err(Foreign::Cluster((local, own), (peer, theirs))),
            _ => Ok(()),
        }
    }

    /// Refuses a peer of another cluster, and an unknown host on another timeline. A known member, or a host in the
    /// registry, is admitted even on another timeline, so that it can be told of a restore that it has missed. A
    /// restored host that has no timeline yet admits every host of its cluster, because that cluster may still be
    /// serving.
    pub(crate) fn check(
        &self,
        local: HostId,
        peer: HostId,
        theirs: Option<Affiliation>,
        is_listed: bool,
    ) -> Result<(), Foreign> {
        self.check_cluster(local, peer, theirs.map(|theirs| theirs.cluster))?;
        let Some((own, theirs)) = self.own().zip(theirs) else { return Ok(()) };
        let may_join = theirs.timeline.is_none() && theirs.plan == own.plan;
        let is_apart = own.timeline.is_some() && own.timeline != theirs.timeline && !may_join;
        let is_known = is_listed || self.0.get().is_some_and(|admission| admission.is_member(peer));
        if is_apart && !is_known { Err(Foreign::Timeline(local, peer)) } else { Ok(()) }
    }
}

impl Affiliation {
    pub(crate) fn encode(self) -> Vec<u8> {
        let words = [self.plan].into_iter().chain(self.timeline).flat_map(u64::to_le_bytes);
        self.cluster.to_le_bytes().into_iter().chain(words).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = bytes.split_first_chunk()?;
        let (plan, rest) = rest.split_first_chunk()?;
        let timeline = rest.first_chunk().copied().map(u64::from_le_bytes);
        Some(Self { cluster: u128::from_le_bytes(*cluster), plan: u64::from_le_bytes(*plan), timeline })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: HostId = HostId(2);
    const STRANGER: HostId = HostId(3);

    impl Admission for Option<Affiliation> {
        fn affiliation(&self) -> Option<Affiliation> {
            *self
        }

        fn is_member(&self, host: HostId) -> bool {
            host == MEMBER
        }
    }

    fn store(cluster: u128, plan: u64, timeline: Option<u64>) -> Option<Affiliation> {
        Some(Affiliation { cluster, plan, timeline })
    }

    #[test]
    fn other_clusters_and_strangers_on_other_timelines_are_refused() {
        let (original, restored, waiting) = (store(1, 0, Some(0)), store(1, 7, Some(9)), store(1, 7, None));
        for (own, peer, theirs, is_admitted) in [
            (None, STRANGER, restored, true),
            (original, STRANGER, None, true),
            (original, STRANGER, original, true),
            (original, MEMBER, store(2, 0, Some(0)), false),
            (waiting, MEMBER, store(2, 7, None), false),
            (original, STRANGER, restored, false),
            (original, STRANGER, waiting, false),
            (restored, STRANGER, original, false),
            (restored, MEMBER, original, true),
            (restored, STRANGER, waiting, true),
            (waiting, STRANGER, original, true),
        ] {
            let screen = Screen::default();
            screen.set(Box::new(own));
            let outcome = screen.check(HostId(1), peer, theirs, false);
            assert_eq!(outcome.is_ok(), is_admitted, "{own:?} {peer} {theirs:?}");
            assert!(outcome.err().is_none_or(|why| Foreign::is_described_by(&why.to_string())));
        }
    }

    #[test]
    fn the_encoding_is_the_cluster_the_plan_and_any_timeline() {
        let bytes = [&[1][..], &[0; 15], &[7], &[0; 7], &[9], &[0; 7]].concat();
        assert_eq!(store(1, 7, Some(9)).map(Affiliation::encode).as_ref(), Some(&bytes));
        let decoded = [32, 24, 0].map(|len| Affiliation::decode(&bytes[..len]));
        assert_eq!(decoded, [store(1, 7, Some(9)), store(1, 7, None), None]);
    }
}
