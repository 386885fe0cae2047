//! Enqueues commands that a client has already encoded.

use crate::config::CHUNK_BYTES_MAX;
use crate::group::GroupShared;
use crate::group::client::{CommandBody, Parts};
use crate::state::metrics::RequestTimes;
use bytes::Bytes;
use longboat_raft::{PayloadCodec, ProposeOptions, SessionCall};
use longboat_rsm::packed::PackedBatch;
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{Machine, RequestError};

impl GroupShared {
    /// Like [`GroupShared::enqueue`], or with `call` like [`GroupShared::enqueue_in_session`]. Each payload must decode
    /// as an `S::Command`.
    ///
    /// The commands of a session get consecutive numbers. They are appended as one run, so that the log never contains
    /// one of these commands without the earlier ones, and a retry cannot change their order.
    pub fn enqueue_encoded<S: Machine>(
        &self,
        mut call: Option<SessionCall>,
        payloads: &[Bytes],
        options: ProposeOptions,
        times: RequestTimes,
    ) -> Result<Parts<S::Output>, RequestError> {
        self.check_open()?;
        if call.is_some() && S::session_results().is_none() {
            return Err(RequestError::SessionsUnsupported);
        }
        self.check_takes_commands()?;
        self.check_versions(payloads)?;
        self.admit(payloads.len())?;
        let limit = self.payload_limit();
        if let Some(bytes) = payloads.iter().map(Bytes::len).find(|bytes| *bytes > limit) {
            return Err(RequestError::PayloadTooLarge { bytes, limit });
        }
        let is_series = call.is_some() && payloads.len() > 1;
        let limit = self.host.config.chunk_entries_max;
        if is_series && (payloads.len() > limit || payloads.iter().map(Bytes::len).sum::<usize>() > CHUNK_BYTES_MAX / 2)
        {
            return Err(RequestError::TooMany { asked: payloads.len(), limit });
        }
        let (mut packed, mut plain) = (PackedBatch::default(), payloads);
        if self.entry_compression != Compression::None {
            std::mem::take(&mut plain).iter().for_each(|payload| packed.add(self.entry_compression, payload));
        }
        let mut parts = Parts::new();
        {
            let mut slot = self.inbox.lock();
            let inbox = slot.get_or_insert_with(Box::default);
            self.check_capacity(inbox, payloads.len())?;
            if inbox.chunks.last().is_some_and(|chunk| is_series || chunk.options != options) {
                self.begin_chunk::<S>(inbox, options, times);
            }
            let plain = plain.iter().map(|payload| (PayloadCodec::Plain, &payload[..]));
            for (codec, payload) in packed.payloads().chain(plain) {
                self.add::<S>(inbox, CommandBody::Packed(codec, payload), call, options, times, &mut parts)
                    .expect("the sizes were checked");
                if let Some(SessionCall::Propose { series, .. }) = &mut call {
                    *series += 1;
                }
            }
        }
        self.notify_worker();
        Ok(parts)
    }
}
