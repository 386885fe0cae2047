//! Postcard, the encoding of all rows, commands and messages of this crate.

use crate::model::error::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::any::{Any, type_name};

type Encoded = SmallVec<u8, 64>;

/// Encodes one of this crate's own types.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_inline(value).map(into_vec).expect("the type has only sized collections")
}

/// Encodes a type of the application.
pub(crate) fn try_encode<T: Serialize + 'static>(value: &T) -> Result<Vec<u8>> {
    encode_whole(value).map(into_vec)
}

/// Serde visits a `Vec<u8>` byte by byte. The keys and values of queries are common enough to be copied at once.
fn encode_whole<T: Serialize + 'static>(value: &T) -> Result<Encoded> {
    let any: &dyn Any = value;
    match (any.downcast_ref::<Vec<u8>>(), any.downcast_ref::<Option<Vec<u8>>>()) {
        (Some(bytes), _) => encode_inline(&Borrowed(bytes)),
        (_, Some(bytes)) => encode_inline(&bytes.as_deref().map(Borrowed)),
        _ => encode_inline(value),
    }
}

/// Like [`encode`]. A short value needs no allocation.
pub(crate) fn encode_inline<T: Serialize>(value: &T) -> Result<Encoded> {
    let mut bytes = Encoded::new();
    postcard::serialize_with_flavor(value, Append(&mut bytes)).map_err(|error| invalid::<T>("encode", error))?;
    Ok(bytes)
}

fn into_vec(bytes: Encoded) -> Vec<u8> {
    if bytes.spilled() { bytes.into_vec() } else { bytes.to_vec() }
}

struct Append<'a>(&'a mut Encoded);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice_copy(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// The counterpart of [`encode_whole`].
pub(crate) fn decode<T: DeserializeOwned + 'static>(bytes: &[u8]) -> Result<T> {
    let mut decoded = None::<T>;
    let any: &mut dyn Any = &mut decoded;
    if let Some(decoded) = any.downcast_mut::<Option<Vec<u8>>>() {
        *decoded = Some(decode_plain::<Blob>(bytes)?.0);
    } else if let Some(decoded) = any.downcast_mut::<Option<Option<Vec<u8>>>>() {
        *decoded = Some(decode_plain::<Option<Blob>>(bytes)?.map(|Blob(bytes)| bytes));
    }
    decoded.map_or_else(|| decode_plain(bytes), Ok)
}

fn decode_plain<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(invalid::<T>("decode", format_args!("{} bytes are left over", rest.len()))),
        Err(error) => Err(invalid::<T>("decode", error)),
    }
}

/// Like [`try_encode`], but an encoding that is a single zero byte becomes empty. So replicas need not store a reply of
/// `()`, `None`, `false`, 0 or an enum's first variant.
pub(crate) fn encode_output(value: &(impl Serialize + 'static)) -> Result<Vec<u8>> {
    encode_whole(value).map(|bytes| if bytes[..] == [0] { Vec::new() } else { into_vec(bytes) })
}

pub(crate) fn decode_output<T: DeserializeOwned + 'static>(bytes: &[u8]) -> Result<T> {
    if bytes.is_empty() {
        postcard::from_bytes(&[0]).map_err(|error| invalid::<T>("decode", error))
    } else {
        decode(bytes)
    }
}

fn invalid<T>(action: &str, problem: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Invalid, format_args!("cannot {action} {} as postcard: {problem}", type_name::<T>()))
}

/// A byte string that serde copies in one step. The encoding is that of `Vec<u8>`, which serde visits byte by byte.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blob(#[serde(with = "blob")] pub(crate) Vec<u8>);

#[derive(Serialize)]
pub(crate) struct Borrowed<'a>(#[serde(serialize_with = "blob::serialize")] pub(crate) &'a [u8]);

/// For `#[serde(with)]` on a `Vec<u8>`.
pub(crate) mod blob {
    use serde::de::{Error, SeqAccess, Visitor};
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_byte_buf(BytesVisitor)
    }

    struct BytesVisitor;

    impl<'de> Visitor<'de> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }

        /// For formats without a type for bytes, such as JSON.
        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<u8>, A::Error> {
            std::iter::from_fn(|| items.next_element().transpose()).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_copied_at_once_keep_their_encoding() -> Result<()> {
        for length in [0, 1, 127, 128, 20_000] {
            let value = vec![200_u8; length];
            let plain = encode(&value);
            assert_eq!(try_encode(&value)?, plain);
            assert_eq!(try_encode(&bytes::Bytes::from(value.clone()))?, plain);
            assert_eq!(decode::<Vec<u8>>(&plain)?, value);
            for option in [None, Some(value)] {
                assert_eq!(try_encode(&option)?, encode(&option));
                assert_eq!(decode_output::<Option<Vec<u8>>>(&encode_output(&option)?)?, option);
            }
        }
        Ok(())
    }
}
