//! A host's zone and metadata, which are always within their limits and free of control characters.

use std::collections::BTreeMap;

const ZONE_BYTES_MAX: usize = 64;
pub(super) const METADATA_ENTRIES_MAX: usize = 32;
/// The total size of the keys and values.
const METADATA_BYTES_MAX: usize = 1024;

/// What a host publishes about itself, besides its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels {
    zone: Option<String>,
    metadata: BTreeMap<String, String>,
}

/// The limit that a zone or metadata violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The zone is invalid.
    #[error("must have 1 to {ZONE_BYTES_MAX} bytes and no control characters")]
    Zone,
    /// The metadata is invalid.
    #[error(
        "must have at most {METADATA_ENTRIES_MAX} entries and {METADATA_BYTES_MAX} bytes of keys and values, \
         no empty key and no control characters"
    )]
    Metadata,
}

impl Labels {
    /// Validates a zone and metadata.
    ///
    /// # Errors
    /// Names the part that is invalid.
    pub fn new(zone: Option<String>, metadata: BTreeMap<String, String>) -> Result<Self, LabelError> {
        let has_control = |text: &str| text.contains(char::is_control);
        if zone.as_deref().is_some_and(|zone| !(1..=ZONE_BYTES_MAX).contains(&zone.len()) || has_control(zone)) {
            return Err(LabelError::Zone);
        }
        if metadata.len() > METADATA_ENTRIES_MAX
            || metadata.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > METADATA_BYTES_MAX
            || metadata.iter().any(|(key, value)| key.is_empty() || has_control(key) || has_control(value))
        {
            return Err(LabelError::Metadata);
        }
        Ok(Self { zone, metadata })
    }

    /// The host's failure domain.
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// The application's metadata.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.metadata
    }
}
