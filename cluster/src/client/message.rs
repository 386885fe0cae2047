//! The requests and replies of the client service. See `docs/internals/wire-format.md`.
//!
//! Decoders check each count and length against the remaining bytes before they allocate.

pub use super::error::{Cause, Failure};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use longboat_engine::calls::{CALL_BYTES_MAX, nanos};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, ProposeOptions, SessionCall, SessionId, Term};
use longboat_rsm::session::SESSION_WINDOW;
use smallvec::SmallVec;
use std::time::Duration;

/// The most commands or queries in a request.
pub const ITEMS_MAX: usize = 64 << 10;
/// The longest name of a state machine type.
pub const NAME_BYTES_MAX: usize = 64;
/// Longer descriptions of failures are truncated.
const DETAIL_BYTES_MAX: usize = 1 << 10;
/// Bytes of a request without its name and items.
const REQUEST_BYTES: usize = 54;
/// The encoded size of a condition.
const CONDITION_BYTES: usize = 8;
/// The flag in the action byte for a request that has a condition.
const CONDITIONAL: u8 = 0x10;
/// The flag in the action byte for a proposal that frees disk space.
const DELETION: u8 = 0x20;
/// The flag in the action byte for a proposal that a retired range must refuse.
const UNLESS_RETIRED: u8 = 0x40;
/// The flag in the action byte for a request that includes `extension_ms`.
const EXTENDED: u8 = 0x80;
/// The encoded size of `extension_ms`.
const EXTENSION_BYTES: usize = 4;
const MARKS: u8 = DELETION | UNLESS_RETIRED;

/// Encoded commands or queries.
pub type Items = SmallVec<Bytes, 1>;
/// The encoded result or the failure of each item.
pub type Outcomes = SmallVec<Result<Bytes, Failure>, 1>;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Whether the host can serve the group. The one result is empty.
    Locate = 1,
    /// A new session. The one result is its ID.
    Register = 2,
    /// Proposes the items in order.
    Propose = 3,
    /// Runs all queries of the request at the same read index.
    Read = 4,
    /// Closes the request's session. The one result is empty. Only external clients send it.
    Close = 5,
}

/// A command's client session and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InSession {
    /// A [`SessionCall::Propose`], or a [`SessionCall::Close`] for that action.
    pub call: SessionCall,
    /// The group's epoch and origin when the session was registered. If the group has been restored or recreated since,
    /// the same session ID may belong to another client.
    pub history: History,
}

/// What a request requires beyond its action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// A proposal's options. A proposal that forbids forwarding is never sent to another host.
    Options(ProposeOptions),
    /// A read may miss the proposals that completed within this time.
    Staleness(Duration),
    /// A proposal without a session frees space, and may use the upper half of the disk reserve.
    Deletion,
    /// A replica that reports a retired range refuses the proposal before it reaches the log.
    UnlessRetired,
}

/// A request to a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What the request asks for.
    pub action: Action,
    /// The group.
    pub group: GroupId,
    /// The highest epoch that the client has seen. A replica in a lower epoch refuses the request.
    pub epoch: GroupEpoch,
    /// Set only to propose or to close a session. A proposal's commands have consecutive sequence numbers, starting
    /// with the number given here.
    pub session: Option<InSession>,
    /// Only for a proposal or read.
    pub condition: Option<Condition>,
    /// How long the attempt may outlast its timeout while the replica is working on it.
    pub extension_ms: u32,
    /// At least one for a proposal or read, and otherwise none.
    pub items: Items,
}

/// A host's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The replica's epoch and origin, or zero if the request reached no replica.
    pub history: History,
    /// The leader's host, if the replica knows it and has caught up.
    pub leader: Option<HostId>,
    /// An outcome for each result, or a single failure for the whole request.
    pub outcomes: Outcomes,
}

impl Request {
    /// A request without items.
    pub(super) fn new(action: Action, group: GroupId, epoch: GroupEpoch) -> Self {
        Self { action, group, epoch, session: None, condition: None, extension_ms: 0, items: Items::new() }
    }

    /// Whether the request may be sent again while its outcome is unknown.
    fn is_repeatable(&self) -> bool {
        self.action != Action::Propose || self.session.is_some()
    }

    /// Splits the `remaining` time into the attempt's timeout and the request's extension, and returns the timeout. A
    /// request that cannot be repeated gets all the time as its timeout.
    pub(super) fn plan_attempt(&mut self, timeout: Duration, remaining: Duration) -> Duration {
        let timeout = if self.is_repeatable() { timeout } else { remaining };
        self.extension_ms = u32::try_from(remaining.saturating_sub(timeout).as_millis()).unwrap_or(u32::MAX);
        timeout
    }

    /// A proposal's options.
    pub(super) fn options(&self) -> ProposeOptions {
        if let Some(Condition::Options(options)) = self.condition { options } else { ProposeOptions::default() }
    }

    /// Checks the limits on item count and size, which apply to local requests too.
    pub(super) fn check_size(&self) -> Result<(), Failure> {
        let header = REQUEST_BYTES + NAME_BYTES_MAX + self.condition.map_or(0, |_| CONDITION_BYTES);
        let (count, bytes, limit) = (self.items.len(), self.items_len(), CALL_BYTES_MAX - header);
        if count > ITEMS_MAX || bytes > limit {
            let detail =
                format!("{count} items of {bytes} bytes exceed the limit of {ITEMS_MAX} or {limit}; split them");
            return Err(Failure::new(Cause::TooLarge, detail));
        }
        Ok(())
    }

    fn items_len(&self) -> usize {
        self.items.iter().map(|item| 4 + item.len()).sum()
    }

    /// Encodes the request for the state machine type `name`.
    pub fn encode(&self, name: &str) -> Bytes {
        let condition = self.condition.and_then(|condition| match condition {
            Condition::Options(options) => options.expected_term.map(|term| term.0),
            Condition::Staleness(bound) => Some(nanos(bound)),
            Condition::Deletion | Condition::UnlessRetired => None,
        });
        let mark = match self.condition {
            Some(Condition::Deletion) => DELETION,
            Some(Condition::UnlessRetired) => UNLESS_RETIRED,
            _ => 0,
        };
        let bytes_max = REQUEST_BYTES + CONDITION_BYTES + EXTENSION_BYTES + name.len() + self.items_len();
        // `check_size` does not count `extension_ms`, so omit that field if it could make the request too large.
        let extended = if self.extension_ms > 0 && bytes_max <= CALL_BYTES_MAX { EXTENDED } else { 0 };
        let mut out = BytesMut::with_capacity(bytes_max);
        out.put_slice(&[self.action as u8 | condition.map_or(mark, |_| CONDITIONAL) | extended, name.len() as u8]);
        out.put_slice(name.as_bytes());
        let session = match self.session {
            Some(InSession { call: SessionCall::Propose { session, series, responded_to }, history }) => {
                [session.0, series, responded_to, history.0]
            }
            Some(InSession { call: SessionCall::Close { session }, history }) => [session.0, 0, 0, history.0],
            _ => [0; 4],
        };
        [self.group.0, self.epoch.0]
            .into_iter()
            .chain(session)
            .chain(condition)
            .for_each(|field| out.put_u64_le(field));
        if extended != 0 {
            out.put_u32_le(self.extension_ms);
        }
        out.put_u32_le(self.items.len() as u32);
        self.items.iter().for_each(|item| put_bytes(&mut out, item));
        out.freeze()
    }

    /// Reads only the group of an encoded request.
    pub(super) fn group_of(input: &[u8]) -> Option<GroupId> {
        let (&[_, name_bytes], rest) = input.split_first_chunk()?;
        rest.get(usize::from(name_bytes)..)?.try_get_u64_le().ok().map(GroupId)
    }

    /// Returns the type's name and the request, or `None` if `input` is malformed.
    pub fn decode(input: &Bytes) -> Option<(&str, Self)> {
        let (&[code, name_bytes], rest) = input.split_first_chunk()?;
        let is_extended = code & EXTENDED != 0;
        let code = code & !EXTENDED;
        let actions = [Action::Locate, Action::Register, Action::Propose, Action::Read, Action::Close];
        let action = actions.into_iter().find(|known| *known as u8 == code & !(CONDITIONAL | MARKS))?;
        let (name, mut rest) = rest.split_at_checked(name_bytes.into())?;
        let name = str::from_utf8(name).ok().filter(|name| name.len() <= NAME_BYTES_MAX)?;
        let mut word = || rest.try_get_u64_le().ok();
        let (group, epoch) = (GroupId(word()?), GroupEpoch(word()?));
        let (session, series, responded_to, history) = (SessionId(word()?), word()?, word()?, History(word()?));
        let condition = match action {
            Action::Propose if code == Action::Propose as u8 | DELETION && session.is_zero() => {
                Some(Condition::Deletion)
            }
            Action::Propose if code == Action::Propose as u8 | UNLESS_RETIRED => Some(Condition::UnlessRetired),
            _ if code & MARKS != 0 => return None,
            _ if code & CONDITIONAL == 0 => None,
            Action::Propose => {
                Some(Condition::Options(ProposeOptions { forward: true, expected_term: Some(Term(word()?)) }))
            }
            Action::Read => Some(Condition::Staleness(Duration::from_nanos(word()?))),
            Action::Locate | Action::Register | Action::Close => return None,
        };
        let extension_ms = if is_extended { rest.try_get_u32_le().ok()? } else { 0 };
        let call = match action {
            Action::Close => SessionCall::Close { session },
            _ => SessionCall::Propose { session, series, responded_to },
        };
        let session = (!session.is_zero()).then_some(InSession { call, history });
        let items: Items = (0..take_count(&mut rest)?).map(|_| take_bytes(input, &mut rest)).collect::<Option<_>>()?;
        let is_valid = rest.is_empty()
            && items.is_empty() != matches!(action, Action::Propose | Action::Read)
            && match (action, session) {
                (Action::Close, _) => session.is_some(),
                (_, Some(_)) => {
                    action == Action::Propose
                        && items.len() <= SESSION_WINDOW
                        && responded_to < series
                        && series.checked_add(SESSION_WINDOW as u64).is_some()
                }
                (_, None) => true,
            };
        is_valid.then_some((name, Self { action, group, epoch, session, condition, extension_ms, items }))
    }
}

impl Reply {
    pub(super) fn failure(failure: Failure) -> Self {
        Self { history: History::default(), leader: None, outcomes: Outcomes::inline([Err(failure)]) }
    }

    /// The outcome of a request with one result.
    pub(super) fn single(mut self) -> Result<Bytes, Failure> {
        self.outcomes.swap_remove(0)
    }

    /// Encodes the reply.
    pub fn encode(&self) -> Bytes {
        fn body(outcome: &Result<Bytes, Failure>) -> ([u8; 2], &[u8]) {
            match outcome {
                Ok(result) => ([0, 0], result),
                Err(Failure { cause, may_have_applied, detail }) => {
                    let end = (0..=DETAIL_BYTES_MAX.min(detail.len())).rfind(|at| detail.is_char_boundary(*at));
                    ([*cause as u8, u8::from(*may_have_applied)], &detail.as_bytes()[..end.unwrap_or(0)])
                }
            }
        }
        let bodies = self.outcomes.iter().map(body);
        let mut out = BytesMut::with_capacity(20 + bodies.clone().map(|(_, bytes)| 6 + bytes.len()).sum::<usize>());
        out.put_u64_le(self.history.0);
        out.put_u64_le(self.leader.map_or(0, |host| host.0));
        out.put_u32_le(self.outcomes.len() as u32);
        for (status, bytes) in bodies {
            out.put_slice(&status);
            put_bytes(&mut out, bytes);
        }
        out.freeze()
    }

    /// Returns `None` if `input` is malformed. A reply has at least one outcome.
    pub fn decode(input: &Bytes) -> Option<Self> {
        let mut rest = &input[..];
        let history = History(rest.try_get_u64_le().ok()?);
        let leader = Some(HostId(rest.try_get_u64_le().ok()?)).filter(|host| !host.is_zero());
        let mut outcomes = Outcomes::new();
        for _ in 0..take_count(&mut rest)? {
            let (cause, may_have_applied) = (rest.try_get_u8().ok()?, rest.try_get_u8().ok()? != 0);
            let bytes = take_bytes(input, &mut rest)?;
            outcomes.push(if cause == 0 {
                Ok(bytes)
            } else {
                let cause = Cause::SENT.into_iter().find(|known| *known as u8 == cause)?;
                let detail = str::from_utf8(&bytes).ok().filter(|detail| detail.len() <= DETAIL_BYTES_MAX)?;
                Err(Failure { cause, may_have_applied, detail: detail.to_owned() })
            });
        }
        (rest.is_empty() && !outcomes.is_empty()).then_some(Self { history, leader, outcomes })
    }
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_bytes(input: &Bytes, rest: &mut &[u8]) -> Option<Bytes> {
    let length = rest.try_get_u32_le().ok()? as usize;
    rest.split_off(..length).map(|bytes| input.slice_ref(bytes))
}

fn take_count(rest: &mut &[u8]) -> Option<usize> {
    let count = rest.try_get_u32_le().ok()? as usize;
    (count <= ITEMS_MAX && 4 * count <= rest.len()).then_some(count)
}
