//! Finds out whether a store takes checksums with uploads, and whether it verifies them.
//!
//! A bucket with Object Lock needs checksums. Some stores reject them, always or only for multipart uploads, and others
//! accept them unchecked. So each kind of upload is tried once, with a hidden object that no reader looks at.
//!
//! Invariant: a store counts as verifying only if it has accepted an intact upload, and has refused a damaged upload
//! because of its checksum.

use super::failure::Failure;
use super::settings::Stores;
use object_store::aws::AmazonS3;
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{ObjectStoreExt, PutPayload};
use std::fmt;
use tokio::sync::OnceCell;

/// The name of the hidden object.
pub(super) const PROBE: &str = ".probe";
const PAYLOAD: &[u8] = b"probe";
const MISMATCH_CODES: [&str; 3] = ["BadDigest", "XAmzContentSHA256Mismatch", "XAmzContentChecksumMismatch"];

pub(super) struct Checksums {
    stores: Stores,
    probe: Key,
    whole: Support,
    /// The store's checksum support for multipart uploads, which is probed before the first such upload.
    parts: OnceCell<Support>,
}

/// What a store does with the checksums of one kind of upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Support {
    Rejects,
    Accepts,
    Verifies,
}

impl Checksums {
    pub(super) async fn probe(stores: Stores, probe: Key) -> Result<Self, Failure> {
        let whole = match put(&stores.checked, &probe).await {
            Ok(()) => judge(put(&stores.damaging, &probe).await),
            Err(failure) if may_be_of_checksum(&failure) => {
                // If the upload without a checksum is refused too, the missing checksum may be the cause, and the first
                // refusal had another cause. So the first error is returned in that case.
                put(&stores.plain, &probe)
                    .await
                    .map_err(|second| if may_be_of_checksum(&second) { failure } else { second })?;
                Support::Rejects
            }
            Err(failure) => return Err(failure),
        };
        let checksums = Self { stores, probe, whole, parts: OnceCell::new() };
        checksums.remove_probe().await;
        Ok(checksums)
    }

    /// The client for uploads in one request.
    pub(super) fn whole(&self) -> AmazonS3 {
        self.store(self.whole)
    }

    /// The client for multipart uploads.
    pub(super) async fn parts(&self) -> Result<AmazonS3, Failure> {
        Ok(self.store(*self.parts.get_or_try_init(|| self.probe_parts()).await?))
    }

    /// Whether the store verifies uploads in one request, and also multipart uploads if `has_parts`.
    pub(super) fn are_verified(&self, has_parts: bool) -> bool {
        self.whole == Support::Verifies && (!has_parts || self.parts.get() == Some(&Support::Verifies))
    }

    fn store(&self, support: Support) -> AmazonS3 {
        if support == Support::Rejects { self.stores.plain.clone() } else { self.stores.checked.clone() }
    }

    async fn probe_parts(&self) -> Result<Support, Failure> {
        if self.whole == Support::Rejects {
            return Ok(Support::Rejects);
        }
        match self.upload_parts().await {
            Err(failure) if may_be_of_checksum(&failure) => Ok(Support::Rejects),
            outcome => outcome,
        }
    }

    async fn upload_parts(&self) -> Result<Support, Failure> {
        let Stores { checked, damaging, plain } = &self.stores;
        let id = checked.create_multipart(&self.probe).await?;
        let support = judge(damaging.put_part(&self.probe, &id, 0, payload()).await.map(drop).map_err(Failure::from));
        let completion = async {
            let part = checked.put_part(&self.probe, &id, 0, payload()).await?;
            checked.complete_multipart(&self.probe, &id, vec![part]).await
        };
        if let Err(error) = completion.await {
            _ = plain.abort_multipart(&self.probe, &id).await;
            return Err(error.into());
        }
        self.remove_probe().await;
        Ok(support)
    }

    /// A leftover probe object is harmless. The object stays in a bucket that denies deletions.
    async fn remove_probe(&self) {
        _ = self.stores.plain.delete(&self.probe).await;
    }
}

/// Not derived, because the `Debug` output of `AmazonS3` would show the access key.
impl fmt::Debug for Checksums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checksums").field("whole", &self.whole).field("parts", &self.parts).finish_non_exhaustive()
    }
}

async fn put(store: &AmazonS3, key: &Key) -> Result<(), Failure> {
    Ok(store.put(key, payload()).await.map(drop)?)
}

fn payload() -> PutPayload {
    PutPayload::from_static(PAYLOAD)
}

/// Judges a store that accepts checksums by the outcome of a damaged upload.
fn judge(outcome: Result<(), Failure>) -> Support {
    let code = outcome.err().and_then(|failure| failure.refusal.code);
    if code.is_some_and(|code| MISMATCH_CODES.contains(&&*code)) { Support::Verifies } else { Support::Accepts }
}

/// Whether the store may have refused the request because of its checksum header. Only the HTTP status is tested, since
/// stores have no common error code for an unknown header.
fn may_be_of_checksum(failure: &Failure) -> bool {
    matches!(failure.refusal.status, Some(400 | 501))
}
