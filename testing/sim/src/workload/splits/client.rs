//! A client of the sharded store. Its routes go stale with each split, and it refreshes a route only when a group
//! refuses the key. It retries a write at the same group until that group answers, and only then turns to the key's new
//! owner.

use super::{Context, MILLI};
use crate::check::splits::Floor;
use crate::machines::shard::{Append, KEYS, Length, NOT_OWNER, ROOT, ShardMachine};
use longboat_raft::{GroupId, ProposeOptions, SessionCall};
use longboat_rsm::retry::ClientSession;
use longboat_rsm::{Concurrent, MachineKind, OnDisk, Pending, PendingBatch, RequestError, SessionAnswer};
use std::collections::BTreeMap;
use std::ops::Range;

/// The mean time between two requests.
const REQUEST_NANOS: u64 = 20 * MILLI;
/// Answers in 1,000 that are lost on the way to a client with a session.
const LOST_PERMILLE: u32 = 150;
/// The mean time until the client notices a lost answer. This time is long enough for a split.
const LOST_NANOS: u64 = 100 * MILLI;
/// Attempts at one group before a write is abandoned.
const ATTEMPTS_MAX: usize = 30;

pub(crate) struct Client {
    context: Context,
    routes: [GroupId; KEYS as usize],
    sessions: BTreeMap<GroupId, ClientSession>,
}

impl Client {
    pub(crate) fn new(context: Context) -> Self {
        Self { context, routes: [ROOT; KEYS as usize], sessions: BTreeMap::new() }
    }

    pub(super) fn with_current_routes(context: Context) -> Self {
        Self { routes: std::array::from_fn(|key| context.oracle.owner(key as u8)), ..Self::new(context.clone()) }
    }

    pub(super) async fn run(mut self) {
        while !self.context.is_stopped() {
            let key = self.context.any_key();
            let reads = self.context.rng().chance(300);
            let _ = if reads { self.read(key).await } else { self.write(key).await };
            self.context.pause(REQUEST_NANOS).await;
        }
    }

    /// Returns the position of the write, if it was acknowledged.
    pub(crate) async fn write(&mut self, key: u8) -> Option<u64> {
        let context = self.context.clone();
        let (command, floor) = (Append { key, serial: context.fresh_number() }, context.oracle.floor(key));
        loop {
            let group = self.route(key);
            match self.write_to(group, command).await? {
                NOT_OWNER => self.reroute(key, floor)?,
                position => {
                    context.oracle.written(command, position, floor);
                    context.outcomes.borrow_mut().writes += 1;
                    return Some(position);
                }
            }
        }
    }

    /// Returns the length of the key's list, if a group answered.
    pub(crate) async fn read(&mut self, key: u8) -> Option<u64> {
        let context = self.context.clone();
        let floor = context.oracle.floor(key);
        loop {
            let group = self.route(key);
            let Length(Some(len)) = self.look_up(group, key..key + 1).await?[0] else {
                self.reroute(key, floor)?;
                continue;
            };
            context.oracle.read(key, len, floor);
            context.outcomes.borrow_mut().reads += 1;
            return Some(len);
        }
    }

    /// Reads these keys at one index, through any replica.
    pub(super) async fn look_up(&self, group: GroupId, keys: Range<u8>) -> Option<Vec<Length>> {
        let (context, replica) = (&self.context, self.context.any_replica(group)?);
        let (queries, deadline) = (keys.map(u64::from), replica.deadline_after(context.timeout()));
        let part = match context.kind {
            MachineKind::Exclusive => replica.enqueue_reads::<ShardMachine>(queries, deadline),
            MachineKind::Concurrent => replica.enqueue_reads::<Concurrent<ShardMachine>>(queries, deadline),
            MachineKind::OnDisk => replica.enqueue_reads::<OnDisk<ShardMachine>>(queries, deadline),
        };
        context.on(&replica.host, PendingBatch::new(vec![part.ok()?])).await?.into_iter().map(Result::ok).collect()
    }

    /// The group to ask for `key`. A route to a deleted group is refreshed here, since that group can no longer answer
    /// that the key has moved.
    fn route(&mut self, key: u8) -> GroupId {
        let route = &mut self.routes[usize::from(key)];
        if self.context.oracle.deletion(*route).is_some() {
            *route = self.context.oracle.owner(key);
        }
        *route
    }

    fn reroute(&mut self, key: u8, floor: Floor) -> Option<()> {
        let owner = self.context.oracle.owner(key);
        let refuser = std::mem::replace(&mut self.routes[usize::from(key)], owner);
        self.context.oracle.refused(refuser, key, floor);
        (refuser != owner).then_some(())
    }

    /// Returns the group's answer.
    async fn write_to(&mut self, group: GroupId, command: Append) -> Option<u64> {
        let mut session = match self.sessions.remove(&group) {
            Some(session) => session,
            None => self.register(group).await?,
        };
        let series = session.begin()?;
        for _ in 0..ATTEMPTS_MAX {
            let is_lost = self.context.rng().chance(LOST_PERMILLE);
            match self.send(group, session.call(series), command).await {
                Ok(_) if is_lost => self.context.pause(LOST_NANOS).await,
                Ok(output) => {
                    session.end(series);
                    self.sessions.insert(group, session);
                    return Some(output);
                }
                Err(RequestError::SessionExpired | RequestError::OutputUnavailable) => break,
                Err(_) => self.context.pause(REQUEST_NANOS).await,
            }
        }
        None
    }

    /// Registers a session through any replica.
    pub(crate) async fn register(&self, group: GroupId) -> Option<ClientSession> {
        let replica = self.context.any_replica(group)?;
        let deadline = replica.deadline_after(self.context.timeout());
        let request = replica.enqueue_session_call::<ShardMachine>(replica.registration().ok()?, deadline);
        match self.context.outcome(&replica, request).await.ok()? {
            SessionAnswer::Registered(id) => Some(ClientSession::new(id)),
            _ => None,
        }
    }

    /// Makes one attempt through any replica.
    pub(crate) async fn send(
        &self,
        group: GroupId,
        call: Option<SessionCall>,
        command: Append,
    ) -> Result<u64, RequestError> {
        let replica = self.context.any_replica(group).ok_or(RequestError::GroupNotFound(group))?;
        let deadline = replica.deadline_after(self.context.timeout());
        let (completion, slots) = match call {
            Some(call) => replica.enqueue_in_session::<ShardMachine>(call, &command, deadline)?,
            None => replica
                .enqueue::<ShardMachine>(std::iter::once(command), ProposeOptions::default(), deadline)?
                .pop()
                .expect("one command, one part"),
        };
        self.context.outcome(&replica, Ok(Pending::new(completion, slots.start))).await
    }
}
