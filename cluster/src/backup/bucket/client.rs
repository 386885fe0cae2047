//! Runs requests on a private runtime, for callers that block. It works on the threads of another runtime too.

use super::failure::Failure;
use super::settings::Stores;
use crate::blocking::block_on;
use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::time::Duration;
use std::{fmt, io};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

/// The number of threads that hash and encrypt the parts in flight.
const THREADS: usize = 2;
/// The timeout of a request whose failure is harmless.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Client {
    pub(super) stores: Stores,
    /// `None` once the client is cancelled.
    runtime: Mutex<Option<Runtime>>,
    handle: Handle,
    /// The first failure that is not a fault of one object.
    failure: OnceLock<Failure>,
}

/// A running request. Dropping it cancels the request.
#[derive(Debug)]
pub(super) struct Request<T>(JoinHandle<Result<T, Failure>>);

/// The state of an object.
pub(super) struct Object {
    pub(super) etag: Option<String>,
    /// `None` if the object exceeds the size limit of the read.
    pub(super) bytes: Option<Bytes>,
}

impl Client {
    pub(super) fn new(stores: Stores) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(THREADS).thread_name("lb-s3").enable_all().build()?;
        Ok(Self {
            stores,
            handle: runtime.handle().clone(),
            runtime: Mutex::new(Some(runtime)),
            failure: OnceLock::new(),
        })
    }

    /// Fails if an earlier request has failed.
    pub(super) fn check(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |failure| Err(failure.clone().into()))
    }

    pub(super) fn run<T: Send + 'static, F>(&self, request: impl FnOnce(AmazonS3) -> F) -> io::Result<T>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.wait(self.start(request)?)
    }

    pub(super) fn start<T: Send + 'static, F>(&self, request: impl FnOnce(AmazonS3) -> F) -> io::Result<Request<T>>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.check().map(|()| Request(self.handle.spawn(request(self.stores.plain.clone()))))
    }

    pub(super) fn wait<T>(&self, mut request: Request<T>) -> io::Result<T> {
        let outcome = block_on(&mut request.0).unwrap_or_else(|_| Err(Failure::other("the S3 client has panicked")));
        outcome.map_err(|failure| match failure.is_of_object() {
            true => failure.into(),
            false => self.failure.get_or_init(|| failure).clone().into(),
        })
    }

    /// Runs a cleanup request with a short timeout, even if the client has already failed. Returns whether the request
    /// succeeded.
    pub(super) fn clean_up<F: Future<Output = bool> + Send + 'static>(
        &self,
        request: impl FnOnce(AmazonS3) -> F,
    ) -> bool {
        let request = request(self.stores.plain.clone());
        let task = self.handle.spawn(async { tokio::time::timeout(CLEANUP_TIMEOUT, request).await });
        matches!(block_on(task), Ok(Ok(true)))
    }

    /// Fails the running requests, and all later ones.
    pub(super) fn cancel(&self) {
        self.failure.get_or_init(|| Failure::other("the call has ended"));
        // An ordinary drop blocks, and so panics inside another runtime.
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_background();
        }
    }
}

/// Not derived, because the `Debug` output of `AmazonS3` would show the access key.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("failure", &self.failure).finish_non_exhaustive()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl<T> Drop for Request<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns `None` if there is no such object. The function avoids a HEAD request, because the refusal of a HEAD request
/// would not say what is missing.
pub(super) async fn read(store: &AmazonS3, key: &Key, bytes_max: usize) -> Result<Option<Object>, Failure> {
    let found = match store.get(key).await.map_err(Failure::from) {
        Err(failure) if failure.kind == io::ErrorKind::NotFound => return Ok(None),
        outcome => outcome?,
    };
    let etag = found.meta.e_tag.clone();
    let bytes = if found.meta.size <= bytes_max as u64 { Some(found.bytes().await?) } else { None };
    Ok(Some(Object { etag, bytes }))
}
