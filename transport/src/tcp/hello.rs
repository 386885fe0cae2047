//! The handshake. See `docs/internals/wire-format.md` and `proto/handshake.proto`.
//!
//! The dialling host identifies itself and names the host that it expects. The peer replies, with a reason if it
//! rejects the connection. The envelope never changes, so any two versions can report an incompatibility.

use crate::Lane;
use crate::affiliation::{Affiliation, Foreign};
use crate::discovery::Record;
use crate::discovery::table::Rejection;
use crate::tcp::TcpConfig;
use crate::tcp::gossip::Gossip;
use crate::tcp::upgrade::OutdatedPeer;
use crate::wire::{FEATURE_LEVEL, FEATURE_LEVEL_MIN, WIRE_VERSION};
use bytes::{Buf, BytesMut};
use longboat_raft::{HostId, StoreId};
use prost::Message as _;

/// The lowest wire version that this build speaks.
pub(super) const WIRE_VERSION_LOWEST: u8 = 1;

/// The size limit of a handshake message. This build's messages have fewer than 800 bytes, and omit a notice that does
/// not fit.
pub(super) const HELLO_BYTES_MAX: usize = 1024;
pub(super) const HELLO_ENVELOPE_BYTES: usize = 16;
/// The lane number in a probe's handshake. No such lane exists, so every build refuses the handshake with a reply that
/// states its identity, and keeps its existing connections.
const PROBE_LANE: u32 = 255;
/// The length limit of a refusal that quotes a certificate, so that it fits a handshake.
const REFUSAL_CHARS_MAX: usize = 200;
const MAGIC: [u8; 8] = *b"longboat";

/// The handshake message.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Hello {
    #[prost(uint32, tag = "1")]
    lowest_version: u32,
    #[prost(uint32, tag = "2")]
    highest_version: u32,
    #[prost(fixed64, tag = "3")]
    deployment_id: u64,
    #[prost(uint64, tag = "4")]
    host_id: u64,
    #[prost(fixed64, tag = "5")]
    store_id_high: u64,
    #[prost(fixed64, tag = "6")]
    store_id_low: u64,
    #[prost(uint64, tag = "7")]
    incarnation: u64,
    /// 0: control, 1: bulk, 2: snapshot.
    #[prost(uint32, tag = "8")]
    lane: u32,
    /// The host that the connecting side wants to reach; in an answer, the host that the answer is addressed to.
    #[prost(uint64, tag = "9")]
    expected_host_id: u64,
    /// Why the answering side ends the connection; empty when it does not.
    #[prost(string, tag = "10")]
    refusal: String,
    #[prost(uint32, tag = "11")]
    feature_level: u32,
    /// Empty unless the sender gossips over this connection.
    #[prost(string, tag = "12")]
    advertised_address: String,
    /// See [`FrameSink::notice_for`](crate::FrameSink::notice_for).
    #[prost(bytes, tag = "13")]
    notice: Notice,
    /// Empty unless the sender belongs to a cluster.
    #[prost(bytes, tag = "14")]
    affiliation: EncodedAffiliation,
    /// The refusal is a [`HelloError::Foreign`].
    #[prost(bool, tag = "15")]
    is_foreign: bool,
}

pub(super) type Notice = Vec<u8>;
type EncodedAffiliation = Vec<u8>;

/// The peer's identity, from a validated handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Greeting {
    pub(super) host: HostId,
    pub(super) store: StoreId,
    pub(super) incarnation: u64,
    pub(super) lane: Lane,
    /// The highest version that both sides speak.
    pub(super) version: u8,
    /// The peer's feature level.
    pub(super) level: u32,
    /// Whether the connection carries gossip. Set once both sides have offered it.
    pub(super) gossips: bool,
    /// The peer's cluster, if it had one at the handshake.
    pub(super) cluster: Option<u128>,
}

/// Identifies one run of a host's process, by its store and incarnation.
pub(super) type Process = (StoreId, u64);

impl Greeting {
    pub(super) fn process(&self) -> Process {
        (self.store, self.incarnation)
    }
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HelloError {
    #[error("not a longboat host: magic {0:02x?}")]
    Magic([u8; 8]),
    #[error("handshake of {0} bytes, the limit is {HELLO_BYTES_MAX}")]
    Oversized(usize),
    #[error("handshake checksum mismatch")]
    Checksum,
    #[error("handshake is malformed")]
    Malformed,
    #[error("{0} unexpected bytes after the handshake")]
    Trailing(usize),
    #[error(
        "no common wire version: theirs are {theirs_lowest} to {theirs_highest}, ours {WIRE_VERSION_LOWEST} to {WIRE_VERSION}"
    )]
    Version { theirs_lowest: u32, theirs_highest: u32 },
    #[error("the peer's deployment ID is {theirs}, but this host's is {ours}")]
    Deployment { theirs: u64, ours: u64 },
    #[error("host {expected} was expected, host {found} is here")]
    Host { expected: u64, found: u64 },
    #[error("host {0} is not in the registry")]
    UnknownHost(HostId),
    #[error("lane {0} is not known here")]
    Lane(u32),
    #[error("incarnation {theirs} of host {host} is older than {newest}, which is connected")]
    Stale { host: HostId, theirs: u64, newest: u64 },
    #[error(
        "two processes are host {host}: another one is connected, this one has store {store}; each host needs an id of its own"
    )]
    Duplicate { host: HostId, store: StoreId },
    #[error(transparent)]
    Outdated(#[from] OutdatedPeer),
    #[error("host {host} is refused: {why}")]
    Rejected { host: HostId, why: Rejection },
    #[error("host {0} does not gossip; it needs discovery.gossip, and TLS or discovery.insecure")]
    NoGossip(HostId),
    #[error(transparent)]
    Foreign(#[from] Foreign),
    #[error("rejected by peer: {0}")]
    Refused(String),
}

impl HelloError {
    /// Whether the sender is a host of this deployment, and is refused for its ID or its store.
    pub(super) fn is_about_identity(&self) -> bool {
        matches!(
            self,
            Self::UnknownHost(_)
                | Self::Duplicate { .. }
                | Self::Rejected { .. }
                | Self::Foreign(Foreign::Timeline(..))
        )
    }
}

impl Hello {
    /// The handshake that this host sends to `other`.
    pub(super) fn new(config: &TcpConfig, lane: Lane, other: HostId) -> Self {
        Self {
            lowest_version: u32::from(WIRE_VERSION_LOWEST),
            highest_version: u32::from(WIRE_VERSION),
            deployment_id: config.deployment_id,
            host_id: config.host_id.0,
            store_id_high: (config.store_id.0 >> 64) as u64,
            store_id_low: config.store_id.0 as u64,
            incarnation: config.incarnation,
            lane: lane as u32,
            expected_host_id: other.0,
            refusal: String::new(),
            feature_level: FEATURE_LEVEL,
            advertised_address: String::new(),
            notice: Notice::new(),
            affiliation: EncodedAffiliation::new(),
            is_foreign: false,
        }
    }

    /// States the sender's cluster, if it has one.
    pub(super) fn affiliated(self, own: Option<Affiliation>) -> Self {
        Self { affiliation: own.map(Affiliation::encode).unwrap_or_default(), ..self }
    }

    pub(super) fn affiliation(&self) -> Option<Affiliation> {
        Affiliation::decode(&self.affiliation)
    }

    /// Offers gossip, if the connection allows it.
    pub(super) fn offering(self, gossip: Option<&Gossip>) -> Self {
        Self { advertised_address: gossip.map(|gossip| gossip.address().to_string()).unwrap_or_default(), ..self }
    }

    /// Attaches a notice for the refused peer, unless that would make the handshake exceed its size limit.
    pub(super) fn with_notice(self, notice: Notice) -> Self {
        let with = Self { notice, ..self };
        if with.encoded_len() <= HELLO_BYTES_MAX { with } else { Self { notice: Notice::new(), ..with } }
    }

    /// The notice in this answer, if it has one from `host`.
    pub(super) fn notice_of(&self, host: HostId) -> Option<Notice> {
        (self.host() == host && !self.notice.is_empty()).then(|| self.notice.clone())
    }

    pub(super) fn offers_gossip(&self) -> bool {
        !self.advertised_address.is_empty()
    }

    /// Whether this answer refuses the local host because it is retired. Release 0.1.4 signals a retirement only
    /// through the text of the refusal.
    pub(super) fn reports_retirement(&self, config: &TcpConfig) -> bool {
        self.refusal.starts_with(&format!("host {} is refused: it is retired", config.host_id))
    }

    /// What a sender that offers gossip says about itself.
    pub(super) fn claim(&self) -> Result<Record, HelloError> {
        let address = self.advertised_address.parse().map_err(|_| HelloError::Malformed)?;
        Ok(Record::claim(self.host(), self.process(), address))
    }

    /// Validates a seed's reply. The reply always contains a refusal, because it answers a probe, so a refusal alone is
    /// not an error.
    pub(super) fn check_seed(&self, config: &TcpConfig) -> Result<Record, HelloError> {
        if self.host().is_zero() || self.is_foreign {
            return Err(HelloError::Refused(self.refusal.clone()));
        }
        Self { lane: Lane::Control as u32, ..self.clone() }.check(config)?;
        if self.offers_gossip() { self.claim() } else { Err(HelloError::NoGossip(self.host())) }
    }

    /// A handshake that only asks which process listens at the address of `other`.
    pub(super) fn probe(config: &TcpConfig, other: HostId) -> Self {
        Self { lane: PROBE_LANE, ..Self::new(config, Lane::Control, other) }
    }

    pub(super) fn is_probe(&self) -> bool {
        self.lane == PROBE_LANE
    }

    /// The host that the sender claims to be.
    pub(super) fn host(&self) -> HostId {
        HostId(self.host_id)
    }

    /// The answer to a sender that is not authenticated. It says nothing about this host.
    pub(super) fn refusal(why: &str) -> Self {
        Self { refusal: why.chars().take(REFUSAL_CHARS_MAX).collect(), ..Self::default() }
    }

    /// The sender's store and incarnation, not validated.
    pub(super) fn process(&self) -> Process {
        (StoreId(u128::from(self.store_id_high) << 64 | u128::from(self.store_id_low)), self.incarnation)
    }

    /// The answer to `asked`, which may be any handshake that could be decoded, valid or not.
    pub(super) fn answer(config: &TcpConfig, asked: &Self, refusal: Option<&HelloError>) -> Self {
        let mut answer = Self::new(config, Lane::Control, HostId(asked.host_id));
        answer.lane = asked.lane;
        answer.refusal = refusal.map(ToString::to_string).unwrap_or_default();
        answer.is_foreign = matches!(refusal, Some(HelloError::Foreign(_)));
        answer
    }

    pub(super) fn encode_enveloped(&self) -> Vec<u8> {
        let message = self.encode_to_vec();
        assert!(message.len() <= HELLO_BYTES_MAX, "handshake of {} bytes", message.len());
        let mut out = Vec::with_capacity(HELLO_ENVELOPE_BYTES + message.len());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&(message.len() as u32).to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&message).to_le_bytes());
        out.extend_from_slice(&message);
        out
    }

    /// Consumes a handshake from the front of `received`. Returns `None` if it is incomplete.
    pub(super) fn take(received: &mut BytesMut) -> Result<Option<Self>, HelloError> {
        // Check even a partial magic, so that a client of another protocol is rejected without waiting.
        let seen = received.len().min(MAGIC.len());
        if received[..seen] != MAGIC[..seen] {
            let mut magic = [0; 8];
            magic[..seen].copy_from_slice(&received[..seen]);
            return Err(HelloError::Magic(magic));
        }
        if received.len() < HELLO_ENVELOPE_BYTES {
            return Ok(None);
        }
        let le32 = |at: usize| u32::from_le_bytes(received[at..at + 4].try_into().expect("four bytes"));
        let (len, crc) = (le32(8) as usize, le32(12));
        if len > HELLO_BYTES_MAX {
            return Err(HelloError::Oversized(len));
        }
        let Some(message) = received.get(HELLO_ENVELOPE_BYTES..HELLO_ENVELOPE_BYTES + len) else {
            return Ok(None);
        };
        if crc32fast::hash(message) != crc {
            return Err(HelloError::Checksum);
        }
        let hello = Self::decode(message).map_err(|_| HelloError::Malformed)?;
        received.advance(HELLO_ENVELOPE_BYTES + len);
        Ok(Some(hello))
    }

    /// Runs the handshake checks that are the same for inbound and outbound connections.
    fn check(&self, config: &TcpConfig) -> Result<Greeting, HelloError> {
        let (ours_lowest, ours_highest) = (u32::from(WIRE_VERSION_LOWEST), u32::from(WIRE_VERSION));
        let version = self.highest_version.min(ours_highest);
        if version < self.lowest_version.max(ours_lowest) {
            return Err(HelloError::Version {
                theirs_lowest: self.lowest_version,
                theirs_highest: self.highest_version,
            });
        }
        if self.deployment_id != config.deployment_id {
            return Err(HelloError::Deployment { theirs: self.deployment_id, ours: config.deployment_id });
        }
        if self.expected_host_id != config.host_id.0 {
            return Err(HelloError::Host { expected: self.expected_host_id, found: config.host_id.0 });
        }
        if self.feature_level < FEATURE_LEVEL_MIN {
            return Err(OutdatedPeer { host: self.host(), level: self.feature_level }.into());
        }
        let lane = *Lane::ALL.get(self.lane as usize).ok_or(HelloError::Lane(self.lane))?;
        Ok(Greeting {
            host: HostId(self.host_id),
            store: self.process().0,
            incarnation: self.incarnation,
            lane,
            version: version as u8,
            level: self.feature_level,
            gossips: false,
            cluster: self.affiliation().map(|theirs| theirs.cluster),
        })
    }

    /// Validates the handshake of an inbound connection.
    pub(super) fn check_request(
        &self,
        config: &TcpConfig,
        known: impl Fn(HostId) -> bool,
    ) -> Result<Greeting, HelloError> {
        let greeting = self.check(config)?;
        if greeting.host.is_zero() || greeting.host == config.host_id || !known(greeting.host) {
            return Err(HelloError::UnknownHost(greeting.host));
        }
        Ok(greeting)
    }

    /// Validates the reply on an outbound connection.
    pub(super) fn check_answer(&self, config: &TcpConfig, host: HostId, lane: Lane) -> Result<Greeting, HelloError> {
        if !self.refusal.is_empty() {
            return Err(HelloError::Refused(self.refusal.clone()));
        }
        if self.host_id != host.0 {
            return Err(HelloError::Host { expected: host.0, found: self.host_id });
        }
        let greeting = self.check(config)?;
        if greeting.lane != lane {
            return Err(HelloError::Lane(self.lane));
        }
        Ok(greeting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn config(host: u64) -> TcpConfig {
        TcpConfig {
            deployment_id: 77,
            incarnation: 5,
            store_id: StoreId(u128::MAX - 3),
            ..TcpConfig::new(HostId(host), "127.0.0.1:0".parse().expect("an address"))
        }
    }

    fn sent(hello: &Hello) -> BytesMut {
        BytesMut::from(&hello.encode_enveloped()[..])
    }

    #[test]
    fn hello_agrees_with_the_proto_file() {
        /// The words between `opening` and the next closing brace, without comments.
        fn body<'a>(text: &'a str, opening: &str) -> Vec<&'a str> {
            let lines = text.lines().skip_while(|line| !line.ends_with(opening)).skip(1);
            let code = lines.take_while(|line| *line != "}").filter(|line| !line.trim().starts_with("//"));
            let words = code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
            words.filter(|word| !word.is_empty()).collect()
        }
        let rust = body(include_str!("hello.rs"), "struct Hello {");
        let fields = rust.chunks(6).flat_map(|field| match *field {
            ["prost", scalar, "tag", tag, name, _] => [scalar, name, tag],
            _ => panic!("not a scalar field: {field:?}"),
        });
        let schema = body(include_str!("../../proto/handshake.proto"), "message Hello {");
        assert!(!schema.is_empty(), "handshake.proto has no Hello message");
        assert_eq!(fields.collect::<Vec<_>>(), schema);
    }

    #[test]
    fn both_sides_learn_the_peers_identity() {
        let (one, two) = (config(1), config(2));
        let mut wire = sent(&Hello::new(&one, Lane::Bulk, HostId(2)));
        let asked = Hello::take(&mut wire).expect("valid").expect("whole");
        let asker = asked.check_request(&two, |host| host == HostId(1)).expect("welcome");
        let store = StoreId(u128::MAX - 3);
        let expected = Greeting {
            host: HostId(1),
            store,
            incarnation: 5,
            lane: Lane::Bulk,
            version: WIRE_VERSION,
            level: FEATURE_LEVEL,
            gossips: false,
            cluster: None,
        };
        assert_eq!(asker, expected);
        let answer = Hello::answer(&two, &asked, None);
        let answerer = answer.check_answer(&one, HostId(2), Lane::Bulk).expect("the host that was expected");
        assert_eq!(answerer, Greeting { host: HostId(2), ..expected });
    }

    #[test]
    fn each_mismatch_is_refused_by_name() {
        let (one, two) = (config(1), config(2));
        let good = Hello::new(&one, Lane::Control, HostId(2));
        let refused = |change: fn(&mut Hello)| {
            let mut hello = good.clone();
            change(&mut hello);
            hello.check_request(&two, |host| host.0 < 10).expect_err("a mismatch")
        };
        assert_eq!(refused(|h| h.deployment_id = 78), HelloError::Deployment { theirs: 78, ours: 77 });
        assert_eq!(refused(|h| h.expected_host_id = 3), HelloError::Host { expected: 3, found: 2 });
        assert_eq!(refused(|h| h.host_id = 11), HelloError::UnknownHost(HostId(11)));
        assert_eq!(refused(|h| h.host_id = 2), HelloError::UnknownHost(HostId(2)));
        assert_eq!(refused(|h| h.host_id = 0), HelloError::UnknownHost(HostId(0)));
        assert_eq!(refused(|h| h.lane = 3), HelloError::Lane(3));
        assert_eq!(refused(|h| h.feature_level = 3), OutdatedPeer { host: HostId(1), level: 3 }.into());
        let newer = refused(|h| (h.lowest_version, h.highest_version) = (200, 201));
        assert_eq!(newer, HelloError::Version { theirs_lowest: 200, theirs_highest: 201 });
        let refusal = Hello::answer(&two, &good, Some(&newer));
        assert!(matches!(refusal.check_answer(&one, HostId(2), Lane::Control), Err(HelloError::Refused(_))));
    }

    #[test]
    fn the_highest_common_version_is_taken() {
        let mut hello = Hello::new(&config(1), Lane::Control, HostId(2));
        hello.highest_version = 200;
        let greeting = hello.check_request(&config(2), |_| true).expect("version 1 is common");
        assert_eq!(greeting.version, WIRE_VERSION);
    }

    #[test]
    fn a_handshake_that_arrives_in_pieces_is_waited_for() {
        let whole = Hello::new(&config(1), Lane::Control, HostId(2)).encode_enveloped();
        for len in 0..whole.len() {
            assert_eq!(Hello::take(&mut BytesMut::from(&whole[..len])), Ok(None), "{len} bytes");
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in vec(any::<u8>(), 0..200), flip in any::<usize>()) {
            let _ = Hello::take(&mut BytesMut::from(&bytes[..]));
            let mut wire = sent(&Hello::new(&config(1), Lane::Control, HostId(2)));
            let at = flip % wire.len();
            wire[at] ^= 1 + (flip >> 8) as u8 % 255;
            prop_assert!(!matches!(Hello::take(&mut wire), Ok(Some(_))), "damage at {at} went unnoticed");
            let mut enveloped = b"longboat".to_vec();
            enveloped.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            enveloped.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
            enveloped.extend_from_slice(&bytes);
            if let Ok(Some(hello)) = Hello::take(&mut BytesMut::from(&enveloped[..])) {
                let _ = hello.check_request(&config(2), |_| true);
                let _ = hello.check_answer(&config(2), HostId(1), Lane::Control);
            }
        }
    }
}
