//! A [`Codec`] for serde types, in the postcard format.

use super::{Codec, CodecError, Payload};
use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;

/// Makes a serde type a command, or an output that sessions can cache. Requires the `postcard` feature.
///
/// The encoding is [postcard](https://docs.rs/postcard), which stores no field or variant names. To keep old log
/// entries readable, change the type only by appending enum variants.
///
/// The encoding does not support `#[serde(tag = "...")]`, `skip_serializing_if` or dynamic values such as
/// `serde_json::Value`. The encoding does not limit nesting either, so bound the depth of recursive types yourself.
///
/// An output that a session caches must encode to the same bytes on every replica, so use `BTreeMap` in it, not
/// `HashMap`. An output that cannot be read back stops the replica.
///
/// # Panics
/// Encoding panics if the value cannot be serialized and read back, as with `#[serde(untagged)]`, `#[serde(flatten)]`
/// or a skipped field. The proposer panics and nothing is proposed, because such a command in the log would stop every
/// replica. Use [`validate`](Self::validate) to get an error instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Postcard<T>(pub T);

impl<T: Serialize + DeserializeOwned> Postcard<T> {
    /// Checks that the value can be encoded and decoded.
    ///
    /// # Errors
    /// Returns the error with which encoding would panic.
    pub fn validate(&self) -> Result<(), CodecError> {
        self.try_encode(&mut BytesMut::new())
    }

    fn try_encode(&self, out: &mut BytesMut) -> Result<(), CodecError> {
        let start = out.len();
        postcard::serialize_with_flavor(&self.0, Append(out)).map_err(|e| error::<T>(describe(&e)))?;
        from_slice::<T>(&out[start..]).map(drop)
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Codec for Postcard<T> {
    fn encode(&self, out: &mut BytesMut) {
        if let Err(CodecError(problem)) = self.try_encode(out) {
            panic!("cannot encode a value that replicas could not decode: {problem}");
        }
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        from_slice(&payload).map(Self)
    }
}

impl<T> From<T> for Postcard<T> {
    fn from(value: T) -> Self {
        Self(value)
    }
}

fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(error::<T>(format!("{} of {} bytes are left over", rest.len(), bytes.len()))),
        Err(e) => Err(error::<T>(describe(&e))),
    }
}

fn error<T>(problem: String) -> CodecError {
    CodecError(format!("{} as postcard: {problem}", type_name::<T>()))
}

/// Describes an error in terms of the application's type. Postcard discards the messages of serde implementations.
pub(super) fn describe(error: &postcard::Error) -> String {
    use postcard::Error as E;
    match error {
        E::WontImplement => "the type needs a self-describing format, as untagged and internally tagged enums do",
        E::SerializeSeqLengthUnknown => "a sequence or map has no known length, as with #[serde(flatten)]",
        E::DeserializeUnexpectedEnd => "the data ends early; a field may have been added or skipped",
        E::SerdeDeCustom => "the type rejected a value, such as an unknown enum variant",
        E::SerdeSerCustom => "the type's Serialize implementation failed",
        other => return other.to_string(),
    }
    .to_owned()
}

struct Append<'a>(&'a mut BytesMut);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
