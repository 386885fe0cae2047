//! Saves and recovers serde state as a stream. The format is in `docs/internals/snapshot-format.md`.
//!
//! Invariant: saving and recovering enforce the same size limit, so a saved state is never too large to recover.

use super::postcard_codec::describe;
use super::state_stream::{Lent, Sink, Source};
use crate::machine::MachineError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::{fmt, io};

/// The start of a saved state. The last byte is the version of this format.
const MAGIC: [u8; 4] = *b"LBS\x01";
/// The default size limit. A state is held in memory, so few states come near this limit.
const BYTES_MAX_DEFAULT: u64 = 16 << 30;

/// Saves and recovers a state machine's serde state, without buffering it. Requires the `postcard` feature.
///
/// The state is stored in the [postcard](https://docs.rs/postcard) format, with a version number of your choice. Raise
/// the version whenever the type changes, and read older snapshots with [`open`](Self::open).
///
/// The state streams through a buffer of 8 KiB. A recovery also buffers the longest string or byte array, and keeps a
/// copy of the strings and arrays that a `Deserialize` implementation borrows. The copies last until the recovery
/// returns.
///
/// Saving does not read the state back. A type that postcard does not support may save and then fail to recover, so
/// test the state machine in a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateFormat {
    version: u32,
    bytes_max: u64,
}

impl StateFormat {
    /// Creates the format for this version of your state's type.
    pub const fn new(version: u32) -> Self {
        Self { version, bytes_max: BYTES_MAX_DEFAULT }
    }

    /// Limits the encoded size of the state, when saving and when recovering. Default: 16 GiB.
    #[must_use]
    pub const fn with_bytes_max(self, bytes_max: u64) -> Self {
        Self { bytes_max, ..self }
    }

    /// Writes `state`. The state must be the last thing written to `out`.
    ///
    /// # Errors
    /// Fails if `out` fails, or the state exceeds the limit or cannot be serialized.
    pub fn save<T: Serialize + ?Sized>(&self, state: &T, out: &mut dyn io::Write) -> Result<(), StateError> {
        out.write_all(&[MAGIC, self.version.to_le_bytes()].concat())?;
        let mut sink = Sink::new(out, self.bytes_max);
        let saved = postcard::serialize_with_flavor(state, &mut sink);
        sink.finish()?;
        saved.map_err(|error| StateError::Encode { type_name: type_name::<T>(), problem: describe(&error) })
    }

    /// Reads a state of this version, to the end of `input`.
    ///
    /// # Errors
    /// Returns [`StateError::Version`] for another version. See also [`open`](Self::open) and [`SavedState::decode`].
    pub fn recover<T: DeserializeOwned>(&self, input: &mut dyn io::Read) -> Result<T, StateError> {
        let saved = self.open(input)?;
        if saved.version != self.version {
            return Err(StateError::Version { found: saved.version, expected: self.version });
        }
        saved.decode()
    }

    /// Reads the header of a state of this or an earlier version, so that you can choose the type to decode.
    ///
    /// # Errors
    /// Fails if `input` fails, was not written by [`save`](Self::save), or has a later version.
    pub fn open<'a>(&self, input: &'a mut dyn io::Read) -> Result<SavedState<'a>, StateError> {
        let mut header = [[0; 4]; 2];
        match input.read_exact(header.as_flattened_mut()) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error.into()),
            Ok(()) if header[0] == MAGIC => {}
            _ => return Err(StateError::UnknownFormat),
        }
        let version = u32::from_le_bytes(header[1]);
        if version > self.version {
            return Err(StateError::Version { found: version, expected: self.version });
        }
        Ok(SavedState { input, version, bytes_max: self.bytes_max })
    }
}

/// A saved state whose version is known. Returned by [`StateFormat::open`].
pub struct SavedState<'a> {
    input: &'a mut dyn io::Read,
    version: u32,
    bytes_max: u64,
}

impl SavedState<'_> {
    /// Returns the version with which the state was saved.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Reads the state, to the end of the input.
    ///
    /// # Errors
    /// Fails if the input fails, exceeds the limit, or is not exactly one `T`.
    pub fn decode<T: DeserializeOwned>(self) -> Result<T, StateError> {
        let (lent, mut source) = (Lent::default(), Source::new(self.input, self.bytes_max));
        let decoded = T::deserialize(&mut postcard::Deserializer::from_flavor(source.flavor(&lent)));
        let offset = source.finish()?;
        let problem = match decoded {
            Ok(state) if source.is_at_end()? => return Ok(state),
            Ok(_) => "data is left over; a field may have been removed".to_owned(),
            Err(error) => describe(&error),
        };
        Err(StateError::Decode { type_name: type_name::<T>(), offset, problem })
    }
}

impl fmt::Debug for SavedState<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedState").field("version", &self.version).finish_non_exhaustive()
    }
}

/// An error of [`StateFormat`]. Converts to [`MachineError`] with `?`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// Reading or writing the snapshot failed, or the operation was cancelled.
    #[error("cannot read or write the state: {0}")]
    Io(#[from] io::Error),
    /// The input does not start with a known header.
    #[error("the snapshot was not written by StateFormat::save, or by a later release of it")]
    UnknownFormat,
    /// The state was saved with a version that this call does not accept.
    #[error(
        "the state has version {found}, but this program expects {expected}; upgrade the program, or read an older state with StateFormat::open"
    )]
    #[non_exhaustive]
    Version {
        /// The version in the snapshot.
        found: u32,
        /// The version passed to [`StateFormat::new`].
        expected: u32,
    },
    /// The encoded state exceeds the limit.
    #[error("the state exceeds the limit of {bytes_max} bytes; raise it with StateFormat::with_bytes_max")]
    #[non_exhaustive]
    TooLarge {
        /// The limit.
        bytes_max: u64,
    },
    /// The state cannot be serialized.
    #[error("cannot save {type_name}: {problem}")]
    #[non_exhaustive]
    Encode {
        /// The name of the state's type.
        type_name: &'static str,
        /// What is wrong.
        problem: String,
    },
    /// The data does not match the type.
    #[error("cannot recover {type_name} at byte {offset} of the state: {problem}")]
    #[non_exhaustive]
    Decode {
        /// The name of the requested type.
        type_name: &'static str,
        /// The number of bytes decoded before the error, excluding the header.
        offset: u64,
        /// What is wrong.
        problem: String,
    },
}

impl From<StateError> for MachineError {
    fn from(error: StateError) -> Self {
        match error {
            // The engine recognizes a cancelled save or a full disk by its I/O error.
            StateError::Io(error) => Self::Io(error),
            other => Self::user(other),
        }
    }
}
