//! A [`Codec`] for Protocol Buffers messages.

use super::{Codec, CodecError, Payload};
use bytes::BytesMut;
use prost::Message;

/// Makes a [prost](https://docs.rs/prost) 0.14 message a command, or an output that sessions can cache. Requires the
/// `prost` feature.
///
/// Decoding ignores unknown fields, so replicas diverge if only some of them know a field that a command sets. Upgrade
/// every host before you set a new field.
///
/// # Panics
/// Encoding panics if the message cannot be read back, because it is nested deeper than prost's limit of 100. The
/// proposer panics and nothing is proposed; in the log, the command would stop every replica. Use
/// [`validate`](Self::validate) to get an error instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prost<T>(pub T);

impl<T: Message + Default> Prost<T> {
    /// Checks that the message can be encoded and decoded.
    ///
    /// # Errors
    /// Returns the error with which encoding would panic.
    pub fn validate(&self) -> Result<(), CodecError> {
        self.try_encode(&mut BytesMut::new())
    }

    fn try_encode(&self, out: &mut BytesMut) -> Result<(), CodecError> {
        let start = out.len();
        out.reserve(self.0.encoded_len());
        self.0.encode(out).map_err(error::<T>)?;
        T::decode(&out[start..]).map(drop).map_err(error::<T>)
    }
}

impl<T: Message + Default + Send + 'static> Codec for Prost<T> {
    fn encode(&self, out: &mut BytesMut) {
        if let Err(CodecError(problem)) = self.try_encode(out) {
            panic!("cannot encode a value that replicas could not decode: {problem}");
        }
    }

    /// Copies `Bytes` fields, so that the state does not keep a shared receive buffer alive.
    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        T::decode(payload.as_slice()).map(Self).map_err(error::<T>)
    }
}

impl<T> From<T> for Prost<T> {
    fn from(message: T) -> Self {
        Self(message)
    }
}

fn error<T>(problem: impl std::fmt::Display) -> CodecError {
    CodecError(format!("{} as protobuf: {problem}", std::any::type_name::<T>()))
}
