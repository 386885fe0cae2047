//! The caller's side of a [spool](super::service): an export that waits on its host to be read.

use super::service::{Chunk, Read, Release, Token};
use super::wait::TICK;
use crate::Node;
use longboat_raft::HostId;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The chunks in flight per export.
pub(super) const WINDOW: usize = 4;
const READ_ATTEMPTS: usize = 3;

pub(super) type FetchError = Box<dyn Error + Send + Sync>;

/// Releases a spool when dropped. If that request is lost, the spool expires.
pub(super) struct Lease {
    pub(super) node: Arc<Node>,
    pub(super) host: HostId,
    pub(super) token: Token,
    pub(super) cancelled: Arc<AtomicBool>,
}

impl Lease {
    /// Requests a chunk at once. The future waits for the export, and repeats a request that was lost.
    pub(super) fn read(
        &self,
        file: usize,
        offset: u64,
    ) -> impl Future<Output = Result<Chunk, FetchError>> + Send + use<> {
        let (node, cancelled) = (Arc::clone(&self.node), Arc::clone(&self.cancelled));
        let (host, request) = (self.host, Read { token: self.token, file, offset });
        let mut call = node.rpc().call(host, &request, CALL_TIMEOUT);
        async move {
            let mut failures = 0;
            loop {
                match call.await {
                    _ if cancelled.load(Ordering::Relaxed) => return Err("the backup was cancelled".into()),
                    Ok(Ok(Some(chunk))) => return Ok(chunk),
                    Ok(Ok(None)) => failures = 0,
                    Ok(Err(reason)) => return Err(reason.into()),
                    Err(error) if failures + 1 == READ_ATTEMPTS => return Err(error.into()),
                    Err(_) => {
                        failures += 1;
                        node.sleep(TICK).await?;
                    }
                }
                call = node.rpc().call(host, &request, CALL_TIMEOUT);
            }
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        drop(self.node.rpc().call(self.host, &Release(self.token), CALL_TIMEOUT));
    }
}
