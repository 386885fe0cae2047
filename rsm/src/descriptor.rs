//! The keys that a group owns, as its state machine reports them.
//!
//! The state machine is the only source of a descriptor. The engine publishes it and copies it into full snapshots, ahead
//! of their session section, but never gives it back.

use crate::machine::MachineError;
use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

/// The feature level from which a snapshot may have a descriptor.
pub const DESCRIPTOR_LEVEL: u32 = 3;
/// The first bytes of a session section that starts with a descriptor.
const VERSION: [u8; 4] = 7u32.to_le_bytes();

/// The span of keys that a group owns in a key space. See [`StateMachine::range_descriptor`](crate::StateMachine::range_descriptor).
///
/// The groups of a key space must cover it exactly once. Keys are ordered as byte strings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeDescriptor {
    /// The name of the key space.
    pub space: String,
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the span, or `None` if it has no end.
    pub end: Option<Vec<u8>>,
    /// Rises with each change of the span. Of two descriptors that overlap, the later one has the higher generation.
    pub generation: u64,
}

impl RangeDescriptor {
    /// Describes the keys from `start` to before `end`.
    pub fn new(space: impl Into<String>, start: Vec<u8>, end: Option<Vec<u8>>, generation: u64) -> Self {
        Self { space: space.into(), start, end, generation }
    }

    /// The session section that has this descriptor before `section`.
    pub(crate) fn prepend_to(&self, section: &[u8]) -> Vec<u8> {
        let mut out = VERSION.to_vec();
        out.put_u64_le(self.generation);
        for field in [self.space.as_bytes(), &self.start, self.end.as_deref().unwrap_or_default()] {
            out.put_u32_le(field.len() as u32);
            out.put_slice(field);
        }
        out.put_u8(self.end.is_some().into());
        out.put_slice(section);
        out
    }

    /// The descriptor of a session section, and the rest of it.
    pub(crate) fn split_off(section: &[u8]) -> Result<(Option<Self>, &[u8]), MachineError> {
        let Some(mut rest) = section.strip_prefix(&VERSION) else { return Ok((None, section)) };
        let descriptor =
            Self::take(&mut rest).ok_or_else(|| MachineError::Sessions("invalid descriptor".to_owned()))?;
        Ok((Some(descriptor), rest))
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let generation = input.try_get_u64_le().ok()?;
        let mut field = || {
            let len = input.try_get_u32_le().ok()?;
            input.split_off(..len as usize).map(<[u8]>::to_vec)
        };
        let (space, start, end) = (String::from_utf8(field()?).ok()?, field()?, field()?);
        let end = match input.try_get_u8().ok()? {
            0 if end.is_empty() => None,
            1 => Some(end),
            _ => return None,
        };
        Some(Self { space, start, end, generation })
    }
}
