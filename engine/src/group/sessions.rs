//! Enqueues session commands and calls to a group's session table.
//!
//! Invariant: a call to the session table gets a chunk of its own, which accepts no further entries, because the call's
//! result type differs from that of commands.

use crate::group::GroupShared;
use crate::group::client::{CommandBody, Part, Parts};
use crate::group::queue::Inbox;
use crate::state::metrics::RequestTimes;
use bytes::BytesMut;
use longboat_raft::{Index, ProposeOptions, SessionCall, Time};
use longboat_rsm::packed::PackedBatch;
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{Machine, Pending, RequestError, SessionAnswer};
use std::panic::AssertUnwindSafe;

impl GroupShared {
    /// The call that registers a session in the group's current epoch.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`] if the replica is joining and does not know the epoch yet.
    pub fn registration(&self) -> Result<SessionCall, RequestError> {
        if self.membership().hosts.is_empty() {
            return Err(RequestError::NoLeader);
        }
        let history = SessionCall::random_history(self.host.nonce());
        Ok(SessionCall::Register { sessions_max: self.sessions_max, history })
    }

    /// Enqueues a session command. The replica's state machine must have type `S`.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`], and [`RequestError::SessionsUnsupported`] if the state machine has no sessions.
    pub fn enqueue_in_session<S: Machine>(
        &self,
        call: SessionCall,
        command: &S::Command,
        times: impl Into<RequestTimes>,
    ) -> Result<Part<S::Output>, RequestError> {
        self.enqueue_session_command::<S>(call, command, times.into(), |_| ())
    }

    /// Like [`GroupShared::enqueue_in_session`]. Also returns the command's commit notice.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_in_session`].
    pub fn enqueue_in_session_with_notice<S: Machine>(
        &self,
        call: SessionCall,
        command: &S::Command,
        times: impl Into<RequestTimes>,
    ) -> Result<(Part<S::Output>, Pending<Index>), RequestError> {
        let mut notice = None;
        let added = |inbox: &mut Inbox| notice = Some(inbox.notice_of_last());
        let part = self.enqueue_session_command::<S>(call, command, times.into(), added)?;
        Ok((part, notice.expect("one command was added")))
    }

    /// Calls `on_added` while the queue is still locked.
    fn enqueue_session_command<S: Machine>(
        &self,
        call: SessionCall,
        command: &S::Command,
        times: RequestTimes,
        on_added: impl FnOnce(&mut Inbox),
    ) -> Result<Part<S::Output>, RequestError> {
        self.check_sessions::<S>()?;
        self.check_versions(std::slice::from_ref(command))?;
        self.admit(1)?;
        let mut parts = Parts::new();
        let mut packed = PackedBatch::default();
        if self.entry_compression != Compression::None {
            self.pack_one(&mut packed, &mut BytesMut::new(), command)?;
        }
        {
            let mut slot = self.inbox.lock();
            let inbox = slot.get_or_insert_with(Box::default);
            self.check_capacity(inbox, 1)?;
            let mark = self.mark(inbox);
            let options = ProposeOptions::default();
            if inbox.chunks.last().is_some_and(|c| c.options != options) {
                self.begin_chunk::<S>(inbox, options, times);
            }
            let body = match packed.payloads().next() {
                Some((codec, payload)) => CommandBody::Packed(codec, payload),
                None => CommandBody::Plain(command),
            };
            let add = AssertUnwindSafe(|| self.add::<S>(inbox, body, Some(call), options, times, &mut parts));
            match std::panic::catch_unwind(add) {
                Ok(Ok(())) => on_added(inbox),
                Ok(Err(error)) => {
                    self.rollback(inbox, &mark);
                    return Err(error);
                }
                Err(panic) => self.take_back(inbox, &mark, panic),
            }
        }
        self.notify_worker();
        Ok(parts.pop().expect("one command, one part"))
    }

    /// Enqueues a call that registers or closes a session.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_in_session`].
    pub fn enqueue_session_call<S: Machine>(
        &self,
        call: SessionCall,
        deadline: Time,
    ) -> Result<Pending<SessionAnswer>, RequestError> {
        self.check_sessions::<S>()?;
        self.enqueue_alone(deadline, false, |builder, sequence| {
            builder.push_session_with(call, sequence, 0, |_| ()).expect("a session call has no payload");
        })
    }

    /// Avoids replicating an entry that a state machine without sessions would refuse at apply.
    fn check_sessions<S: Machine>(&self) -> Result<(), RequestError> {
        self.check_open()?;
        if S::session_results().is_none() {
            return Err(RequestError::SessionsUnsupported);
        }
        self.check_takes_commands()
    }
}
