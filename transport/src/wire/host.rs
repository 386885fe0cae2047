//! Host-level messages: heartbeats, reconciliation of quiesced groups, read checks and store rollback checks.
//!
//! Each is one frame on the control lane; see `docs/internals/wire-format.md`. The engine decides when to send them.

use super::*;
use bytes::{BufMut, Bytes, BytesMut};
use longboat_raft::{GroupEpoch, GroupId, History, ReplicaId, StoreId, Term};

/// The number of buckets that quiesced groups are hashed into, to narrow down a mismatch.
pub const DIGEST_BUCKETS: usize = 64;

/// The most items of a list in one frame.
pub const HOST_ITEMS_MAX: usize = 4 << 10;

/// The number of quiesced groups and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuiescedSum {
    /// The number of quiesced groups.
    pub count: u64,
    /// The wrapping sum of their hashes.
    pub sum: u64,
}

/// A host heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostHeartbeat {
    /// The sender's incarnation, which increases with every start.
    pub incarnation: u64,
    /// The sender's heartbeat interval, in nanoseconds.
    pub interval_nanos: u64,
    /// How long the sender's log writer has had a write outstanding, in nanoseconds; 0 without one.
    pub writing_nanos: u64,
    /// The latency of the sender's recent log syncs, in nanoseconds; 0 if unknown.
    pub sync_nanos: u64,
    /// The sender suspects that the receiver has failed. If this heartbeat arrives, the link therefore works only from
    /// the sender to the receiver.
    pub suspects_receiver: bool,
    /// The number of replicas that the sending host has started since its process started.
    pub starts: u64,
    /// The sequence number of the last durable journal record in the sender's store.
    pub place: u64,
    /// The sender's quiesced leaders that have a member on the receiver.
    pub led: QuiescedSum,
    /// The sender's quiesced followers whose leader is on the receiver.
    pub followed: QuiescedSum,
}

/// The hash sums of the quiesced groups that a heartbeat carries, broken down by bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The sender's quiesced leaders that have a member on the receiver.
    pub led: [u64; DIGEST_BUCKETS],
    /// The sender's quiesced followers whose leader is on the receiver.
    pub followed: [u64; DIGEST_BUCKETS],
}

/// Selects the sender's quiesced leaders or followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Side {
    /// The leaders that have a member on the other host.
    Led = 0,
    /// The followers whose leader is on the other host.
    Followed = 1,
}

/// The sender's view of a quiesced group that it shares with the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuiescedGroup {
    /// The group.
    pub group: GroupId,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The follower's replica ID.
    pub member: ReplicaId,
    /// The term.
    pub term: Term,
    /// The leader's replica ID.
    pub leader: ReplicaId,
    /// The leader quiesced without this member.
    pub lagging: bool,
}

/// A host's replica start counter. It increases with every replica start, also across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Starts {
    /// The host's incarnation, which increases with every start.
    pub incarnation: u64,
    /// The number of replicas that this incarnation has started.
    pub count: u64,
}

/// A replica that does not run at the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoppedReplica {
    /// The group.
    pub group: GroupId,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The replica.
    pub replica: ReplicaId,
    /// The sender's start counter when the replica was found stopped. If the counter has advanced since, the replica
    /// may be running again.
    pub as_of: Starts,
}

/// States how the group of one of the sender's replicas began (its origin), so that the receiver can detect a conflict
/// with its own replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OriginNotice {
    /// The group.
    pub group: GroupId,
    /// The replica's epoch and fingerprint.
    pub history: History,
    /// The replica.
    pub replica: ReplicaId,
    /// Whether the replica has been part of a working group and holds data.
    pub has_data: bool,
    /// Whether a receiver with a conflicting origin should reply with its own.
    pub wants_reply: bool,
}

/// Identifies one request and reply between two hosts, with which leaders confirm their leadership for linearizable
/// reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadCheck {
    /// The incarnation of the host that asks.
    pub incarnation: u64,
    /// The step worker that asks.
    pub worker: u64,
    /// Increases with each exchange of that worker.
    pub number: u64,
}

/// A host's health, and whether it accepts leadership. A host sends this status only if it balances leaders, is
/// unhealthy, or has just become healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeadershipStatus {
    /// The sender's incarnation.
    pub incarnation: u64,
    /// How long this status stays valid unless it is sent again, in nanoseconds.
    pub valid_nanos: u64,
    /// Whether the sender is being drained, and so accepts no leadership of groups.
    pub draining: bool,
    /// The number of groups that the sender leads, if it takes part in balancing.
    pub leaders: Option<u32>,
    /// The engine's code for the sender's health; 0 for a fit host.
    pub health: u8,
    /// The sender's stalled step workers.
    pub stalled: StalledWorkers,
}

/// The stalled step workers of a host. Workers whose numbers differ by a multiple of 64 are not told apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StalledWorkers {
    /// The number of step workers, which determines the worker of each group.
    pub workers: u16,
    /// A bit for each stalled worker.
    pub mask: u64,
    /// The duration of the longest stall, in milliseconds.
    pub millis: u32,
}

impl StalledWorkers {
    /// Adds a worker that has been stalled for `millis`.
    pub fn insert(&mut self, worker: usize, millis: u32) {
        (self.mask, self.millis) = (self.mask | 1 << (worker % 64), self.millis.max(millis));
    }

    /// Whether the worker is stalled.
    pub fn contains(&self, worker: usize) -> bool {
        self.mask & 1 << (worker % 64) != 0
    }
}

/// A message between hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostMessage {
    /// A heartbeat.
    Heartbeat(HostHeartbeat),
    /// The hash sums of quiesced groups for each bucket. Sent when the total sums in the heartbeats differ.
    Digest(Box<Digest>),
    /// The quiesced replicas in the differing buckets, at most [`HOST_ITEMS_MAX`].
    Quiesced(Side, Vec<QuiescedGroup>),
    /// The groups of a received `Quiesced` list whose state differs on the sender, at most [`HOST_ITEMS_MAX`].
    Differing(Vec<GroupId>),
    /// Replicas that have stopped although their host is running, at most [`HOST_ITEMS_MAX`].
    Gone(Vec<StoppedReplica>),
    /// The sender's health, and whether it accepts the leadership of groups.
    Leadership(LeadershipStatus),
    /// Origins to compare, at most [`HOST_ITEMS_MAX`].
    Origins(Vec<OriginNotice>),
    /// Asks which followers on the receiver have delegated failure detection to their host and follow a leader on the
    /// sender. Sent only to a host that has accepted delegation.
    ReadCheck(ReadCheck),
    /// The reply to a read check: the count and hash sum of the delegated followers, as in [`HostHeartbeat::followed`].
    ReadReply(ReadCheck, QuiescedSum),
    /// Asks whether the receiver's store has ever reached this journal position in this incarnation. If not, the store
    /// was rolled back to an older copy.
    RollbackCheck {
        /// The store.
        store: StoreId,
        /// The incarnation.
        incarnation: u64,
        /// The durable journal position that the sender has seen from that incarnation.
        place: u64,
    },
    /// The reply to a rollback check.
    RollbackReply {
        /// The incarnation that was asked about.
        asked: u64,
        /// The position that was asked about.
        place: u64,
        /// The replying host's current incarnation.
        incarnation: u64,
        /// Whether the store has reached the journal position that was asked about in that incarnation, and so was not
        /// rolled back.
        follows: bool,
    },
}

const HEARTBEAT: u8 = 1;
const DIGEST: u8 = 2;
const SILENT: u8 = 3;
const DIFFERING: u8 = 4;
const GONE: u8 = 5;
const ASKED: u8 = 6;
const ANSWERED: u8 = 7;
const ORIGINS: u8 = 8;
const READ_CHECK: u8 = 9;
const READ_REPLY: u8 = 10;
const LEADERSHIP: u8 = 16;

const HEARTBEAT_BYTES: usize = 72;
const DIGEST_BYTES: usize = 2 * DIGEST_BUCKETS * 8;
const SILENT_BYTES: usize = 48;
const DIFFERING_BYTES: usize = 8;
const GONE_BYTES: usize = 40;
const ASKED_BYTES: usize = 32;
const ANSWERED_BYTES: usize = 32;
const LEADERSHIP_BYTES: usize = 32;
const ORIGIN_BYTES: usize = 32;
const READ_CHECK_BYTES: usize = 24;
const READ_REPLY_BYTES: usize = 40;

impl HostMessage {
    /// Whether a frame body has the kind of a host message. Does not validate it.
    pub fn is_one(frame: &[u8]) -> bool {
        frame.first() == Some(&BODY_HOST)
    }

    /// Whether a frame body has the kind of a leadership status. Does not validate it.
    pub fn is_leadership_status(frame: &[u8]) -> bool {
        matches!(frame, [BODY_HOST, _, LEADERSHIP, ..])
    }

    /// Encodes the message as a frame. Panics on a list of more than [`HOST_ITEMS_MAX`] items: a caller's mistake.
    pub fn encode(&self) -> Bytes {
        let (kind, side, count, item_bytes) = match self {
            Self::Heartbeat(beat) => (HEARTBEAT, u8::from(beat.suspects_receiver), 0, HEARTBEAT_BYTES),
            Self::Digest(_) => (DIGEST, 0, 0, DIGEST_BYTES),
            Self::Quiesced(side, list) => (SILENT, *side as u8, list.len(), SILENT_BYTES),
            Self::Differing(list) => (DIFFERING, 0, list.len(), DIFFERING_BYTES),
            Self::Gone(list) => (GONE, 0, list.len(), GONE_BYTES),
            Self::Leadership(_) => (LEADERSHIP, 0, 0, LEADERSHIP_BYTES),
            Self::Origins(list) => (ORIGINS, 0, list.len(), ORIGIN_BYTES),
            Self::ReadCheck(_) => (READ_CHECK, 0, 0, READ_CHECK_BYTES),
            Self::ReadReply(..) => (READ_REPLY, 0, 0, READ_REPLY_BYTES),
            Self::RollbackCheck { .. } => (ASKED, 0, 0, ASKED_BYTES),
            Self::RollbackReply { .. } => (ANSWERED, 0, 0, ANSWERED_BYTES),
        };
        assert!(count <= HOST_ITEMS_MAX, "list of {count} items");
        let mut out = BytesMut::with_capacity(BODY_HEADER_BYTES + count.max(1) * item_bytes);
        out.put_slice(&[BODY_HOST, WIRE_VERSION, kind, side]);
        out.put_u32_le(count as u32);
        out.put_u64_le(match self {
            Self::Heartbeat(beat) => beat.sync_nanos,
            Self::Leadership(status) => status.stalled.mask,
            _ => 0,
        });
        let mut put = |values: &[u64]| values.iter().for_each(|v| out.put_u64_le(*v));
        match self {
            Self::Heartbeat(b) => {
                put(&[b.incarnation, b.interval_nanos, b.writing_nanos, b.starts, b.place]);
                put(&[b.led.count, b.led.sum, b.followed.count, b.followed.sum]);
            }
            Self::Digest(d) => {
                put(&d.led);
                put(&d.followed);
            }
            Self::Quiesced(_, list) => {
                for s in list {
                    put(&[s.group.0, s.epoch.0, s.member.0, s.term.0, s.leader.0, u64::from(s.lagging)]);
                }
            }
            Self::Differing(list) => list.iter().for_each(|group| put(&[group.0])),
            Self::Gone(list) => {
                for g in list {
                    put(&[g.group.0, g.epoch.0, g.replica.0, g.as_of.incarnation, g.as_of.count]);
                }
            }
            Self::Leadership(s) => {
                let flags = u64::from(s.draining) | u64::from(s.leaders.is_some()) << 1;
                let health =
                    u64::from(s.health) << 8 | u64::from(s.stalled.workers) << 16 | u64::from(s.stalled.millis) << 32;
                put(&[s.incarnation, s.valid_nanos, flags | health, s.leaders.unwrap_or(0).into()]);
            }
            Self::Origins(list) => {
                for n in list {
                    put(&[n.group.0, n.history.0, n.replica.0, u64::from(n.has_data) | u64::from(n.wants_reply) << 1]);
                }
            }
            Self::ReadCheck(c) => put(&[c.incarnation, c.worker, c.number]),
            Self::ReadReply(c, followed) => put(&[c.incarnation, c.worker, c.number, followed.count, followed.sum]),
            Self::RollbackCheck { store, incarnation, place } => {
                put(&[store.0 as u64, (store.0 >> 64) as u64, *incarnation, *place])
            }
            Self::RollbackReply { asked, place, incarnation, follows } => {
                put(&[*asked, *place, *incarnation, u64::from(*follows)]);
            }
        }
        out.freeze()
    }

    /// Decodes and validates a host message.
    pub fn decode(frame: &[u8]) -> Result<Self, WireError> {
        let mut fields = Fields(frame);
        let (body, version) = (fields.u8()?, fields.u8()?);
        if version != WIRE_VERSION {
            return Err(WireError::Version { found: version });
        }
        if body != BODY_HOST {
            return Err(WireError::Kind { what: "body", kind: body });
        }
        let (kind, side, count) = (fields.u8()?, fields.u8()?, fields.u32()? as usize);
        let extra = fields.u64()?;
        let item_bytes = match kind {
            HEARTBEAT => HEARTBEAT_BYTES,
            DIGEST => DIGEST_BYTES,
            SILENT => SILENT_BYTES,
            DIFFERING => DIFFERING_BYTES,
            GONE => GONE_BYTES,
            LEADERSHIP => LEADERSHIP_BYTES,
            ORIGINS => ORIGIN_BYTES,
            READ_CHECK => READ_CHECK_BYTES,
            READ_REPLY => READ_REPLY_BYTES,
            ASKED => ASKED_BYTES,
            ANSWERED => ANSWERED_BYTES,
            kind => return Err(WireError::Kind { what: "host message", kind }),
        };
        let items = if matches!(kind, HEARTBEAT | DIGEST | ASKED | ANSWERED | READ_CHECK | READ_REPLY | LEADERSHIP) {
            1
        } else {
            count
        };
        // Before allocating, check that the count is within its limit and that the frame has enough bytes.
        if items > HOST_ITEMS_MAX {
            return Err(WireError::Malformed("too many list items"));
        }
        if fields.0.len() != items * item_bytes {
            return Err(WireError::Truncated { needed: items * item_bytes, available: fields.0.len() });
        }
        let mut words = fields.0.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut word = || words.next().expect("as many as were checked");
        Ok(match kind {
            HEARTBEAT => Self::Heartbeat(HostHeartbeat {
                incarnation: word(),
                interval_nanos: word(),
                writing_nanos: word(),
                sync_nanos: extra,
                suspects_receiver: side & 1 != 0,
                starts: word(),
                place: word(),
                led: QuiescedSum { count: word(), sum: word() },
                followed: QuiescedSum { count: word(), sum: word() },
            }),
            DIGEST => {
                let led = std::array::from_fn(|_| word());
                Self::Digest(Box::new(Digest { led, followed: std::array::from_fn(|_| word()) }))
            }
            SILENT => {
                let side = match side {
                    0 => Side::Led,
                    1 => Side::Followed,
                    _ => return Err(WireError::Malformed("unknown side in a list of quiesced groups")),
                };
                let item = |_| QuiescedGroup {
                    group: GroupId(word()),
                    epoch: GroupEpoch(word()),
                    member: ReplicaId(word()),
                    term: Term(word()),
                    leader: ReplicaId(word()),
                    lagging: word() != 0,
                };
                Self::Quiesced(side, (0..items).map(item).collect())
            }
            DIFFERING => Self::Differing((0..items).map(|_| GroupId(word())).collect()),
            LEADERSHIP => {
                let (incarnation, valid_nanos, flags) = (word(), word(), word());
                let leaders = u32::try_from(word()).map_err(|_| WireError::Malformed("too many leaders"))?;
                let (draining, leaders) = (flags & 1 != 0, (flags & 2 != 0).then_some(leaders));
                let stalled =
                    StalledWorkers { workers: (flags >> 16) as u16, mask: extra, millis: (flags >> 32) as u32 };
                let health = (flags >> 8) as u8;
                Self::Leadership(LeadershipStatus { incarnation, valid_nanos, draining, leaders, health, stalled })
            }
            ORIGINS => {
                let item = |_| {
                    let (group, history, replica, flags) =
                        (GroupId(word()), History(word()), ReplicaId(word()), word());
                    OriginNotice { group, history, replica, has_data: flags & 1 != 0, wants_reply: flags & 2 != 0 }
                };
                Self::Origins((0..items).map(item).collect())
            }
            READ_CHECK => Self::ReadCheck(ReadCheck { incarnation: word(), worker: word(), number: word() }),
            READ_REPLY => Self::ReadReply(
                ReadCheck { incarnation: word(), worker: word(), number: word() },
                QuiescedSum { count: word(), sum: word() },
            ),
            ASKED => {
                let (low, high) = (word(), word());
                let store = StoreId(u128::from(high) << 64 | u128::from(low));
                Self::RollbackCheck { store, incarnation: word(), place: word() }
            }
            ANSWERED => Self::RollbackReply { asked: word(), place: word(), incarnation: word(), follows: word() != 0 },
            _ => {
                let item = |_| StoppedReplica {
                    group: GroupId(word()),
                    epoch: GroupEpoch(word()),
                    replica: ReplicaId(word()),
                    as_of: Starts { incarnation: word(), count: word() },
                };
                Self::Gone((0..items).map(item).collect())
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn any_sum() -> impl Strategy<Value = QuiescedSum> {
        any::<(u64, u64)>().prop_map(|(count, sum)| QuiescedSum { count, sum })
    }

    fn any_message() -> impl Strategy<Value = HostMessage> {
        let silent =
            any::<([u64; 5], bool)>().prop_map(|([group, epoch, member, term, leader], lagging)| QuiescedGroup {
                group: GroupId(group),
                epoch: GroupEpoch(epoch),
                member: ReplicaId(member),
                term: Term(term),
                leader: ReplicaId(leader),
                lagging,
            });
        let gone = any::<[u64; 5]>().prop_map(|[group, epoch, replica, incarnation, count]| StoppedReplica {
            group: GroupId(group),
            epoch: GroupEpoch(epoch),
            replica: ReplicaId(replica),
            as_of: Starts { incarnation, count },
        });
        let origin = any::<([u64; 3], bool, bool)>().prop_map(|([group, history, replica], has_data, wants_reply)| {
            let (group, history, replica) = (GroupId(group), History(history), ReplicaId(replica));
            OriginNotice { group, history, replica, has_data, wants_reply }
        });
        let check =
            || any::<[u64; 3]>().prop_map(|[incarnation, worker, number]| ReadCheck { incarnation, worker, number });
        prop_oneof![
            check().prop_map(HostMessage::ReadCheck),
            any::<([u64; 3], bool, Option<u32>, u8, u16, u32)>().prop_map(|status| {
                let ([incarnation, valid_nanos, mask], draining, leaders, health, workers, millis) = status;
                let stalled = StalledWorkers { workers, mask, millis };
                HostMessage::Leadership(LeadershipStatus {
                    incarnation,
                    valid_nanos,
                    draining,
                    leaders,
                    health,
                    stalled,
                })
            }),
            (check(), any_sum()).prop_map(|(check, followed)| HostMessage::ReadReply(check, followed)),
            vec(origin, 0..20).prop_map(HostMessage::Origins),
            (any::<[u64; 6]>(), any_sum(), any_sum()).prop_map(|(n, led, followed)| HostMessage::Heartbeat(
                HostHeartbeat {
                    incarnation: n[0],
                    interval_nanos: n[1],
                    writing_nanos: n[2],
                    sync_nanos: n[5],
                    suspects_receiver: n[5] % 2 == 1,
                    starts: n[3],
                    place: n[4],
                    led,
                    followed
                }
            )),
            (vec(any::<u64>(), DIGEST_BUCKETS), vec(any::<u64>(), DIGEST_BUCKETS)).prop_map(|(led, followed)| {
                let array = |v: Vec<u64>| v.try_into().expect("as many as buckets");
                HostMessage::Digest(Box::new(Digest { led: array(led), followed: array(followed) }))
            }),
            (prop_oneof![Just(Side::Led), Just(Side::Followed)], vec(silent, 0..9))
                .prop_map(|(side, list)| HostMessage::Quiesced(side, list)),
            vec(any::<u64>().prop_map(GroupId), 0..9).prop_map(HostMessage::Differing),
            vec(gone, 0..9).prop_map(HostMessage::Gone),
            any::<(u128, [u64; 2])>().prop_map(|(store, [incarnation, place])| HostMessage::RollbackCheck {
                store: StoreId(store),
                incarnation,
                place
            }),
            any::<([u64; 3], bool)>().prop_map(|([asked, place, incarnation], follows)| HostMessage::RollbackReply {
                asked,
                place,
                incarnation,
                follows
            }),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(192))]

        #[test]
        fn host_messages_come_back_equal_and_no_truncation_does(message in any_message(), cut in any::<usize>()) {
            let frame = message.encode();
            prop_assert!(HostMessage::is_one(&frame));
            prop_assert_eq!(HostMessage::decode(&frame), Ok(message));
            prop_assert!(HostMessage::decode(&frame[..cut % frame.len()]).is_err());
            // The other decoders reject it.
            prop_assert!(messages(frame.clone()).any(|m| m.is_err()));
            prop_assert!(for_each_group(&frame, |_| ()).is_err());
            prop_assert!(SnapshotFrame::decode(frame).is_err());
        }

        #[test]
        fn garbage_is_refused_or_read_and_never_panics(kind in 0u8..20, side in 0u8..4, count in 0u32..12, bytes in vec(any::<u8>(), 0..400)) {
            let mut frame = vec![BODY_HOST, WIRE_VERSION, kind, side];
            frame.extend_from_slice(&count.to_le_bytes());
            frame.extend_from_slice(&[0; 8]);
            frame.extend_from_slice(&bytes);
            let _ = HostMessage::decode(&frame);
            let _ = HostMessage::decode(&bytes);
        }
    }

    #[test]
    fn health_has_its_documented_bits() {
        let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let stalled = StalledWorkers { workers: 4, mask: 2, millis: 9 };
        let status =
            LeadershipStatus { incarnation: 7, valid_nanos: 8, draining: true, leaders: None, health: 0x84, stalled };
        assert_eq!(HostMessage::Leadership(status).encode()[8..], words(&[2, 7, 8, 0x9_0004_8401, 0]));
        let beat = HostMessage::Heartbeat(HostHeartbeat { incarnation: 7, sync_nanos: 5, ..HostHeartbeat::default() });
        assert_eq!(beat.encode()[8..], words(&[5, 7, 0, 0, 0, 0, 0, 0, 0, 0]));
    }

    #[test]
    fn a_count_beyond_the_bound_is_refused_before_anything_is_taken() {
        let mut frame = HostMessage::Differing(vec![GroupId(1)]).encode().to_vec();
        frame[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(HostMessage::decode(&frame), Err(WireError::Malformed("too many list items")));
        frame[4..8].copy_from_slice(&2u32.to_le_bytes());
        assert_eq!(HostMessage::decode(&frame), Err(WireError::Truncated { needed: 16, available: 8 }));
    }
}
